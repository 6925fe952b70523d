"""Measures VM.start_on through the API, in the realistic pool on a real master."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from bench.results import BenchmarkResult, median, percentile
from bench.scale.cluster import RealisticCluster, running_realistic_pool
from bench.scale.pools import Size
from tests.support.realistic_pool import vm_name

# bench.large_pool measures how the latency depends on the size.
SIZE = Size(16, 500)
SEQUENTIAL_STARTS = 200
BURST = 100
BURSTS = 5
CLIENTS = 20
WARM_UP = 20


def measure_starts(data: Path, append_ms: float) -> list[BenchmarkResult]:
    """Measure the latency of single VM starts, and the throughput of bursts.

    `append_ms` is the latency of one append to the event log. The baseline of a start is two
    appends, one for the beginning of the operation and one for its end.
    """
    with running_realistic_pool(data, SIZE, masters=1) as pool:
        durations = _sequential_start_ms(pool)
        rate = _burst_rate(pool)
    baseline = 2 * append_ms
    return [
        _latency("VM.start_on, simulated hosts, p50", median(durations), baseline, goal=10.0),
        _latency("VM.start_on, simulated hosts, p99", percentile(durations, 0.99), baseline),
        BenchmarkResult(
            name=f"VM.start_on, burst of {BURST} from {CLIENTS} clients",
            value=rate,
            unit="ops/s",
            floor_name="sequential starts",
            floor=1_000 / median(durations),
            goal=300.0,
            is_time=False,
        ),
    ]


def _latency(
    name: str, value: float, baseline: float, goal: float | None = None
) -> BenchmarkResult:
    return BenchmarkResult(
        name=name, value=value, unit="ms", floor_name="two appends", floor=baseline, goal=goal
    )


def _sequential_start_ms(pool: RealisticCluster) -> list[float]:
    durations = []
    with pool.session() as xenapi:
        vm, host = _stop(xenapi, 0)
        for cycle in range(SEQUENTIAL_STARTS + WARM_UP):
            began = time.perf_counter()
            xenapi.VM.start_on(vm, host, False, False)
            if cycle >= WARM_UP:
                durations.append((time.perf_counter() - began) * 1_000)
            xenapi.VM.hard_shutdown(vm)
    return durations


def _burst_rate(pool: RealisticCluster) -> float:
    """Return the median starts per second over several bursts from logged-in clients."""
    rates = []
    with pool.session() as xenapi:
        vms = [_stop(xenapi, number) for number in range(1, BURST + 1)]
    barrier = threading.Barrier(CLIENTS + 1)

    def client(number: int) -> None:
        with pool.session() as xenapi:
            for _ in range(BURSTS):
                barrier.wait()
                for vm, host in vms[number::CLIENTS]:
                    xenapi.VM.start_on(vm, host, False, False)
                barrier.wait()
                for vm, _ in vms[number::CLIENTS]:
                    xenapi.VM.hard_shutdown(vm)

    with ThreadPoolExecutor(CLIENTS) as clients:
        running = [clients.submit(client, number) for number in range(CLIENTS)]
        for _ in range(BURSTS):
            barrier.wait()
            began = time.perf_counter()
            barrier.wait()
            rates.append(BURST / (time.perf_counter() - began))
        for each in running:
            each.result()
    return median(rates)


def _stop(xenapi: Any, number: int) -> tuple[str, str]:
    """Stop a VM, and return it with the host on which it ran."""
    (vm,) = xenapi.VM.get_by_name_label(vm_name(number))
    host = xenapi.VM.get_resident_on(vm)
    xenapi.VM.hard_shutdown(vm)
    return vm, host
