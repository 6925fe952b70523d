"""How hosts without leases ask each other by storage that they share, where the network between them is gone.

One job: which questions of others to answer, and since when no other host can start a guest of this one (I1, I12).

Each host writes one note, again and again: its newest question, and whose questions it has answered. Both mean what they
mean over the network (lease.py): an answer is a promise to start nothing for the time that was asked for.

Rules: an answer names its question, and counts from when that was asked, however late it was written or is read. So storage
that is slow, or shows what was there before, only makes guests end that could have gone on. A question is answered only if
another has been seen before it, as the last one of a dead host stays. With a lease a host forgets its questions: the
promises that they were given are released. It also forgets which questions it has seen.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec import Struct

from host_agent.core.control.lease import PROMISE_S_MAX, UNSTATED_PROMISE_S_MAX

# Older questions are dropped, so that an outage of any length needs bounded memory.
QUESTIONS_MAX: Final = 5_000


class HostNote(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One host's storage heartbeat: its request for a promise of `promise_s`, and its answers to peers.

    Each answer is a promise that lasts for `promise_s_max` at most. `leased_s` and `dead_hosts` let a host
    with frozen guests detect a failover, as in `LeaseGuard.with_peer_report`. Version 0.1.0 omits them.
    """

    question: str
    promise_s: float = 0.0
    answers: dict[str, str] = {}
    promise_s_max: float = UNSTATED_PROMISE_S_MAX
    leased_s: float | None = None
    dead_hosts: dict[str, int] = {}


class Promise(NamedTuple):
    """A promise to start nothing for `promise_s` seconds, counted from `asked_at`."""

    asked_at: float
    promise_s: float


NO_PROMISE: Final = Promise(-math.inf, 0.0)


@dataclass(slots=True)
class NoteExchange:
    """The questions and answers of one host. `life` is different for each start of its agent."""

    life: str
    count: int = 0
    asked: dict[str, Promise] = field(default_factory=dict)
    seen: dict[str, str] = field(default_factory=dict)
    answers: dict[str, str] = field(default_factory=dict)

    def ask(self, promise_s: float, now: float) -> HostNote:
        """Return the note to write now, with a new question."""
        self.count += 1
        question = f"{self.life}/{self.count}"
        self.asked[question] = Promise(now, promise_s)
        self.asked.pop(f"{self.life}/{self.count - QUESTIONS_MAX}", None)
        return HostNote(
            question=question,
            promise_s=promise_s,
            answers=dict(self.answers),
            promise_s_max=PROMISE_S_MAX,
        )

    def updated(self, notes: Mapping[str, HostNote]) -> dict[str, HostNote]:
        """Return the peers' notes, by host, that are newer than the ones that were read before."""
        changed = {
            host: note
            for host, note in notes.items()
            if _is_newer(note.question, self.seen.setdefault(host, note.question))
        }
        self.seen.update({host: note.question for host, note in changed.items()})
        return changed

    def shortest_promise(
        self, notes: Mapping[str, HostNote], others: Iterable[str], me: str
    ) -> Promise:
        """Return the peer's promise that ends first; `NO_PROMISE` if a peer has answered no question."""

        def promise_of(note: HostNote) -> Promise:
            asked_at, promise_s = self.asked.get(note.answers.get(me, ""), NO_PROMISE)
            return Promise(asked_at, min(promise_s, note.promise_s_max))

        promises = (promise_of(notes[host]) if host in notes else NO_PROMISE for host in others)
        return min(promises, key=lambda each: each.asked_at + each.promise_s, default=NO_PROMISE)

    def forget(self) -> None:
        """Stop relying on earlier answers, and treat the peers' current questions as unseen."""
        self.asked.clear()
        self.seen.clear()


def _is_newer(question: str, seen: str) -> bool:
    """Return whether `question` was asked after `seen`. Storage may return an older version of a note.

    Questions of different starts of an agent have no order, and count as newer.
    """
    (life, _, count), (seen_life, _, seen_count) = question.rpartition("/"), seen.rpartition("/")
    # Compares decimal numbers without parsing them, because another host has written them.
    return life != seen_life or (len(count), count) > (len(seen_count), seen_count)
