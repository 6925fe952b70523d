"""Leader authority: until when a leader may grant leases, and when its predecessor has stopped.

Problem: a new leader cannot distinguish a dead predecessor from an isolated one that still grants
leases. It may start the hosts' timeouts only from when the predecessor has certainly stopped, or it
risks split brain. A leader must keep granting during a NATS election, so that limit (`authority_s`)
is long, and always waiting for it would delay failover.

Mechanism: each renewal of the leader key names *witnesses*, which are other masters that keep
promising to remember the leader. After it has sent a renewal, a leader may grant:

- for `authority_s`, if the renewal names no witnesses;
- for PROMISE_S if it names witnesses, and beyond that only while one of their promises is valid, up
  to `authority_s`.

A new leader asks every named witness when its promises end. If one of them does not respond, the
new leader assumes the full `authority_s`.

Safety:
- One promise is enough to grant, but all responses are needed to shorten the wait. The new leader
  therefore always learns of the promise on which its predecessor relies.
- A witness that has responded to a new leader makes no further promises to older terms.
- An unacknowledged renewal may or may not have been stored. The leader stops at the earliest time
  that a new leader could assume in either case.
- A witness does not store its promises. After a restart, it responds as if it had just made one.

A leader that can neither renew its key nor receive anything from another machine always stops after
ISOLATION_TIMEOUT_S. The whole network may be down. All hosts can then keep their guests, but only
if none of them has a lease, including the host on the leader's machine.

All times are monotonic seconds, passed in as values.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from msgspec import Struct

# How long one key renewal or one witness promise permits a leader to grant leases. A new leader
# waits for this time in addition to the leases.
PROMISE_S: Final = 1.2
# How long a leader continues to grant after its last key renewal or contact with another machine.
# This exceeds the interval between contacts. It is much shorter than a lease, because the other
# hosts must outlast it without a promise from the leader's own host.
ISOLATION_TIMEOUT_S: Final = 1.5
# The same limit for a leader with witnesses, whose responses are more frequent than key renewals.
WITNESSED_ISOLATION_TIMEOUT_S: Final = 0.9
# A single witness could fail together with the JetStream leader, and the pool's leader could then
# no longer grant leases.
WITNESSES_MIN: Final = 2
# A witness considers the leader unresponsive after this long without a request.
LEADER_SILENCE_TIMEOUT_S: Final = 1.2


class WitnessQuestion(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A leader's request to a witness: for a promise of PROMISE_S, or for a report of its promises.

    Attributes:
        term: the sender's term.
        authority_s: the sender's `LeaseTimes.authority_s`.
        is_successor: the sender is a new leader, and asks when the promises to earlier leaders end.
            After responding, the witness makes no promises to older terms.
        process: the ID of the sender's process.
        beat: the number of the last key renewal that this process has sent.
    """

    term: int
    authority_s: float
    is_successor: bool = False
    process: str = ""
    beat: int = 0


