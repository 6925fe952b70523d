"""The watchdog's code in the test's process, with a clock and workers that the test controls."""

import json
import math
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Final, NoReturn

import pytest

from host_agent.shell.lease import watchdog, watchdog_guests
from host_agent.shell.lease.watchdog import Watchdog
from host_agent.shell.lease.watchdog_guests import UNOBSERVED, Guest

START: Final = 1_000.0


class Clock:
    """Replaces the module `time`. The machine has been suspended for `suspended_s`."""

    CLOCK_BOOTTIME = 7

    def __init__(self) -> None:
        self.now, self.suspended_s = START, 500.0

    def monotonic(self) -> float:
        return self.now

    def clock_gettime(self, clock: int) -> float:
        assert clock == self.CLOCK_BOOTTIME
        return self.now + self.suspended_s

    def sleep(self, seconds: float) -> None:
        self.now += seconds


class ManualWorker:
    """A `Worker` that runs its job when the test says so, or when it is waited for."""

    def __init__(
        self, job: Callable[[], None], log: Callable[[str], None], threads: int = 1
    ) -> None:
        assert callable(log)
        self.threads = threads
        self._job, self.is_woken, self.is_blocked = job, False, False

    def wake(self) -> None:
        self.is_woken = True

    def is_idle(self, *, wait_s: float = 0.0) -> bool:
        if wait_s:
            self.run()
        return not self.is_woken

    def run(self) -> None:
        if self.is_woken and not self.is_blocked:
            self.is_woken = False
            self._job()


class FakeProcess(Guest):
    """Records the signals that it is sent, each with the time of its first arrival."""

    def __init__(self, clock: Clock) -> None:
        self.clock, self.signals, self.can_freeze = clock, dict[int, float](), True
        self.pid, self.found_at, self.threads = 7, clock.now, [7]
        self.observation, self.last_action = UNOBSERVED, ("", 0.0)
        self.is_killed = self.has_devices = False

    def send_signal(self, signum: int) -> bool:
        self.signals.setdefault(signum, round(self.clock.now - START, 3))
        return True

    def freeze(self) -> bool:
        return self.can_freeze and self.send_signal(signal.SIGSTOP)

    def has_exited(self) -> bool:
        return self.is_killed


class FakeTracker:
    """Replaces `GuestTracker`. `scans` has the urgency of each requested scan."""

    def __init__(self, guests: list[FakeProcess]) -> None:
        self.guests, self.is_complete, self.launcher_gone_at = guests, True, -math.inf
        self.selected: dict[str, Any] = {}
        self.scans: list[bool] = []

    def select(self, order: dict[str, Any]) -> None:
        self.selected = order

    def refresh(self, *, is_urgent: bool) -> None:
        self.scans.append(is_urgent)

    def targets(self) -> list[FakeProcess]:
        return [guest for guest in self.guests if self.selected and not guest.is_killed]

    def are_all_known(self) -> bool:
        return self.is_complete

    def are_all_gone(self) -> bool:
        return self.is_complete and not self.targets()

    are_all_stopped = are_all_gone

    def was_launcher_gone_after(self, moment: float) -> bool:
        return self.launcher_gone_at > moment


class _Paused(Exception):
    pass


class Rig:
    """A watchdog with one guest. The test is its agent. Times are in seconds since START."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.clock, self.output, self.log = Clock(), b"", list[str]()
        self.guest = FakeProcess(self.clock)
        self.tracker, self.commands = FakeTracker([self.guest]), list[tuple[str, float]]()
        self.input: list[bytes | OSError] = []
        self._workers: list[ManualWorker] = []
        self._until = START
        log = _Log(self.log)
        for module in (watchdog, watchdog_guests):
            patch.setattr(module, "time", self.clock)
        replacements = {
            "Worker": self._create_worker,
            "Log": lambda: log,
            "GuestTracker": lambda _log: self.tracker,
            "select": SimpleNamespace(select=self._select),
            "os": SimpleNamespace(read=self._read, write=self._write, getpid=os.getpid),
        }
        for name, replacement in replacements.items():
            patch.setattr(watchdog, name, replacement)
        patch.setattr("subprocess.run", self._run_command)

    def order(self, deadline_s: float | None, kill_s: float | None = None, **fields: Any) -> None:
        deadline, kill_at = (None if x is None else START + x for x in (deadline_s, kill_s))
        order = {"deadline": deadline, "kill_at": kill_at, **fields}
        self.input.append(json.dumps(order).encode() + b"\n")

    def disconnect(self) -> None:
        self.input.append(b"")

    def run(self, process: Watchdog, until_s: float) -> float | None:
        """Run the main loop until this time. Return the time of its exit, or None."""
        self._until = START + until_s
        try:
            process.run()
        except _Paused:
            return None
        return self.clock.now - START

    def _create_worker(self, job: Callable[[], None], log: Callable[[str], None]) -> ManualWorker:
        self._workers.append(ManualWorker(job, log))
        return self._workers[-1]

    def _select(self, readable: list[int], _write: object, _error: object, wait_s: float) -> None:
        assert readable in ([], [0])
        for worker in self._workers:
            worker.run()
        if not (readable and self.input):
            if self.clock.now + wait_s > self._until:
                self.clock.now = max(self.clock.now, self._until)
                raise _Paused
            self.clock.now += wait_s
        self.clock.now += 1e-6

    def _read(self, descriptor: int, length: int) -> bytes:
        assert (descriptor, length > 0) == (0, True)
        data = self.input.pop(0) if self.input else BlockingIOError()
        if isinstance(data, OSError):
            raise data
        return data

    def _write(self, descriptor: int, data: bytes) -> None:
        assert descriptor == 1
        self.output += data

    def _run_command(self, argv: list[str], *, timeout: float, check: bool = False) -> None:
        assert (timeout > 0, check) == (True, False)
        self.commands.append((argv[0], round(self.clock.now - START, 1)))


class _Log:
    def __init__(self, lines: list[str]) -> None:
        self._lines, self.worker = lines, ManualWorker(lambda: None, lines.append)

    def __call__(self, text: str) -> None:
        self._lines.append(text.strip())


def failing(error: Exception | type[Exception]) -> Callable[..., NoReturn]:
    """Return a function that takes any arguments and raises `error`."""

    def fail(*_arguments: object, **_options: object) -> NoReturn:
        raise error

    return fail


def open_files() -> set[str]:
    """Return the paths of this process's open files. Each pipe has a unique name."""
    found = set()
    for name in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            found.add(os.readlink(f"/proc/self/fd/{name}"))
    return found
