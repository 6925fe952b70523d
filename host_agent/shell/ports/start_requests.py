"""Tracks the requests to create a guest that the hypervisor may still execute (I1).

Problem: a hung daemon executes a request when it recovers, long after the caller has given up. A
thread of the agent that was blocked can also send its request late. The absence of a process
therefore does not prove that a start has failed.

Mechanism: each request is announced immediately before it is sent, on an established connection.
It stays open until the daemon has responded, or until that process of the daemon has exited. A
start without an open request can be revoked, after which every announcement of it is refused.

Safety: announcements and revocations exclude each other. A connection ends with its daemon, so a
later daemon never receives an open request, even with socket activation. No timeout closes a
request.

See docs/design/host-health.md#a-hung-libvirtd.
"""

import threading
from collections.abc import Callable, Collection, Hashable
from dataclasses import dataclass
from functools import partial
from typing import Final

from shared.process.cache import store_newest
from shared.xenapi.errors import OperationNotAllowed

REVOCATIONS_MAX: Final = 10_000


@dataclass(frozen=True, slots=True, eq=False)
class _Request:
    daemon: Hashable


class StartRequests:
    """The open requests and revoked starts of one host. The methods are thread-safe.

    Attributes:
        first_daemon: identifies the daemon's process to which this agent connected first. An earlier
            agent may have sent requests to it. None stands for an unknown process.
    """

    def __init__(self) -> None:
        self.first_daemon: Hashable = None
        self._lock = threading.Lock()
        self._open: dict[str, list[_Request]] = {}
        self._revoked: dict[tuple[str, int], None] = {}

    def permit(self, vm_uuid: str, incarnation: int) -> None:
        """Allow the start of an incarnation, even if it has been revoked."""
        with self._lock:
            self._revoked.pop((vm_uuid, incarnation), None)

    def announce(self, vm_uuid: str, incarnation: int, daemon: Hashable) -> Callable[[], None]:
        """Open a request to the process `daemon`, and return the function that records its response.

        Raises:
            OperationNotAllowed: the start has been revoked, so the request must not be sent.
        """
        request = _Request(daemon)
        with self._lock:
            if (vm_uuid, incarnation) in self._revoked:
                raise OperationNotAllowed("the start was aborted, because it did not complete")
            self._open.setdefault(vm_uuid, []).append(request)
        return partial(self._close, vm_uuid, lambda other: other is request)

    def settle(self, vm_uuid: str, incarnation: int) -> None:
        """Close the VM's requests, because the start has its outcome, and revoke the start.

        The thread of an attempt that has timed out may not have sent its request yet.
        """
        with self._lock:
            self._open.pop(vm_uuid, None)
            store_newest(self._revoked, (vm_uuid, incarnation), None, size_max=REVOCATIONS_MAX)

    def is_revoked(self, vm_uuid: str, incarnation: int) -> bool:
        """Return whether the start of an incarnation is revoked."""
        with self._lock:
            return (vm_uuid, incarnation) in self._revoked

    def receivers(self, vm_uuid: str) -> tuple[Hashable, ...]:
        """Return the daemon of each open request for the VM."""
        with self._lock:
            return tuple(request.daemon for request in self._open.get(vm_uuid, ()))

    def revoke(self, vm_uuid: str, incarnation: int, *, exited: Collection[Hashable]) -> bool:
        """Revoke a start unless it has an open request, and return whether it is revoked.

        The requests to the daemons in `exited` are closed first.
        """
        self._close(vm_uuid, lambda request: request.daemon in exited)
        with self._lock:
            if vm_uuid in self._open:
                return False
            store_newest(self._revoked, (vm_uuid, incarnation), None, size_max=REVOCATIONS_MAX)
            return True

    def _close(self, vm_uuid: str, is_closed: Callable[[_Request], bool]) -> None:
        with self._lock:
            if left := [x for x in self._open.pop(vm_uuid, ()) if not is_closed(x)]:
                self._open[vm_uuid] = left
