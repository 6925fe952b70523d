"""Decides which VMs the pool restarts automatically, on which hosts, and when.

VMs must be started after a host failure (high availability), together with their host, and at
scheduled times. Many may be due together, while memory is scarce and storage may still be
unavailable.

Each due VM has a `Restart` record in the pool state. The leader calls `decide_restarts` repeatedly.
Each call resets the VMs of dead hosts, reserves hosts for protected VMs, and begins the starts that
are possible.

Scheduling:
- A protected VM is restarted whenever it is Halted, unless its user stopped it. A best-effort VM is
  restarted only after a host failure, and after all protected VMs.
- A protected VM has a host reserved while it waits (ha/restart_plan.py). Other VMs start only where
  they preserve the plan for the remaining failures to tolerate (ha/headroom.py).
- Lower `order` values start first and negative ones last, with `start_delay` before the next order.
  A VM also waits until the VMs that it needs are ready (rules/scheduling/dependencies.py). These
  waits are limited (restart_waits.py), and an internal error affects only its own VM.
- A VM whose disks were only on dead hosts fails over to its newest replica
  (host_replication/failover.py).
- If more hosts are dead than the pool is configured to tolerate, the fault may be in the pool
  itself. Few VMs then start at a time, to avoid a restart storm.

Retries:
- A failed start is retried immediately on a few other hosts, and then with exponential backoff up
  to a limit, because the cause may be temporary and affect all hosts.
- A lack of memory does not count as an attempt. Nor does a locked disk (locked_disks.py), which
  delays only later orders of the same priority.
- All but best-effort VMs are retried for another day after the limit, because their storage may
  take that long to return after a power failure. So are best-effort VMs whose host has returned.

Safety:
- A VM is reset only after its host was declared dead (HostDeclaredDead), under the same rule as in
  VM.power_state_reset, which prevents split brain (I1). It is not reset while the pool waits for
  that host after many simultaneous failures (ha/restart_throttle.py).
- All progress is in the event log, so a new leader continues where its predecessor stopped.

A failed start is retried on two other hosts, and then with a backoff from 15 s to 120 s, for ten
attempts in all. Immediate retries would use them up in a large pool before a passing fault has
passed. A locked disk is no failed attempt for the first 15 minutes. At most 32 starts run at once,
or 4 after more failures than the pool tolerates. A guest that the pool itself has stopped, by
self-fencing or through a fence agent, is restarted whatever its priority (`is_unconditional`).
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from enum import Enum
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.desired_state import decide_always_run, starts_with_its_host
from pool_master.core.ha.headroom import Headroom, lost_host_count
from pool_master.core.ha.overcommit import decide_failover_plan, guard_failover_plan
from pool_master.core.ha.planner import (
    ALIVE,
    BEST_EFFORT,
    RESTART,
    is_protected,
    prepare_layout,
)
from pool_master.core.ha.restart_attempts import (
    ATTEMPTS_MAX,
    BEST_EFFORT_ATTEMPTS_MAX,
    LATE_RETRY_DELAY_S,
    is_active,
)
from pool_master.core.ha.restart_plan import plan_restarts
from pool_master.core.ha.restart_throttle import decide_awaited_hosts
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.live_events import VmWatchdogExpired
from pool_master.core.protection.host_replication.failover import decide_automatic_failover
from pool_master.core.recovery.crashes import restarts_after_crash, schedule_ha_crash_restart
from pool_master.core.recovery.locked_disks import expects_release
from pool_master.core.recovery.reset import reset
from pool_master.core.recovery.restart_queue import (
    QueuedRestart,
    is_down,
    is_restarted_by_ha,
    prepare_queue,
    queued_restarts,
)
from pool_master.core.recovery.restart_search import PLANNING, HostSearch, has_met_obstacle
from pool_master.core.recovery.restart_waits import (
    delays_later_orders,
    is_overdue,
    is_starting,
    limit_wait,
    needs_deadline,
)
from pool_master.core.rules.allowed.vm_operations import restart_error
from pool_master.core.rules.capacity.impairments import usage_of
from pool_master.core.rules.capacity.placement import (
    boot_error,
    choose_among,
    choose_host,
)
from pool_master.core.rules.hardware.sizes import resize_events
from pool_master.core.rules.host_conditions import Effect, prefer_healthy
from pool_master.core.rules.image_candidates import awaited_srs
from pool_master.core.rules.internal_errors import isolate, step_of_vm
from pool_master.core.rules.managed_state import is_test_vm
from pool_master.core.rules.scheduling.dependencies import (
    DependencyWait,
    dependency_wait,
)
from pool_master.core.rules.scheduling.dependency_graph import prepare_graph
from pool_master.core.rules.scheduling.scheduler import COARSE_BANDS, FINE_BANDS, HostAssignments
from pool_master.core.rules.scheduling.wait_limits import start_delay
from pool_master.core.rules.storage.disks import attach_error, merge_error
from pool_master.core.rules.storage.sr_access import awaits_release
from pool_master.core.schema.restart_causes import HELD_BACK, RestartCause
from pool_master.core.state.derived import vms_where
from pool_master.core.state.evacuation import Evacuation
from pool_master.core.state.ha.restart import Restart
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.vm.boot import accept_restart, accept_start_on
from pool_master.core.vm.metadata_cache import with_metadata_cache
from shared.process.backoff import backoff_delay_s
from shared.protocol.codec import EPOCH
from shared.protocol.messages import DomainChange, DomainChanged
from shared.xenapi.enums import OnNormalExit, PowerState, TaskStatus
from shared.xenapi.errors import HostIsLive, XenApiError
from shared.xenapi.refs import NULL_HOST, HostRef, VmRef

# The number of attempts that follow each other immediately, each on a different host.
ATTEMPTS_WITHOUT_BACKOFF: Final = 3
# The delay before later attempts starts at BACKOFF_INITIAL_S and doubles up to BACKOFF_MAX_S.
BACKOFF_INITIAL_S: Final = 15.0
BACKOFF_MAX_S: Final = 120.0
# The limits on concurrent starts in the whole pool. The second applies if more hosts are dead than
# the pool is configured to tolerate.
STARTS_MAX: Final = 32
STORM_STARTS_MAX: Final = 4
# These keep a decision short. It examines at most this many restarts after it has reached the limit
# on starts. With this many events, it leaves the failover plan, or the starts, to the next decision.
WAITING_CHECKS_MAX: Final = 50
EVENTS_WITH_PLAN_MAX: Final = 50
EVENTS_WITH_STARTS_MAX: Final = 300
# One decision resets the VMs of further dead hosts only up to this number of events.
RESET_EVENTS_MAX: Final = 200
# A VM is checked against every host to record an obstacle or a deadline, or to start it without a
# reservation. A decision makes about this many checks for each of these purposes.
HOST_CHECKS_MAX: Final = 700


class RestartStatus(Enum):
    """The reason why a pending restart can or cannot begin now."""

    BUSY = "the VM is busy or starting, or its start_delay has not passed"
    AWAITING_DEPENDENCY = "a VM that it needs is running, but not ready yet"
    LATER = "the restart is postponed, and does not delay other VMs"
    NO_HOST = "no host can start the VM"
    READY = "the start can begin"


# If a VM needs another that has not started yet, later VMs must not wait, because the needed VM may
# be one of them.
_STATUS_BY_DEPENDENCY: Final = {
    DependencyWait.READINESS: RestartStatus.AWAITING_DEPENDENCY,
    DependencyWait.START: RestartStatus.LATER,
}


def decide_restarts(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that advance all pending restarts.

    With high availability enabled, the events also reset the VMs of dead hosts, fail over to
    replicas, and update the reservations and the failover plan. No start begins before the pool's
    `ha_restarts_held_until`.
    """
    if not (pool.restarts or pool.record.ha_enabled):
        return []
    draft = Draft(pool, context)
    if pool.record.ha_enabled:
        draft.add(*decide_awaited_hosts(draft.pool))
        if not reset_vms_of_dead_hosts(draft):
            return draft.events  # The VMs of the other hosts may have to start first.
        _schedule_halted_protected_vms(draft)
    if len(draft.recorded) >= EVENTS_WITH_STARTS_MAX:
        return draft.events
    _end_obsolete_restarts(draft)
    if pool.record.ha_enabled:
        _fail_over(draft)
        isolate(draft, PLANNING, partial(_reserve_hosts, draft), HostAssignments())
    # The scans after a restore may reveal that a VM has left the pool (departures.py).
    is_scanning = any(x.comparison and x.comparison.is_awaited for x in awaited_srs(pool))
    is_held = is_scanning or context.now < pool.record.ha_restarts_held_until
    if not is_held and len(draft.recorded) < EVENTS_WITH_STARTS_MAX:
        _begin_starts(draft)
    is_settled = context.now >= pool.record.conditions_settle_at
    if pool.record.ha_enabled and is_settled and len(draft.recorded) < EVENTS_WITH_PLAN_MAX:
        draft.add(
            *isolate(draft, PLANNING, partial(decide_failover_plan, draft.pool), list[ev.Event]())
        )
    return draft.events


