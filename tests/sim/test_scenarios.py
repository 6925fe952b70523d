"""Every scenario runs as written and keeps the invariants, unless the code is broken."""

import math
from collections.abc import Callable
from typing import Any

import pytest
from msgspec import structs

from host_agent.core.control.lease import LeaseGuard
from host_agent.shell.ports.start_requests import StartRequests
from pool_master.core.ha import desired_state
from pool_master.core.leases import authority
from pool_master.core.leases.authority import PredecessorLimits
from pool_master.core.leases.lease import LeaseTable
from pool_master.core.recovery import crashes, restart_queue
from pool_master.core.recovery import restarts as ha_restart
from pool_master.shell.election.leadership import LeaderKey, Leadership
from pool_master.shell.hosts import commands
from pool_master.shell.hosts.failure_detector import FailureDetector
from pool_master.shell.log.pool_clock import PoolClock
from pool_master.shell.log.writer import Writer
from vmpool.simulator.checks.coverage import SCRIPTED
from vmpool.simulator.scenarios.player import play
from vmpool.simulator.scenarios.reader import load_scenario, scenario_names

Patch = pytest.MonkeyPatch
ENOUGH = 60


def test_there_are_enough_scenarios() -> None:
    assert len(scenario_names()) >= ENOUGH
    assert set(SCRIPTED.values()) <= set(scenario_names())


def marks_of(name: str) -> list[pytest.MarkDecorator]:
    """Scenarios about load, a storage loss or Ceph take long, so only a few always run.

    Of the outages of ten minutes, `cut-off-with-protection` always runs.
    """
    ten_minutes = (
        "cut-off-without-protection",
        "switch-restarts",
        "switch-restarts-under-protection",
    )
    always = ("load-leader-changes", "storage-loss-fences-pending-writes", "ceph-frozen-host")
    is_slow = name.startswith(("load-", "storage-loss-", "ceph-")) and name not in always
    return [pytest.mark.nightly] if is_slow or name in ten_minutes else []


@pytest.mark.parametrize("name", [pytest.param(x, marks=marks_of(x)) for x in scenario_names()])
def test_scenario_passes(name: str) -> None:
    played = play(load_scenario(name))
    assert played.is_passed, str(played)
    required = {x.name.lower() for x, scenario in SCRIPTED.items() if scenario == name}
    assert required <= {mark.kind for mark in played.timeline.marks}


def test_a_scenario_writes_the_same_log_again() -> None:
    one, other = (play(load_scenario("second-host-dies-during-recovery")) for _ in range(2))
    assert one.digest == other.digest


# --- what they are for: a mistake in the code makes some of them fail


def forgets_the_order(patch: Patch) -> None:
    patch.setattr(ha_restart, "_by_order", lambda owed: iter([[x.restart for x in owed]]))


def ignores_the_start_delay(patch: Patch) -> None:
    why_needless = ha_restart._obsolete_reason

    def at_once(pool: Any, owed: Any, vm: Any, context: Any) -> str:
        if vm is not None:
            vm = _changed(vm, start_delay=0)
        return why_needless(pool, owed, vm, context)

    patch.setattr(ha_restart, "_obsolete_reason", at_once)


def _changed(vm: Any, **changes: Any) -> Any:
    return structs.replace(vm, config=structs.replace(vm.config, **changes))


def starts_best_effort_with_the_others(patch: Patch) -> None:
    for module in (ha_restart, restart_queue):
        patch.setattr(module, "is_protected", lambda vm: bool(vm.config.ha_restart_priority))


def starts_all_at_once(patch: Patch) -> None:
    patch.setattr(ha_restart, "STORM_STARTS_MAX", ha_restart.STARTS_MAX)


def has_no_restart_throttle(patch: Patch) -> None:
    patch.setattr(ha_restart, "decide_awaited_hosts", lambda _pool: [])


def gives_up_one_by_one(patch: Patch) -> None:
    patch.setattr(FailureDetector, "_is_restart_storm_pending", lambda *_: False)


def restarts_what_its_user_stopped(patch: Patch) -> None:
    patch.setattr(desired_state, "STOPPING", ())


