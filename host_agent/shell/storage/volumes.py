"""Storage driver for SRs in Ceph, whose disks are raw RBD images.

The `rbd` tool manages the images (ceph/images.py). qemu-img writes their content, because it reports
progress and can be cancelled. Volumes are not files, so these SRs cannot store the memory of guests.

libvirt only stores the key. Its own driver for Ceph pools is not used, because that driver would
occupy the threads of libvirtd, which all guests need, for as long as a cluster hangs
(docs/design/storage.md#ceph).

Measuring the pool needs a slow program. Snapshots and deletions therefore report the SR's sizes as of
the last measurement.

Decisions use `rbd`'s exit code, and parse no message. Hosts need `ceph-common`, and all clients
Ceph 13 or later.

`rbd` gets 15 s to connect, and 60 s for each request, so a stall fails a copy while guests wait.
QEMU opens an image without a timeout, so the agent checks Ceph first, except for sharable disks. A
full pool delays writes, so after 5 s the agent reads its flags and fails with `SR_FULL`. Its disks
cannot be copied or backed up, but one without clones can be deleted. An SR's size allows for
replication and quotas.

A mirror needs equal sizes, so an image has the disk's exact size, and `detect_zeroes` keeps the new
disk thin. libvirt's backup job cannot write to Ceph, so a live `VDI.copy` there is a synchronous
mirror. With QEMU 7.2, a live copy of a clone to another SR type allocates the whole size. A disk
that leaves Ceph gets its new SR's default format, unless it is sharable or was requested as raw.
"""

import asyncio
import dataclasses
import errno
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Hashable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final, Protocol, TypeVar

from msgspec.structs import replace

from host_agent.core.domains.ceph_pools import (
    DELETED,
    DRAFT,
    MARKER,
    NAME,
    VTPM_NAME,
    ceph_config,
    disks_among,
    is_disk_among,
    volume_size,
)
from host_agent.shell.libvirt.secrets import delete_key, read_key, store_key
from host_agent.shell.ports.always_active import AlwaysActive
from host_agent.shell.ports.storage import (
    MARK_PREFIX,
    STAMP_PREFIX,
    BulkWrite,
    CopyWrite,
    MergeWrite,
    vdi_missing_error,
)
from host_agent.shell.storage.bulk_writes import claim_for_copies, estimate_copies
from host_agent.shell.storage.ceph import diffs, images
from host_agent.shell.storage.ceph.clients import assert_may_blocklist
from host_agent.shell.storage.ceph.commands import Rbd, RbdError, ignoring
from host_agent.shell.storage.ceph.labels import read_labels, replace_stamp, set_label
from host_agent.shell.storage.ceph.space import observe_all, pool_space
from host_agent.shell.storage.without_files import WithoutFiles
from shared.images.chains import validate_image_name
from shared.images.control import CommandControl, sr_full_error
from shared.images.formats.blocks import Blocks
from shared.images.image_map import discard_content
from shared.images.nbd import open_nbd_image
from shared.images.options import KEY_ID, ImageOptions
from shared.images.qemu_img import (
    ImageResolver,
    copy_into,
    source_options,
)
from shared.images.space_guard import watch_space
from shared.limits.names import host_and_port
from shared.protocol.sr_generations import latest_stamp
from shared.protocol.sr_marks import is_mark
from shared.protocol.storage import (
    SKIPPED_MAX,
    DiskSpec,
    MergeImages,
    StorageConfig,
    StorageObservation,
)
from shared.storage.drivers.ceph import KEY, decode_key
from shared.storage.drivers.device_config import NetworkAccess
from shared.storage.space_reserve import Space, reserve_bytes
from shared.xenapi.errors import SrBackendFailure, SrNotEmpty, SrOperationNotSupported

T = TypeVar("T")

# Ceph considers an image open until its client has been unresponsive for 30 s, even if that client
# was a killed qemu-img.
BUSY_TIMEOUT_S: Final = 60.0
_BUSY_RETRY_DELAY_S: Final = 5.0
_SPACE_POLL_INTERVAL_S: Final = 10.0
_CEPH_PORT: Final = "6789"


