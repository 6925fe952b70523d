"""Opens libvirt connections, and runs libvirt's process-wide event loop.

Every thread has its own connection to the daemon. If threads share a connection, libvirt clients
before 10.4 write into the stacks of finished calls (CVE-2024-4418). That has crashed agents while
libvirtd hung.
"""

import contextlib
import json
import threading
from collections.abc import Callable, Iterator
from typing import Any, Final

import libvirt
import libvirt_qemu

from host_agent.core.domains.state import end_of
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from host_agent.shell.qemu.host_memory import shrinkable_arc
from host_agent.shell.qemu.pid_files import embedded_root
from shared.process.threads import PartitionedThreads
from shared.protocol.messages import DomainChange

# The keepalive interval, and the number of missed responses that closes a connection.
KEEPALIVE_INTERVAL_S: Final = 3
KEEPALIVE_MISSES_MAX: Final = 3
KIB: Final = 1024
# ebtables 1.8.9 can report the first text for any command if other nftables rules change at the same
# moment. For the update of a NIC, libvirt replaces it with the second.
_EBTABLES_CONFLICTS: Final = ("RULE_DELETE failed", "failed to add new filter rules")
_EBTABLES_RETRIES_MAX: Final = 3

_process_lock = threading.Lock()
_event_threads: list[threading.Thread] = []
# The connections to embedded drivers are cached, because libvirt can open such a driver only a few
# times per process.
_embedded: dict[str, Any] = {}


def open_libvirt(uri: str) -> Any:
    """Open a libvirt connection. For an embedded driver, return the cached connection.

    The first call also starts libvirt's event thread. Connections to a daemon use keepalives.
    """
    with _process_lock:
        if not _event_threads:
            _start_event_thread()
        if uri in _embedded:
            return _embedded[uri]
        if embedded_root(uri):
            _embedded[uri] = libvirt.open(uri)
            return _embedded[uri]
    # Open outside the lock, because the call blocks if libvirtd hangs.
    connection = libvirt.open(uri)
    # Not every driver supports keepalives.
    with contextlib.suppress(libvirt.libvirtError):
        connection.setKeepAlive(KEEPALIVE_INTERVAL_S, KEEPALIVE_MISSES_MAX)
    return connection


class ThreadConnections:
    """The connections to one libvirt instance: `first` for events, and one per thread."""

    def __init__(self, uri: str) -> None:
        self.first: Any = open_libvirt(uri)
        self.uri = uri
        self._is_shared = is_shared_connection(uri)
        self._by_thread: dict[int, Any] = {}

    def for_current_thread(self) -> Any:
        """Return the calling thread's connection, opening it on first use.

        Raises:
            libvirt.libvirtError: the connection cannot be opened.
        """
        if self._is_shared:
            return self.first
        thread = threading.get_ident()
        if thread not in self._by_thread:
            self._by_thread[thread] = open_libvirt(self.uri)
        return self._by_thread[thread]

    def are_alive(self) -> bool:
        """Return whether `first` and this thread's connection are open, without a remote call."""
        connection = self._by_thread.get(threading.get_ident(), self.first)
        try:
            return bool(self.first.isAlive() and connection.isAlive())
        except libvirt.libvirtError:
            return False

    def forget(self) -> None:
        """Drop the per-thread connections. Each closes when its thread no longer uses it."""
        self._by_thread.clear()


class DaemonCheck:
    """Checks libvirtd on its own thread and connection, so that no other call can delay it."""

    def __init__(self, uri: str) -> None:
        self._uri, self._thread = uri, PartitionedThreads(1, "libvirt-check")
        self._connection: Any = None

    async def check(self) -> None:
        """Return once the daemon has responded, or raise HypervisorUnavailable.

        An embedded driver has no daemon, and is not checked.
        """
        if not embedded_root(self._uri):
            await self._thread.run(None, self.query)

    def query(self) -> None:
        """Block until the daemon has responded, or raise HypervisorUnavailable."""
        try:
            if self._connection is None:
                self._connection = open_libvirt(self._uri)
            # This call locks no domain. Unlike most such queries, it is not served by the priority
            # workers, which still respond when all ordinary workers are stuck.
            with ignoring(libvirt.VIR_ERR_NO_SUPPORT):
                self._connection.getCPUMap(0)
        except libvirt.libvirtError as error:
            self._connection = None
            raise HypervisorUnavailable(str(error)) from None


