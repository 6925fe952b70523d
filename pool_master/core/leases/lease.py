"""The leader's view of host leases: computes when a host's guests have certainly stopped (I1, I12).

Problem: an unresponsive host may be dead, or only isolated and still running its guests. Restarting
them elsewhere would then be a split brain.

Mechanism: a host renews a short lease, which permits it to start guests. Each lease comes with a
grace period (grace_period.py) in which the host keeps its protected guests. Without a renewal:

    last grant   lease ends          grace period ends      guests stopped   declared dead
        |-- lease_s --|------ grace_s ------|------ fence_s ------|-- margin_s --|
           `has_lease`  `keeps_guests`          self-fencing               `is_surely_dead`

Safety:
- The agent counts from when it sent the request and the leader from when it answered, so the
  leader's count ends later. `margin_s` and `CLOCK_DRIFT` allow for scheduling and clock rates.
- A deadline never moves backwards. A shorter HA timeout therefore takes effect only when all leases
  granted under the longer one have expired.
- A new leader does not know its predecessor's grants. It counts every host from when the
  predecessor has certainly stopped granting (authority.py).
- A host also keeps its guests while all its peers promise to start nothing, which they do while
  they have no lease. Missing requests therefore prove nothing while no host holds a lease.

After a general outage, in which no host could renew, each host gets the whole timeout again. That
is not needed for safety: the host has frozen its guests, and resumes them unless it is declared
dead.

All times are monotonic seconds, passed in as values.
"""

import math
from collections.abc import Iterable
from dataclasses import astuple, dataclass, field
from typing import Final

from pool_master.core.leases.authority import Predecessor
from shared.protocol.peers import GRANT_GAP_S_MAX, PROMISED_S_MIN
from shared.settings.ha_timeout import CLOCK_DRIFT, RECONNECT_MARGIN_S

FENCE_S_MIN: Final = 1.5
LEASE_S_MIN: Final = 3.5
# A lease lasts for at least this many heartbeats, so that it survives two lost requests.
HEARTBEATS_PER_LEASE: Final = 3
# The time that a host needs to switch to another nats-server and send a lease request.
FIRST_REQUEST_TIMEOUT_S: Final = 3.0
# A longer period without any renewal is a general outage. A shorter one may be a leader election,
# after which a late host has the HA timeout anyway: its deadline includes this much on top of it.
GENERAL_OUTAGE_S: Final = 15.0


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseTimes:
    """The timing parameters of a master (seconds).

    Attributes:
        heartbeat_s: the interval between an agent's lease requests.
        lease_s: how long a grant permits a host to start guests.
        fence_s: how long self-fencing may take.
        margin_s: the tolerance for clocks and schedulers.
        authority_s: how long a leader that cannot renew its key continues to grant leases.
    """

    heartbeat_s: float = 0.5
    lease_s: float = LEASE_S_MIN
    fence_s: float = FENCE_S_MIN
    margin_s: float = 1.0
    # Outlasts a NATS leader election, which takes 4 to 9 s, or up to 16 s after a split vote.
    authority_s: float = 20.0

    @property
    def first_request_timeout_s(self) -> float:
        """How long a live host may take to send its first request to a new leader."""
        return max(
            HEARTBEATS_PER_LEASE * self.heartbeat_s, min(self.lease_s, FIRST_REQUEST_TIMEOUT_S)
        )

    def grace_s(self, timeout_s: int) -> float:
        """Return the grace period with which guests survive an outage of `timeout_s` seconds.

        It allows for a last renewal that is one heartbeat older than the start of the outage, and
        for RECONNECT_MARGIN_S after its end.
        """
        return max(0.0, self.heartbeat_s + timeout_s + RECONNECT_MARGIN_S - self.lease_s)

    def dead_after_s(self, grace_s: float = 0.0) -> float:
        """Return how long after a grant with this grace period the guests have certainly stopped."""
        return self.lease_s + grace_s * (1 + CLOCK_DRIFT) + self.fence_s + self.margin_s

    @property
    def promised_dead_after_s(self) -> float:
        """The seconds after which a host that relies on peer promises has stopped its guests.

        This is `dead_after_s()`, with the lease lengthened to the shortest promise, PROMISED_S_MIN.
        """
        return self.dead_after_s() + max(0.0, PROMISED_S_MIN - self.lease_s)

    def problems(self) -> list[str]:
        """Return an error message for each invalid timing parameter; empty if all are valid."""
        errors = []
        if not all(math.isfinite(value) for value in astuple(self)):
            return [f"all times must be finite numbers of seconds: {self}"]
        if self.heartbeat_s <= 0 or self.margin_s <= 0:
            errors.append("heartbeat_s and margin_s must be above 0")
        if self.fence_s < FENCE_S_MIN:
            errors.append(
                f"fence_s ({self.fence_s}) must be at least {FENCE_S_MIN}: the agent and the "
                "watchdog each get one third of it to stop the guests, and the guests one third "
                "to exit"
            )
        if self.authority_s < self.lease_s:
            errors.append(
                f"authority_s ({self.authority_s}) must be at least as long as a lease ({self.lease_s} s,"
                f" which is {HEARTBEATS_PER_LEASE} heartbeats and at least {LEASE_S_MIN} s)"
            )
        return errors


