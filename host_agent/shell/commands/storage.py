"""Handlers that plug and scan SRs, and create, change, transfer and delete disks.

The rules in handlers.py apply. An SR is not scanned while this host is still creating disks in it
for a command that the pool has abandoned. The scan could miss those disks, and no later scan would
follow.
"""

from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager, nullcontext
from typing import Final

import anyio
import anyio.to_thread
from msgspec.structs import replace

from host_agent.shell.commands.handlers import Host, Result, command_handler
from host_agent.shell.commands.live_copies import copy_live
from host_agent.shell.commands.live_snapshots import resize_disk, snapshot_live
from host_agent.shell.commands.marks import marking_import, remove_marks
from host_agent.shell.commands.pending_command import PendingCommand
from shared.images.control import CommandControl
from shared.protocol.cleanups import Cleanup, CleanupKind
from shared.protocol.foreign_addresses import pin_disk_url
from shared.protocol.messages import HostCommand
from shared.protocol.sr_marks import MARKS_MAX
from shared.protocol.storage import (
    AttachStorage,
    CopyLiveDisks,
    CopyVtpm,
    CreateDisks,
    DeleteDisk,
    DetachStorage,
    DiskSpec,
    ExportDisk,
    ImportDisk,
    InspectStorage,
    PostInstall,
    ReleaseStorage,
    ResizeDisk,
    ScanStorage,
    SnapshotLiveDisks,
    StorageConfig,
    StorageObservation,
)
from shared.xenapi.enums import StorageOperation
from shared.xenapi.errors import (
    HostNotLive,
    OtherOperationInProgress,
    SrBackendFailure,
    VdiIoError,
    XenApiError,
)
from shared.xenapi.refs import TaskRef

# The limit for each step of SR.relocate, which includes a scan.
RELOCATION_TIMEOUT_S: Final = 600.0


@command_handler
async def _(host: Host, _pending: PendingCommand, attach: AttachStorage) -> Result:
    await host.shares.plug(attach.storage)
    if attach.storage.kind.has_isos:
        return await host.libraries.attach(attach.storage, is_new=attach.is_new)
    return await host.storage.attach(attach.storage, is_new=attach.is_new)


@command_handler
async def _(host: Host, _pending: PendingCommand, detach: DetachStorage) -> Result:
    problem = ""
    if detach.storage.kind.has_isos:
        problem = await host.libraries.detach(detach.storage)
    else:
        await host.storage.detach(detach.storage, is_final=detach.is_final)
    if problem := await host.shares.unplug(detach.storage) or problem:
        cleanup = Cleanup(kind=CleanupKind.DISCONNECT_SR, sr_uuid=detach.storage.sr_uuid)
        host.hypervisor.cleanups.give_up(cleanup, problem)
    return None


@command_handler
async def _(host: Host, pending: PendingCommand, scan: ScanStorage) -> Result:
    if scan.storage.kind.has_isos:
        await host.shares.plug(scan.storage)
        return await host.libraries.attach(scan.storage, is_new=False)
    _assert_no_abandoned_creation(host, pending.command, scan.storage.sr_uuid)
    found = await host.storage.scan(scan.storage)
    return replace(found, marks=tuple((await host.storage.read_marks(scan.storage))[:MARKS_MAX]))


@command_handler
async def _(host: Host, _pending: PendingCommand, release: ReleaseStorage) -> Result:
    images = await anyio.to_thread.run_sync(host.guest_images) if host.guest_images else []
    if used := [x.name for x in images if str(x.parent) == release.storage.location]:
        why = f"a guest still has the image {used[0]} open; stop that guest, or reboot its host"
        raise SrBackendFailure("", "", why)
    await _release(host, release.storage)
    return None


@command_handler
async def _(host: Host, _pending: PendingCommand, inspect: InspectStorage) -> Result:
    try:
        with _relocation_timeout():
            found = await _attach_and_scan(host, inspect.storage)
    except XenApiError, OSError:
        await _release(host, inspect.storage)
        raise
    await _release(host, inspect.storage)
    return found


