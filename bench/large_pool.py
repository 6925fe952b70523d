"""Measures how a pool of simulated hosts slows down with 10,000 VMs, half of them running.

Usage: python -m bench.large_pool [--vms 10000]

The baseline for start times and for the idle master's CPU usage is the same pool with one VM.
"""

import argparse
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

from rich.console import Console

from bench.commands import VMPOOL, compare_with_virsh, compile_byte_code
from bench.records import measure_get_all_records
from bench.results import BenchmarkResult, median, percentile, results_table
from tests.support.pool import RunningPool, running_pool
from tests.support.vms import vm_record
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.settings import Target, options_from_directory, resolve_target
from vmpool.client.tasks import start_task, wait_for_task

VMS = 10_000
HOSTS = 5
CLIENTS = 8
# Covers several runs of the leader's periodic jobs, which run every two seconds.
SAMPLE_DURATION_S = 6.0
LIST_GOAL_S = 1.0
MEMORY = dict.fromkeys(
    ("memory_static_max", "memory_dynamic_max", "memory_dynamic_min", "memory_static_min"), 16 << 20
)
# A name that is too long for a terminal line.
LONG_NAME = "a VM that the benchmark starts and stops repeatedly, while all the other VMs are idle"


class PoolTimings(NamedTuple):
    """The performance of a pool at one size.

    Attributes:
        start_ms: the median latency of VM.start_on.
        slow_start_ms: its 99th percentile.
        task_ms: the median time from Async.VM.start_on until the client sees the task end.
        idle_percent: the CPU usage of the idle master, in percent of one core.
    """

    start_ms: float
    slow_start_ms: float
    task_ms: float
    idle_percent: float


def measure_large_pool(data: Path, vms: int = VMS) -> list[BenchmarkResult]:
    """Measure a pool with one VM, add `vms` VMs, and measure it again."""
    compile_byte_code()
    with running_pool(data, hosts=HOSTS, hypervisor="simulated") as pool:
        target = resolve_target(options_from_directory(pool.data))
        with open_client(target) as client:
            vm = client.call("VM.create", vm_record(LONG_NAME, **MEMORY))
            small = _measure_pool(pool, client, vm)
            with ThreadPoolExecutor(CLIENTS) as clients:
                parts = (range(first, vms, CLIENTS) for first in range(CLIENTS))
                list(clients.map(partial(_add_vms, target), parts))
            large = _measure_pool(pool, client, vm)
        vmpool, size = [VMPOOL, "--data", str(pool.data)], f"{vms:,} VMs"
        lists = [
            compare_with_virsh(
                f"vmpool {words}, {size}", [*vmpool, *words.split()], LIST_GOAL_S, pairs=5
            )
            for words in ("status", "vm list")
        ]
        return [
            *lists,
            *_comparison_results(large, small, size),
            *measure_get_all_records(pool, size),
        ]


def _add_vms(target: Target, numbers: range) -> None:
    """Create a VM for each number, and start those with odd numbers."""
    with open_client(target) as client:
        hosts = client.call("host.get_all")
        for number in numbers:
            vm = client.call("VM.create", vm_record(f"vm{number}", **MEMORY))
            if number % 2:
                client.call("VM.start_on", vm, hosts[number % len(hosts)], False, False)


def _measure_pool(pool: RunningPool, client: PoolClient, vm: str) -> PoolTimings:
    """Measure the idle master, and then start and stop `vm` repeatedly."""
    start = "VM.start_on", vm, client.call("host.get_all")[0], False, False

    def time_start_ms(start_vm: Callable[[], object]) -> float:
        began = time.perf_counter()
        start_vm()
        ended = time.perf_counter()
        client.call("VM.hard_shutdown", vm)
        return (ended - began) * 1_000

    def as_task() -> None:
        wait_for_task(client, start_task(client, *start), lambda share, remark="": None)

    before_s = process_cpu_s(pool.pids["master"])
    time.sleep(SAMPLE_DURATION_S)
    idle = (process_cpu_s(pool.pids["master"]) - before_s) / SAMPLE_DURATION_S
    starts, tasks, until = [], [], time.monotonic() + SAMPLE_DURATION_S
    while time.monotonic() < until:
        starts.append(time_start_ms(partial(client.call, *start)))
        tasks.append(time_start_ms(as_task))
    return PoolTimings(median(starts), percentile(starts, 0.99), median(tasks), 100 * idle)


def process_cpu_s(pid: int) -> float:
    """Return the total CPU time of a process's threads, in seconds."""
    threads = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9


def _comparison_results(large: PoolTimings, small: PoolTimings, size: str) -> list[BenchmarkResult]:
    rows = (
        ("VM.start_on, p50", large.start_ms, "ms", "with one VM", small.start_ms),
        ("VM.start_on, p99", large.slow_start_ms, "ms", "with one VM", small.slow_start_ms),
        (
            "Async.VM.start_on until the task has ended",
            large.task_ms,
            "ms",
            "VM.start_on",
            large.start_ms,
        ),
        ("idle master", large.idle_percent, "% CPU", "with one VM", small.idle_percent),
    )
    return [
        BenchmarkResult(
            name=f"{name}, {size}", value=value, unit=unit, floor_name=baseline_name, floor=baseline
        )
        for name, value, unit, baseline_name, baseline in rows
    ]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.large_pool", description=__doc__)
    parser.add_argument("--vms", type=int, default=VMS)
    with tempfile.TemporaryDirectory(prefix="v") as directory:
        Console().print(results_table(measure_large_pool(Path(directory), parser.parse_args().vms)))


if __name__ == "__main__":
    main()
