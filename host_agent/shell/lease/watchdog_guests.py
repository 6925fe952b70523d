"""Tracks the guests' processes in advance, so that the watchdog can stop them without any I/O.

Background threads read the PID files and /proc, and open a pidfd for each guest. A pidfd never
refers to another process, so the list stays safe to use however old it is. A read that fails or
blocks removes no guest from the list, and does not hide the other guests.
"""

import contextlib
import ctypes
import fnmatch
import math
import os
import select
import signal
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from host_agent.shell.lease.watchdog_workers import Worker
from shared.process.descriptors import pidfd_open, pidfd_send_signal

SCAN_INTERVAL_S = 2.0
URGENT_SCAN_INTERVAL_S = 0.15
SCAN_THREADS = 4
# A PID file whose read blocks may occupy only this many of the threads.
READERS_PER_FILE_MAX = 2
# An older scan no longer proves that all guests are known.
SCAN_AGE_S_MAX = 5.0
# The index among the fields of /proc/PID/stat that follow the name.
EXIT_SIGNAL_FIELD = 35
# The errors that /proc returns for a process that has exited, or belongs to another user.
GONE_OR_HIDDEN = (FileNotFoundError, ProcessLookupError, PermissionError)
UNOBSERVED = (-math.inf, False)
LIBC = ctypes.CDLL(None, use_errno=True)


class Process:
    """A process that is identified by a pidfd, which this object owns. No method performs I/O."""

    def __init__(self, pidfd: int) -> None:
        self.pidfd = pidfd
        weakref.finalize(self, os.close, pidfd)

    def send_signal(self, signum: int) -> bool:
        """Send a signal, and return whether that succeeded."""
        try:
            pidfd_send_signal(self.pidfd, signum)
        except OSError:
            return False
        return True

    def has_exited(self) -> bool:
        """Return whether all threads of the process have ended."""
        poller = select.poll()
        poller.register(self.pidfd, select.POLLIN)
        return bool(poller.poll(0))


class Guest(Process):
    """A guest's process.

    Attributes:
        threads: the thread IDs at the latest observation; empty until one has succeeded, which
            includes the check for devices.
        observation: when the latest observation began, and whether the guest was frozen.
        has_devices: whether an observation has found a PCI device, which no freeze stops.
        last_action: the action that was logged last, and the deadline that caused it.
    """

    def __init__(self, pid: int) -> None:
        super().__init__(pidfd_open(pid))
        self.pid, self.found_at = pid, time.monotonic()
        self.threads: list[int] = []
        self.observation = UNOBSERVED
        self.last_action = ("", 0.0)
        self.is_killed = self.has_devices = False

    def kill(self) -> None:
        """Send SIGKILL, after which the guest executes nothing, however long its exit takes."""
        self.is_killed |= self.send_signal(signal.SIGKILL)

    def freeze(self) -> bool:
        """Stop the process and each of its known threads; return whether that succeeded."""
        is_signalled = self.send_signal(signal.SIGSTOP)
        return is_signalled and _stop_threads(self.pid, self.threads or [self.pid])

    def was_frozen_within(self, age_s: float) -> bool:
        """Return whether the latest observation is at most `age_s` old, and shows a frozen guest."""
        observed_at, was_frozen = self.observation
        return was_frozen and time.monotonic() - observed_at <= age_s


class Selection(NamedTuple):
    """The fields of an order that determine what a scan reads."""

    pids: tuple[int, ...] = ()
    pid_files: tuple[str, ...] = ()
    process_name: str = ""
    launcher_pid_file: str = ""


class Source(NamedTuple):
    """The origin of a PID: an entry of `pids`, or a pattern of `pid_files` and a matching path."""

    entry: int | str
    path: str = ""


class Scan(NamedTuple):
    """A scan that has found all guests of `selection`."""

    selection: Selection
    started_at: float
    has_launcher: bool