class LibvirtCalls(Protocol):
    """The interface for running libvirt calls that are safe to retry."""

    async def on_libvirt(self, action: Callable[[Any], T], partition: Hashable = None) -> T:
        """Run `action` on an open connection in a thread of `partition`; return its result."""
        ...


class PoolStorage(AlwaysActive, WithoutFiles):
    """The `Storage` implementation for SRs in the pools of Ceph clusters.

    `image_of` resolves the source of a copy, which may be in an SR of another type.
    """

    def __init__(self, libvirt: LibvirtCalls, image_of: ImageResolver | None = None) -> None:
        self._libvirt = libvirt
        self._image_of = image_of or self.image_options
        self._last_space: dict[str, Space] = {}

    async def tool(self, storage: StorageConfig) -> Rbd:
        """Return the `rbd` tool for the SR, with the secret key from libvirt if the SR uses one."""
        if not ceph_config(storage).network_access.user:
            return Rbd(storage)
        return Rbd(storage, await self._libvirt.on_libvirt(partial(read_key, storage=storage)))

    async def _tool_with_given_key(self, storage: StorageConfig) -> Rbd:
        """Return the `rbd` tool with the key that the leader has sent, or else with libvirt's."""
        key = storage.device_config.get(KEY)
        return Rbd(storage, decode_key(key)) if key else await self.tool(storage)

    async def _change(
        self, storage: StorageConfig, action: Callable[[Rbd, set[str]], Awaitable[T]], *wanted: str
    ) -> T:
        """Run `action` with the result of `_find`, and repeat it while an image is open."""
        rbd = await self.tool(storage)

        async def attempt() -> T:
            return await action(rbd, await _find(rbd, *wanted))

        return await _retry_while_busy(attempt)

    async def attach(self, storage: StorageConfig, *, is_new: bool) -> StorageObservation:
        """Verify the pool's SR marker, store the key that has worked, and return the pool's sizes.

        With `is_new`, the pool gets a marker unless it has one.

        Raises:
            SrBackendFailure: The pool is inaccessible, has no marker, or belongs to another SR.
        """
        rbd = await self._tool_with_given_key(storage)
        names = await images.list_images(rbd)
        sizes = await self._observe_sizes(rbd)  # A failure must not leave a marker.
        if is_new and not _markers_among(names):
            await assert_may_blocklist(rbd)
            await images.create_marker(rbd, _marker_name(storage))
            names = await images.list_images(rbd)
        _verify_names(names, storage)
        if rbd.key:
            await self._libvirt.on_libvirt(partial(store_key, storage=storage, key=rbd.key))
        return sizes

    async def detach(self, storage: StorageConfig, *, is_final: bool) -> None:
        """Delete the host's key. With `is_final`, first delete the SR's marker and leftovers.

        Nothing is deleted if the pool does not have this SR's marker.

        Raises:
            SrNotEmpty: `is_final` is set, but the SR still has disks.
        """
        if is_final:
            await _retry_while_busy(partial(_destroy, await self._tool_with_given_key(storage)))
        self._last_space.pop(storage.sr_uuid, None)
        await self._libvirt.on_libvirt(partial(delete_key, storage=storage))

    async def check(self, storage: StorageConfig) -> None:
        """Read the SR's marker. Only if that is missing, list the pool to find the cause."""
        rbd = await self.tool(storage)
        if not await images.is_readable(rbd, _marker_name(storage)):
            _verify_names(await images.list_images(rbd), storage)

    async def read_generation(self, storage: StorageConfig) -> str:
        """Return the stamp with the SR's generation, or ""."""
        rbd = await self.tool(storage)
        return latest_stamp(await read_labels(rbd, _marker_name(storage), STAMP_PREFIX))

    async def replace_generation(self, storage: StorageConfig, old: str, new: str) -> str:
        """Replace the stamp `old` if the SR still has it, and return the SR's stamp."""
        return await replace_stamp(await self.tool(storage), _marker_name(storage), old, new)

    async def read_marks(self, storage: StorageConfig) -> list[str]:
        """Return the SR's marks."""
        labels = await read_labels(await self.tool(storage), _marker_name(storage), MARK_PREFIX)
        return list(filter(is_mark, labels))

    async def set_mark(self, storage: StorageConfig, mark: str, *, is_set: bool) -> None:
        """Add a mark to the SR, or remove it."""
        await set_label(
            await self.tool(storage), _marker_name(storage), MARK_PREFIX + mark, is_set=is_set
        )

    @asynccontextmanager
    async def activate(
        self, storage: StorageConfig, volumes: Mapping[str, bool], *, is_exclusive: bool = False
    ) -> AsyncIterator[None]:
        """With `is_exclusive`, check that Ceph responds and is not full, before QEMU opens images.

        QEMU would wait without a timeout, and a running guest would freeze for that time.
        """
        del volumes
        if is_exclusive:
            await self.check(storage)
            await (await self.tool(storage)).assert_not_full()
        yield

    async def measure(self, storage: StorageConfig) -> Space:
        """Return the pool's space."""
        return await self._measure(await self.tool(storage))

    async def _measure(self, rbd: Rbd) -> Space:
        space = self._last_space[rbd.storage.sr_uuid] = await pool_space(rbd)
        return space

    async def _observe_sizes(self, rbd: Rbd, *, is_current: bool = True) -> StorageObservation:
        """Return the SR's sizes. Without `is_current`, those of the last measurement suffice."""
        last = None if is_current else self._last_space.get(rbd.storage.sr_uuid)
        size, free, _ = last or await self._measure(rbd)
        return StorageObservation(physical_size=size, physical_utilisation=size - free)

    async def scan(self, storage: StorageConfig) -> StorageObservation:
        """Return the SR's sizes and complete volumes.

        Up to SKIPPED_MAX unreadable volumes are listed as `skipped`.
        """
        rbd, names = await self.tool(storage), disks_among(await self._names(storage))
        found = await observe_all(rbd, names)
        # This also fails the scan if the whole pool has failed in the meantime.
        remaining = await self._names(storage) if len(found) < len(names) else set()
        skipped = [name for name in names if name not in found and is_disk_among(name, remaining)]
        sizes = await self._observe_sizes(rbd)
        return replace(sizes, disks=tuple(found.values()), skipped=tuple(skipped[:SKIPPED_MAX]))

    async def create_disks(
        self, specs: tuple[DiskSpec, ...], control: CommandControl
    ) -> StorageObservation:
        """Create the specified volumes in sequence, and roll all of them back on a failure.

        Complete volumes are not rewritten, but a failure removes them too. The result has the SR's
        sizes and the volumes.

        Space is claimed first for full copies and migration targets. Each volume has a draft marker
        until it is complete.
        """
        try:
            async with claim_for_copies(self, specs, control) as guarded:
                for number, spec in enumerate(specs):
                    guarded.check()
                    await self._create_disk(spec, guarded.part(number, len(specs)))
            control.check()
        except Exception:  # Not on an asyncio cancellation: the next agent resumes the command.
            await self.roll_back_disks(specs)
            raise
        return await self.observe_disks(specs)

    async def _create_disk(self, spec: DiskSpec, control: CommandControl) -> None:
        storage = spec.storage
        if not await self._create_draft(spec):
            return
        rbd = await self.tool(storage)
        if spec.is_full_copy:
            target = await self.volume_options(storage, spec.name)
            source = await source_options(spec, self._image_of)
            await _copy(target, source, spec.size, control)
        elif spec.is_linked and await images.is_too_deep(rbd, spec):
            write = CopyWrite(specs=(replace(spec, is_linked=False),))
            async with self.claim_space(storage, write, control) as guarded:
                await images.flatten(rbd, spec, guarded)
        control.check()
        await _retry_while_busy(partial(images.commit_draft, rbd, spec.name))

    async def _create_draft(self, spec: DiskSpec) -> bool:
        wanted = (spec.name, spec.source) if spec.is_linked else (spec.name,)
        return await self._change(spec.storage, partial(_create_draft, spec), *wanted)

    async def capture(self, spec: DiskSpec) -> None:
        """Take the RBD snapshot of which the disk will be a clone."""
        await images.take_snapshot(await self.tool(spec.storage), images.own_snapshot(spec))

    async def image_options(
        self,
        storage: StorageConfig,
        location: str,
        _image_format: str,
        _layers: tuple[str, ...] = (),
    ) -> ImageOptions:
        """Return the options with which QEMU opens the disk.

        The options include the secret key from libvirt, if the SR uses one.

        Raises:
            VdiMissing: The disk does not exist, or is incomplete.
        """
        if not await self._is_disk(storage, validate_image_name(location)):
            raise vdi_missing_error(storage, location)
        return await self.volume_options(storage, location)

    async def add_blocks(
        self,
        storage: StorageConfig,
        location: str,
        blocks: Blocks,
        control: CommandControl,
        *,
        base: str = "",
    ) -> bool:
        """Add the blocks that RBD's diff lists, and return False if it cannot compare the disks."""
        rbd, image = await self.tool(storage), validate_image_name(location)
        if base:
            return await diffs.add_changes(rbd, (validate_image_name(base), image), blocks, control)
        await diffs.add_data(rbd, image, blocks, control)
        return True

    async def volume_options(self, storage: StorageConfig, name: str) -> ImageOptions:
        """Return the options with which QEMU opens a volume, which need not be a disk."""
        rbd = await self.tool(storage)
        options = rbd_options(f"{rbd.pool}/{name}", ceph_config(storage).network_access, rbd.key)
        # With Ceph 16, QEMU maps a clone as all data.
        return dataclasses.replace(options, add_data=partial(diffs.add_data, rbd, name))

    async def _names(self, storage: StorageConfig) -> set[str]:
        """Return the names of all images in the SR's pool, after checking the SR's marker."""
        names = await images.list_images(await self.tool(storage))
        _verify_names(names, storage)
        return names

    async def _is_disk(self, storage: StorageConfig, name: str) -> bool:
        return is_disk_among(name, await _find(await self.tool(storage), name))

    async def has_volume(self, storage: StorageConfig, name: str) -> bool:
        """Return whether the volume exists, and its creation was not interrupted.

        Raises:
            SrBackendFailure: The volume is missing, and so is the SR's marker.
        """
        if await images.is_readable(await self.tool(storage), name):
            return True
        await self.check(storage)
        return False

    async def create_volume(self, storage: StorageConfig, name: str, size: int) -> None:
        """Create a small volume that is not a disk, for which `has_volume` has returned False.

        It has no exclusive lock, which a dead host could hold.
        """
        rbd = await self.tool(storage)
        create = partial(rbd.run, "create", f"--size={size}B", "--image-feature=layering", name)
        with ignoring(errno.EEXIST):
            await create()
        if not await images.is_readable(rbd, name):  # An earlier creation was interrupted.
            await images.remove(rbd, name)
            await create()

    async def delete_volume(self, storage: StorageConfig, name: str) -> None:
        """Delete a volume that is not a disk, if it exists."""
        await self._change(storage, lambda rbd, _names: images.remove(rbd, name))

    async def empty(self, disk: DiskSpec, control: CommandControl) -> ImageOptions:
        """Discard the volume's content, and return the options with which to write it."""
        options = await self._image_of(disk.storage, disk.name, disk.format, ())
        await discard_content(options, disk.size, control)
        return options

    @asynccontextmanager
    async def claim_space(
        self, storage: StorageConfig, write: BulkWrite, control: CommandControl
    ) -> AsyncIterator[CommandControl]:
        """Check the estimate against the storage pool's free space, and monitor that space.

        Yields a `CommandControl` that is also cancelled when the space runs out. A storage pool has
        no directory for claims, so only the monitoring limits concurrent jobs.

        For merges, `control` is yielded unchanged.

        Raises:
            SrFull: The write does not fit, or it was stopped to protect the reserve.
        """
        if isinstance(write, MergeWrite):
            yield control
            return
        rbd = await self.tool(storage)
        await rbd.assert_not_full()  # QEMU cannot even open an image in a full pool.
        if isinstance(write, CopyWrite):
            needed = await estimate_copies(write.specs, self._image_of, control)
        else:
            needed = write.size

        async def headroom() -> int:
            size, free, _ = await self._measure(rbd)
            if not size:  # A cluster without a manager daemon reports no size.
                return needed
            return free - reserve_bytes(size, storage.space_reserve)

        async def check() -> float:
            await rbd.assert_not_full()
            with suppress(SrBackendFailure):  # The writer itself reports failing storage.
                if await headroom() < 0:
                    raise sr_full_error(max(needed, available), 0)
            return _SPACE_POLL_INTERVAL_S

        if needed > (available := await headroom()):
            raise sr_full_error(needed, max(0, available))
        async with watch_space(check, control) as guarded:
            yield guarded

    async def stage(self, spec: DiskSpec) -> str:
        """Create an empty draft image for a hypervisor to fill, and return its source."""
        await self._create_draft(spec)
        return f"{spec.storage.location}/{spec.name}"

    async def commit_staged(self, spec: DiskSpec) -> None:
        """Turn the completely written draft from `stage` into the specified disk."""
        await _retry_while_busy(
            partial(images.commit_draft, await self.tool(spec.storage), spec.name)
        )

    async def roll_back_disks(self, specs: tuple[DiskSpec, ...]) -> None:
        """Delete each specified volume, its markers, and the snapshot that was taken for it."""
        for spec in reversed(specs):
            await self._change(spec.storage, partial(_roll_back, spec), spec.name)

    async def has_all(self, specs: tuple[DiskSpec, ...]) -> bool:
        """Return whether all specified volumes exist and are complete."""
        return all([await self._is_disk(spec.storage, spec.name) for spec in specs])

    async def observe_disks(self, specs: tuple[DiskSpec, ...]) -> StorageObservation:
        """Return the state of the specified volumes, which are in one SR, with its sizes."""
        storage = specs[0].storage
        rbd = await self.tool(storage)
        disks = tuple([await images.observe(rbd, spec.name) for spec in specs])
        has_grown = any(spec.is_full_copy for spec in specs)
        sizes = await self._observe_sizes(rbd, is_current=has_grown)
        return replace(sizes, disks=disks)

    async def delete(self, storage: StorageConfig, location: str) -> StorageObservation:
        """Delete a disk, whose data stays for as long as it has clones. Return the SR's sizes."""
        name = validate_image_name(location)
        await self._change(storage, lambda rbd, names: images.delete(rbd, name, names), name)
        return await self._observe_sizes(await self.tool(storage), is_current=False)

    async def resize(
        self, storage: StorageConfig, location: str, *, image_format: str, size: int
    ) -> StorageObservation:
        """Grow the volume to at least `size` bytes.

        `image_format` is ignored.

        Raises:
            VdiMissing: The volume does not exist.
        """
        del image_format  # always raw
        name = validate_image_name(location)
        if not await self._is_disk(storage, name):
            raise vdi_missing_error(storage, name)
        rbd = await self.tool(storage)
        if (await rbd.query("info", name))["size"] < volume_size(size):
            await rbd.run("resize", "--no-progress", f"--size={volume_size(size)}B", name)
        sizes = await self._observe_sizes(rbd, is_current=False)
        return replace(sizes, disks=(await images.observe(rbd, name),))

    async def merge(
        self,
        storage: StorageConfig,
        merge: MergeImages,
        control: CommandControl,
        lease_left_s: Callable[[], float],
    ) -> StorageObservation:
        """Raise SrOperationNotSupported, because volumes have no disk chains."""
        raise SrOperationNotSupported(storage.sr_uuid)

    async def finish_merge(self, storage: StorageConfig, merge: MergeImages) -> StorageObservation:
        """Raise SrOperationNotSupported, because volumes have no disk chains."""
        raise SrOperationNotSupported(storage.sr_uuid)


