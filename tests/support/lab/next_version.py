"""Repackages a .deb file with a higher version number and the same code."""

import gzip
import subprocess
from pathlib import Path
from typing import Final

from deploy.package.signing import SigningKey, signing_key
from shared.process.version import installed_version
from shared.protocol.package_versions import to_debian_version, version_key
from tests.golden.releases import recorded_releases


def _later_release(steps: int) -> str:
    *series, patch = version_key(installed_version()).release
    return ".".join(map(str, (*series, patch + steps)))


CURRENT_VERSION: Final = installed_version()
# The version from which the tests of updates start: the last release before the current version.
BASE_VERSION: Final = max(recorded_releases().keys() - {CURRENT_VERSION}, key=version_key)
# The versions of two updates in a row. Neither is a part of CURRENT_VERSION, so tests can search a
# text for them.
NEXT_VERSION: Final = _later_release(1)
LATEST_VERSION: Final = _later_release(2)
CHANGES = """\
# Changelog

## {version}

- What [somebody](docs/README.md) waited for.

"""


def next_version(
    package: Path, directory: Path, version: str, key: SigningKey | None = None
) -> Path:
    """Write a copy of `package` with the given version to `directory`, and return its path.

    The copy is signed with `key`, or by default with the user's own signing key.
    """
    root = directory / f"{package.name}-{version}"
    subprocess.run(["dpkg-deb", "--raw-extract", str(package), str(root)], check=True)
    (metadata,) = (root / "opt").glob("vmpool/.venv/lib/*/site-packages/vmpool-*/METADATA")
    packaged = to_debian_version(CURRENT_VERSION), to_debian_version(version)
    changes = {root / "DEBIAN/control": packaged, metadata: (CURRENT_VERSION, version)}
    for file, (old, new) in changes.items():
        text = file.read_text()
        assert f"\nVersion: {old}" in text
        file.write_text(text.replace(f"\nVersion: {old}", f"\nVersion: {new}", 1))
    changelog = root / "usr/share/doc/vmpool/changelog.gz"
    before = gzip.decompress(changelog.read_bytes()).removeprefix(b"# Changelog\n")
    changelog.write_bytes(gzip.compress(CHANGES.format(version=version).encode() + before))
    result = directory / package.name.replace(*packaged)
    argv = ["dpkg-deb", "--root-owner-group", "-Zzstd", "-z1", "--build", str(root), str(result)]
    subprocess.run(argv, check=True, capture_output=True)
    if key is not None:
        key.sign(result)
        return result
    with signing_key("") as default_key:
        default_key.sign(result)
    return result
