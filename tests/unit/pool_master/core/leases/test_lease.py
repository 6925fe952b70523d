"""No split brain: the leader never declares a host dead that may still hold a lease."""

import math
from typing import Final

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pool_master.config import load_config
from pool_master.core.leases.authority import Predecessor
from pool_master.core.leases.lease import GENERAL_OUTAGE_S, LeaseTable, LeaseTimes
from shared.process.config import ConfigError
from shared.protocol.peers import GRANT_GAP_S_MAX, PROMISED_S_MIN
from shared.settings.ha_timeout import CLOCK_DRIFT, RECONNECT_MARGIN_S, TIMEOUT_S_MAX, TIMEOUT_S_MIN
from vmpool.simulator.world.candidacy import COMPRESSED_TIMES

TIMES: Final = COMPRESSED_TIMES
HOST: Final = "host"


def test_the_default_times_are_valid() -> None:
    assert TIMES.problems() == []
    assert TIMES.dead_after_s() == 10.0


@pytest.mark.parametrize(
    ("times", "text"),
    [
        (LeaseTimes(heartbeat_s=0.0), "above 0"),
        (LeaseTimes(fence_s=1.0), r"fence_s (1.0) must be at least 1.5"),
        (LeaseTimes(lease_s=math.nan), "numbers of seconds"),
        (LeaseTimes(authority_s=math.inf), "numbers of seconds"),
        (LeaseTimes(margin_s=-1.0), "above 0"),
        (LeaseTimes(authority_s=3.0), "at least as long as a lease"),
    ],
)
def test_unsafe_times_are_reported(times: LeaseTimes, text: str) -> None:
    problems = times.problems()
    assert len(problems) == 1
    assert text in problems[0]


def test_a_master_with_times_that_are_not_safe_does_not_start_and_gives_the_numbers() -> None:
    with pytest.raises(
        ConfigError, match=r"authority_s \(20.0\) must be at least as long as a lease \(21.0 s"
    ):
        load_config(None, {"VMPOOL_MASTER_HEARTBEAT_S": "7"})


def test_a_host_is_dead_once_lease_fence_and_margin_are_over() -> None:
    table = LeaseTable(times=TIMES, since=0.0, predecessor=Predecessor(0.0))
    table.grant(HOST, 100.0)
    for now in range(101, 110):
        table.grant("peer", now)
    assert not table.is_surely_dead(HOST, 109.9)
    assert table.is_surely_dead(HOST, 110.0)


@pytest.mark.parametrize("has_new_leader", [False, True])
@pytest.mark.parametrize("gap_s", [2.0, GENERAL_OUTAGE_S, GENERAL_OUTAGE_S + 1.0, 300.0])
def test_a_host_that_returns_late_from_an_outage_of_all_hosts_has_the_full_timeout(
    gap_s: float, *, has_new_leader: bool
) -> None:
    times, timeout_s = LeaseTimes(), 60
    grace_s = times.grace_s(timeout_s)
    usual_s = times.dead_after_s(grace_s)
    table = LeaseTable(times, since=gap_s, predecessor=Predecessor(0.0, usual_s, last_seen_at=0.0))
    if not has_new_leader:
        table = LeaseTable(times, since=0.0, predecessor=Predecessor(-100.0))
        table.record_served_request(0.0, grace_s)
        table.grant(HOST, 0.0, grace_s)

    table.record_served_request(gap_s, grace_s)

    assert table.surely_dead_at(HOST) >= gap_s + timeout_s
    if gap_s <= GENERAL_OUTAGE_S:
        assert table.surely_dead_at(HOST) == usual_s, "an election must not delay restarts"


def test_every_grant_restarts_the_timeout() -> None:
    table = LeaseTable(times=TIMES, since=0.0, predecessor=Predecessor(0.0))
    table.grant(HOST, 100.0)
    table.grant(HOST, 105.0)
    assert table.surely_dead_at(HOST) == 115.0


def test_one_of_two_requesting_hosts_is_on_another_machine_than_the_leader() -> None:
    table = LeaseTable(TIMES, since=0.0, predecessor=Predecessor(0.0))
    for now in (100.0, 101.0):
        table.record_request("one", now)
    assert table.other_requested_at == -math.inf
    table.record_request("other", 101.5)
    assert table.other_requested_at == 101.0
    for now in (102.5, 103.5):
        table.record_request("other", now)
    assert table.other_requested_at == 101.0