def prepare_restarts(pool: Pool) -> Iterator[object]:
    """Compute the cached results that `decide_restarts` needs after a failure, and yield between them."""
    # Also without HA, because the first calls after it is enabled would compute the whole layout.
    yield from prepare_layout(pool)
    yield vms_where(pool, _is_protected_and_down)
    yield from prepare_graph(pool)
    yield from prepare_queue(pool)


def reset_vms_of_dead_hosts(draft: Draft, *, first: HostRef = NULL_HOST) -> bool:
    """Reset the VMs of dead hosts to Halted, and schedule the necessary restarts.

    Nothing is reset while no host is reachable. Hosts for which the pool waits after simultaneous
    failures are skipped. A VM that may still run is not reset. A VM is restarted if its settings
    ask for that, or if its host may have self-fenced it. The events are added to `draft`, and
    include host reservations for protected VMs.

    No further host is handled after RESET_EVENTS_MAX events, and the result is then False. The
    failover plan covers this, because it holds for successive failures too. The host `first` is
    always handled.
    """
    due: dict[VmRef, HostRef] = {}
    pool, limit = draft.pool, len(draft.recorded) + RESET_EVENTS_MAX
    if not any(draft.pool.is_reachable(host) for host in draft.pool.hosts):
        # No host could start a VM. The first host to return reports in its inventory which guests
        # it still runs.
        return True
    dead = [x for x in pool.hosts if pool.is_lost(x) and x not in pool.record.ha_awaited_hosts]
    dead.sort(key=lambda host: host != first)
    while dead and len(draft.recorded) < limit:
        host = dead.pop(0)
        for ref in draft.pool.residents_of(host):
            vm = draft.pool.vms[ref]
            if vm.resident_on == host:
                subject = step_of_vm("reset", vm)
                isolate(draft, subject, partial(_reset, draft, vm, due), None)
    if due:
        _schedule_after_reset(draft, due)
    return not dead


