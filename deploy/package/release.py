"""Builds a release: an apt repository of signed packages, with wheel, SBOMs and checksums.

    make release SIGNING_KEY=KEY [RELEASES="bookworm trixie"] [REPOSITORY=dist/repository]

Each package is built on a minimal system of its Debian release. The repository is a directory that
any web server can serve. An existing repository retains its packages, so later versions and
packages for other architectures can be added to it.
"""

import hashlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from deploy.dependencies.nats_server import FetchError, fetch_package
from deploy.lab.preflight import LabFailed, LabUnavailable, require_root
from deploy.package.fresh import build_for_release
from deploy.package.rootfs import run
from deploy.package.sbom import assert_releasable, describe_web_ui
from deploy.package.signing import SIGNING_KEY, SigningKey, signing_key

# The Debian package of each required program.
REQUIRED_TOOLS: Final = {"debootstrap": "debootstrap", "apt-ftparchive": "apt-utils"}
NO_KEY: Final = """\
release: no signing key was specified. Run `make release SIGNING_KEY=KEY`, where KEY is a file with
a secret key, or the ID of a key in your GnuPG keyring. To create a key, run
`gpg --quick-generate-key "vmpool packages" ed25519 sign never`. Do not lose it: machines that have
installed vmpool from this repository reject packages that are signed by another key."""
KEY_FILE: Final = "vmpool.gpg"
CHECKSUMS: Final = "SHA256SUMS"
# apt rejects the signed indexes after this time. An attacker therefore cannot serve old indexes
# forever to hide a release that fixes a vulnerability.
VALID_DAYS: Final = 120


def main(repository: Path, releases: Sequence[str]) -> None:
    """Check the prerequisites, and build the release with the key in $SIGNING_KEY.

    Args:
        repository: the directory of the apt repository to create or extend.
        releases: the code names of the Debian releases to build for, such as "trixie". Without
            any, only the signatures of the indexes are renewed.
    """
    name = os.environ.get(SIGNING_KEY, "")
    if not name:
        raise SystemExit(NO_KEY)
    missing = [
        package for program, package in REQUIRED_TOOLS.items() if shutil.which(program) is None
    ]
    if missing:
        raise SystemExit(f"release: install these missing packages: {' '.join(missing)}")
    if run("git", "status", "--porcelain", "--untracked-files=no"):
        raise SystemExit(
            "release: there are uncommitted changes: commit them, so that the build can be "
            "reproduced"
        )
    try:
        require_root()
        if releases:  # Renewing the signatures must work after Debian has replaced nats-server.
            fetch_package()  # Fill this machine's cache, which outlives the build systems.
        with signing_key(name) as key:
            build(repository, releases, key)
    except (LabUnavailable, LabFailed, FetchError) as error:
        raise SystemExit(f"release: {error}") from None
    print(f"release: {repository} is ready to be served by a web server")


def build(repository: Path, releases: Iterable[str], key: SigningKey) -> None:
    """Build this version for each Debian release, and add it to the repository.

    The repository is created if it does not exist. Its indexes are then rewritten and signed.

    Raises:
        LabFailed: the repository's files are not those that `key` signed, a build failed, or a
            package lacks the pinned nats-server.
    """
    assert_unmodified(repository, key)
    repository.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=repository.parent) as staging:
        packages = []
        for release in releases:
            print(f"release: building for {release}", flush=True)
            directory = Path(staging) / release
            directory.mkdir()
            packages.append(build_for_release(release, directory, key, is_release=True))
            assert_releasable(packages[-1].with_suffix(".cdx.json"))
        assert_unmodified(repository, key)  # Check again, because the builds take minutes.
        for package in packages:
            add_package(repository, package)
            (wheel,) = package.parent.glob("*.whl")
            shutil.copy(wheel, repository)
            write_web_ui_sbom(repository, wheel.name.split("-")[1])
    write_indexes(repository, key)


def assert_unmodified(repository: Path, key: SigningKey) -> None:
    """Check that the repository's packages, wheels and SBOMs are those that `key` signed.

    The next indexes would otherwise sign files that an attacker has placed there.

    Raises:
        LabFailed: the files differ from SHA256SUMS, or its signature is invalid.
    """
    signed = repository / CHECKSUMS
    sums = signed.read_bytes() if signed.exists() else b""
    if sums != _checksum_listing(repository) or (sums and not key.has_signed(signed)):
        raise LabFailed(
            f"{repository} was modified, or was signed by another key: its files do not match "
            f"{CHECKSUMS} and its signature"
        )


