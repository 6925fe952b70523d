"""Allocates, activates, resizes and removes the logical volumes of SRs.

Problem: LVM does not know that several hosts share a volume group. Concurrent changes destroy its
metadata, and a mapping that outlives its volume writes into another disk. New extents also contain
the data of deleted volumes.

Mechanism: the SR's coordinator grants a claim before every activation, and a lock for every change
of metadata. A volume of a shared LUN stays active only while it is held (`hold`) or open. The
volumes of a local group stay active. A volume with the draft tag is being filled or deleted.

Safety: a claim is released only after the kernel has removed the mapping, which it refuses while
any I/O is in flight. Every decision about a change is made under the lock, from metadata that was
read under the lock. A draft is claimed from before its creation until it is complete, so a draft
that no host has claimed is abandoned.

- An incomplete or deleted volume has the tag `vmpool.draft`, and is never opened. A scan removes
  unclaimed drafts, volumes that the log calls abandoned, and merged images that were still open. It
  is repeated a minute later while an abandoned draft remains. It reads headers from the LUN, and
  activates nothing.
- LVM is never killed while it changes metadata, and a file lock shows any agent when it has ended.
  A deletion that failed can thus still take effect. A scan a minute later marks the disk as
  missing.
- Commands for a LUN see only that device, and `lvm.conf` is unchanged. Nothing activates the
  volumes automatically.

See docs/design/storage.md#lvm.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final

import structlog

from host_agent.shell.ports.cleanups import Cleanups
from host_agent.shell.ports.luns import Luns
from host_agent.shell.ports.lvm import (
    SR_MARKER_PREFIX,
    ActiveVolume,
    Group,
    GroupMetadata,
    Lvm,
    Volume,
)
from host_agent.shell.ports.sr_coordinator import SrCoordinator
from host_agent.shell.ports.storage import vdi_missing_error
from host_agent.shell.storage.local_coordinator import LocalCoordinator
from shared.images.control import CommandControl, sr_full_error
from shared.limits.names import is_image_name, is_store_name, validate
from shared.protocol.sr_access import HEARTBEAT_VOLUME, HEARTBEAT_VOLUME_SIZE
from shared.protocol.storage import StorageConfig
from shared.storage.drivers.lvm import LvmConfig
from shared.xenapi.errors import DiskLocked, SrBackendFailure, VdiInUse, XenApiError

DRAFT_TAG: Final = "vmpool.draft"
# The prefix of the tag with a raw volume's previous size, until its added extents are zeroed.
_PREVIOUS_SIZE_TAG: Final = "vmpool.had."
_CLOSE_POLL_INTERVAL_S: Final = 0.25
_CLOSE_POLLS_MAX: Final = 12
UNCANCELLABLE: Final = CommandControl(lambda _share: None, lambda: False)

log = structlog.get_logger(__name__)


class VolumeGroups:
    """The volume groups of this host's SRs. `coordinator` serves those on shared LUNs."""

    def __init__(
        self, lvm: Lvm, luns: Luns, coordinator: SrCoordinator, *, cleanups: Cleanups | None = None
    ) -> None:
        self.cleanups = cleanups or Cleanups()
        self.lvm, self.luns = lvm, luns
        self._shared, self._local = coordinator, LocalCoordinator()
        # The number of holds by SR UUID, volume name and whether the holder writes.
        self._holds = Counter[tuple[str, str, bool]]()
        self._deactivation_locks = defaultdict[str, asyncio.Lock](asyncio.Lock)
        # The volumes with an unfinished discard. One that outlasts a scan would never be removed.
        self._discarding = set[Path]()
        self._zeroing_locks = defaultdict[str, asyncio.Lock](asyncio.Lock)

    def coordinator(self, storage: StorageConfig) -> SrCoordinator:
        """Return the coordinator that is responsible for the SR."""
        return self._shared if storage.kind.needs_fencing else self._local

    async def group(self, storage: StorageConfig) -> Group:
        """Return the address of the SR's volume group, after connecting its LUN if necessary."""
        lun = await self.luns.connect(storage) if storage.kind.needs_fencing else ""
        return Group(name=_group_name(storage), lun=lun)

    async def read(self, storage: StorageConfig) -> GroupMetadata:
        """Return the current metadata of the SR's volume group.

        Raises:
            SrBackendFailure: The volume group is missing, or does not belong to the SR.
        """
        group = await self.group(storage)
        metadata = await self.lvm.read_group(group)
        if metadata is None:
            why = f"the volume group {group.name} is not found; check that its disks are readable"
            raise SrBackendFailure("", "", why)
        if metadata.unused_device_bytes < 0:  # Another host has found that the LUN has grown.
            await self.luns.rescan(storage)
        if not group.lun:
            _verify_marker(metadata, storage)
            active = await self._active(storage)
            complete = complete_volumes(metadata)
            if inactive := [x for x in complete if is_image_name(x) and x not in active]:
                try:
                    await self.lvm.activate(group, inactive)
                except SrBackendFailure as error:  # LVM has activated the other volumes.
                    log.warning("volume.not_activated", sr=storage.sr_uuid, why=str(error))
        return metadata

    # --- activation

    @asynccontextmanager
    async def hold(
        self, storage: StorageConfig, volumes: Mapping[str, bool], *, new: Sequence[Volume] = ()
    ) -> AsyncIterator[None]:
        """Claim and activate volumes for the block. The values say whether they are written.

        The volumes in `new`, which `volumes` must also list, are first created as drafts.

        Raises:
            SrFull: The new volumes do not fit. None has been created.
        """
        keys = [(storage.sr_uuid, name, writes) for name, writes in volumes.items()]
        unheld = [name for name in volumes if not self.is_held(storage, name)]
        self._holds.update(keys)
        try:
            await self._activate(storage, volumes, unheld, new)
            yield
        finally:
            self._holds -= Counter(keys)
            task = asyncio.current_task()
            if task is not None and not task.cancelling():  # Otherwise the next sweep does it.
                try:
                    await self._deactivate(storage, volumes)
                except (OSError, XenApiError) as error:
                    log.warning("volume.not_deactivated", sr=storage.sr_uuid, why=str(error))

    def is_held(self, storage: StorageConfig, name: str) -> bool:
        """Return whether a block of `hold` currently uses the volume."""
        return any(self._holds[storage.sr_uuid, name, writes] for writes in (False, True))

    async def _activate(
        self,
        storage: StorageConfig,
        volumes: Mapping[str, bool],
        unheld: Collection[str],
        new: Sequence[Volume],
    ) -> None:
        group = await self.group(storage)
        # A deactivation that began before the hold must release its claim first.
        async with self._deactivation_locks[storage.sr_uuid]:
            active = await self._active(storage)
        await self.coordinator(storage).claim(storage, volumes)
        await self.lvm.record_access(group.name, self._access(storage, volumes, active))
        if new:
            await self._allocate(storage, new)
        idle = [name for name in volumes if name not in active or not active[name].is_open]
        if group.lun and (leftovers := [x for x in idle if x in active and x in unheld]):
            await self.lvm.refresh(group, leftovers)  # This host may have been fenced meanwhile.
        if inactive := [name for name in idle if group.lun or name not in active]:
            await self.lvm.activate(group, inactive)

    def _access(
        self, storage: StorageConfig, names: Collection[str], active: Mapping[str, ActiveVolume]
    ) -> dict[str, bool]:
        """Return whether each volume may be written. A reader must not hide a writer."""
        return {
            name: self._holds[storage.sr_uuid, name, True] > 0
            or (name in active and active[name].is_writable)
            for name in names
        }

    async def has_writer(self, storage: StorageConfig, name: str) -> bool:
        """Return whether a process of this host may have the volume open for writing."""
        volume = (await self._active(storage)).get(name)
        return volume is not None and volume.is_open and volume.is_writable

    async def wait_until_closed(
        self, storage: StorageConfig, names: Collection[str], *, ignores_readers: bool = False
    ) -> None:
        """Wait briefly until no process of this host has one of the volumes open.

        QEMU's image locks do not help, because libvirt gives each guest its own device nodes.

        Raises:
            DiskLocked: A volume is still open.
        """
        busy = list[str]()
        for _ in range(_CLOSE_POLLS_MAX):
            active = await self._active(storage)
            opened = (active[name] for name in names if name in active and active[name].is_open)
            if not (busy := [x.name for x in opened if x.is_writable or not ignores_readers]):
                return
            await asyncio.sleep(_CLOSE_POLL_INTERVAL_S)
        why = "a process on this host still has the volume open, or its last write is still queued"
        raise DiskLocked(busy[0], why)

    async def end_writes(self, storage: StorageConfig, name: str) -> None:
        """Record that this host only reads an active volume from now on, unless it is held.

        Other hosts may then read the volume, even if a backup keeps it active here.
        """
        if name in await self._active(storage) and not self._holds[storage.sr_uuid, name, True]:
            self.coordinator(storage).end_writes(storage.sr_uuid, name)
            await self.lvm.record_access(_group_name(storage), {name: False})

    async def _deactivate(self, storage: StorageConfig, names: Collection[str] | None) -> list[str]:
        """Deactivate and release the idle volumes among `names`, or among all with None.

        Returns the idle volumes that have stayed active.
        """
        stuck: list[str] = []
        if not storage.kind.needs_fencing:
            return stuck
        async with self._deactivation_locks[storage.sr_uuid]:
            active = await self._active(storage)
            if names is None:
                names = dict.fromkeys((*active, *self._shared.claims().get(storage.sr_uuid, ())))
            for name in names:
                is_used = name in active and (active[name].is_open or name == HEARTBEAT_VOLUME)
                if is_used or self.is_held(storage, name):
                    continue
                if name not in active or await self.lvm.deactivate(_group_name(storage), name):
                    await self._shared.release(storage.sr_uuid, (name,))
                else:
                    stuck.append(name)
        return stuck

    async def _active(self, storage: StorageConfig) -> dict[str, ActiveVolume]:
        group = _group_name(storage)
        return {each.name: each for each in await self.lvm.list_active() if each.group == group}

    async def active_volumes(self, storage: StorageConfig) -> list[str]:
        """Return the names of the volumes that this host has mapped, except the heartbeat's."""
        return [name for name in await self._active(storage) if name != HEARTBEAT_VOLUME]

    async def activate_heartbeat(self, storage: StorageConfig) -> None:
        """Activate the storage heartbeat's volume in a shared SR, and create it if necessary.

        The volume stays active until `deactivate_heartbeat`, also across restarts of the agent.
        """
        if HEARTBEAT_VOLUME in await self._active(storage):
            return
        group, is_new = await self.group(storage), False
        if HEARTBEAT_VOLUME not in (await self.read(storage)).volumes:
            async with self._shared.metadata_change(storage):
                if is_new := HEARTBEAT_VOLUME not in (await self.read(storage)).volumes:
                    volume = Volume(name=HEARTBEAT_VOLUME, size=HEARTBEAT_VOLUME_SIZE)
                    await self.lvm.create(group, volume)
        async with self.hold(storage, {HEARTBEAT_VOLUME: True}):
            if is_new:  # Other hosts need not wait for this, because their records have checksums.
                path = group.path(HEARTBEAT_VOLUME)
                await self.lvm.zero(path, 0, HEARTBEAT_VOLUME_SIZE, UNCANCELLABLE)

    async def deactivate_heartbeat(self, storage: StorageConfig) -> None:
        """Deactivate the storage heartbeat's volume, if it is active.

        Raises:
            VdiInUse: The I/O of a heartbeat is still queued.
        """
        for _ in range(_CLOSE_POLLS_MAX):
            if await self.lvm.deactivate(_group_name(storage), HEARTBEAT_VOLUME):
                await self._shared.release(storage.sr_uuid, (HEARTBEAT_VOLUME,))
                return
            await asyncio.sleep(_CLOSE_POLL_INTERVAL_S)
        raise VdiInUse(HEARTBEAT_VOLUME, "detach")

    async def deactivate_unused(self, storage: StorageConfig) -> list[str]:
        """Deactivate and release the volumes of a shared SR that are neither held nor open.

        Returns the names of the volumes for which that has failed.
        """
        return await self._deactivate(storage, None)

    # --- changes of metadata

    async def _allocate(self, storage: StorageConfig, volumes: Sequence[Volume]) -> None:
        group = await self.group(storage)
        async with self.coordinator(storage).metadata_change(storage):
            assert_fits(await self.read(storage), [volume.size for volume in volumes])
            for volume in volumes:
                await self.lvm.create(group, replace(volume, tags=(DRAFT_TAG,)))

    async def commit(self, storage: StorageConfig, names: Sequence[str]) -> None:
        """Turn filled drafts into complete volumes."""
        group = await self.group(storage)
        async with self.coordinator(storage).metadata_change(storage):
            await self.lvm.set_tag(group, names, DRAFT_TAG, is_set=False)

    async def extend(self, storage: StorageConfig, name: str, size: int, *, zeroes: bool) -> None:
        """Extend a held volume to at least `size` bytes. With `zeroes`, zero the added extents.

        An interrupted zeroing is completed, even if the volume is already large enough.

        Raises:
            SrFull, VdiMissing: The volume is unchanged.
        """
        group = await self.group(storage)
        if not zeroes:
            await self._extend(storage, name, size, zeroes=False)
            return
        # A second zeroing of the same range could overwrite what a guest has written meanwhile.
        async with self._zeroing_locks[storage.sr_uuid]:
            volume = await self._extend(storage, name, size, zeroes=True)
            if (start := initialized_size(volume)) < volume.size:
                await self.lvm.zero(group.path(name), start, volume.size, UNCANCELLABLE)
            for tag in volume.tags:
                if tag.startswith(_PREVIOUS_SIZE_TAG):
                    async with self.coordinator(storage).metadata_change(storage):
                        await self.lvm.set_tag(group, [name], tag, is_set=False)

    async def _extend(
        self, storage: StorageConfig, name: str, size: int, *, zeroes: bool
    ) -> Volume:
        group = await self.group(storage)
        # The mapping of another host would stay too short, so an extension counts as `frees`.
        async with self.coordinator(storage).metadata_change(storage, frees=(name,)):
            metadata = await self.read(storage)
            volume = require_volume(metadata, storage, name)
            if volume.size >= size:
                await self.lvm.refresh(group, [name])  # An earlier attempt may have ended early.
                return volume
            assert_fits(metadata, [size - volume.size])
            if zeroes and not any(x.startswith(_PREVIOUS_SIZE_TAG) for x in volume.tags):
                tag = f"{_PREVIOUS_SIZE_TAG}{volume.size}"
                await self.lvm.set_tag(group, [name], tag, is_set=True)
                volume = replace(volume, tags=(*volume.tags, tag))
            volume = replace(volume, size=round_up(size, metadata.extent_size))
            await self.lvm.resize(group, name, volume.size)
        return volume

    async def remove(
        self, storage: StorageConfig, name: str, *, only_draft: bool = False, may_fence: bool = True
    ) -> None:
        """Discard and remove a volume, if it exists.

        The volume first becomes a draft, so that no host opens it while it is partly discarded.
        Without `may_fence`, the removal fails if a dead host must be fenced first.

        Raises:
            VdiInUse: This host or another host uses the volume. It is unchanged.
        """
        group, coordinator = await self.group(storage), self.coordinator(storage)
        async with coordinator.metadata_change(storage, frees=(name,), may_fence=may_fence):
            metadata = await self.read(storage)
            is_complete = name in complete_volumes(metadata)
            if is_complete and only_draft:
                return
            await self._require_inactive(storage, name)
            if is_complete:
                await self.lvm.set_tag(group, [name], DRAFT_TAG, is_set=True)
        try:
            await self._remove_draft(storage, name, exists=name in metadata.volumes)
        except DiskLocked, VdiInUse:
            # A deleted disk no longer exists once it is a draft. A scan is removing that draft
            # concurrently, or a later scan will.
            if not is_complete:
                raise
        except SrBackendFailure:
            if name in (await self.read(storage)).volumes:  # Otherwise a scan has removed it.
                raise

    async def _remove_draft(self, storage: StorageConfig, name: str, *, exists: bool) -> None:
        """Discard a draft if its volume exists, and remove it together with its marker."""
        group, coordinator = await self.group(storage), self.coordinator(storage)
        if exists:
            async with self.hold(storage, {name: True}):
                # Until the claim was granted, another host could replace the draft with a disk.
                metadata = await self.read(storage)
                if name in metadata.volumes.keys() - complete_volumes(metadata).keys():
                    # A reader on this host may have found the volume just before it became a draft.
                    if self._holds[storage.sr_uuid, name, False]:
                        raise VdiInUse(name, "destroy")
                    if (path := group.path(name)) not in self._discarding:
                        self._discarding.add(path)
                        await self.lvm.discard(path, metadata.volumes[name].size)
                    self._discarding.discard(path)
        async with coordinator.metadata_change(storage, frees=(name,)):
            metadata = await self.read(storage)
            if name in complete_volumes(metadata):
                return  # Another host has removed the draft, and has created the disk again.
            await self._require_inactive(storage, name)
            if name in metadata.volumes:
                await self.lvm.remove(group, name)

    async def _require_inactive(self, storage: StorageConfig, name: str) -> None:
        async with self._deactivation_locks[storage.sr_uuid]:
            if self.is_held(storage, name) or not await self.lvm.deactivate(
                _group_name(storage), name
            ):
                raise VdiInUse(name, "destroy")
            await self.coordinator(storage).release(storage.sr_uuid, (name,))


