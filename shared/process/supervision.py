"""Supervises child processes, and restarts them with exponential backoff when they exit.

Certain exit codes can be declared final, so that the child is not restarted. A child is stopped
with SIGTERM, then SIGKILL, and the kernel kills it if the parent dies. Children run at a raised
scheduling priority, because leases depend on them.
"""

import asyncio
import contextlib
import ctypes
import json
import os
from collections.abc import Awaitable, Callable, Collection, Sequence
from pathlib import Path
from typing import Final

import structlog

from shared.process.backoff import Backoff
from shared.process.files import open_private
from shared.process.priority import raise_priority
from shared.process.programs import die_with_parent

log = structlog.get_logger(__name__)

PR_SET_TIMERSLACK: Final = 29
RESTART_DELAY_S_MIN: Final = 0.05
RESTART_DELAY_S_MAX: Final = 1.0
# The backoff is reset if the child has run for this long.
STABLE_UPTIME_S: Final = 10.0
STOP_TIMEOUT_S: Final = 20.0
LOG_TAIL_BYTES: Final = 4_096

_libc = ctypes.CDLL(None)


class ChildFailed(Exception):
    """The child exited with a final exit code. The message is its last log message."""


class Child:
    """A supervised child process. `run` keeps it running until cancelled, and then stops it.

    Args:
        name: The name in log messages.
        argv: The command line.
        log_file: The file to which stdout and stderr are appended.
        stop_timeout_s: The grace period between SIGTERM and SIGKILL.
        before_start: Awaited before each start, for example to wait for a dependency.
        final_codes: The exit codes after which the child is not restarted.
        timer_slack_ns: How late the child's timers may fire, or 0 for the default.
    """

    def __init__(
        self,
        name: str,
        argv: Sequence[str],
        *,
        log_file: Path,
        stop_timeout_s: float = STOP_TIMEOUT_S,
        before_start: Callable[[], Awaitable[None]] | None = None,
        final_codes: Collection[int] = (),
        timer_slack_ns: int = 0,
    ) -> None:
        self.name = name
        self.restarts = 0
        self.argv = list(argv)
        self._log_file = log_file
        self._stop_timeout_s = stop_timeout_s
        self._before_start = before_start
        self._final_codes = final_codes
        self._timer_slack_ns = timer_slack_ns
        self._process: asyncio.subprocess.Process | None = None

    @property
    def pid(self) -> int:
        """The process ID, or 0 while the child is not running."""
        running = self._process is not None and self._process.returncode is None
        return self._process.pid if self._process is not None and running else 0

    @property
    def last_message(self) -> str:
        """The last line of the child's log file, or its `why` field if that line is JSON with one.

        If the log file is empty or unreadable, the result is "no output in" and its path.
        """
        line = ""
        with contextlib.suppress(OSError), self._log_file.open("rb") as log_file:
            log_file.seek(max(0, self._log_file.stat().st_size - LOG_TAIL_BYTES))
            lines = log_file.read().decode(errors="replace").split("\n")
            line = next((line for line in reversed(lines) if line.strip()), "")
        with contextlib.suppress(ValueError, TypeError, KeyError):
            return str(json.loads(line)["why"])
        return line or f"no output in {self._log_file}"

    async def run(self) -> None:
        """Start the child and restart it whenever it exits; stop it on cancellation.

        `before_start` is awaited before each start. Each restart is logged, counted in `restarts`
        and delayed by exponential backoff. The child is stopped with SIGTERM, and with SIGKILL
        after the stop timeout.

        Raises:
            ChildFailed: The child exited with one of the final exit codes.
            OSError: The log file cannot be opened, or the program cannot be started.
        """
        loop = asyncio.get_running_loop()
        backoff = Backoff(initial_s=RESTART_DELAY_S_MIN, max_s=RESTART_DELAY_S_MAX)
        try:
            while True:
                if self._before_start is not None:
                    await self._before_start()
                started_at = loop.time()
                await self._start()
                assert self._process is not None
                code = await self._process.wait()
                if code in self._final_codes:
                    raise ChildFailed(self.last_message)
                backoff.update(succeeded=loop.time() - started_at > STABLE_UPTIME_S)
                self.restarts += 1
                log.warning(
                    "child.exited",
                    name=self.name,
                    code=code,
                    why=self.last_message,
                    again_in_s=backoff.delay_s,
                )
                await asyncio.sleep(backoff.delay_s)
        finally:
            await self._stop()

    async def _start(self) -> None:
        self._log_file.parent.mkdir(parents=True, exist_ok=True)
        with open(self._log_file, "ab", opener=open_private) as output:  # noqa: ASYNC230 - a local file
            self._process = await asyncio.create_subprocess_exec(
                *self.argv,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                preexec_fn=self._prepare,
                env={**os.environ, "PYTHONUNBUFFERED": "1"},
            )

    def _prepare(self) -> None:
        """Set the child's parent-death signal, priority and timer slack before exec."""
        die_with_parent()
        raise_priority()
        _libc.prctl(PR_SET_TIMERSLACK, self._timer_slack_ns, 0, 0, 0)

    async def _stop(self) -> None:
        process = self._process
        if process is None or process.returncode is not None:
            return
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
            if not await exits_within(process, self._stop_timeout_s):
                log.warning("child.killed", name=self.name)
                process.kill()
                await process.wait()


async def exits_within(process: asyncio.subprocess.Process, timeout_s: float) -> bool:
    """Wait for a process, and return whether it has exited in time.

    This also works in the cleanup of a cancelled task, where `asyncio.timeout` of Python 3.11.2
    raises CancelledError instead of TimeoutError.
    """
    waiting = asyncio.create_task(process.wait())
    try:
        await asyncio.wait({waiting}, timeout=timeout_s)
        return waiting.done()
    finally:
        waiting.cancel()
