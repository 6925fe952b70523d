"""Measures the CPU time and memory of a failover forecast of the realistic pool.

Usage: python -m bench.forecast [--size 5/100] [--events N]

The input is a master's log replica. With --events, its log is padded to that length, and has the
savepoint that a master would have at worst.
"""

import argparse
import asyncio
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Final

from rich.console import Console

from bench.generated_replica import (
    FIRST_US,
    US_PER_EVENT,
    ReplicaWriter,
    create_replica,
    indexed_objects,
    templates,
)
from bench.results import BenchmarkResult, results_table
from bench.scale.pools import Size, add_size_option, pool_log
from pool_master.core.log import events as ev
from pool_master.core.state.savepoint import SAVEPOINT_SCHEMA, seal_savepoint
from pool_master.shell.log.follower import SAVEPOINT_INTERVAL_EVENTS
from shared.forecast.results import Forecast, ForecastRequest
from shared.protocol.codec import datetime_from_us
from vmpool.client.forecast import run_forecast
from vmpool.simulator.runs.incident import load_incident

# The goals apply to this size.
SIZE: Final = Size(5, 100)
BATCH_EVENTS: Final = 30_000
MIB: Final = 1 << 20
ONE_CASE_CPU_S_GOAL: Final = 5.0
ALL_CASES_CPU_S_GOAL: Final = 180.0
MEMORY_MIB_GOAL: Final = 500.0


def measure_forecast(
    directory: Path, size: Size = SIZE, *, events: int = 0
) -> list[BenchmarkResult]:
    """Forecast one case and all cases, on a log with at least `events` events.

    The CPU times are those of the forecast's process, including its start.
    """
    log = str(_write_replica(directory, size, events))
    one = run_forecast(ForecastRequest(log=log, kill=("host1",)))
    whole = run_forecast(ForecastRequest(log=log, time_limit_s=3_600))
    _check(whole)
    rows = (
        ("one case", "CPU s", one.cpu_s, ONE_CASE_CPU_S_GOAL),
        (f"all {len(whole.cases)} cases", "CPU s", whole.cpu_s, ALL_CASES_CPU_S_GOAL),
        ("peak memory", "MiB", whole.memory_bytes / MIB, MEMORY_MIB_GOAL),
    )
    floors = {"CPU s": one.cpu_s, "MiB": one.memory_bytes / MIB}
    return [
        BenchmarkResult(
            name=f"forecast, {size}, {whole.sequence:,} events: {name}",
            value=value,
            unit=unit,
            floor_name="one case",
            floor=floors[unit],
            goal=goal if size == SIZE else None,
        )
        for name, unit, value, goal in rows
    ]


def _check(forecast: Forecast) -> None:
    """Assert that the forecast has done the work that is measured."""
    assert not forecast.cases_skipped
    assert not (defects := [(x.name, x.defects) for x in forecast.cases if x.defects]), defects
    assert any(not vm.stays_down for vm in forecast.cases[0].vms), forecast.cases[0]


def _write_replica(directory: Path, size: Size, events: int) -> Path:
    log = pool_log(size, datetime_from_us(FIRST_US))
    first = [recorded.event for record in log.records for recorded in record]
    path = directory / "log.sqlite"
    asyncio.run(create_replica(directory))
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        writer = ReplicaWriter(database)
        writer.add(templates(first, indexed_objects(first)), {}, {})
        writer.save()
        if events > writer.sequence + SAVEPOINT_INTERVAL_EVENTS:
            pool = load_incident(path).pool
            # This event changes nothing, so the savepoint needs no replay.
            touch = ev.ObjectTouched(object_class="pool", ref=pool.record.ref)
            _pad(writer, touch, events - SAVEPOINT_INTERVAL_EVENTS)
            pool.sequence, pool.time_us = writer.sequence, FIRST_US + writer.sequence * US_PER_EVENT
            sealed = seal_savepoint(pool, writer.hash)
            row = (writer.position, writer.sequence, SAVEPOINT_SCHEMA, sealed)
            database.execute("INSERT INTO savepoints VALUES (?, ?, ?, ?)", row)
            _pad(writer, touch, events)
    return path


def _pad(writer: ReplicaWriter, event: ev.ObjectTouched, length: int) -> None:
    template = templates([event], [(event.ref,)])
    while (missing := length - writer.sequence) > 0:
        writer.add(template * min(missing, BATCH_EVENTS), {}, {})
        writer.save()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.forecast", description=__doc__)
    parser.add_argument("--events", type=int, default=0, help="the length of the event log")
    add_size_option(parser, SIZE)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        results = measure_forecast(Path(directory), arguments.size, events=arguments.events)
    Console().print(results_table(results))


if __name__ == "__main__":
    main()