def complete_volumes(metadata: GroupMetadata) -> dict[str, Volume]:
    """Return the volumes that are not drafts, by name."""
    return {
        name: volume for name, volume in metadata.volumes.items() if DRAFT_TAG not in volume.tags
    }


def draft_images(metadata: GroupMetadata) -> list[str]:
    """Return the names of the images that are drafts."""
    return sorted(filter(is_image_name, metadata.volumes.keys() - complete_volumes(metadata)))


def require_volume(metadata: GroupMetadata, storage: StorageConfig, name: str) -> Volume:
    """Return a complete volume, or raise VdiMissing."""
    if (volume := complete_volumes(metadata).get(name)) is None:
        raise vdi_missing_error(storage, name)
    return volume


def initialized_size(volume: Volume) -> int:
    """Return the size of a raw volume without the extents that have not been zeroed yet."""
    tags = [tag for tag in volume.tags if tag.startswith(_PREVIOUS_SIZE_TAG)]
    return int(tags[0].removeprefix(_PREVIOUS_SIZE_TAG)) if tags else volume.size


def assert_fits(metadata: GroupMetadata, sizes: Sequence[int]) -> None:
    """Raise SrFull with the total size, unless allocations of all these sizes fit."""
    needed = sum(round_up(size, metadata.extent_size) for size in sizes)
    if needed > metadata.free:
        raise sr_full_error(needed, metadata.free)


def round_up(size: int, unit: int) -> int:
    """Return the smallest multiple of `unit` that is at least `size`."""
    return -(-size // unit) * unit


def _group_name(storage: StorageConfig) -> str:
    config = storage.parsed
    name = config.volume_group if isinstance(config, LvmConfig) else ""
    return validate(name, is_store_name, "vg")


def _verify_marker(metadata: GroupMetadata, storage: StorageConfig) -> None:
    markers = sorted(name for name in metadata.volumes if name.startswith(SR_MARKER_PREFIX))
    if not markers:
        raise SrBackendFailure(
            "", "", f"this volume group is not an SR (no {SR_MARKER_PREFIX}UUID)"
        )
    if markers != [SR_MARKER_PREFIX + storage.sr_uuid]:
        raise SrBackendFailure("", "", f"this volume group belongs to another SR, {markers[0]}")
