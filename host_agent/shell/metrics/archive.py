"""Stores a host's metrics in SQLite, as round-robin archives of bounded size.

ARCHIVE_ROWS sets the number of rows for each resolution. All methods block, so they must run in a
thread, and a lock serializes them. Metrics are expendable: a damaged file is replaced, and writes
do not wait for the disk.
"""

import sqlite3
import threading
from collections.abc import Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import structlog

from host_agent.core.metrics.periods import CompletedPeriod, Span, completed_periods, consolidate
from host_agent.core.metrics.rates import MetricValues
from shared.protocol.codec import decode, encode
from shared.protocol.requests.metrics import (
    ARCHIVE_ROWS,
    HOST,
    SAMPLE_INTERVAL_S,
    Column,
    Consolidation,
    MetricRows,
    ReadMetrics,
    Row,
)

# Limits a response, including its column names, to the 1 MB of a NATS message.
VALUES_MAX: Final = 50_000
# After a longer gap between samples, or a step backwards, the clock may be wrong. No rows are then
# deleted for an hour.
CLOCK_JUMP_THRESHOLD_S: Final = 3_600
PRUNE_PAUSE_SAMPLES: Final = 3_600 // SAMPLE_INTERVAL_S
_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS rows (
    step_s INTEGER, at_s INTEGER, vm_uuid TEXT, figures BLOB NOT NULL, PRIMARY KEY (step_s, at_s, vm_uuid)
) WITHOUT ROWID
"""
_Spans = dict[str, Span]
_SPAN_INDEX: Final = {
    Consolidation.AVERAGE: 0,
    Consolidation.MIN: 1,
    Consolidation.MAX: 2,
}

log = structlog.get_logger(__name__)


class MetricsArchive:
    """The metrics of one host and its guests, stored in the SQLite file `path`."""

    def __init__(self, path: Path) -> None:
        try:
            self._connection, self._last_sample_s = _open_archive(path)
        except sqlite3.DatabaseError as error:
            log.warning("metrics.archive_reset", why=str(error))
            path.unlink(missing_ok=True)
            self._connection, self._last_sample_s = _open_archive(path)
        self._lock = threading.Lock()
        self._prune_pause_samples = 0

    def close(self) -> None:
        """Close the file."""
        with self._lock:
            self._connection.close()

    def add(self, at_s: int, values: MetricValues) -> None:
        """Store a sample, consolidate the periods that ended before it, and delete expired rows.

        `at_s` is the Unix time of the sample. Rows later than `at_s` are deleted too. After a clock
        jump, no rows are deleted for an hour.

        Raises:
            sqlite3.Error: the sample could not be written.
        """
        samples = {
            vm_uuid: {name: Span(value, value, value) for name, value in found.items()}
            for vm_uuid, found in values.items()
        }
        is_jump = (
            self._last_sample_s and not 0 <= at_s - self._last_sample_s <= CLOCK_JUMP_THRESHOLD_S
        )
        self._prune_pause_samples = (
            PRUNE_PAUSE_SAMPLES if is_jump else max(0, self._prune_pause_samples - 1)
        )
        with self._lock, self._connection:
            for period in (
                completed_periods(self._last_sample_s, at_s) if self._last_sample_s else ()
            ):
                self._consolidate(period)
            self._write(SAMPLE_INTERVAL_S, at_s, samples)
            for step_s, count in () if self._prune_pause_samples else ARCHIVE_ROWS.items():
                # Rows in the future were written before the clock was set back.
                self._connection.execute(
                    "DELETE FROM rows WHERE step_s = ? AND (at_s <= ? OR at_s > ?)",
                    (step_s, at_s - step_s * count, at_s),
                )
        self._last_sample_s = at_s

    def _consolidate(self, period: CompletedPeriod) -> None:
        """Write one row per VM for a completed period, from the rows of the finer resolution."""
        found: dict[str, list[_Spans]] = {}
        for vm_uuid, data in self._connection.execute(
            "SELECT vm_uuid, figures FROM rows WHERE step_s = ? AND at_s > ? AND at_s <= ?",
            (period.from_step_s, period.end_s - period.step_s, period.end_s),
        ):
            found.setdefault(vm_uuid, []).append(decode(data, _Spans))
        rows = {vm_uuid: consolidate(each) for vm_uuid, each in found.items()}
        self._write(period.step_s, period.end_s, rows)

    def _write(self, step_s: int, at_s: int, rows: dict[str, _Spans]) -> None:
        self._connection.executemany(
            "INSERT OR REPLACE INTO rows VALUES (?, ?, ?, ?)",
            [(step_s, at_s, vm_uuid, encode(spans)) for vm_uuid, spans in rows.items()],
        )

    def read(self, request: ReadMetrics) -> MetricRows:
        """Return the requested rows, oldest first, up to the limit of one NATS message.

        Rows are selected by resolution, by VM and by time: after `request.after_s`, or only at the
        latest sample's time with `request.is_latest`. Expired rows are skipped. `has_more` is set
        in the result if later rows were omitted.

        Raises:
            sqlite3.Error: the archive could not be read.
        """
        after_s = self._last_sample_s - 1 if request.is_latest else request.after_s
        query = (
            "SELECT at_s, vm_uuid, figures FROM rows WHERE step_s = ? AND at_s > ? AND at_s <= ?"
        )
        oldest_s = self._last_sample_s - request.step_s * ARCHIVE_ROWS.get(request.step_s, 0)
        parameters: list[Any] = [request.step_s, max(after_s, oldest_s), self._last_sample_s]
        if request.vm_uuids is not None:
            names = (*request.vm_uuids, *([HOST] if request.has_host else []))
            query += f" AND vm_uuid IN ({', '.join('?' * len(names))})"
            parameters += names
        elif not request.has_host:
            query += f" AND vm_uuid != '{HOST}'"
        with (
            self._lock,
            closing(self._connection.execute(f"{query} ORDER BY at_s", parameters)) as found,
        ):
            return _build_table(found, _SPAN_INDEX[request.consolidation])


def _open_archive(path: Path) -> tuple[sqlite3.Connection, int]:
    """Open or create the archive, and return the connection and its latest sample's time.

    The time is 0 if the archive is empty.
    """
    connection = sqlite3.connect(path, check_same_thread=False)
    try:
        for statement in ("PRAGMA journal_mode = WAL", "PRAGMA synchronous = NORMAL", _SCHEMA):
            connection.execute(statement)
        (last_s,) = connection.execute(
            "SELECT coalesce(max(at_s), 0) FROM rows WHERE step_s = ?", (SAMPLE_INTERVAL_S,)
        ).fetchone()
    except BaseException:
        connection.close()
        raise
    return connection, last_s


def _build_table(records: Iterable[Sequence[Any]], span_index: int) -> MetricRows:
    """Convert database records, ordered by time, into rows with a common set of columns.

    `span_index` selects the average, the minimum or the maximum of each value. A missing value is
    None. Once VALUES_MAX values are exceeded, later rows are omitted and `has_more` is set.
    """
    column_indexes: dict[Column, int] = {}
    rows: dict[int, dict[int, float]] = {}
    count, has_more = 0, False
    for at_s, vm_uuid, data in records:
        if at_s not in rows and count > VALUES_MAX:
            has_more = True
            break
        row = rows.setdefault(at_s, {})
        for name, span in decode(data, _Spans).items():
            row[column_indexes.setdefault(Column(vm_uuid, name), len(column_indexes))] = span[
                span_index
            ]
            count += 1
    return MetricRows(
        columns=tuple(column_indexes),
        rows=tuple(
            Row(at_s, tuple(row.get(index) for index in range(len(column_indexes))))
            for at_s, row in rows.items()
        ),
        has_more=has_more,
    )
