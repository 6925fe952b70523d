"""The agent's view of its lease: whether the host may start guests, and when it must self-fence.

Problem: the leader restarts protected guests elsewhere when their host's heartbeats stop. To
prevent split brain, the host must have stopped them by then, without receiving any message (I1,
I12).

Mechanism: `LeaseGuard` is a pure state machine over monotonic seconds, on which `LeaseKeeper` acts.
The passage of time leads from each state to the next, and a grant leads back to the first:

- `Valid`, and `Expiring` in the last third of the lease: guests run and may be started.
- `Failsafe`, until `run_until`: guests run, but none is started. This is the grace period, which
  covers the pool's HA timeout. Promises of peers can extend it (a lease extension).
- `Lapsed`, until `fence_at`: the same, for a last attempt to get a lease or promises.
- `MustFence`: the agent stops the guests. If it has not done so by `watchdog_at`, the watchdog
  does. The guests are frozen, so that they can resume if the whole network was down
  (docs/design/leases-and-fencing.md#freezing).

Timeline after the last successful renewal, without promises:

    sent_at                       the lease request is sent
    valid_until                   sent_at + lease_s
    run_until                     valid_until + grace_s
    fence_at                      run_until + fence_s / 3
    watchdog_at                   run_until + fence_s * 2 / 3
    run_until + fence_s           the guests must have stopped

Safety:

- A lease is timed from when its request was sent, so it always expires on the host before it
  expires at the leader.
- Near the end of the grace period the host queries its peers. A peer without a renewed lease
  promises to start nothing for `promise_s`, even if it gets a lease meanwhile. If *all* peers
  promise that, no guest of this host can run elsewhere, and the host keeps its guests for another
  lease and grace period from the time of the request. A single missing answer, or a single peer
  with a lease, prevents the extension.
- Guests that are not bound to the lease (`unbound`) are never stopped, because the pool does not
  restart them automatically. If a peer with a lease does not know this host, the pool has removed
  the host or was restored from an older backup. It may then start any guest without waiting for the
  grace period, so the host kills all its guests immediately. The peer first names the host in one
  lease request, because a restored pool waits for such a host and takes it back.
- Frozen guests resume only with a lease that proves that the host was not declared dead. They keep
  their disk locks, so the host kills them when a peer reports a failover (`with_peer_report`).
- The only host of a pool needs no promises. A host that does not know its peers never assumes that
  it is the only one.
- A host that has been removed from the pool kills its guests, even if it was the only host.
- `losses` counts how often the leader may have declared this host dead. A command that was waiting
  at that time must not run. A loss stops counting when a grant proves that the leader has not.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from msgspec import Struct, structs

from shared.protocol.fencing_exemptions import ALL_VMS, NONE_UNBOUND, UnboundGuests, intersect_vms
from shared.protocol.messages import LeaseGranted
from shared.protocol.peers import PROMISED_S_MIN
from shared.settings.ha_timeout import (
    CLOCK_DRIFT,
    RECONNECT_MARGIN_S,
    TIMEOUT_S_DEFAULT,
    TIMEOUT_S_MIN,
)

# Allowance for clock drift and scheduling delays between two hosts, on top of lease and fence.
PROMISE_MARGIN_S: Final = 1.0
# The longest promise that this host gives. It exceeds what the longest HA timeout needs.
PROMISE_S_MAX: Final = 900.0
# A host asks for promises only this long before its grace period ends. Promises block starts, so
# a short outage or a leader election must not cause any.
PROMISE_LEAD_S: Final = 10.0
# A peer counts as waiting for this long after its last query. It queries every few seconds.
WAITING_S: Final = 10.0
WAITING_PEERS_MAX: Final = 128


@dataclass(frozen=True, slots=True)
class Valid:
    """Status: the lease is valid until `until`, and is being renewed in time."""

    until: float


@dataclass(frozen=True, slots=True)
class Expiring:
    """Status: the lease is valid until `until`, but is in its last third for lack of renewals.

    If the grace period is short, the host already queries its peers, so that their answers arrive
    in time.
    """

    until: float


@dataclass(frozen=True, slots=True)
class Failsafe:
    """Status: the host has no lease, but the grace period or peers' promises let its guests run."""

    until: float