async def _attach_and_scan(host: Host, storage: StorageConfig) -> StorageObservation:
    await host.shares.plug(storage)
    if storage.kind.has_isos:
        return await host.libraries.attach(storage, is_new=False)
    await host.storage.attach(storage, is_new=False)
    await host.storage.check(storage)
    stamp = await host.storage.read_generation(storage)
    return replace(await host.storage.scan(storage), generation=stamp)


async def _release(host: Host, storage: StorageConfig) -> None:
    with _relocation_timeout():
        await host.shares.release(storage)
        if storage.kind.has_isos:
            await host.libraries.detach(storage)
        else:
            await host.storage.detach(storage, is_final=False)


@contextmanager
def _relocation_timeout() -> Iterator[None]:
    with anyio.move_on_after(RELOCATION_TIMEOUT_S) as scope:
        yield
    if scope.cancelled_caught:
        raise SrBackendFailure("", "", "the storage has not responded in time; check its server")


def _assert_no_abandoned_creation(host: Host, scan: HostCommand, sr_uuid: str) -> None:
    """Refuse a scan while a command of an older host epoch is creating disks in the SR.

    Raises:
        OtherOperationInProgress: there is such a command.
    """
    for command in host.creating_disks:
        assert isinstance(command.action, CreateDisks | CopyLiveDisks | SnapshotLiveDisks)
        srs = [spec.storage.sr_uuid for spec in command.action.specs]
        if sr_uuid in srs and command.host_epoch < scan.host_epoch:
            operations = {TaskRef(command.task): StorageOperation.VDI_CREATE}
            raise OtherOperationInProgress("SR", sr_uuid, operations)


@command_handler
async def _(host: Host, pending: PendingCommand, make: CreateDisks) -> Result:
    if make.specs and make.specs[0].storage.kind.has_isos:
        return await host.libraries.create(make.specs[0])  # VDI.create requests one disk.
    vm_uuid = pending.command.vm_uuid
    make = replace(make, specs=tuple([await _pin_source_address(x, make) for x in make.specs]))
    async with AsyncExitStack() as stack:
        control = stack.enter_context(_track_disk_creation(host, pending))
        await stack.enter_async_context(
            host.foreign_cas.trust(vm_uuid, make.authority, keep_trusted=True)
        )
        if make.post_install is not None:
            return await _create_and_post_install(host, make.specs, make.post_install, control)
        # An incoming guest needs no new disks if it has none, or only shared ones.
        created = await _create_disks(host, pending, make.specs, control) if make.specs else None
        await host.volumes.expect(vm_uuid, make.incoming)
        if created is not None:
            host.incoming_disks.expect(pending.command.task, make.specs)
        await _copy_vtpm(host, pending, make.vtpm, make.specs)
        return created


async def _create_disks(
    host: Host, pending: PendingCommand, specs: tuple[DiskSpec, ...], control: CommandControl
) -> StorageObservation:
    """Create disks. If they or their sources are on a shared LUN, stop when the lease is lost.

    A fenced host can still read, but the extents of a source may belong to another disk by then.
    The host also gets no new key, and its guests stay paused, while it has the source mapped.

    Raises:
        HostNotLive: the lease was lost.
    """
    srs = (sr for spec in specs for sr in (spec.storage, spec.source_storage) if sr is not None)
    if not any(sr.kind.needs_fencing for sr in srs):
        return await host.storage.create_disks(specs, control)
    leased = CommandControl(
        control.on_progress, lambda: control.is_cancelled() or host.has_lost_lease(pending)
    )
    try:
        return await host.storage.create_disks(specs, leased)
    except (XenApiError, OSError) as error:
        if host.has_lost_lease(pending):
            raise HostNotLive from error
        raise


async def _pin_source_address(spec: DiskSpec, make: CreateDisks) -> DiskSpec:
    """Apply the address policy to the URL of a disk that is read from another pool.

    The returned spec has the checked IP address in its URL. Other specs are returned unchanged.
    """
    if not spec.source or spec.source_storage is not None:
        return spec
    return replace(spec, source=await pin_disk_url(spec.source, make.address_policy))