def _schedule_after_reset(draft: Draft, due: dict[VmRef, HostRef]) -> None:
    """Schedule the restarts of the VMs in `due`, which has the former host of each."""
    # Place all VMs before starting any, so that small VMs do not take the memory that large ones
    # need.
    protected = [ref for ref in due if is_protected(draft.pool.vms[ref])]
    reservations = isolate(
        draft, PLANNING, partial(_reserve_hosts, draft, protected), HostAssignments()
    )
    for ref, host in due.items():
        is_unconditional = not restarts_after_host_failure(draft.pool, draft.pool.vms[ref])
        draft.add(
            ev.VmRestartScheduled(
                vm=ref,
                cause=RestartCause.HOST_DEAD,
                failed_host_name=draft.pool.hosts[host].name_label,
                host=reservations.get(ref, NULL_HOST),
                is_unconditional=is_unconditional,
            )
        )


def _reserve_hosts(draft: Draft, new: Sequence[VmRef] = ()) -> HostAssignments:
    """Update the host reservations of waiting protected VMs, and return the assignments.

    The caller is about to schedule the restarts of the VMs in `new`. They are planned and included
    in the result, but no event is added for them. Reservations of other VMs that have no host are
    released.
    """
    pool = draft.pool
    skipped = frozenset(new)
    idle = [x for x in queued_restarts(pool) if x.is_without_host and x.restart.vm not in skipped]
    waiting = [x.restart.vm for x in idle if x.is_protected and is_active(pool, x.restart)]
    reservations = plan_restarts(pool, [*waiting, *new])
    for restart in (x.restart for x in idle):
        if (host := reservations.get(restart.vm, NULL_HOST)) != restart.host:
            draft.add(ev.VmRestartMemoryReserved(vm=restart.vm, host=host))
    return reservations


