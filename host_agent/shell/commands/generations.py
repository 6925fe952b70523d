"""Checks the generations of a command's SRs before it runs, and advances them afterwards (I62)."""

from collections.abc import Sequence
from typing import Final

from host_agent.shell.commands.handlers import Host
from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.storage.generations import Job
from shared.protocol import messages as msg
from shared.protocol import storage as st
from shared.xenapi.errors import HostNotLive, TaskCancelled

CANCEL_POLL_INTERVAL_S: Final = 0.2
_STARTS: Final = (msg.StartDomain, msg.RestartDomain, msg.ResumeDomain)


async def check_generations(host: Host, pending: PendingCommand) -> None:
    """Return when all SRs of the command are known to be current.

    The leader is asked only if an SR does not have the command's generation. The call waits for a
    stalled SR, which may return as an older copy.

    Raises:
        SrRolledBack, SrBackendFailure: an SR is older than the event log, or cannot be read.
        TaskCancelled, HostNotLive: the command was cancelled, or the lease was lost meanwhile.
    """
    command, generations = pending.command, host.generations
    if generations is None:
        return
    if isinstance(command.action, st.DetachStorage | st.ReleaseStorage):
        await generations.wait_briefly(generations.jobs_on(command.action.storage.sr_uuid))
    if not command.generations or await has_taken_effect(host, pending):
        return
    reads = [generations.read(x.storage) for x in command.generations]
    await _await_all(host, pending, reads)
    comparisons = [
        generations.compare(expected.storage.sr_uuid)
        for expected, read in zip(command.generations, reads, strict=True)
        if not generations.is_expected(expected, read.stamp)
    ]
    await _await_all(host, pending, comparisons)


async def has_taken_effect(host: Host, pending: PendingCommand) -> bool:
    """Return whether an earlier attempt may have left work that only the handler can finish."""
    action = pending.command.action
    if not pending.is_resumed or isinstance(action, st.DeleteDisk | st.ScanStorage):
        return False
    if not isinstance(action, _STARTS) or pending.was_guest_released:
        return True
    seen = await host.hypervisor.observe(pending.command.vm_uuid)
    return seen is not None and seen.incarnation == pending.command.incarnation


async def _await_all(host: Host, pending: PendingCommand, jobs: Sequence[Job]) -> None:
    assert host.generations is not None
    while not all(job.is_done for job in jobs):
        await host.generations.job_ended.wait(timeout_s=CANCEL_POLL_INTERVAL_S)
        if pending.must_stop:
            raise TaskCancelled(pending.command.task)
        if pending.command.action.needs_lease and host.has_lost_lease(pending):
            raise HostNotLive
    if error := next(filter(None, (job.error for job in jobs)), None):
        raise error


async def advance_generations(host: Host, pending: PendingCommand) -> None:
    """Advance the SRs that a successful command has changed, or check the SR that it has plugged.

    The result of the command waits briefly for that, so that a copy which a client makes afterwards
    counts as current. Nothing waits for the SRs of a running guest, and no failure is raised.
    """
    command, generations = pending.command, host.generations
    if generations is None:
        return
    used = [x.storage.sr_uuid for x in command.generations]
    match command.action:
        case msg.StartDomain() | msg.RestartDomain() | msg.ResumeDomain() | st.SnapshotLiveDisks():
            for uuid in _changed_srs(command, used):
                generations.advance(uuid)
        case st.AttachStorage(storage=storage, is_new=False) if not storage.kind.has_isos:
            await generations.wait_briefly([generations.compare(storage.sr_uuid)])
        case st.ScanStorage() | st.ExportDisk() | msg.AttachDisk():
            pass
        case msg.ShutdownDomain() | msg.DestroyDomain() | msg.SuspendDomain():
            stop = generations.advance_after_stop(*pending.domain)
            await generations.wait_briefly([stop, *map(generations.advance, used)])
        case msg.DetachDisk():
            await generations.wait_briefly([generations.advance_srs_of(command.vm_uuid)])
        case _:
            await generations.wait_briefly(map(generations.advance, _changed_srs(command, used)))


def _changed_srs(command: msg.HostCommand, used: list[str]) -> list[str]:
    """Return the SRs among `used` that are not only the source of a copy."""
    if not isinstance(command.action, st.CreateDisks | st.CopyLiveDisks):
        return used
    return [x for x in used if any(spec.storage.sr_uuid == x for spec in command.action.specs)]
