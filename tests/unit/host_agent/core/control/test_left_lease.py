"""A lease outlives its agent only as far as a leader knows of it (I12)."""

from dataclasses import replace

from host_agent.core.control.lease import LeaseGuard
from host_agent.core.control.left_lease import LeftLease, renewed
from shared.protocol.messages import LeaseGranted, LeaseHeld, LeaseRefused, LeaseRequest
from simulator.world.candidacy import FIXED_TIMES

TIMES = FIXED_TIMES
REQUEST = LeaseRequest(host="h1", journal="j", epoch=1, host_epoch=2)
GRANT = LeaseGranted(term=5, lease_s=TIMES.lease_s, fence_s=TIMES.fence_s, host_epoch=2)
LIVING = LeaseGuard(
    host="h1",
    lease_s=TIMES.lease_s,
    fence_s=TIMES.fence_s,
    kept_until=106.0,
    valid_until=106.0,
    host_epoch=2,
    others={"h2": "h2:1"},
)


def left() -> LeaseGuard:
    lease = LeftLease.of(LIVING, REQUEST)
    assert lease is not None
    return lease.guard()


def test_the_guests_live_until_the_deadline_that_the_agent_had_set() -> None:
    assert left().watchdog_at == LIVING.watchdog_at


def test_a_lease_that_the_lease_proxy_gets_ends_before_the_leader_counts_the_guests_dead() -> None:
    """Also where the answer says that no other host is left, as others may join before the next agent is there."""
    for grant in (GRANT, replace_peers({"h1": "h1:1"}), replace_peers({"h2": "h2:1"})):
        after = renewed(left(), grant, sent_at=103.0)
        assert after is not None
        assert LIVING.watchdog_at < after.watchdog_at < 103.0 + TIMES.lease_s + TIMES.fence_s


def replace_peers(peers: dict[str, str]) -> LeaseGranted:
    return LeaseGranted(
        term=5, lease_s=TIMES.lease_s, fence_s=TIMES.fence_s, host_epoch=2, peers=peers
    )


def test_masters_that_hold_the_host_count_as_a_leader_does() -> None:
    after = renewed(left(), LeaseHeld(hold_s=6.0), sent_at=103.0)
    assert after is not None
    assert after.kept_until == 109.0


def test_no_answer_and_a_refusal_extend_nothing() -> None:
    assert renewed(left(), None, sent_at=103.0) == left()
    assert renewed(left(), LeaseRefused(term=5, reason="no_authority"), sent_at=103.0) == left()


def test_a_lease_after_the_host_was_given_up_is_not_for_guests_that_may_run_elsewhere() -> None:
    later = LeaseGranted(term=5, lease_s=TIMES.lease_s, fence_s=TIMES.fence_s, host_epoch=3)
    assert renewed(left(), later, sent_at=103.0) is None


def test_a_host_without_lease_or_others_leaves_nothing_to_renew() -> None:
    assert LeftLease.of(replace(LIVING, valid_until=-float("inf")), REQUEST) is None
    assert LeftLease.of(replace(LIVING, others={}), REQUEST) is None