@dataclass(slots=True)
class LeaseTable:
    """The leases that one leader has granted, in its own monotonic time. Keys are host UUIDs.

    Attributes:
        since: when this leader began to grant.
        predecessor: when the grants of earlier leaders end.
        granted_at: the time of each host's last grant.
        dead_at: when each host's guests have certainly stopped, according to this leader's grants.
        steady_since: since when each host has held leases without a gap.
        promised_until: until when each host has promised its peers to start nothing; infinity for a
            provisional member, which is therefore never steady.
        last_grant_at: the time of the last grant to any host other than a provisional member.
        grant_gap_until: the last time at which possibly no host held a lease.
        receipts: each host's last report of the responses that it has received, and since when that
            report is unchanged.
        requested_at: the time of each host's last request, whether or not it was granted.
        expired_since: since when each host has reported an expired lease despite new grants.
        last_requester: the host that sent the last request.
        other_requested_at: the time of the last request from any other host.
        served_at: the time of the last request that arrived while this leader could grant leases.
        late_hosts_due_at: when the timeout after the last general outage ends.
        postponed_until: no host is declared dead by timeout before this time, because the leader
            may have been isolated (ha/isolated_leader.py).
    """

    times: LeaseTimes
    since: float
    predecessor: Predecessor
    granted_at: dict[str, float] = field(default_factory=dict)
    dead_at: dict[str, float] = field(default_factory=dict)
    steady_since: dict[str, float] = field(default_factory=dict)
    promised_until: dict[str, float] = field(default_factory=dict)
    last_grant_at: float = 0.0
    grant_gap_until: float = 0.0
    receipts: dict[str, tuple[object, float]] = field(default_factory=dict)
    requested_at: dict[str, float] = field(default_factory=dict)
    expired_since: dict[str, float] = field(default_factory=dict)
    last_requester: str = ""
    other_requested_at: float = -math.inf
    served_at: float | None = None
    late_hosts_due_at: float = -math.inf
    postponed_until: float = -math.inf

    def detect_grant_gap(self, now: float) -> bool:
        """Return whether possibly no host holds a lease, and if so record the time.

        During such a gap, hosts may keep their guests on the promises of their peers.
        """
        is_gap = now - max(self.last_grant_at, self.since) > GRANT_GAP_S_MAX
        if is_gap:
            self.grant_gap_until = now
        return is_gap

    def record_request(self, host_uuid: str, now: float) -> None:
        """Record that a host has asked for a lease, whether or not it is granted one."""
        if self.last_requester != host_uuid:
            self.other_requested_at = self.last_request_at(self.last_requester)
        self.last_requester, self.requested_at[host_uuid] = host_uuid, now

    def record_served_request(self, now: float, grace_s: float) -> None:
        """Record a request that arrived while this leader could grant leases.

        If the request ends a general outage, late hosts get a new timeout, based on `grace_s`.
        """
        served_at = self.predecessor.last_seen_at if self.served_at is None else self.served_at
        if (outage_s := now - served_at) > GENERAL_OUTAGE_S:
            # The time to reconnect grows with the outage, so that a slow election adds only
            # seconds.
            unneeded_s = max(0.0, 2 * GENERAL_OUTAGE_S - outage_s)
            due_at = now + self.times.dead_after_s(grace_s) - unneeded_s
            self.late_hosts_due_at = max(self.late_hosts_due_at, due_at)
        self.served_at = now

    def last_request_at(self, host_uuid: str) -> float:
        """Return the time of the host's last lease request to this leader; -infinity for none."""
        return self.requested_at.get(host_uuid, -math.inf)

    def record_lease_state(self, host_uuid: str, now: float, *, is_expired: bool) -> None:
        """Record whether the host reports that its lease has expired by its own clock."""
        if not is_expired:
            self.expired_since.pop(host_uuid, None)
        elif host_uuid not in self.expired_since or not self.has_lease(host_uuid, now):
            self.expired_since[host_uuid] = now

    def last_heartbeat_at(self, host_uuid: str, now: float) -> float:
        """Return when the host last showed that it can do work; -infinity if it holds no lease.

        Requests do not count while they are refused, or while the grants reach the host too late or
        not at all. The first request after an outage counts, because the host cannot have a lease
        yet.
        """
        if not self.has_lease(host_uuid, now):
            return -math.inf
        return min(self.last_request_at(host_uuid), self.expired_since.get(host_uuid, math.inf))

    def detect_lost_responses(self, host_uuid: str, receipt: object, now: float) -> bool:
        """Record the host's receipt, and return whether it has been unchanged for a whole lease.

        `receipt` is a value from the request that changes whenever the host receives a response. If
        it stays the same, grants are not reaching the host. They must then be refused, or the host
        could never be declared dead while it keeps sending requests.
        """
        before, since = self.receipts.get(host_uuid, (None, now))
        if before != receipt:
            self.receipts[host_uuid] = receipt, now
            return False
        return now - since >= self.times.lease_s

    def grant(
        self,
        host_uuid: str,
        now: float,
        grace_s: float = 0.0,
        promised_s: float = 0.0,
        *,
        is_provisional: bool = False,
    ) -> None:
        """Record that the host was granted a lease now, with a grace period of `grace_s`.

        `promised_s` is the remaining time of the host's promises to its peers. The lease of a host
        that `is_provisional` is no evidence that other hosts have stopped their guests
        (first_lease.py).
        """
        if not self.has_lease(host_uuid, now):
            self.steady_since[host_uuid] = now
        self.detect_grant_gap(now)
        self.granted_at[host_uuid] = now
        dead_at = now + self.times.dead_after_s(grace_s)
        self.dead_at[host_uuid] = max(dead_at, self.dead_at.get(host_uuid, dead_at))
        if is_provisional:
            self.promised_until[host_uuid] = math.inf
            return
        self.last_grant_at = max(self.last_grant_at, now)
        self.promised_until[host_uuid] = now + promised_s

    def has_lease(self, host_uuid: str, now: float) -> bool:
        """Return whether the host holds an unexpired lease from this leader.

        Leases from a predecessor do not count, because this leader does not know them.
        """
        return now - self.granted_at.get(host_uuid, -math.inf) < self.times.lease_s

    def has_recent_request(self, host_uuid: str, now: float) -> bool:
        """Return whether the host has requested a lease within `first_request_timeout_s`.

        The result is also True if this leader began to grant within that time.
        """
        return (
            now
            < max(self.last_request_at(host_uuid), self.since) + self.times.first_request_timeout_s
        )

    def remaining_s(self, host_uuids: Iterable[str], now: float) -> float:
        """Return the seconds until the first of these hosts' leases expires.

        The result is 0 if a host has no lease from this leader, and `lease_s` if no hosts are
        given.
        """
        oldest = min((self.granted_at.get(uuid, -math.inf) for uuid in host_uuids), default=now)
        return max(0.0, oldest + self.times.lease_s - now)

    def is_steady(self, host_uuid: str, now: float) -> bool:
        """Return whether the host has held leases for so long that no peer relies on its promises."""
        if not self.has_lease(host_uuid, now) or now < self.promised_until[host_uuid]:
            return False
        return now - self.steady_since[host_uuid] >= self.times.promised_dead_after_s

    def may_have_lease(self, host_uuid: str, now: float) -> bool:
        """Return whether the host may hold a lease from any leader, not counting the grace period.

        The result is always True until the hosts' first requests to this leader are due.
        """
        return now < max(
            self._last_grant(host_uuid) + self.times.lease_s, self._first_requests_due_at
        )

    def keeps_guests(self, host_uuid: str, now: float) -> bool:
        """Return whether the host's lease or grace period may still be running.

        The result is always True until the hosts' first requests to this leader are due.
        """
        self_fencing_s = self.times.fence_s + self.times.margin_s
        return now < max(self.expires_at(host_uuid) - self_fencing_s, self._first_requests_due_at)

    def expires_at(self, host_uuid: str, *, has_grace: bool = True) -> float:
        """Return when the host has finished self-fencing, unless promises of its peers delay that.

        With `has_grace=False` the grace period is left out. That is safe only for a host that has
        no guests and no work.
        """
        without_grace = self._last_grant(host_uuid) + self.times.dead_after_s()
        if not has_grace:
            return without_grace
        return max(without_grace, self.dead_at.get(host_uuid, -math.inf), self.predecessor.dead_at)

    def surely_dead_at(self, host_uuid: str, *, has_grace: bool = True) -> float:
        """Return the earliest time at which the host can be declared dead if it gets no new lease.

        That is `expires_at`, or later after a gap in the grants, a general outage or a takeover.
        `has_grace=False` leaves out the grace period and the time after a general outage, which is
        safe only for a host without guests and work.
        """
        return max(
            self.expires_at(host_uuid, has_grace=has_grace),
            self.grant_gap_until + self.times.promised_dead_after_s,
            self.late_hosts_due_at if has_grace else -math.inf,
            self._first_requests_due_at,
        )

    def is_surely_dead(self, host_uuid: str, now: float, *, has_grace: bool = True) -> bool:
        """Return whether the host has certainly self-fenced, so that it can be declared dead.

        `surely_dead_at` must have passed, and some host must hold a lease without an outstanding
        promise. That rules out that the host keeps its guests past the grace period, for which it
        needs promises from all its peers. `has_grace` is the same as for `surely_dead_at`.
        """
        is_due = now >= self.surely_dead_at(host_uuid, has_grace=has_grace)
        return is_due and self._has_unpromised_holder(now)

    def must_self_fence(self, host_uuid: str, now: float) -> bool:
        """Return whether neither its grace period nor peer promises let the host keep its guests.

        The result is False until the self-fencing time before `surely_dead_at`. The call may record
        a gap in the grants (`detect_grant_gap`).
        """
        self_fencing_s = self.times.fence_s + self.times.margin_s
        return (
            not self.keeps_guests(host_uuid, now)
            and not self.detect_grant_gap(now)
            and now >= self.surely_dead_at(host_uuid) - self_fencing_s
            and self._has_unpromised_holder(now)
        )

    def _has_unpromised_holder(self, now: float) -> bool:
        """Return whether some host holds a lease and has no outstanding promise to its peers."""
        promises = self.promised_until.items()
        return any(until <= now and self.has_lease(peer, now) for peer, until in promises)

    def silence_s(self, host_uuid: str, now: float) -> float:
        """Return the time since the host's last lease, for reports to operators.

        If this leader has granted none, the time counts from when the previous leader was last
        seen.
        """
        return now - self.granted_at.get(host_uuid, min(self.since, self.predecessor.last_seen_at))

    def _last_grant(self, host_uuid: str) -> float:
        # This leader's grant may be older than the predecessor's last one, because their periods of
        # authority can overlap.
        return max(self.granted_at.get(host_uuid, -math.inf), self.predecessor.stopped_at)

    @property
    def _first_requests_due_at(self) -> float:
        return self.since + self.times.first_request_timeout_s
