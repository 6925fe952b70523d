"""The agent's archive of metrics."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from host_agent.shell.metrics import archive
from host_agent.shell.metrics.archive import MetricsArchive
from shared.protocol.requests.metrics import ARCHIVE_ROWS, Column, Consolidation, ReadMetrics, Row

DAY_S = 86_400
BEGIN_S = 20_000 * DAY_S
CPU = Column("vm", "cpu0")


@contextmanager
def kept(folder: Path) -> Iterator[MetricsArchive]:
    with closing(MetricsArchive(folder / "measurements.sqlite")) as found:
        yield found


def test_samples_become_averages_lows_and_highs_across_a_restart(tmp_path: Path) -> None:
    with kept(tmp_path) as measurements:
        measurements.add(BEGIN_S + 5, {"vm": {"cpu0": 0.2}})
        measurements.add(BEGIN_S + 60, {"vm": {"cpu0": 0.4}})
    with kept(tmp_path) as measurements:
        # A day later: minutes are not kept so long.
        measurements.add(BEGIN_S + DAY_S + 5, {"vm": {"cpu0": 0.9}})
        for consolidation, value in (
            (Consolidation.AVERAGE, 0.3),
            (Consolidation.MIN, 0.2),
            (Consolidation.MAX, 0.4),
        ):
            for step_s in (3_600, DAY_S):
                asked = ReadMetrics(step_s=step_s, consolidation=consolidation)
                found = measurements.read(asked)
                assert found.columns == (CPU,)
                (row,) = found.rows
                assert row.at_s == BEGIN_S + step_s
                assert row.values == pytest.approx((value,))


def test_each_archive_keeps_its_rows_and_no_more(tmp_path: Path) -> None:
    last_s = BEGIN_S + 3 * 3_600
    with kept(tmp_path) as measurements:
        for at_s in range(BEGIN_S + 20, last_s + 1, 20):
            measurements.add(at_s, {"": {"loadavg": 1.0}, "vm": {"cpu0": 0.5}})
        fine, minutes = (measurements.read(ReadMetrics(step_s=step_s)) for step_s in (5, 60))
    assert fine.rows[0].at_s == last_s - 5 * ARCHIVE_ROWS[5] + 20
    assert fine.rows[-1].at_s == last_s
    assert len(minutes.rows) == ARCHIVE_ROWS[60] - 1  # the last minute ends with the next sample


def test_requested_rows_are_returned_in_pages_that_fit_into_a_message(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archive, "VALUES_MAX", 1)
    with kept(tmp_path) as measurements:
        for at_s in (5, 10, 15):
            measurements.add(BEGIN_S + at_s, {"": {"loadavg": 1.0}, "vm": {"cpu0": at_s / 100}})
        guest = ReadMetrics(vm_uuids=("vm",), has_host=False)
        first = measurements.read(guest)
        assert (first.columns, len(first.rows), first.has_more) == ((CPU,), 2, True)
        latest = measurements.read(ReadMetrics(has_host=False, is_latest=True))
        assert latest.rows == (Row(BEGIN_S + 15, (0.15,)),)
        host = measurements.read(ReadMetrics(vm_uuids=(), is_latest=True))
        assert host.columns == (Column("", "loadavg"),)


def test_a_damaged_file_is_replaced(tmp_path: Path) -> None:
    (tmp_path / "measurements.sqlite").write_bytes(b"no database" * 100)
    with kept(tmp_path) as measurements:
        measurements.add(BEGIN_S, {"vm": {"cpu0": 0.5}})
        assert len(measurements.read(ReadMetrics()).rows) == 1
    with pytest.raises(sqlite3.Error):
        measurements.read(ReadMetrics())


@pytest.mark.parametrize("jump_s", [1_000 * DAY_S, -1_000 * DAY_S])
def test_a_short_jump_of_the_clock_deletes_no_metrics(tmp_path: Path, jump_s: int) -> None:
    with kept(tmp_path) as measurements:
        for at_s in (5, 10 + jump_s, 15 + jump_s, 20):
            measurements.add(BEGIN_S + at_s, {"vm": {"cpu0": 0.5}})
        rows = measurements.read(ReadMetrics()).rows
    assert [row.at_s - BEGIN_S for row in rows] == [5, 20]
