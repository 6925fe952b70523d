"""Host leases and the leader's authority: why no guest runs twice (I1, I12).

One job: compute when a host's guests are certainly dead. Monotonic seconds come in as values.

Without a further grant a host passes these states in this order; a grant leads back to the first:
- it `holds` a lease of this leader, or `may_hold` one of an earlier leader;
- it has none: it stops its guests, or keeps them for as long as peers or masters let it;
- it `is_surely_dead`: its guests are, and may start elsewhere once the log says that the host is lost.

Rules: the agent counts its lease from when it sent the request, the leader from when it answered, so the leader's count
always ends later. A host whose lease has expired is dead only after fence and margin on top. A new leader does not know its
predecessor's grants: it counts every host from when that one has certainly stopped (authority.py), and gives each host time
to send a request first. While no host holds a lease, each may keep its guests: it is alone, or all others have promised to
start nothing. So missing requests prove something only from when another host holds a lease, which the host would ask.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import astuple, dataclass, field
from typing import Final

from pool_master.core.leases.authority import Predecessor
from shared.protocol.peers import PROMISED_S_MIN

FENCE_S_MIN: Final = 1.5
# After so long without a grant to any host (seconds), it is no longer certain that some host held a lease all the time.
NOBODY_S: Final = 2.0
# A host that has lost its nats-server needs so long to find another one and ask.
HEARD_S: Final = 3.0
# A host keeps its guests for so many times as long as its renewals have been late.
LATE_TIMES: Final = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseTimes:
    """The timing parameters of a pool (seconds).

    `heartbeat_s`: interval of an agent's requests. `lease_s`: validity of a grant. `fence_s`: time that an agent without
    lease may take to kill its guests. `margin_s`: tolerance for clocks and schedulers. `authority_s`: how long a leader that
    cannot renew its leadership continues to grant. `unheld_s`: for how much longer than its lease a host may keep its guests
    while nobody could let it do so without a leader (holds.py), and at most if its renewals are late.
    """

    heartbeat_s: float = 0.5
    lease_s: float = 3.5
    fence_s: float = 1.5
    margin_s: float = 1.0
    authority_s: float = 20.0
    # 20 s in all. No leader can be elected before nats-servers have one: each waits for 4 to 9 s, and if two stand at the
    # same moment, as after 6 of 240 losses, for as long again.
    unheld_s: float = 16.5

    @property
    def heard_after_s(self) -> float:
        """How long a live host may take to send its first request to a new leader."""
        return max(3 * self.heartbeat_s, min(self.lease_s, HEARD_S))

    @property
    def dead_after_s(self) -> float:
        """How long after its last grant a host's guests are certainly dead."""
        return self.lease_s + self.fence_s + self.margin_s

    @property
    def promised_dead_after_s(self) -> float:
        """How long after the last promise of its peers a host's guests are certainly dead."""
        return self.dead_after_s + max(0.0, PROMISED_S_MIN - self.lease_s)

    def extra_s(self, late_s: float) -> float:
        """Return for how long after a lease a host may keep its guests, whose renewals have been late by so much."""
        wanted_s = min(self.unheld_s, LATE_TIMES * late_s - self.lease_s)
        # In steps, so that most answers to a host are the same.
        return min(self.unheld_s, math.ceil(max(0.0, wanted_s)))

    def problems(self) -> list[str]:
        """Return what is wrong with these times, in words; empty if they are valid."""
        wrong = []
        if not all(math.isfinite(value) for value in astuple(self)):
            return [f"not all times are numbers of seconds: {self}"]
        if self.heartbeat_s <= 0 or self.margin_s <= 0:
            wrong.append("heartbeat_s and margin_s must be above 0")
        if self.fence_s < FENCE_S_MIN:
            wrong.append(
                f"fence_s ({self.fence_s}) must be at least {FENCE_S_MIN}: a third is the agent's, a third the watchdog's,"
                " and in a third the guests must have died"
            )
        if self.lease_s < 3 * self.heartbeat_s:
            wrong.append(
                f"lease_s ({self.lease_s}) must be at least 3 heartbeats ({3 * self.heartbeat_s}):"
                " two lost requests must not fence a host"
            )
        if self.authority_s < (longest_s := self.lease_s + self.unheld_s):
            wrong.append(
                f"authority_s ({self.authority_s}) must be at least lease_s ({longest_s}):"
                " a store outage shorter than a lease must fence nobody"
            )
        return wrong


