"""Until when a leader may grant leases, and when a new leader can be sure that its predecessor no longer does.

One job: track a leader's renewals and its witnesses' promises, a witness's own promises, and the time at which the
predecessor has certainly stopped. Monotonic seconds come in as values.

Rules: each renewal of the leadership key lists its witnesses, other masters that promise to remember the leader. A leader
without witnesses may grant for `authority_s` after it sent a renewal. One with witnesses may grant for `ALONE_S`, and longer
only while at least one of them keeps promising. A new leader asks all of them, and assumes the full `authority_s` if one
does not answer. An unanswered renewal may or may not have been stored: the leader stops at the earliest time that a new
leader could assume in either case.

A leader that can neither renew its key nor hear another machine stops after `LONE_S` in any case. Perhaps no machine hears
another: then all hosts can keep their guests, but only if none of them has a lease, not even the leader's own.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from msgspec import Struct

# For how long one renewal or promise allows a leader to grant (seconds). A new leader waits for it, on top of the leases.
ALONE_S: Final = 1.2
# For how long a leader grants after it has last renewed its key or heard another machine: for longer than it takes to do so
# again, and much less than a lease, which the other hosts must survive without the word of its own.
LONE_S: Final = 1.5
# The same for one that has witnesses: they answer more often than it renews.
WITNESSED_LONE_S: Final = 0.9
# With a single witness, the store's leader and the witness could fail at once, and the leader could no longer grant.
WITNESSES_MIN: Final = 2
# A witness regards the leader as silent when it has received no question for this long.
QUIET_S: Final = 1.2


class WitnessQuestion(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A leader asks a master to remember it for `ALONE_S`; a new leader (`is_successor`) asks what was promised to others.

    Once a master has answered a new leader, it promises nothing to older terms. `authority_s` is that of the sender.
    `beat` is the number of the last renewal that the leader's `process` has sent. Masters of version
    0.1.0 use term 0 to request a lease extension for a host, which is always refused.
    """

    term: int
    authority_s: float
    is_successor: bool = False
    process: str = ""
    beat: int = 0


