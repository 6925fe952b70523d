"""Observes, kills and starts this host's libvirtd.

The daemon is the process in the QEMU driver's PID file, and only if it is in the agent's network
namespace. It gets SIGKILL, because a deadlocked daemon ignores SIGTERM. Its guests are not its
children, and the `KillMode=process` of its systemd unit spares them.

See docs/design/host-health.md#a-hung-libvirtd.
"""

import asyncio
import contextlib
import os
import re
import shlex
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Final

import anyio

from host_agent.core.domains.xml import NAME_PREFIX
from host_agent.shell.ports.daemon import DaemonState
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from host_agent.shell.power import SYSTEMCTL, run_command
from host_agent.shell.qemu.pid_files import run_directory
from host_agent.shell.qemu.processes import find_guests
from host_agent.shell.qemu.stop_proofs import (
    DAEMON_NAMES,
    ProcessStat,
    all_processes,
    find_daemon,
    has_exited,
    read_stat,
    signal_process,
)
from shared.process.threads import PartitionedThreads
from shared.xenapi.errors import OperationNotAllowed

RESPONSE_TIMEOUT_S: Final = 2.0
EXIT_TIMEOUT_S: Final = 10.0
POLL_INTERVAL_S: Final = 0.1
# A deadlocked daemon still answers keepalives and accepts connections. A tick is 10 ms.
IDLE_TICKS_MAX: Final = 5
# The states of threads that run or wait for a CPU, and of those that wait for I/O.
_BUSY_STATES: Final = ("R", "D")
_WITHOUT_PROCESS: Final = re.compile(r"<domstatus [^>]*\bpid='(0|-1)'")


class Libvirtd:
    """The `HypervisorDaemon` of a libvirt host.

    Args:
        start_command: the command that starts the daemon, or "" to use systemd.
        query: blocks until the daemon has responded, or raises HypervisorUnavailable.
    """

    def __init__(self, uri: str, start_command: str, query: Callable[[], None]) -> None:
        self._uri, self._start_command, self._query = uri, start_command, query
        self._response: asyncio.Future[None] | None = None
        self._threads = PartitionedThreads(2, "libvirtd")
        self._name = DAEMON_NAMES[0]
        self._last_seen: ProcessStat | None = None

    async def observe(self) -> DaemonState:
        """Return the daemon's state. It is BUSY if it has used the CPU since the previous call.

        A late response to an earlier call counts too, because a slow daemon is not hung.
        """
        response = self._response = self._response or await self._threads.start(
            "query", self._query
        )
        await asyncio.wait((response,), timeout=RESPONSE_TIMEOUT_S)
        if response.done():
            self._response = None
            with contextlib.suppress(HypervisorUnavailable):
                response.result()
                return DaemonState.RESPONDS
        return await self._threads.run(None, self._read_state)

    def _read_state(self) -> DaemonState:
        before, daemon = self._last_seen, find_daemon(self._uri)
        self._last_seen = daemon
        if daemon is None:
            return DaemonState.DOWN
        self._name = daemon.name
        if before is None or before.identity != daemon.identity:
            return DaemonState.BUSY
        has_computed = daemon.cpu_ticks - before.cpu_ticks > IDLE_TICKS_MAX
        return DaemonState.BUSY if has_computed or _is_waiting(daemon) else DaemonState.IDLE

    async def restart(self) -> None:
        """Kill the daemon if it exists, wait for its exit, and run the start command."""
        try:
            daemon = await self._threads.run(None, self._kill)
        except OSError as error:
            raise OperationNotAllowed(f"{self._name} cannot be killed: {error}") from error
        deadline = anyio.current_time() + EXIT_TIMEOUT_S
        while daemon and not await self._threads.run(None, has_exited, daemon.identity):
            if anyio.current_time() >= deadline:
                raise OperationNotAllowed(
                    f"{self._name} was killed but has not exited, because it waits in the kernel"
                )
            await anyio.sleep(POLL_INTERVAL_S)
        # systemd may already have started it, because it has failed or a client has connected.
        argv = shlex.split(self._start_command) or [SYSTEMCTL, "start", f"{self._name}.service"]
        status, output = await run_command(argv)
        if status:
            raise OperationNotAllowed(f"{self._name} did not start: {output}")

    def _kill(self) -> ProcessStat | None:
        """Kill the daemon, and return it. It is stopped first, so that its files do not change."""
        daemon = find_daemon(self._uri)
        if daemon is None:
            return None
        self._name = daemon.name
        signal_process(daemon.identity, signal.SIGSTOP)
        try:
            drop_incomplete_domains(self._uri)
        finally:
            signal_process(daemon.identity, signal.SIGKILL)
        return daemon


def _is_waiting(daemon: ProcessStat) -> bool:
    """Return whether a thread or a child of the daemon runs, or waits for a CPU or for I/O."""
    pid = daemon.identity.pid
    try:
        threads = [read_stat(f"{pid}/task/{name}") for name in os.listdir(f"/proc/{pid}/task")]
    except FileNotFoundError:
        return True
    children = (process for process in all_processes() if process.parent == pid)
    return any(x is not None and x.state in _BUSY_STATES for x in (*threads, *children))


def drop_incomplete_domains(uri: str) -> None:
    """Delete the state of vmpool's domains for which libvirtd has not launched a process yet.

    The next libvirtd could never destroy them (docs/how-to/runbook/domain-kept.md). libvirt records
    the PID before it lets its child run QEMU, and that child exits when the daemon does.
    """
    guests = find_guests(uri)
    for status in run_directory(uri).glob(f"{NAME_PREFIX}*.xml"):
        if status.stem.removeprefix(NAME_PREFIX) not in guests and _has_no_pid(status):
            status.unlink(missing_ok=True)
            status.with_suffix(".pid").unlink(missing_ok=True)


def _has_no_pid(status: Path) -> bool:
    with contextlib.suppress(FileNotFoundError):
        return bool(_WITHOUT_PROCESS.search(status.read_text(errors="replace")))
    return False