def test_hosts_need_no_check_while_all_hold_leases() -> None:
    table = LeaseTable(TIMES, since=0.0, predecessor=Predecessor(0.0))
    table.grant("one", 100.0)
    table.grant("other", 101.0)
    assert table.remaining_s(["one", "other"], 102.0) == TIMES.lease_s - 2.0
    assert not table.has_lease("one", 102.0 + table.remaining_s(["one", "other"], 102.0))
    assert table.remaining_s(["one", "never heard"], 102.0) == 0.0


def test_a_new_leader_times_a_silent_host_from_the_end_of_earlier_grants() -> None:
    table = LeaseTable(times=TIMES, since=50.0, predecessor=Predecessor(62.0))
    assert table.surely_dead_at(HOST) == 72.0
    table.predecessor.stopped_at = 48.0
    assert table.surely_dead_at(HOST) == 58.0
    assert table.may_have_lease(HOST, 53.9)
    assert not table.may_have_lease(HOST, 54.0)


def test_a_new_leader_declares_no_host_dead_before_it_could_request_a_lease() -> None:
    """Its predecessor stopped long ago.

    The hosts have kept their guests because no host had a lease.
    """
    table = LeaseTable(times=TIMES, since=50.0, predecessor=Predecessor(30.0))
    assert table.surely_dead_at(HOST) == 50.0 + 3 * TIMES.heartbeat_s
    assert table.may_have_lease(HOST, 52.9)


def test_a_new_leader_declares_no_host_dead_while_a_peer_promise_is_valid() -> None:
    """After an outage of the whole network the machines are back one after another."""
    table = LeaseTable(TIMES, since=50.0, predecessor=Predecessor(20.0))
    for now in range(51, 120):
        table.grant("early", now, promised_s=120 - now)
        assert not table.is_surely_dead("late", now)
        assert not table.is_steady("early", now)
    assert table.is_surely_dead("late", 120.0)
    assert table.is_steady("early", 120.0)


def test_one_peer_without_a_promise_is_enough_to_declare_a_host_dead() -> None:
    table = LeaseTable(TIMES, since=50.0, predecessor=Predecessor(20.0))
    for now in range(51, 60):
        table.grant("bound", now, promised_s=120 - now)
        table.grant("free", now)
    assert table.is_surely_dead("late", 60.0)


def test_a_new_leaders_first_grant_does_not_end_the_predecessors_last() -> None:
    """The grant's answer may be lost, and the host ask the predecessor, which still has authority."""
    table = LeaseTable(times=TIMES, since=0.0, predecessor=Predecessor(12.0))
    table.grant(HOST, 0.5)
    predecessors_last = 11.9
    assert table.surely_dead_at(HOST) >= predecessors_last + TIMES.dead_after_s() - 0.5
    assert not table.is_surely_dead(HOST, predecessors_last + TIMES.lease_s)


def test_silence_counts_only_from_when_another_host_holds_leases() -> None:
    """Alone, or without a lease like all others, a host keeps its guests for as long as that lasts."""
    table = LeaseTable(times=TIMES, since=0.0, predecessor=Predecessor(0.0))
    table.grant(HOST, 100.0)
    for tenths in range(1000, 2000):
        assert table.detect_grant_gap(tenths / 10) == (tenths > 1020)
        assert not table.is_surely_dead(HOST, tenths / 10)
    assert table.silence_s(HOST, 200.0) == 100.0
    for second in range(200, 212):
        table.grant("another", second)
        assert not table.detect_grant_gap(second)
        assert table.is_surely_dead(HOST, second) == (second >= 210)
    table.grant(HOST, 212.0)
    assert table.surely_dead_at(HOST) == 222.0


def test_a_new_leader_reports_the_silence_since_its_predecessor_was_last_seen() -> None:
    table = LeaseTable(TIMES, since=50.0, predecessor=Predecessor(20.0, last_seen_at=5.0))
    assert table.silence_s(HOST, 56.0) == 51.0


