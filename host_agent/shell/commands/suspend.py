"""Handlers that suspend and resume guests, and write crash dumps.

The rules in handlers.py apply. A memory image gets its final name only when it is complete. An
incomplete image is deleted only after the hypervisor has reported the failure, because it may still
be writing until then. The image is also deleted if the lease was lost since the command was
admitted, because the pool no longer expects it.
"""

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

from host_agent.core.control.outcomes import success_report
from host_agent.shell.commands.bulk_jobs import report_memory_progress, reserve_memory_image
from host_agent.shell.commands.handlers import Host, Result, command_handler
from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.ports.hypervisor import HypervisorUnavailable, Image
from shared.images.control import mentions_no_space, sr_full_error
from shared.protocol.messages import (
    CommitResume,
    DiscardImage,
    DumpDomain,
    ResumeDomain,
    SuspendDomain,
)
from shared.protocol.storage import DiskSpec, StorageConfig, StorageObservation
from shared.xenapi.errors import (
    HostNotLive,
    SrBackendFailure,
    SrFull,
    SrSuspendSpaceInsufficient,
    VmHasNoSuspendVdi,
    XenApiError,
)

WriteImage = Callable[[str, int, Path], Awaitable[None]]


@command_handler
async def _(host: Host, pending: PendingCommand, suspend: SuspendDomain) -> Result:
    """Suspend the guest, and return its memory image if that is stored in an SR.

    Raises:
        SrSuspendSpaceInsufficient: the image does not fit; the guest keeps running.
    """
    sr = suspend.storage
    if sr is None:
        async with _report_progress(host, pending):
            await host.hypervisor.suspend(*pending.domain, suspend.image)
        return None
    try:
        write = host.hypervisor.suspend
        return await _write_image(host, pending, (sr, suspend.image, suspend.required_bytes), write)
    except SrFull as error:
        raise SrSuspendSpaceInsufficient(sr.sr_uuid, *error.parameters) from error
    except XenApiError as error:
        if mentions_no_space(str(error)):
            raise SrSuspendSpaceInsufficient(
                sr.sr_uuid, str(suspend.required_bytes), "0"
            ) from error
        raise


@command_handler
async def _(host: Host, pending: PendingCommand, dump: DumpDomain) -> Result:
    """Write a core dump of the guest, and return an outcome with the dump and the domain.

    A complete dump from an earlier attempt is not written again.

    Raises:
        SrFull: the dump does not fit.
    """

    async def dump_once(vm_uuid: str, incarnation: int, path: Path) -> None:
        if path.name.startswith("."):
            await host.hypervisor.dump(vm_uuid, incarnation, path)

    try:
        target = dump.storage, dump.image, dump.required_bytes
        dumped = await _write_image(host, pending, target, dump_once)
    except XenApiError as error:
        if mentions_no_space(str(error)):
            raise sr_full_error(dump.required_bytes, 0) from error
        raise
    seen = await host.hypervisor.observe(pending.command.vm_uuid)
    return success_report(pending.command, seen, storage=dumped)


async def _write_image(
    host: Host, pending: PendingCommand, target: tuple[StorageConfig, str, int], write: WriteImage
) -> StorageObservation:
    """Call `write` to save the guest's memory in an SR, and return the committed image.

    `target` consists of the SR, the image's name, and the bytes to reserve. The image is deleted
    after a failure, unless the hypervisor is unavailable and may still be writing.

    Raises:
        SrFull: the image does not fit.
        HostNotLive: the lease was lost in the meantime. The image has been deleted.
        SrBackendFailure: an I/O error occurred.
    """
    storage, name, size = target
    image, vm_uuid = DiskSpec(storage=storage, name=name, size=size), pending.command.vm_uuid
    with _translate_storage_errors():
        async with reserve_memory_image(
            host.storage, host.hypervisor, vm_uuid=vm_uuid, image=image
        ) as path:
            try:
                async with _report_progress(host, pending):
                    await write(*pending.domain, path)
                if host.has_lost_lease(pending):
                    raise HostNotLive
                return await host.storage.commit_reserved(storage, name)
            except HypervisorUnavailable:
                raise
            except XenApiError, OSError:
                await host.storage.delete(storage, name)
                raise


@command_handler
async def _(host: Host, pending: PendingCommand, resume: ResumeDomain) -> Result:
    with pending.uninterruptible():
        image = await _find_image(host, pending.command.vm_uuid, resume)
    await host.activate(pending, resume.disks)
    files = (image, *(disk.source for disk in resume.disks))
    async with host.start_slots.slot(pending.command.owner, files), _report_progress(host, pending):
        observation = await host.hypervisor.resume(*pending.domain, image, resume)
    await host.record_new_guest(pending, resume.disks)
    if host.has_lost_lease(pending):
        await host.hypervisor.destroy(*pending.domain)
        raise HostNotLive
    return observation


def _report_progress(
    host: Host, pending: PendingCommand
) -> contextlib.AbstractAsyncContextManager[None]:
    control = host.control_for(pending)
    return report_memory_progress(host.hypervisor, pending.command.vm_uuid, control)


async def _find_image(host: Host, vm_uuid: str, resume: ResumeDomain) -> Image:
    """Return the memory image's path in its SR, or its name if `resume` names no SR.

    Raises:
        VmHasNoSuspendVdi: the SR does not contain the image.
    """
    if resume.storage is None:
        return resume.image
    path: Path | None
    with _translate_storage_errors():
        path = await host.storage.find(resume.storage, resume.image)
    if path is None:
        raise VmHasNoSuspendVdi(vm_uuid)
    return path


@command_handler
async def _(host: Host, pending: PendingCommand, commit: CommitResume) -> Result:
    if commit.image:
        await host.hypervisor.discard_image(commit.image)
    if commit.start_paused:
        return await host.hypervisor.observe(pending.command.vm_uuid)
    return await host.hypervisor.unpause(*pending.domain)


@command_handler
async def _(host: Host, _pending: PendingCommand, discard: DiscardImage) -> Result:
    await host.hypervisor.discard_image(discard.image)
    return None


@contextlib.contextmanager
def _translate_storage_errors() -> Iterator[None]:
    """Convert every OSError except HypervisorUnavailable into SrBackendFailure."""
    try:
        yield
    except HypervisorUnavailable:
        raise
    except OSError as error:
        raise SrBackendFailure(str(error.errno or ""), "", str(error)) from error