class WitnessAnswer(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A witness's response to a `WitnessQuestion`. With both defaults, it is a refusal.

    Attributes:
        is_promised: the witness has made the promise that a leader requested.
        left_s: for a new leader, the seconds for which earlier leaders may still grant because of
            this witness; negative if that time has passed. None in all other responses.
    """

    is_promised: bool = False
    left_s: float | None = None


@dataclass(slots=True)
class Witness:
    """One master's state as a witness: the promises that it has made since `started_at`.

    Promises are not stored across restarts. A witness therefore responds as if it had made one just
    before it started, and makes none until every leader of that time has lost its authority.
    """

    started_at: float
    term: int = 0
    promised_until: float = -math.inf
    # The latest key renewal seen in a request, as (process, beat), and when it was first seen.
    renewal: tuple[str, int] = ("", 0)
    renewal_seen_at: float = math.inf
    # Until when a leader counts as active; infinity before the first request.
    leader_active_until: float = math.inf

    def respond(self, request: WitnessQuestion, now: float) -> WitnessAnswer:
        """Handle a request: make a promise, report earlier promises to a new leader, or refuse.

        A request is refused if its term is older than the witness's. A promise is also refused for
        `request.authority_s` after the witness has started. The call records the sender's term, its
        latest key renewal, and that a leader is active.
        """
        if request.beat and (request.process, request.beat) != self.renewal:
            self.renewal, self.renewal_seen_at = (request.process, request.beat), now
        if request.term < self.term:
            return WitnessAnswer()
        self.leader_active_until = now + LEADER_SILENCE_TIMEOUT_S
        if request.is_successor:
            self.term = request.term
            return WitnessAnswer(left_s=self.remaining_promise_s(now))
        if now - self.started_at < request.authority_s:
            return WitnessAnswer()
        self.term = request.term
        self.promised_until = now + PROMISE_S
        return WitnessAnswer(is_promised=True)

    def sent_before(self, process: str, beat: int) -> float:
        """Return an upper bound on when `process` sent key renewal `beat`; infinity if unknown."""
        last_process, last_beat = self.renewal
        return self.renewal_seen_at if process == last_process and beat <= last_beat else math.inf

    def remaining_promise_s(self, now: float) -> float:
        """Return how long leaders may still grant on this witness's promises; negative if expired.

        The start of the witness counts as a promise.
        """
        return max(self.promised_until, self.started_at + PROMISE_S) - now


@dataclass(frozen=True, slots=True, kw_only=True)
class Renewal:
    """One write of the leader key.

    Attributes:
        beat: the sequence number of the renewal.
        sent_at: when the write was sent.
        witnesses: the masters that the key names as witnesses.
        grace_s: the grace period that a new leader assumes for all hosts if it finds this key.
    """

    beat: int
    sent_at: float
    witnesses: tuple[str, ...] = ()
    grace_s: float = 0.0


@dataclass(slots=True)
class Authority:
    """Tracks until when a leader may grant leases.

    Attributes:
        authority_s: the longest time for which one key renewal permits grants.
        possible_renewals: the renewals that a new leader could find in the key: the last confirmed
            one, and all later ones that were not refused.
        promises: when the promise of each witness ends, by master name.
    """

    authority_s: float
    possible_renewals: list[Renewal] = field(default_factory=list)
    promises: dict[str, float] = field(default_factory=dict)

    def record_sent(self, renewal: Renewal) -> None:
        """Record that a key renewal was sent. It may be stored from now on."""
        self.possible_renewals.append(renewal)

    def record_stored(self, beat: int) -> None:
        """Record that renewal `beat` was stored, so that a new leader cannot find an earlier one."""
        self.possible_renewals = [
            renewal for renewal in self.possible_renewals if renewal.beat >= beat
        ]

    def record_refused(self, beat: int) -> None:
        """Record that renewal `beat` was refused and will never be stored."""
        self.possible_renewals = [
            renewal for renewal in self.possible_renewals if renewal.beat != beat
        ]

    def record_promise(self, witness: str, requested_at: float) -> None:
        """Record a witness's promise, which is valid for PROMISE_S from when it was requested."""
        self.promises[witness] = requested_at + PROMISE_S

    def end(self) -> None:
        """Give up all authority."""
        self.possible_renewals.clear()
        self.promises.clear()

    @property
    def renewed_at(self) -> float:
        """When the last confirmed renewal was sent; -infinity if there is none."""
        return self.possible_renewals[0].sent_at if self.possible_renewals else -math.inf

    @property
    def expires_at(self) -> float:
        """When the authority ends without another key renewal, regardless of promises."""
        return self.renewed_at + self.authority_s

    @property
    def grants_until(self) -> float:
        """The time until which this leader may grant leases; -infinity without a key renewal.

        It is the earliest deadline of all renewals that a new leader could find in the key.
        """
        return min(map(self._grant_deadline, self.possible_renewals), default=-math.inf)

    def may_grant(self, now: float, last_contact_at: float) -> bool:
        """Return whether this leader may grant a lease now.

        It may if `grants_until` has not passed, and it has renewed its key or had contact within
        the isolation timeout. `last_contact_at` is when it last received anything from another
        machine.
        """
        isolation_timeout_s = (
            WITNESSED_ISOLATION_TIMEOUT_S if self.witnesses else ISOLATION_TIMEOUT_S
        )
        return now < min(
            self.grants_until, max(self.renewed_at, last_contact_at) + isolation_timeout_s
        )

    @property
    def grace_s(self) -> float:
        """The longest grace period that this leader may grant now; 0 without a key renewal.

        It is the minimum over all renewals that a new leader could find in the key.
        """
        return min((renewal.grace_s for renewal in self.possible_renewals), default=0.0)

    def _grant_deadline(self, renewal: Renewal) -> float:
        """Return until when this leader may grant leases if the key holds this renewal.

        That is `authority_s` after the renewal was sent. If the renewal names witnesses, it is also
        no later than the end of their latest promise, where the renewal itself counts as a promise.
        """
        if not renewal.witnesses:
            return renewal.sent_at + self.authority_s
        promised = (self.promises.get(name, -math.inf) for name in renewal.witnesses)
        vouched_until = max(renewal.sent_at + PROMISE_S, *promised)
        return min(renewal.sent_at + self.authority_s, vouched_until)

    @property
    def witnesses(self) -> tuple[str, ...]:
        """All witnesses that a new leader could find in the key, whether or not they are alive."""
        return tuple(
            dict.fromkeys(name for renewal in self.possible_renewals for name in renewal.witnesses)
        )

    def next_witnesses(self, now: float) -> tuple[str, ...]:
        """Return the witnesses for the next renewal: the masters whose promise is still valid.

        The result is empty if there are fewer than WITNESSES_MIN.
        """
        promising = self.masters_with_promise(now)
        return promising if len(promising) >= WITNESSES_MIN else ()

    def masters_with_promise(self, now: float) -> tuple[str, ...]:
        """Return the sorted names of all masters whose promise is still valid."""
        return tuple(sorted(name for name, until in self.promises.items() if until > now))


@dataclass(slots=True)
class Predecessor:
    """When the grants of earlier leaders end. Responses of witnesses may move the times earlier.

    Attributes:
        stopped_at: when earlier leaders have certainly stopped granting leases.
        dead_at: when a host that holds only their leases has certainly stopped its guests.
        last_seen_at: when the previous leader last renewed its key. Safety does not depend on it.
    """

    stopped_at: float
    dead_at: float = -math.inf
    last_seen_at: float = math.inf


@dataclass(frozen=True, slots=True, kw_only=True)
class PredecessorLimits:
    """The limits on earlier leaders' grants, as read from the leader key at a takeover.

    Attributes:
        witnesses: the previous leader's witnesses.
        unwitnessed_until: until when earlier leaders may grant even without a witness.
        authority_until: the end of their full authority.
        dead_after_s: how long after a grant of the previous leader the guests have stopped.
        earlier_dead_at: when the guests have stopped that rely on leaders before the previous one.
            It is kept apart from `dead_after_s` so that successive takeovers do not add up
            timeouts.
        last_seen_at: when the previous leader last renewed the key.
    """

    witnesses: tuple[str, ...] = ()
    unwitnessed_until: float
    authority_until: float
    dead_after_s: float = 0.0
    earlier_dead_at: float = -math.inf
    last_seen_at: float = math.inf

    def stopped_at(self, promised_until: Mapping[str, float]) -> float:
        """Return when earlier leaders have certainly stopped granting leases.

        `promised_until` gives the end of the promises of each witness that has responded. If a
        witness is missing or the key names none, the result is the end of the full authority.
        """
        if not self.witnesses or any(name not in promised_until for name in self.witnesses):
            return self.authority_until
        promised = (promised_until[name] for name in self.witnesses)
        return min(self.authority_until, max(self.unwitnessed_until, *promised))

    def dead_at(self, promised_until: Mapping[str, float]) -> float:
        """Return when a host with no newer lease has certainly stopped its guests.

        `promised_until` is the same as for `stopped_at`.
        """
        return max(self.stopped_at(promised_until) + self.dead_after_s, self.earlier_dead_at)
