"""Stores a host's metrics in SQLite, as round-robin archives of bounded size.

ARCHIVE_ROWS sets the number of rows for each resolution. All methods block, so they must run in a
thread, and a lock serializes them. Metrics are expendable: a damaged file is replaced, and writes
do not wait for the disk. While an intact file cannot be opened, as on a full disk, the archive is
held in memory, and the file is tried again every minute.

The samples themselves are held in memory, and are written only when the archive is closed. The file
therefore changes once a minute, and a crash loses only the finest resolution and the last minute.
"""

import sqlite3
import threading
from collections.abc import Generator, Iterable, Sequence
from contextlib import closing, suppress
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
_SETUP: Final = (
    "PRAGMA journal_mode = WAL",
    "PRAGMA synchronous = NORMAL",
    # By default, Debian's SQLite overwrites deleted rows, which doubles the writes.
    "PRAGMA secure_delete = OFF",
    # In a table WITHOUT ROWID, each row of more than 1,000 bytes would take a page of its own.
    """CREATE TABLE IF NOT EXISTS rows (
        step_s INTEGER, at_s INTEGER, vm_uuid TEXT, figures BLOB NOT NULL,
        PRIMARY KEY (step_s, at_s, vm_uuid)
    )""",
)
# SQLITE_ERROR means that the table has other columns.
_DAMAGE_CODES: Final = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
_PRIMARY_CODE_MASK: Final = 0xFF
_INSERT: Final = "INSERT OR REPLACE INTO rows VALUES (?, ?, ?, ?)"
# Encoded `_Spans` by time and VM UUID, in the order of their arrival.
_Samples = dict[int, dict[str, bytes]]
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
        self._path, self._has_file = path, True
        try:
            opened = _open_or_replace(path)
        except (sqlite3.Error, OSError) as error:
            log.warning("metrics.archive_unavailable", why=str(error))
            opened, self._has_file = _open_archive(":memory:"), False
        self._connection, self._samples, self._last_sample_s = opened
        self._lock = threading.Lock()
        self._prune_pause_samples = 0

    def close(self) -> None:
        """Store the samples for the next agent if that is possible, and close the file."""
        with self._lock, closing(self._connection):
            rows = (
                (SAMPLE_INTERVAL_S, at_s, vm_uuid, data)
                for at_s, sample in self._samples.items()
                for vm_uuid, data in sample.items()
            )
            try:
                with self._connection:
                    self._connection.execute(
                        "DELETE FROM rows WHERE step_s = ?", (SAMPLE_INTERVAL_S,)
                    )
                    self._connection.executemany(_INSERT, rows)
            except sqlite3.Error as error:
                log.warning("metrics.samples_not_stored", why=str(error))

    def add(self, at_s: int, values: MetricValues) -> None:
        """Add a sample, consolidate the periods that ended before it, and delete expired rows.

        `at_s` is the Unix time of the sample. Rows later than `at_s` are deleted too. After a clock
        jump, no rows are deleted for an hour.

        Raises:
            sqlite3.Error: the periods could not be written. The sample is added nevertheless.
        """
        sample = {
            vm_uuid: encode({name: Span(value, value, value) for name, value in found.items()})
            for vm_uuid, found in values.items()
        }
        last_s = self._last_sample_s
        is_jump = last_s and not 0 <= at_s - last_s <= CLOCK_JUMP_THRESHOLD_S
        self._prune_pause_samples = (
            PRUNE_PAUSE_SAMPLES if is_jump else max(0, self._prune_pause_samples - 1)
        )
        with self._lock:
            self._samples.pop(at_s, None)
            self._samples[at_s], self._last_sample_s = sample, at_s
            while len(self._samples) > ARCHIVE_ROWS[SAMPLE_INTERVAL_S]:
                del self._samples[next(iter(self._samples))]
            if last_s and (periods := list(completed_periods(last_s, at_s))):
                if not self._has_file:
                    self._retry_file()
                with self._connection:
                    for period in periods:
                        self._consolidate(period)
                    if not self._prune_pause_samples:
                        self._prune(at_s)

    def _retry_file(self) -> None:
        """Switch to the file if it can be opened. The periods that are in memory are then lost."""
        with suppress(sqlite3.Error, OSError):
            connection = _open_or_replace(self._path)[0]
            self._connection.close()
            self._connection, self._has_file = connection, True

    def _consolidate(self, period: CompletedPeriod) -> None:
        """Write one row per VM for a completed period, from the rows of the finer resolution."""
        found: dict[str, list[bytes]] = {}
        finer = ReadMetrics(step_s=period.from_step_s)
        for _, vm_uuid, data in self._select(finer, period.end_s - period.step_s, period.end_s):
            found.setdefault(vm_uuid, []).append(data)
        for vm_uuid, rows in found.items():
            spans = consolidate((decode(data, _Spans) for data in rows), period)
            self._connection.execute(_INSERT, (period.step_s, period.end_s, vm_uuid, encode(spans)))

    def _prune(self, now_s: int) -> None:
        """Delete the expired rows, and those that were written before the clock was set back."""
        # With OR in one statement, SQLite would read all rows of the resolution.
        for step_s, count in ARCHIVE_ROWS.items():
            self._connection.execute(
                "DELETE FROM rows WHERE step_s = ? AND at_s <= ?", (step_s, now_s - step_s * count)
            )
            self._connection.execute(
                "DELETE FROM rows WHERE step_s = ? AND at_s > ?", (step_s, now_s)
            )

    def read(self, request: ReadMetrics) -> MetricRows:
        """Return the requested rows, oldest first, up to the limit of one NATS message.

        Rows are selected by resolution, by VM and by time: after `request.after_s`, or only at the
        latest sample's time with `request.is_latest`. Expired rows are skipped. `has_more` is set
        in the result if later rows were omitted.

        Raises:
            sqlite3.Error: the archive could not be read.
        """
        with self._lock:
            last_s = self._last_sample_s
            oldest_s = last_s - request.step_s * ARCHIVE_ROWS.get(request.step_s, 0)
            after_s = max(last_s - 1 if request.is_latest else request.after_s, oldest_s)
            with closing(self._select(request, after_s, last_s)) as found:
                return _build_table(found, _SPAN_INDEX[request.consolidation])

    def _select(
        self, request: ReadMetrics, after_s: int, until_s: int
    ) -> Generator[tuple[int, str, bytes]]:
        """Yield the time, VM UUID and data of the request's rows in a time range, oldest first."""
        names = request.vm_uuids
        if names is not None:
            names = (*names, *([HOST] if request.has_host else []))
        if request.step_s == SAMPLE_INTERVAL_S:
            for at_s in sorted(x for x in self._samples if after_s < x <= until_s):
                sample = self._samples[at_s]
                for name in sorted(sample if names is None else sample.keys() & names):
                    if request.has_host or name != HOST:
                        yield at_s, name, sample[name]
            return
        query = (
            "SELECT at_s, vm_uuid, figures FROM rows WHERE step_s = ? AND at_s > ? AND at_s <= ?"
        )
        if names is not None:
            query += f" AND vm_uuid IN ({', '.join('?' * len(names))})"
        elif not request.has_host:
            query += f" AND vm_uuid != '{HOST}'"
        parameters = (request.step_s, after_s, until_s, *(names or ()))
        with closing(self._connection.execute(f"{query} ORDER BY at_s", parameters)) as found:
            yield from found


