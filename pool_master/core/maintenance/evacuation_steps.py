"""Drives evacuations: starts the next migrations or shutdowns, and ends the task.

An evacuation consists of many operations, can take hours, and must survive a leader change. The
leader therefore calls `decide_evacuations` repeatedly, and each call derives the next steps from
the pool state.

Rules:
- At most `batch_size` migrations run concurrently.
- Local disks move only if the evacuation was accepted with `moved_disks`, in at most COPIES_MAX
  concurrent copies. The guests come first, and then the other objects in the host's local SRs.
  The last step of emptying these SRs ejects their ISOs from the VMs that had nothing to move.
- The evacuation continues until the host is empty or declared dead, or the task is cancelled. A
  guest that cannot migrate does not block the others. The evacuation waits for it, and the task's
  description names the guest and the reason.
- A failed migration is retried with other destinations, first immediately and then with exponential
  backoff.
- After a cancellation no new migration starts, and those in flight complete.
- Before a host reboots or shuts down, its guests may be suspended or shut down instead of migrated.
  They stop in reverse start order across all such hosts, with `shutdown_delay` before the next
  `order`. These waits are limited (rules/scheduling/wait_limits.py). The host gets its command
  after the last guest has stopped.
- An evacuation is forced if the host's operating system is shutting down. It then shuts down each
  guest that cannot migrate or be suspended, or has repeatedly failed to, instead of waiting for it.
- An internal error in the migration or shutdown of one guest does not affect the others.

Safety: all progress is in the event log, as the evacuation's record and the subtasks of its task. A
new leader therefore continues exactly where its predecessor stopped.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import cached_property, partial
from itertools import chain, groupby
from operator import itemgetter
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.maintenance.evacuation_plan import (
    FORCED_ATTEMPTS_MAX,
    EvacuationPlan,
    guests_to_evacuate,
    has_exhausted_attempts,
    is_occupied,
    plan_evacuation,
    plan_stored_objects,
)
from pool_master.core.maintenance.local_disks import (
    DiskCopy,
    accept_copy,
    describe_object,
    drives_with_local_isos,
    stored_objects,
)
from pool_master.core.maintenance.power_operation import accept_stop_after_evacuation
from pool_master.core.migration.acceptance import accept_migration
from pool_master.core.rules.allowed.vm_operations import operation_error
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.internal_errors import (
    contain_errors,
    fail_with_internal_error,
    isolate,
    step_of_vm,
)
from pool_master.core.rules.networks.migration_network import NETWORK
from pool_master.core.rules.scheduling.dependencies import StartOrder, start_order
from pool_master.core.rules.scheduling.wait_limits import (
    TOTAL_WAIT_MAX,
    has_recent_operation,
    shutdown_delay,
)
from pool_master.core.rules.storage.disks import attach_error, destination_vdis
from pool_master.core.state.derived import Index
from pool_master.core.state.evacuation import Evacuation, EvacuationMethod, MovedDisks
from pool_master.core.state.move import Move
from pool_master.core.state.pool import Pool, StaleDomain
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.shutdown import unpause_and_shut_down
from pool_master.core.vm.suspend import suspend
from shared.process.backoff import backoff_delay_s
from shared.xenapi.enums import VmOperation
from shared.xenapi.errors import (
    HostOffline,
    InternalError,
    OperationNotAllowed,
    OtherOperationInProgress,
    TaskCancelled,
    XenApiError,
)
from shared.xenapi.refs import NULL_HOST, HostRef, TaskRef, VdiRef, VmRef

# After this many failed attempts for a guest, the delay starts at BACKOFF_INITIAL_S and doubles up
# to BACKOFF_MAX_S.
ATTEMPTS_WITHOUT_BACKOFF: Final = 3
BACKOFF_INITIAL_S: Final = 15.0
BACKOFF_MAX_S: Final = 120.0
# Half of the agent's default `evacuation_timeout_s`, so that the last guests still have time to
# shut down.
FORCED_WAIT_MAX: Final = timedelta(minutes=5)
# Copies share the source's disks and network, so more of them would not finish sooner.
COPIES_MAX: Final = 2
# One decision examines at most this many of the objects that an evacuation has yet to copy.
STORED_CHECKS_MAX: Final = 20
# One decision ejects at most this many CDs of one host's library.
EJECTIONS_MAX: Final = 100
# The maximum number of VMs that the task's description lists.
VMS_LISTED_MAX: Final = 5
# A plan checks each guest against each host. One decision plans a further evacuation only within
# this number of checks, which take about 50 microseconds each.
CHECKS_PER_DECISION_MAX: Final = 4_000
# A decision with this many events leaves the remaining evacuations to the next one.
EVENTS_MAX: Final = 600

_STALE_DOMAINS_BY_VM: Final = Index[StaleDomain]("stale_domains", lambda x: x.vm_uuid)


class _Plans:
    """The evacuation plans for a draft's pool. Each is cached until the draft gets another event.

    Every evacuation that stops guests needs the plans of all forced evacuations.
    """

    def __init__(self, draft: Draft) -> None:
        self._draft, self._event_count = draft, len(draft.recorded)
        self._plans: dict[TaskRef, EvacuationPlan] = {}
        self._errors: dict[TaskRef, dict[VmRef, XenApiError]] = {}

    def of(self, evacuation: Evacuation) -> EvacuationPlan:
        """Return the evacuation's current plan."""
        if self._event_count != len(self._draft.recorded):
            self._event_count, self._plans = len(self._draft.recorded), {}
        if evacuation.task not in self._plans:
            self._plans[evacuation.task] = plan_evacuation(
                self._draft.pool,
                evacuation.host,
                evacuation.migration_failures,
                is_forced=evacuation.is_forced,
                network=evacuation.network,
                moved_disks=MovedDisks.NONE
                if _is_late(self._draft, evacuation)
                else evacuation.moved_disks,
            )
            self._errors[evacuation.task] = self._plans[evacuation.task].errors
        return self._plans[evacuation.task]

    @cached_property
    def blocking_order(self) -> StartOrder | None:
        """The result of `_blocking_order`. The stops that a decision begins do not change it."""
        return _blocking_order(self._draft, self)

    def latest_errors(self, evacuation: Evacuation) -> dict[VmRef, XenApiError]:
        """Return the errors of the evacuation's last plan, even if migrations have begun since."""
        known = self._errors.get(evacuation.task)
        return self.of(evacuation).errors if known is None else known


