"""The agent's archive of metrics."""

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from host_agent.shell.metrics import archive
from host_agent.shell.metrics.archive import MetricsArchive
from shared.protocol.requests.metrics import (
    ARCHIVE_ROWS,
    SAMPLED_S,
    Column,
    Consolidation,
    ReadMetrics,
    Row,
)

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
                assert found.columns == (CPU, Column("vm", SAMPLED_S))
                (row,) = found.rows
                assert row.at_s == BEGIN_S + step_s
                assert row.values == pytest.approx((value, 10))


def test_a_month_of_daily_averages_survives_a_restart_on_each_day(tmp_path: Path) -> None:
    for day in range(32):
        with kept(tmp_path) as measurements:
            measurements.add(BEGIN_S + day * DAY_S + 5, {"vm": {"cpu0": day}})
            rows = measurements.read(ReadMetrics(step_s=DAY_S)).rows
        assert [row.values for row in rows] == [(past, 5) for past in range(day)]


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
        measurements.read(ReadMetrics(step_s=60))


@pytest.mark.parametrize("jump_s", [1_000 * DAY_S, -1_000 * DAY_S])
def test_a_short_jump_of_the_clock_deletes_no_metrics(tmp_path: Path, jump_s: int) -> None:
    with kept(tmp_path) as measurements:
        for at_s in (5, 10 + jump_s, 15 + jump_s, 20):
            measurements.add(BEGIN_S + at_s, {"vm": {"cpu0": 0.5}})
        rows = measurements.read(ReadMetrics()).rows
    assert [row.at_s - BEGIN_S for row in rows] == [5, 20]


def add_samples(measurements: MetricsArchive, first_s: int, last_s: int, step_s: int = 5) -> None:
    for at_s in range(BEGIN_S + first_s, BEGIN_S + last_s + 1, step_s):
        measurements.add(at_s, {f"vm{number}": {"cpu0": 0.5} for number in range(5)})


def test_the_file_is_used_once_a_minute_and_the_work_does_not_grow_with_it(tmp_path: Path) -> None:
    with kept(tmp_path) as measurements:

        def instructions(first_s: int, last_s: int) -> int:
            counted: list[None] = []
            measurements._connection.set_progress_handler(lambda: counted.append(None), 1)
            add_samples(measurements, first_s, last_s)
            measurements._connection.set_progress_handler(None, 1)
            return len(counted)

        add_samples(measurements, 5, 125)
        assert instructions(130, 180) == 0
        early = instructions(185, 185)
        add_samples(measurements, 240, 6_000, 60)
        assert 0 < instructions(6_005, 6_005) < 1.2 * early


def test_a_restart_keeps_the_samples_and_a_crash_keeps_the_minutes(tmp_path: Path) -> None:
    with kept(tmp_path) as measurements:
        add_samples(measurements, 5, 30)
    with kept(tmp_path) as measurements:
        assert len(measurements.read(ReadMetrics()).rows) == 6
        add_samples(measurements, 3_605, 3_700)
        crashed = shutil.copytree(tmp_path, tmp_path / "crashed")
    with kept(crashed) as measurements:
        add_samples(measurements, 7_205, 7_205)
        hours = measurements.read(ReadMetrics(step_s=3_600)).rows
    assert [row.at_s - BEGIN_S for row in hours] == [3_600, 7_200]


def test_current_values_are_available_while_the_file_cannot_be_written(tmp_path: Path) -> None:
    with kept(tmp_path) as measurements:
        add_samples(measurements, 5, 60)
        measurements._connection.execute("PRAGMA query_only = ON")
        with pytest.raises(sqlite3.Error):
            add_samples(measurements, 65, 65)
        add_samples(measurements, 70, 70)
        assert len(measurements.read(ReadMetrics()).rows) == 14


def test_the_samples_in_memory_are_limited_whatever_the_clock_does(tmp_path: Path) -> None:
    with kept(tmp_path) as measurements:
        add_samples(measurements, 0, 200 * DAY_S, DAY_S)
        assert len(measurements._samples) == ARCHIVE_ROWS[5]


def test_a_file_that_cannot_be_written_is_kept_and_used_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with kept(tmp_path) as measurements:
        for at_s in (5, 65):
            measurements.add(BEGIN_S + at_s, {"vm": {"cpu0": 0.5}})
        (stored,) = measurements.read(ReadMetrics(step_s=60)).rows
    # SQLite reports this limit as a full disk.
    full = ("PRAGMA max_page_count = 1", "CREATE TABLE more (x)")
    with monkeypatch.context() as patch:
        connect = sqlite3.connect

        def connect_when_full(path: Path | str, *, check_same_thread: bool) -> sqlite3.Connection:
            patch.setattr(archive, "_SETUP", setup if path == ":memory:" else full)
            return connect(path, check_same_thread=check_same_thread)

        setup = archive._SETUP
        patch.setattr(sqlite3, "connect", connect_when_full)
        measurements = MetricsArchive(tmp_path / "measurements.sqlite")
        for at_s in (70, 125):
            measurements.add(BEGIN_S + at_s, {"vm": {"cpu0": 0.5}})
        assert len(measurements.read(ReadMetrics()).rows) == 2
    with closing(measurements):
        measurements.add(BEGIN_S + 185, {"vm": {"cpu0": 0.5}})
        assert stored in measurements.read(ReadMetrics(step_s=60)).rows
