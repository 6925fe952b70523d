"""Measures commands, VM starts and large responses in the realistic pool, on a real master.

Usage: python -m bench.large_pool [--size 100/5000]

The baseline for start times is the realistic pool with 3 hosts and 50 VMs.
"""

import argparse
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from rich.console import Console

from bench.commands import VMPOOL, compare_with_virsh, compile_byte_code
from bench.records import measure_get_all_records
from bench.results import BenchmarkResult, median, percentile, results_table
from bench.scale.cluster import RealisticCluster, running_realistic_pool
from bench.scale.pools import LARGEST, SMALL, Size, add_size_option
from tests.support.realistic_pool import vm_name
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.settings import options_from_directory, resolve_target
from vmpool.client.tasks import start_task, wait_for_task

# Covers the first inventories and load reports.
SETTLE_DELAY_S = 60.0
# Covers several runs of the leader's periodic jobs, which run every two seconds.
SAMPLE_DURATION_S = 6.0
LIST_GOAL_S = 1.0


class PoolTimings(NamedTuple):
    """The performance of a pool at one size.

    Attributes:
        start_ms: the median latency of VM.start_on.
        slow_start_ms: its 99th percentile.
        task_ms: the median time from Async.VM.start_on until the client sees the task end.
    """

    start_ms: float
    slow_start_ms: float
    task_ms: float


def measure_large_pool(data: Path, size: Size = LARGEST) -> list[BenchmarkResult]:
    """Measure a small pool, and then one of this size."""
    compile_byte_code()
    with running_realistic_pool(data / "small", SMALL, masters=1) as pool:
        small = _measure_pool(pool)
    with running_realistic_pool(data / "large", size, masters=1) as pool:
        time.sleep(SETTLE_DELAY_S)
        large, records = _measure_pool(pool), measure_get_all_records(pool)
        vmpool = [VMPOOL, "--data", str(pool.client_directory())]
        lists = [
            compare_with_virsh(
                f"vmpool {words}, {size}", [*vmpool, *words.split()], LIST_GOAL_S, pairs=5
            )
            for words in ("status", "vm list")
        ]
        return [*lists, *_comparison_results(large, small, size), *records]


def _measure_pool(pool: RealisticCluster) -> PoolTimings:
    with open_client(resolve_target(options_from_directory(pool.client_directory()))) as client:
        return _measure_starts(client)


def _measure_starts(client: PoolClient) -> PoolTimings:
    """Stop and start one VM repeatedly."""
    (vm,) = client.call("VM.get_by_name_label", vm_name(0))
    start = "VM.start_on", vm, client.call("VM.get_resident_on", vm), False, False
    client.call("VM.hard_shutdown", vm)

    def time_start_ms(start_vm: Callable[[], object]) -> float:
        began = time.perf_counter()
        start_vm()
        ended = time.perf_counter()
        client.call("VM.hard_shutdown", vm)
        return (ended - began) * 1_000

    def as_task() -> None:
        wait_for_task(client, start_task(client, *start), lambda share, remark="": None)

    starts, tasks, until = [], [], time.monotonic() + SAMPLE_DURATION_S
    while time.monotonic() < until:
        starts.append(time_start_ms(partial(client.call, *start)))
        tasks.append(time_start_ms(as_task))
    return PoolTimings(median(starts), percentile(starts, 0.99), median(tasks))


def _comparison_results(
    large: PoolTimings, small: PoolTimings, size: Size
) -> list[BenchmarkResult]:
    rows = (
        ("VM.start_on, p50", large.start_ms, "ms", str(SMALL), small.start_ms),
        ("VM.start_on, p99", large.slow_start_ms, "ms", str(SMALL), small.slow_start_ms),
        (
            "Async.VM.start_on until the task has ended",
            large.task_ms,
            "ms",
            "VM.start_on",
            large.start_ms,
        ),
    )
    return [
        BenchmarkResult(
            name=f"{name}, {size}", value=value, unit=unit, floor_name=baseline_name, floor=baseline
        )
        for name, value, unit, baseline_name, baseline in rows
    ]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.large_pool", description=__doc__)
    add_size_option(parser)
    with tempfile.TemporaryDirectory(prefix="v") as directory:
        Console().print(
            results_table(measure_large_pool(Path(directory), parser.parse_args().size))
        )


if __name__ == "__main__":
    main()