def decide_evacuations(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that advance the evacuations in flight, or some of them in a large pool.

    An internal error fails only the task of the affected evacuation.
    """
    evacuations = pool.in_flight(Evacuation)
    if not evacuations:
        return []
    draft = Draft(pool, context)
    plans = _Plans(draft)
    for task, evacuation in _within_budget(pool, evacuations, context).items():
        if len(draft.recorded) >= EVENTS_MAX:
            break
        host = pool.hosts.get(evacuation.host)
        subject = f"evacuation of {host.name_label if host else evacuation.host}"
        failed = partial(fail_with_internal_error, task, subject)
        advance = partial(advance_evacuation, draft, task, plans=plans)
        draft.add(*contain_errors(draft.pool, subject, advance, failed))
    return draft.events


def _within_budget(
    pool: Pool, evacuations: Mapping[TaskRef, Evacuation], context: Context
) -> dict[TaskRef, Evacuation]:
    """Return the evacuations that this decision advances, in their order.

    Those that can start a migration are preferred. The choice among them is random, so that a
    blocked evacuation does not starve the others. The first one may exceed the budget.
    """
    tasks = list(evacuations)
    first = int(len(tasks) * context.chance_at_this_time)
    rotated = [evacuations[task] for task in (*tasks[first:], *tasks[:first])]
    chosen, spent = set[TaskRef](), 0
    for each in sorted(rotated, key=lambda x: len(x.moves) >= x.batch_size):
        is_planned = each.by is EvacuationMethod.MIGRATE and not each.is_cancelling
        checks = len(guests_to_evacuate(pool, each.host)) * len(pool.hosts) if is_planned else 0
        if not (spent and checks) or spent + checks <= CHECKS_PER_DECISION_MAX:
            chosen.add(each.task)
            spent += checks
    return {task: each for task, each in evacuations.items() if task in chosen}


def advance_evacuation(draft: Draft, task: TaskRef, *, plans: _Plans | None = None) -> None:
    """Add the evacuation's next steps, its progress and, if due, its end to the draft.

    The task succeeds when the host is empty, unless the host must still reboot or shut down. It
    fails if the host is declared dead or reboots early, or after a cancellation. It never ends
    while a subtask is in flight.
    """
    evacuation, plans = draft.pool.in_flight(Evacuation)[task], plans or _Plans(draft)
    is_live = not draft.pool.is_lost(evacuation.host)
    has_booted = evacuation.then is not None and _has_booted(draft.pool, evacuation)
    stored, refusals = _stored_objects(draft.pool, evacuation), dict[str, XenApiError]()
    if is_live and not (evacuation.is_cancelling or has_booted):
        if _is_late(draft, evacuation):
            draft.add(*_cancel_disk_moves(draft.pool, evacuation))
        if evacuation.by is EvacuationMethod.MIGRATE:
            _begin_migrations(draft, evacuation, plans)
            if evacuation.moved_disks is not MovedDisks.NONE:
                refusals = _begin_copies(draft, task, plans, stored)
        if evacuation.by is not EvacuationMethod.MIGRATE or evacuation.is_forced:
            _begin_stops(draft, evacuation, plans)
    evacuation = draft.pool.in_flight(Evacuation)[task]
    _record_progress(draft, evacuation, plans, stored, refusals)
    if evacuation.moves or evacuation.copies:
        return
    if not is_live:
        _fail(draft, task, HostOffline(evacuation.host))
    elif has_booted:
        _fail(
            draft, task, OperationNotAllowed("the host rebooted before its evacuation was complete")
        )
    elif not (stored or is_occupied(draft.pool, evacuation.host)):
        if _eject_local_isos(draft, evacuation):
            _finish(draft, evacuation)
    elif evacuation.is_cancelling:
        _fail(draft, task, TaskCancelled(task))


def _is_late(draft: Draft, evacuation: Evacuation) -> bool:
    """Return whether the machine shuts down, and has no time left to copy disks."""
    deadline = draft.pool.tasks[evacuation.task].created + FORCED_WAIT_MAX
    return evacuation.is_forced and draft.context.now >= deadline


def _cancel_disk_moves(pool: Pool, evacuation: Evacuation) -> Iterator[ev.Event]:
    """Yield the events that cancel the moves of the guests' disks, including those of users."""
    for ref in pool.residents_of(evacuation.host):
        for task in pool.vms[ref].current_operations:
            running = pool.operations.get(task)
            has_disks = isinstance(running, Operation) and destination_vdis(running)
            if (has_disks or isinstance(running, Move)) and pool.tasks[task].is_cancellable:
                yield ev.CancelRequested(task=task)


def _stored_objects(pool: Pool, evacuation: Evacuation) -> list[str]:
    """Return the VMs and VDIs that the evacuation has yet to move, other than the host's guests."""
    return stored_objects(pool, evacuation.host) if _is_emptying(evacuation) else []


def _is_emptying(evacuation: Evacuation) -> bool:
    is_migrating = evacuation.by is EvacuationMethod.MIGRATE and not evacuation.is_forced
    return is_migrating and evacuation.moved_disks is MovedDisks.ALL


def _eject_local_isos(draft: Draft, evacuation: Evacuation) -> bool:
    """Eject the ISOs that still tie VMs to an emptied host, and return whether none is left."""
    drives = drives_with_local_isos(draft.pool, evacuation.host) if _is_emptying(evacuation) else []
    draft.add(*(sev.VbdEjected(vbd=drive.ref) for drive in drives[:EJECTIONS_MAX]))
    return len(drives) <= EJECTIONS_MAX


def _has_booted(pool: Pool, evacuation: Evacuation) -> bool:
    host = pool.hosts.get(evacuation.host)
    return host is not None and host.boot_id != evacuation.boot_id


def _finish(draft: Draft, evacuation: Evacuation) -> None:
    """End the evacuation of an empty host, or start the host's reboot or shutdown.

    In the second case, the host's response ends both tasks. Nothing is added in that case while the
    host has an operation in flight.
    """
    if evacuation.then is None:
        draft.add(ev.TaskSucceeded(task=evacuation.task))
    elif not draft.pool.operations_on(evacuation.host):
        host = draft.pool.hosts[evacuation.host]
        draft.add(accept_stop_after_evacuation(host, evacuation.then, draft.context))


def _guests_to_stop(pool: Pool, evacuation: Evacuation, plans: _Plans) -> list[Vm]:
    """Return the guests that the evacuation suspends or shuts down instead of migrating them."""
    if evacuation.by is not EvacuationMethod.MIGRATE:
        return guests_to_evacuate(pool, evacuation.host)
    return [pool.vms[ref] for ref in plans.of(evacuation).errors] if evacuation.is_forced else []


def _begin_stops(draft: Draft, evacuation: Evacuation, plans: _Plans) -> None:
    """Suspend or shut down the guests that are next in reverse start order.

    A guest that cannot be stopped now is retried later. Neither such a guest nor one whose
    operation takes too long delays the following guests. The order spans all evacuations that stop
    guests, but only this evacuation's events are added to the draft. After TOTAL_WAIT_MAX, the
    order no longer delays any guest. The limit of a forced evacuation is FORCED_WAIT_MAX.
    """
    pool, context = draft.pool, draft.context
    if all(_is_busy(pool, vm) for vm in _guests_to_stop(pool, evacuation, plans)):
        return
    wait_max = FORCED_WAIT_MAX if evacuation.is_forced else TOTAL_WAIT_MAX
    is_overdue = context.now >= pool.tasks[evacuation.task].created + wait_max
    blocking = None if is_overdue else plans.blocking_order
    order_of = partial(start_order, pool)
    last_first = sorted(_guests_to_stop(pool, evacuation, plans), key=order_of, reverse=True)
    for order, group in groupby(last_first, key=order_of):
        if blocking is not None and blocking > order:
            return
        for vm in group:
            events = _stop_if_due(draft, evacuation, vm)
            draft.add(*events)
            if events and not is_overdue:
                blocking = order


def _blocking_order(draft: Draft, plans: _Plans) -> StartOrder | None:
    """Return the start order for which the guests with an earlier one must wait, or None.

    It is the latest order of a guest of any evacuation that is stopping or can stop now, or whose
    `shutdown_delay` has not passed.
    """
    pool, now = draft.pool, draft.context.now
    guests = [
        (start_order(pool, vm), vm, each)
        for each in pool.in_flight(Evacuation).values()
        for vm in _guests_to_stop(pool, each, plans)
    ]
    delaying = _last_delaying_order(pool, draft.context)
    for order, vm, evacuation in sorted(guests, key=itemgetter(0), reverse=True):
        if delaying is not None and delaying >= order:
            break
        if has_recent_operation(pool, vm, now) or _stop_if_due(draft, evacuation, vm):
            return order
    return delaying


def _stop_if_due(draft: Draft, evacuation: Evacuation, vm: Vm) -> list[ev.Event]:
    """Return the events that stop a guest, or none if it is busy, in backoff or cannot stop."""
    if _is_busy(draft.pool, vm) or _is_backing_off(evacuation, vm.ref, draft.context):
        return []
    stop = partial(_stop_if_possible, draft.pool, evacuation, vm, draft.context)
    return isolate(draft, step_of_vm("shutdown", vm), stop, list[ev.Event]())


def _stop_if_possible(
    pool: Pool, evacuation: Evacuation, vm: Vm, context: Context
) -> list[ev.Event]:
    try:
        return stop_guest(pool, evacuation, vm, context)
    except XenApiError:
        return []


def _last_delaying_order(pool: Pool, context: Context) -> StartOrder | None:
    """Return the latest start order of an evacuated VM whose `shutdown_delay` has not passed.

    Only VMs that were shut down or suspended count. The result is None if there is no such VM.
    """
    orders = (
        start_order(pool, pool.vms[ref])
        for host in pool.hosts.values()
        for ref, away in host.evacuated.items()
        if away.destination == NULL_HOST and ref in pool.vms
        if context.now < away.left_at + shutdown_delay(pool.vms[ref])
    )
    return max(orders, default=None)


def stop_guest(pool: Pool, evacuation: Evacuation, vm: Vm, context: Context) -> list[ev.Event]:
    """Return the events that suspend or shut down a guest, as a subtask of the evacuation.

    Raises:
        XenApiError: the VM does not allow the operation now.
    """
    stop, label = (
        (suspend, "VM.suspend")
        if _should_suspend(pool, evacuation, vm, context)
        else (unpause_and_shut_down, "VM.shutdown")
    )
    subtask_context = replace(context, command_id=f"{context.command_id}/{vm.uuid}", label=label)
    return [
        with_changes(event, subtask_of=evacuation.task)
        if isinstance(event, ev.OperationAccepted)
        else event
        for event in stop(pool, subtask_context, vm)
    ]


def _should_suspend(pool: Pool, evacuation: Evacuation, vm: Vm, context: Context) -> bool:
    """Return whether a guest that must stop is suspended instead of shut down."""
    if evacuation.by is not EvacuationMethod.SUSPEND:
        return False
    if not evacuation.is_forced:
        return True
    try:
        suspend(pool, context, vm)
    except XenApiError as error:
        return isinstance(error, OtherOperationInProgress)
    return not has_exhausted_attempts(vm, evacuation.migration_failures)


def _begin_migrations(draft: Draft, evacuation: Evacuation, plans: _Plans) -> None:
    """Add the next migrations to the draft, up to the evacuation's batch size.

    Guests that are busy, in backoff or without a destination are skipped.
    """
    operations = draft.pool.in_flight(Operation)
    migrating = sum(operations[task].kind is VmOperation.POOL_MIGRATE for task in evacuation.moves)
    failures, free_slots = evacuation.migration_failures, evacuation.batch_size - migrating
    plan = plans.of(evacuation)
    # Retry failed migrations last, because their cause may be gone by then.
    for ref in sorted(
        (x for x in plan.destinations if x not in plan.copies), key=failures.__contains__
    ):
        if free_slots <= 0:
            return
        vm, destination = draft.pool.vms[ref], plan.destinations[ref]
        is_busy = _is_busy(draft.pool, vm) or attach_error(draft.pool, vm) is not None
        if is_busy or _is_backing_off(evacuation, ref, draft.context):
            continue
        move = partial(_accept_migration_subtask, draft, vm, destination, evacuation)
        if accepted := isolate(draft, step_of_vm("migration", vm), move, None):
            draft.add(accepted)
            free_slots -= 1


def _begin_copies(
    draft: Draft, task: TaskRef, plans: _Plans, stored: list[str]
) -> dict[str, XenApiError]:
    """Add the next moves with disks to the draft, and return the obstacles that were found."""
    pool, evacuation = draft.pool, draft.pool.in_flight(Evacuation)[task]
    free_slots = min(COPIES_MAX, evacuation.batch_size) - len(evacuation.copies)
    if free_slots <= 0:
        return {}
    plan, failures = plans.of(evacuation), evacuation.migration_failures
    is_due = partial(_is_copy_due, pool, evacuation, draft.context)
    guests = sorted(filter(is_due, plan.copies), key=failures.__contains__)
    others = draft.context.sample([*filter(is_due, stored)], STORED_CHECKS_MAX)
    refusals: dict[str, XenApiError] = {}
    for ref, copy in chain(
        ((ref, plan.copies[ref]) for ref in guests),
        plan_stored_objects(pool, evacuation.host, plan, others, failures),
    ):
        if isinstance(copy, XenApiError):
            refusals[ref] = copy
            continue
        begin = partial(_begin_copy, draft, evacuation, copy)
        subject = f"move of {describe_object(pool, ref)}"
        fallback: XenApiError | None = InternalError(subject)
        if error := isolate(draft, subject, begin, fallback):
            refusals[ref] = error
        elif (free_slots := free_slots - 1) == 0:
            break
    return refusals


def _is_copy_due(pool: Pool, evacuation: Evacuation, context: Context, ref: str) -> bool:
    vm = pool.vms.get(VmRef(ref))
    is_busy = _is_busy(pool, vm) if vm else bool(pool.vdis[VdiRef(ref)].current_operations)
    is_running = any(copy.ref == ref for copy in evacuation.copies.values())
    return not (is_busy or is_running or _is_backing_off(evacuation, ref, context))


def _begin_copy(draft: Draft, evacuation: Evacuation, copy: DiskCopy) -> XenApiError | None:
    """Add a copy to the draft as a subtask of the evacuation, or return why it is refused."""
    context = replace(draft.context, command_id=f"{draft.context.command_id}/{copy.ref}")
    try:
        events = accept_copy(draft.pool, context, copy, evacuation.network)
    except XenApiError as error:
        return error
    started = ev.EvacuationCopyStarted(
        task=evacuation.task, subtask=context.task, ref=copy.ref, destination=copy.host
    )
    draft.add(*events, started)
    return None


def _accept_migration_subtask(
    draft: Draft, vm: Vm, destination: HostRef, evacuation: Evacuation
) -> ev.OperationAccepted:
    context = draft.context
    subtask_context = replace(
        context, command_id=f"{context.command_id}/{vm.uuid}", label="VM.pool_migrate"
    )
    options = {NETWORK: evacuation.network} if evacuation.network else {}
    accepted = accept_migration(draft.pool, vm, destination, subtask_context, options=options)
    return with_changes(accepted, subtask_of=evacuation.task)


def _is_busy(pool: Pool, vm: Vm) -> bool:
    """Return whether the VM has an operation in flight or a stale domain to be removed.

    Stale domains on hosts that were declared dead do not count.
    """
    stale = _STALE_DOMAINS_BY_VM.find(pool, vm.uuid)
    return bool(vm.current_operations) or any(not pool.is_lost(each.host) for each in stale)


def _is_backing_off(evacuation: Evacuation, ref: str, context: Context) -> bool:
    failures = evacuation.migration_failures.get(ref)
    # The shutdown that follows the last attempt of a forced evacuation must not be delayed.
    immediate = ATTEMPTS_WITHOUT_BACKOFF + (FORCED_ATTEMPTS_MAX if evacuation.is_forced else 0)
    if failures is None or failures.attempts < immediate:
        return False
    delay_s = backoff_delay_s(
        failures.attempts - immediate, initial_s=BACKOFF_INITIAL_S, max_s=BACKOFF_MAX_S
    )
    return context.now < failures.failed_at + timedelta(seconds=delay_s)


def _record_progress(
    draft: Draft,
    evacuation: Evacuation,
    plans: _Plans,
    stored: list[str],
    refusals: Mapping[str, XenApiError],
) -> None:
    """Update the task's progress and its description of the blocked guests.

    The progress is the fraction of the original guests, and of the `stored` objects, that have
    left the host. `refusals` are the obstacles of copies.
    """
    pool = draft.pool
    remaining = {
        ref
        for ref in pool.residents_of(evacuation.host)
        if _is_still_on_host(pool, ref, evacuation)
    }
    evacuated_count = sum(ref not in remaining for ref in evacuation.guests)
    total = len(evacuation.guests) + evacuation.copied + len(stored)
    progress = (evacuated_count + evacuation.copied) / total if total else 0.0
    blocked = (
        []
        if evacuation.is_cancelling
        else [
            *_describe_blocked_guests(pool, evacuation, plans, refusals),
            *_describe_blocked_objects(pool, evacuation, stored, refusals),
        ]
    )
    task = pool.tasks[evacuation.task]
    remark = f"waiting for {join_truncated(blocked, VMS_LISTED_MAX)}" if blocked else ""
    if (task.progress, task.name_description) != (progress, remark):
        new_remark = None if task.name_description == remark else remark
        draft.add(ev.OperationProgressed(task=task.ref, progress=progress, remark=new_remark))


def _is_still_on_host(pool: Pool, ref: VmRef, evacuation: Evacuation) -> bool:
    """Return whether the VM resides on the evacuated host, or on no host yet.

    `ref` is a VM that runs on that host or has a reservation there.
    """
    return pool.vms[ref].resident_on in {evacuation.host, NULL_HOST}


def _describe_blocked_guests(
    pool: Pool, evacuation: Evacuation, plans: _Plans, refusals: Mapping[str, XenApiError]
) -> list[str]:
    """Return the name of each guest that cannot leave now, with the reason."""
    copying = {copy.ref for copy in evacuation.copies.values()}
    guests = [vm for vm in guests_to_evacuate(pool, evacuation.host) if vm.ref not in copying]
    errors = _obstacles(pool, evacuation, plans) if guests else {}
    blocked = []
    for vm in guests:
        failures = evacuation.migration_failures.get(vm.ref)
        if vm.current_operations and not set(vm.current_operations) <= set(evacuation.moves):
            reason = f"its {next(iter(vm.current_operations.values()))} is in progress"
        elif error := errors.get(vm.ref) or refusals.get(vm.ref):
            reason = summarize_error(error.description)
        elif failures is not None and failures.attempts >= ATTEMPTS_WITHOUT_BACKOFF:
            is_stopping = VmOperation.SHUTDOWN in vm.current_operations.values()
            next_step = "shutting down" if is_stopping else "retrying"
            reason = f"{summarize_error(failures.error_info)}; {next_step}"
        else:
            continue
        blocked.append(f"{vm.config.name_label} ({reason})")
    return blocked


def _describe_blocked_objects(
    pool: Pool, evacuation: Evacuation, stored: list[str], refusals: Mapping[str, XenApiError]
) -> Iterator[str]:
    """Yield the name of each stored object that is refused or keeps failing, with the reason."""
    for ref in stored:
        failures = evacuation.migration_failures.get(ref)
        if error := refusals.get(ref):
            yield f"{describe_object(pool, ref)} ({summarize_error(error.description)})"
        elif failures is not None and failures.attempts >= ATTEMPTS_WITHOUT_BACKOFF:
            yield f"{describe_object(pool, ref)} ({summarize_error(failures.error_info)}; retrying)"


def _obstacles(pool: Pool, evacuation: Evacuation, plans: _Plans) -> dict[VmRef, XenApiError]:
    """Return why guests cannot migrate or, in a forced evacuation, cannot even be shut down."""
    if not evacuation.is_forced:
        return plans.latest_errors(evacuation) if evacuation.by is EvacuationMethod.MIGRATE else {}
    idle = (vm for vm in _guests_to_stop(pool, evacuation, plans) if not vm.current_operations)
    return {vm.ref: error for vm in idle if (error := operation_error(vm, VmOperation.SHUTDOWN))}


def summarize_error(error_info: Sequence[str]) -> str:
    """Return the error code, followed by the last parameter if that contains a space."""
    return ": ".join((error_info[0], *(x for x in error_info[-1:] if " " in x)))


def _fail(draft: Draft, task: TaskRef, error: XenApiError) -> None:
    draft.add(ev.TaskFailed(task=task, error_info=tuple(error.description)))