class GuestTracker:
    """The guests that the current order selects. Only `scan` performs I/O in the caller's thread."""

    def __init__(self, log: Callable[[str], None]) -> None:
        self._selection = Selection()
        self._spared: frozenset[str] = frozenset()
        # Spared guests are tracked too, because the next order may bind them to the lease.
        self._guests: dict[Source, Guest] = {}
        self._being_read: list[Source] = []
        self._progress_at, self._is_urgent = -math.inf, False
        self._last_scan = Scan(self._selection, -math.inf, has_launcher=True)
        self._scanner = Worker(self.scan, log, threads=SCAN_THREADS)
        self._observer = Worker(self._observe_guests, log)

    def select(self, order: dict[str, Any]) -> None:
        """Track the guests of `order` from now on."""
        selection = Selection(
            tuple(order.get("pids", ())),
            tuple(order.get("pid_files", ())),
            order.get("process_name", ""),
            order.get("launcher_pid_file", ""),
        )
        self._spared = frozenset(order.get("spared", ()))
        if selection != self._selection:
            self._selection, self._progress_at = selection, -math.inf

    def refresh(self, *, is_urgent: bool) -> None:
        """Start a scan if the previous one has ended, or became blocked, an interval ago.

        Whether the guests are frozen is checked only if `is_urgent`, because that is expensive.
        """
        self._is_urgent = is_urgent
        interval_s = URGENT_SCAN_INTERVAL_S if is_urgent else SCAN_INTERVAL_S
        if time.monotonic() - self._progress_at >= interval_s:
            self._progress_at = time.monotonic()
            self._scanner.wake()
            self._observer.wake()

    def targets(self) -> list[Guest]:
        """Return the known guests that are bound to the lease."""
        entries = {*self._selection.pids, *self._selection.pid_files}
        return [
            guest
            for source, guest in self._guests.copy().items()
            if source.entry in entries and source.path not in self._spared
        ]

    def are_all_known(self) -> bool:
        """Return whether a recent scan has found all guests of the current order."""
        selection, started_at, _ = self._last_scan
        return selection == self._selection and time.monotonic() - started_at <= SCAN_AGE_S_MAX

    def are_all_stopped(self) -> bool:
        """Return whether all targets are known to be frozen, killed or gone.

        A guest with much memory takes many seconds to exit, which is no reason for a reset.
        """
        return self.are_all_known() and all(
            (guest.was_frozen_within(SCAN_AGE_S_MAX) and not guest.has_devices)
            or guest.is_killed
            or guest.has_exited()
            for guest in self.targets()
        )

    def are_all_gone(self) -> bool:
        """Return whether it is known that no target is left."""
        return self.are_all_known() and not self.targets()

    def was_launcher_gone_after(self, moment: float) -> bool:
        """Return whether a scan since `moment` has found no daemon that could start a guest."""
        scan = self._last_scan
        return scan.started_at > moment and not scan.has_launcher

    def scan(self) -> None:
        """Update the list of guests.

        Raises:
            OSError: the list may be incomplete. All guests that could be read have been added.
        """
        selection, started_at, known = self._selection, time.monotonic(), self._guests.copy()
        # A launcher is checked first, because it may start a guest just before it exits.
        has_launcher = self._has_launcher(selection.launcher_pid_file)
        sources = _list_sources(selection)
        for source in known.keys() - set(sources):
            self._forget(source, known[source])
        failure: OSError | None = None
        for source in sorted(sources, key=self._being_read.count):
            try:
                with self._reading(source):
                    self._identify(source, selection.process_name)
            except OSError as error:
                failure = error
        if failure is not None:
            raise failure
        if started_at > self._last_scan.started_at:
            self._last_scan = Scan(selection, started_at, has_launcher)

    @contextlib.contextmanager
    def _reading(self, source: Source) -> Iterator[None]:
        if self._being_read.count(source) >= READERS_PER_FILE_MAX:
            raise TimeoutError(f"the process of {source.path or source.entry} cannot be read")
        self._being_read.append(source)
        try:
            yield
        finally:
            self._being_read.remove(source)
            self._progress_at = time.monotonic()

    def _has_launcher(self, path: str) -> bool:
        """Return False if the process in this PID file is known not to run."""
        with contextlib.suppress(OSError), self._reading(Source(path, path)):
            return bool(path) and _is_running(_read_pid(path), "")
        return True

    def _identify(self, source: Source, process_name: str) -> None:
        known = self._guests.get(source)
        pid = source.entry if isinstance(source.entry, int) else _read_pid(source.path)
        # PID files may be stale, so the name must match.
        if not _is_running(pid, process_name):
            self._forget(source, known)
        elif known is None or known.pid != pid or known.has_exited():
            with contextlib.suppress(ProcessLookupError):
                guest = Guest(pid)
                # The PID may have been reused before the pidfd was opened.
                if _is_running(pid, process_name):
                    self._guests[source] = guest
                    self._observer.wake()

    def _forget(self, source: Source, guest: Guest | None) -> None:
        # A scan that was blocked must not remove a guest that a later scan has found.
        if guest is not None and self._guests.get(source) is guest:
            self._guests.pop(source, None)

    def _observe_guests(self) -> None:
        for guest in self.targets():
            started_at = time.monotonic()
            with contextlib.suppress(OSError):
                is_urgent = self._is_urgent
                is_frozen_now = is_urgent and is_frozen(guest.pid)
                # A frozen guest opens no files, so one check after the freeze is enough.
                if not (guest.observation[1] and is_frozen_now):
                    guest.has_devices |= has_pci_devices(guest.pid)
                guest.threads = _list_threads(guest.pid)
                guest.observation = (started_at, is_frozen_now) if is_urgent else UNOBSERVED


