"""Compares the CPU time per operation with that of another checkout of vmpool.

Usage: python -m bench.compare_cpu OTHER_CHECKOUT

Each checkout runs a pool with one simulated host, and the two take turns. The result is the CPU
time of the pool's processes, which depends less on other load than the elapsed time does. It
includes the time to add the operation's events to the audit index.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from rich.console import Console

from bench.results import BenchmarkResult, median_pair, results_table
from tests.e2e.sdk.transfers import new_disk, put
from tests.support.clients.xen_orchestra import NbdClient
from tests.support.pool import Process, RunningPool
from tests.support.vms import halted_vm

ROUNDS: Final = 15
COST_MAX: Final = 0.05
# An incremental backup reads this many blocks of 2 MiB.
CHANGED_BLOCKS: Final = 16
BLOCK_BYTES: Final = 2 << 20


class CheckoutPool(RunningPool):
    """A pool that runs the code in `checkout`."""

    def __init__(self, data: Path, checkout: Path) -> None:
        super().__init__(data, hosts=1, hypervisor="simulated")
        self._checkout = checkout

    def _spawn(self, words: list[str], environment: dict[str, str]) -> Process:
        return subprocess.Popen(
            [Path(sys.executable).with_name("vmpool"), *words],
            cwd=self._checkout,
            env={**environment, "PYTHONPATH": str(self._checkout)},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )


class Workload:
    """The operations to measure, on the objects of one pool."""

    def __init__(self, pool: RunningPool, xenapi: Any) -> None:
        self._pids, self._api = [*pool.pids.values()], xenapi
        self._vm = halted_vm(xenapi, "bench")
        self._disk = new_disk(xenapi, CHANGED_BLOCKS * BLOCK_BYTES)
        xenapi.VDI.enable_cbt(self._disk)
        self._base = xenapi.VDI.snapshot(self._disk)
        assert put(pool, os.urandom(CHANGED_BLOCKS * BLOCK_BYTES), vdi=self._disk)[0] == 200
        self._snapshot = xenapi.VDI.snapshot(self._disk)

    def read_field(self) -> None:
        self._api.VM.get_power_state(self._vm)

    def start_and_stop(self) -> None:
        self._api.VM.start(self._vm, False, False)
        self._api.VM.hard_shutdown(self._vm)

    def back_up(self) -> None:
        """Read the changed blocks of a snapshot as Xen Orchestra does."""
        self._api.VDI.list_changed_blocks(self._base, self._snapshot)
        (nbd_info,) = self._api.VDI.get_nbd_info(self._snapshot)
        with NbdClient(nbd_info) as client:
            for number in range(CHANGED_BLOCKS):
                client.read(number)

    def measure(self, operation: Callable[[Workload], None], count: int) -> tuple[float, float]:
        """Return the pool's CPU time and the elapsed time per operation, in milliseconds."""
        cpu_ns, began_ns = self._cpu_ns(), time.perf_counter_ns()
        for _ in range(count):
            operation(self)
        elapsed_ns = time.perf_counter_ns() - began_ns
        used_ns = self._cpu_ns() - cpu_ns
        # The first query also indexes the new events, which a periodic job would do later.
        used_ns += self._query_cpu_ns() - self._query_cpu_ns()
        return used_ns / count / 1e6, elapsed_ns / count / 1e6

    def _query_cpu_ns(self) -> int:
        cpu_ns = self._cpu_ns()
        self._api.event.get_log({"limit": "1"})
        return self._cpu_ns() - cpu_ns

    def _cpu_ns(self) -> int:
        # These are the IDs that clock_getcpuclockid(3) returns on Linux.
        return sum(time.clock_gettime_ns(~pid << 3 | 2) for pid in self._pids)


# The name, the operation, and its repetitions per round.
ROWS: Final = (
    ("VM.get_power_state", Workload.read_field, 300),
    ("VM.start and VM.hard_shutdown", Workload.start_and_stop, 20),
    (f"incremental backup of {2 * CHANGED_BLOCKS} MiB by NBD", Workload.back_up, 2),
)


def compare(data: Path, other: Path) -> list[BenchmarkResult]:
    """Measure each of ROWS in this checkout, with the checkout `other` as the baseline."""
    results = []
    with ExitStack() as stack:
        ours = stack.enter_context(_workload(data / "a", Path(__file__).parents[1]))
        theirs = stack.enter_context(_workload(data / "b", other))
        for name, operation, count in ROWS:
            rounds = []
            for number in range(ROUNDS):
                order = (ours, theirs) if number % 2 else (theirs, ours)
                times = {each: each.measure(operation, count) for each in order}
                rounds.append((times[ours], times[theirs]))
            for column, kind in enumerate(("CPU", "elapsed")):
                value, baseline = median_pair([(a[column], b[column]) for a, b in rounds])
                results.append(
                    BenchmarkResult(
                        name=f"{name}, {kind}",
                        value=value,
                        unit="ms",
                        floor_name=other.name,
                        floor=baseline,
                        goal=round(baseline * (1 + COST_MAX), 3),
                    )
                )
    return results


@contextmanager
def _workload(data: Path, checkout: Path) -> Iterator[Workload]:
    pool = CheckoutPool(data, checkout)
    try:
        pool.start()
        with pool.session() as xenapi:
            yield Workload(pool, xenapi)
        pool.stop()
    finally:
        pool.kill_all()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="v") as temporary:
        Console().print(results_table(compare(Path(temporary), Path(sys.argv[1]).resolve())))
