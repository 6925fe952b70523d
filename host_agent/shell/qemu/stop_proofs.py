"""Proves from the process table that a guest has stopped, without libvirt (I1).

Problem: while libvirtd hangs or is down, only the kernel knows whether a guest exists. A guest can
also be in a state in which its command line does not show it. Before `exec`, it is a copy of
libvirtd. While it exits, it has no command line, although a thread may still wait for a write.

Mechanism: the start is revoked first (ports/start_requests.py). The processes are then searched by
command line, by libvirt's PID file, and among those that this agent has killed. Any child of
libvirtd that has not called `exec` yet may become the guest, so it prevents the proof.

Safety: a process counts as exited only when its last thread has ended. Nothing is proven unless the
agent has seen libvirtd's process in its own PID and network namespaces, because it might otherwise
be unable to see the guests. All functions block.

See docs/design/host-health.md#a-hung-libvirtd.
"""

import contextlib
import os
import signal
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from host_agent.shell.ports.start_requests import StartRequests
from host_agent.shell.qemu.pid_files import embedded_root, pid_link, run_directory
from host_agent.shell.qemu.processes import find_guests, network_namespace
from shared.process.cache import store_newest
from shared.process.descriptors import pidfd_open, pidfd_send_signal

DAEMON_NAMES: Final = ("libvirtd", "virtqemud")
KILLED_GUESTS_MAX: Final = 10_000
# A process that forks and exits during a scan can hide its child from that scan.
_SCANS: Final = 2


class ProcessId(NamedTuple):
    """A PID with its process's start time, which tells it from later users of the PID."""

    pid: int
    started_at: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessStat:
    """The fields of /proc/PID/stat that vmpool uses. `cpu_ticks` is in clock ticks."""

    identity: ProcessId
    name: str
    state: str
    parent: int
    cpu_ticks: int
    thread_count: int


def read_stat(pid: int | str) -> ProcessStat | None:
    """Return the status of a process or thread, or None if all its threads have ended.

    `pid` is a path below /proc, such as 17 or "17/task/18".
    """
    try:
        text = Path(f"/proc/{pid}/stat").read_text(errors="replace")
    except FileNotFoundError, ProcessLookupError:
        return None
    number, _, rest = text.partition(" (")
    name, _, rest = rest.rpartition(") ")
    fields = rest.split()
    stat = ProcessStat(
        identity=ProcessId(int(number), int(fields[19])),
        name=name,
        state=fields[0],
        parent=int(fields[1]),
        cpu_ticks=int(fields[11]) + int(fields[12]),
        thread_count=int(fields[17]),
    )
    return None if stat.state in "ZX" and stat.thread_count <= 1 else stat


def all_processes() -> Iterator[ProcessStat]:
    """Yield the status of each process."""
    return filter(None, (read_stat(name) for name in os.listdir("/proc") if name.isdigit()))


def has_exited(process: ProcessId) -> bool:
    """Return whether all threads of a process have ended."""
    stat = read_stat(process.pid)
    return stat is None or stat.identity != process


def signal_process(process: ProcessId, number: signal.Signals) -> None:
    """Send a signal to a process, and never to a later user of its PID."""
    with contextlib.suppress(ProcessLookupError):
        pidfd = pidfd_open(process.pid)
        try:
            if not has_exited(process):
                pidfd_send_signal(pidfd, number)
        finally:
            os.close(pidfd)


def find_daemon(uri: str) -> ProcessStat | None:
    """Return the libvirtd that serves `uri` in this network namespace, or None if none is visible."""
    if not _is_local_qemu(uri) or embedded_root(uri):
        return None
    with contextlib.suppress(OSError):
        stat = _process_of(run_directory(uri) / "driver.pid")
        if stat and stat.name in DAEMON_NAMES and _is_on_this_host(stat):
            return stat
    return None


def _is_local_qemu(uri: str) -> bool:
    return uri.startswith("qemu") and not urlsplit(uri).netloc


def _process_of(pid_file: Path) -> ProcessStat | None:
    try:
        return read_stat(int(pid_file.read_text()))
    except FileNotFoundError, ValueError:
        return None


def _is_on_this_host(process: ProcessStat) -> bool:
    return network_namespace(str(process.identity.pid)) == network_namespace("self")


