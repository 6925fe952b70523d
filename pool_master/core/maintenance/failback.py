"""Returns evacuated guests to their host when it is enabled again after maintenance.

The host's record lists the guests that left it (`Host.evacuated`). Within a return window of one
hour, each is migrated back, started or resumed, depending on its power state. The window allows for
temporary obstacles, such as storage that becomes available later than the host.

Rules:

- A VM that a user has migrated, started or stopped in the meantime is left alone. A paused VM does
  not return while it is paused.
- A return restores the earlier state, so it need not preserve the failover plan. A start or resume
  must leave enough memory for protected VMs that are waiting for a restart.
- Guests wait for an unresponsive host to recover, except in the last minutes of the window.
- VMs that were shut down or suspended start in their `order`, and after the VMs that they need
  respond, as in recovery/restarts.py. A VM that cannot start does not delay others. In the last
  minutes of the window the order is ignored.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from itertools import groupby
from typing import Final

from pool_master.core.apply.host import RETURN_WINDOW_US
from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.overcommit import guard_pending_restarts
from pool_master.core.ha.planner import layout_of
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.migration.acceptance import accept_migration, check_destination
from pool_master.core.rules.capacity.impairments import usage_of
from pool_master.core.rules.host_conditions import is_stalled
from pool_master.core.rules.internal_errors import VmStep, isolate, step_of_vm
from pool_master.core.rules.scheduling.dependencies import (
    DependencyWait,
    StartOrder,
    dependency_wait,
    start_order,
)
from pool_master.core.rules.scheduling.wait_limits import has_recent_operation, start_delay
from pool_master.core.state.derived import vms_where
from pool_master.core.state.evacuation import EvacuatedGuest
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.vm.boot import accept_start_on
from pool_master.core.vm.metadata_cache import with_metadata_cache, without_metadata_cache
from pool_master.core.vm.suspend import accept_resume_on
from shared.xenapi.enums import PowerState, VmOperation
from shared.xenapi.errors import HaOperationWouldBreakFailoverPlan, XenApiError
from shared.xenapi.refs import NULL_HOST

# The limit applies to each host.
CONCURRENT_RETURNS_MAX: Final = 10
# These keep a decision short if many hosts return together. The next decision continues.
EVENTS_MAX: Final = 100
MIGRATION_CHECKS_MAX: Final = 500
# The check of each start or resume places all protected VMs that are down.
PLACEMENTS_MAX: Final = 1_000
RETRY_DELAY_S: Final = 30.0
# In this last part of the return window, no VM waits for other VMs or an unresponsive host.
FINAL_PERIOD: Final = timedelta(minutes=10)


class _Decision(Draft):
    """A draft that limits its events, and its checks against the protected VMs that are down."""

    placements = 0

    @property
    def is_full(self) -> bool:
        """Whether the remaining VMs are left to the next decision."""
        return len(self.recorded) >= EVENTS_MAX or self.placements >= PLACEMENTS_MAX

    def count_check(self, vm: Vm) -> None:
        """Count the work of a return that was accepted, or refused because of those VMs."""
        if vm.resident_on == NULL_HOST and self.pool.record.ha_enabled:
            self.placements += len(layout_of(self.pool).unplaced)


def has_pending_returns(pool: Pool) -> bool:
    """Return whether any host is back in service and has evacuated guests to take back."""
    return any(accepts_returns(pool, host) for host in pool.hosts.values())


def accepts_returns(pool: Pool, host: Host) -> bool:
    """Return whether the host has evacuated guests to take back, and is ready for them.

    It is ready if it is enabled and reachable, and is not being evacuated.
    """
    is_in_service = bool(host.evacuated) and host.takes_work and pool.is_reachable(host.ref)
    return is_in_service and pool.evacuation_of(host.ref) is None


def decide_returns(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that migrate, start or resume evacuated guests on their hosts.

    The events also end the returns that are complete, obsolete or expired.
    """
    if not has_pending_returns(pool):
        return []
    draft = _Decision(pool, context)
    pending: list[tuple[Vm, Host]] = []
    for host in [host for host in pool.hosts.values() if accepts_returns(pool, host)]:
        if host.is_unresponsive and not _is_in_final_period(host, context):
            continue
        ended = tuple(
            vm for vm in host.evacuated if _is_return_finished(host, pool.vms.get(vm), context)
        )
        if ended:
            draft.add(ev.FailbackEnded(host=host.ref, vms=ended))
        pending += [(pool.vms[vm], host) for vm in host.evacuated if vm not in ended]
    migrated = [each for each in pending if not _was_stopped(*each)]
    _begin_returns(draft, migrated, context.sample(migrated, MIGRATION_CHECKS_MAX))
    order_key = partial(_order, pool)
    stopped = sorted(filter(lambda each: _was_stopped(*each), pending), key=order_key)
    is_blocked, delaying = False, _first_delaying_order(pool, context)
    for order, group in groupby(stopped, key=order_key):
        if draft.is_full:
            break
        is_blocked = is_blocked or (delaying is not None and delaying < order)
        due = [
            (vm, host) for vm, host in group if not is_blocked or _is_in_final_period(host, context)
        ]
        is_blocked |= _begin_starts(draft, due)
    return draft.events


