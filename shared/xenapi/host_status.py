"""Values in the results of host.get_unresponsive_hosts and host.get_rejected_hosts.

Clients of any version compare or parse these values. In the web UI, `decodeStatus` is their only
reader.
"""

from typing import Final, NamedTuple

# Stored format: do not reword.
UNRESPONSIVE: Final = "unresponsive"
# Stored format: do not reword.
RECOVERING: Final = "recovering"
# Follows UNRESPONSIVE if a failover is pending; the argument is the remaining time in seconds.
# Stored format: do not reword.
_FAILOVER_COUNTDOWN: Final = ", failover in {} s"
# The `reason` for rejecting an agent whose host has not been added to the pool.
# Stored format: do not reword.
UNKNOWN_HOST: Final = "unknown host"


class HostStatus(NamedTuple):
    """The status of an unresponsive host.

    Attributes:
        state: UNRESPONSIVE or RECOVERING.
        failover_in_s: the time until high availability restarts the host's VMs, if it will.
    """

    state: str
    failover_in_s: int | None = None

    def encode(self) -> str:
        """Return the text that host.get_unresponsive_hosts reports."""
        if self.failover_in_s is None:
            return self.state
        return self.state + _FAILOVER_COUNTDOWN.format(self.failover_in_s)
