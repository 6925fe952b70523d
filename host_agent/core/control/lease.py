"""The agent's view of its lease: whether the host may start guests, and when it must self-fence.

Problem: the leader restarts protected guests elsewhere when it no longer hears from their host. The
host must have stopped them by then, without being told (I1, I12).

Mechanism: `LeaseGuard` is a pure state machine over monotonic seconds, on which `LeaseKeeper` acts.
Time alone leads from each state to the next, and a grant leads back to the first:

- `Valid`, and `Expiring` in the last third of the lease: guests run and may be started.
- `Failsafe`, until `kept_until`: guests run, but none is started. This is the grace period, which
  covers the pool's HA timeout. Promises of peers can extend it.
- `Lapsed`, until `fence_at`: the same, for a last attempt to get a lease or promises.
- `MustFence`: the agent stops the guests. If it has not done so by `watchdog_at`, the watchdog does.
  The guests are frozen, so that they can resume if the whole network was down (ADR 62).

Safety:
- A lease begins when its request was sent, so it always ends here before it ends at the leader.
- Near the end of the grace period the host asks its peers. A peer without a renewed lease promises
  to start nothing for `promise_s`, even if it gets a lease meanwhile. If *all* peers promise that, no
  guest of this host can run elsewhere, and the host keeps its guests for another lease and grace
  period from the time of the question. One missing answer, or one peer with a lease, extends nothing.
- Guests that are not bound to the lease (`unbound`) are never stopped, because the pool does not
  restart them automatically. If a peer with a lease does not know this host, the pool has removed
  the host or was restored from an older backup. It may then start any guest without waiting for the
  grace period, so the host kills all its guests immediately.
- Frozen guests resume only with a lease that proves that the host was not declared dead. They keep
  their disk locks, so the host kills them when a peer reports a failover (`with_peer_report`).
- The only host of a pool needs no promises. A host that does not know its peers is not alone.
- A host that the pool has forgotten kills its guests, alone or not.
- `losses` counts how often the leader may have declared this host dead. A command that was waiting
  at that time must not run. A loss stops counting when a grant proves that the leader has not.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from msgspec import Struct, structs

from shared.protocol.ha_timeout import CLOCK_DRIFT, RECONNECT_S, TIMEOUT_S_DEFAULT, TIMEOUT_S_MIN
from shared.protocol.messages import LeaseGranted
from shared.protocol.peers import PROMISED_S_MIN
from shared.protocol.unbound import EVERY, NONE_UNBOUND, UnboundGuests, common

# Allowance for clock drift and scheduling delays between two hosts, on top of lease and fence.
PROMISE_MARGIN_S: Final = 1.0
# The longest promise that this host gives. It exceeds what the longest HA timeout needs.
PROMISE_S_MAX: Final = 900.0
# The limit of version 0.1.0, whose answers do not state one.
UNSTATED_PROMISE_S_MAX: Final = 60.0
# A host asks for promises only this long before its grace period ends. Promises block starts, so
# a short outage or a leader election must not cause any.
PROMISE_LEAD_S: Final = 10.0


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
    """The host has no lease, but keeps its guests: by the grace period, or by its peers' promises."""

    until: float


@dataclass(frozen=True, slots=True)
class Lapsed:
    """Neither lease nor promises are left.

    The guests are stopped at `fence_at`. Keep asking, start nothing.
    """

    fence_at: float


@dataclass(frozen=True, slots=True)
class MustFence:
    """Freeze or kill every guest that is bound to the lease now, and again as long as this is the result."""


LeaseStatus = Valid | Expiring | Failsafe | Lapsed | MustFence


