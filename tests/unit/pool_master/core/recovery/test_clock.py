"""Steps of the leader's clock: schedules follow the corrected time, and a jump deletes nothing.

Examples begin on a Saturday at 12:00.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Any, Final, get_args, get_type_hints

import pytest
from msgspec import Struct

from pool_master.core.apply.clock import AGES, SCHEDULE_MARKS, TIMERS
from pool_master.core.log import events as ev
from pool_master.core.log.clock_events import ClockStatusChanged, ClockStepped
from pool_master.core.protection.backup.backups import decide_scheduled_backup
from pool_master.core.protection.host_replication.failover import decide_automatic_failover
from pool_master.core.protection.site_replication.primary_site import pending_site_replications
from pool_master.core.recovery import clock
from pool_master.core.rules.replica_queries import replicas_of
from pool_master.core.state.pool import TABLE_TYPES
from shared.protocol.codec import datetime_to_us
from shared.settings.definitions import SITE_REPLICA_RETENTION
from tests.support.controllers import alerts, context_of, run_until_stable
from tests.support.facts import HOST, VM, a_pool, condition_began
from tests.support.spec import Example, given
from tests.unit.pool_master.core.ha import power_schedules as power
from tests.unit.pool_master.core.ha.restarts import ENABLED
from tests.unit.pool_master.core.protection.host_replication import steps as replication
from tests.unit.pool_master.core.protection.site_replication import replicas as held
from tests.unit.pool_master.core.protection.snapshot_schedules import runs as snapshots
from tests.unit.pool_master.core.rules.scheduling.dependent_vms import runs

HOUR_S: Final = 3_600
DAY_S: Final = 24 * HOUR_S
MONTH_S: Final = 30 * DAY_S
# Stored times that a step of the clock leaves unchanged.
DATES: Final = {
    *("HeldReplica.snapshot_time", "HeldReplica.kept_until"),
    # backup/scrubs.py tolerates dates in the future.
    *("BackupScheduleState.scrub_started", "VmBackup.scrubbed", "VmBackup.scrub_due"),
    # backup/overdue.py resets a need whose dates are in the future.
    *("BackupNeed.since", "BackupNeed.overdue_at"),
    # backup/pool_backups.py treats a date far in the future like an old one.
    "BackupScheduleState.pool_backup_at",
    "Alert.resolved_at",
    "Alert.timestamp",
    "ClockStatus.alerted_at",
    "ClockSteps.arrived_at",
    "ClockSteps.left_at",
    "ClockSteps.lowest_us",
    "ForecastState.completed_at",
    "ClockSteps.net_us",
    "PendingDeletion.retained_until",
    "PifMetrics.last_updated",
    "StorageLoss.since_us",
    "Subject.valid_until_us",
    "TlsCertificate.not_after",
    "TlsCertificate.not_before",
    "SrGeneration.issued_at",
    "SrRollback.issued_at",
    "Vdi.snapshot_time",
    "Vm.snapshot_time",
    "VmGuestMetrics.last_updated",
    "VmMetrics.install_time",
    "VmMetrics.last_updated",
    "VmMetrics.start_time",
    "Vmss.last_run_time",
}


def jump(example: Example, by_s: int) -> Example:
    """Step the leader's clock, and let the leader react."""
    example.after(by_s).and_given(ClockStepped(by_us=by_s * 1_000_000))
    run_until_stable(example, clock.decide_clock)
    return example


def wait(example: Example, seconds: int) -> Example:
    run_until_stable(example.after(seconds), clock.decide_clock)
    return example


def confirm(example: Example) -> Example:
    return example.and_given(*clock.decide_time_confirmation(example.pool, context_of(example)))


def compare(example: Example, **offsets_s: int) -> Example:
    found = clock.compare_clocks(offsets_s, example.pool.record.clock.comparison)
    return example.and_given(*clock.decide_comparison(example.pool, context_of(example), found))


def _time_fields(kind: Any) -> Iterator[str]:
    for argument in get_args(kind):
        yield from _time_fields(argument)
    if isinstance(kind, type) and issubclass(kind, Struct):
        for name, hint in get_type_hints(kind).items():
            if hint is datetime or datetime in get_args(hint) or name.endswith("_us"):
                yield f"{kind.__name__}.{name}"
            yield from _time_fields(hint)


