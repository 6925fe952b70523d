"""Finds the watchdogs that earlier agents have left, and the order that they enforce.

Problem: on a stalled or failing disk, the state file is outdated or missing. An agent that relied
on it would inherit an expired deadline, or overlook a watchdog that later kills healthy guests.

Mechanism: watchdogs are found in the process table. The agent copies each order into memory files,
which its watchdogs keep open. The next agent reads them through /proc, even if the watchdog hangs.
The state file counts only if no running watchdog has an order.
"""

import contextlib
import itertools
import json
import os
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from host_agent.shell.lease.watchdog import BOOT_ID, STATE_FILE
from host_agent.shell.lease.watchdog_guests import Process
from shared.process.descriptors import memfd_create, pidfd_open

# The next agent, which may be of another version, searches for this name.
MEMORY_FILE_NAME: Final = "vmpool-watchdog-order"


@dataclass(frozen=True, slots=True)
class RunningWatchdog:
    """A watchdog process. `device` is the path of its hardware watchdog, or empty."""

    pid: int
    process: Process
    device: str


class OrderMemory:
    """Two memory files that are written in turn, so that one always has a complete order."""

    def __init__(self) -> None:
        self.descriptors = [memfd_create(MEMORY_FILE_NAME) for _ in range(2)]

    def store(self, order: bytes) -> None:
        """Replace the older order. Raises OSError if the machine is out of memory."""
        record = b"[%d, %b]" % (time.monotonic_ns(), order)
        os.ftruncate(self.descriptors[0], 0)
        if os.pwrite(self.descriptors[0], record, 0) == len(record):
            self.descriptors.reverse()

    def close(self) -> None:
        """Close the files, which exist for as long as a watchdog has them open."""
        while self.descriptors:
            os.close(self.descriptors.pop())


def find_watchdogs(directory: Path) -> list[RunningWatchdog]:
    """Return this user's watchdog processes for the data directory.

    Raises:
        OSError: /proc cannot be read, so a watchdog may have been missed.
    """
    found = []
    for pid in (int(name) for name in os.listdir("/proc") if name.isdigit()):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            if os.getsid(pid) == pid:
                process = Process(pidfd_open(pid))
                arguments = _watchdog_arguments(pid)
                if arguments and _resolve_for(pid, arguments[0]).samefile(directory):
                    found.append(RunningWatchdog(pid, process, "".join(arguments[1:2])))
    return found


def newest_order(watchdogs: list[RunningWatchdog]) -> dict[str, Any] | None:
    """Return the newest order of `watchdogs`, or None if they have none.

    Raises:
        OSError: /proc cannot be read.
    """
    orders: dict[int, dict[str, Any]] = {}
    for watchdog in watchdogs:
        for link in _open_files(watchdog.pid):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError, ValueError):
                if os.readlink(link).startswith(f"/memfd:{MEMORY_FILE_NAME} "):
                    stored_at, order = json.loads(link.read_bytes())
                    orders[stored_at] = order
    return orders[max(orders)] if orders else None


def saved_order(directory: Path) -> dict[str, Any] | None:
    """Return the order in the state file, or None if that is unreadable or of an earlier boot."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        state = json.loads((directory / STATE_FILE).read_bytes())
        if state["boot"] == BOOT_ID.read_text() and "deadline" in state["order"]:
            return dict(state["order"])
    return None


def _open_files(pid: int) -> list[Path]:
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return list(Path(f"/proc/{pid}/fd").iterdir())
    return []


def _watchdog_arguments(pid: int) -> list[str]:
    """Return the arguments of a watchdog process of this user, or [] for any other process."""
    status = Path(f"/proc/{pid}/status").read_bytes()
    # Reading the command line of a process can block while that process waits for its storage.
    if not status.startswith(b"Name:\tpython") or b"\nUid:\t%d\t" % os.getuid() not in status:
        return []
    words = os.fsdecode(Path(f"/proc/{pid}/cmdline").read_bytes()).split("\0")[1:-1]
    script, *arguments = list(itertools.dropwhile(lambda word: word.startswith("-"), words)) or [""]
    return arguments if script.endswith("/watchdog.py") else []


def _resolve_for(pid: int, path: str) -> Path:
    """Return the path as the process sees it: hosts in containers use equal paths."""
    return Path(f"/proc/{pid}/{'root' if path.startswith('/') else 'cwd'}/{path}")