def free_memory(connection: Any) -> int:
    """Return the bytes of host memory that are available to guests, including caches.

    The caches are the page cache and the ZFS ARC. If the driver has no memory statistics, only the
    unused memory is counted.
    """
    try:
        stats = connection.getMemoryStats(libvirt.VIR_NODE_MEMORY_STATS_ALL_CELLS, 0)
    except libvirt.libvirtError:
        return int(connection.getFreeMemory())
    free_kib = sum(int(stats.get(name, 0)) for name in ("free", "buffers", "cached"))
    return KIB * free_kib + shrinkable_arc()


class GuestResets:
    """Tracks the domains that a guest reboot has stopped. libvirt reports those as shut down."""

    def __init__(self, connection: Any) -> None:
        self._vms: set[str] = set()
        # Only the QEMU driver has monitor events.
        with contextlib.suppress(libvirt.libvirtError):
            libvirt_qemu.qemuMonitorEventRegister(
                connection, None, "SHUTDOWN", self._on_shutdown_event, None
            )

    def _on_shutdown_event(self, _: Any, domain: Any, *event: Any) -> None:
        if any("guest-reset" in str(part) for part in event):
            self._vms.add(domain.UUIDString())

    def forget(self, vm_uuid: str) -> None:
        """Discard the recorded reboot of a domain that is being undefined."""
        self._vms.discard(vm_uuid)

    def stop_cause(self, vm_uuid: str, reason: int) -> DomainChange:
        """Return why a shut-off domain stopped.

        The result is REBOOTED if QEMU has reported a guest reset. Otherwise it follows from
        libvirt's `reason` code.
        """
        return DomainChange.REBOOTED if vm_uuid in self._vms else end_of(reason)


def _start_event_thread() -> None:
    """Start libvirt's event loop in a thread, and stop libvirt from printing errors.

    This must precede the first connection.
    """
    libvirt.virEventRegisterDefaultImpl()
    # Errors are raised as exceptions; by default libvirt would also print them.
    libvirt.registerErrorHandler(lambda *_: None, None)
    thread = threading.Thread(target=_run_events, name="libvirt-events", daemon=True)
    thread.start()
    _event_threads.append(thread)


def _run_events() -> None:
    while True:
        with contextlib.suppress(libvirt.libvirtError):
            libvirt.virEventRunDefaultImpl()


def is_shared_connection(uri: str) -> bool:
    """Return whether `uri` is an open embedded driver, whose connection is never closed."""
    return uri in _embedded


@contextlib.contextmanager
def ignoring(*codes: int) -> Iterator[None]:
    """Suppress libvirt errors with these codes."""
    try:
        yield
    except libvirt.libvirtError as error:
        if error.get_error_code() not in codes:
            raise


def retry_ebtables_conflict(call: Callable[..., object], *arguments: object) -> None:
    """Make a libvirt call that may lock a NIC, and repeat it if ebtables meets a conflict.

    libvirt locks the NICs of a new guest before that guest runs, so a start can be repeated.
    """
    for retries_left in reversed(range(_EBTABLES_RETRIES_MAX + 1)):
        try:
            call(*arguments)
        except libvirt.libvirtError as error:
            if not retries_left or not any(x in str(error) for x in _EBTABLES_CONFLICTS):
                raise
        else:
            return


def run_qmp(domain: Any, command: str, **arguments: object) -> Any:
    """Return the result of a QMP command, or None if QEMU refuses the command."""
    request = json.dumps({"execute": command, "arguments": arguments})
    return json.loads(libvirt_qemu.qemuMonitorCommand(domain, request, 0)).get("return")
