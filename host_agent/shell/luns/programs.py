"""Runs the programs that access a SAN.

Everything that can wait for the SAN runs in a child process or a thread, including writes to sysfs.
The agent stops waiting after a timeout, even if the kernel cannot kill the child yet.
"""

import asyncio
from collections.abc import Callable, Iterable
from pathlib import Path
from subprocess import CompletedProcess
from typing import Final

from shared.process.background import run_program_async
from shared.xenapi.errors import SrBackendFailure

# Longer than the time in which the kernel gives up on a silent iSCSI path.
SAN_TIMEOUT_S: Final = 25.0
# The time in which udev must have examined new disks, which may be hundreds.
UDEV_TIMEOUT_S: Final = 90.0
# For state and passwords that must not outlive a boot.
RUN_DIRECTORY: Final = Path("/run/vmpool/luns")
_POLL_INTERVAL_S: Final = 0.25


async def run(*argv: str, timeout_s: float = SAN_TIMEOUT_S) -> CompletedProcess[str]:
    """Run a program, and return its result. A timeout gives the exit code 1."""
    return await run_program_async(argv, timeout_s=timeout_s)


async def run_checked(*argv: str) -> str:
    """Run a program, and return its output.

    Raises:
        SrBackendFailure: The program has failed.
    """
    result = await run(*argv)
    if result.returncode:
        raise SrBackendFailure("", "", f"{argv[0]}: {failure_reason(result)}")
    return result.stdout


def failure_reason(result: CompletedProcess[str]) -> str:
    """Return the last line that a failed program has printed, or its exit code."""
    lines = (result.stderr.strip() or result.stdout.strip()).splitlines()
    return lines[-1].strip() if lines else f"exit code {result.returncode}"


async def write_attributes(paths: Iterable[Path], value: str) -> None:
    """Write a value to sysfs attributes concurrently, and ignore failures."""
    script = 'for file; do echo "$0" >"$file" & done; wait'
    if files := [str(path) for path in paths]:
        await run("sh", "-c", script, value, *files)


async def poll(is_done: Callable[[], bool], timeout_s: float) -> bool:
    """Wait until `is_done` returns True or the time has passed, and return its last result."""
    for _ in range(round(timeout_s / _POLL_INTERVAL_S)):
        if is_done():
            return True
        await asyncio.sleep(_POLL_INTERVAL_S)
    return is_done()


def run_directory() -> Path:
    """Return RUN_DIRECTORY, which is created if necessary. Only root can read it."""
    RUN_DIRECTORY.mkdir(parents=True, exist_ok=True, mode=0o700)
    return RUN_DIRECTORY
