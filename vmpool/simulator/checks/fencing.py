"""Checks that a host self-fences only after an outage that lasted for the whole HA timeout (I33).

The check uses the injected faults and the timeout in the log, never the agent's own deadline. An
agent or a leader that computes a wrong deadline therefore cannot justify a kill.

The *outage* of a host is a series of periods in which faults may have prevented its renewals:

- A fault of the host, of its link or of the whole pool counts for as long as it lasts.
- The loss of a master or a nats-server counts only for one election, unless the quorum is lost.
- An operator's request to fence a host justifies any kill until the host is declared dead.
- Two periods belong to the same outage if the gap is too short to reconnect or to elect a leader.

The check overestimates outages (it ignores which master leads, for example), so it can miss an
early kill, but it does not report a justified one.
"""

import math
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from pool_master.core.state.pool import Pool
from shared.settings.ha_timeout import RECONNECT_MARGIN_S, TIMEOUT_S_MIN, timeout_of
from vmpool.simulator.memory.servers import ELECTION_S, QUORUM, SERVERS
from vmpool.simulator.world.candidacy import COMPRESSED_TIMES
from vmpool.simulator.world.cluster import Cluster
from vmpool.simulator.world.disruptions import Disruption

SHORT_OUTAGES_ARE_HARMLESS: Final = "33 Outages shorter than the HA timeout stop no guests"

# The time from the end of a host's fault to its next renewal.
HOST_RECOVERY_DELAY_S: Final = 3.0
# The longest election among nats-servers, and the time that a master then needs to take over.
ELECTION_S_MAX: Final = ELECTION_S[1]
TAKEOVER_DELAY_S: Final = 6.0
# The time that a reachable host needs to receive a new timeout.
PROPAGATION_DELAY_S: Final = 3.0
# The rate of the fastest host clock that seeds draw.
CLOCK_RATE_MAX: Final = 1.03


class Outage(NamedTuple):
    """A period without renewals. Renewals must have resumed at `recovered_at`."""

    began_at: float
    ended_at: float
    recovered_at: float


class FencingChecks:
    """Checks I33 in one cluster; `fail(invariant, text)` receives the violations."""

    def __init__(self, cluster: Cluster, pool: Pool, fail: Callable[[str, str], None]) -> None:
        self._cluster = cluster
        self._pool = pool
        self._fail = fail
        # Each HA timeout in the event log, with the time at which it was set.
        self._timeouts: list[tuple[float, int]] = [(-math.inf, TIMEOUT_S_MIN)]

    def rewind(self, pool: Pool) -> None:
        """Continue with the state of a restored pool."""
        self._pool = pool

    def record_timeout(self, *, since: float) -> None:
        """Record the pool's HA timeout if HA is enabled and the timeout has changed.

        Call this at the start and after every log record. The timeout applies from the time `since`.
        """
        if self._pool.pools and self._pool.record.ha_enabled:
            timeout_s = timeout_of(self._pool.record.ha_configuration)
            if timeout_s != self._timeouts[-1][1]:
                self._timeouts.append((since, timeout_s))

    @property
    def longest_grace_period_s(self) -> float:
        """An upper bound for the time that a host could run guests without a lease.

        This is the longest HA timeout so far plus the reconnection margin, or 0 with compressed
        lease times.
        """
        if self._has_compressed_times:
            return 0.0
        return max(timeout_s for _, timeout_s in self._timeouts) + RECONNECT_MARGIN_S

    def check_kill(self, host: str, vm_uuid: str) -> None:
        """Check that an outage justifies the self-fencing that has just stopped a guest.

        Call this only for a host that has not been declared dead.
        """
        if any(x.is_fencing_requested and x.name_label == host for x in self._pool.hosts.values()):
            return
        now, masters = self._cluster.loop.time(), len(self._cluster.masters)
        outage = last_outage(self._cluster.disruptions, host, masters=masters, now=now)
        if outage is None or now > outage.recovered_at:
            self._fail(
                SHORT_OUTAGES_ARE_HARMLESS,
                f"{host} stopped {vm_uuid}, although no fault prevented renewals",
            )
            return
        elapsed_s = now - outage.began_at
        if self._has_compressed_times:
            # The compressed timeout includes the time to reconnect.
            timeout_s, reconnect_s = COMPRESSED_TIMES.lease_s - COMPRESSED_TIMES.heartbeat_s, 0
            duration_s = elapsed_s
        else:
            timeout_s, reconnect_s = self._shortest_timeout_s(outage.began_at), RECONNECT_MARGIN_S
            duration_s = min(now, outage.ended_at) - outage.began_at
        if duration_s < timeout_s or elapsed_s * CLOCK_RATE_MAX < timeout_s + reconnect_s:
            self._fail(
                SHORT_OUTAGES_ARE_HARMLESS,
                f"{host} stopped {vm_uuid} {elapsed_s:.1f} s after the start of an outage that"
                f" lasted {duration_s:.1f} s; the timeout is {timeout_s:.0f} s",
            )

    @property
    def _has_compressed_times(self) -> bool:
        return self._cluster.lease_times == COMPRESSED_TIMES

    def _shortest_timeout_s(self, outage_began_at: float) -> float:
        """Return the shortest HA timeout that a host may be using in this outage.

        The candidates are the last timeout that it has certainly received, and all later ones.
        """
        since = outage_began_at - PROPAGATION_DELAY_S
        received = [timeout_s for at, timeout_s in self._timeouts if at <= since][-1]
        return min([received, *(timeout_s for at, timeout_s in self._timeouts if at > since)])