def rbd_options(image: str, access: NetworkAccess, key: bytes) -> ImageOptions:
    """Return the options that open the Ceph RBD image `image`, given as POOL/NAME.

    `access` names the monitors and the Ceph user, and `key` is that user's secret key.
    """
    pool, _, name = image.partition("/")
    options = {"driver": "raw", "file.driver": "rbd", "file.pool": pool, "file.image": name}
    for number, each in enumerate(access.hosts):
        host, port = host_and_port(each)
        options[f"file.server.{number}.host"] = host
        options[f"file.server.{number}.port"] = port or _CEPH_PORT
    if access.user:
        options |= {"file.user": access.user, "file.key-secret": KEY_ID}
    return ImageOptions(options=options, key=key)


async def _copy(
    target: ImageOptions, source: ImageOptions, size: int, control: CommandControl
) -> None:
    """Copy the data of a disk into a new RBD image, which reads as zeros.

    qemu-img gets only one key, so qemu-nbd serves a source that has another.
    """
    if source.key and target.key and source.key != target.key:
        async with open_nbd_image(source, writes=False) as image:
            await copy_into(target, image.options, size, control, is_empty=True)
    else:
        await copy_into(target, source, size, control, is_empty=True)


def _marker_name(storage: StorageConfig) -> str:
    return MARKER + storage.sr_uuid