def _reset(draft: Draft, vm: Vm, due: dict[VmRef, HostRef]) -> None:
    """Add the events that set a dead host's VM to Halted, unless it may still run.

    The VM is entered in `due`, with its former host, if its settings ask for a restart or if its
    host may have self-fenced it.
    """
    try:
        reset_events = reset(draft.pool, vm)
    except HostIsLive:
        # It may still run there, or is migrating to a live host that will report the outcome.
        return
    draft.add(*reset_events)
    # If the only evidence is the expired lease, the pool's own self-fencing may have stopped the
    # guest.
    may_be_self_fenced = draft.pool.hosts[vm.resident_on].presumed_dead_at != EPOCH
    if restarts_after_host_failure(draft.pool, vm) or (may_be_self_fenced and not is_test_vm(vm)):
        due[vm.ref] = vm.resident_on


def _schedule_halted_protected_vms(draft: Draft) -> None:
    """Schedule restarts for halted protected VMs; a stop by a user ends the protection."""
    for vm in vms_where(draft.pool, _is_protected_and_down):
        if vm.ref not in draft.pool.restarts:
            draft.add(ev.VmRestartScheduled(vm=vm.ref, cause=RestartCause.STOPPED))


def decide_restart_after_stop(
    pool: Pool, report: DomainChanged, events: list[ev.Event]
) -> list[ev.Event]:
    """Return the events that decide whether a guest is restarted after an unrequested stop.

    A guest that its host self-fenced is always restarted. A guest that crashed, or that its
    watchdog has halted, is restarted if it is protected. A guest that shut itself down loses its
    protection, unless its settings ask for a restart.

    `events` is the result of reconciling the report. The function returns nothing unless that is a
    single VmHalted.
    """
    vm = pool.vm_of_uuid(report.observation.vm_uuid)
    is_down = [type(x) for x in events if not isinstance(x, VmWatchdogExpired)] == [ev.VmHalted]
    if vm is None or not is_down or is_test_vm(vm):
        return []
    if report.change in {DomainChange.POWERED_OFF, DomainChange.REBOOTED}:
        is_reboot = report.change is DomainChange.REBOOTED
        action = vm.config.actions_after_reboot if is_reboot else vm.config.actions_after_shutdown
        # If its own host cannot restart the guest, it stays protected and starts elsewhere.
        if action is OnNormalExit.RESTART:
            return []
        # A reset by the watchdog is a failure, which the guest can repeat as often as a crash.
        if report.is_by_watchdog:
            return schedule_ha_crash_restart(pool, vm)
        return decide_always_run(vm, should_run=False)
    if report.change is DomainChange.FENCED:
        return [
            ev.VmRestartScheduled(
                vm=vm.ref, cause=RestartCause.HOST_SELF_FENCED, is_unconditional=True
            )
        ]
    return schedule_ha_crash_restart(pool, vm) if report.change is DomainChange.CRASHED else []


def _fail_over(draft: Draft) -> None:
    """Fail VMs with pending restarts over to replicas if their disks are on dead hosts.

    Only halted, idle VMs whose settings ask for a restart after a host failure are considered.
    """
    for restart in [x.restart for x in queued_restarts(draft.pool) if x.may_fail_over]:
        vm = draft.pool.vms[restart.vm]
        if is_down(vm) and restarts_after_host_failure(draft.pool, vm):
            decide = partial(decide_automatic_failover, draft.pool, vm, draft.context)
            draft.add(*isolate(draft, step_of_vm("failover", vm), decide, list[ev.Event]()))


def _is_protected_and_down(vm: Vm) -> bool:
    return is_down(vm) and is_protected(vm)


def _end_obsolete_restarts(draft: Draft) -> None:
    has_ha = draft.pool.record.ha_enabled
    for restart in (
        x.restart for x in queued_restarts(draft.pool) if not (has_ha and x.only_waits)
    ):
        vm = draft.pool.vms.get(restart.vm)
        subject = step_of_vm("restart", vm) if vm else f"restart of {restart.vm}"
        if reason := isolate(
            draft, subject, partial(_obsolete_reason, draft.pool, restart, vm, draft.context), ""
        ):
            draft.add(ev.VmRestartEnded(vm=restart.vm, reason=reason))


def restarts_after_host_failure(pool: Pool, vm: Vm) -> bool:
    """Return whether the VM's settings ask for a restart after its host has failed."""
    return (pool.record.ha_enabled and is_restarted_by_ha(vm)) or starts_with_its_host(pool, vm)


