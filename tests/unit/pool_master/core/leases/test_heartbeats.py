"""When the leader marks a host as unresponsive, and when it clears the mark."""

import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import pytest

from pool_master.core.leases.heartbeats import (
    FLAP_WINDOW_S,
    RECOVERY_PERIOD_S_MAX,
    HeartbeatTracker,
)
from shared.xenapi.refs import HostRef
from tests.support.facts import HOST, HOST_2, HOST_3

HEARTBEAT_S: Final = 0.5
CHECK_S: Final = 0.25
HOSTS: Final = (HOST, HOST_2, HOST_3)
HOUR_S: Final = 3_600


@dataclass
class Leader:
    """A tracker, the marks in its log, and the events that it has written."""

    marked: set[HostRef] = field(default_factory=set)
    now: float = 0.0
    tracker: HeartbeatTracker = field(default_factory=lambda: HeartbeatTracker(HEARTBEAT_S))
    last: dict[HostRef, float] = field(default_factory=lambda: dict.fromkeys(HOSTS, -math.inf))
    events: int = 0
    is_connected: bool = True

    def run(self, seconds: float, *silent: HostRef) -> Leader:
        """Let time pass in which all hosts except `silent` send heartbeats."""
        for _ in range(round(seconds / CHECK_S)):
            self.now += CHECK_S
            if self.now % HEARTBEAT_S == 0:
                self.last |= {host: self.now for host in HOSTS if host not in silent}
            changes = self.tracker.check(
                self.last, self.marked, self.now, is_connected=self.is_connected
            )
            for host, is_marked in changes.items():
                (self.marked.add if is_marked else self.marked.remove)(host)
                self.events += 1
        return self


def test_a_host_is_marked_after_three_missed_heartbeats() -> None:
    leader = Leader().run(10)
    assert leader.run(1.5, HOST).marked == set()
    assert leader.run(0.25, HOST).marked == {HOST}
    assert leader.run(600, HOST).events == 1


def test_the_mark_is_cleared_soon_after_a_single_outage() -> None:
    leader = Leader().run(10).run(30, HOST)
    assert leader.run(2).marked == {HOST}
    assert leader.run(0.5).marked == set()


def test_a_new_leader_marks_only_the_host_that_stays_silent_while_others_are_heard() -> None:
    leader = Leader().run(5, *HOSTS).run(1, HOST, HOST_2)
    assert leader.events == 0
    assert (leader.run(5, HOST).marked, leader.events) == ({HOST}, 1)


def test_a_new_leader_clears_only_the_marks_of_hosts_that_respond() -> None:
    assert Leader(marked={HOST, HOST_2}).run(3, HOST).marked == {HOST}


def test_a_leader_that_has_stalled_marks_no_host() -> None:
    leader = Leader().run(10)
    leader.now += 20.25
    assert leader.run(1, HOST, HOST_2).run(10).events == 0


def test_an_isolated_leader_marks_no_host() -> None:
    leader = Leader().run(10)
    leader.is_connected = False
    leader.run(60, *HOSTS).is_connected = True
    assert leader.run(3, *HOSTS).run(1, HOST).run(10).events == 0


def test_hosts_that_are_all_silent_are_marked_later() -> None:
    leader = Leader().run(10)
    assert leader.run(6, *HOSTS).marked == set()
    assert leader.run(0.25, *HOSTS).marked == set(HOSTS)


@pytest.mark.parametrize(
    "steady_s",
    [lambda rng: rng.expovariate(1 / 10), lambda _: 3, lambda _: RECOVERY_PERIOD_S_MAX + 1],
    ids=["packet loss", "every few seconds", "worst case"],
)
def test_a_flapping_host_causes_few_events(steady_s: Callable[[random.Random], float]) -> None:
    leader, rng = Leader().run(10), random.Random(1)
    while leader.now < 2 * HOUR_S:
        leader.run(3, HOST).run(steady_s(rng))
    assert leader.events <= 10 + 2 * leader.now / RECOVERY_PERIOD_S_MAX


def test_flapping_is_forgotten() -> None:
    leader = Leader().run(10)
    for _ in range(6):
        leader.run(3, HOST).run(RECOVERY_PERIOD_S_MAX + 1)
    assert leader.run(3, HOST).run(60).marked == {HOST}
    assert leader.run(RECOVERY_PERIOD_S_MAX + FLAP_WINDOW_S).run(3, HOST).run(3).marked == set()


def test_the_recovery_period_grows_with_each_flap_up_to_its_limit() -> None:
    leader = Leader().run(10)
    for period_s in (2, 8, 32, 128, RECOVERY_PERIOD_S_MAX):
        assert leader.run(3, HOST).run(period_s).marked == {HOST}
        assert leader.run(HEARTBEAT_S).marked == set()