class WitnessAnswer(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """`is_promised` answers a leader. `left_s` answers a new leader: seconds for which others may still grant (< 0: none).

    None means that the question was refused.
    """

    is_promised: bool = False
    left_s: float | None = None


@dataclass(slots=True)
class Witness:
    """The promises that one master has made to leaders since its start at `began`.

    Promises from before a restart are not stored. So it answers as if it had made one just before it started, and makes none
    until every leader of that time has lost its authority.
    """

    began: float
    term: int = 0
    promised_until: float = -math.inf
    # The newest renewal of which it has heard, and when it did first.
    renewal: tuple[str, int] = ("", 0)
    renewal_heard_at: float = math.inf
    # Until when a leader counts as active; infinity before the first question.
    leader_active_until: float = math.inf

    def answer(self, question: WitnessQuestion, now: float) -> WitnessAnswer:
        """Make the promise, or report those made to others."""
        if not question.term:
            return WitnessAnswer()
        if question.beat and (question.process, question.beat) != self.renewal:
            self.renewal, self.renewal_heard_at = (question.process, question.beat), now
        if question.term < self.term:
            return WitnessAnswer()
        self.leader_active_until = now + QUIET_S
        if question.is_successor:
            self.term = question.term
            return WitnessAnswer(left_s=self.left_s(now))
        if now - self.began < question.authority_s:
            return WitnessAnswer()
        self.term = question.term
        self.promised_until = now + ALONE_S
        return WitnessAnswer(is_promised=True)

    def sent_before(self, process: str, beat: int) -> float:
        """Return a time before which a leader has sent this renewal; infinity if that is not known."""
        last_process, last_beat = self.renewal
        return self.renewal_heard_at if process == last_process and beat <= last_beat else math.inf

    def left_s(self, now: float) -> float:
        """Return for how many seconds leaders may still grant because of this master's promises; below 0: no longer."""
        return max(self.promised_until, self.began + ALONE_S) - now


@dataclass(frozen=True, slots=True, kw_only=True)
class Renewal:
    """One write of the leadership key; `sent` is when it was sent.

    `grace_s` is the grace period that a new leader assumes for all hosts if it finds this key.
    """

    beat: int
    sent: float
    witnesses: tuple[str, ...] = ()
    grace_s: float = 0.0


@dataclass(slots=True)
class Authority:
    """A leader's authority to grant. `possible` are the renewals that may be in the store: the last confirmed and later."""

    authority_s: float
    possible: list[Renewal] = field(default_factory=list)
    promises: dict[str, float] = field(default_factory=dict)

    def sent(self, renewal: Renewal) -> None:
        """Record that a renewal was sent."""
        self.possible.append(renewal)

    def stored(self, beat: int) -> None:
        """Record that this renewal is in the store."""
        self.possible = [renewal for renewal in self.possible if renewal.beat >= beat]

    def refused(self, beat: int) -> None:
        """Record that this renewal was refused: it is not in the store, and never will be."""
        self.possible = [renewal for renewal in self.possible if renewal.beat != beat]

    def promised(self, witness: str, asked_at: float) -> None:
        """Record a witness's promise."""
        self.promises[witness] = asked_at + ALONE_S

    def end(self) -> None:
        """Give up all authority."""
        self.possible.clear()
        self.promises.clear()

    @property
    def renewed_at(self) -> float:
        """When the last confirmed renewal was sent."""
        return self.possible[0].sent if self.possible else -math.inf

    @property
    def until(self) -> float:
        """Until when this leader may continue, if witnesses keep promising."""
        return self.renewed_at + self.authority_s

    @property
    def grants_until(self) -> float:
        """Until when it may grant: the earliest time that a new leader could assume, whichever renewal it finds."""
        return min(map(self._counted_until, self.possible), default=-math.inf)

    def may_grant(self, now: float, heard_at: float) -> bool:
        """Return whether this leader grants now; `heard_at` is when it has last heard another machine."""
        lone_s = WITNESSED_LONE_S if self.witnesses else LONE_S
        return now < min(self.grants_until, max(self.renewed_at, heard_at) + lone_s)

    @property
    def grace_s(self) -> float:
        """The longest grace period that can be granted now, whichever key a new leader finds."""
        return min((renewal.grace_s for renewal in self.possible), default=0.0)

    def _counted_until(self, renewal: Renewal) -> float:
        if not renewal.witnesses:
            return renewal.sent + self.authority_s
        promised = (self.promises.get(name, -math.inf) for name in renewal.witnesses)
        vouched_until = max(renewal.sent + ALONE_S, *promised)
        return min(renewal.sent + self.authority_s, vouched_until)

    @property
    def witnesses(self) -> tuple[str, ...]:
        """The witnesses that must keep promising: all that a new leader may find in the key, alive or not."""
        return tuple(dict.fromkeys(name for renewal in self.possible for name in renewal.witnesses))

    def living(self, now: float) -> tuple[str, ...]:
        """Return the witnesses to name in the next renewal: those whose promise is still valid; none if they are too few."""
        promising = self.promising(now)
        return promising if len(promising) >= WITNESSES_MIN else ()

    def promising(self, now: float) -> tuple[str, ...]:
        """Return all masters whose promise is still valid."""
        return tuple(sorted(name for name, until in self.promises.items() if until > now))


@dataclass(slots=True)
class Predecessor:
    """When the grants of earlier leaders end. Answers of witnesses may move the times earlier.

    Attributes:
        stopped_at: when earlier leaders have certainly stopped granting leases.
        dead_at: when a host that holds only their leases has certainly stopped its guests.
        last_seen_at: when the previous leader last renewed its key. Safety does not depend on it.
    """

    stopped_at: float
    dead_at: float = -math.inf
    last_seen_at: float = math.inf


@dataclass(frozen=True, slots=True, kw_only=True)
class Inheritance:
    """The limits on earlier leaders' grants, as read from the leader key at a takeover.

    Attributes:
        witnesses: the previous leader's witnesses.
        surely_until: until when earlier leaders may grant even without a witness.
        at_most_until: the end of their full authority.
        dead_after_s: how long after a grant of the previous leader the guests have stopped.
        earlier_dead_at: when the guests have stopped that rely on leaders before the previous one.
            It is kept apart from `dead_after_s` so that successive takeovers do not add up timeouts.
        last_seen_at: when the previous leader last renewed the key.
    """

    witnesses: tuple[str, ...] = ()
    surely_until: float
    at_most_until: float
    dead_after_s: float = 0.0
    earlier_dead_at: float = -math.inf
    last_seen_at: float = math.inf

    def stopped_at(self, until: Mapping[str, float]) -> float:
        """Return when earlier leaders have certainly stopped; `until` holds when each witness's promises end."""
        if not self.witnesses or any(name not in until for name in self.witnesses):
            return self.at_most_until
        promised = (until[name] for name in self.witnesses)
        return min(self.at_most_until, max(self.surely_until, *promised))

    def dead_at(self, until: Mapping[str, float]) -> float:
        """Return when a host with no newer lease has certainly stopped its guests."""
        return max(self.stopped_at(until) + self.dead_after_s, self.earlier_dead_at)