@dataclass(frozen=True, slots=True)
class Lapsed:
    """Status: the lease, the grace period and all promises have expired.

    The guests are stopped at `fence_at`. Until then the host starts nothing, and keeps requesting a
    lease and promises.
    """

    fence_at: float


@dataclass(frozen=True, slots=True)
class MustFence:
    """Status: self-fence now, by freezing or killing every guest that is bound to the lease.

    The agent repeats this for as long as the status lasts.
    """


LeaseStatus = Valid | Expiring | Failsafe | Lapsed | MustFence


class PeerRequest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A host's request to a peer: report your lease, or promise to start no guest.

    Attributes:
        asker: the UUID of the requesting host.
        promise_s: the requested length of the promise. It is 0 if no promise is needed yet, or if
            it is too late for one.
        is_release: release the peer from its earlier promise instead.
        is_waiting: the host has had a lease, and may still keep some of its guests.
    """

    asker: str
    promise_s: float
    is_release: bool = False
    is_waiting: bool = False


class PeerResponse(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A peer's response: either it `has_lease`, or it promises to start nothing as requested.

    Attributes:
        host: the UUID of the responding peer.
        knows_asker: False if the peer's last grant does not list the requesting host in the pool.
        is_undecided: that grant is older than the host's first query, so `knows_asker` stays True.
        promise_s_max: the longest promise that the peer gives.
        leased_s: the time for which the peer has held leases without a gap.
        asker_epoch: the requester's host epoch if the peer knows that it is declared dead, or 0.
    """

    host: str
    has_lease: bool
    knows_asker: bool = True
    is_undecided: bool = False
    promise_s_max: float = 0.0
    leased_s: float = 0.0
    asker_epoch: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseGuard:
    """The immutable state of one host's lease. All times are monotonic seconds.

    Attributes:
        lease_s, fence_s, grace_s: the lease time, fence time and grace period of the newest grant.
        valid_until: the end of the lease.
        run_until: the end of the grace period, including any extension by peers' promises.
        granted_until: the part of `run_until` that leaders know about, which excludes promises.
        ask_peers_at: when the host begins to request promises.
        host_epoch: the host epoch of the newest grant, or -1 before the host's very first grant.
        others: the addresses of the pool's other hosts by UUID, or None while they are unknown.
        promises: by peer, the time until which this host has promised to start nothing.
        losses: how often the leader may have declared this host dead.
        unbound: the guests that outlive the lease.
        leased_since: the start of the newest series of leases without a gap. A postponed failover
            counts as a gap.
        dead_hosts: the epochs of the hosts that the newest grant lists as declared dead, by UUID.
        must_kill: the pool may be restarting this host's guests, so they must not be frozen.
        waiting: the times of the first and the last query of each waiting peer, by UUID.
    """

    host: str
    lease_s: float
    fence_s: float
    run_until: float
    grace_s: float = 0.0
    ask_peers_at: float = -math.inf
    valid_until: float = -math.inf
    granted_until: float = -math.inf
    term: int = 0
    host_epoch: int = -1
    others: Mapping[str, str] | None = None
    promises: Mapping[str, float] = field(default_factory=dict)
    losses: int = 0
    unbound: UnboundGuests = NONE_UNBOUND
    leased_since: float = math.inf
    dead_hosts: Mapping[str, int] = field(default_factory=dict)
    must_kill: bool = False
    waiting: Mapping[str, tuple[float, float]] = field(default_factory=dict)

    @property
    def is_alone(self) -> bool:
        """Whether this host is known to be the only host of the pool."""
        return self.others is not None and not self.others

    @property
    def fence_at(self) -> float:
        """The time at which the agent self-fences. Infinity for the only host of a pool."""
        return math.inf if self.is_alone else self.run_until + self.fence_s / 3

    @property
    def watchdog_at(self) -> float:
        """The time at which the watchdog stops the guests if the agent has not.

        It is a third of the fence time before the guests must have stopped. For the only host of a
        pool it is infinity.
        """
        return math.inf if self.is_alone else self.run_until + self.fence_s * 2 / 3

    @property
    def hardware_timeout_s(self) -> int:
        """The timeout for a hardware watchdog: the longest stall that the machine survives.

        The device is fed only while it would still reset the machine before the guests must have
        stopped. The timeout is the sum of the lease time, the grace period and the fence time, less
        room for a renewal that takes a third of the lease, and for one second in which the watchdog
        process is not scheduled. It is at least TIMEOUT_S_MIN. A host that never has to self-fence,
        because it is the only host or all guests are unbound, uses at least the default HA timeout
        plus the time to reconnect.
        """
        timeout_s = math.floor(self.lease_s * 2 / 3 + self.grace_s + self.fence_s - 1.0)
        never_fences = self.is_alone or ALL_VMS in self.unbound.vms
        return max(
            timeout_s, TIMEOUT_S_DEFAULT + RECONNECT_MARGIN_S if never_fences else TIMEOUT_S_MIN
        )

    @property
    def tolerated_outage_s(self) -> float:
        """The time for which one grant lets the guests run: the HA timeout and the time to reconnect."""
        return self.lease_s + self.grace_s

    @property
    def may_freeze(self) -> bool:
        """Whether self-fencing may freeze the guests instead of killing them.

        False if the pool may be restarting them elsewhere, and before the host's first grant,
        because no later grant could then prove that thawing is safe.
        """
        return self.host_epoch >= 0 and not self.must_kill

    @property
    def may_peers_freeze(self) -> bool:
        """Whether a peer may have frozen guests, and then needs this host's storage heartbeat.

        A dead host may have frozen its guests before high availability was paused or disabled.
        """
        return bool(self.others) and (ALL_VMS not in self.unbound.vms or bool(self.dead_hosts))

    def may_thaw(self, grant: LeaseGranted) -> bool:
        """Return whether `grant` allows this host to resume its frozen guests.

        The grant must permit thawing and have an unchanged host epoch, which proves that no guest
        was restarted elsewhere. The result is False if `may_freeze` is False.
        """
        return self.may_freeze and grant.may_thaw and grant.host_epoch == self.host_epoch

    def leased_s(self, now: float) -> float:
        """Return the time for which the host has held leases without a gap; 0 if it holds none."""
        return now - self.leased_since if now < self.valid_until else 0.0

    @property
    def _promise_margin_s(self) -> float:
        return self.fence_s + PROMISE_MARGIN_S + CLOCK_DRIFT * self.grace_s

    @property
    def promise_s(self) -> float:
        """The length of the promises that this host asks for.

        It is another lease and grace period, or PROMISED_S_MIN if that is longer, plus a margin.
        """
        return max(self.tolerated_outage_s, PROMISED_S_MIN) + self._promise_margin_s

    def needs_peers(self, now: float) -> bool:
        """Return whether to query the peers: the lease is not `Valid`, and `ask_peers_at` has come."""
        return now >= self.ask_peers_at and not isinstance(self.status(now), Valid)

    def peer_request(self, now: float) -> PeerRequest:
        """Return the request to send to the peers at `now`.

        Between `ask_peers_at` and self-fencing, it asks for a promise that outlasts this host's
        guests. At other times it only queries the peers' leases, with a `promise_s` of 0.
        """
        is_useful = now >= self.ask_peers_at and not isinstance(self.status(now), MustFence)
        promise_s = self.promise_s if is_useful else 0.0
        return PeerRequest(asker=self.host, promise_s=promise_s, is_waiting=self.may_keep_guests)

    @property
    def may_keep_guests(self) -> bool:
        """Whether the host has had a lease, and need not kill all its guests."""
        return self.may_freeze or bool(self.unbound.vms)

    def waiting_peers(self, now: float) -> tuple[str, ...]:
        """Return the waiting peers that the leader may not know, for a lease request.

        The leader may then withhold the lease. The result is therefore empty shortly before this
        host would have to stop guests, because some peer has not given its promise.
        """
        has_deadline = self.ask_peers_at < math.inf and ALL_VMS not in self.unbound.vms
        if has_deadline and self.run_until - PROMISE_LEAD_S / 2 <= now < self.fence_at < math.inf:
            return ()
        known = (self.others or {}) if isinstance(self.status(now), Valid) else {}
        recent = (uuid for uuid, (_, last_at) in self.waiting.items() if now < last_at + WAITING_S)
        return tuple(uuid for uuid in recent if uuid not in known)

    def status(self, now: float) -> LeaseStatus:
        """Return the status of the lease at `now`.

        The status is `Valid`, then `Expiring` in the last third of the lease, `Failsafe` until
        `run_until`, `Lapsed` until `fence_at`, and finally `MustFence`. The only host of a pool
        stays in `Failsafe` indefinitely.
        """
        if now < self.valid_until - self.lease_s / 3:
            return Valid(self.valid_until)
        if now < self.valid_until:
            return Expiring(self.valid_until)
        if self.is_alone:
            return Failsafe(math.inf)
        if now < self.run_until:
            return Failsafe(self.run_until)
        if now < self.fence_at:
            return Lapsed(self.fence_at)
        return MustFence()

    def next_change(self, now: float) -> float:
        """Return the next time after `now` at which the state changes without any message.

        That is a status change, `ask_peers_at`, or the end of this host's promises. Infinity means
        never.
        """
        moments = (
            self.valid_until - self.lease_s / 3,
            self.valid_until,
            self.ask_peers_at,
            self.run_until,
            self.fence_at,
            self.promised_until,
        )
        return min((moment for moment in moments if moment > now), default=math.inf)

    @property
    def promised_until(self) -> float:
        """The time until which this host has promised to start no guest, or -infinity."""
        return max(self.promises.values(), default=-math.inf)

    def may_start(self, now: float) -> bool:
        """Return whether a guest may start: the lease is valid, and no promise forbids it."""
        return self.promised_until <= now < self.valid_until

    @property
    def loss_at(self) -> float:
        """The time from which the leader may consider this host dead, regardless of any promises.

        It is one fence time after the end of the lease and of the granted grace period.
        """
        return max(self.valid_until, self.granted_until) + self.fence_s

    @property
    def writes_until(self) -> float:
        """The deadline for the writes of imports and offline merges.

        It is no later than self-fencing, and is before `loss_at`. Peers' promises do not extend it
        beyond that time.
        """
        return min(self.fence_at, self.loss_at - self.fence_s * 2 / 3)

    def losses_at(self, now: float) -> int:
        """Return the number of lease losses, including the current lease if it is lost at `now`."""
        return self.losses + (1 if now >= self.loss_at else 0)

    def was_declared_dead(self, grant: LeaseGranted) -> bool:
        """Return whether the leader declared this host dead between the last grant and `grant`.

        That is the case if `grant` has a higher host epoch, and is not the host's very first grant.

        The host's guests may then be running elsewhere, whatever allowed them to run here. They are
        killed before the grant is used, and before peers are released from their promises. This
        also applies to the only host of a pool: other hosts may have joined, and because a timeout
        never declares such a host dead, its death must have been confirmed.
        """
        return 0 <= self.host_epoch < grant.host_epoch

    def surviving_guests(self, grant: LeaseGranted) -> UnboundGuests:
        """Return the guests that may keep running although this host was declared dead.

        These guests were unbound before `grant`, and still are. Any other guest may be running
        elsewhere.
        """
        newer = self._unbound_after(grant)
        return structs.replace(newer, vms=intersect_vms(self.unbound.vms, newer.vms))

    def _unbound_after(self, grant: LeaseGranted) -> UnboundGuests:
        """Return the newer of the current list of unbound guests and the list in `grant`."""
        granted = grant.unbound or self.unbound
        return granted if granted.version > self.unbound.version else self.unbound

    def with_removal(self, now: float) -> LeaseGuard:
        """Return the state after learning that the host was removed from the pool.

        All guests must be killed immediately, so the lease and the grace period are over, and no
        guest is unbound any more. The peers and the host epoch are discarded: if the host joins
        again, it does so as a new host.
        """
        return replace(
            self,
            valid_until=-math.inf,
            granted_until=-math.inf,
            ask_peers_at=-math.inf,
            run_until=now - self.fence_s,
            host_epoch=-1,
            others=None,
            losses=self.losses_at(now),
            unbound=structs.replace(self.unbound, vms=()),
        )

    def with_grant(
        self,
        grant: LeaseGranted,
        *,
        sent_at: float,
        known_peers: Mapping[str, str] | None = None,
    ) -> LeaseGuard:
        """Return the state after a grant. A grant that does not extend the lease changes nothing.

        The lease and the grace period are timed from `sent_at`. The state takes the grant's
        durations, peers and dead hosts, and its term, host epoch and unbound guests if they are
        newer. `must_kill` is cleared. `losses` increases if the host was declared dead, or if the
        request was sent at or after `loss_at` and the grant does not allow thawing.

        Args:
            sent_at: when the lease request was sent.
            known_peers: the peers that the request reported, or None if they are unknown. They
                apply if the grant omits its peer list (`keeps_peers`).
        """
        valid_until = sent_at + grant.lease_s
        if valid_until <= self.valid_until:
            return self
        # No leader knows about the time that a new host allows itself before its first grant.
        run_until = self.run_until if self.host_epoch >= 0 else -math.inf
        others = known_peers
        if not grant.keeps_peers:
            others = {uuid: address for uuid, address in grant.peers.items() if uuid != self.host}
        granted_until = max(self.granted_until, valid_until + grant.extra_s)
        # An operator can declare the host dead before its grace period is over.
        is_lost = self.was_declared_dead(grant) or (
            sent_at >= self.loss_at and not self.may_thaw(grant)
        )
        is_continued = sent_at < self.valid_until and not grant.is_failover_postponed
        return replace(
            self,
            lease_s=grant.lease_s,
            fence_s=grant.fence_s,
            grace_s=grant.extra_s,
            ask_peers_at=granted_until - PROMISE_LEAD_S,
            valid_until=valid_until,
            granted_until=granted_until,
            run_until=max(run_until, granted_until),
            term=max(self.term, grant.term),
            host_epoch=max(self.host_epoch, grant.host_epoch),
            others=others,
            losses=self.losses + is_lost,
            unbound=self._unbound_after(grant),
            leased_since=self.leased_since if is_continued else sent_at,
            dead_hosts=grant.dead_hosts,
            must_kill=False,
        )

    @property
    def renewal_overdue_at(self) -> float:
        """The time from which this host may be isolated: a third of the lease has passed unrenewed."""
        return self.valid_until - self.lease_s * 2 / 3

    def with_promises(self, promise_s: float, *, asked_at: float) -> LeaseGuard:
        """Return the state after all peers have promised to start nothing for `promise_s` seconds.

        The grace period is extended to `promise_s` after `asked_at`, when the promises were
        requested, less a safety margin. It is never shortened. The promises are ignored if no peers
        are known, if the host had to self-fence by `asked_at`, or if it must kill its guests.
        """
        if not self.others or asked_at >= self.fence_at or self.must_kill:
            return self
        run_until = asked_at + promise_s - self._promise_margin_s
        return replace(self, run_until=max(self.run_until, run_until))

    def without_promises(self) -> LeaseGuard:
        """Return the state without the extension of the grace period that peers' promises gave.

        The peers can then be released. This host's own promises to its peers are unchanged.
        """
        return replace(self, run_until=self.granted_until)

    def with_peer_responses(
        self, answers: Mapping[str, PeerResponse | None], promise_s: float, *, asked_at: float
    ) -> LeaseGuard:
        """Return the state after requesting a promise of `promise_s` from all peers at `asked_at`.

        `answers` are by peer UUID, and None means no response. The grace period is extended only if
        all peers have promised, and by no more than the lowest `promise_s_max` allows.

        An answer from a peer with a lease prevents the extension, and may reveal a failover
        (`with_peer_report`). If that peer does not know this host, a failover is always assumed,
        and the unbound guests must be killed too.
        """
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

    def with_peer_report(self, leased_s: float, host_epoch: int, *, now: float) -> LeaseGuard:
        """Return the state that kills the guests, if a peer's report implies a failover.

        That is the case if the peer knows that this host was declared dead, or if self-fencing is
        due and the peer has held leases for at least `tolerated_outage_s`. Otherwise the state is
        unchanged.

        Args:
            leased_s: the time for which the peer has held leases without a gap.
            host_epoch: this host's epoch if the peer knows that it is declared dead, otherwise 0.
            now: when this host requested the report, by network or by storage heartbeat.
        """
        is_declared_dead = 0 <= self.host_epoch < host_epoch
        # Before this host has self-fenced, the peer may still lose its lease too.
        is_overdue = now >= self.fence_at and leased_s >= self.tolerated_outage_s
        return self.with_failover(now) if is_declared_dead or is_overdue else self

    def with_failover(self, now: float) -> LeaseGuard:
        """Return the state after learning that the pool may be restarting this host's guests.

        The grace period is cut off at `now`, or at the end of a lease that is still valid.
        Self-fencing then kills the guests instead of freezing them.
        """
        ends_at = max(now, self.valid_until)
        return replace(
            self,
            run_until=min(self.run_until, ends_at),
            granted_until=min(self.granted_until, ends_at),
            must_kill=True,
        )

    def without_promises_to(self, dead: Mapping[str, float]) -> LeaseGuard:
        """Return the state without the promises to dead peers.

        `dead` maps their uuids to the end of each promise when the lease was requested. A promise
        that was renewed since stays, because the peer may have returned.
        """
        remaining = {
            peer: until for peer, until in self.promises.items() if dead.get(peer) != until
        }
        return replace(self, promises=remaining)

    def answer_peer(self, request: PeerRequest, now: float) -> tuple[PeerResponse, LeaseGuard]:
        """Return the response to a peer's lease query, and this host's new state.

        The response states whether this host's lease is `Valid`, for how long it has held leases,
        and whether it knows the peer as a member of the pool or as declared dead. Unless its lease
        is `Valid`, this host promises to start no guest for the requested time, up to
        PROMISE_S_MAX. A release request instead cancels the promise to that peer.
        """
        has_lease = isinstance(self.status(now), Valid)
        is_listed = self.others is None or request.asker in self.others
        guard = self._with_waiting_peer(request.asker, now) if request.is_waiting else self
        first_at, _ = guard.waiting.get(request.asker, (-math.inf, -math.inf))
        is_new = request.is_waiting and first_at + self.lease_s >= self.valid_until
        response = PeerResponse(
            host=self.host,
            has_lease=has_lease,
            knows_asker=is_listed or is_new,
            is_undecided=has_lease and is_new and not is_listed,
            promise_s_max=PROMISE_S_MAX,
            leased_s=self.leased_s(now),
            asker_epoch=self.dead_hosts.get(request.asker, 0),
        )
        if request.is_release:
            remaining = {asker: x for asker, x in self.promises.items() if asker != request.asker}
            return response, replace(self, promises=remaining)
        promise_s = 0.0 if has_lease else request.promise_s
        return response, guard.with_promise_to(request.asker, promise_s, now)

    def _with_waiting_peer(self, peer_uuid: str, now: float) -> LeaseGuard:
        waiting = {uuid: x for uuid, x in self.waiting.items() if now < x[1] + WAITING_S}
        if peer_uuid in waiting or len(waiting) < WAITING_PEERS_MAX:
            waiting[peer_uuid] = waiting.get(peer_uuid, (now, now))[0], now
        return replace(self, waiting=waiting)

    def with_promise_to(self, peer_uuid: str, promise_s: float, now: float) -> LeaseGuard:
        """Return the state after promising `peer_uuid` to start nothing for `promise_s` seconds.

        Expired promises are dropped. With a `promise_s` of 0, no new promise is made. A promise
        lasts for at most `PROMISE_S_MAX`, and never shortens an earlier one.
        """
        active = {peer: until for peer, until in self.promises.items() if until > now}
        if promise_s > 0:
            until = now + min(promise_s, PROMISE_S_MAX)
            active[peer_uuid] = max(until, active.get(peer_uuid, until))
        return replace(self, promises=active)
