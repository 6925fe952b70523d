"""Runs external programs synchronously with a timeout, and ties a child's life to its parent."""

import ctypes
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

PR_SET_PDEATHSIG: Final = 1

_libc = ctypes.CDLL(None)

Argv = Sequence[str | Path]


def run_program(
    argv: Argv, *, timeout_s: float, **options: Any
) -> subprocess.CompletedProcess[str]:
    """Run a program, and return its exit code and captured text output.

    If the program cannot be started or is killed after `timeout_s`, no exception is raised: the
    result has exit code 1 and the reason in `stderr`. `options` are passed to `subprocess.run`.
    """
    try:
        return subprocess.run(  # noqa: S603 - no shell
            argv, capture_output=True, text=True, check=False, timeout=timeout_s, **options
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return subprocess.CompletedProcess(argv, 1, "", str(error))


def program_output(argv: Argv, *, timeout_s: float) -> str:
    """Run a program and return its standard output, or "" if it fails."""
    done = run_program(argv, timeout_s=timeout_s)
    return "" if done.returncode else done.stdout


def run_for_error(argv: Argv, *, timeout_s: float, **options: Any) -> str:
    """Run a program and return its error message (stderr or the exit code), or "" on success."""
    done = run_program(argv, timeout_s=timeout_s, **options)
    return done.stderr.strip() or f"exit code {done.returncode}" if done.returncode else ""


def avoid_blocking_vfork() -> None:
    """Make `subprocess` use fork if its vfork would stop all threads until the child's exec.

    Debian 12's Python holds the global interpreter lock during that time (CPython gh-104372). The
    child may be waiting for stalled storage, because it closes the files that it has inherited.
    """
    if sys.version_info < (3, 11, 5):
        vars(subprocess)["_USE_VFORK"] = False


def die_with_parent(number: signal.Signals = signal.SIGKILL) -> None:
    """Ask the kernel to send this process a signal when its parent dies. Call this in the child."""
    _libc.prctl(PR_SET_PDEATHSIG, number)
