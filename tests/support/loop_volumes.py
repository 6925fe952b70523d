"""The `Lvm` port on loop devices, for tests with real guests on a kernel without a device mapper.

A volume is a sparse file, and its mapping is a loop device with a link in /dev/GROUP. QEMU and the
driver therefore see real block devices with fixed sizes, which exist only while they are active.
"""

import os
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, cast

import pytest

from host_agent.shell.ports.luns import Luns
from host_agent.shell.ports.lvm import ActiveVolume, Group, GroupMetadata, Volume
from host_agent.shell.storage.files import FileStorage
from host_agent.shell.storage.local_coordinator import LocalCoordinator
from host_agent.shell.storage.lvm.driver import LvmStorage
from host_agent.shell.storage.lvm.images import QemuVolumeImages
from host_agent.shell.storage.lvm.volume_groups import VolumeGroups
from host_agent.shell.storage.router import StorageRouter
from shared.images.control import CommandControl
from shared.protocol.storage import StorageConfig
from shared.storage.disk_images import ImageError, Qcow2Header, read_qcow2_header
from shared.storage.sr_types import SrDriver
from shared.xenapi.errors import SrBackendFailure

EXTENT_BYTES: Final = 4 << 20
GROUP_BYTES: Final = 16 << 30


def _run(*command: object) -> str:
    done = subprocess.run(list(map(str, command)), check=True, capture_output=True, text=True)
    return done.stdout.strip()


def _open_devices() -> set[str]:
    """Return the paths of all files that this process or a QEMU program has open."""
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if process.name != str(os.getpid()) and "qemu" not in (process / "comm").read_text():
                continue
            for descriptor in (process / "fd").iterdir():
                with suppress(OSError):
                    found.add(os.readlink(descriptor))
    return found


