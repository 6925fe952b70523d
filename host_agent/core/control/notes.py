"""How hosts without leases ask each other by storage that they share, where the network between them is gone.

One job: which questions of others to answer, and since when no other host can start a guest of this one (I1, I12).

Each host writes one note, again and again: its newest question, and whose questions it has answered. Both mean what they
mean over the network (lease.py): an answer is a promise to start nothing for the time that was asked for.

Rules: an answer names its question, and counts from when that was asked, however late it was written or is read. So storage
that is slow, or shows what was there before, only makes guests end that could have gone on. A question is answered only if
another has been seen before it, as the last one of a dead host stays. With a lease a host forgets its questions: the
promises that they were given are released. What it has seen it forgets, too, unless it goes on reading the notes.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from msgspec import Struct


class HostNote(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a host writes: its `question`, to start nothing for `promise_s`, and whose questions it has answered."""

    question: str
    promise_s: float = 0.0
    answers: dict[str, str] = {}


@dataclass(slots=True)
class NoteExchange:
    """The questions and answers of one host. `life` is different for each start of its agent."""

    life: str
    count: int = 0
    asked_at: dict[str, float] = field(default_factory=dict)
    seen: dict[str, str] = field(default_factory=dict)
    answers: dict[str, str] = field(default_factory=dict)

    def ask(self, promise_s: float, now: float) -> HostNote:
        """Return the note to write now, with a new question."""
        self.count += 1
        question = f"{self.life}/{self.count}"
        self.asked_at[question] = now
        return HostNote(question=question, promise_s=promise_s, answers=dict(self.answers))

    def to_answer(self, notes: Mapping[str, HostNote]) -> dict[str, HostNote]:
        """Return those of the others' notes, by host, that have a question which must be answered."""
        changed = {
            host: note
            for host, note in notes.items()
            if note.question != self.seen.get(host, note.question)
        }
        self.seen.update({host: note.question for host, note in notes.items()})
        return {host: note for host, note in changed.items() if note.promise_s > 0}

    def promised_since(
        self, notes: Mapping[str, HostNote], others: Iterable[str], me: str
    ) -> float:
        """Return when the oldest question was asked that all others have answered; -infinity if one has answered none."""
        asked = (
            self.asked_at.get(notes[host].answers.get(me, ""), -math.inf)
            if host in notes
            else -math.inf
            for host in others
        )
        return min(asked, default=-math.inf)

    def forget(self, *, keeps_reading: bool = False) -> None:
        """Count on no answer any more."""
        self.asked_at.clear()
        if not keeps_reading:
            self.seen.clear()
