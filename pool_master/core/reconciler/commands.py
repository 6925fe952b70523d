"""Derives the pending commands for hosts from the pool state.

A command can be lost in transit, or with a leader that crashes after logging its operation.
Commands are therefore never stored. Any leader derives them from the operations in flight, and may
send them again at any time.

Safety:
- The same state always yields the same commands with the same IDs, under every leader. A command
  leaves no choices to the host.
- The host detects a repeated command by its ID, so resending is harmless (I6).
- If an internal error prevents deriving a command, or the command's object no longer exists, the
  host gets a `FailCommand` with the same ID. An earlier leader may have sent the real command, and
  only the host knows its outcome. In either case the task ends. New work for a host with release
  0.2.0 is replaced in the same way (rules/outdated_hosts.py).

The leader sends a command again if it is not acknowledged, after an agent's start or reconnection,
after an election, and every 10 s.
"""

from collections.abc import Iterable
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.reconciler.kinds import KINDS
from pool_master.core.reconciler.reports import decide_unsendable_command, stale_command_id
from pool_master.core.rules.hardware.vtpms import awaited_vtpm_state
from pool_master.core.rules.internal_errors import describe_exception
from pool_master.core.rules.networks.vifs import capability_error, needs_policy, vifs_of
from pool_master.core.rules.outdated_hosts import is_new_work
from pool_master.core.rules.storage.relocated import hosts_with_outdated_storage
from pool_master.core.state.pool import HostOperationRecord, Pool, StaleDomain
from pool_master.core.state.subject import ActorKind
from pool_master.core.state.task import NO_OWNER
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.disk_configs import vtpm_sr_config
from pool_master.core.storage.expected_generations import expected_generations
from shared.limits.quotas import POOL, owner_of
from shared.protocol.messages import (
    VTPM_STATE,
    AttachNic,
    CancelCommand,
    DiscardVtpm,
    FailCommand,
    ForgetDomain,
    HostAction,
    HostCommand,
    RestartDomain,
    ResumeDomain,
    StartDomain,
    image_name,
)
from shared.protocol.version import outdated_host_error
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import HostRef, TaskRef, derive

TARGET_GONE: Final = "the object of the operation no longer exists"


def plan_commands(pool: Pool, tasks: Iterable[TaskRef]) -> list[tuple[HostRef, HostCommand]]:
    """Return the commands that these tasks' operations need now, each with its host.

    An operation that is being cancelled also gets a cancel command, unless it has passed its commit
    point. A task is skipped if it has no operation that a host of the pool executes, or nothing to
    send yet. It is also skipped until its VM's TPM state has arrived after a failover.
    """
    planned: list[tuple[HostRef, HostCommand]] = []
    for task in tasks:
        operation = pool.operations.get(task)
        if not isinstance(operation, HostOperationRecord) or operation.host not in pool.hosts:
            continue
        command = _command(pool, operation)
        if command is None or _awaits_vtpm_state(pool, operation):
            continue
        planned.append((operation.host, command))
        if operation.is_cancelling and not KINDS[operation.object_class].is_past_cancel(operation):
            cancel = CancelCommand(cancelled_command_id=command.command_id)
            command_id = f"{command.command_id}/cancel"
            planned.append(
                (operation.host, with_changes(command, command_id=command_id, action=cancel))
            )
    return planned


def _awaits_vtpm_state(pool: Pool, operation: HostOperationRecord) -> bool:
    vm = pool.vms.get(operation.vm)
    return vm is not None and awaited_vtpm_state(pool, vm) is not None


def fail_awaiting_operations(
    pool: Pool, entry: StaleDomain, error: XenApiError, context: Context
) -> list[ev.Event]:
    """Return the events that fail the operations that wait for TPM state which cannot be copied.

    The VM that has left the state on the host waits too, if it has failed back there.
    """
    draft, former = Draft(pool, context), pool.vm_of_uuid(entry.vm_uuid)
    awaited = awaited_vtpm_state(pool, former) if former else None
    heirs = {entry.heir, awaited.heir if awaited and awaited.host == entry.host else entry.heir}
    for operation in pool.operations.values():
        if not isinstance(operation, HostOperationRecord) or operation.vm not in heirs:
            continue
        if _awaits_vtpm_state(pool, operation) and (command := _command(pool, operation)):
            host = operation.host
            draft.add(*decide_unsendable_command(draft.pool, host, command, error, context))
    return draft.events


