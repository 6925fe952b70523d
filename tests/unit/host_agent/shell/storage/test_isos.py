"""Which files in an ISO library's directory count as ISOs."""

import threading
from pathlib import Path

import anyio
import pytest

from host_agent.shell.storage import iso_libraries, isos
from host_agent.shell.storage.iso_libraries import IsoLibraries
from host_agent.shell.storage.isos import open_library
from host_agent.shell.storage.shares import is_mounted, mount, unmount
from shared.limits.names import is_share, validate
from shared.protocol.storage import StorageConfig
from shared.storage.drivers.directory import mount_point_of, share_config
from shared.storage.sr_types import type_named
from shared.xenapi.errors import SrBackendFailure
from tests.support.nfs import CAN_MOUNT, fake_nfs_mount


async def test_a_check_finds_a_missing_library_and_mounts_nothing(tmp_path: Path) -> None:
    def library(location: str) -> StorageConfig:
        return StorageConfig(sr_uuid="sr", type="iso", device_config={"location": location})

    await IsoLibraries().check(library(str(tmp_path)))
    with pytest.raises(FileNotFoundError):
        await IsoLibraries().check(library(str(tmp_path / "missing")))
    with pytest.raises(OSError, match="is not mounted"):
        await IsoLibraries().check(library("127.0.0.1:/isos"))


def test_only_regular_files_directly_in_the_directory_are_listed(tmp_path: Path) -> None:
    folder = tmp_path / "iso"
    library = StorageConfig(sr_uuid="sr", type="iso", device_config={"location": str(folder)})
    assert open_library(library, is_new=True).disks == ()
    (folder / "debian.iso").write_bytes(b"x" * 2048)
    (folder / "notes.txt").write_text("no installer")
    (folder / "folder.iso").mkdir()
    secret = tmp_path / "secret"
    secret.write_text("of the host")
    (folder / "link.iso").symlink_to(secret)

    (disk,) = open_library(library).disks

    assert (disk.location, disk.virtual_size, disk.format) == ("debian.iso", 2048, "raw")


def test_a_missing_directory_is_not_an_empty_library(tmp_path: Path) -> None:
    config = {"location": str(tmp_path / "gone")}
    with pytest.raises(SrBackendFailure):
        open_library(StorageConfig(sr_uuid="sr", type="iso", device_config=config))


async def test_the_content_of_a_plugged_library_is_reported_until_it_is_unplugged(
    tmp_path: Path,
) -> None:
    library = StorageConfig(sr_uuid="sr", type="iso", device_config={"location": str(tmp_path)})
    libraries = IsoLibraries()
    await libraries.attach(library, is_new=False)
    (tmp_path / "debian.iso").touch()

    (seen,) = await libraries.scan()

    assert (seen.location, [disk.location for disk in seen.disks]) == (
        str(tmp_path),
        ["debian.iso"],
    )
    await libraries.detach(library)
    assert await libraries.scan() == ()


@pytest.mark.skipif(not CAN_MOUNT, reason="nothing can be mounted here")
async def test_a_share_is_mounted_once_its_server_answers_and_unmounted_with_the_library(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_nfs_mount(tmp_path / "server", monkeypatch)
    share = f"nas:/{tmp_path.name}"
    library = StorageConfig(sr_uuid="sr", type="iso", device_config={"location": share})
    folder, libraries = (
        Path(type_named("iso").parse(library.device_config).location),
        IsoLibraries(),
    )
    with pytest.raises(SrBackendFailure, match=f"{share} cannot be mounted"):
        await libraries.attach(library, is_new=False)
    (tmp_path / "server" / tmp_path.name).mkdir(parents=True)

    (seen,) = await libraries.scan()

    assert (seen.location, seen.disks) == (share, ())
    assert is_mounted(folder)
    await libraries.detach(library)
    assert not is_mounted(folder)
    folder.rmdir()  # noqa: ASYNC240


@pytest.mark.skipif(not CAN_MOUNT, reason="nothing can be mounted here")
async def test_a_library_in_a_mounted_share_is_an_ordinary_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_nfs_mount(tmp_path / "server", monkeypatch)
    share = f"nas:/{tmp_path.name}"
    (tmp_path / "server" / tmp_path.name / "iso").mkdir(parents=True)
    (tmp_path / "server" / tmp_path.name / "iso/debian.iso").touch()
    mounted = Path(mount_point_of(share))
    mount(validate(share, is_share, "share"), mounted, "")
    try:
        config = share_config(share, f"{mounted}/iso")
        found = open_library(StorageConfig(sr_uuid="sr", type="iso", device_config=config))
        assert [disk.location for disk in found.disks] == ["debian.iso"]
    finally:
        unmount(mounted)


async def test_a_library_that_does_not_respond_hides_no_other_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    libraries, responds = IsoLibraries(), threading.Event()
    for name in ("hung", "good"):
        config = {"location": str(tmp_path / name)}
        library = StorageConfig(sr_uuid=name, type="iso", device_config=config)
        await libraries.attach(library, is_new=True)

    def list_slowly(folder: Path) -> tuple[()]:
        if folder.name == "hung":
            responds.wait(60)
        return ()

    monkeypatch.setattr(isos, "list_isos", list_slowly)
    monkeypatch.setattr(iso_libraries, "LIST_TIMEOUT_S", 0.2)
    try:
        with anyio.fail_after(30):
            while not (seen := await libraries.scan()):
                pass
        assert [each.location for each in seen] == [str(tmp_path / "good")]
    finally:
        responds.set()


def test_the_attribute_file_of_macos_is_not_an_iso(tmp_path: Path) -> None:
    for name in ("debian.iso", "._debian.iso"):
        (tmp_path / name).touch()
    assert [iso.location for iso in isos.list_isos(tmp_path)] == ["debian.iso"]
