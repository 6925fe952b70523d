"""The lease of a host: whether it may run guests, and when it must kill them.

This is the agent's half of why no guest runs twice (I1, I12): a pure state machine over monotonic seconds, on whose
result `LeaseKeeper` acts.

Time alone leads from each state to the next:
- `Valid`, and `Expiring` in its last third: guests run, and may be started unless a peer was promised otherwise.
- `Failsafe`, until `kept_until`: guests run on, and none is started.
- `Lapsed`, until `fence_at`: the same, for a last attempt to get a lease or promises.
- `MustFence`: guests are killed.
A grant leads from any of them to `Valid`; what peers or masters promise leads to `Failsafe`, but not from `MustFence`.

Rules:
- A lease begins when its request was sent, so it always ends here before it ends at the leader.
- Guests may run until `kept_until`: the end of the lease, or of what leader or peers promised. The fence time
  after it has three parts: in the first the host keeps asking, in the second the agent kills its guests,
  in the third the watchdog does.
- Failsafe: a peer that answers "no lease" promises to start nothing for `promise_s`, even if it gets a
  lease meanwhile. If *all* peers answer so, no guest of this host can run elsewhere, which lets it keep them
  for `promised_s` from the moment of the question. One missing answer, or one "I have a lease", extends nothing.
- A peer whose lease is no longer renewed answers "no lease" before it ends: hosts ask their leader at
  different moments, and the first to lose its lease could not wait for the last.
- Guests that are not bound to the lease (`unbound`) are not killed when it ends: nobody starts them elsewhere by
  himself. All others are, also those of which no leader has said anything. If a peer with a lease does not know this
  host, its pool has removed it, or was restored from an older backup: it may start any of the guests, so all are bound.
- While nobody leads, masters can let it keep its guests in a leader's place (`held`): the next leader knows of that.
- The only host of a pool needs no answers. One that does not know its peers (it never had a grant, and
  remembers none) is not alone: its guests are killed after the first lease time.
- A host that the pool has forgotten kills its guests, alone or not: the pool forgets a host only when its
  guests are dead, by proof or as an operator confirmed, and may have started them elsewhere.
- `losses` counts how often the lease was gone so long that the leader may have given up this host:
  a command that waited meanwhile must not run.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from msgspec import Struct, structs

from shared.protocol.messages import LeaseGranted
from shared.protocol.peers import PROMISED_S_MIN
from shared.protocol.unbound import NONE_UNBOUND, UnboundGuests, common

# Allowance for clock drift and scheduling delays between two hosts, on top of lease and fence.
PROMISE_MARGIN_S: Final = 1.0
PROMISE_S_MAX: Final = 60.0
# For leases as short as this a hardware watchdog is set, whatever their length is now: its timeout cannot follow them.
HARDWARE_LEASE_S: Final = 6.0


@dataclass(frozen=True, slots=True)
class Valid:
    """The lease is valid until then."""

    until: float


@dataclass(frozen=True, slots=True)
class Expiring:
    """The lease is valid until then, but renewals are missing.

    Ask the peers, so that their answers are there in time.
    """

    until: float


@dataclass(frozen=True, slots=True)
class Failsafe:
    """No lease, but no other host has one either."""

    until: float


@dataclass(frozen=True, slots=True)
class Lapsed:
    """Neither lease nor promises are left.

    The guests are killed at `fence_at`. Keep asking, start nothing.
    """

    fence_at: float


@dataclass(frozen=True, slots=True)
class MustFence:
    """Kill every guest that is bound to the lease now, and again as long as this is the result."""


def hardware_timeout_s(lease_s: float, fence_s: float) -> int:
    """Return the longest timeout of a hardware watchdog that still resets the machine in time.

    It is fed only while it would fire before the guests must be dead. A lease that is renewed in time, at the latest after
    a third of it, must leave room for that, and for a second in which the watchdog process is not scheduled.
    """
    return max(1, math.floor(lease_s * 2 / 3 + fence_s - 1.0))


LeaseStatus = Valid | Expiring | Failsafe | Lapsed | MustFence


class PeerQuestion(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A host asks another whether it has a lease; with `is_release` it releases the other's promise instead.

    `promise_s` is 0 if no promise can help any more.
    """

    asker: str
    promise_s: float
    is_release: bool = False


