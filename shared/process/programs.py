"""Runs a program to its end, within a time limit, and returns what it has said; lets a child end with its parent."""

import ctypes
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

PR_SET_PDEATHSIG: Final = 1

_libc = ctypes.CDLL(None)

Argv = Sequence[str | Path]


def ran(argv: Argv, *, timeout_s: float, **options: Any) -> subprocess.CompletedProcess[str]:
    """Return how a program has ended; `options` are those of `subprocess.run`.

    One that cannot be started, or is killed after `timeout_s`, has failed like any other: with 1, and why as its `stderr`.
    """
    try:
        return subprocess.run(  # noqa: S603 - no shell
            argv, capture_output=True, text=True, check=False, timeout=timeout_s, **options
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return subprocess.CompletedProcess(argv, 1, "", str(error))


def output_of(argv: Argv, *, timeout_s: float) -> str:
    """Return what a program prints, "" if it fails."""
    done = ran(argv, timeout_s=timeout_s)
    return "" if done.returncode else done.stdout


def failure_of(argv: Argv, *, timeout_s: float, **options: Any) -> str:
    """Return why a program has failed, "" if it has not."""
    done = ran(argv, timeout_s=timeout_s, **options)
    return done.stderr.strip() or f"exit code {done.returncode}" if done.returncode else ""


def die_with_parent(number: signal.Signals = signal.SIGKILL) -> None:
    """Let the kernel send a signal to this process when its parent dies; call it in the child."""
    _libc.prctl(PR_SET_PDEATHSIG, number)
