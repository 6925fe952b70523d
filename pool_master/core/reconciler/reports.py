"""Turns the reports of hosts into events, at most once each.

Reports can be duplicated or delayed, and may come from an earlier run of an agent. Each report
therefore carries the ID of the agent's command journal, the agent's epoch and a sequence number.
The host's record stores the latest of these.

Safety:
- A report is ignored if it is from a replaced journal or an earlier epoch, or if its sequence
  number is not higher than the recorded one (I6). The new sequence number is logged together with
  the report's events.
- A command's result counts only if its host and command ID match the operation's current step.
"""

from functools import partial
from typing import assert_never

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.maintenance.reboot import decide_system_shutdown
from pool_master.core.migration.hand_over import MIGRATION_OPERATIONS, decide_space_exhausted
from pool_master.core.migration.progress import decide_migration_progress
from pool_master.core.reconciler.cleanups import decide_cleanup_alert
from pool_master.core.reconciler.guest_reports import decide_guest_report, decide_thaw_alert
from pool_master.core.reconciler.inventory import (
    decide_host_report,
    reconcile_change,
)
from pool_master.core.reconciler.kinds import KINDS
from pool_master.core.reconciler.restored import decide_host_confirmation
from pool_master.core.reconciler.storage.usage import decide_usage
from pool_master.core.recovery.restarts import decide_restart_after_stop
from pool_master.core.recovery.returned_hosts import restarts_of_lost_guests
from pool_master.core.rules.domains import events_after_failure, is_halted
from pool_master.core.rules.hardware.rtc import decide_rtc_offset
from pool_master.core.rules.internal_errors import (
    contain_errors,
    fail_with_internal_error,
    operation_label,
)
from pool_master.core.rules.task_progress import done_bytes_of, is_worth_recording
from pool_master.core.state.pool import HostOperationRecord, Pool, StaleDomain, stale_key
from pool_master.core.state.task import Operation
from pool_master.core.vm.deferred_shutdowns import release_waiting
from pool_master.core.vm.hardware_identity import record_after_command
from shared.protocol import messages as msg
from shared.protocol.fields import struct_from
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import HostRef, TaskRef


class UnknownHost(Exception):
    """A report came from a host that is not in the pool.

    Such reports are rejected, counted and shown to operators.
    """


def decide_report(pool: Pool, report: msg.HostReport, context: Context) -> list[ev.Event]:
    """Return the events that follow from one report of a host.

    The result is empty if the report is a duplicate, is from an earlier run of the agent, or
    changes nothing. A new journal or epoch is always recorded, even if the report changes nothing
    else. A non-empty result ends with `HostReportsRecorded`. After a pool restore, only an
    inventory counts until the host is confirmed.

    Raises:
        UnknownHost: the host is not in the pool.
    """
    host = pool.host_of_uuid(report.host)
    if host is None:
        raise UnknownHost(report.host)
    if report.journal in host.past_journals:
        return []
    if report.journal == host.journal and report.sequence <= host.report_sequence:
        return []
    agent_started: list[ev.Event] = []
    if (report.journal, report.epoch) != (host.journal, host.epoch):
        if report.journal == host.journal and report.epoch < host.epoch:
            return []
        agent_started = [
            ev.HostAgentStarted(host=host.ref, journal=report.journal, epoch=report.epoch)
        ]
    is_unconfirmed = host.ref in pool.unconfirmed_hosts
    decide = decide_host_confirmation if is_unconfirmed else _decide_body
    decided = decide(pool, host.ref, report.body, context)
    acknowledged = ev.HostReportsRecorded(
        host=host.ref, journal=report.journal, sequence=report.sequence
    )
    # A report that changes nothing is not logged.
    return [*agent_started, *decided, acknowledged] if agent_started or decided else []


def _decide_body(  # noqa: PLR0911 - one return per case
    pool: Pool, host: HostRef, body: msg.ReportBody, context: Context
) -> list[ev.Event]:
    match body:
        case msg.CommandSucceeded() | msg.CommandFailed():
            ended = _decide_result(pool, host, body, context)
            return [*ended, *restarts_of_lost_guests(pool, ended, is_inventory=False)]
        case msg.CommandProgressed():
            return _decide_progress(pool, host, body, context)
        case msg.DomainChanged():
            changed = reconcile_change(pool, host, body, context)
            changed += decide_restart_after_stop(pool, body, changed)
            return [*changed, *restarts_of_lost_guests(pool, changed, is_inventory=False)]
        case msg.GuestChanged() | msg.EfiVariablesChanged() | msg.StorageStalled():
            return decide_guest_report(pool, host, body, context)
        case msg.RtcOffsetSeen():
            return decide_rtc_offset(pool, host, body)
        case msg.GuestsThawed():
            return decide_thaw_alert(pool, host, body, context)
        case msg.CleanupChanged():
            return decide_cleanup_alert(pool, host, body, context)
        case msg.DirectoryUsage():
            return decide_usage(pool, host, body)
        case msg.SpaceExhausted():
            return decide_space_exhausted(pool, host, body)
        case msg.MachineStopping():
            return decide_system_shutdown(pool, host, context)
        case msg.FreeMemoryChanged() | msg.HostInventory():
            return decide_host_report(pool, host, body, context)
    assert_never(body)