class PeerAnswer(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The answer: `has_lease`, or a promise to start nothing for the time that was asked for.

    Not `knows_asker`: by its last lease, the other is not in this host's pool.
    """

    host: str
    has_lease: bool
    knows_asker: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseGuard:
    """The state of one host's lease.
    `host_epoch` is the newest grant's, -1 before the first of a host's life.
    `others` are the addresses of the pool's other hosts by uuid, None while they are unknown.
    `counted_until` is what of `kept_until` leaders know of: all but the promises of peers.
    `promises` are until when this host has promised each peer to start nothing.
    `unbound` are the guests that outlive the lease.
    """

    host: str
    lease_s: float
    fence_s: float
    kept_until: float
    valid_until: float = -math.inf
    counted_until: float = -math.inf
    term: int = 0
    host_epoch: int = -1
    others: Mapping[str, str] | None = None
    promises: Mapping[str, float] = field(default_factory=dict)
    losses: int = 0
    unbound: UnboundGuests = NONE_UNBOUND

    @property
    def is_alone(self) -> bool:
        """Whether the pool has no other host."""
        return self.others is not None and not self.others

    @property
    def fence_at(self) -> float:
        """When the agent kills the guests."""
        return math.inf if self.is_alone else self.kept_until + self.fence_s / 3

    @property
    def watchdog_at(self) -> float:
        """When the watchdog kills the guests if the agent has not: a third of the fence time before they must be dead."""
        return math.inf if self.is_alone else self.kept_until + self.fence_s * 2 / 3

    @property
    def promised_s(self) -> float:
        """For how long guests are kept once all peers have promised to start nothing."""
        return max(self.lease_s, PROMISED_S_MIN)

    def question(self, now: float, *, is_release: bool = False) -> PeerQuestion:
        """Return what to ask the peers now: to start nothing for longer than the guests here can live."""
        is_over = isinstance(self.result(now), MustFence)
        promise_s = 0.0 if is_over else self.promised_s + self.fence_s + PROMISE_MARGIN_S
        return PeerQuestion(asker=self.host, promise_s=promise_s, is_release=is_release)

    def result(self, now: float) -> LeaseStatus:
        """Return what holds at `now`."""
        if now < self.valid_until - self.lease_s / 3:
            return Valid(self.valid_until)
        if now < self.valid_until:
            return Expiring(self.valid_until)
        if self.is_alone:
            return Failsafe(math.inf)
        if now < self.kept_until:
            return Failsafe(self.kept_until)
        if now < self.fence_at:
            return Lapsed(self.fence_at)
        return MustFence()

    def next_change(self, now: float) -> float:
        """Return when the result of `result` changes next without any message; infinity for never."""
        moments = (
            self.valid_until - self.lease_s / 3,
            self.valid_until,
            self.kept_until,
            self.fence_at,
            self.promised_until,
        )
        return min((moment for moment in moments if moment > now), default=math.inf)

    @property
    def promised_until(self) -> float:
        """Until when this host has promised to start nothing."""
        return max(self.promises.values(), default=-math.inf)

    def may_start(self, now: float) -> bool:
        """Return whether a guest may be started here now."""
        return self.promised_until <= now < self.valid_until

    @property
    def loss_at(self) -> float:
        """When the lease counts as lost: from then on the leader may consider the host dead, failsafe or not."""
        return max(self.valid_until, self.counted_until) + self.fence_s

    def losses_at(self, now: float) -> int:
        """Return the number of losses, including one at `now`."""
        return self.losses + (1 if now >= self.loss_at else 0)

    def was_given_up(self, grant: LeaseGranted) -> bool:
        """Return whether the leader had declared this host lost before this grant.

        Its guests may then run elsewhere, whatever kept them here: they are killed before the grant is used and before
        peers are released from their promises. This holds for a host that was alone, too: other hosts may have joined, and
        since silence is no proof against a lone host, somebody has confirmed its death.
        """
        return 0 <= self.host_epoch < grant.host_epoch

    def kept_by(self, grant: LeaseGranted) -> UnboundGuests:
        """Return the guests that go on although the leader had declared this host lost before this grant.

        They were not bound to the lease, and still are not. Of the others some may run elsewhere.
        """
        newer = self._unbound_after(grant)
        return structs.replace(newer, vms=common(self.unbound.vms, newer.vms))

    def _unbound_after(self, grant: LeaseGranted) -> UnboundGuests:
        told = grant.unbound or self.unbound
        return told if told.version > self.unbound.version else self.unbound

    def forgotten(self, now: float) -> "LeaseGuard":
        """Return the state after the leader has answered that this host left the pool: its guests are killed now.

        If it joins again, it does so as a new host.
        """
        return replace(
            self,
            valid_until=-math.inf,
            counted_until=-math.inf,
            kept_until=now - self.fence_s,
            host_epoch=-1,
            others=None,
            losses=self.losses_at(now),
            unbound=structs.replace(self.unbound, vms=()),
        )

    def granted(
        self,
        grant: LeaseGranted,
        *,
        sent_at: float,
        named: Mapping[str, str] | None = None,
    ) -> "LeaseGuard":
        """Return the state after a grant for the request sent at `sent_at`, which listed the peers `named`.

        A grant older than the current one changes nothing.
        """
        valid_until = sent_at + grant.lease_s
        if valid_until <= self.valid_until:
            return self
        # What a new host allows itself before its first grant no leader knows of.
        kept_until = self.kept_until if self.host_epoch >= 0 else -math.inf
        others = named
        if not grant.keeps_peers:
            others = {uuid: address for uuid, address in grant.peers.items() if uuid != self.host}
        return replace(
            self,
            lease_s=grant.lease_s,
            fence_s=grant.fence_s,
            valid_until=valid_until,
            counted_until=max(self.counted_until, valid_until + grant.extra_s),
            kept_until=max(kept_until, valid_until + grant.extra_s),
            term=max(self.term, grant.term),
            host_epoch=max(self.host_epoch, grant.host_epoch),
            others=others,
            losses=self.losses_at(sent_at),
            unbound=self._unbound_after(grant),
        )

    @property
    def late_at(self) -> float:
        """From when on so many renewals are missing that this host may be cut off: a third of its lease is over."""
        return self.valid_until - self.lease_s * 2 / 3

    def with_promises(self, *, asked_at: float) -> "LeaseGuard":
        """Return the state once all peers have promised to start nothing, when asked at `asked_at` or later."""
        if not self.others or asked_at >= self.fence_at:
            return self
        return replace(self, kept_until=max(self.kept_until, asked_at + self.promised_s))

    def held(self, hold_s: float, *, sent_at: float) -> "LeaseGuard":
        """Return the state after masters have answered a request of `sent_at` in the place of a leader, as there is none."""
        if sent_at >= self.fence_at:
            return self
        return replace(
            self,
            kept_until=max(self.kept_until, sent_at + hold_s),
            counted_until=max(self.counted_until, sent_at + hold_s),
            losses=self.losses_at(sent_at),
        )

    def with_peer_answers(
        self, answers: Mapping[str, PeerAnswer | None], *, asked_at: float
    ) -> "LeaseGuard":
        """Return the state after a round of questions to all peers that began at `asked_at`; None is no answer."""
        if any(x is not None and x.has_lease and not x.knows_asker for x in answers.values()):
            return replace(self, unbound=structs.replace(self.unbound, vms=()))
        for uuid in self.others or ():
            answer = answers.get(uuid)
            if answer is None or answer.host != uuid or answer.has_lease:
                return self
        return self.with_promises(asked_at=asked_at)

    def answer_peer(self, question: PeerQuestion, now: float) -> tuple[PeerAnswer, "LeaseGuard"]:
        """Return the answer to a peer and the state after it: "no lease" is a promise."""
        has_lease = isinstance(self.result(now), Valid)
        knows_asker = self.others is None or question.asker in self.others
        answer = PeerAnswer(host=self.host, has_lease=has_lease, knows_asker=knows_asker)
        if question.is_release:
            kept = {asker: x for asker, x in self.promises.items() if asker != question.asker}
            return answer, replace(self, promises=kept)
        promise_s = 0.0 if has_lease else question.promise_s
        return answer, self.promising(question.asker, promise_s, now)

    def promising(self, asker: str, promise_s: float, now: float) -> "LeaseGuard":
        """Return the state after a promise to a peer to start nothing for so long; 0: without a new one."""
        kept = {peer: until for peer, until in self.promises.items() if until > now}
        if promise_s > 0:
            until = now + min(promise_s, PROMISE_S_MAX)
            kept[asker] = max(until, kept.get(asker, until))
        return replace(self, promises=kept)
