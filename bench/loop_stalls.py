"""Measures stalls of a master's event loop during pool growth and savepoint creation.

Usage: python -m bench.loop_stalls [--size 100/5000]

A stall is the CPU time between two iterations of the event loop. It excludes the time of other
processes. Measure on an idle machine all the same, because other processes evict the CPU caches,
and the time for interrupts is included.

A separate process writes the savepoint. The loop can stall while that process is started, during
garbage collection, and when a full dict is resized (see pool_master.core.state.table).
"""

import argparse
import asyncio
import gc
import itertools
import json
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from bench.generated_log import ACTOR
from bench.scale.pools import add_size_option, pool_log, replica_records, write_replica
from pool_master.__main__ import GC_THRESHOLDS
from pool_master.core.apply.record import apply_record
from pool_master.core.log import events as ev
from pool_master.core.log.events import RecordedEvent
from pool_master.core.state.pool import Pool
from pool_master.shell.leader.savepoints import savepoint_runner
from tests.support.realistic_pool import PoolLog, guests_of


class StallMonitor:
    """Records the longest loop iteration and garbage collections inside a `with` block.

    The times are in milliseconds of CPU time. `collection_ms` has one value for each generation.
    """

    def __init__(self) -> None:
        self.iteration_ms = 0.0
        self.collection_ms = [0.0, 0.0, 0.0]
        self._began = 0.0

    def __enter__(self) -> StallMonitor:
        gc.callbacks.append(self._on_collection)
        self._watching = asyncio.create_task(self._watch())
        return self

    def __exit__(self, *_: object) -> None:
        self._watching.cancel()
        gc.callbacks.remove(self._on_collection)

    @property
    def summary(self) -> dict[str, Any]:
        """The longest times so far, rounded for JSON output."""
        longest = [round(took, 1) for took in self.collection_ms]
        return {"turn_ms": round(self.iteration_ms, 1), "collection_ms": longest}

    def _on_collection(self, phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            self._began = time.thread_time()
            return
        took_ms, generation = (time.thread_time() - self._began) * 1_000, info["generation"]
        self.collection_ms[generation] = max(self.collection_ms[generation], took_ms)

    async def _watch(self) -> None:
        while True:
            before = time.thread_time()
            await asyncio.sleep(0)
            self.iteration_ms = max(self.iteration_ms, (time.thread_time() - before) * 1_000)


def apply_events(pool: Pool, events: list[ev.Event]) -> None:
    first = pool.sequence + 1
    recorded = [
        RecordedEvent(n, 1, n, ACTOR, f"c{n}", "", event) for n, event in enumerate(events, first)
    ]
    apply_record(pool, recorded)


async def measure_growth(log: PoolLog) -> None:
    """Print the longest stalls while the log is applied to an empty pool."""
    pool = Pool()
    gc.freeze()  # A master does not hold the log in memory.
    with StallMonitor() as stalls:
        for events in log.records:
            apply_record(pool, events)
            await asyncio.sleep(0)
    print(json.dumps({"growing": stalls.summary}), flush=True)


async def measure_savepoint(replica_file: Path, log: PoolLog) -> None:
    """Print the longest stalls while a savepoint is written and VMs are edited."""
    await write_replica(replica_file, replica_records(log))
    pool, vms = log.pool, guests_of(log.pool)
    gc.freeze()  # as a master does when it becomes the leader
    began = time.monotonic()
    with StallMonitor() as stalls:
        savepoint_task = asyncio.create_task(savepoint_runner(replica_file)())
        for number in itertools.count():
            ref, field = vms[number % len(vms)].ref, "name_description"
            apply_events(
                pool, [ev.FieldSet(object_class="VM", ref=ref, field=field, value=str(number))]
            )
            await asyncio.sleep(0)
            if savepoint_task.done():
                break
    took_s = round(time.monotonic() - began, 1)
    print(json.dumps({"saving": stalls.summary, "took_s": took_s, "changes": number}), flush=True)


async def measure(replica_file: Path, log: PoolLog) -> None:
    await measure_growth(log)
    await measure_savepoint(replica_file, log)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.loop_stalls", description=__doc__)
    add_size_option(parser)
    log = pool_log(parser.parse_args().size)
    gc.set_threshold(*GC_THRESHOLDS)  # as a master does
    with TemporaryDirectory() as directory:
        asyncio.run(measure(Path(directory) / "log.sqlite", log))


if __name__ == "__main__":
    main()