def _obsolete_reason(pool: Pool, restart: Restart, vm: Vm | None, context: Context) -> str:
    """Return why the restart is no longer needed, or "" if it still is."""
    if vm is None:
        return "the VM no longer exists"
    if not (restart.is_unconditional or restarts_after_host_failure(pool, vm)):
        return "it no longer has to be restarted"
    if restart.cause is RestartCause.CRASH_LOOP and not restarts_after_crash(pool, vm):
        return "it is no longer set to restart after a crash"
    if vm.power_state is PowerState.HALTED or vm.current_operations:
        # The pool has made its one start. If it had stopped the guest again, there would be a new
        # restart.
        task = pool.tasks.get(restart.task) if restart.is_unconditional and is_down(vm) else None
        is_done = task is not None and task.status is TaskStatus.SUCCESS
        return "it was started, and has stopped since" if is_done else ""
    is_complete = vm.power_state not in ALIVE or vm.booted_at + start_delay(vm) <= context.now
    return f"it is {vm.power_state}" if is_complete else ""


def _begin_starts(draft: Draft) -> None:
    """Begin the possible starts: protected VMs, then best-effort VMs, then all others.

    Concurrent starts are limited to STARTS_MAX, or STORM_STARTS_MAX after too many host failures.
    The last group also waits while an evacuation is in flight.
    """
    restarts = [x for x in queued_restarts(draft.pool) if is_active(draft.pool, x.restart)]
    busy = (draft.pool.vms[x.restart.vm] for x in restarts if x.is_busy)
    in_flight = sum(is_starting(draft.pool, vm, draft.context.now) for vm in busy)
    protected, best_effort, with_host = _by_priority(draft.pool, restarts)
    unprotected = [x.restart.vm for x in (*best_effort, *with_host)]
    chance = draft.context.chance_at_this_time
    headroom = Headroom(draft.pool, unprotected, chance=chance, context=draft.context)
    free_slots = _starts_max(draft.pool) - in_flight
    starts = _StartBatch(draft, [x.restart for x in restarts], free_slots, headroom)
    is_blocked = starts.begin_in_order(protected, is_blocked=False)
    starts.begin([x.restart for x in best_effort], is_blocked=is_blocked)
    # Evacuations need the memory, so VMs without high availability wait.
    is_blocked |= bool(draft.pool.in_flight(Evacuation))
    starts.begin_in_order(with_host, is_blocked=is_blocked)


def _by_priority(pool: Pool, restarts: list[QueuedRestart]) -> tuple[list[QueuedRestart], ...]:
    """Split the restarts into three lists: protected, best-effort, and all other VMs.

    Without high availability, all restarts are in the third list.
    """
    if not pool.record.ha_enabled:
        return [], [], restarts
    groups: tuple[list[QueuedRestart], ...] = ([], [], [])
    for each in restarts:
        groups[0 if each.is_protected else 1 if each.is_best_effort else 2].append(each)
    return groups


def _starts_max(pool: Pool) -> int:
    is_storm = lost_host_count(pool) > max(1, pool.record.ha_host_failures_to_tolerate)
    return STORM_STARTS_MAX if is_storm else STARTS_MAX


def _by_order(restarts: list[QueuedRestart]) -> Iterator[list[Restart]]:
    """Yield the restarts in groups of equal `order`, lowest first and negative last."""
    for _, group in groupby(sorted(restarts, key=attrgetter("order", "rank")), attrgetter("order")):
        yield [x.restart for x in group]


