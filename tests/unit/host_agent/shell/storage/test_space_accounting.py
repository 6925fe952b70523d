"""The space of local SRs, as statvfs and ZFS's tools show it."""

import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Final

import pytest

from host_agent.shell.reports.usage_watch import measure_sr
from host_agent.shell.storage import space_accounting
from host_agent.shell.storage.files import FileStorage
from shared.images.chains import SR_MARKER
from shared.images.control import CommandControl
from shared.images.space_claims import SpaceRequest
from shared.images.space_guard import guard_space
from shared.process.mounts import Mount
from shared.protocol.storage import DiskSpec, SharedSpace, StorageConfig
from shared.xenapi.errors import SrBackendFailure, SrFull

GIB: Final = 1 << 30
UUID: Final = "6a1e5f0c-0000-4000-8000-000000000001"


def local_sr(directory: Path) -> StorageConfig:
    (directory / SR_MARKER).write_text(UUID)
    return StorageConfig(sr_uuid=UUID, type="file", device_config={"location": str(directory)})


@pytest.fixture
def on_zfs(monkeypatch: pytest.MonkeyPatch) -> None:
    mounts = {"/": Mount("0:40", "/", "zfs", "tank/vms")}
    monkeypatch.setattr(space_accounting, "mounts_by_path", lambda: mounts)


@pytest.mark.usefixtures("on_zfs")
@pytest.mark.parametrize(
    ("output", "expected"),
    [
        (f"{5 * GIB}\n", SharedSpace(name="tank", free=5 * GIB)),
        (f"{9 * GIB}\n", SharedSpace(name="tank", free=9 * GIB)),
        (f"{GIB}\n", SharedSpace()),
        ("", SharedSpace()),
    ],
    ids=["plain", "quota", "reservation", "failure"],
)
def test_a_dataset_has_the_space_of_its_pool(
    monkeypatch: pytest.MonkeyPatch, output: str, expected: SharedSpace
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=5 * GIB))
    monkeypatch.setattr(space_accounting, "program_output", lambda *_, **__: output)
    assert space_accounting.read_shared_space(Path("/srv")) == expected


def test_a_project_quota_does_not_limit_the_other_srs_of_a_file_system(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    mounts = {"/srv": Mount("8:1", "/srv", "xfs", "/dev/sda1")}
    free = {"/srv": 90 * GIB, "/srv/limited": GIB}
    monkeypatch.setattr(space_accounting, "mounts_by_path", lambda: mounts)
    monkeypatch.setattr(shutil, "disk_usage", lambda x: SimpleNamespace(free=free[str(x)]))
    space = space_accounting.read_shared_space(Path("/srv/limited"))
    assert space == SharedSpace(name="8:1", free=90 * GIB)


def test_an_sr_is_measured_only_while_it_is_mounted(tmp_path: Path) -> None:
    (usage,) = measure_sr(sr := local_sr(tmp_path))
    assert usage.sr_uuid == UUID
    assert usage.shared_space is not None
    assert usage.shared_space.name == space_accounting.read_shared_space(tmp_path.parent).name != ""
    (tmp_path / SR_MARKER).unlink()
    assert measure_sr(sr) == []


@pytest.mark.usefixtures("on_zfs")
async def test_an_image_is_measured_after_zfs_has_counted_its_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (image := tmp_path / f"{UUID}.raw").touch()
    spec = DiskSpec(storage=local_sr(tmp_path), name=image.name, size=1 << 20, format="raw")
    monkeypatch.setattr(space_accounting, "program_output", lambda *_, **__: "")
    monkeypatch.setattr(
        space_accounting, "run_program", lambda *_, **__: image.write_bytes(b"x" * spec.size)
    )
    (disk,) = (await FileStorage().observe_disks((spec,))).disks
    assert disk.physical_utilisation >= spec.size


@pytest.mark.parametrize("text", ["No space left on device", "Disk quota exceeded"])
async def test_an_sr_that_has_reached_its_quota_is_full(tmp_path: Path, text: str) -> None:
    request = SpaceRequest(directory=tmp_path, needed=0, paths=())
    with pytest.raises(SrFull):
        async with guard_space(request, CommandControl(lambda _: None, lambda: False)):
            raise SrBackendFailure("1", "", f"error while writing at byte 0: {text}")