def _markers_among(names: Collection[str]) -> list[str]:
    return sorted(name for name in names if name.startswith(MARKER))


def _verify_names(names: Collection[str], storage: StorageConfig) -> None:
    """Raise SrBackendFailure if the pool with these volumes belongs to another SR, or to none."""
    markers = _markers_among(names)
    if not markers:
        raise SrBackendFailure("", "", f"this storage pool is not an SR (no {MARKER}UUID)")
    if markers != [_marker_name(storage)]:
        raise SrBackendFailure("", "", f"this storage pool belongs to another SR, {markers[0]}")


async def _find(rbd: Rbd, *wanted: str) -> set[str]:
    """Return the existing names among these images and their markers, and check the SR's marker."""
    try:
        names = await images.find_images(rbd, MARKER, *wanted)
    except RbdError as error:
        if error.errno != errno.ENOENT:
            raise
        names = await images.list_images(rbd)  # This tells a missing pool from an unused one.
    _verify_names(names, rbd.storage)
    return names


async def _retry_while_busy[T](attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeat `attempt` for up to BUSY_TIMEOUT_S while an image is still open."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + BUSY_TIMEOUT_S
    while True:
        try:
            return await attempt()
        except images.ImageInUse:
            if loop.time() + _BUSY_RETRY_DELAY_S > deadline:
                raise
        # Hosts that remove the same image must not keep it open for each other again.
        await asyncio.sleep(_BUSY_RETRY_DELAY_S * random.random())  # noqa: S311


async def _create_draft(spec: DiskSpec, rbd: Rbd, names: set[str]) -> bool:
    """Create a draft marker and then its volume. Return False if the disk is already complete."""
    if is_disk_among(validate_image_name(spec.name), names):
        return False
    await images.begin_draft(rbd, spec.name, names)
    if not spec.is_linked:
        await images.create_empty(rbd, spec.name, spec.size)
        return True
    try:
        await images.create_linked(rbd, spec, names)
    except RbdError as error:
        if error.errno != errno.ENOENT or spec.is_live:
            raise
        # Another host has just removed the shared snapshot, together with its last clone.
        await images.begin_draft(rbd, spec.name, {spec.name})
        await images.create_linked(rbd, spec, names)
    return True


async def _roll_back(spec: DiskSpec, rbd: Rbd, names: set[str]) -> None:
    validate_image_name(spec.name)
    await images.roll_back(rbd, spec, names)


async def _destroy(rbd: Rbd) -> None:
    """Remove the drafts, deleted images and marker of an SR, or raise SrNotEmpty if it has disks."""
    names, marker = await images.list_images(rbd), _marker_name(rbd.storage)
    if disks_among(names):
        raise SrNotEmpty
    if marker in names:
        leftovers = {name.removesuffix(DRAFT).removesuffix(DELETED) for name in names}
        for name in sorted(filter(NAME.fullmatch, leftovers)):
            await images.delete(rbd, name, await images.list_images(rbd))
        for name in sorted(filter(VTPM_NAME.fullmatch, names)):
            await images.remove(rbd, name)
        await images.remove(rbd, marker)