@dataclass(slots=True)
class LeaseTable:
    """The leases that one leader has granted, in its own monotonic time.

    `since` is when it began to grant, `predecessor` when earlier leaders have stopped. From `heard_since` on, if that is
    earlier, it has heard which hosts ask for leases, as it answered them while nobody led. `steady_since` is since when each
    host has held leases without a gap. `anybody_at` is the time of its last grant to any host; up to `nobody_until` possibly
    no host held a lease, so missing requests before that prove nothing. Nor do they up to `promised_until`: hosts keep their
    guests without a lease if all others have promised to start nothing, and this is when the first of these is free. It is
    infinity until one has a lease. `heard` is what each host last reported to have received, and since when it has
    reported the same; `asked` which host has asked last, and when, and `other_asked_at` when one of the others has.
    `kept_from`: as if the host had been granted a lease then, where it may keep its guests for longer (planned_restart.py).
    `kept_until(host, now)` returns until when masters may have let it keep them while nobody led (holds.py).
    """

    times: LeaseTimes
    since: float
    predecessor: Predecessor
    kept_until: Callable[[str, float], float] = lambda _host, _now: -math.inf
    heard_since: float = math.inf
    granted: dict[str, float] = field(default_factory=dict)
    kept_from: dict[str, float] = field(default_factory=dict)
    steady_since: dict[str, float] = field(default_factory=dict)
    anybody_at: float = 0.0
    nobody_until: float = 0.0
    promised_until: float = math.inf
    heard: dict[str, tuple[object, float]] = field(default_factory=dict)
    asked: tuple[str, float] = ("", -math.inf)
    other_asked_at: float = -math.inf

    def is_nobody_heard(self, now: float) -> bool:
        """Return whether possibly no host holds a lease, so that hosts may keep their guests; if so, record the time."""
        is_so = now - max(self.anybody_at, self.since) > NOBODY_S
        if is_so:
            self.nobody_until = now
        return is_so

    def note_request(self, host_uuid: str, now: float) -> None:
        """Record that a host has asked for a lease, whether or not it is granted one."""
        last, last_at = self.asked
        if last != host_uuid:
            self.other_asked_at = last_at
        self.asked = host_uuid, now

    def hears_nothing(self, host_uuid: str, content: object, now: float) -> bool:
        """Return whether the host has reported for the time of a lease that it received nothing new.

        Then grants do not reach it. If they were recorded all the same, it would never count as dead while it keeps asking.
        """
        before, since = self.heard.get(host_uuid, (None, now))
        if before != content:
            self.heard[host_uuid] = content, now
            return False
        return now - since >= self.times.lease_s

    def grant(
        self, host_uuid: str, now: float, extra_s: float = 0.0, promised_s: float = 0.0
    ) -> None:
        """Record that the host was granted a lease now, and may keep its guests for `extra_s` longer.

        For `promised_s` it keeps the promises that it has given to others.
        """
        if not self.holds(host_uuid, now):
            self.steady_since[host_uuid] = now
        self.is_nobody_heard(now)
        self.granted[host_uuid] = now
        self.kept_from[host_uuid] = max(now + extra_s, self.kept_from.get(host_uuid, now))
        self.anybody_at = max(self.anybody_at, now)
        self.promised_until = min(self.promised_until, now + promised_s)

    def holds(self, host_uuid: str, now: float) -> bool:
        """Whether the host holds a valid lease of this leader; a predecessor's do not count, as they are not known."""
        return now - self.granted.get(host_uuid, -math.inf) < self.times.lease_s

    def is_heard(self, host_uuid: str, now: float) -> bool:
        """Whether the host has just asked for a lease, or this leader is too new to know."""
        asked_at = self.granted.get(host_uuid, -math.inf)
        return now < max(asked_at + self.times.heard_after_s, self._all_heard_at)

    def are_all_heard(self, host_uuids: Iterable[str], now: float) -> bool:
        """Whether all of these hosts hold leases, or this leader is too new to know."""
        return now < self._all_heard_at or self.left_s(host_uuids, now) > 0

    def left_s(self, host_uuids: Iterable[str], now: float) -> float:
        """Return for how many seconds all of these hosts certainly hold leases; 0 if one holds none."""
        oldest = min((self.granted.get(uuid, -math.inf) for uuid in host_uuids), default=now)
        return max(0.0, oldest + self.times.lease_s - now)

    def is_steady(self, host_uuid: str, now: float) -> bool:
        """Whether the host has held leases for so long that no other still keeps its guests because this one had none."""
        since = self.steady_since.get(host_uuid, math.inf)
        return self.holds(host_uuid, now) and now - since >= self.times.promised_dead_after_s

    def may_hold(self, host_uuid: str, now: float) -> bool:
        """Whether the host may hold a lease, from this leader or its predecessor."""
        return now < max(self._last_grant(host_uuid) + self.times.lease_s, self._all_heard_at)

    def surely_dead_at(self, host_uuid: str) -> float:
        """Return when the host's guests are certainly dead, if it is granted no further lease."""
        return max(
            self._last_grant(host_uuid) + self.times.dead_after_s,
            self.nobody_until + self.times.promised_dead_after_s,
            self._all_heard_at,
        )

    def silent_since(self, host_uuid: str) -> float:
        """Return since when this leader has had no request from the host, whether or not that proves anything."""
        return max(self._last_grant(host_uuid), self.since)

    def is_surely_dead(self, host_uuid: str, now: float) -> bool:
        """Whether the host's guests are certainly dead."""
        after_hold_s = self.times.fence_s + self.times.margin_s
        return now >= max(
            self.surely_dead_at(host_uuid),
            self.kept_until(host_uuid, now) + after_hold_s,
            self.promised_until,
        )

    def _last_grant(self, host_uuid: str) -> float:
        # Our own grant may be older than the predecessor's last: both may have granted for a while.
        return max(self.kept_from.get(host_uuid, -math.inf), self.predecessor.stopped_at)

    @property
    def _all_heard_at(self) -> float:
        return min(self.since, self.heard_since) + self.times.heard_after_s
