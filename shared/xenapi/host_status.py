"""The states of hosts, and the results of host.get_unresponsive_hosts and get_rejected_hosts."""

from enum import StrEnum
from typing import NamedTuple


class HostState(StrEnum):
    """The state of a host whose `is_unresponsive` is true."""

    UNRESPONSIVE = "unresponsive"
    RECOVERING = "recovering"


def host_state(
    *,
    is_live: bool,
    is_unreachable: bool,
    is_enabled: bool,
    has_reported: bool,
    has_faults: bool,
    power_action: str,
    unresponsive: str,
) -> str:
    """Return a host's state as one word, for the CLI and the metrics.

    An "unreachable" host may still run guests. A "joining" host has not reported its resources yet.

    Args:
        power_action: the host's `pending_power_action`.
        unresponsive: a `HostState`, or "" if the host responds.
    """
    if is_unreachable:
        return "unreachable"
    if not is_live or (unresponsive and power_action):
        offline_state = "lost" if has_reported else "joining"
        return {"reboot": "rebooting", "shutdown": "off"}.get(power_action, offline_state)
    in_service = "degraded" if has_faults else "live"
    return unresponsive or (in_service if is_enabled else "disabled")


class HostStatus(NamedTuple):
    """The status of an unresponsive host.

    Attributes:
        failover_in_s: the time until high availability restarts the host's VMs, if it will.
    """

    state: HostState
    failover_in_s: int | None = None

    @property
    def text(self) -> str:
        """The state and the countdown, for display."""
        countdown = "" if self.failover_in_s is None else f", failover in {self.failover_in_s} s"
        return self.state.value + countdown

    def to_map(self) -> dict[str, str]:
        """Return the host's entry in the result of host.get_unresponsive_hosts."""
        return {"state": self.state.value, "text": self.text}


class RejectionReason(StrEnum):
    """Why the leader rejects an agent's messages. The values are also the labels of a metric."""

    UNKNOWN_HOST = "unknown host"
    OTHER_HOST = "another host's name"
    UNDECODABLE = "undecodable"
    UNDECODABLE_LEASE_REQUEST = "undecodable lease request"
    TOO_MANY_REPORTS = "too many reports"
    DEFECT = "defect"
