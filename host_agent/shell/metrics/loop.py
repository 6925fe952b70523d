"""Samples the host and its guests every SAMPLE_INTERVAL_S, and serves the stored metrics.

A failure to sample never stops the agent, and samples are not events. Only the host's free memory
is reported to the leader, because `host_metrics` shows it.
"""

import asyncio
import sqlite3
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

import structlog

from host_agent.core.metrics.free_memory import FreeMemory
from host_agent.core.metrics.rates import Reading, metrics_between
from host_agent.shell.metrics.archive import MetricsArchive
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from host_agent.shell.ports.meter import Meter
from shared.protocol.codec import encode
from shared.protocol.filesystems import (
    FILESYSTEMS_MAX,
    FULLEST,
    SIZE_PREFIX,
    USED_PREFIX,
    Filesystem,
)
from shared.protocol.messages import FreeMemoryChanged
from shared.protocol.requests.metrics import (
    ARCHIVE_ROWS,
    SAMPLE_INTERVAL_S,
    Column,
    MetricRows,
    ReadMetrics,
    Row,
)

# The share of a NATS message (1 MB) for the file systems of all guests, and the size of one file
# system in it without its mount point.
FILESYSTEM_BYTES_MAX: Final = 400_000
_BYTES_PER_FILESYSTEM: Final = 130

log = structlog.get_logger(__name__)


class MetricsCollector:
    """Collects the metrics of one host into its archive, and answers the masters' queries.

    `filesystems` returns the guests' file systems by VM UUID, fullest first, and must not block.
    """

    def __init__(
        self,
        meter: Meter,
        archive: MetricsArchive,
        report: Callable[[FreeMemoryChanged], Awaitable[object]],
        *,
        filesystems: Callable[[], Mapping[str, Sequence[Filesystem]]],
    ) -> None:
        self._filesystems = filesystems
        self._meter = meter
        self._archive = archive
        self._report = report
        self._last: Reading | None = None
        self._free_memory = FreeMemory()

    async def run(self) -> None:
        """Take a sample at each wall clock multiple of SAMPLE_INTERVAL_S, until cancelled.

        A hypervisor or SQLite error is logged, and that sample is skipped.
        """
        while True:
            # Align the samples to the wall clock, so that the rows of all hosts have the same
            # timestamps.
            await asyncio.sleep(SAMPLE_INTERVAL_S - time.time() % SAMPLE_INTERVAL_S)
            try:
                await self.sample(round(time.time() / SAMPLE_INTERVAL_S) * SAMPLE_INTERVAL_S)
            except (HypervisorUnavailable, sqlite3.Error) as error:
                log.warning("metrics.sample_missed", why=str(error))

    async def sample(self, at_s: int) -> None:
        """Take a sample, store it under the Unix time `at_s`, and report changed free memory.

        Rates are computed from the previous sample.

        Raises:
            HypervisorUnavailable: the hypervisor does not respond.
            sqlite3.Error: the sample could not be stored.
        """
        now = await self._meter.read()
        values, self._last = metrics_between(self._last, now), now
        before, self._free_memory = (
            self._free_memory,
            self._free_memory.after_sample(values, now.at_s),
        )
        if (free := self._free_memory.reported) is not None and free != before.reported:
            await self._report(FreeMemoryChanged(memory_free=free))
        fullest = {uuid: {FULLEST: found[0].usage} for uuid, found in self._filesystems().items()}
        values = {uuid: {**found, **fullest.get(uuid, {})} for uuid, found in values.items()}
        await asyncio.to_thread(self._archive.add, at_s, values)

    async def query(self, request: ReadMetrics) -> MetricRows:
        """Return the requested metrics. The latest sample includes the guests' file systems."""
        if not request.is_latest:
            return await self._read_archive(request)
        table = MetricRows() if request.only_filesystems else await self._read_archive(request)
        guests = self._filesystems()
        if request.vm_uuids is not None:
            guests = {uuid: guests[uuid] for uuid in request.vm_uuids if uuid in guests}
        if not request.only_filesystems:
            # Clients expect all of a new VM's data sources to appear together.
            sampled = {column.vm_uuid for column in table.columns}
            guests = {uuid: found for uuid, found in guests.items() if uuid in sampled}
        if not (extra := _filesystem_columns(guests)):
            return table
        # Merged tables are aligned by time, so the row must have the time of a sample.
        now_s = int(time.time()) // SAMPLE_INTERVAL_S * SAMPLE_INTERVAL_S
        row = table.rows[-1] if table.rows else Row(now_s, ())
        return MetricRows(
            columns=(*table.columns, *extra), rows=(Row(row.at_s, (*row.values, *extra.values())),)
        )

    async def _read_archive(self, request: ReadMetrics) -> MetricRows:
        """Return the requested rows; none if the archive lacks the resolution or cannot be read."""
        if request.step_s not in ARCHIVE_ROWS:
            return MetricRows()
        try:
            return await asyncio.to_thread(self._archive.read, request)
        except sqlite3.Error as error:
            log.warning("metrics.read_failed", why=str(error))
            return MetricRows()


def _filesystem_columns(guests: Mapping[str, Sequence[Filesystem]]) -> dict[Column, float]:
    """Return the metrics of the guests' file systems, within FILESYSTEM_BYTES_MAX.

    Each guest's fullest file system comes first, so that no guest can displace another.
    """
    columns: dict[Column, float] = {}
    byte_count = 0
    for rank in range(FILESYSTEMS_MAX):
        for uuid, filesystems in guests.items():
            for name, used, size in filesystems[rank : rank + 1]:
                byte_count += _BYTES_PER_FILESYSTEM + 2 * len(encode(name))
                if byte_count > FILESYSTEM_BYTES_MAX:
                    return columns
                columns[Column(uuid, USED_PREFIX + name)] = used
                columns[Column(uuid, SIZE_PREFIX + name)] = size
    return columns