class _StartBatch:
    """Adds the starts of one decision to a draft, at most `free_slots` of them."""

    def __init__(
        self, draft: Draft, restarts: list[Restart], free_slots: int, headroom: Headroom
    ) -> None:
        self._draft = draft
        self._free_slots = free_slots
        self._headroom = headroom
        self._has_ha = draft.pool.record.ha_enabled
        self._waiting_checks = 0
        self._searches_left = 1 + HOST_CHECKS_MAX // max(1, len(draft.pool.hosts))
        self._recordings_left = self._searches_left
        self._search = HostSearch(draft, restarts, self._searches_left)
        # Hosts on which a waiting protected VM lacks only memory. Memory that an operator frees
        # there must not go to best-effort VMs piece by piece.
        self._claimed: set[HostRef] = set()

    def begin_in_order(self, restarts: list[QueuedRestart], *, is_blocked: bool) -> bool:
        """Begin the possible restarts of one priority, in start order.

        `is_blocked` means that VMs of a higher priority must be awaited, so only overdue restarts
        begin. The result is whether VMs of a lower priority must wait.
        """
        is_behind_lock = False
        for group in _by_order(restarts):
            is_blocked |= self.begin(group, is_blocked=is_blocked or is_behind_lock)
            is_behind_lock |= any(expects_release(x, self._draft.context.now) for x in group)
        return is_blocked

    def begin(self, group: list[Restart], *, is_blocked: bool) -> bool:
        """Begin the group's possible starts; return whether later groups must wait.

        `is_blocked` means that the group waits for an earlier one, so only overdue restarts begin.
        """
        is_busy = False
        for restart in group:
            self._waiting_checks += self._free_slots <= 0
            if self._waiting_checks > WAITING_CHECKS_MAX or self._searches_left <= 0:
                return True
            vm = self._draft.pool.vms[restart.vm]
            if is_down(vm) and not self._search.may_examine(restart):
                is_busy |= not has_met_obstacle(restart)
                continue
            subject = step_of_vm("restart", vm)
            is_busy |= isolate(
                self._draft,
                subject,
                partial(self._try_start, restart, is_blocked=is_blocked),
                False,
            )
        return is_busy

    def _try_start(self, restart: Restart, *, is_blocked: bool) -> bool:
        """Add the VM's start to the draft if possible; return whether later groups must wait.

        `is_blocked` means that the VM waits for an earlier group, so it starts only if it is
        overdue. A restart that has used all its regular attempts is abandoned. The draft may also
        get a deadline for the wait, or the obstacle that prevents the start.
        """
        now = self._draft.context.now
        is_blocked = is_blocked or self._fits_only_on_claimed_hosts(restart)
        if self._recordings_left > 0 and needs_deadline(restart, now):
            deadline = limit_wait(
                self._draft.pool, restart, self._search, now=now, is_blocked=is_blocked
            )
            self._recordings_left -= len(deadline)
            self._draft.add(*deadline)
        if is_blocked and not is_overdue(restart, now):
            return False
        if self._is_exhausted(restart):
            self._give_up(restart)
            return False
        status, host = self._status(restart)
        if status is RestartStatus.NO_HOST:
            self._claim_hosts(self._draft.pool.vms[restart.vm])
            self._record_obstacle(restart)
        # Retries for a lock leave one slot free, so that they cannot starve other restarts.
        if status is RestartStatus.READY and self._free_slots > (1 if restart.is_locked else 0):
            if (admitted := self._admit(restart, host)) == NULL_HOST:
                self._record_obstacle(restart, HELD_BACK)
                return False
            self._free_slots -= 1
            self._searches_left -= admitted != restart.host
            self._start(restart, admitted)
        is_busy = status in {
            RestartStatus.BUSY,
            RestartStatus.AWAITING_DEPENDENCY,
            RestartStatus.READY,
        }
        return is_busy and not restart.is_locked

    def _status(self, restart: Restart) -> tuple[RestartStatus, HostRef]:
        """Return the restart's status, with the best host if READY and otherwise NULL_HOST."""
        pool, now = self._draft.pool, self._draft.context.now
        vm = pool.vms[restart.vm]
        if not is_down(vm):
            is_awaited = delays_later_orders(pool, vm, now)
            return RestartStatus.BUSY if is_awaited else RestartStatus.LATER, NULL_HOST
        if (
            now < restart.not_before
            or self._is_backing_off(restart)
            or awaits_release(pool, restart, now)
        ):
            return RestartStatus.LATER, NULL_HOST
        # The following checks are too slow for thousands of VMs that wait for their storage.
        is_recordable = self._recordings_left > 0 and not has_met_obstacle(restart)
        if not (is_recordable or self._search.may_fit(restart)):
            return RestartStatus.NO_HOST, NULL_HOST
        # The merge controller cancels any merge of the VM's disks, so the restart only waits.
        if restart_error(vm) or merge_error(pool, [vm.ref]):
            return RestartStatus.LATER, NULL_HOST
        waits = dependency_wait(pool, vm, since=restart.due_at, now=now)
        if waits is not DependencyWait.NOTHING and not is_overdue(restart, now):
            return _STATUS_BY_DEPENDENCY[waits], NULL_HOST
        return self._host_status(restart)

    def _host_status(self, restart: Restart) -> tuple[RestartStatus, HostRef]:
        """Return `_status` for a restart that does not wait for the VM itself or for other VMs."""
        now = self._draft.context.now
        if not restart.tried and not restart.attempts and self._fits_on_reserved_host(restart):
            return RestartStatus.READY, restart.host
        # While slots are free, `HostSearch` limits the searches for VMs that cannot start.
        self._searches_left -= self._free_slots <= 0
        fitting = self._candidates(restart)
        untried = [host for host in fitting if host not in restart.tried]
        if not fitting:
            return RestartStatus.NO_HOST, NULL_HOST
        skips_backoff = untried and restart.attempts < ATTEMPTS_WITHOUT_BACKOFF
        if not skips_backoff and now < restart.tried_at + _retry_delay(restart.attempts):
            return RestartStatus.LATER, NULL_HOST
        return RestartStatus.READY, self._choose(restart, untried or fitting)

    def _is_backing_off(self, restart: Restart) -> bool:
        """Return whether the VM waits for a retry on any host, and has no memory to claim."""
        if restart.attempts < ATTEMPTS_WITHOUT_BACKOFF:
            return False
        may_claim = restart.host == NULL_HOST and is_protected(self._draft.pool.vms[restart.vm])
        retry_at = restart.tried_at + _retry_delay(restart.attempts)
        return not may_claim and self._draft.context.now < retry_at

    def _fits_on_reserved_host(self, restart: Restart) -> bool:
        """Return whether the reserved host is among `_candidates`, without checking other hosts."""
        pool, host = self._draft.pool, restart.host
        is_usable = host != NULL_HOST and host not in self._barred_hosts(restart)
        return is_usable and boot_error(pool, pool.vms[restart.vm], host) is None

    def _claim_hosts(self, vm: Vm) -> None:
        """Keep best-effort VMs off the hosts on which this protected VM lacks only memory."""
        if self._has_ha and is_protected(vm):
            self._claimed.update(self._search.lacking_memory(vm, self._claimed))

    def _barred_hosts(self, restart: Restart) -> set[HostRef]:
        """Return the hosts that a best-effort VM must leave to protected VMs that lack memory.

        The result is empty for other VMs, and for a restart that is overdue.
        """
        is_best_effort = self._draft.pool.vms[restart.vm].config.ha_restart_priority == BEST_EFFORT
        is_barred = is_best_effort and not is_overdue(restart, self._draft.context.now)
        return self._claimed if is_barred else set()

    def _fits_only_on_claimed_hosts(self, restart: Restart) -> bool:
        barred, vm = self._barred_hosts(restart), self._draft.pool.vms[restart.vm]
        possible = self._search.possible_hosts(restart) if barred and is_down(vm) else []
        return bool(possible) and barred.issuperset(possible)

    def _admit(self, restart: Restart, best: HostRef) -> HostRef:
        """Return the host for a ready VM, preferably `best`.

        The result is NULL_HOST if the VM is unprotected and would break the failover plan on every
        candidate host.
        """
        vm = self._draft.pool.vms[restart.vm]
        if is_protected(vm) or not self._has_ha:
            return best
        # A protected VM that its schedule has stopped is protected again once it runs.
        if vm.config.ha_restart_priority == RESTART and not lost_host_count(self._draft.pool):
            return best
        is_backing_off = self._draft.context.now < restart.tried_at + _retry_delay(restart.attempts)
        excluded = (best, *(restart.tried if is_backing_off else ()))
        others = (host for host in self._candidates(restart) if host not in excluded)
        admit = partial(self._headroom.admit, vm, [best, *others])
        return isolate(self._draft, PLANNING, admit, best)

    def _candidates(self, restart: Restart) -> list[HostRef]:
        """Return the hosts on which the VM can start, without those that would delay it if possible.

        Its reserved host always counts: elsewhere the VM could break the failover plan. Hosts that
        a best-effort VM must leave to protected VMs are excluded.
        """
        pool, barred = self._draft.pool, self._barred_hosts(restart)
        fitting = [host for host in self._search.possible_hosts(restart) if host not in barred]
        if not fitting:
            return []
        usage = usage_of(pool, pool.vms[restart.vm])
        wanted = {*prefer_healthy(pool, fitting, usage, Effect.DELAYED), restart.host}
        return [host for host in fitting if host in wanted]

    def _record_obstacle(self, restart: Restart, obstacle: str = "") -> None:
        """Record the error code that prevents the start, without repeating the event.

        By default the obstacle is the scheduler's error. It is not recorded after a failed attempt,
        whose task has the error. It also does not replace an obstacle that is already recorded.
        """
        known = restart.obstacle
        if (restart.attempts and not obstacle) or (known and obstacle in {"", known}):
            return
        if self._recordings_left <= 0:
            return
        vm = self._draft.pool.vms[restart.vm]
        obstacle = obstacle or _obstacle(self._draft.pool, vm)
        self._recordings_left -= 1
        self._draft.add(
            ev.VmRestartScheduled(
                vm=vm.ref,
                cause=restart.cause,
                failed_host_name=restart.failed_host_name,
                obstacle=obstacle,
                host=restart.host,
                is_unconditional=restart.is_unconditional,
                keeps_attempts=restart.attempts > 0,
            )
        )

    def _is_exhausted(self, restart: Restart) -> bool:
        """Return whether the restart has used all its regular attempts, and must be abandoned."""
        vm = self._draft.pool.vms[restart.vm]
        return is_down(vm) and not restart.is_abandoned and restart.attempts >= _attempts_max(vm)

    def _choose(self, restart: Restart, hosts: list[HostRef]) -> HostRef:
        """Return the restart's reserved host if it is in `hosts`, or else the scheduler's choice.

        After a failure, memory is scarce, so free memory outranks small differences in CPU load.
        """
        pool = self._draft.pool
        bands = FINE_BANDS if restart.cause is RestartCause.SCHEDULE else COARSE_BANDS
        return (
            restart.host
            if restart.host in hosts
            else choose_among(pool, pool.vms[restart.vm], hosts, bands=bands)
        )

    def _start(self, restart: Restart, host: HostRef) -> None:
        if restart.cause is RestartCause.SCHEDULE:
            self._apply_pending_size(self._draft.pool.vms[restart.vm], host)
        pool, context = self._draft.pool, self._draft.context
        vm = pool.vms[restart.vm]
        accepted = accept_restart(pool, vm, host, context)
        attempted = ev.VmRestartAttempted(vm=vm.ref, host=host, task=accepted.task)
        self._draft.add(*with_metadata_cache(pool, context, vm, [accepted, attempted]))
        self._search.record_start(restart, host)

    def _apply_pending_size(self, vm: Vm, host: HostRef) -> None:
        """Apply the VM's pending size if a user could start it on `host` with that size.

        This is for scheduled starts only. A restart after a failure must not depend on a size with
        which the guest has never run.
        """
        if not vm.pending_size:
            return
        pool, context = self._draft.pool, self._draft.context
        with suppress(XenApiError):
            sized = resize_events(vm, vm.pending_size)
            trial = Draft(pool, context)
            trial.add(*sized)
            started = accept_start_on(trial.pool, context, trial.pool.vms[vm.ref], pool.hosts[host])
            guard_failover_plan(pool, [*sized, *started], context)
            self._draft.add(*sized)

    def _give_up(self, restart: Restart) -> None:
        task = self._draft.pool.tasks.get(restart.task)
        error = task.error_info if task is not None else ()
        self._draft.add(ev.VmRestartAbandoned(vm=restart.vm, error_info=error))


def _obstacle(pool: Pool, vm: Vm) -> str:
    """Return the error code if the VM's disks or a lack of hosts prevent a start, or ""."""
    if error := attach_error(pool, vm):
        return error.code
    try:
        choose_host(pool, vm, 0.0)
    except XenApiError as refusal:
        return refusal.code
    return ""


def _retry_delay(tries: int) -> timedelta:
    """Return the backoff delay after `tries` failed attempts.

    From ATTEMPTS_MAX attempts on, the delay is always LATE_RETRY_DELAY_S.
    """
    if tries >= ATTEMPTS_MAX:
        return timedelta(seconds=LATE_RETRY_DELAY_S)
    delay_s = backoff_delay_s(
        tries - ATTEMPTS_WITHOUT_BACKOFF, initial_s=BACKOFF_INITIAL_S, max_s=BACKOFF_MAX_S
    )
    return timedelta(seconds=delay_s)


def _attempts_max(vm: Vm) -> int:
    is_best_effort = vm.config.ha_restart_priority == BEST_EFFORT
    return BEST_EFFORT_ATTEMPTS_MAX if is_best_effort else ATTEMPTS_MAX