def test_every_stored_time_has_a_rule_for_steps_of_the_clock() -> None:
    """Add a new field to a table in core/apply/clock.py, or to DATES if it must not move."""
    tables = (TIMERS, AGES, SCHEDULE_MARKS)
    moved = {f"{kind.__name__}.{x}" for table in tables for kind in table for x in table[kind]}
    assert {x for kind in TABLE_TYPES.values() for x in _time_fields(kind)} == moved | DATES


@pytest.mark.parametrize("step_s", [-DAY_S, DAY_S])
def test_a_step_does_not_change_the_age_of_a_host_condition(step_s: int) -> None:
    pool = jump(given(*a_pool(1), condition_began()), step_s).pool
    (condition,) = next(iter(pool.hosts.values())).reported_conditions
    assert condition.since_us == pool.time_us


# --- the hold


def test_a_retention_hold_is_reported_daily_and_lasts_as_long_as_the_clock_jump() -> None:
    example = jump(given(*a_pool(1)), 3 * DAY_S)
    for _ in range(3):
        assert "jumped forwards by 3 days" in example.pool.record.retention_hold
        wait(example, DAY_S)
    assert example.pool.record.retention_hold == ""
    assert len(alerts(example, "POOL_CLOCK_SUSPECT")) == 3
    assert len(alerts(example, "POOL_CLOCK_OK")) == 1


@pytest.mark.parametrize(
    ("offsets_s", "is_held"),
    [({}, False), ({"a": 59}, False), ({"a": 61}, True), ({"a": 0, "b": -999}, False)],
)
def test_retention_needs_a_majority_of_clocks(offsets_s: dict[str, int], *, is_held: bool) -> None:
    assert bool(compare(given(*a_pool(1)), **offsets_s).pool.record.retention_hold) is is_held


def test_an_idle_leader_leaves_no_long_gap_in_the_log() -> None:
    example = given(*a_pool(1))
    assert clock.decide_clock(example.pool, context_of(example.after(HOUR_S - 1))) == []
    assert isinstance(wait(example, 1).log[-1].event, ClockStatusChanged)


@pytest.mark.parametrize("by_s", [MONTH_S, -MONTH_S])
def test_a_timer_keeps_its_remaining_duration(by_s: int) -> None:
    example = (
        given(*a_pool(2), ENABLED).when_called("pool.ha_prevent_restarts_for", 600).then_apply()
    )
    until = jump(example, by_s).pool.record.ha_restarts_held_until
    assert datetime_to_us(until) - example.now_us == 600_000_000


# --- schedules


def test_a_stop_time_that_a_jump_skipped_waits_for_the_confirmation() -> None:
    example = power.scheduled(*runs("app", HOST, keys={"stop-at": "15:00"}))
    assert power.acting(jump(example, MONTH_S + 3 * HOUR_S + 60)) == []
    assert power.acting(confirm(example)) == ["shutdown app"]


@pytest.mark.parametrize("by_s", [MONTH_S + 3 * HOUR_S + 60, -MONTH_S])
def test_a_vm_stops_only_at_its_time_after_the_clock_has_returned(by_s: int) -> None:
    example = power.scheduled(*runs("app", HOST, keys={"stop-at": "15:00"}))
    assert power.acting(jump(example, by_s)) == []
    assert power.acting(jump(example, -by_s)) == []
    assert alerts(example, "VM_SCHEDULE_FAILED") == []
    assert power.acting(wait(example, 3 * HOUR_S)) == ["shutdown app"]


def test_an_outvoted_leader_stops_no_vm() -> None:
    example = power.scheduled(*runs("app", HOST, keys={"stop-at": "15:00"}))
    compare(example, a=-3 * HOUR_S, b=-3 * HOUR_S)
    assert power.acting(example.after(3 * HOUR_S)) == []


def test_backups_resume_on_a_log_that_is_a_month_ahead() -> None:
    example = given(*a_pool(1)).after(MONTH_S)
    schedule = {"target": "/backups", "time": "13:00"}
    example.when_called("pool.set_backup_schedule", example.pool.record.ref, schedule).then_apply()
    jump(example, -MONTH_S)
    assert decide_scheduled_backup(example.pool, context_of(example), "") == []
    assert decide_scheduled_backup(example.pool, context_of(example.after(HOUR_S)), "") != []