class PeerQuestion(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A host asks another whether it has a lease; with `is_release` it releases the other's promise instead.

    `promise_s` is 0 if no promise is needed yet, or none can help any more.
    """

    asker: str
    promise_s: float
    is_release: bool = False


class PeerAnswer(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The answer: `has_lease`, or a promise to start nothing for the time that was asked for.

    Not `knows_asker`: by its last lease, the other is not in this host's pool. A promise lasts for
    `promise_s_max` at most. `leased_s` is the time for which the peer has held leases without a gap.
    `asker_epoch` is the asker's host epoch if the peer knows that the asker is declared dead.
    """

    host: str
    has_lease: bool
    knows_asker: bool = True
    promise_s_max: float = UNSTATED_PROMISE_S_MAX
    leased_s: float = 0.0
    asker_epoch: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseGuard:
    """The state of one host's lease.
    `host_epoch` is the newest grant's, -1 before the first of a host's life.
    `others` are the addresses of the pool's other hosts by uuid, None while they are unknown.
    `counted_until` is what of `kept_until` leaders know of: all but the promises of peers.
    `grace_s` is the grace period of the newest grant. From `asks_from` on, the host asks for promises.
    `promises` are until when this host has promised each peer to start nothing.
    `unbound` are the guests that outlive the lease.
    `leased_since` is the start of the newest series of leases without a gap.
    `dead_hosts` is the newest grant's.
    `must_kill`: the pool may be restarting this host's guests, so they must not be frozen.
    """

    host: str
    lease_s: float
    fence_s: float
    kept_until: float
    grace_s: float = 0.0
    asks_from: float = -math.inf
    valid_until: float = -math.inf
    counted_until: float = -math.inf
    term: int = 0
    host_epoch: int = -1
    others: Mapping[str, str] | None = None
    promises: Mapping[str, float] = field(default_factory=dict)
    losses: int = 0
    unbound: UnboundGuests = NONE_UNBOUND
    leased_since: float = math.inf
    dead_hosts: Mapping[str, int] = field(default_factory=dict)
    must_kill: bool = False

    @property
    def is_alone(self) -> bool:
        """Whether the pool has no other host."""
        return self.others is not None and not self.others

    @property
    def fence_at(self) -> float:
        """When the agent stops the guests."""
        return math.inf if self.is_alone else self.kept_until + self.fence_s / 3

    @property
    def watchdog_at(self) -> float:
        """When the watchdog stops the guests if the agent has not: a third of the fence time before the limit."""
        return math.inf if self.is_alone else self.kept_until + self.fence_s * 2 / 3

    @property
    def hardware_timeout_s(self) -> int:
        """The timeout for a hardware watchdog, which is the longest stall that the machine survives.

        The device is fed only while it would still reset the machine before the guests must have
        stopped. The timeout leaves room for a renewal that takes a third of the lease, and for one
        second in which the watchdog process is not scheduled. A host that never has to self-fence
        uses at least the default HA timeout.
        """
        timeout_s = math.floor(self.lease_s * 2 / 3 + self.grace_s + self.fence_s - 1.0)
        never_fences = self.is_alone or EVERY in self.unbound.vms
        return max(timeout_s, TIMEOUT_S_DEFAULT + RECONNECT_S if never_fences else TIMEOUT_S_MIN)

    @property
    def tolerated_outage_s(self) -> float:
        """The time for which one grant lets the guests run: the HA timeout and the time to reconnect."""
        return self.lease_s + self.grace_s

    @property
    def may_freeze(self) -> bool:
        """Whether self-fencing freezes the guests. Without a host epoch, no lease could resume them."""
        return self.host_epoch >= 0 and not self.must_kill

    def may_thaw(self, grant: LeaseGranted) -> bool:
        """Return whether the grant proves that no frozen guest was restarted elsewhere."""
        return self.may_freeze and grant.may_thaw and grant.host_epoch == self.host_epoch

    def leased_s(self, now: float) -> float:
        """Return the time for which the host has held leases without a gap; 0 if it holds none."""
        return now - self.leased_since if now < self.valid_until else 0.0

    @property
    def _promise_margin_s(self) -> float:
        return self.fence_s + PROMISE_MARGIN_S + CLOCK_DRIFT * self.grace_s

    @property
    def promise_s(self) -> float:
        """The length of the promises that this host asks for: another lease and grace period, and a margin."""
        return max(self.tolerated_outage_s, PROMISED_S_MIN) + self._promise_margin_s

    def needs_peers(self, now: float) -> bool:
        """Return whether the host has to ask its peers: it has no fresh lease, and little time left."""
        return now >= self.asks_from and not isinstance(self.result(now), Valid)

    def question(self, now: float) -> PeerQuestion:
        """Return what to ask the peers now: to start nothing for longer than the guests here can live."""
        is_useful = now >= self.asks_from and not isinstance(self.result(now), MustFence)
        return PeerQuestion(asker=self.host, promise_s=self.promise_s if is_useful else 0.0)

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
            self.asks_from,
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

    @property
    def writes_until(self) -> float:
        """When offline merges must stop: before the lease is lost, and no later than the guests."""
        return min(self.fence_at, self.loss_at - self.fence_s * 2 / 3)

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
            asks_from=-math.inf,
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
        counted_until = max(self.counted_until, valid_until + grant.extra_s)
        # An operator can declare the host dead before its grace period is over.
        is_lost = self.was_given_up(grant) or (sent_at >= self.loss_at and not self.may_thaw(grant))
        return replace(
            self,
            lease_s=grant.lease_s,
            fence_s=grant.fence_s,
            grace_s=grant.extra_s,
            asks_from=counted_until - PROMISE_LEAD_S,
            valid_until=valid_until,
            counted_until=counted_until,
            kept_until=max(kept_until, counted_until),
            term=max(self.term, grant.term),
            host_epoch=max(self.host_epoch, grant.host_epoch),
            others=others,
            losses=self.losses + is_lost,
            unbound=self._unbound_after(grant),
            leased_since=self.leased_since if sent_at < self.valid_until else sent_at,
            dead_hosts=grant.dead_hosts,
            must_kill=False,
        )

    @property
    def late_at(self) -> float:
        """From when on so many renewals are missing that this host may be cut off: a third of its lease is over."""
        return self.valid_until - self.lease_s * 2 / 3

    def with_promises(self, promise_s: float, *, asked_at: float) -> "LeaseGuard":
        """Return the state once all peers have promised, at `asked_at` or later, to start nothing for `promise_s`."""
        if not self.others or asked_at >= self.fence_at or self.must_kill:
            return self
        kept_until = asked_at + promise_s - self._promise_margin_s
        return replace(self, kept_until=max(self.kept_until, kept_until))

    def without_promises(self) -> "LeaseGuard":
        """Return the state that relies on the lease alone, so that the peers' promises can be released."""
        return replace(self, kept_until=self.counted_until)

    def held(self, hold_s: float, *, sent_at: float) -> "LeaseGuard":
        """Return the state after masters of version 0.1.0 have extended the lease, for a request of `sent_at`."""
        if sent_at >= self.fence_at:
            return self
        return replace(
            self,
            kept_until=max(self.kept_until, sent_at + hold_s),
            counted_until=max(self.counted_until, sent_at + hold_s),
            losses=self.losses_at(sent_at),
        )

    def with_peer_answers(
        self, answers: Mapping[str, PeerAnswer | None], promise_s: float, *, asked_at: float
    ) -> "LeaseGuard":
        """Return the state after asking all peers at `asked_at` for a promise of `promise_s`; None is no answer."""
        leased = [answer for answer in answers.values() if answer and answer.has_lease]
        if any(not answer.knows_asker for answer in leased):
            no_guests = structs.replace(self.unbound, vms=())
            return replace(self.with_failover(asked_at), unbound=no_guests)
        if leased:
            leased_s = max(answer.leased_s for answer in leased)
            host_epoch = max(answer.asker_epoch for answer in leased)
            return self.with_peer_report(leased_s, host_epoch, now=asked_at)
        for uuid in self.others or ():
            answer = answers.get(uuid)
            if answer is None or answer.host != uuid:
                return self
            promise_s = min(promise_s, answer.promise_s_max)
        return self.with_promises(promise_s, asked_at=asked_at)

    def with_peer_report(self, leased_s: float, host_epoch: int, *, now: float) -> "LeaseGuard":
        """Return the state after a report of a peer, by network or by storage heartbeat.

        Args:
            leased_s: the time for which the peer has held leases without a gap.
            host_epoch: this host's epoch if the peer knows that it is declared dead, otherwise 0.
            now: when this host requested the report.
        """
        is_declared_dead = 0 <= self.host_epoch < host_epoch
        # Before this host has self-fenced, the peer may still lose its lease too.
        is_overdue = now >= self.fence_at and leased_s >= self.tolerated_outage_s
        return self.with_failover(now) if is_declared_dead or is_overdue else self

    def with_failover(self, now: float) -> "LeaseGuard":
        """Return the state in which the guests are killed when the lease ends, without a grace period."""
        ends_at = max(now, self.valid_until)
        return replace(
            self,
            kept_until=min(self.kept_until, ends_at),
            counted_until=min(self.counted_until, ends_at),
            must_kill=True,
        )

    def without_promises_to(self, dead: Mapping[str, float]) -> "LeaseGuard":
        """Return the state without the promises to dead peers.

        `dead` maps their uuids to the end of each promise when the lease was requested. A promise
        that was renewed since stays, because the peer may have returned.
        """
        kept = {peer: until for peer, until in self.promises.items() if dead.get(peer) != until}
        return replace(self, promises=kept)

    def answer_peer(self, question: PeerQuestion, now: float) -> tuple[PeerAnswer, "LeaseGuard"]:
        """Return the answer to a peer and the state after it: "no lease" is a promise."""
        has_lease = isinstance(self.result(now), Valid)
        knows_asker = self.others is None or question.asker in self.others
        answer = PeerAnswer(
            host=self.host,
            has_lease=has_lease,
            knows_asker=knows_asker,
            promise_s_max=PROMISE_S_MAX,
            leased_s=self.leased_s(now),
            asker_epoch=self.dead_hosts.get(question.asker, 0),
        )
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