def _command(pool: Pool, operation: HostOperationRecord) -> HostCommand | None:
    target = KINDS[operation.object_class].target(pool, operation)
    action = FailCommand(reason=TARGET_GONE) if target is None else _action(pool, operation)
    if action is None:
        return None
    if (host := pool.hosts[operation.host]).is_outdated and is_new_work(action):
        action = FailCommand(reason=outdated_host_error(host.name_label))
    if isinstance(action, StartDomain | RestartDomain | ResumeDomain):
        # A guest's own reboot is not placed, and its host may have lost a capability (I65).
        vifs = vifs_of(pool, operation.vm)
        if error := next(
            filter(None, (capability_error(pool, x.config, host.ref) for x in vifs)), None
        ):
            action = FailCommand(reason=error.description[-1])
    uuid, incarnation = target or (derive(operation.task, "gone"), 0)
    return HostCommand(
        command_id=operation.command_id,
        task=operation.task,
        term=pool.term,
        vm_uuid=uuid,
        incarnation=incarnation,
        host_epoch=host.lost_count,
        action=action,
        owner=_owner(pool, operation),
        generations=expected_generations(pool, operation, action),
        needs_policy=_needs_policy(pool, operation, action),
    )


def _needs_policy(pool: Pool, operation: HostOperationRecord, action: HostAction) -> bool:
    """Return whether the action creates or changes a NIC that depends on the host's policy."""
    # The NIC may just have lost its last group.
    if isinstance(action, AttachNic) and pool.security_groups:
        return True
    has_nics = isinstance(action, StartDomain | RestartDomain | ResumeDomain | AttachNic)
    return has_nics and needs_policy(pool, operation.vm)


def _owner(pool: Pool, operation: HostOperationRecord) -> str:
    """Return the owner against whose quota an operation's commands count.

    This is the task's owner, or POOL for a task of a master. A restart that a guest has caused
    originates in its host's report. It counts against that host's name, so that guests cannot delay
    the pool's own restarts.
    """
    actor = task.owner if (task := pool.tasks.get(operation.task)) else NO_OWNER
    return POOL if actor.kind is ActorKind.MASTER else owner_of(actor.name)


def _action(pool: Pool, operation: HostOperationRecord) -> HostAction | None:
    """Return the current step's action, or a `FailCommand` if deriving it raises.

    The result is None if there is nothing to send yet.
    """
    try:
        return KINDS[operation.object_class].action(pool, operation)
    except Exception as error:  # noqa: BLE001 - a bug must fail only this operation
        return FailCommand(reason=describe_exception(error))


def plan_all_commands(pool: Pool, only: HostRef | None = None) -> list[tuple[HostRef, HostCommand]]:
    """Return (host, command) for all pending commands of the hosts that may still run guests.

    The leader sends them when it takes over, and those of one host (`only`) when that returns.
    """
    tasks = (
        task
        for task, operation in pool.operations.items()
        if isinstance(operation, HostOperationRecord) and only in {None, operation.host}
    )
    planned = [*plan_commands(pool, tasks), *plan_stale_removals(pool)]
    return [(host, x) for host, x in planned if only in {None, host} and pool.may_run_guests(host)]


def plan_stale_removals(pool: Pool) -> list[tuple[HostRef, HostCommand]]:
    """Return the commands that remove stale domains, identified by VM and incarnation.

    A host that was declared dead gets these commands only after it has returned. A domain is
    skipped while its incarnation has an operation in flight. An entry with the incarnation
    VTPM_STATE gives a command that discards the VM's TPM state instead, unless it is retained.
    """
    return [
        (stale.host, _removal_command(pool, stale))
        for stale in pool.stale_domains.values()
        if pool.may_run_guests(stale.host) and not (stale.is_retained or _is_in_flight(pool, stale))
        if stale.incarnation != VTPM_STATE or stale.host not in hosts_with_outdated_storage(pool)
    ]


def _is_in_flight(pool: Pool, stale: StaleDomain) -> bool:
    """Return whether the incarnation has an operation in flight, which must end first."""
    vm = pool.vm_of_uuid(stale.vm_uuid)
    operations = [] if vm is None else pool.operations_of(vm)
    return any(each.incarnation == stale.incarnation for each in operations)


def _removal_command(pool: Pool, stale: StaleDomain) -> HostCommand:
    vm = pool.vm_of_uuid(stale.vm_uuid)
    name = image_name(stale.vm_uuid, stale.incarnation)
    # The command may arrive late. By then the guest may have run on another host, and been
    # suspended to an image with this name.
    is_image_needed = vm is not None and (
        vm.incarnation == stale.incarnation or vm.suspend_image == name
    )
    forget = ForgetDomain(keeps_image=is_image_needed)
    storage = vtpm_sr_config(pool, stale.vtpm_sr, stale.host, vtpm_uuid="")
    discard = DiscardVtpm(storage=storage, is_copy=stale.is_vtpm_copy)
    return HostCommand(
        command_id=stale_command_id(stale),
        task="",
        term=pool.term,
        vm_uuid=stale.vm_uuid,
        incarnation=stale.incarnation,
        host_epoch=pool.hosts[stale.host].lost_count,
        action=discard if stale.incarnation == VTPM_STATE else forget,
    )