def last_outage(
    disruptions: list[Disruption], host: str, *, masters: int, now: float
) -> Outage | None:
    """Return the latest period begun by `now` in which faults could prevent lease renewals.

    Faults of `host` or of the whole pool, elections and losses of quorum count. A period that
    begins before the recovery from the previous one is merged with it. `masters` is the number of
    masters. The result may end after `now`, and is None if there was no such period.
    """
    periods = [*_fault_periods(disruptions, host), *_quorum_losses(disruptions, masters)]
    outage = None
    for period in sorted(x for x in periods if x.began_at <= now):
        if outage is None or period.began_at > outage.recovered_at:
            outage = period
        else:
            ended_at = max(outage.ended_at, period.ended_at)
            outage = Outage(
                outage.began_at, ended_at, max(outage.recovered_at, period.recovered_at)
            )
    return outage


def _fault_periods(disruptions: Iterable[Disruption], host: str) -> Iterator[Outage]:
    for fault in disruptions:
        ended_at = fault.ended_at + fault.delay_s
        if fault.affects_all_hosts:
            yield Outage(fault.began_at, ended_at, ended_at + ELECTION_S_MAX + TAKEOVER_DELAY_S)
        if host in fault.hosts:
            yield Outage(fault.began_at, ended_at, ended_at + HOST_RECOVERY_DELAY_S)
        if fault.masters or fault.servers:
            elected_at = fault.began_at + ELECTION_S_MAX
            yield Outage(fault.began_at, elected_at, elected_at + TAKEOVER_DELAY_S)


def _quorum_losses(disruptions: list[Disruption], masters: int) -> Iterator[Outage]:
    """Yield the periods in which no master can lead, or too few nats-servers are available."""
    faults = [fault for fault in disruptions if fault.masters or fault.servers]
    for at in (fault.began_at for fault in faults):
        active = [fault for fault in faults if fault.began_at <= at < fault.ended_at]
        # The quorum returns when enough of the active faults have ended.
        ended_at = None
        active.sort(key=lambda fault: fault.ended_at)
        while _is_quorum_lost(active, masters):
            ended_at = active.pop(0).ended_at
        if ended_at is not None:
            yield Outage(at, ended_at, ended_at + ELECTION_S_MAX + TAKEOVER_DELAY_S)


def _is_quorum_lost(faults: list[Disruption], masters: int) -> bool:
    lost_masters = {name for fault in faults for name in fault.masters}
    lost_servers = {name for fault in faults for name in fault.servers}
    return len(lost_masters) >= masters or SERVERS - len(lost_servers) < QUORUM
