"""The driver understands the reports of the installed LVM. No device mapper is needed."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from host_agent.shell.ports.lvm import Group, Volume
from host_agent.shell.storage.lvm import commands
from host_agent.shell.storage.lvm.commands import LvmCommands
from shared.xenapi.errors import SrBackendFailure
from tests.support.lab.lvm import loop_device
from tests.support.volume_groups import MIB, run

pytestmark = pytest.mark.skipif(
    shutil.which("lvm") is None or not os.access("/dev/loop-control", os.W_OK),
    reason="needs lvm2 and loop devices",
)


@pytest.fixture(params=["", "log { report_command_log = 1 }"], ids=["default", "errors in JSON"])
def device(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[str]:
    """Yield an empty device, which is the only one that LVM sees."""
    with loop_device() as path:
        devices = f'devices {{ global_filter = ["a|^{path}$|", "r|.*|"] hints = "none" }}'
        settings = f"global {{ activation = 0 }} backup {{ archive = 0 }} {devices} {request.param}"
        (tmp_path / "lvm.conf").write_text(f"{settings}\n")
        monkeypatch.setenv("LVM_SYSTEM_DIR", str(tmp_path))
        yield path


@pytest.mark.parametrize("is_shared", [False, True])
async def test_a_group_is_missing_until_it_is_created(
    device: str, tmp_path: Path, *, is_shared: bool
) -> None:
    lvm, group = LvmCommands(tmp_path), Group(name="reported", lun=device if is_shared else "")
    assert await lvm.read_group(group) is None

    await lvm.create_group(group, [device])
    await lvm.create(group, Volume(name="disk", size=8 * MIB, tags=("a", "b")))

    found = await lvm.read_group(group)
    assert found is not None
    assert (found.size - found.free, found.unused_device_bytes) == (8 * MIB, 0)
    assert found.volumes["disk"].tags == ("a", "b")
    assert found.volumes["disk"].offset == (33 * MIB if is_shared else 0)


async def test_an_inaccessible_group_is_an_error_with_its_cause(
    device: str, tmp_path: Path
) -> None:
    run("lvm", "vgcreate", "--systemid", "another-machine", "foreign", device)

    with pytest.raises(SrBackendFailure, match="another-machine"):
        await LvmCommands(tmp_path).read_group(Group(name="foreign"))


@pytest.fixture
def system_disk(device: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A small file system for temporary files, and for LVM's settings and copies of metadata."""
    (disk := tmp_path / "system").mkdir()
    mount = ("mount", "-t", "tmpfs", "-o", "size=1m", "vmpool-test", disk)
    if subprocess.run(mount, check=False, capture_output=True).returncode:
        pytest.skip("mounting a tmpfs is not permitted on this machine")
    try:
        settings = (tmp_path / "lvm.conf").read_text()
        (disk / "lvm.conf").write_text(settings.replace("archive = 0", "archive = 1"))
        monkeypatch.setenv("LVM_SYSTEM_DIR", str(disk))
        monkeypatch.setattr(commands, "_SYSTEM_DIRECTORY", disk)
        monkeypatch.setattr(tempfile, "tempdir", str(disk))
        yield disk
    finally:
        run("umount", "--lazy", disk)


async def test_a_volume_is_listed_and_grows_while_the_system_disk_is_full(
    device: str, tmp_path: Path, system_disk: Path
) -> None:
    """A guest whose volume cannot grow is paused."""
    lvm, group = LvmCommands(tmp_path), Group(name="reported", lun=device)
    await lvm.create_group(group, [device])
    await lvm.create(group, Volume(name="disk", size=8 * MIB))
    with pytest.raises(OSError, match="No space"):
        (system_disk / "filler").write_bytes(bytes(MIB))
    before = await lvm.read_group(group)

    await lvm.resize(group, "disk", 16 * MIB)

    sizes = [x and x.volumes["disk"].size for x in (before, await lvm.read_group(group))]
    assert sizes == [8 * MIB, 16 * MIB]