def _list_sources(selection: Selection) -> list[Source]:
    sources = [Source(pid) for pid in selection.pids]
    for pattern in selection.pid_files:
        directory, names = os.path.split(pattern)
        # `glob` would report an unreadable directory as empty.
        with contextlib.suppress(FileNotFoundError):
            found = fnmatch.filter(os.listdir(directory), names)
            sources += [Source(pattern, f"{directory}/{name}") for name in found]
    return sources


def _read_pid(path: str) -> int:
    """Return the PID in a file, or 0 if the file is missing or contains no PID."""
    with contextlib.suppress(FileNotFoundError, IsADirectoryError, ValueError):
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            return int(os.read(descriptor, 32))
        finally:
            os.close(descriptor)
    return 0


def _is_running(pid: int, name_prefix: str) -> bool:
    """Return whether the process exists, is no zombie, and has a name with this prefix."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return False
    name, _, rest = stat.partition(b"(")[2].rpartition(b") ")
    # A thread may have reused the PID. Only threads have no exit signal.
    is_thread = rest.split()[EXIT_SIGNAL_FIELD] == b"-1"
    return not (rest.startswith(b"Z") or is_thread) and name.startswith(name_prefix.encode())


def _list_threads(pid: int) -> list[int]:
    return [int(name) for name in os.listdir(f"/proc/{pid}/task")]


def _stop_threads(pid: int, threads: Iterable[int]) -> bool:
    """Send SIGSTOP to each thread, and return whether any has received it.

    A signal for the whole process is assigned to one thread, which may be blocked on storage while
    the guest's CPUs keep running. Threads that are not listed stop together with the others.
    """
    with contextlib.suppress(AttributeError):  # The C library lacks tgkill.
        return 0 in [LIBC.tgkill(pid, thread, signal.SIGSTOP) for thread in threads]
    return False


def freeze_process(pid: int) -> bool:
    """Stop all threads of a process; return whether that succeeded."""
    try:
        return _stop_threads(pid, _list_threads(pid))
    except OSError:
        return False


def has_pci_devices(pid: int) -> bool:
    """Return whether a process has a VFIO device open. Unlike its command line, this never blocks.

    Raises:
        OSError: the process's open files cannot be listed, so it may have a device.
    """
    for descriptor in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(FileNotFoundError):
            if os.readlink(f"/proc/{pid}/fd/{descriptor}").startswith("/dev/vfio/"):
                return True
    return False


def is_frozen(pid: int) -> bool:
    """Return whether no thread of the process can execute an instruction before SIGCONT.

    That is the case if one thread has stopped, or if all have a pending SIGSTOP. The result is
    False if the process does not exist.

    Raises:
        OSError: the state is unknown, for example for lack of file descriptors.
    """
    try:
        threads = _list_threads(pid)
    except GONE_OR_HIDDEN:
        return False
    has_pending_stop = []
    for thread in threads:
        with contextlib.suppress(*GONE_OR_HIDDEN):
            status = Path(f"/proc/{pid}/task/{thread}/status").read_bytes()
            # Once one thread has stopped, the kernel has signalled all others to stop too.
            if b"\nState:\tT" in status:
                return True
            pending = int(status.partition(b"\nSigPnd:")[2].split()[0], 16)
            has_pending_stop.append(bool(pending >> (signal.SIGSTOP - 1) & 1))
    return bool(has_pending_stop) and all(has_pending_stop)