def test_a_clock_jump_deletes_no_snapshot_and_the_last_created_counts_as_newest() -> None:
    example = snapshots.scheduled()
    snapshots.hours(example, 2)
    first, second = snapshots.snapshots(example)
    snapshots.work(jump(example, MONTH_S))
    assert snapshots.snapshots(example)[:2] == [first, second]

    snapshots.hours(jump(example, -MONTH_S), 1)
    assert snapshots.snapshots(example)[0].ref == second.ref
    snapshots.hours(example, 1)
    assert snapshots.names(example) == ["20 15:00", "20 16:00"]


def test_a_corrected_clock_does_not_delete_all_snapshots_that_are_dated_in_the_future() -> None:
    example = snapshots.scheduled(retained_snapshots="4")
    snapshots.hours(example, 4)
    made = snapshots.snapshots(example)
    snapshots.hours(confirm(jump(example, -MONTH_S)), 1)
    assert [x.ref for x in snapshots.snapshots(example)[:-1]] == [x.ref for x in made[1:]]


# --- replicas


def held_replicas(jump_s: int = 0) -> Example:
    """Return a pool with two replicas that stay for 10 hours, made after a jump of the clock."""
    example = held.a_replica(held.setting(SITE_REPLICA_RETENTION.key, "10"))
    if jump_s:
        jump(example, jump_s)
    return held.completed(held.completed(example, 0), 1)


def count_after(example: Example, hours: int) -> int:
    return len(held.kept(held.pruned(wait(example, hours * HOUR_S))))


def test_a_jump_forwards_does_not_shorten_the_life_of_another_pools_replica() -> None:
    example = jump(held_replicas(), 4 * HOUR_S)
    assert count_after(example, 4) == 2
    assert example.pool.record.retention_hold == ""
    assert (count_after(example, 5), count_after(example, 1)) == (2, 1)


def test_another_pools_replica_expires_once_a_jump_is_confirmed() -> None:
    example = jump(held_replicas(), MONTH_S)
    assert (count_after(example, 0), count_after(confirm(example), 0)) == (2, 1)


@pytest.mark.parametrize("by_s", [MONTH_S, -MONTH_S])
def test_a_replica_that_was_dated_by_a_wrong_clock_stays_for_its_period(by_s: int) -> None:
    example = jump(held_replicas(by_s), -by_s)
    assert (count_after(example, 9), count_after(example, 1)) == (2, 1)


def test_a_jump_does_not_delete_the_replica_of_a_destroyed_vm() -> None:
    example = replication.ordered()
    replication.go_on(example)
    (replica,) = replicas_of(example.pool, example.vm())
    example.and_given(ev.VmHalted(vm=VM, reason="x")).when_called("VM.destroy", VM).then_apply()
    replication.go_on(jump(example, MONTH_S))
    replication.go_on(jump(example, -MONTH_S))
    assert replica.ref in example.pool.vms


@pytest.mark.parametrize(
    "steps_s", [(-MONTH_S,), (MONTH_S, -MONTH_S), (-MONTH_S, MONTH_S), (HOUR_S, -MONTH_S)]
)
def test_a_failover_states_the_true_loss_after_the_clock_was_set_back(
    steps_s: tuple[int, ...],
) -> None:
    example = replication.ordered()
    replication.go_on(example)
    for by_s in steps_s:
        jump(example, by_s)
    example.after(38).and_given(
        ev.HostDeclaredDead(host=HOST, evidence="x"), ev.VmPowerStateReset(vm=VM, evidence="x")
    )
    example.and_given(*decide_automatic_failover(example.pool, example.vm(), context_of(example)))
    assert "at most the last 40 s" in alerts(example, "VM_FAILED_OVER")[0]


def test_replication_continues_after_the_clock_was_ahead() -> None:
    example = jump(replication.ordered(), MONTH_S)
    replication.go_on(example)
    replication.go_on(jump(example, -MONTH_S).after(replication.EVERY))
    (replica,) = replicas_of(example.pool, example.vm())
    assert context_of(example).now - replica.snapshot_time == timedelta()


def test_a_site_replica_that_began_before_the_correction_does_not_delay_the_next() -> None:
    example = jump(replication.ordered(), MONTH_S)
    example.when_called("VM.replicate_to_pool", VM, "attic", 900, [1]).then_apply()
    began = context_of(example).now
    jump(example, -MONTH_S).when_called("VM.report_site_replica", VM, "", "", began).then_apply()
    ((due, _, _),) = pending_site_replications(example.pool)
    assert due <= context_of(example).now + timedelta(seconds=900)