def _open_or_replace(path: Path) -> tuple[sqlite3.Connection, _Samples, int]:
    """Return `_open_archive(path)`, and delete the file first if it is damaged."""
    try:
        return _open_archive(path)
    except sqlite3.DatabaseError as error:
        # The module's own errors, such as for text that is not UTF-8, have no code.
        code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)
        if code & _PRIMARY_CODE_MASK not in _DAMAGE_CODES:
            raise
        log.warning("metrics.archive_reset", why=str(error))
    path.unlink(missing_ok=True)
    return _open_archive(path)


def _open_archive(path: Path | str) -> tuple[sqlite3.Connection, _Samples, int]:
    """Open or create the archive, and return the connection, the samples and their latest time.

    After a crash, the time is the end of the last stored minute. It is 0 if the archive is empty.
    """
    connection, samples = sqlite3.connect(path, check_same_thread=False), _Samples()
    try:
        for statement in _SETUP:
            connection.execute(statement)
        for at_s, vm_uuid, data in connection.execute(
            "SELECT at_s, vm_uuid, figures FROM rows WHERE step_s = ? ORDER BY at_s",
            (SAMPLE_INTERVAL_S,),
        ):
            samples.setdefault(at_s, {})[vm_uuid] = data
        (minute_s,) = connection.execute(
            "SELECT coalesce(max(at_s), 0) FROM rows WHERE step_s = ?", (sorted(ARCHIVE_ROWS)[1],)
        ).fetchone()
    except BaseException:
        connection.close()
        raise
    return connection, samples, max([minute_s, *samples])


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