@command_handler
async def _(host: Host, pending: PendingCommand, copy: CopyLiveDisks) -> Result:
    with _track_disk_creation(host, pending) as control:
        made = await copy_live(
            host.storage, host.hypervisor, copy, control, is_resumed=pending.is_resumed
        )
        await _copy_vtpm(host, pending, copy.vtpm, copy.specs)
        return made


@command_handler
async def _(host: Host, pending: PendingCommand, snapshot: SnapshotLiveDisks) -> Result:
    with _track_disk_creation(host, pending) as control:
        seen = await snapshot_live(
            host.storage, host.hypervisor, snapshot, control, is_resumed=pending.is_resumed
        )
        created = (*snapshot.specs, *filter(None, [snapshot.memory]))
        await _copy_vtpm(host, pending, snapshot.vtpm, created)
    await host.report_firmware_state(snapshot.vm_uuid, snapshot.incarnation)
    return seen


async def _copy_vtpm(
    host: Host, pending: PendingCommand, copy: CopyVtpm | None, created: tuple[DiskSpec, ...]
) -> None:
    """Copy a VM's TPM state, if requested, and delete the disks in `created` if that fails.

    The state is copied last, so that a failed command leaves no copy of a secret. The slightly newer
    TPM state can still unlock the disks. A host that has lost its lease leaves the disks to a scan.
    """
    try:
        if copy is not None:
            await host.hypervisor.copy_vtpm(copy)
    except XenApiError, OSError:
        if not host.has_lost_lease(pending):
            await host.storage.roll_back_disks(created)
        raise


@contextmanager
def _track_disk_creation(host: Host, pending: PendingCommand) -> Iterator[CommandControl]:
    """List the command in `host.creating_disks` while the block runs, and yield its `CommandControl`."""
    command = pending.command  # A new leader's redelivery may replace `pending.command`.
    host.creating_disks.append(command)
    try:
        yield host.control_for(pending)
    finally:
        host.creating_disks.remove(command)


async def _create_and_post_install(
    host: Host, specs: tuple[DiskSpec, ...], script: PostInstall, control: CommandControl
) -> StorageObservation | None:
    """Create the disks and run a post-install script. The disks are deleted if it fails.

    Disks from an earlier attempt are deleted first. The result describes the disks before the
    script ran, or is None if `specs` is empty.

    Raises:
        OperationNotAllowed: the host does not have the script. No disk has been changed.
        XapiHookFailed: the script failed, or exceeded the time limit.
    """
    host.scripts.find(script.script)
    # A script that was killed with a previous agent may have written to the disks.
    await host.storage.roll_back_disks(specs)
    seen = await host.storage.create_disks(specs, control.part(0, 2)) if specs else None
    try:
        async with AsyncExitStack() as holds:
            for spec in specs:
                activation = host.storage.activate(spec.storage, {spec.name: True})
                await holds.enter_async_context(activation)
            await host.scripts.run(script, specs, control)
    except XenApiError, OSError:
        await host.storage.roll_back_disks(specs)
        raise
    return seen


@command_handler
async def _(host: Host, _pending: PendingCommand, delete: DeleteDisk) -> Result:
    if delete.storage.kind.has_isos:
        return await host.libraries.delete(
            delete.storage, delete.location, is_incomplete=delete.is_incomplete
        )
    host.incoming_disks.forget(delete.location)
    await host.volumes.abandon_arrival(delete.location)
    observed = await host.storage.delete(delete.storage, delete.location)
    await remove_marks(host.storage, delete.storage, delete.location)
    return observed


@command_handler
async def _(host: Host, pending: PendingCommand, change: ResizeDisk) -> Result:
    return await resize_disk(host.storage, host.hypervisor, change, host.control_for(pending))


@command_handler
async def _(host: Host, pending: PendingCommand, transfer: ImportDisk | ExportDisk) -> Result:
    if pending.is_resumed:
        raise VdiIoError("the host's agent was restarted during the transfer")

    def checked_term() -> int:
        if host.has_lost_lease(pending):
            raise HostNotLive
        return pending.command.term

    name, control = pending.command.command_id, host.control_for(pending)
    async with (
        marking_import(host.storage, transfer)
        if isinstance(transfer, ImportDisk)
        else nullcontext()
    ):
        return await host.transfers.run(name, transfer, control, checked_term)
