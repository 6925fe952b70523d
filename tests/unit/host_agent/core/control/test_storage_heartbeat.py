"""Storage heartbeats between hosts without leases never allow a split brain.

This holds however slow or stale the shared storage is.
"""

from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from host_agent.core.control.lease import PROMISE_S_MAX, LeaseGuard, PeerRequest
from host_agent.core.control.storage_heartbeat import (
    NO_PROMISE,
    REQUESTS_MAX,
    HeartbeatExchange,
    HeartbeatRecord,
)
from shared.protocol.messages import LeaseGranted

LEASE_S, FENCE_S, MARGIN_S = 6.0, 3.0, 1.0
HOSTS = ("a", "b", "c")
GRANT = LeaseGranted(
    term=1, lease_s=LEASE_S, fence_s=FENCE_S, peers=dict.fromkeys(HOSTS, "address")
)


def read(
    host: str, note: HeartbeatRecord, *exchanges: HeartbeatExchange
) -> list[dict[str, HeartbeatRecord]]:
    return [exchange.take_new_records({host: note}) for exchange in exchanges]


def test_a_request_is_acknowledged_only_after_an_earlier_one_was_seen() -> None:
    asking, answering = HeartbeatExchange("life of a"), HeartbeatExchange("life of b")
    first, second = asking.next_record(10.0, 100.0), asking.next_record(10.0, 100.2)
    assert read("a", first, answering) == [{}], "its host may be long dead"
    assert read("a", second, answering) == [{"a": second}]
    assert read("a", second, answering) == [{}]
    answering.reset()
    assert read("a", first, answering) == [{}]


def test_the_oldest_request_that_all_peers_have_acknowledged_counts() -> None:
    asking = HeartbeatExchange("life of a")
    first, second = asking.next_record(10.0, 100.0), asking.next_record(10.0, 100.2)
    notes = {
        "b": HeartbeatRecord(
            question="b/1", answers={"a": second.question}, promise_s_max=PROMISE_S_MAX
        ),
        "c": HeartbeatRecord(
            question="c/1", answers={"a": first.question}, promise_s_max=PROMISE_S_MAX
        ),
    }
    assert asking.shortest_promise(notes, ("b", "c"), "a") == (100.0, 10.0)
    assert asking.shortest_promise(notes, ("b", "c", "d"), "a") == NO_PROMISE
    assert asking.shortest_promise(notes, ("b", "c"), "somebody else") == NO_PROMISE
    asking.reset()
    assert asking.shortest_promise(notes, ("b", "c"), "a") == NO_PROMISE


def test_an_answer_counts_only_for_the_peers_own_limit() -> None:
    asking = HeartbeatExchange("life of a")
    notes = {
        "b": HeartbeatRecord(
            question="b/1",
            answers={"a": asking.next_record(640.0, 100.0).question},
            promise_s_max=60.0,
        )
    }
    assert asking.shortest_promise(notes, ("b",), "a") == (100.0, 60.0)


def test_a_long_outage_needs_bounded_memory() -> None:
    asking = HeartbeatExchange("life of a")
    for now in range(2 * REQUESTS_MAX):
        asking.next_record(10.0, now)
    assert len(asking.requests) == REQUESTS_MAX


class Host:
    """One of three hosts, with a lease from the beginning."""

    def __init__(self, name: str) -> None:
        self.name = name
        fresh = LeaseGuard(host=name, lease_s=LEASE_S, fence_s=FENCE_S, run_until=100.0)
        self.guard = fresh.with_grant(GRANT, sent_at=100.0)
        self.granted_at = 100.0
        self.exchange = HeartbeatExchange(f"life of {name}")
        self.written: list[HeartbeatRecord] = []

    def is_declared_dead(self, now: float) -> bool:
        return now >= self.granted_at + LEASE_S + FENCE_S + MARGIN_S

    def get_lease(self, now: float, released: list[Host]) -> None:
        """Get one, and release others from their promises, some of whom do not hear that."""
        self.exchange.reset()
        self.guard, self.granted_at = self.guard.with_grant(GRANT, sent_at=now), now
        release = PeerRequest(asker=self.name, promise_s=0.0, is_release=True)
        for other in released:
            other.guard = other.guard.answer_peer(release, now)[1]

    def exchange_notes(self, now: float, found: dict[str, HeartbeatRecord]) -> None:
        """Do what the agent does with its storage."""
        self.written.append(self.exchange.next_record(self.guard.peer_request(now).promise_s, now))
        for asker, note in self.exchange.take_new_records(found).items():
            self.guard = self.guard.with_promise_to(asker, note.promise_s, now)
            self.exchange.answers[asker] = note.question
        others = [name for name in HOSTS if name != self.name]
        promise = self.exchange.shortest_promise(found, others, self.name)
        self.guard = self.guard.with_promises(promise.promise_s, asked_at=promise.asked_at)


@settings(max_examples=100)
@given(seed=st.integers(0, 1 << 32))
def test_no_peer_can_start_the_guests_of_a_host_that_still_runs_them(seed: int) -> None:
    """The leader counts a host dead some time after its last lease, and does not know of any promise."""
    now, chance = 100.0, Random(seed)
    hosts = {name: Host(name) for name in HOSTS}
    # When each loses the leader, and when it finds it again.
    outages = {name: (chance.uniform(100, 102), chance.uniform(104, 150)) for name in HOSTS}
    while now < 140.0:
        now += chance.uniform(0.0, 0.4)
        me = hosts[chance.choice(HOSTS)]
        lost_at, found_at = outages[me.name]
        if not lost_at < now < found_at:
            if not me.is_declared_dead(now):  # A dead host first kills its guests.
                me.get_lease(now, [x for x in hosts.values() if chance.random() < 0.9])
        elif now >= me.guard.renewal_overdue_at:
            others = [x for x in hosts.values() if x is not me and x.written]
            # Storage shows what was there a while ago, now and then.
            me.exchange_notes(now, {x.name: chance.choice(x.written[-8:]) for x in others})
        for host in hosts.values():
            if host.is_declared_dead(now) and now < host.guard.run_until + FENCE_S:
                assert not any(x.guard.may_start(now) for x in hosts.values() if x is not host)


def test_a_stale_read_is_not_mistaken_for_a_new_request() -> None:
    asking, answering = HeartbeatExchange("journal/1"), HeartbeatExchange("life of b")
    notes = [asking.next_record(10.0, 100.0) for _ in range(10)]
    assert read("a", notes[8], answering) == [{}]
    assert read("a", notes[9], answering) == [{"a": notes[9]}]
    assert read("a", notes[8], answering) == [{}]
    assert read("a", notes[9], answering) == [{}]
    restarted = HeartbeatExchange("journal/2").next_record(10.0, 200.0)
    assert read("a", restarted, answering) == [{"a": restarted}]


def test_the_promise_that_ends_first_counts_even_if_it_was_requested_last() -> None:
    asking = HeartbeatExchange("a")
    requests = {"b": asking.next_record(60.0, 100.0), "c": asking.next_record(10.0, 101.0)}
    records = {
        peer: HeartbeatRecord(question="", answers={"a": x.question}, promise_s_max=x.promise_s_max)
        for peer, x in requests.items()
    }
    assert asking.shortest_promise(records, ("b", "c"), "a") == (101.0, 10.0)
    assert asking.shortest_promise(records, (), "a") == NO_PROMISE
