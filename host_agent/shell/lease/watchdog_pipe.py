"""The agent's side of the watchdog: starts the process, sends it deadlines, replaces it when it fails.

Rules: only the start waits for the watchdog; one that has not answered for a while, or whose pipe is
broken or full, is replaced, and the new one takes over the deadline.
"""

import contextlib
import fcntl
import json
import math
import os
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

import anyio.to_thread
import structlog

from host_agent.shell.lease import watchdog as watchdog_program
from shared.protocol.unbound import NONE_UNBOUND, UnboundGuests

ANSWER_WAIT_S_MAX: Final = 3.0
START_WAIT_S_MAX: Final = 10.0
# An order names each guest that runs on. More than this Linux gives to root only.
ORDERS_BYTES_MAX: Final = 1 << 20

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Targets:
    """How the guests' processes are found.

    `pid_files` are patterns, and `spared` those of their files whose guests run on; `process_name` is the prefix of their
    names; `command` kills them by other means.
    """

    pid_files: tuple[str, ...] = ()
    spared: tuple[str, ...] = ()
    pids: tuple[int, ...] = ()
    process_name: str = ""
    command: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Hardware:
    """A hardware watchdog to use, with a timeout of at most `timeout_s` until the agent orders a longer one.

    Unless `is_required`, it may be missing or unsuitable.
    """

    device: str
    timeout_s: int
    is_required: bool = True


class WatchdogError(OSError):
    """The watchdog process does not start, or cannot use the required device."""


class PipeWatchdog:
    """A watchdog in its own process, which outlives the agent."""

    is_enabled = True

    def __init__(
        self,
        folder: Path,
        targets: Callable[[UnboundGuests], Targets],
        *,
        hardware: Hardware | None = None,
    ) -> None:
        self._folder = folder
        self._targets = targets
        self._hardware = hardware
        self._pid = 0
        self._orders = -1
        self._answers = -1
        self._asked_at = math.inf

    async def start(self) -> float | None:
        """Start the process, which replaces a previous one, and return the deadline of that one.

        Raises:
            WatchdogError: it does not start, or the required device is unsuitable.
        """
        self._spawn()
        return await self._wait_ready()

    async def _wait_ready(self) -> float | None:
        line = await anyio.to_thread.run_sync(self._read_ready)
        if not line.startswith("ready "):
            raise WatchdogError("the watchdog process does not start")
        os.set_blocking(self._answers, False)
        self._asked_at = math.inf
        deadline, refusal = json.loads(line.removeprefix("ready "))
        if refusal and self._hardware is not None:
            if self._hardware.is_required:
                raise WatchdogError(f"watchdog_device {self._hardware.device}: {refusal}")
            log.warning("watchdog.no_device", device=self._hardware.device, why=refusal)
        if deadline == "none":
            return None
        return math.inf if deadline is None else float(deadline)

    async def set_deadline(
        self,
        deadline: float,
        last_s: float = 0.0,
        unbound: UnboundGuests = NONE_UNBOUND,
        device_timeout_s: int = 0,
    ) -> None:
        """Send a deadline; infinity is none."""
        order = self._order(deadline, last_s, unbound, device_timeout_s)
        if not self._is_responsive() or not self._send(order):
            log.error("watchdog.replaced", pid=self._pid)
            self._drop()
            self._spawn()
            # At once: it begins with the old deadline, which may have passed, and would kill the guests.
            self._send(order)
            await self._wait_ready()

    async def close(self) -> None:
        """Disconnect; the process keeps its last deadline."""
        self._close_pipes()

    def _spawn(self) -> None:
        orders_read, self._orders = os.pipe()
        self._answers, answers_write = os.pipe()
        argv = [sys.executable, "-I", "-S", watchdog_program.__file__, str(self._folder)]
        actions = [
            (os.POSIX_SPAWN_DUP2, orders_read, 0),
            (os.POSIX_SPAWN_DUP2, answers_write, 1),
        ]
        try:
            self._pid = os.posix_spawn(
                sys.executable,
                [*argv, *self._device_arguments()],
                os.environ,
                file_actions=actions,
                setsid=True,
            )
        finally:
            os.close(orders_read)
            os.close(answers_write)
        os.set_blocking(self._orders, False)
        with contextlib.suppress(
            OSError
        ):  # The user's pipes may be as large together as they may get.
            fcntl.fcntl(self._orders, fcntl.F_SETPIPE_SZ, ORDERS_BYTES_MAX)

    def _device_arguments(self) -> list[str]:
        hardware = self._hardware
        return [] if hardware is None else [hardware.device, str(hardware.timeout_s)]

    def _read_ready(self) -> str:
        gives_up_at = time.monotonic() + START_WAIT_S_MAX
        os.set_blocking(self._answers, False)
        data = b""
        while b"\n" not in data and time.monotonic() < gives_up_at:
            with contextlib.suppress(BlockingIOError):
                part = os.read(self._answers, 4_096)
                if not part:
                    break
                data += part
                continue
            time.sleep(0.01)
        return data.decode().partition("\n")[0]

    def _is_responsive(self) -> bool:
        """Return whether it has answered its orders in time: a stopped watchdog protects nobody."""
        now = time.monotonic()
        with contextlib.suppress(BlockingIOError):
            if not os.read(self._answers, 65_536):
                return False
            self._asked_at = math.inf
        return now - self._asked_at < ANSWER_WAIT_S_MAX

    def _order(
        self, deadline: float, last_s: float, unbound: UnboundGuests, device_timeout_s: int
    ) -> bytes:
        order = {
            "deadline": None if math.isinf(deadline) else deadline,
            "last_s": last_s,
            "device_timeout_s": device_timeout_s,
            **asdict(self._targets(unbound)),
        }
        return json.dumps(order).encode() + b"\n"

    def _send(self, line: bytes) -> bool:
        try:
            is_sent = os.write(self._orders, line) == len(line)
        except OSError:
            return False
        self._asked_at = min(self._asked_at, time.monotonic())
        return is_sent

    def _drop(self) -> None:
        self._close_pipes()
        with contextlib.suppress(OSError):
            os.kill(self._pid, signal.SIGKILL)
        with contextlib.suppress(OSError):
            os.waitpid(self._pid, os.WNOHANG)

    def _close_pipes(self) -> None:
        for descriptor in (self._orders, self._answers):
            if descriptor >= 0:
                os.close(descriptor)
        self._orders = self._answers = -1


class NoWatchdog:
    """No watchdog: guests of a frozen agent keep running, so the pool needs other proof that the host is dead."""

    is_enabled = False

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    async def start(self) -> float | None:
        """End a previous agent's watchdog: it would kill the guests, as this agent sends it no deadlines."""
        with contextlib.suppress(OSError, ValueError):
            state = json.loads((self._folder / "watchdog.json").read_text())
            watchdog_program.signal_former(state, signal.SIGUSR1)
        return None

    async def set_deadline(
        self, deadline: float, last_s: float, unbound: UnboundGuests, device_timeout_s: int
    ) -> None:
        """Do nothing."""

    async def close(self) -> None:
        """Do nothing."""
