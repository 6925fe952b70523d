"""A vmpool package that contains only a changelog, and a key to sign it."""

import gzip
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

from deploy.package.signing import SigningKey, signing_key
from shared.protocol.package_versions import is_prerelease, to_debian_version
from tests.support.http import short_directory

CHANGES: Final = """\
# Changelog

## {}

- What [is new](README.md).

## 0.1.0 - 2026-12-23

- What is old.
"""


@contextmanager
def new_key() -> Iterator[SigningKey]:
    """Yield a new signing key, like the one that `make package` creates on first use."""
    with short_directory() as directory, pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_DATA_HOME", str(directory))
        with signing_key("") as key:
            yield key


def small_package(
    directory: Path, version: str, system: str = "debian12_amd64", key: SigningKey | None = None
) -> Path:
    """Build the package in `directory`, sign it if `key` is given, and return its path.

    `system` is the distribution release and the architecture, joined by an underscore.
    """
    release, architecture = system.split("_")
    heading = "Unreleased" if is_prerelease(version) else version
    version = to_debian_version(version)
    control = {
        "Package": "vmpool",
        "Version": f"{version}+{release}",
        "Architecture": architecture,
        "Maintainer": "tests <tests@example.org>",
        "Description": "none",
    }
    root, package = directory / f"{version}-{system}", directory / f"vmpool_{version}+{system}.deb"
    (root / "DEBIAN").mkdir(parents=True)
    (root / "DEBIAN/control").write_text("".join(f"{key}: {x}\n" for key, x in control.items()))
    changelog = root / "usr/share/doc/vmpool/changelog.gz"
    changelog.parent.mkdir(parents=True)
    changelog.write_bytes(gzip.compress(CHANGES.format(heading).encode()))
    argv = ["dpkg-deb", "--root-owner-group", "-Zzstd", "--build", str(root), str(package)]
    subprocess.run(argv, check=True, capture_output=True)
    if key is not None:
        key.sign(package)
    return package
