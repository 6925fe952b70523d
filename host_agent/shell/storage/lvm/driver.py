"""The storage driver for LVM volume groups, on local disks or on a shared LUN.

Each logical volume holds one qcow2 or raw image, and snapshots are qcow2 overlays. A writable image
has a volume of its full size. The volume of a read-only image shrinks to the image's content, and
is extended again before the image is written.

No disk shows the previous content of its extents: a raw volume is zeroed, and a qcow2 image never
reads a cluster that it has not written. volume_groups.py describes the protocol between hosts.

- A snapshot needs a disk's full size of free space until the base has shrunk. A base shrinks only
  once, under the metadata lock, and not if it is damaged or in use elsewhere.
- qcow2 is never preallocated, which would expose old data. A raw disk migrates live to a volume
  only if its size is a multiple of 4 MiB.
- Two renames are not atomic, so a clone makes the disk's image the base, and the log records a new
  overlay as its location.

See docs/design/storage.md#lvm.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import structlog
from msgspec.structs import replace

from host_agent.shell.ports.lvm import GroupMetadata, Volume, VolumeImages
from host_agent.shell.ports.storage import MARK_PREFIX, STAMP_PREFIX, BulkWrite, MergeWrite
from host_agent.shell.ports.without_block_lists import WithoutBlockLists
from host_agent.shell.storage.lvm.attachment import (
    attach_group,
    destroy_group,
    detach_group,
    grow_group,
)
from host_agent.shell.storage.lvm.labels import read_labels, replace_stamp, set_mark
from host_agent.shell.storage.lvm.sizes import extension_step, full_size, initial_size, table_bytes
from host_agent.shell.storage.lvm.volume_groups import (
    UNCANCELLABLE,
    VolumeGroups,
    assert_fits,
    complete_volumes,
    draft_images,
    initialized_size,
    require_volume,
    round_up,
)
from host_agent.shell.storage.without_files import WithoutFiles
from shared.images.chains import CHAIN_LENGTH_MAX, safe_backing_name, validate_image_name
from shared.images.control import CommandControl
from shared.images.options import ImageOptions
from shared.images.qemu_img import ImageResolver, source_options
from shared.limits.names import is_image_name
from shared.protocol.cleanups import Cleanup, CleanupKind
from shared.protocol.sr_generations import latest_stamp
from shared.protocol.sr_marks import is_mark
from shared.protocol.storage import (
    SKIPPED_MAX,
    DiskObservation,
    DiskSpec,
    MergeImages,
    StorageConfig,
    StorageObservation,
)
from shared.storage.disk_images import Qcow2Header
from shared.storage.space_reserve import Space
from shared.storage.sr_types import QCOW2, RAW
from shared.xenapi.errors import SrBackendFailure, SrOperationNotSupported, XenApiError

# How long a scan tries to remove abandoned drafts. The leader then schedules another scan.
_CLEANUP_TIMEOUT_S: Final = 30.0

log = structlog.get_logger(__name__)


class LvmStorage(WithoutFiles, WithoutBlockLists):
    """The `Storage` implementation for SRs in LVM volume groups.

    `image_of` resolves the source of a copy, which the caller of `create_disks` has activated.
    """

    def __init__(
        self, groups: VolumeGroups, images: VolumeImages, image_of: ImageResolver | None = None
    ) -> None:
        self._groups, self._lvm, self._images = groups, groups.lvm, images
        self._image_of = image_of or self.image_options
        # The holds on the drafts that a hypervisor fills, by volume name.
        self._staged: dict[str, AsyncExitStack] = {}

    # --- SRs

    async def attach(self, storage: StorageConfig, *, is_new: bool) -> StorageObservation:
        """Attach the volume group, or with `is_new` create it, and return its sizes."""
        await attach_group(self._groups, storage, is_new=is_new)
        return await self._observe(storage, ())

    async def detach(self, storage: StorageConfig, *, is_final: bool) -> None:
        """Disconnect a shared LUN. With `is_final`, first remove the SR from its storage."""
        await (destroy_group if is_final else detach_group)(self._groups, storage)

    async def check(self, storage: StorageConfig) -> None:
        """Read the keys of a shared LUN, or the first block of each device of a local group."""
        if storage.kind.needs_fencing:
            await self._groups.luns.reservation(storage)
        else:
            await self._lvm.check_devices(await self._groups.group(storage))

    async def read_generation(self, storage: StorageConfig) -> str:
        """Return the stamp with the SR's generation, or "". A LUN is not connected for this."""
        self._assert_connected(storage)
        return latest_stamp(await read_labels(self._groups, storage, STAMP_PREFIX))

    async def replace_generation(self, storage: StorageConfig, old: str, new: str) -> str:
        """Replace the stamp `old` if the SR still has it, and return the SR's stamp."""
        self._assert_connected(storage)
        return await replace_stamp(self._groups, storage, old, new)

    async def read_marks(self, storage: StorageConfig) -> list[str]:
        """Return the SR's marks."""
        return list(filter(is_mark, await read_labels(self._groups, storage, MARK_PREFIX)))

    async def set_mark(self, storage: StorageConfig, mark: str, *, is_set: bool) -> None:
        """Add a mark to the SR, or remove it."""
        await set_mark(self._groups, storage, mark, is_set=is_set)

    def _is_connected(self, storage: StorageConfig) -> bool:
        connected = (x.sr_uuid for x in self._groups.luns.connected())
        return not storage.kind.needs_fencing or storage.sr_uuid in connected

    def _assert_connected(self, storage: StorageConfig) -> None:
        if not self._is_connected(storage):
            why = f"this host is not connected to the LUN of the SR {storage.sr_uuid}; plug the SR"
            raise SrBackendFailure("", "", why)

    async def measure(self, storage: StorageConfig) -> Space:
        """Return the space of the volume group, without taking its lock or connecting its LUN."""
        if not self._is_connected(storage):
            return Space(0, 0)
        metadata = await self._lvm.read_group(await self._groups.group(storage))
        return Space(metadata.size, metadata.free) if metadata else Space(0, 0)

    async def scan(self, storage: StorageConfig) -> StorageObservation:
        """Return the SR's sizes and disks, without activating any volume of a shared LUN.

        The scan also extends the SR if its LUN has grown, and removes abandoned drafts. It leaves
        the drafts of a dead host that is not fenced, because fencing would pause its guests.
        """
        try:
            await grow_group(self._groups, storage)
        except XenApiError as error:  # The existing disks remain usable.
            log.warning("scan.sr_not_extended", sr=storage.sr_uuid, why=str(error))
        drafts = draft_images(await self._groups.read(storage))
        with suppress(TimeoutError):
            async with asyncio.timeout(_CLEANUP_TIMEOUT_S):
                for name in drafts:
                    with suppress(XenApiError):  # A host is still filling the draft.
                        await self._groups.remove(storage, name, only_draft=True, may_fence=False)
        return await self._observe(storage, None)

    async def _observe(
        self, storage: StorageConfig, names: Iterable[str] | None
    ) -> StorageObservation:
        """Return the SR's sizes with the named disks, or with all disks.

        Raises:
            VdiMissing, SrBackendFailure: A named disk is missing or unreadable.
        """
        metadata = await self._groups.read(storage)
        if names is None:
            volumes = [x for x in complete_volumes(metadata).values() if is_image_name(x.name)]
        else:
            volumes = [require_volume(metadata, storage, name) for name in dict.fromkeys(names)]
        headers = await self._read_headers(storage, volumes)
        skipped = [x.name for x in volumes if _is_qcow2(x.name) and x.name not in headers]
        if skipped and names is not None:
            raise SrBackendFailure("", "", f"{skipped[0]}: its qcow2 header cannot be read")
        if skipped:
            await self._groups.read(storage)  # Fail the scan if the whole SR has become unreadable.
        return StorageObservation(
            physical_size=metadata.size,
            physical_utilisation=metadata.size - metadata.free,
            disks=tuple(_observation(x, headers) for x in volumes if x.name not in skipped),
            skipped=tuple(skipped[:SKIPPED_MAX]),
            drafts=tuple(draft_images(metadata)[:SKIPPED_MAX] if names is None else ()),
        )

    async def _read_headers(
        self, storage: StorageConfig, volumes: Iterable[Volume]
    ) -> dict[str, Qcow2Header]:
        """Return the headers of the readable qcow2 images. A raw image is never parsed."""
        images = [volume for volume in volumes if _is_qcow2(volume.name)]
        group = await self._groups.group(storage)
        return await self._lvm.read_headers(group, images) if images else {}

    # --- activation and sizes

    @asynccontextmanager
    async def activate(
        self, storage: StorageConfig, volumes: Mapping[str, bool], *, is_exclusive: bool = False
    ) -> AsyncIterator[None]:
        """Hold the images and their backing files, and extend writable ones to their full size."""
        if is_exclusive:
            await self._groups.wait_until_closed(storage, [x for x in volumes if volumes[x]])
        async with self._hold_chains(storage, volumes) as (metadata, headers):
            for name, header in headers.items():
                size = full_size(header.virtual_size)
                if volumes.get(name) and metadata.volumes[name].size < size:
                    await self._groups.extend(storage, name, size, zeroes=False)
            yield

    @asynccontextmanager
    async def _hold_chains(
        self, storage: StorageConfig, volumes: Mapping[str, bool]
    ) -> AsyncIterator[tuple[GroupMetadata, dict[str, Qcow2Header]]]:
        """Hold the images and their backing files, and yield the metadata and their headers.

        A merged image can be deleted until the claim is granted. Its volume is then discarded or
        gone, so the chains are resolved again.
        """
        metadata = await self._groups.read(storage)
        while True:  # Each repetition needs another deleted image.
            wanted, headers = await self._resolve_chains(storage, metadata, volumes)
            # An interrupted resize must be completed before anything reads the added extents.
            found = (metadata.volumes[name] for name in wanted)
            unzeroed = [x.name for x in found if initialized_size(x) < x.size]
            async with AsyncExitStack() as holds:
                failure = None
                try:
                    hold = self._groups.hold(storage, wanted | dict.fromkeys(unzeroed, True))
                    await holds.enter_async_context(hold)
                except SrBackendFailure as error:
                    failure = error
                metadata = await self._groups.read(storage)
                if not wanted.keys() <= complete_volumes(metadata).keys():
                    continue
                if failure is not None:
                    raise failure
                for name in unzeroed:
                    await self._groups.extend(storage, name, 0, zeroes=True)
                yield metadata, headers
                return

    async def _resolve_chains(
        self, storage: StorageConfig, metadata: GroupMetadata, volumes: Mapping[str, bool]
    ) -> tuple[dict[str, bool], dict[str, Qcow2Header]]:
        """Return the existing `volumes` together with their backing files, and their headers."""
        existing, wanted = complete_volumes(metadata), dict[str, bool]()
        for name, writes in volumes.items():
            if validate_image_name(name) in existing or writes:
                wanted[require_volume(metadata, storage, name).name] = writes
        headers, unread = dict[str, Qcow2Header](), list(wanted)
        for _ in range(CHAIN_LENGTH_MAX):
            found = await self._read_headers(storage, [existing[name] for name in unread])
            headers |= found
            below = [safe_backing_name(header) or "" for header in found.values()]
            unread = [name for name in below if name in existing and name not in wanted]
            wanted |= dict.fromkeys(unread, False)
            if not unread:
                break
        return wanted, headers

    async def record_writers(self, storage: StorageConfig, volumes: Collection[str]) -> None:
        """Do nothing, because a reservation key fences all processes of a host."""

    async def deactivate_idle(self) -> bool:
        """Deactivate the unused volumes of all connected LUNs, and return whether any remains.

        Raises:
            SrBackendFailure: An unused volume has stayed active.
        """
        remains, stuck = False, []
        for storage in self._groups.luns.connected():
            stuck += await self._groups.deactivate_unused(storage)
            remains |= bool(await self._groups.active_volumes(storage))
        if stuck:
            raise SrBackendFailure("", "", f"the volume {stuck[0]} cannot be deactivated")
        return remains

    async def extend(
        self, storage: StorageConfig, location: str, *, image_format: str, size: int
    ) -> None:
        """Extend the image's volume for a disk of `size` bytes, or by one step if that is 0."""
        del image_format  # The name has the format.
        async with self._hold_chains(storage, {location: True}) as (metadata, _):
            current, is_qcow2 = metadata.volumes[location].size, _is_qcow2(location)
            if is_qcow2:
                size = full_size(size) if size else current + extension_step(current, metadata)
            if size > current:
                await self._groups.extend(storage, location, size, zeroes=not is_qcow2)

    async def shrink(self, storage: StorageConfig, location: str) -> None:
        """Record that this host only reads the image, and shrink its volume to its content."""
        try:
            await self._groups.end_writes(storage, validate_image_name(location))
        except (OSError, XenApiError) as error:
            cleanup = Cleanup(kind=CleanupKind.END_WRITES, sr_uuid=storage.sr_uuid)
            self._groups.cleanups.give_up(cleanup, error)
        await self._shrink(storage, location)

    async def _shrink(self, storage: StorageConfig, name: str) -> None:
        """Shrink the volume of a qcow2 image, unless it is damaged, written or used elsewhere."""
        if not _is_qcow2(name):
            return
        try:
            group = await self._groups.group(storage)
            async with (
                self._groups.hold(storage, {name: False}),
                self._groups.coordinator(storage).metadata_change(storage, frees=(name,)),
            ):
                # The end is measured under the lock, which keeps other hosts from writing.
                metadata = await self._groups.read(storage)
                end = await self._images.end_offset(group.path(name))
                size = round_up(end, metadata.extent_size)
                is_smaller = size < require_volume(metadata, storage, name).size
                if is_smaller and not await self._groups.has_writer(storage, name):
                    await self._lvm.resize(group, name, size)
        except (OSError, XenApiError) as error:
            log.warning("volume.not_shrunk", volume=name, why=str(error))

    async def resize(
        self, storage: StorageConfig, location: str, *, image_format: str, size: int
    ) -> StorageObservation:
        """Extend the volume and then the image, unless the disk already has `size` bytes."""
        observed = await self._observe(storage, [validate_image_name(location)])
        if observed.disks[0].virtual_size >= size:
            return observed
        await self._groups.wait_until_closed(storage, [location], ignores_readers=True)
        async with self._hold_chains(storage, {location: True}):
            await self.extend(storage, location, image_format=image_format, size=size)
            if _is_qcow2(location):
                await self._images.resize(_path(storage, location), size)
        return await self._observe(storage, [location])

    # --- new disks

    async def create_disks(
        self, specs: tuple[DiskSpec, ...], control: CommandControl
    ) -> StorageObservation:
        """Create all specified disks of one SR, or none. Complete disks are not rewritten.

        The space of all disks is allocated first, so SrFull reports the total size.
        """
        storage = specs[0].storage
        try:
            control.check()
            await self._create_missing(storage, specs, control)
            control.check()
        except Exception:  # Not on an asyncio cancellation: the next agent resumes the command.
            try:
                await self.roll_back_disks(specs)
            except (OSError, XenApiError) as error:  # A later scan removes the drafts.
                log.warning("volume.not_rolled_back", sr=storage.sr_uuid, why=str(error))
            raise
        for spec in specs:
            if spec.replaces_base:
                await self._shrink(storage, spec.base)
            elif spec.is_read_only and spec.is_full_copy:
                await self._shrink(storage, spec.name)
        bases = [spec.base for spec in specs if spec.base]
        return await self._observe(storage, [*bases, *(spec.name for spec in specs)])

    async def _create_missing(
        self, storage: StorageConfig, specs: Sequence[DiskSpec], control: CommandControl
    ) -> None:
        metadata = await self._groups.read(storage)
        existing = complete_volumes(metadata)
        missing = [spec for spec in specs if validate_image_name(spec.name) not in existing]
        if not missing:
            return
        for spec in missing:
            if spec.turns_source_into_base:  # That needs hard links. The pool sends an overlay.
                raise SrOperationNotSupported(storage.sr_uuid)
            if spec.base:
                require_volume(metadata, storage, spec.base)
        async with await self._allocate(storage, missing):
            volumes = (await self._groups.read(storage)).volumes
            for number, spec in enumerate(missing):
                control.check()
                await self._fill(spec, volumes[spec.name], control.part(number, len(missing)))
            control.check()
            await self._groups.commit(storage, [spec.name for spec in missing])

    async def _allocate(
        self, storage: StorageConfig, specs: Sequence[DiskSpec]
    ) -> AbstractAsyncContextManager[None]:
        """Remove the drafts of an earlier attempt, and return the hold that creates new drafts."""
        metadata = await self._groups.read(storage)
        for name in sorted({spec.name for spec in specs} & set(draft_images(metadata))):
            await self._groups.remove(storage, name, only_draft=True)
            metadata = await self._groups.read(storage)
        new = [Volume(name=spec.name, size=initial_size(spec)) for spec in specs]
        # The snapshot that follows a guest's overlay must fit too, or it would fail halfway.
        snapshots = [table_bytes(spec.size) for spec in specs if spec.is_live]
        assert_fits(metadata, [*(volume.size for volume in new), *snapshots])
        return self._groups.hold(storage, {volume.name: True for volume in new}, new=new)

    async def _fill(self, spec: DiskSpec, volume: Volume, control: CommandControl) -> None:
        path = _path(spec.storage, spec.name)
        source = await source_options(spec, self._image_of) if spec.is_full_copy else None
        if _is_qcow2(spec.name):
            await self._images.create(path, spec.size, base=spec.base)
        else:
            await self._lvm.zero(path, 0, volume.size, control.part(0, 2) if source else control)
            control = control.part(1, 2)
        if source is not None:
            await self._images.copy(path, source, spec.size, control)

    async def capture(self, spec: DiskSpec) -> None:
        """Raise SrOperationNotSupported, because snapshots in this SR are overlays."""
        raise SrOperationNotSupported(spec.storage.sr_uuid)

    async def stage(self, spec: DiskSpec) -> str:
        """Create a draft that reads as zeros, hold it for a hypervisor, and return its path."""
        await self.roll_back_disks((spec,))
        async with AsyncExitStack() as stack:
            empty = replace(spec, source="", base="", is_read_only=False)
            await stack.enter_async_context(await self._allocate(spec.storage, [empty]))
            volume = (await self._groups.read(spec.storage)).volumes[spec.name]
            await self._fill(empty, volume, UNCANCELLABLE)
            self._staged[spec.name] = stack.pop_all()
        return str(_path(spec.storage, spec.name))

    async def commit_staged(self, spec: DiskSpec) -> None:
        """Turn the draft from `stage` into a disk."""
        async with self._staged.pop(spec.name, AsyncExitStack()):
            await self._groups.commit(spec.storage, [validate_image_name(spec.name)])
        if spec.is_read_only:
            await self._shrink(spec.storage, spec.name)

    async def roll_back_disks(self, specs: tuple[DiskSpec, ...]) -> None:
        """Remove the specified volumes, complete or not."""
        for spec in specs:
            await self._staged.pop(spec.name, AsyncExitStack()).aclose()
        for spec in reversed(specs):
            await self._remove(spec.storage, spec.name)

    async def has_all(self, specs: tuple[DiskSpec, ...]) -> bool:
        """Return whether all specified disks of one SR are complete."""
        existing = complete_volumes(await self._groups.read(specs[0].storage)) if specs else {}
        return all(spec.name in existing for spec in specs)

    async def observe_disks(self, specs: tuple[DiskSpec, ...]) -> StorageObservation:
        """Return the state of the specified disks of one SR."""
        return await self._observe(specs[0].storage, [spec.name for spec in specs])

    async def delete(self, storage: StorageConfig, location: str) -> StorageObservation:
        """Discard and remove a disk's volume, and return the SR's sizes.

        Raises:
            VdiInUse: A host has the volume open.
        """
        await self._remove(storage, location)
        return await self._observe(storage, ())

    async def _remove(self, storage: StorageConfig, name: str) -> None:
        if validate_image_name(name) in (await self._groups.read(storage)).volumes:
            await self._groups.remove(storage, name)

    # --- content

    async def image_options(
        self,
        storage: StorageConfig,
        location: str,
        _image_format: str,
        layers: tuple[str, ...] = (),
    ) -> ImageOptions:
        """Return the options with which QEMU opens an activated disk."""
        metadata = await self._groups.read(storage)
        require_volume(metadata, storage, validate_image_name(location))
        path = _path(storage, location)
        return await self._images.options(path, layers, deleted=draft_images(metadata))

    async def empty(self, disk: DiskSpec, control: CommandControl) -> ImageOptions:
        """Make an activated disk read as zeros, and return the options with which to write it."""
        options = await self.image_options(disk.storage, disk.name, disk.format)
        await self._images.clear(options, disk.size, control)
        return options

    @asynccontextmanager
    async def claim_space(
        self, storage: StorageConfig, write: BulkWrite, control: CommandControl
    ) -> AsyncIterator[CommandControl]:
        """For a merge, hold its images and extend its target. Other writes have their space.

        A base shrinks again after a successful commit. After a failure it stays extended, because
        a guest's QEMU may still be running the job.

        Raises:
            SrFull: The target cannot be extended.
            DiskLocked: A killed guest's write to an image of an offline merge is still queued.
        """
        if not isinstance(write, MergeWrite):
            yield control
            return
        await self._groups.wait_until_closed(storage, write.exclusive, ignores_readers=True)
        volumes = {write.source: False, write.above: True, write.target: True}
        is_commit = write.target != write.above
        async with self._hold_chains(storage, volumes) as (metadata, headers):
            target = metadata.volumes[write.target]
            virtual_size = max((header.virtual_size for header in headers.values()), default=0)
            # A pull into a volume of the full size needs nothing, and a guest may write to it.
            if is_commit or target.size < full_size(virtual_size):
                used = target.size
                with suppress(XenApiError):  # The job of an earlier agent may still be writing.
                    used = await self._images.end_offset(_path(storage, target.name))
                added = await self._images.merge_bytes(Path(storage.location), write, control)
                if (size := used + added + table_bytes(virtual_size)) > target.size:
                    await self._groups.extend(storage, target.name, size, zeroes=False)
            yield control
        if is_commit:
            await self.shrink(storage, write.target)

    async def merge(
        self,
        storage: StorageConfig,
        merge: MergeImages,
        control: CommandControl,
        lease_left_s: Callable[[], float],
    ) -> StorageObservation:
        """Merge images offline. The caller's `claim_space` has extended the target."""
        async with self._hold_chains(storage, _merge_access(merge)):
            await self._images.merge(Path(storage.location), merge, control, lease_left_s)
        return await self._observe(storage, [merge.above, merge.target])

    async def finish_merge(self, storage: StorageConfig, merge: MergeImages) -> StorageObservation:
        """Verify a live merge, and relink the headers of the siblings."""
        async with self._hold_chains(storage, _merge_access(merge)):
            await self._images.finish_merge(Path(storage.location), merge)
        return await self._observe(storage, [merge.above, merge.target])


def _merge_access(merge: MergeImages) -> dict[str, bool]:
    """Return the images of a merge, each with whether its data or its header is written."""
    read = filter(None, (merge.top, merge.base, *merge.layers))
    return dict.fromkeys(read, False) | dict.fromkeys(
        (merge.above, merge.target, *merge.siblings), True
    )


def _path(storage: StorageConfig, name: str) -> Path:
    return Path(storage.location, validate_image_name(name))


def _is_qcow2(name: str) -> bool:
    return name.endswith(f".{QCOW2}")


def _observation(volume: Volume, headers: Mapping[str, Qcow2Header]) -> DiskObservation:
    header = headers.get(volume.name) or Qcow2Header(virtual_size=initialized_size(volume))
    return DiskObservation(
        location=volume.name,
        virtual_size=header.virtual_size,
        physical_utilisation=volume.size,
        format=QCOW2 if _is_qcow2(volume.name) else RAW,
        backing=safe_backing_name(header),
    )