def gives_hosts_up_late(patch: Patch) -> None:
    late = LeaseTable.surely_dead_at
    patch.setattr(LeaseTable, "surely_dead_at", lambda self, uuid: late(self, uuid) + 10.0)


def grants_while_it_hears_nobody(patch: Patch) -> None:
    patch.setattr(authority, "ISOLATION_TIMEOUT_S", math.inf)
    patch.setattr(authority, "WITNESSED_ISOLATION_TIMEOUT_S", math.inf)


def asks_nobody_what_was_granted(patch: Patch) -> None:
    patch.setattr(PredecessorLimits, "stopped_at", lambda self, _until: self.authority_until)


def believes_an_operator_at_once(patch: Patch) -> None:
    patch.setattr(LeaseTable, "may_have_lease", lambda *_: False)


def tells_no_successor_who_may_keep_guests(patch: Patch) -> None:
    def next_beat(self: Leadership, witnesses: tuple[str, ...]) -> LeaderKey:
        return structs.replace(
            self._me, beat=self._me.beat + 1, witnesses=witnesses, dead_after_s=1.0
        )

    patch.setattr(Leadership, "_next_key_value", next_beat)
    patch.setattr(Leadership, "grant_grace", lambda _self, wanted_s: wanted_s)


def fences_when_nobody_has_a_lease(patch: Patch) -> None:
    patch.setattr(LeaseGuard, "with_peer_responses", lambda self, *_, **__: self)


def takes_the_last_event_for_now(patch: Patch) -> None:
    patch.setattr(Writer, "now_us", lambda self: self.pool.time_us)


def stands_still_until_the_clock_is_there(patch: Patch) -> None:
    """Record forward steps of the wall clock, but stop the pool's time after a backward step."""
    now_us = PoolClock.now_us

    def never_earlier(self: PoolClock) -> int:
        if self._wall_clock_us() < self._time_us:
            return self._time_us
        return now_us(self)

    patch.setattr(PoolClock, "now_us", never_earlier)


def drops_what_is_left_now_and_then(patch: Patch) -> None:
    patch.setattr(commands, "plan_stale_removals", lambda _pool: [])


def restarts_crash_loops(patch: Patch) -> None:
    patch.setattr(crashes, "CRASH_LOOP_WINDOW_S", -1.0)


def test_a_timeout_that_is_taken_for_proof_violates_i1(monkeypatch: Patch) -> None:
    monkeypatch.setattr(StartRequests, "revoke", lambda *_, **__: True)
    played = play(load_scenario("stuck-start-runs-late"))
    assert any("after its start has failed" in text for text in played.differences), str(played)


@pytest.mark.parametrize(
    ("put_in", "seen_by"),
    [
        (forgets_the_order, "start-order"),
        (ignores_the_start_delay, "start-delay"),
        (starts_all_at_once, "storm"),
        (has_no_restart_throttle, "many-fall-silent-and-the-leader-dies"),
        (gives_up_one_by_one, "many-fall-silent"),
        (starts_best_effort_with_the_others, "best-effort-after-protected"),
        (restarts_what_its_user_stopped, "shutdown-is-respected"),
        (gives_hosts_up_late, "power-cut"),
        (grants_while_it_hears_nobody, "master-restarted-before-switch-fails"),
        (asks_nobody_what_was_granted, "host-and-leader-die-together"),
        (believes_an_operator_at_once, "declare-dead-of-the-living"),
        (tells_no_successor_who_may_keep_guests, "host-dies-in-a-planned-restart"),
        (fences_when_nobody_has_a_lease, "everybody-loses-the-network"),
        (restarts_crash_loops, "crash-loop"),
        (takes_the_last_event_for_now, "crash-restart"),
        (stands_still_until_the_clock_is_there, "clock-an-hour-ahead"),
        (drops_what_is_left_now_and_then, "migration-cut-after-arrival"),
    ],
)
def test_planted_bug_is_detected(
    put_in: Callable[[Patch], None], seen_by: str, monkeypatch: Patch
) -> None:
    put_in(monkeypatch)
    assert not play(load_scenario(seen_by)).is_passed
