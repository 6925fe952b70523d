"""The ports `Lvm` and `VolumeImages` of a simulated host, on which the real LVM driver runs."""

import asyncio
import errno
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final, TypeVar

from msgspec import structs

from host_agent.shell.ports.lvm import ActiveVolume, Group, GroupMetadata, Volume
from host_agent.shell.ports.storage import MergeWrite
from host_agent.shell.simulated.storage import (
    Faults,
    SimulatedDisk,
    matches_merge,
    merge_content,
    read_chain,
    read_content,
)
from shared.images.control import CommandControl
from shared.images.options import ImageOptions
from shared.protocol.codec import decode, encode
from shared.protocol.storage import MergeImages
from shared.storage.disk_images import RAW, Qcow2Header
from shared.storage.sr_types import QCOW2
from shared.xenapi.errors import SrBackendFailure, VdiMissing
from vmpool.simulator.memory.images import IMAGE_KEY, ZEROS, write_content
from vmpool.simulator.memory.san import (
    EXTENT_BYTES,
    DeviceMapping,
    Initiator,
    LogicalVolume,
    MemoryLun,
    VolumeGroup,
    image_key,
)

T = TypeVar("T")

# The time between an LVM command's read of the metadata and its write.
CHANGE_DELAY_S: Final = 0.05
COMMAND_TIMEOUT_S: Final = 60.0
COPY_DELAY_S: Final = 0.5
# The content of a raw volume that has not been zeroed.
PREVIOUS_CONTENT: Final = "data of a deleted disk"
# The bytes that any simulated image uses in its volume.
USED_BYTES: Final = 1 << 20