delays = st.floats(0.0, 30.0)
# A request: when it is sent, how long it and its answer take (None: lost), whether the predecessor
# got it.
requests = st.lists(
    st.tuples(delays, delays, st.none() | delays, st.booleans()), min_size=1, max_size=12
)


@given(
    requests=requests,
    lease_s=st.floats(1.0, 20.0),
    authority_s=st.floats(1.0, 20.0),
    since=st.floats(0.0, 40.0),
)
def test_no_host_is_counted_dead_that_could_hold_a_lease_by_its_own_count(
    requests: list[tuple[float, float, float | None, bool]],
    lease_s: float,
    authority_s: float,
    since: float,
) -> None:
    """For any delays and losses, with a predecessor that grants until its authority is over."""
    times = LeaseTimes(
        heartbeat_s=lease_s / 3, lease_s=lease_s, authority_s=max(authority_s, lease_s)
    )
    table = LeaseTable(times=times, since=since, predecessor=Predecessor(since + times.authority_s))
    lease_until = float("-inf")
    sent = 0.0
    for pause, way_there, way_back, goes_to_predecessor in requests:
        sent += pause
        answered = sent + way_there
        is_granted = goes_to_predecessor and answered <= since + times.authority_s
        if not goes_to_predecessor and answered >= since:
            table.grant(HOST, max(answered, table.granted_at.get(HOST, since)))
            is_granted = True
        if is_granted and way_back is not None:
            # The host counts the lease from when it sent the request, and trusts the response on
            # arrival.
            lease_until = max(lease_until, sent + times.lease_s)
    dead_at = table.surely_dead_at(HOST)
    assert lease_until + times.fence_s < dead_at
    assert not table.is_surely_dead(HOST, dead_at - times.margin_s)


def test_a_host_that_receives_no_responses_is_detected() -> None:
    """What it is granted does not reach it: it would be waited for as long as it asks."""
    table = LeaseTable(times=TIMES, since=0.0, predecessor=Predecessor(0.0))
    assert not table.detect_lost_responses(HOST, 3, 100.0)
    assert not table.detect_lost_responses(HOST, 3, 105.9)
    assert table.detect_lost_responses(HOST, 3, 106.0)
    assert not table.detect_lost_responses(HOST, 4, 107.0), "it has heard the refusal"
    assert not table.detect_lost_responses(HOST, 4, 108.0)


timeouts = st.integers(TIMEOUT_S_MIN, TIMEOUT_S_MAX)


@given(timeout_s=timeouts)
def test_guests_are_kept_for_the_timeout_but_the_lease_stays_short(timeout_s: int) -> None:
    times = LeaseTimes()
    table = LeaseTable(times, since=0.0, predecessor=Predecessor(0.0))
    table.grant(HOST, 100.0, times.grace_s(timeout_s))
    outage_begins_at = 100.0 + times.heartbeat_s
    assert table.keeps_guests(HOST, outage_begins_at + timeout_s + RECONNECT_MARGIN_S)
    assert not table.keeps_guests(HOST, table.surely_dead_at(HOST))
    assert not table.may_have_lease(HOST, 100.0 + times.lease_s)
    assert table.expires_at(HOST, has_grace=False) == 100.0 + times.dead_after_s()


@given(grants=st.lists(st.tuples(delays, timeouts), min_size=1, max_size=8))
def test_no_change_of_the_timeout_declares_a_host_dead_too_early(
    grants: list[tuple[float, int]],
) -> None:
    """Any grant may be the last one that reached the host, whose clock is slow."""
    times, now, stopped_at = LeaseTimes(), 100.0, 0.0
    table = LeaseTable(times, since=0.0, predecessor=Predecessor(0.0))
    for pause_s, timeout_s in grants:
        now += pause_s
        table.grant(HOST, now, grace_s := times.grace_s(timeout_s))
        kept_s = (times.lease_s + grace_s + times.fence_s) * (1 + CLOCK_DRIFT)
        stopped_at = max(stopped_at, now + kept_s)
    assert table.surely_dead_at(HOST) > stopped_at


