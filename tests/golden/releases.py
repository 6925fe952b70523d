"""Keeps the golden files and the commit of each release, in the directory `released`.

    python -m tests.golden.releases freeze           archives the golden files of this version
    python -m tests.golden.releases record [COMMIT]  records the commit of this version

The golden files alone do not protect a release, because a developer can edit or reset them. A
release therefore has an archive of them, which never changes. test_released_formats.py checks the
code against each archive, and needs no Git history for that.

A commit cannot contain its own hash, so a later commit records it. The tests of updates start from
the commit of the last release before the current version.

See docs/design/installation.md#compatibility.
"""

import argparse
import gzip
import hashlib
import json
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Final

import msgspec

from shared.protocol.package_versions import is_prerelease, version_key
from tests.source_files import ROOT, name_of

GOLDEN: Final = Path(__file__).parent
RELEASED: Final = GOLDEN / "released"
COMMITS: Final = RELEASED / "commits.json"
ARCHIVE_SUFFIX: Final = ".json.gz"
# The entries of a release's golden files that the code may change or remove, each with the reason
# why pools and scripts of that release still work. Events cannot be retired. For example:
#     "0.2.0": {"shapes.json: Row": "only savepoints contain it, and SAVEPOINT_SCHEMA was raised"}
RETIRED: Final[dict[str, dict[str, str]]] = {
    version: {"shapes.json: _RequestHeader": "it only read one field of a MigrationRequest"}
    for version in ("0.2.0", "0.3.0")
}

# The text of each golden file, by its path below GOLDEN.
Files = dict[str, str]


class Release(msgspec.Struct, frozen=True):
    """An entry of commits.json: the full hash of a release's commit, and that of its archive."""

    commit: str
    archive_sha256: str


def project_version() -> str:
    """Return the version in pyproject.toml."""
    return _version_in((ROOT / "pyproject.toml").read_bytes())


def frozen_versions() -> list[str]:
    """Return the versions that have an archive, oldest first."""
    names = (each.name.removesuffix(ARCHIVE_SUFFIX) for each in RELEASED.glob(f"*{ARCHIVE_SUFFIX}"))
    return sorted(names, key=version_key)


def recorded_releases() -> dict[str, Release]:
    """Return the releases whose commit is recorded, by version."""
    return msgspec.json.decode(COMMITS.read_bytes(), type=dict[str, Release])


def current_files() -> Files:
    """Return the golden files of the working tree."""
    paths = [*GOLDEN.glob("events/*.json"), *GOLDEN.glob("*.json"), *GOLDEN.glob("*.xml")]
    return {str(x.relative_to(GOLDEN)): x.read_text(encoding="utf-8") for x in sorted(paths)}


def released_files(version: str) -> Files:
    """Return the golden files of a release, without its RETIRED entries."""
    files: Files = json.loads(gzip.decompress(_archive_of(version).read_bytes()))
    for retired in RETIRED.get(version, ()):
        name, _, entry = retired.partition(": ")
        content = json.loads(files[name])
        if name == "names.json":
            content = {key: [x for x in names if x != entry] for key, names in content.items()}
        else:
            del content[entry]
        files[name] = json.dumps(content)
    return files


def archive_digest(version: str) -> str:
    """Return the SHA-256 hash of a release's archive."""
    return hashlib.sha256(_archive_of(version).read_bytes()).hexdigest()


def freeze(version: str) -> None:
    """Archive the golden files as those of a release. Exits if it already has an archive."""
    if is_prerelease(version):
        sys.exit(f"{version} is not a release: first set the version in pyproject.toml")
    if version in frozen_versions() or version in recorded_releases():
        sys.exit(f"{version} is already frozen: raise the version in pyproject.toml")
    # Compressed, so that a search and replace in all files cannot change it.
    content = gzip.compress(json.dumps(current_files()).encode(), mtime=0)
    _archive_of(version).write_bytes(content)


def record(version: str, revision: str) -> None:
    """Record a commit as that of a release. Exits unless it has the version and its archive."""
    releases = recorded_releases()
    if version in releases:
        sys.exit(f"{version} is already recorded, with the commit {releases[version].commit}")
    commit = _git("rev-parse", "--verify", f"{revision}^{{commit}}").decode().strip()
    archive = _archive_of(version)
    if (
        _version_in(_git("show", f"{commit}:pyproject.toml")) != version
        or _git("show", f"{commit}:{name_of(archive)}") != archive.read_bytes()
    ):
        sys.exit(f"{revision} has another version than {version}, or other frozen formats")
    releases[version] = Release(commit, archive_digest(version))
    COMMITS.write_bytes(msgspec.json.format(msgspec.json.encode(releases)) + b"\n")


def _archive_of(version: str) -> Path:
    return RELEASED / f"{version}{ARCHIVE_SUFFIX}"


def _version_in(project: bytes) -> str:
    return str(tomllib.loads(project.decode())["project"]["version"])


def _git(*arguments: str) -> bytes:
    done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=False)
    if done.returncode:
        sys.exit(f"git {' '.join(arguments)}: {done.stderr.decode(errors='replace').strip()}")
    return done.stdout


def main() -> None:
    """Run the command on the command line, for the version in pyproject.toml."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("command", choices=("freeze", "record"))
    parser.add_argument("commit", nargs="?", default="HEAD")
    arguments = parser.parse_args()
    if arguments.command == "freeze":
        freeze(project_version())
    else:
        record(project_version(), arguments.commit)


if __name__ == "__main__":
    main()
