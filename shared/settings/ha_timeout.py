"""The HA timeout: how long a host that cannot renew its lease keeps its protected guests running.

The timeout is one setting for the whole pool, stored as `timeout` in `pool.ha_configuration` as in
XenServer. The leader, the agents and the clients share the limits defined here.
"""

from collections.abc import Mapping
from typing import Final

from shared.limits.ranges import HA_TIMEOUT_RANGE

TIMEOUT_KEY: Final = "timeout"
TIMEOUT_S_DEFAULT: Final = 60
TIMEOUT_S_MIN: Final = int(HA_TIMEOUT_RANGE.minimum)
TIMEOUT_S_MAX: Final = HA_TIMEOUT_RANGE.maximum
# Added to every timeout. When a network outage ends, TCP backoff and NATS leader election delay the
# next lease by several seconds.
RECONNECT_MARGIN_S: Final = 10
# The minimum time that hosts keep their guests after a lease while services restart as planned.
PLANNED_RESTART_S: Final = 120.0
# The largest assumed difference between the clock rates of two machines. A machine that waits for
# another machine's timeout waits this much longer.
CLOCK_DRIFT: Final = 0.04

_TIMEOUTS: Final = {str(seconds): seconds for seconds in range(TIMEOUT_S_MIN, TIMEOUT_S_MAX + 1)}


def parse_timeout(text: str) -> int | None:
    """Return the timeout in seconds, or None if `text` is not a whole number in the valid range."""
    return _TIMEOUTS.get(text.strip())


def timeout_of(ha_configuration: Mapping[str, str]) -> int:
    """Return the timeout in `pool.ha_configuration` (seconds), or the default if it has none.

    Replay checks no values, so an invalid value also means the default.
    """
    return parse_timeout(ha_configuration.get(TIMEOUT_KEY, "")) or TIMEOUT_S_DEFAULT
