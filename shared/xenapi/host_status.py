"""Values in the results of host.get_unresponsive_hosts and host.get_rejected_hosts."""

from enum import StrEnum
from typing import NamedTuple


class HostState(StrEnum):
    """The state of a host whose `is_unresponsive` is true."""

    UNRESPONSIVE = "unresponsive"
    RECOVERING = "recovering"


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
    EARLIER_BUILD = "earlier build"
    UNDECODABLE = "undecodable"
    UNDECODABLE_LEASE_REQUEST = "undecodable lease request"
    TOO_MANY_REPORTS = "too many reports"
    DEFECT = "defect"
