"""Hosts without leases ask each other by notes on shared storage: no guest runs twice, however slow or stale that is."""

from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from host_agent.core.control.lease import UNSTATED_PROMISE_S_MAX, LeaseGuard, PeerQuestion
from host_agent.core.control.notes import NO_PROMISE, QUESTIONS_MAX, HostNote, NoteExchange
from shared.protocol.messages import LeaseGranted

LEASE_S, FENCE_S, MARGIN_S = 6.0, 3.0, 1.0
HOSTS = ("a", "b", "c")
GRANT = LeaseGranted(
    term=1, lease_s=LEASE_S, fence_s=FENCE_S, peers=dict.fromkeys(HOSTS, "address")
)


def read(host: str, note: HostNote, *exchanges: NoteExchange) -> list[dict[str, HostNote]]:
    return [exchange.updated({host: note}) for exchange in exchanges]


def test_a_question_is_answered_once_another_has_been_seen_before_it() -> None:
    asking, answering = NoteExchange("life of a"), NoteExchange("life of b")
    first, second = asking.ask(10.0, 100.0), asking.ask(10.0, 100.2)
    assert read("a", first, answering) == [{}], "its host may be long dead"
    assert read("a", second, answering) == [{"a": second}]
    assert read("a", second, answering) == [{}]
    answering.forget()
    assert read("a", first, answering) == [{}]


def test_the_oldest_question_counts_that_all_have_answered() -> None:
    asking = NoteExchange("life of a")
    first, second = asking.ask(10.0, 100.0), asking.ask(10.0, 100.2)
    notes = {
        "b": HostNote(question="b/1", answers={"a": second.question}),
        "c": HostNote(question="c/1", answers={"a": first.question}),
    }
    assert asking.shortest_promise(notes, ("b", "c"), "a") == (100.0, 10.0)
    assert asking.shortest_promise(notes, ("b", "c", "d"), "a") == NO_PROMISE
    assert asking.shortest_promise(notes, ("b", "c"), "somebody else") == NO_PROMISE
    asking.forget()
    assert asking.shortest_promise(notes, ("b", "c"), "a") == NO_PROMISE


def test_an_answer_of_version_0_1_0_counts_only_for_its_own_limit() -> None:
    asking = NoteExchange("life of a")
    notes = {"b": HostNote(question="b/1", answers={"a": asking.ask(640.0, 100.0).question})}
    assert asking.shortest_promise(notes, ("b",), "a") == (100.0, UNSTATED_PROMISE_S_MAX)


def test_a_long_outage_needs_bounded_memory() -> None:
    asking = NoteExchange("life of a")
    for now in range(2 * QUESTIONS_MAX):
        asking.ask(10.0, now)
    assert len(asking.asked) == QUESTIONS_MAX


class Host:
    """One of three hosts, with a lease from the beginning."""

    def __init__(self, name: str) -> None:
        self.name = name
        fresh = LeaseGuard(host=name, lease_s=LEASE_S, fence_s=FENCE_S, kept_until=100.0)
        self.guard = fresh.granted(GRANT, sent_at=100.0)
        self.granted_at = 100.0
        self.exchange = NoteExchange(f"life of {name}")
        self.written: list[HostNote] = []

    def is_given_up(self, now: float) -> bool:
        return now >= self.granted_at + LEASE_S + FENCE_S + MARGIN_S

    def get_lease(self, now: float, released: list["Host"]) -> None:
        """Get one, and release others from their promises, some of whom do not hear that."""
        self.exchange.forget()
        self.guard, self.granted_at = self.guard.granted(GRANT, sent_at=now), now
        release = PeerQuestion(asker=self.name, promise_s=0.0, is_release=True)
        for other in released:
            other.guard = other.guard.answer_peer(release, now)[1]

    def exchange_notes(self, now: float, found: dict[str, HostNote]) -> None:
        """Do what the agent does with its storage."""
        self.written.append(self.exchange.ask(self.guard.question(now).promise_s, now))
        for asker, note in self.exchange.updated(found).items():
            self.guard = self.guard.promising(asker, note.promise_s, now)
            self.exchange.answers[asker] = note.question
        others = [name for name in HOSTS if name != self.name]
        promise = self.exchange.shortest_promise(found, others, self.name)
        self.guard = self.guard.with_promises(promise.promise_s, asked_at=promise.asked_at)


@settings(max_examples=100)
@given(seed=st.integers(0, 1 << 32))
def test_nobody_can_start_the_guests_of_a_host_that_keeps_them(seed: int) -> None:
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
            if not me.is_given_up(now):  # Else its guests are killed before it goes on.
                me.get_lease(now, [x for x in hosts.values() if chance.random() < 0.9])
        elif now >= me.guard.late_at:
            others = [x for x in hosts.values() if x is not me and x.written]
            # Storage shows what was there a while ago, now and then.
            me.exchange_notes(now, {x.name: chance.choice(x.written[-8:]) for x in others})
        for host in hosts.values():
            if host.is_given_up(now) and now < host.guard.kept_until + FENCE_S:
                assert not any(x.guard.may_start(now) for x in hosts.values() if x is not host)


def test_a_stale_read_is_not_mistaken_for_a_new_question() -> None:
    asking, answering = NoteExchange("life of a"), NoteExchange("life of b")
    notes = [asking.ask(10.0, 100.0) for _ in range(10)]
    assert read("a", notes[8], answering) == [{}]
    assert read("a", notes[9], answering) == [{"a": notes[9]}]
    assert read("a", notes[8], answering) == [{}]
    assert read("a", notes[9], answering) == [{}]
    restarted = NoteExchange("next life of a").ask(10.0, 200.0)
    assert read("a", restarted, answering) == [{"a": restarted}]
