"""Runs a failover forecast in a sandboxed subprocess, and returns its result.

A forecast takes minutes of CPU time on a machine that also renews leases and runs guests. Its
process therefore has a low priority and limits on memory and time, and the OOM killer chooses it
first. Where the kernel has Landlock, the process can write no file, and cannot read the machine's
keys or the configuration of its fence agents.

The process writes one `ForecastMessage` per line. A forecast counts only if the process has sent
`ForecastFinished`, so a process that is killed at any point results in `ForecastFailed`.
"""

import os
import select
import shlex
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from shared.forecast.results import (
    OVERTIME_S,
    CaseForecast,
    Forecast,
    ForecastFinished,
    ForecastMessage,
    ForecastProgress,
    ForecastRefused,
    ForecastRequest,
)
from shared.process.own_python import PYTHON_COMMAND
from shared.untrusted.sandbox import start_sandboxed
from vmpool.client.errors import OperationError

# A name instead of an import, because the simulator is in a higher layer.
MODULE: Final = "vmpool.simulator.forecast"
MEMORY_BYTES_MAX: Final = 2 << 30
# The process is killed this long after the request's time limit, if it has not ended its cases.
OVERTIME_S_MAX: Final = OVERTIME_S + 600
READ_BYTES: Final = 1 << 16
DIAGNOSTIC_CHARACTERS_MAX: Final = 300

OnProgress = Callable[[int, int], None]


class ForecastFailed(OperationError):
    """A forecast could not be made. The message gives the reason."""


class NothingToForecast(ForecastFailed):
    """The pool has no failover: it has one host, no protected VM, or no high availability."""


def run_forecast(request: ForecastRequest, on_progress: OnProgress | None = None) -> Forecast:
    """Make a forecast in a subprocess, and wait for it.

    Args:
        on_progress: Is called with the number of finished cases and the number of all cases.

    Raises:
        NothingToForecast: The pool has no failover.
        ForecastFailed: The request or the log is invalid, or the process crashed or hit a limit.
    """
    timeout_s = request.time_limit_s + OVERTIME_S_MAX
    diagnostic = ""
    with _start(request, timeout_s) as process:
        try:
            for line in _read_lines(process, timeout_s):
                match _decode(line):
                    case ForecastFinished(forecast):
                        return forecast
                    case ForecastRefused(reason, is_not_applicable):
                        raise (NothingToForecast if is_not_applicable else ForecastFailed)(reason)
                    case ForecastProgress(done, total):
                        if on_progress is not None:
                            on_progress(done, total)
                    case None:
                        diagnostic = line.decode(errors="replace").strip() or diagnostic
            code = process.wait()
        finally:
            process.kill()
    raise ForecastFailed(f"the forecast failed: {_explain_exit(code, diagnostic)}")


def repeat_command(case: CaseForecast, log: str = "") -> str:
    """Return the command line that runs a case again, on the file `log` or on the live pool."""
    source = ("--from-log", log) if log else ()
    return shlex.join(("vmpool", "ha", "forecast", "--case", case.name, *source))


def _start(request: ForecastRequest, timeout_s: float) -> subprocess.Popen[bytes]:
    if os.path.exists(request.log) and not os.path.isfile(request.log):
        raise ForecastFailed(f"{request.log} is not a regular file; save the log to a file first")
    log = Path(request.log).resolve()
    # SQLite keeps a log replica in three files. Its archive is a directory next to them.
    replica = (Path(f"{log}-wal"), Path(f"{log}-shm"), log.with_name("archive"))
    try:
        return start_sandboxed(
            (*PYTHON_COMMAND, "-m", MODULE, msgspec.json.encode(request).decode()),
            (),
            read_only=(Path(__file__).parents[1], log, *replica),
            cpu_s_max=int(timeout_s),
            memory_bytes_max=MEMORY_BYTES_MAX,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
    except OSError as error:
        raise ForecastFailed(f"the forecast of {log} cannot be started: {error}") from error
    except UnicodeEncodeError as error:
        raise ForecastFailed(f"the name {error.object!r} is not valid UTF-8") from error


def _read_lines(process: subprocess.Popen[bytes], timeout_s: float) -> Iterator[bytes]:
    """Yield the lines of the process's output until it exits.

    Raises:
        ForecastFailed: The process is still running after `timeout_s`.
    """
    assert process.stdout is not None
    deadline, pending = time.monotonic() + timeout_s, bytearray()
    poller = select.poll()
    poller.register(process.stdout, select.POLLIN)
    while poller.poll(max(0.0, deadline - time.monotonic()) * 1_000):
        chunk = os.read(process.stdout.fileno(), READ_BYTES)
        if not chunk:
            yield bytes(pending)
            return
        pending += chunk
        if b"\n" in chunk:
            *lines, pending = pending.split(b"\n")
            yield from map(bytes, lines)
    raise ForecastFailed(
        f"the forecast failed: it did not finish within {timeout_s:.0f} s; "
        "forecast one machine at a time with --kill"
    )


def _decode(line: bytes) -> ForecastMessage | None:
    """Return the message in a line, or None for other output such as a traceback."""
    try:
        message: ForecastMessage = msgspec.json.decode(line, type=ForecastMessage)
    except msgspec.DecodeError:
        return None
    return message


def _explain_exit(code: int, diagnostic: str) -> str:
    """Explain why the process exited without a result. `diagnostic` is its last line of output."""
    if "MemoryError" in diagnostic:
        return f"it needs more than its limit of {MEMORY_BYTES_MAX >> 20} MiB of memory"
    if code == -signal.SIGXCPU:
        return "it exceeded its limit of CPU time; forecast one machine at a time with --kill"
    if code == -signal.SIGKILL:
        return "its process was killed, probably for lack of memory; free some memory and retry"
    detail = diagnostic[:DIAGNOSTIC_CHARACTERS_MAX] or "no output"
    return f"its process exited with status {code} ({detail}); report this as a bug in vmpool"
