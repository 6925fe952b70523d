"""Debian's nats-server is fetched by the real apt, from a local archive in place of Debian's."""

import hashlib
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from deploy.dependencies import nats_server
from deploy.dependencies.nats_server import ARCHITECTURES, FetchError, cached_package, install
from deploy.package.signing import SigningKey
from pool_master.shell.process.nats_server import SUPPORTED_SERIES, binary_version
from tests.support.http import short_directory
from tests.support.small_package import new_key

pytestmark = pytest.mark.skipif(
    not all(map(shutil.which, ("apt-get", "dpkg-deb", "gpg"))), reason="needs apt and GnuPG"
)

MAJOR, MINOR = max(SUPPORTED_SERIES)
FIRST, SECOND, UNSUPPORTED = f"{MAJOR}.{MINOR}.1", f"{MAJOR}.{MINOR}.2", f"{MAJOR}.{MINOR + 1}.0"


@pytest.fixture(scope="module")
def key() -> Iterator[SigningKey]:
    with new_key() as created:
        yield created


@pytest.fixture
def archive(key: SigningKey, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An archive that offers the first version, which is pinned but not cached."""
    with short_directory() as directory:
        directory.chmod(0o755)  # apt reads it as the user _apt.
        (directory / "keyring.gpg").write_bytes(key.export_public_key())
        (directory / "pin.json").write_text("{}")
        monkeypatch.setattr(nats_server, "KEYRINGS", [directory / "keyring.gpg"])
        monkeypatch.setattr(nats_server, "PIN_FILE", directory / "pin.json")
        monkeypatch.setattr(nats_server, "_list_archives", lambda: [f"copy:{directory}"])
        monkeypatch.setattr(nats_server, "SNAPSHOTS", f"copy:{directory}/snapshots")
        monkeypatch.setenv("XDG_CACHE_HOME", str(directory / "cache"))
        monkeypatch.setenv("SOURCE_DATE_EPOCH", "1")  # Equal packages then have equal hashes.
        publish(directory, FIRST, key)
        nats_server.update_pin()
        cached_package().unlink()
        yield directory


def publish(archive: Path, version: str, key: SigningKey, *, comment: str = "") -> None:
    """Replace the archive's packages and sign its index."""
    suite, release = (
        archive / "dists/testing",
        "Suite: testing\nDate: Thu, 01 Jan 2026 00:00:00 UTC\nSHA256:\n",
    )
    for architecture in ARCHITECTURES.values():
        control = f"Package: nats-server\nVersion: {version}-1\nArchitecture: {architecture}\n"
        files = {
            "DEBIAN/control": control + "Maintainer: Test\nDescription: Test\n",
            "usr/sbin/nats-server": f"#!/bin/sh\necho nats-server: v{version} # {comment}\n",
            f"usr/{nats_server.COPYRIGHT}": "Apache-2.0\n",
        }
        for name, text in files.items():
            path = archive / "source" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
            path.chmod(0o755)
        package = archive / f"nats-server_{version}-1_{architecture}.deb"
        argv = ["dpkg-deb", "-Znone", "--build", str(archive / "source"), str(package)]
        subprocess.run(argv, check=True, capture_output=True)
        index = suite / f"main/binary-{architecture}/Packages"
        index.parent.mkdir(parents=True, exist_ok=True)
        size = package.stat().st_size
        index.write_text(
            f"{control}Filename: {package.name}\nSize: {size}\nSHA256: {digest(package)}\n"
        )
        release += f" {digest(index)} {index.stat().st_size} {index.relative_to(suite)}\n"
    (suite / "InRelease").write_bytes(key.signature([release.encode()], "--clearsign"))


def digest(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


def test_a_dropped_version_comes_from_the_cache_or_the_error_explains_how_to_update_the_pin(
    archive: Path, key: SigningKey, tmp_path: Path
) -> None:
    install(tmp_path / "downloaded")
    publish(archive, SECOND, key)
    install(tmp_path / "cached")
    assert binary_version(tmp_path / "cached/bin/nats-server") == (MAJOR, MINOR, 1)

    cached_package().write_bytes(cached_package().read_bytes().replace(b"echo", b"exit"))
    with pytest.raises(FetchError, match="make pin-nats-server"):
        install(tmp_path / "damaged")
    nats_server.update_pin()
    install(tmp_path / "updated")
    assert binary_version(tmp_path / "updated/bin/nats-server") == (MAJOR, MINOR, 2)

    for version, reason in ((FIRST, "older than the pinned"), (UNSUPPORTED, "supports only")):
        publish(archive, version, key)
        with pytest.raises(FetchError, match=reason):
            nats_server.update_pin()
        assert nats_server.local_pin()[1].version == f"{SECOND}-1"


def test_a_dropped_version_comes_from_the_snapshot_of_the_time_of_the_pin(
    archive: Path, key: SigningKey, tmp_path: Path
) -> None:
    publish(archive / "snapshots" / nats_server.local_pin()[1].pinned_at, FIRST, key)
    publish(archive, SECOND, key)
    install(tmp_path)
    assert binary_version(tmp_path / "bin/nats-server") == (MAJOR, MINOR, 1)


def test_a_package_needs_both_the_signature_and_the_pinned_hash(
    archive: Path, key: SigningKey, tmp_path: Path
) -> None:
    publish(archive, FIRST, key, comment="another build")
    with pytest.raises(FetchError, match="does not have the pinned hash"):
        install(tmp_path)
    with new_key() as other:
        publish(archive, FIRST, other)
    with pytest.raises(FetchError, match="not signed"):
        install(tmp_path)
    assert not cached_package().exists()
    assert not (tmp_path / "bin/nats-server").exists()
