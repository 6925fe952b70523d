"""Measures the progress of saving and restoring a guest's memory, and waits while it grows.

libvirt's calls for that block until the end, which takes hours for a large guest
(docs/design/api.md#timeouts-and-progress).
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import libvirt

from host_agent.shell.libvirt.jobs import OPERATION, SAVES_MEMORY, current_job

# Returns the completed fraction of a call, or None if that is unknown.
ProgressQuery = Callable[[], Awaitable[float | None]]
QUERIES_PER_TIMEOUT: Final = 120


async def wait_while_progressing[T](
    call: Awaitable[T], query: ProgressQuery, timeout_s: float
) -> T:
    """Return the result of `call`, which may take `timeout_s` after its latest progress.

    Raises:
        TimeoutError: the progress has not exceeded its previous maximum. The call is cancelled.
    """
    running, best = asyncio.ensure_future(call), 0.0
    loop = asyncio.get_running_loop()
    progressed_at = loop.time()
    try:
        while not (await asyncio.wait({running}, timeout=timeout_s / QUERIES_PER_TIMEOUT))[0]:
            if (fraction := await query() or 0.0) > best:
                best, progressed_at = fraction, loop.time()
            elif loop.time() - progressed_at >= timeout_s and not running.done():
                raise TimeoutError
        return running.result()
    finally:
        running.cancel()


def saved_fraction(domain: Any) -> float | None:
    """Return the share of the memory that a running suspend, checkpoint or dump has written."""
    job = current_job(domain)
    total = job.get(libvirt.VIR_DOMAIN_JOB_MEMORY_TOTAL)
    if job.get(OPERATION) not in SAVES_MEMORY or not total:
        return None
    return float(1 - job.get(libvirt.VIR_DOMAIN_JOB_MEMORY_REMAINING, total) / total)


def restored_fraction(pid: int, image: Path) -> float | None:
    """Return the share of a memory image that a QEMU process has read, if it has the file open.

    libvirt has no statistics for a restore, so this is the position of QEMU's file descriptor.
    """
    for descriptor in Path(f"/proc/{pid}/fd").glob("*"):
        with suppress(OSError):  # The process has exited, or has closed this file.
            if descriptor.readlink().name == image.name:
                position = Path(f"/proc/{pid}/fdinfo/{descriptor.name}").read_text().split()[1]
                return int(position) / max(1, os.stat(descriptor).st_size)
    return None
