"""Snapshots, merges and resizes the disks of a running guest.

The change to the guest is made only once, however often a command is repeated. Either all new disks
of a snapshot are created, or none. merges.py describes why merges are safe.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Final

import anyio
import structlog
from msgspec.structs import replace

from host_agent.shell.commands.bulk_jobs import report_memory_progress, reserve_memory_image
from host_agent.shell.commands.captures import capture_all
from host_agent.shell.ports.hypervisor import (
    GrowDisk,
    Hypervisor,
    HypervisorUnavailable,
    MergeDisk,
    UseOverlays,
)
from host_agent.shell.ports.storage import Storage
from host_agent.shell.storage.guest_volumes import activate_disks
from shared.images.control import CommandControl
from shared.protocol.cleanups import Cleanup, CleanupKind
from shared.protocol.storage import (
    DiskSpec,
    MergeImages,
    ResizeDisk,
    SnapshotLiveDisks,
    StorageObservation,
)
from shared.xenapi.enums import Quiescence
from shared.xenapi.errors import SrBackendFailure, SrBusy, VmBadPowerState, XenApiError

# The retries outlast the failover of a storage controller, which may take 180 s.
SWITCH_TIMEOUT_S: Final = 300.0
SWITCH_RETRY_DELAY_S: Final = 5.0

log = structlog.get_logger(__name__)


async def snapshot_live(
    storage: Storage,
    hypervisor: Hypervisor,
    action: SnapshotLiveDisks,
    control: CommandControl,
    *,
    is_resumed: bool = False,
) -> StorageObservation:
    """Switch a running guest to overlays, and return the disks of the new snapshot.

    The new disks share the images that the guest wrote before the switch. If `action.memory` is
    set, the guest's memory is saved too, and its image is the last of the returned disks. Linked
    disks are captured at the instant of the switch. `is_resumed` means that a previous agent may
    have done that.

    After a failure other than an unavailable hypervisor, the switch to the overlays is still
    attempted, because the event log already records them. If the guest is not running, the new
    disks are deleted instead.

    Raises:
        VmBadPowerState: the incarnation is not running on this host.
        SrFull: there is not enough space for the memory image.
        Cancelled: the command was cancelled.
    """
    earlier_memory = action.memory if is_resumed else None
    try:
        async with _deleted_on_failure(storage, earlier_memory):
            control.check()
        if is_resumed and _has_captures(action):
            if any([await storage.has_all((spec,)) for spec in action.specs]):
                return await _finish_snapshot(storage, hypervisor, action, control)
            await storage.roll_back_disks(action.specs)
        return await _snapshot(storage, hypervisor, action, control)
    except VmBadPowerState:
        # The disks may have been created before this host lost power, and the pool does not know of
        # them.
        await storage.roll_back_disks(action.specs)
        raise
    except (XenApiError, OSError) as error:
        # The event log already records the overlays as the guest's disks. If the guest kept writing
        # to the old images, every merge and migration would fail until its next start.
        if action.overlays and isinstance(error, HypervisorUnavailable):
            watch_switch(hypervisor, action)
        elif action.overlays:
            await _complete_switch(storage, hypervisor, _switch_only(action), control)
        if _has_captures(action) or is_resumed:
            await storage.roll_back_disks(action.specs)
        raise


def _has_captures(action: SnapshotLiveDisks) -> bool:
    return any(spec.needs_capture for spec in action.specs)


def _switch_only(action: SnapshotLiveDisks) -> SnapshotLiveDisks:
    return replace(action, quiesce=False, specs=())


async def _finish_snapshot(
    storage: Storage, hypervisor: Hypervisor, action: SnapshotLiveDisks, control: CommandControl
) -> StorageObservation:
    """Create the remaining disks of a snapshot that a previous agent has captured."""
    memory = action.memory
    async with _deleted_on_failure(storage, memory):
        await _use_overlays(storage, hypervisor, _switch_only(action))
        created = await storage.create_disks(action.specs, control)
        if memory is None:
            return replace(created, quiescence=Quiescence.UNKNOWN if action.quiesce else None)
        saved = await storage.observe_disks((memory,))
    return replace(created, disks=(*created.disks, *saved.disks))


@asynccontextmanager
async def _deleted_on_failure(storage: Storage, memory: DiskSpec | None) -> AsyncIterator[None]:
    try:
        yield
    except (XenApiError, OSError) as error:
        # While the hypervisor is unavailable, QEMU may still be writing.
        if memory is not None and not isinstance(error, HypervisorUnavailable):
            await storage.delete(memory.storage, memory.name)
        raise


async def _complete_switch(
    storage: Storage, hypervisor: Hypervisor, action: SnapshotLiveDisks, control: CommandControl
) -> None:
    """Switch the guest to its overlays after a failed snapshot. A failure raises an alert.

    Volumes cannot be activated while a SAN has no path, so the switch to volumes is retried until
    SWITCH_TIMEOUT_S has passed, the command is cancelled, or the guest has stopped.
    """
    deadline = anyio.current_time() + SWITCH_TIMEOUT_S
    has_volumes = any(disk.storage is not None for disk in action.overlays)
    while True:
        try:
            await _use_overlays(storage, hypervisor, action)
        except (XenApiError, OSError) as error:
            is_outage = has_volumes and _is_storage_outage(error)
            is_over = control.is_cancelled() or anyio.current_time() >= deadline
            if is_over or not (is_outage and await _may_be_running(hypervisor, action)):
                log.warning("snapshot.guest_not_switched", vm=action.vm_uuid, why=str(error))
                watch_switch(hypervisor, action)
                return
        else:
            return
        await anyio.sleep(SWITCH_RETRY_DELAY_S)


def watch_switch(hypervisor: Hypervisor, action: SnapshotLiveDisks) -> None:
    """Keep a cleanup open for as long as the guest writes to an image below one of its overlays.

    The switch is not repeated after the command has ended, because it could undo a later snapshot.
    """
    below = {(disk.device, name) for disk in action.overlays for name in disk.layers}

    async def check() -> None:
        seen = await hypervisor.observe(action.vm_uuid)
        if seen is None or seen.incarnation != action.incarnation:
            return
        if any((disk.device, Path(disk.source).name) in below for disk in seen.disks or ()):
            raise OSError("the guest still writes to its previous images")

    hypervisor.cleanups.retry(Cleanup(kind=CleanupKind.SWITCH_DISKS, vm_uuid=action.vm_uuid), check)


def _is_storage_outage(error: XenApiError | OSError) -> bool:
    if isinstance(error, XenApiError):
        return error.wire_code in {SrBackendFailure.code, SrBusy.code}
    return not isinstance(error, HypervisorUnavailable)


async def _may_be_running(hypervisor: Hypervisor, action: SnapshotLiveDisks) -> bool:
    try:
        seen = await hypervisor.observe(action.vm_uuid)
    except HypervisorUnavailable:
        return True
    return seen is not None and seen.incarnation == action.incarnation and seen.domid >= 0


async def _use_overlays(
    storage: Storage, hypervisor: Hypervisor, action: SnapshotLiveDisks, memory: Path | None = None
) -> Quiescence | None:
    """Switch the guest to its overlays, and then shrink the volumes that it wrote to before.

    Returns the result of the freeze, or None if no freeze was requested.
    """
    guest, quiescence = (action.vm_uuid, action.incarnation), None
    switch = partial(_switch, storage, hypervisor, action, memory)
    async with activate_disks(storage, action.overlays):
        if action.quiesce and (action.overlays or _has_captures(action)) and memory is None:
            quiescence = await hypervisor.switch_quiesced(*guest, action.overlays, switch)
        else:
            await switch()
        if action.overlays:
            await hypervisor.restore_caches(*guest, action.overlays)
    for disk in action.overlays:
        if disk.storage is not None and disk.layers:
            await storage.shrink(disk.storage, disk.layers[0])
    return quiescence


async def _switch(
    storage: Storage, hypervisor: Hypervisor, action: SnapshotLiveDisks, memory: Path | None
) -> None:
    """Capture the linked disks and switch the others to their overlays, as of the same instant.

    The memory is from that instant too. With a linked disk, the guest is held until it is saved.

    Raises:
        SrBackendFailure: a previous agent has already switched the disks, so that instant is over.
    """
    guest = action.vm_uuid, action.incarnation
    captures = sum(spec.needs_capture for spec in action.specs)
    is_held = captures > 0 and captures + len(action.overlays) + (memory is not None) > 1
    async with hypervisor.hold(*guest) if is_held else nullcontext():
        if captures and action.overlays and (seen := await hypervisor.observe(action.vm_uuid)):
            sources = {disk.source for disk in seen.disks or ()}
            if seen.incarnation == action.incarnation and action.overlays[0].source in sources:
                reason = "the host's agent was restarted during the snapshot; take it again"
                raise SrBackendFailure("", "", reason)
        await capture_all(storage, action.specs)
        # Without overlays, this verifies that the captures are of the right incarnation.
        await hypervisor.change(*guest, UseOverlays(disks=action.overlays, memory=memory))


async def _snapshot(
    storage: Storage, hypervisor: Hypervisor, action: SnapshotLiveDisks, control: CommandControl
) -> StorageObservation:
    memory = action.memory
    if memory is None:
        quiescence = await _use_overlays(storage, hypervisor, action)
        return replace(await storage.create_disks(action.specs, control), quiescence=quiescence)
    if _has_captures(action):
        # An earlier attempt's image would be older than the captures. Wait for its end, and drop it.
        async with _deleted_on_failure(storage, memory):
            await hypervisor.change(action.vm_uuid, action.incarnation, UseOverlays(disks=()))
        await storage.delete(memory.storage, memory.name)
    async with (
        reserve_memory_image(storage, hypervisor, vm_uuid=action.vm_uuid, image=memory) as path,
        _deleted_on_failure(storage, memory),
    ):
        async with report_memory_progress(hypervisor, action.vm_uuid, control):
            await _use_overlays(storage, hypervisor, action, path)
        saved = await storage.commit_reserved(memory.storage, memory.name)
        if not action.specs:
            return saved
        created = await storage.create_disks(action.specs, control)
    return replace(created, disks=(*created.disks, *saved.disks))


async def merge_live(
    storage: Storage, hypervisor: Hypervisor, action: MergeImages, control: CommandControl
) -> StorageObservation:
    """Merge an image in the guest's QEMU process, and return the images that changed.

    Raises:
        VmBadPowerState: the incarnation is not running on this host.
        SrBackendFailure: the merge was interrupted. All images remain valid.
    """
    job = MergeDisk(device=action.device, top=action.top, base=action.base, is_pull=action.is_pull)
    await hypervisor.run_disk_job(action.vm_uuid, action.incarnation, job, control)
    return await storage.finish_merge(action.storage, action)


async def resize_disk(
    storage: Storage, hypervisor: Hypervisor, action: ResizeDisk, control: CommandControl
) -> StorageObservation:
    """Grow a disk, online if `action` names a guest that uses it, and return the disk.

    Raises:
        VmBadPowerState: the named incarnation is not running on this host.
    """
    if action.vm_uuid:
        # QEMU cannot grow a volume, so the volume must be large enough first.
        await storage.extend(
            action.storage, action.location, image_format=action.format, size=action.size
        )
        job = GrowDisk(device=action.device, size=action.size)
        await hypervisor.run_disk_job(action.vm_uuid, action.incarnation, job, control)
    # After an online resize, the image is already large enough and is only observed.
    return await storage.resize(
        action.storage, action.location, image_format=action.format, size=action.size
    )