def _is_or_may_become_guest(process: ProcessStat, vm_uuid: str) -> bool:
    """Return whether a process runs the VM under any name, or is libvirtd's child before `exec`.

    Such a child has the daemon's command line, but only one thread.
    """
    with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
        command = os.fsdecode(Path(f"/proc/{process.identity.pid}/cmdline").read_bytes())
        program = command.partition("\0")[0].rpartition("/")[2]
        is_launching = program in DAEMON_NAMES and process.thread_count == 1
        return (is_launching or f"\0-uuid\0{vm_uuid}\0" in command) and _is_on_this_host(process)
    return False


class GuestFate(Enum):
    """The state of a guest according to the process table."""

    MAY_RUN = auto()
    # It has received SIGKILL, but a thread has not ended, for example because a write is pending.
    DYING = auto()
    KILLED = auto()
    # It has no process, although this agent has not killed it.
    GONE = auto()


class GuestProcesses:
    """The guests' processes of the libvirt driver `uri`, and the requests to create them."""

    def __init__(self, uri: str) -> None:
        self.starts = StartRequests()
        self._uri = uri
        self._are_visible = embedded_root(uri) is not None
        self._killed: dict[tuple[str, int], ProcessId] = {}

    def identify_daemon(self) -> ProcessId | None:
        """Return the current libvirtd, or None. Call this after each connect."""
        daemon = find_daemon(self._uri)
        if daemon is None:
            return None
        self._are_visible = True
        if self.starts.first_daemon is None:
            self.starts.first_daemon = daemon.identity
        return daemon.identity

    def without_process(self, vm_uuids: Iterable[str]) -> list[str]:
        """Return the VMs whose PID file names no QEMU process. This is cheap, but is no proof."""
        return [x for x in vm_uuids if self._are_visible and not self._has_pid_file_process(x)]

    def determine_fate(self, vm_uuid: str, incarnation: int, *, kill: bool) -> GuestFate:
        """Return the fate of the VM's guest, after sending it SIGKILL if `kill`.

        The incarnation's start is revoked. With the result MAY_RUN, it stays as it was.
        """
        killed = self._killed.get((vm_uuid, incarnation))
        if not self._are_visible or (not (kill or killed) and self._has_pid_file_process(vm_uuid)):
            return GuestFate.MAY_RUN
        exited = [
            x for x in self.starts.receivers(vm_uuid) if isinstance(x, ProcessId) and has_exited(x)
        ]
        was_revoked = self.starts.is_revoked(vm_uuid, incarnation)
        is_revoked = self.starts.revoke(vm_uuid, incarnation, exited=exited)
        if kill and (guest := self._find_process(vm_uuid)):
            # libvirt then responds to an open request with an error, unless it hangs itself.
            signal_process(killed := guest.identity, signal.SIGKILL)
            store_newest(self._killed, (vm_uuid, incarnation), killed, size_max=KILLED_GUESTS_MAX)
        if not is_revoked or any(self._may_have_process(vm_uuid, killed) for _ in range(_SCANS)):
            if not was_revoked:
                self.starts.permit(vm_uuid, incarnation)
            return GuestFate.MAY_RUN
        if killed is None:
            return GuestFate.GONE
        return GuestFate.KILLED if has_exited(killed) else GuestFate.DYING

    def _find_process(self, vm_uuid: str) -> ProcessStat | None:
        """Return the guest's process, also if it is exiting, for example after an earlier agent's kill."""
        if pid := find_guests(self._uri).get(vm_uuid):
            return read_stat(pid)
        stat = _process_of(pid_link(run_directory(self._uri), vm_uuid))
        if stat is not None and stat.name.startswith("qemu"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                return None if Path(f"/proc/{stat.identity.pid}/cmdline").read_bytes() else stat
        return None

    def _may_have_process(self, vm_uuid: str, killed: ProcessId | None) -> bool:
        """Return whether the VM has a process other than `killed`, or is about to get one."""
        others = (process for process in all_processes() if process.identity != killed)
        if any(_is_or_may_become_guest(process, vm_uuid) for process in others):
            return True
        return self._has_pid_file_process(vm_uuid, other_than=killed)

    def _has_pid_file_process(self, vm_uuid: str, *, other_than: ProcessId | None = None) -> bool:
        stat = _process_of(pid_link(run_directory(self._uri), vm_uuid))
        return stat is not None and stat.name.startswith("qemu") and stat.identity != other_than