def enabled_at(host: Host) -> datetime:
    """Return when the host was enabled after maintenance. Valid only if `accepts_returns`."""
    return host.failback_until - timedelta(microseconds=RETURN_WINDOW_US)


def return_error(pool: Pool, context: Context, vm: Vm, host: Host) -> XenApiError | None:
    """Return the error that currently prevents the VM's return to the host, or None.

    The result is None for a paused VM, although it does not return while it is paused.
    """
    try:
        _RETURN_METHODS[vm.power_state](pool, context, vm, host)
    except XenApiError as error:
        return error
    return None


def _is_in_final_period(host: Host, context: Context) -> bool:
    return context.now + FINAL_PERIOD > host.failback_until


def _step_name(vm: Vm) -> VmStep:
    return step_of_vm("return", vm)


def _begin_starts(draft: _Decision, group: list[tuple[Vm, Host]]) -> bool:
    """Add to the draft the starts and resumes of evacuated VMs whose dependencies are ready.

    `group` holds (VM, host to return to) for one group of the start order.

    Returns:
        Whether later groups must wait, because a start is in progress or a dependency is running
        but not ready yet.
    """
    waits = [
        isolate(
            draft,
            _step_name(vm),
            partial(_pending_dependency, draft, vm, host),
            DependencyWait.NOTHING,
        )
        for vm, host in group
    ]
    ready = [
        each for each, wait in zip(group, waits, strict=True) if wait is DependencyWait.NOTHING
    ]
    return _begin_returns(draft, ready, ready) or DependencyWait.READINESS in waits


def _pending_dependency(draft: Draft, vm: Vm, host: Host) -> DependencyWait:
    """Return why an evacuated VM must wait for its dependencies before it starts on `host`.

    The result is NOTHING if it need not wait, if it already has an operation, or if the host's
    return window is about to expire.
    """
    if vm.current_operations:
        return DependencyWait.NOTHING
    # Starting without its dependencies is better than not starting at all.
    if _is_in_final_period(host, draft.context):
        return DependencyWait.NOTHING
    return dependency_wait(draft.pool, vm, since=enabled_at(host), now=draft.context.now)


def _begin_returns(
    draft: _Decision, pending: list[tuple[Vm, Host]], tried: list[tuple[Vm, Host]]
) -> bool:
    """Add to the draft the operations that return evacuated VMs to their hosts now.

    `pending` holds (VM, host to return to), and `tried` those of them that may begin now. Each host
    gets at most CONCURRENT_RETURNS_MAX concurrent returns. VMs that have an operation, are waiting
    for a retry or cannot return now are skipped.

    Returns:
        Whether any of these returns is in progress, including the new ones.
    """
    busy = Counter(host.ref for vm, host in pending if _is_returning(draft, vm, host))
    for each, host in tried:
        if draft.is_full:
            break
        vm = draft.pool.vms[each.ref]  # This draft may already have returned it to another host.
        if (
            not _is_due(vm, host.evacuated[vm.ref], draft.context)
            or busy[host.ref] >= CONCURRENT_RETURNS_MAX
        ):
            continue
        begin = partial(_begin_return, draft, vm, host)
        if events := isolate(draft, _step_name(vm), begin, list[ev.Event]()):
            draft.add(*events)
            busy[host.ref] += 1
    return busy.total() > 0


