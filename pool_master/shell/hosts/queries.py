"""Queries hosts for metrics and other current data over the message bus.

The size of a metrics response is limited, because an attacker may have stolen the host's key.
"""

import asyncio
from collections import Counter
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
    SAMPLE_INTERVAL_S,
    SAMPLED_S,
    Column,
    Consolidation,
    MetricRows,
    ReadMetrics,
    Row,
    iops_name_of,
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
        get the host's UUID as their `vm_uuid`. All requests must be for the same archive.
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
        if len(parts) > 1 and queries[0][1].step_s > SAMPLE_INTERVAL_S:
            parts.append(await _combine_shared_periods(parts, queries[0][1]))
        return await merge_tables(parts, omitted=SAMPLED_S)


async def _combine_shared_periods(parts: list[MetricRows], request: ReadMetrics) -> MetricRows:
    """Return the values of the columns that several hosts have, with each period's parts combined."""
    counts = Counter[Column]()
    # The values and their weights, by time and column.
    found: dict[int, dict[Column, list[tuple[float, float]]]] = {}
    columns: list[Column] = []
    rows: list[Row] = []

    def combine() -> Iterator[object]:
        for part in parts:
            counts.update(part.columns)
            yield from _steps(10 * len(part.columns))
        columns.extend(x for x, count in counts.items() if count > 1)
        for part in parts:
            indexes = {x: index for index, x in enumerate(part.columns)}
            shared = [x for x in part.columns if counts[x] > 1]
            for row in part.rows if shared else ():
                cells = found.setdefault(row.at_s, {})
                for column in shared:
                    if (value := row.values[indexes[column]]) is not None:
                        weight = _weight(column, row, indexes, step_s=request.step_s)
                        cells.setdefault(column, []).append((value, weight))
                yield from _steps(20 * len(shared))
        for at_s, cells in found.items():
            values = (_combined(cells.get(x, []), request.consolidation) for x in columns)
            rows.append(Row(at_s, tuple(values)))
            yield from _steps(20 * len(columns))

    await run_in_slices(combine(), SLICE_STEPS)
    return MetricRows(columns=tuple(columns), rows=tuple(rows))


def _weight(column: Column, row: Row, indexes: dict[Column, int], *, step_s: int) -> float:
    """Return the seconds that a value covers, or for a latency its number of requests."""

    def value_of(name: str | None, default: float) -> float:
        index = indexes.get(Column(column.vm_uuid, name)) if name else None
        value = None if index is None else row.values[index]
        return default if value is None else value

    return value_of(SAMPLED_S, step_s) * value_of(iops_name_of(column.name), 1.0)


def _combined(weighted: list[tuple[float, float]], consolidation: Consolidation) -> float | None:
    """Return the combination of several (value, weight) pairs, or None for fewer than two."""
    if len(weighted) <= 1:
        return None
    if consolidation is Consolidation.AVERAGE:
        return sum(x * weight for x, weight in weighted) / (sum(x for _, x in weighted) or 1.0)
    return (min if consolidation is Consolidation.MIN else max)(x for x, _ in weighted)


def _with_host_uuid(table: MetricRows, host_uuid: str) -> MetricRows:
    """Return the table with `host_uuid` as the owner of all columns that belong to no VM."""
    columns = (Column(x.vm_uuid or host_uuid, x.name) for x in table.columns)
    return MetricRows(columns=tuple(columns), rows=table.rows)


async def merge_tables(parts: list[MetricRows], *, omitted: str | None = None) -> MetricRows:
    """Merge metrics tables into one with all their columns and one row per time.

    The rows are sorted oldest first. A missing value is None, and a later table's value wins over
    an earlier one's. The columns named `omitted` are left out.
    """
    if len(parts) == 1 and all(x.name != omitted for x in parts[0].columns):
        return parts[0]
    indexes: dict[Column, int] = {}
    rows: dict[int, list[float | None]] = {}
    merged: list[Row] = []

    def merge() -> Iterator[object]:
        for part in parts:
            for column in part.columns:
                if column.name != omitted:
                    indexes.setdefault(column, len(indexes))
            yield from _steps(10 * len(part.columns))
        for part in parts:
            part_indexes = [indexes.get(column) for column in part.columns]
            for row in part.rows:
                if row.at_s not in rows:
                    rows[row.at_s] = [None] * len(indexes)
                values = rows[row.at_s]
                for index, value in zip(part_indexes, row.values, strict=True):
                    if value is not None and index is not None:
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
