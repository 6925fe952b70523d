"""The port interface for the process of the hypervisor's daemon, such as libvirtd."""

from enum import Enum, auto
from typing import Protocol


class DaemonState(Enum):
    """The state of a daemon, which determines whether a restart can help."""

    RESPONDS = auto()
    # It does not respond, but computes, waits for a CPU, or waits for I/O.
    BUSY = auto()
    # It does not respond, and all its threads sleep or are stopped.
    IDLE = auto()
    DOWN = auto()


class HypervisorDaemon(Protocol):
    """The daemon of one host. Its guests survive its restart."""

    async def observe(self) -> DaemonState:
        """Return the daemon's state since the previous call, within a few seconds."""
        ...

    async def restart(self) -> None:
        """Kill the daemon if it exists, wait for its exit, and start a new one.

        Raises:
            OperationNotAllowed: the old process has not exited, or the new one has not started.
        """
        ...
