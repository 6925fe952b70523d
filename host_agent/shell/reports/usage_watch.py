"""Reports the allocated size of running guests' images, and the usage of SRs.

The values must be polled, because guests write without a command from the pool. A local SR is
measured even without guests, because anything else on its file system or ZFS pool takes its space.
"""

import asyncio
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

import anyio
import anyio.to_thread
from msgspec.structs import replace

from host_agent.shell.storage.files import observe_mounted_sr
from shared.process.threads import PartitionedThreads
from shared.protocol.storage import DirectoryUsage, StorageConfig
from shared.xenapi.errors import XenApiError

INITIAL_DELAY_S: Final = 60.0
REPORT_INTERVAL_S: Final = 600.0
# The leader records small changes only with every 72nd scan, which is twice a day.
SCANS_PER_REFRESH: Final = 72
SCAN_TIMEOUT_S: Final = 60.0
_BLOCK_BYTES: Final = 512


async def watch_usage(
    images: Callable[[], Iterable[Path]],
    report: Callable[[DirectoryUsage], Awaitable[object]],
    *,
    srs: Callable[[], Iterable[StorageConfig]],
) -> None:
    """Report the usage of the local `srs` and of each directory with `images`, until cancelled.

    The first scan runs after INITIAL_DELAY_S, and later ones every REPORT_INTERVAL_S. A directory
    whose scan exceeds SCAN_TIMEOUT_S is not reported.
    """
    threads = PartitionedThreads(1, "usage-scan")

    async def scan(
        directory: Path, measure: Callable[[], list[DirectoryUsage]], *, is_refresh: bool
    ) -> None:
        found: list[DirectoryUsage] = []
        # storage_watch.py reports unresponsive servers.
        with anyio.move_on_after(SCAN_TIMEOUT_S):
            found = await threads.run(directory, measure)
        for usage in found:
            await report(replace(usage, is_refresh=is_refresh))

    await anyio.sleep(INITIAL_DELAY_S)
    for number in count():
        by_directory = defaultdict[Path, list[Path]](list)
        for image in await anyio.to_thread.run_sync(images):
            by_directory[image.parent].append(image)
        is_refresh = number % SCANS_PER_REFRESH == 0
        local = (x for x in srs() if x.kind.has_files and not (x.shared or x.kind.has_isos))
        scans = [(Path(x.location), partial(measure_sr, x)) for x in local]
        scans += [(x, partial(measure_usage, files)) for x, files in by_directory.items()]
        await asyncio.gather(*(scan(*each, is_refresh=is_refresh) for each in scans))
        await anyio.sleep(REPORT_INTERVAL_S)


def measure_sr(sr: StorageConfig) -> list[DirectoryUsage]:
    """Return the usage of a directory SR, or nothing if it cannot be accessed or is not mounted."""
    try:
        seen = observe_mounted_sr(sr)
    except OSError, XenApiError:
        return []
    size, used = seen.physical_size, seen.physical_utilisation
    return [
        DirectoryUsage(size=size, used=used, sr_uuid=sr.sr_uuid, shared_space=seen.shared_space)
    ]


def measure_usage(images: Iterable[Path]) -> list[DirectoryUsage]:
    """Return, for each directory, its images' allocated bytes and its file system's usage.

    Images and directories that cannot be accessed are omitted.
    """
    allocated: defaultdict[Path, dict[str, int]] = defaultdict(dict)
    for image in images:
        with suppress(OSError):
            size = image.stat().st_blocks * _BLOCK_BYTES
            allocated[image.parent][image.name] = size
    found = []
    for directory, sizes in allocated.items():
        with suppress(OSError):
            stats = os.statvfs(directory)
            size, free = stats.f_blocks * stats.f_frsize, stats.f_bavail * stats.f_frsize
            found.append(DirectoryUsage(size=size, used=size - free, images=sizes))
    return found
