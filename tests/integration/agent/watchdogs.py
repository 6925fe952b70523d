"""Processes that stand in for guests, and checks of what a watchdog does to them."""

import json
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import anyio
import pytest

from host_agent.shell.lease.watchdog_guests import Process
from host_agent.shell.lease.watchdog_takeover import find_watchdogs
from host_agent.shell.ports.watchdog import FencingOptions
from shared.process.descriptors import pidfd_open
from tests.support.pool import until

SLEEPER = "sleep"
WAIT_S = 300.0  # for what must happen, however slow the machine


@contextmanager
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    """A process that stands for a guest."""
    process = subprocess.Popen([SLEEPER, "600"])
    try:
        yield process
    finally:
        process.kill()
        process.wait()


@contextmanager
def device_holder(*arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """A process that has a file /dev/vfio/7 open in its own /dev, as libvirt's guests do."""
    script = "mount -t tmpfs dev /dev; mkdir /dev/vfio; exec 3>/dev/vfio/7; echo; read line"
    argv = ["unshare", "--map-root-user", "--mount", "sh", "-ec", script, *arguments]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            if not process.stdout.readline():
                pytest.skip("this machine does not allow user namespaces")
            yield process
        finally:
            process.kill()


def is_alive(process: subprocess.Popen[bytes]) -> bool:
    return process.poll() is None


def state(folder: Path) -> dict[str, Any]:
    """Return the state that the watchdog has stored for its successor."""
    until((folder / "watchdog.json").exists, what="the watchdog has saved its state")
    found: dict[str, Any] = json.loads((folder / "watchdog.json").read_text())
    return found


def kill_watchdogs(folder: Path) -> None:
    for each in find_watchdogs(folder):
        each.process.send_signal(signal.SIGKILL)


async def eventually(is_so: Callable[[], object]) -> None:
    with anyio.fail_after(WAIT_S):
        while True:
            if is_so():
                return
            await anyio.sleep(0.02)


def is_running(pid: int) -> bool:
    """Whether any of its threads runs: the first one may be dead already, while others still hold the pipes."""
    with suppress(OSError):
        return not Process(pidfd_open(pid)).has_exited()
    return False


def freezing(for_s: float = WAIT_S, *, last_s: float = WAIT_S) -> FencingOptions:
    """Return options with which the watchdog freezes guests, and kills them `for_s` from now."""
    return FencingOptions(last_s=last_s, kill_at=time.monotonic() + for_s)