def add_package(repository: Path, package: Path) -> None:
    """Copy a package and its SBOM into the repository. Call `write_indexes` afterwards."""
    pool = repository / "pool" / distribution_of(package)
    pool.mkdir(parents=True, exist_ok=True)
    for file in (package, package.with_suffix(".cdx.json")):
        if file.exists():
            shutil.copy(file, pool)


def distribution_of(package: Path) -> str:
    """Return the distribution in a package's file name, such as "debian13"."""
    return package.name.split("+")[1].split("_")[0]


def write_indexes(repository: Path, key: SigningKey) -> None:
    """Write and sign the apt indexes and SHA256SUMS, and export the public key."""
    (repository / KEY_FILE).write_bytes(key.export_public_key())
    for pool in (repository / "pool").iterdir():
        _write_index(repository, pool.name, key)
    sums = _checksum_listing(repository)
    (repository / CHECKSUMS).write_bytes(sums)
    (repository / f"{CHECKSUMS}.gpg").write_bytes(key.signature([sums]))


def _checksum_listing(repository: Path) -> bytes:
    """Return the content of SHA256SUMS for the repository's packages, wheels and SBOMs."""
    files = sorted(
        each for each in repository.rglob("*") if each.suffix in {".deb", ".whl", ".json"}
    )
    return "".join(f"{_sha256(each)}  {each.relative_to(repository)}\n" for each in files).encode()


def _write_index(repository: Path, distribution: str, key: SigningKey) -> None:
    """Write the Packages indexes and the signed InRelease file of one distribution."""
    suite = repository / "dists" / distribution
    architectures = {
        each.stem.split("_")[-1] for each in (repository / "pool" / distribution).glob("*.deb")
    }
    for architecture in sorted(architectures):
        index = suite / f"main/binary-{architecture}/Packages"
        index.parent.mkdir(parents=True, exist_ok=True)
        argv = ("apt-ftparchive", "--arch", architecture, "packages", f"pool/{distribution}")
        index.write_bytes(_run_in(*argv, directory=repository))
        # The copy by hash remains available to clients that have read the previous InRelease.
        by_digest = index.parent / "by-hash/SHA256"
        by_digest.mkdir(parents=True, exist_ok=True)
        shutil.copy(index, by_digest / _sha256(index))
    fields = {
        "Origin": "vmpool",
        "Label": "vmpool",
        "Suite": distribution,
        "Codename": distribution,
        "Architectures": " ".join(sorted(architectures)),
        "Components": "main",
        "Acquire-By-Hash": "yes",
        "ValidTime": str(VALID_DAYS * 86_400),
        # apt requests files by the strongest listed hash, so list only SHA256.
        **dict.fromkeys(("MD5", "SHA1", "SHA512"), "false"),
    }
    options = [f"-oAPT::FTPArchive::Release::{name}={value}" for name, value in fields.items()]
    (suite / "InRelease").unlink(missing_ok=True)
    release = _run_in("apt-ftparchive", *options, "release", ".", directory=suite)
    (suite / "InRelease").write_bytes(key.signature([release], "--clearsign"))


def write_web_ui_sbom(repository: Path, version: str) -> None:
    """Write the SBOM of the web UI, which is the same in all packages, into the repository."""
    sbom = describe_web_ui(Path("ui/package-lock.json"), version)
    (repository / f"vmpool-page-{version}.cdx.json").write_text(json.dumps(sbom, indent=2) + "\n")


def _run_in(*argv: str, directory: Path) -> bytes:
    """Run a command in `directory` and return its output, or raise LabFailed if it fails."""
    done = subprocess.run(argv, cwd=directory, capture_output=True, check=False)
    if done.returncode:
        raise LabFailed(f"{' '.join(argv)}: {done.stderr.decode(errors='replace')[-2000:]}")
    return done.stdout


def _sha256(file: Path) -> str:
    with file.open("rb") as opened:
        return hashlib.file_digest(opened, "sha256").hexdigest()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