def _decide_result(
    pool: Pool, host: HostRef, result: msg.CommandSucceeded | msg.CommandFailed, context: Context
) -> list[ev.Event]:
    """Return the events that advance or end an operation after a command's result.

    A result that does not match the operation's current step is ignored. A result without an
    operation can fail a client-managed task, or conclude the removal of a stale domain. An internal
    error in handling the result fails the operation. A command that the host has discarded fails
    only if sending it again would not help.
    """
    current = pool.term, pool.hosts[host].lost_count
    if isinstance(result, msg.CommandFailed) and result.discarded not in {None, current}:
        return []
    if TaskRef(result.task) not in pool.operations:
        return _fail_client_task(pool, result) or _decide_removal_result(pool, host, result)
    operation = _matching_operation(pool, host, result)
    if operation is None:
        return []
    subject = f"{operation_label(pool, operation)}, which its host has executed"

    def end() -> list[ev.Event]:
        events = KINDS[operation.object_class].on_result(pool, operation, result, context)
        return [*events, *record_after_command(pool, host, result.observation, events, context)]

    return contain_errors(
        pool, subject, end, partial(_end_after_internal_error, pool, operation, result, subject)
    )


def _end_after_internal_error(
    pool: Pool,
    operation: HostOperationRecord,
    result: msg.CommandSucceeded | msg.CommandFailed,
    subject: str,
) -> list[ev.Event]:
    """Return the events that fail an operation whose result raised an internal error.

    For a VM operation, the VM's state is taken from the domain that the host observed.
    """
    failed, vm = fail_with_internal_error(operation.task, subject), pool.vms.get(operation.vm)
    if not isinstance(operation, Operation) or vm is None:
        return failed
    is_begun = isinstance(result, msg.CommandSucceeded) or result.was_started
    effect = events_after_failure(operation, vm, result.observation) if is_begun else []
    is_gone = is_halted(vm, effect)
    released = release_waiting(pool, operation, vm, operation.host, is_gone=is_gone)
    return [*effect, *failed, *released]


def decide_unsendable_command(
    pool: Pool, host: HostRef, command: msg.HostCommand, error: XenApiError, context: Context
) -> list[ev.Event]:
    """Return the events for a command that cannot be sent, as if its host had rejected it."""
    refused = struct_from(
        msg.CommandFailed,
        command,
        code=error.wire_code,
        parameters=error.parameters,
        was_started=False,
    )
    return _decide_result(pool, host, refused, context)


def _matching_operation(
    pool: Pool,
    host: HostRef,
    report: msg.CommandSucceeded | msg.CommandFailed | msg.CommandProgressed,
) -> HostOperationRecord | None:
    """Return the operation whose current step this report belongs to, or None."""
    operation = pool.operations.get(TaskRef(report.task))
    if not isinstance(operation, HostOperationRecord):
        return None
    is_match = (operation.host, operation.command_id) == (host, report.command_id)
    return operation if is_match else None


def _decide_progress(
    pool: Pool, host: HostRef, body: msg.CommandProgressed, context: Context
) -> list[ev.Event]:
    operation = _matching_operation(pool, host, body)
    if isinstance(operation, Operation) and operation.kind in MIGRATION_OPERATIONS:
        return decide_migration_progress(pool, operation, body, context.now)
    if operation is None:
        return []
    task = pool.tasks[operation.task]
    progress = min(body.progress, 1.0) if body.progress > task.progress else task.progress
    if not is_worth_recording(task, progress, context.now):
        return []
    done_bytes = done_bytes_of(pool, operation, body)
    return [ev.OperationProgressed(task=task.ref, progress=progress, done_bytes=done_bytes)]


def stale_command_id(stale: StaleDomain) -> str:
    """Return the ID of a stale domain's removal command, which is new for each detection."""
    return f"drop/{stale.found}/{stale.vm_uuid}/{stale.incarnation}"


def _fail_client_task(
    pool: Pool, result: msg.CommandSucceeded | msg.CommandFailed
) -> list[ev.Event]:
    """Return the event that fails a client-managed task after a host has reported a failure.

    The client passed the task directly to the host, so the leader has no operation for it.
    """
    task = pool.tasks.get(TaskRef(result.task))
    if task is None or task.is_finished or not task.is_client_managed:
        return []
    if isinstance(result, msg.CommandSucceeded):
        return []  # The leader sent no such command.
    return [ev.TaskFailed(task=task.ref, error_info=(result.code, *result.parameters))]


def _decide_removal_result(
    pool: Pool, host: HostRef, result: msg.CommandSucceeded | msg.CommandFailed
) -> list[ev.Event]:
    """Return the event for the result of a stale domain's removal, if this is one."""
    stale = pool.stale_domains.get(stale_key(host, result.vm_uuid, result.incarnation))
    if stale is None or result.command_id != stale_command_id(stale):
        return []
    uuid, number = stale.vm_uuid, stale.incarnation
    if isinstance(result, msg.CommandFailed):
        error = (result.code, *result.parameters)
        return [
            ev.StaleDomainRemovalFailed(
                host=host, vm_uuid=uuid, incarnation=number, error_info=error
            )
        ]
    return [ev.StaleDomainRemoved(host=host, vm_uuid=uuid, incarnation=number)]
