"""Computes the grace period: how long after its lease a host may keep its protected guests.

The leader sends the grace period with each lease, as `LeaseGranted.extra_s`. During the grace
period a host starts no guests, and the leader does not declare it dead. The length follows from the
pool's state: it covers the HA timeout while high availability is enabled, and is at least
`PLANNED_RESTART_S` while the pool's services are being restarted as planned.
"""

from pool_master.core.leases.lease import LeaseTimes
from pool_master.core.state.pool import Pool
from shared.settings.definitions import RESTARTS_UNTIL
from shared.settings.ha_timeout import PLANNED_RESTART_S, timeout_of


def configured_grace_s(pool: Pool, times: LeaseTimes, *, now_us: int) -> float:
    """Return the grace period that the pool's settings require at `now_us` (UTC, microseconds).

    It covers the HA timeout if HA is enabled, and is at least PLANNED_RESTART_S during a planned
    restart of the pool's services. It is 0 if neither applies.
    """
    if not pool.pools:
        return 0.0
    record = pool.record
    timeout_grace_s = times.grace_s(timeout_of(record.ha_configuration))
    is_restarting = now_us < RESTARTS_UNTIL.value_in(record.other_config) * 1_000_000
    return max(
        timeout_grace_s if record.ha_enabled else 0.0, PLANNED_RESTART_S if is_restarting else 0.0
    )


def longest_grace_s(pool: Pool, times: LeaseTimes) -> float:
    """Return the grace period of the longest HA timeout that the pool has ever had; 0 for none.

    A new leader assumes this value if the leader key, which records the actual value, was lost.
    """
    timeout_s = pool.record.ha_longest_timeout_s if pool.pools else 0
    return times.grace_s(timeout_s) if timeout_s else 0.0