class LoopLvm:
    """One volume group, whose volumes are files in `directory`.

    With `has_old_data`, new extents contain the byte 7, like those of a deleted volume.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.has_old_data = False
        self.volumes: dict[str, Volume] = {}
        self.group: Group | None = None
        self.devices: dict[str, str] = {}
        self._writable: dict[str, bool] = {}

    async def check_devices(self, group: Group) -> None:
        assert await self.read_group(group) is not None

    async def read_group(self, group: Group) -> GroupMetadata | None:
        if self.group is None:
            return None
        free = GROUP_BYTES - sum(volume.size for volume in self.volumes.values())
        return GroupMetadata(
            size=GROUP_BYTES, free=free, extent_size=EXTENT_BYTES, volumes=dict(self.volumes)
        )

    async def read_headers(self, group: Group, volumes: Sequence[Volume]) -> dict[str, Qcow2Header]:
        headers = {}
        for volume in volumes:
            with (self.directory / volume.name).open("rb") as file, suppress(ImageError):
                headers[volume.name] = read_qcow2_header(
                    lambda offset, length, number=file.fileno(): os.pread(number, length, offset)  # type: ignore[misc]
                )
        return headers

    async def activate(self, group: Group, names: Sequence[str]) -> None:
        missing = [name for name in names if not (self.directory / name).exists()]
        for name in names:
            if name not in self.devices and name not in missing:
                self.devices[name] = _run("losetup", "--find", "--show", self.directory / name)
                group.path(name).parent.mkdir(exist_ok=True)
                group.path(name).symlink_to(self.devices[name])
        if missing:
            raise SrBackendFailure("5", "", f"lvchange: cannot activate {missing[0]}")

    async def refresh(self, group: Group, names: Sequence[str]) -> None:
        for name in self.devices.keys() & names:
            _run("losetup", "--set-capacity", self.devices[name])

    async def create_group(self, group: Group, devices: Sequence[str]) -> None:
        self.group = group

    async def remove_group(self, group: Group) -> None:
        self.group = None

    async def grow_group(self, group: Group) -> None:
        pass

    async def create(self, group: Group, volume: Volume) -> None:
        (self.directory / volume.name).touch(exist_ok=False)
        self.volumes[volume.name] = volume
        await self.resize(group, volume.name, volume.size)

    async def resize(self, group: Group, name: str, size: int) -> None:
        size += -size % EXTENT_BYTES
        if self.has_old_data:
            with (self.directory / name).open("ab") as file:
                file.write(b"\7" * (size - file.tell()))
        os.truncate(self.directory / name, size)
        self.volumes[name] = replace(self.volumes[name], size=size)
        await self.refresh(group, [name])

    async def set_tag(self, group: Group, names: Sequence[str], tag: str, *, is_set: bool) -> None:
        for name in names:
            others = tuple(each for each in self.volumes[name].tags if each != tag)
            self.volumes[name] = replace(
                self.volumes[name], tags=(*others, tag) if is_set else others
            )

    async def remove(self, group: Group, name: str) -> None:
        assert name not in self.devices, f"{name} is removed while it is active"
        (self.directory / name).unlink()
        del self.volumes[name]

    async def is_changing(self, group_name: str) -> bool:
        return False

    async def list_active(self) -> list[ActiveVolume]:
        opened, group = _open_devices(), self.group.name if self.group else ""
        return [
            ActiveVolume(
                group=group,
                name=name,
                is_open=device in opened,
                is_writable=self._writable.get(name, True),
            )
            for name, device in self.devices.items()
        ]

    async def record_access(self, group_name: str, volumes: Mapping[str, bool]) -> None:
        self._writable |= volumes

    async def deactivate(self, group_name: str, name: str) -> bool:
        if self.devices.get(name) in _open_devices():
            return False
        self.unmap(group_name, name)
        return True

    def unmap(self, group_name: str, name: str) -> None:
        """Remove a volume's loop device and its link, even if the device is open."""
        self._writable.pop(name, None)
        if device := self.devices.pop(name, None):
            _run("blockdev", "--setrw", device)
            Path("/dev", group_name, name).unlink()
            _run("losetup", "--detach", device)
        with suppress(OSError):
            Path("/dev", group_name).rmdir()

    async def zero(self, path: Path, start: int, end: int, control: CommandControl) -> None:
        _run("blkdiscard", "--force", "--zeroout", "--offset", start, "--length", end - start, path)
        control.on_progress(1.0)

    async def discard(self, path: Path, size: int) -> None:
        _run("blkdiscard", "--force", path)

    def set_failing(self, name: str, *, is_failing: bool) -> None:
        """Make all writes to an active volume fail, as on a host that is fenced from the LUN."""
        _run("blockdev", "--setro" if is_failing else "--setrw", self.devices[name])


@contextmanager
def loop_lvm(directory: Path) -> Iterator[LoopLvm]:
    """Yield a `LoopLvm`, and remove its devices afterwards. Skip the test without loop devices."""
    if not os.access("/dev/loop-control", os.W_OK):
        pytest.skip("this user cannot create loop devices")
    lvm = LoopLvm(directory)
    try:
        yield lvm
    finally:
        for name in list(lvm.devices):
            lvm.unmap(lvm.group.name if lvm.group else "", name)


class _OneLun:
    """The part of the `Luns` port that the LVM driver needs for an SR that is already attached."""

    def __init__(self, storage: StorageConfig) -> None:
        self._storage = storage

    async def connect(self, storage: StorageConfig) -> str:
        return "/dev/null"

    async def rescan(self, storage: StorageConfig) -> None:
        pass

    def connected(self) -> tuple[StorageConfig, ...]:
        return (self._storage,)


def loop_storage(lvm: LoopLvm, sr: StorageConfig) -> StorageRouter:
    """Return the storage of a new agent, with directories and with `sr` as an SR on a LUN."""
    lvm.group = Group(name=Path(sr.location).name)
    groups = VolumeGroups(lvm, cast("Luns", _OneLun(sr)), LocalCoordinator())
    volumes = partial(LvmStorage, groups, QemuVolumeImages())
    return StorageRouter({SrDriver.DIRECTORY: FileStorage, SrDriver.LVM: volumes})