def renewed_table(until: float, promised_s: float = 0.0) -> LeaseTable:
    """Return a table in which HOST got its last lease at 100, and a peer gets one every second."""
    leases = LeaseTable(TIMES, since=0.0, predecessor=Predecessor(0.0))
    for now in range(int(until) + 1):
        leases.grant("peer", now, promised_s=promised_s)
        if now == 100:
            leases.grant(HOST, now, 25.0)
    return leases


def test_the_derived_times() -> None:
    times = LeaseTimes(heartbeat_s=2.0, lease_s=4.0, fence_s=3.0, margin_s=0.5, authority_s=4.0)
    assert (times.first_request_timeout_s, times.problems()) == (6.0, [])
    assert times.dead_after_s(100.0) == pytest.approx(107.5 + 100.0 * CLOCK_DRIFT)
    assert times.promised_dead_after_s == PROMISED_S_MIN + 3.5
    assert LeaseTimes(lease_s=100.0).grace_s(TIMEOUT_S_MIN) == 0.0
    assert LeaseTimes(margin_s=0.0).problems()


@pytest.mark.parametrize("doubt", ["", "promise", "gap", "late hosts"])
def test_a_host_must_self_fence_at_the_end_of_its_grace_period_unless_peers_may_hold_it(
    doubt: str,
) -> None:
    ends_at = 100.0 + TIMES.lease_s + 25.0 * (1 + CLOCK_DRIFT)
    last_grant_at = ends_at - (GRANT_GAP_S_MAX + 1 if doubt == "gap" else 0.0)
    leases = renewed_table(last_grant_at, promised_s=60.0 * (doubt == "promise"))
    if doubt == "late hosts":
        leases.late_hosts_due_at = leases.expires_at(HOST) + 0.1
    assert [leases.keeps_guests(HOST, ends_at + x) for x in (-0.01, 0.0)] == [True, False]
    assert [leases.must_self_fence(HOST, ends_at + x) for x in (-0.01, 0.0)] == [False, not doubt]
    assert leases.surely_dead_at(HOST, has_grace=False) == (
        ends_at + TIMES.promised_dead_after_s if doubt == "gap" else 100.0 + TIMES.dead_after_s()
    )


@pytest.mark.parametrize("is_provisional", [False, True])
def test_a_grant_records_the_gap_before_it_and_only_a_full_member_ends_the_gap(
    is_provisional: bool,
) -> None:
    leases = renewed_table(110.0)
    leases.grant("new", 200.0, is_provisional=is_provisional)
    assert leases.surely_dead_at(HOST) == 200.0 + TIMES.promised_dead_after_s
    assert leases.detect_grant_gap(200.5) is is_provisional


@pytest.mark.parametrize(("outage_s", "short_s"), [(15.0, math.inf), (20.0, 10.0), (45.0, 0.0)])
def test_the_time_for_late_hosts_grows_with_the_outage(outage_s: float, short_s: float) -> None:
    leases = LeaseTable(TIMES, since=0.0, predecessor=Predecessor(0.0, last_seen_at=99.0))
    for now in (100.0, 100.0 + outage_s, 101.0 + outage_s):
        leases.record_served_request(now, 50.0)
    assert leases.late_hosts_due_at == 100.0 + outage_s + TIMES.dead_after_s(50.0) - short_s


def test_a_request_is_a_heartbeat_only_while_the_grants_reach_the_host() -> None:
    leases = LeaseTable(TIMES, since=0.0, predecessor=Predecessor(0.0))

    def heartbeat_after(now: float, *, is_expired: bool) -> float:
        leases.record_request(HOST, now)
        leases.record_lease_state(HOST, now, is_expired=is_expired)
        leases.grant(HOST, now)
        return leases.last_heartbeat_at(HOST, now)

    steps = [(1.0, False), (2.0, True), (3.0, True), (50.0, True), (51.0, True), (52.0, False)]
    assert [heartbeat_after(now, is_expired=x) for now, x in steps] == [1, 2, 2, 50, 50, 52]
    assert leases.last_heartbeat_at(HOST, 52.0 + TIMES.lease_s) == -math.inf
    for host, since in ((HOST, 52.0), ("silent", 0.0)):
        due_at = since + TIMES.first_request_timeout_s
        assert [leases.has_recent_request(host, due_at + x) for x in (-0.1, 0.0)] == [True, False]