class MemoryLvm:
    """The LVM commands of one host, for shared volume groups.

    As with LVM's lock files, the commands of one host wait for each other, but not for other hosts.
    `faults` returns the exception to raise at a named point before a command, or None.
    """

    def __init__(self, host: Initiator, faults: Faults = lambda _point: None) -> None:
        self._host, self._disks, self._faults = host, host.san.disks, faults

    async def read_group(self, group: Group) -> GroupMetadata | None:
        """Return the volume group's metadata, or None if the LUN has no such group."""

        def describe(lun: MemoryLun) -> GroupMetadata | None:
            if lun.group is None or lun.group.name != group.name:
                return None
            size = lun.group.extent_count * EXTENT_BYTES
            return GroupMetadata(
                size=size,
                free=sum(map(len, lun.group.free_extents())) * EXTENT_BYTES,
                extent_size=EXTENT_BYTES,
                volumes={
                    name: Volume(
                        name=name,
                        size=x.size,
                        tags=x.tags,
                        offset=x.extents[0].start * EXTENT_BYTES,
                    )
                    for name, x in lun.group.volumes.items()
                },
                unused_device_bytes=lun.size - size,
            )

        return await self._read("vgs", group, describe)

    async def check_devices(self, group: Group) -> None:
        """Fail unless the volume group can be read."""
        if await self.read_group(group) is None:
            raise SrBackendFailure("", "", f"the volume group {group.name} is not found")

    async def read_headers(self, group: Group, volumes: Sequence[Volume]) -> dict[str, Qcow2Header]:
        """Return the headers of the volumes that hold a qcow2 image."""
        await self._host.run("read", self._host.reach_array(), timeout_s=COMMAND_TIMEOUT_S)
        stored = {x.name: self._disks.get(image_key(group.name, x.name)) for x in volumes}
        images = {name: decode(data, SimulatedDisk) for name, data in stored.items() if data}
        return {
            name: Qcow2Header(
                virtual_size=x.size, below=x.backing, format_below=x.backing.rpartition(".")[2]
            )
            for name, x in images.items()
            if x.format == QCOW2
        }

    async def activate(self, group: Group, names: Sequence[str]) -> None:
        """Map the volumes. An existing mapping keeps its extents."""

        def add_mappings(lun: MemoryLun) -> None:
            for name in names:
                volume = _find_volume(_find_group(lun, group), name)
                mapping = DeviceMapping(lun=lun, group=group.name, name=name, volume=volume)
                self._host.mappings.setdefault(mapping.key, mapping)

        await self._read("lvchange", group, add_mappings, maps=True)

    async def refresh(self, group: Group, names: Sequence[str]) -> None:
        """Update the mappings of active volumes."""
        await self._read("lvchange", group, lambda lun: self._reload(lun, group, names), maps=True)

    async def create_group(self, group: Group, devices: Sequence[str]) -> None:
        """Create the volume group on its LUN, which must be empty."""
        del devices

        def create(lun: MemoryLun) -> VolumeGroup:
            if lun.group is not None:
                raise OSError(errno.EEXIST, f"{lun.device} has a signature")
            return VolumeGroup(name=group.name, extent_count=lun.size // EXTENT_BYTES)

        await self._change("vgcreate", group, create)

    async def remove_group(self, group: Group) -> None:
        """Remove the volume group with all its volumes."""

        def remove(lun: MemoryLun) -> None:
            self._require_inactive(group, _find_group(lun, group).volumes)

        await self._change("vgremove", group, remove)

    async def grow_group(self, group: Group) -> None:
        """Extend the volume group to the end of its LUN."""
        await self._change(
            "pvresize",
            group,
            lambda lun: replace(_find_group(lun, group), extent_count=lun.size // EXTENT_BYTES),
        )

    async def create(self, group: Group, volume: Volume) -> None:
        """Create an inactive volume from the first free extents."""
        self._raise_fault("make")

        def create(lun: MemoryLun) -> VolumeGroup:
            current = _find_group(lun, group)
            if volume.name in current.volumes:
                raise OSError(errno.EEXIST, f"{volume.name} already exists")
            extents = _first_extents(current.free_extents(), volume.size)
            serial = next(self._host.san.serials)
            new = LogicalVolume(serial=serial, extents=extents, tags=volume.tags)
            return replace(current, volumes=current.volumes | {volume.name: new})

        await self._change("lvcreate", group, create)

    async def resize(self, group: Group, name: str, size: int) -> None:
        """Extend or shrink a volume, and update its mapping on this host."""
        self._raise_fault("resize")

        def resize(lun: MemoryLun) -> VolumeGroup:
            current = _find_group(lun, group)
            volume = _find_volume(current, name)
            extents = _first_extents((*volume.extents, *current.free_extents()), size)
            resized = replace(volume, extents=extents)
            return replace(current, volumes=current.volumes | {name: resized})

        await self._change("lvresize", group, resize, reloads=(name,))

    async def set_tag(self, group: Group, names: Sequence[str], tag: str, *, is_set: bool) -> None:
        """Add a tag to the volumes, or remove it from them."""

        def with_tag(volume: LogicalVolume) -> LogicalVolume:
            others = tuple(x for x in volume.tags if x != tag)
            return replace(volume, tags=(*others, tag) if is_set else others)

        def change_tags(lun: MemoryLun) -> VolumeGroup:
            current = _find_group(lun, group)
            changed = {name: with_tag(_find_volume(current, name)) for name in names}
            return replace(current, volumes=current.volumes | changed)

        await self._change("lvchange", group, change_tags)

    async def remove(self, group: Group, name: str) -> None:
        """Remove a volume that is not active on this host."""
        self._raise_fault("delete")

        def remove(lun: MemoryLun) -> VolumeGroup:
            current = _find_group(lun, group)
            _find_volume(current, name)
            self._require_inactive(group, [name])
            return replace(current, volumes={k: x for k, x in current.volumes.items() if k != name})

        await self._change("lvremove", group, remove)

    async def is_changing(self, group_name: str) -> bool:
        """Return whether a process that changes the metadata or a mapping has not exited yet."""
        return group_name in self._host.lvm_processes

    async def list_active(self) -> list[ActiveVolume]:
        """Return the host's mappings."""
        in_use = self._host.san.guest_volumes(self._host.name) if self._host.mappings else {}
        return [
            ActiveVolume(
                group=x.group,
                name=x.name,
                is_open=bool(x.users) or x.key in in_use,
                is_writable=self._host.access_modes.get(x.key, True),
            )
            for x in self._host.mappings.values()
        ]

    async def record_access(self, group_name: str, volumes: Mapping[str, bool]) -> None:
        """Store whether each volume may be written."""
        self._host.access_modes |= {image_key(group_name, x): mode for x, mode in volumes.items()}

    async def deactivate(self, group_name: str, name: str) -> bool:
        """Remove a volume's mapping, if any. Return False if the volume is open."""
        await asyncio.sleep(0)
        mapping = self._host.mappings.get(image_key(group_name, name))
        if mapping is not None and self._host.is_open(mapping):
            return False
        self._host.mappings.pop(image_key(group_name, name), None)
        self._host.access_modes.pop(image_key(group_name, name), None)
        return True

    async def zero(self, path: Path, start: int, end: int, control: CommandControl) -> None:
        """Write zeros to a volume. Only a range that starts at 0 changes the simulated content."""
        del end
        key = _key_of(path)

        def zero() -> None:
            if not start and key in self._disks:
                write_content(self._disks, key, "")

        control.check()
        await self._host.run("blkdiscard", self._host.access({key: True}, zero), timeout_s=None)
        control.on_progress(1.0)

    async def discard(self, path: Path, size: int) -> None:
        """Discard the content of a volume."""
        del size
        key = _key_of(path)
        work = self._host.access({key: True}, lambda: self._disks.pop(key, None))
        await self._host.run("blkdiscard", work, timeout_s=COMMAND_TIMEOUT_S)

    async def _read(
        self, program: str, group: Group, effect: Callable[[MemoryLun], T], *, maps: bool = False
    ) -> T:
        async def command() -> T:
            async with self._lock(group, is_changing=maps):
                return effect(self._find_lun(group))

        return await self._host.run(program, command(), timeout_s=COMMAND_TIMEOUT_S)

    async def _change(
        self,
        program: str,
        group: Group,
        change: Callable[[MemoryLun], VolumeGroup | None],
        *,
        reloads: Sequence[str] = (),
    ) -> None:
        """Read the metadata, and later write the result of `change` without another check."""
        host, san = self._host, self._host.san
        changes = host.changes

        async def read_and_write(lun: MemoryLun) -> None:
            read, written = lun.group, change(lun)
            san.observer.on_metadata_read(host, lun)
            await asyncio.sleep(CHANGE_DELAY_S)
            while host.lvm_stall.is_active or not host.is_reachable:
                await host.lvm_stall.wait()
                await host.reach_array()
            host.write(lun)
            replaced, lun.group = lun.group, written
            self._update_images(replaced, written)
            self._reload(lun, group, reloads)
            san.observer.on_metadata_written(host, lun, is_stale=replaced is not read)

        async def command() -> None:
            async with self._lock(group, is_changing=True):
                changes.append(lun := self._find_lun(group))
                try:
                    await read_and_write(lun)
                finally:
                    changes.remove(lun)

        await host.run(program, command(), timeout_s=COMMAND_TIMEOUT_S)

    @asynccontextmanager
    async def _lock(self, group: Group, *, is_changing: bool) -> AsyncIterator[None]:
        """Take the host's lock on the group, and wait until the metadata can be read."""
        processes = self._host.lvm_processes if is_changing else []
        processes.append(group.name)
        try:
            async with self._host.lvm_locks.setdefault(group.name, asyncio.Lock()):
                await self._host.reach_array()
                yield
        finally:
            processes.remove(group.name)

    def _update_images(self, old: VolumeGroup | None, new: VolumeGroup | None) -> None:
        """Drop the images of removed volumes, and give each raw volume an image of its size."""
        volumes = new.volumes if new else {}
        for name in old.volumes.keys() - volumes.keys() if old else ():
            assert old is not None
            self._disks.pop(image_key(old.name, name), None)
        for name, volume in volumes.items():
            if name.endswith(f".{RAW}") and (old is None or old.volumes.get(name) is not volume):
                assert new is not None
                key = image_key(new.name, name)
                content = read_content(self._disks, key) if key in self._disks else PREVIOUS_CONTENT
                image = SimulatedDisk(size=volume.size, format=RAW, content=content)
                self._disks[key] = encode(image)

    def _reload(self, lun: MemoryLun, group: Group, names: Iterable[str]) -> None:
        for name in names:
            if mapping := self._host.mappings.get(image_key(group.name, name)):
                mapping.volume = _find_volume(_find_group(lun, group), name)

    def _require_inactive(self, group: Group, names: Iterable[str]) -> None:
        for name in names:
            if image_key(group.name, name) in self._host.mappings:
                raise OSError(errno.EBUSY, f"{name} is active")

    def _find_lun(self, group: Group) -> MemoryLun:
        for scsi_id in self._host.sessions:
            if (lun := self._host.san.luns[scsi_id]).device == group.lun:
                return lun
        raise OSError(errno.ENOENT, f"the device {group.lun} does not exist")

    def _raise_fault(self, point: str) -> None:
        if error := self._faults(point):
            raise error


class MemoryVolumeImages:
    """QEMU's tools on one host. A tool's request still arrives if the agent has died."""

    def __init__(self, host: Initiator) -> None:
        self._host, self._disks = host, host.san.disks

    async def options(
        self, path: Path, layers: Sequence[str], *, deleted: Sequence[str] = ()
    ) -> ImageOptions:
        """Return the options with which `MemoryImages` opens the disk."""
        del layers, deleted
        await self._run(self._chain(_key_of(path)), lambda: None)
        return ImageOptions(options={IMAGE_KEY: _key_of(path)})

    async def create(self, path: Path, size: int, *, base: str = "") -> None:
        """Write an empty qcow2 image."""
        key, image = _key_of(path), SimulatedDisk(size=size, format=QCOW2, backing=base)
        await self._run({key: True}, lambda: self._disks.update({key: encode(image)}))

    async def copy(
        self, path: Path, source: ImageOptions, size: int, control: CommandControl
    ) -> None:
        """Copy the content of a simulated disk of any SR into an image."""
        del size
        key, origin = _key_of(path), source.options[IMAGE_KEY]
        await self._run(
            self._chain(origin) | {key: True},
            lambda: write_content(self._disks, key, read_content(self._disks, origin)),
            control,
        )

    async def clear(self, options: ImageOptions, size: int, control: CommandControl) -> None:
        """Zero a disk for an import."""
        del size
        key = options.options[IMAGE_KEY]
        control.check()
        await self._run({key: True}, lambda: write_content(self._disks, key, ZEROS))

    async def resize(self, path: Path, size: int) -> None:
        """Grow the virtual size of an image."""
        await self._run({_key_of(path): True}, lambda: self._edit(_key_of(path), size=size))

    async def end_offset(self, path: Path) -> int:
        """Return USED_BYTES, unless a guest on this host writes to the image."""
        key = _key_of(path)
        await self._run({key: False}, lambda: self._read(key))
        if self._host.san.guest_volumes(self._host.name).get(key):
            raise SrBackendFailure("", "", f"{path.name} is open for writing")
        return USED_BYTES

    async def merge_bytes(self, directory: Path, write: MergeWrite, control: CommandControl) -> int:
        """Return USED_BYTES, so that the driver has to extend the merge's target."""
        del control
        keys = (_key_of(directory / name) for name in (write.source, write.target))
        return await self._run(dict.fromkeys(keys, False), lambda: USED_BYTES)

    async def merge(
        self,
        directory: Path,
        merge: MergeImages,
        control: CommandControl,
        lease_left_s: Callable[[], float],
    ) -> None:
        """Merge images offline, and relink the images above them."""
        del lease_left_s
        above, top, target = (
            _key_of(directory / x) for x in (merge.above, merge.top, merge.target)
        )
        relinked = [above, *(_key_of(directory / name) for name in merge.siblings)]

        def apply() -> None:
            if not matches_merge(merge, self._read(above), self._read(top)):
                raise SrBackendFailure("", "", f"{merge.above} is not based on {merge.top}")
            merge_content(self._disks, top, target, is_pull=merge.is_pull)
            for key in relinked:
                self._edit(key, backing=merge.base)

        await self._run(self._chain(top) | dict.fromkeys((target, *relinked), True), apply, control)

    async def finish_merge(self, directory: Path, merge: MergeImages) -> None:
        """Verify that a live merge has relinked `merge.above`, and relink its siblings."""
        above = _key_of(directory / merge.above)
        siblings = [_key_of(directory / name) for name in merge.siblings]

        def relink() -> None:
            if self._read(above).backing != merge.base:
                raise SrBackendFailure("", "", f"{merge.above} is not based on {merge.base}")
            for key in siblings:
                self._edit(key, backing=merge.base)

        await self._run({above: False} | dict.fromkeys(siblings, True), relink)

    async def _run(
        self,
        volumes: dict[str, bool],
        effect: Callable[[], T],
        copy_control: CommandControl | None = None,
    ) -> T:
        """Run a tool on the volumes. With `copy_control`, it takes COPY_DELAY_S to reach its write."""
        if copy_control is not None:
            copy_control.on_progress(0.0)
            await asyncio.sleep(COPY_DELAY_S)
            copy_control.on_progress(1.0)
            copy_control.check()
        return await self._host.run("qemu-img", self._host.access(volumes, effect), timeout_s=None)

    def _chain(self, key: str) -> dict[str, bool]:
        return self._host.san.volumes_among(read_chain(self._disks, key))

    def _read(self, key: str) -> SimulatedDisk:
        if key not in self._disks:
            raise VdiMissing("", key)
        return decode(self._disks[key], SimulatedDisk)

    def _edit(self, key: str, **changes: int | str) -> None:
        self._disks[key] = encode(structs.replace(self._read(key), **changes))


def _key_of(path: Path) -> str:
    return image_key(path.parent.name, path.name)


def _find_group(lun: MemoryLun, group: Group) -> VolumeGroup:
    if lun.group is None or lun.group.name != group.name:
        raise OSError(errno.ENOENT, f"the volume group {group.name} does not exist")
    return lun.group


def _find_volume(group: VolumeGroup, name: str) -> LogicalVolume:
    if name not in group.volumes:
        raise OSError(errno.ENOENT, f"the volume {name} does not exist")
    return group.volumes[name]


def _first_extents(available: Iterable[range], size: int) -> tuple[range, ...]:
    """Return the first extents of `available` that hold `size` bytes, or raise OSError."""
    extents: list[range] = []
    missing = -(-size // EXTENT_BYTES)
    for part in available:
        extents.append(part[:missing])
        if not (missing := missing - len(extents[-1])):
            return tuple(extents)
    raise OSError(errno.ENOSPC, "the volume group has too few free extents")