def _is_returning(draft: Draft, vm: Vm, host: Host) -> bool:
    """Return whether an evacuated VM's return to `host` counts as being in progress.

    A VM that was shut down or suspended counts while it has an operation younger than
    OPERATION_WAIT_MAX. Any other VM counts while it is migrating.
    """
    if _was_stopped(vm, host):
        return has_recent_operation(draft.pool, vm, draft.context.now)
    return VmOperation.POOL_MIGRATE in vm.current_operations.values()


def _was_stopped(vm: Vm, host: Host) -> bool:
    """Return whether the host's evacuation shut down or suspended the VM instead of migrating it."""
    return host.evacuated[vm.ref].destination == NULL_HOST


def _order(pool: Pool, each: tuple[Vm, Host]) -> StartOrder:
    return start_order(pool, each[0])


def _runs_with_start_delay(vm: Vm) -> bool:
    return vm.resident_on != NULL_HOST and bool(start_delay(vm))


def _first_delaying_order(pool: Pool, context: Context) -> StartOrder | None:
    """Return the earliest start order among the VMs whose `start_delay` has not passed.

    Only VMs that reside on a host count. The result is None if there is no such VM.
    """
    running = vms_where(pool, _runs_with_start_delay)
    delaying = (vm for vm in running if context.now < vm.booted_at + start_delay(vm))
    return min((start_order(pool, vm) for vm in delaying), default=None)


def _is_return_finished(host: Host, vm: Vm | None, context: Context) -> bool:
    """Return whether an evacuated VM is back on its host, or should no longer return.

    A VM no longer returns if it was destroyed (`vm` is None), if it has been moved, started,
    stopped or placed by a user since the evacuation, or if the return window has expired. The
    result is always False while the VM has an operation in flight.
    """
    if vm is None:
        return True
    if vm.current_operations:
        return False
    is_at_evacuation_target = vm.resident_on == host.evacuated[vm.ref].destination != host.ref
    is_user_placed = NULL_HOST != vm.chosen_host == vm.resident_on
    return is_user_placed or not is_at_evacuation_target or context.now > host.failback_until


def _is_due(vm: Vm, away: EvacuatedGuest, context: Context) -> bool:
    """Return whether the VM has no operation, and the delay after a failed return has passed."""
    is_waiting_to_retry = away.attempts and context.now < away.failed_at + timedelta(
        seconds=RETRY_DELAY_S
    )
    return not (vm.current_operations or is_waiting_to_retry)


def _begin_return(draft: _Decision, vm: Vm, host: Host) -> list[ev.Event]:
    """Return the events that start the VM's return, or none if it is not possible now."""
    if vm.resident_on != NULL_HOST and is_stalled(
        draft.pool, vm.resident_on, usage_of(draft.pool, vm)
    ):
        return []
    method = _RETURN_METHODS[vm.power_state]
    context = draft.context
    return_context = replace(
        context,
        command_id=f"{context.command_id}/{vm.uuid}",
        label=_step_name(vm).name,
    )
    try:
        events = method(draft.pool, return_context, vm, host)
    except HaOperationWouldBreakFailoverPlan:
        events = []
    except XenApiError:
        return []
    draft.count_check(vm)
    return events


def _migrate(pool: Pool, context: Context, vm: Vm, host: Host) -> list[ev.Event]:
    check_destination(pool, vm, host.ref)
    return [accept_migration(pool, vm, host.ref, context)]


def _start(pool: Pool, context: Context, vm: Vm, host: Host) -> list[ev.Event]:
    bare = without_metadata_cache(pool, context, vm)
    started = accept_start_on(bare, context, bare.vms[vm.ref], host)
    return with_metadata_cache(pool, context, vm, guard_pending_restarts(bare, started, context))


def _resume(pool: Pool, context: Context, vm: Vm, host: Host) -> list[ev.Event]:
    events = accept_resume_on(pool, context, vm, host, is_paused=False, force=False)
    return guard_pending_restarts(pool, events, context)


def _no_return(_pool: Pool, _context: Context, _vm: Vm, _host: Host) -> list[ev.Event]:
    return []


_RETURN_METHODS: Final[dict[PowerState, Callable[[Pool, Context, Vm, Host], list[ev.Event]]]] = {
    PowerState.RUNNING: _migrate,
    PowerState.PAUSED: _no_return,
    PowerState.HALTED: _start,
    PowerState.SUSPENDED: _resume,
}
