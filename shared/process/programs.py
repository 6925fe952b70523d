"""Runs external programs synchronously with a timeout, and ties a child's life to its parent."""

import ctypes
import signal
import subprocess
from typing import Any, Final

from shared.process.launcher_client import Argv, spawn

CLONE_NEWUTS: Final = 0x0400_0000
PR_SET_PDEATHSIG: Final = 1

_libc = ctypes.CDLL(None)


class UnfinishedProgram(subprocess.CompletedProcess[str]):
    """The result of a program that could not be started, or was killed after its timeout.

    Such a result says nothing about what the program was asked. `partial_stderr` is the error
    output until the timeout.
    """

    def __init__(self, argv: Argv, error: OSError | subprocess.TimeoutExpired) -> None:
        super().__init__(argv, 1, "", str(error))
        written = error.stderr if isinstance(error, subprocess.TimeoutExpired) else None
        self.partial_stderr = (written or b"").decode(errors="replace")


def run_program(
    argv: Argv, *, timeout_s: float, **options: Any
) -> subprocess.CompletedProcess[str]:
    """Run a program, and return its exit code and captured text output.

    If the program cannot be started or is killed after `timeout_s`, no exception is raised: the
    result is an `UnfinishedProgram`, with exit code 1 and the reason in `stderr`. `options` are
    passed to `spawn`, except for `input`, which is the text for the standard input.
    """
    text, pipe = options.pop("input", None), subprocess.PIPE
    if text is not None:
        options["stdin"] = pipe
    try:
        with spawn(argv, stdout=pipe, stderr=pipe, text=True, **options) as process:
            try:
                stdout, stderr = process.communicate(text, timeout_s)
            finally:
                process.kill()
        return subprocess.CompletedProcess(argv, process.returncode, stdout, stderr)
    except (OSError, subprocess.TimeoutExpired) as error:
        return UnfinishedProgram(argv, error)


def program_output(argv: Argv, *, timeout_s: float, **options: Any) -> str:
    """Run a program and return its standard output, or "" if it fails."""
    done = run_program(argv, timeout_s=timeout_s, **options)
    return "" if done.returncode else done.stdout


def run_for_error(argv: Argv, *, timeout_s: float, **options: Any) -> str:
    """Run a program and return its error message (stderr or the exit code), or "" on success."""
    done = run_program(argv, timeout_s=timeout_s, **options)
    return done.stderr.strip() or f"exit code {done.returncode}" if done.returncode else ""


def die_with_parent(number: signal.Signals = signal.SIGKILL) -> None:
    """Ask the kernel to send this process a signal when its parent dies. Call this in the child."""
    _libc.prctl(PR_SET_PDEATHSIG, number)


def set_private_hostname(name: bytes) -> None:
    """Give only this process another host name, if it has the privilege. Call this in the child."""
    if _libc.unshare(CLONE_NEWUTS) == 0:
        _libc.sethostname(name, len(name))
