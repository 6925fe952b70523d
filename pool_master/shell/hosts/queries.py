"""Queries hosts for metrics and other current data over the message bus.

The size of a metrics response is limited, because an attacker may have stolen the host's key.
"""

import asyncio
from collections.abc import Iterable, Iterator
from typing import Final, TypeVar

from msgspec.structs import replace

from pool_master.core.state.host import Host
from shared.messaging.bus import Bus, BusUnavailable
from shared.messaging.topics import Topics
from shared.process.slices import in_slices, run_in_slices
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.requests.metrics import (
    ARCHIVE_ROWS,
    Column,
    MetricRows,
    ReadMetrics,
    Row,
)
from shared.xenapi.errors import CannotContactHost

T = TypeVar("T")

REQUEST_TIMEOUT_S: Final = 5.0
# Twice the number that a host retains, because it adds rows while they are being read.
ROWS_MAX: Final = 2 * max(ARCHIVE_ROWS.values())
BYTES_MAX: Final = 128 * 1024 * 1024
# Tables are merged in slices of SLICE_STEPS times STEP_VALUES values.
STEP_VALUES: Final = 1_000
SLICE_STEPS: Final = 20


class HostQueries:
    """Sends read-only queries, including requests for metrics, to the agents of a pool's hosts."""

    def __init__(self, bus: Bus, topics: Topics) -> None:
        self._bus = bus
        self._topics = topics

    async def read_metrics(self, host: Host, request: ReadMetrics) -> MetricRows:
        """Fetch all pages of a host's metrics for `request`, and return them as one table.

        Raises:
            CannotContactHost: the host does not respond, or its response is malformed or too large.
        """
        parts, rows, size, has_more = list[MetricRows](), 0, 0, True
        while has_more:
            part, length = await self._request(host, request, MetricRows, REQUEST_TIMEOUT_S)
            rows, size, has_more = rows + len(part.rows), size + length, part.has_more
            is_table = all(len(row.values) == len(part.columns) for row in part.rows)
            is_endless = has_more and (not part.rows or rows > ROWS_MAX or size > BYTES_MAX)
            if is_endless or not is_table:
                raise CannotContactHost(host.ref)
            parts.append(part)
            if has_more:
                request = replace(request, after_s=part.rows[-1].at_s)
        return await merge_tables(parts)

    async def query(
        self,
        host: Host,
        request: object,
        response_type: type[T],
        timeout_s: float = REQUEST_TIMEOUT_S,
    ) -> T:
        """Send a query to a host, and return its response decoded as `response_type`.

        Raises:
            CannotContactHost: the host does not respond in time, or its response is malformed.
        """
        return (await self._request(host, request, response_type, timeout_s))[0]

    async def _request(
        self, host: Host, request: object, response_type: type[T], timeout_s: float
    ) -> tuple[T, int]:
        """Send a request to a host, and return the decoded response and its size in bytes.

        Raises:
            CannotContactHost: no response arrived in time, or it cannot be decoded.
        """
        topic = self._topics.requests(host.uuid)
        try:
            data = await self._bus.request(topic, encode(request), timeout_s=timeout_s)
            return decode(data, response_type), len(data)
        except (BusUnavailable, DecodeError) as error:
            raise CannotContactHost(host.ref) from error

    async def read_all_metrics(self, requests: Iterable[tuple[Host, ReadMetrics]]) -> MetricRows:
        """Fetch the metrics of several hosts concurrently, and merge them into one table.

        Hosts that cannot be contacted are omitted. The columns that describe a host instead of a VM
        get the host's UUID as their `vm_uuid`.
        """
        queries = list(requests)
        results = await asyncio.gather(
            *(self.read_metrics(host, request) for host, request in queries), return_exceptions=True
        )
        parts = []
        async for (((host, _), result),) in in_slices(zip(queries, results, strict=True), 1):
            if isinstance(result, MetricRows):
                parts.append(_with_host_uuid(result, host.uuid))
            elif not isinstance(result, CannotContactHost):
                raise result
        return await merge_tables(parts)


def _with_host_uuid(table: MetricRows, host_uuid: str) -> MetricRows:
    """Return the table with `host_uuid` as the owner of all columns that belong to no VM."""
    columns = (Column(x.vm_uuid or host_uuid, x.name) for x in table.columns)
    return MetricRows(columns=tuple(columns), rows=table.rows)


async def merge_tables(parts: list[MetricRows]) -> MetricRows:
    """Merge metrics tables into one with all their columns and one row per time.

    The rows are sorted oldest first. A missing value is None, and a later table's value wins over
    an earlier one's. A single table is returned unchanged.
    """
    if len(parts) == 1:
        return parts[0]
    indexes: dict[Column, int] = {}
    rows: dict[int, list[float | None]] = {}
    merged: list[Row] = []

    def merge() -> Iterator[object]:
        for part in parts:
            for column in part.columns:
                indexes.setdefault(column, len(indexes))
            yield from _steps(10 * len(part.columns))
        for part in parts:
            part_indexes = [indexes[column] for column in part.columns]
            for row in part.rows:
                if row.at_s not in rows:
                    rows[row.at_s] = [None] * len(indexes)
                values = rows[row.at_s]
                for index, value in zip(part_indexes, row.values, strict=True):
                    if value is not None:
                        values[index] = value
                yield from _steps(len(row.values))
        for at_s in sorted(rows):
            merged.append(Row(at_s, tuple(rows.pop(at_s))))
            yield from _steps(len(indexes))

    await run_in_slices(merge(), SLICE_STEPS)
    return MetricRows(columns=tuple(indexes), rows=tuple(merged))


def _steps(values: int) -> range:
    """Return the items that a generator yields after it has copied this many values."""
    return range(1 + values // STEP_VALUES)
