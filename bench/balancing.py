"""Measures load balancing: the time of a decision, and the effect in simulated weeks.

Usage: python -m bench.balancing [--weeks N]
"""

import argparse
import time
from collections.abc import Callable
from typing import Any, Final

from rich.console import Console

from bench.results import BenchmarkResult, median, results_table
from pool_master.core.balancing.affinity_moves import decide_moves
from pool_master.core.rules.capacity.load import host_load
from tests.support.facts import GIB, a_pool, host_ref
from tests.support.load import (
    HOUR_S,
    guest,
    load_seen,
    master_context,
    pool_setting,
    run_controller,
    with_failover_plan,
)
from tests.support.load_week import simulate_week, unmet_without_balancing
from tests.support.spec import given

HOSTS: Final = 100
VMS: Final = 3_000
ROUNDS: Final = 21
DECISION_MS_GOAL: Final = 10.0
PROTECTED: Final[dict[str, Any]] = {"ha_restart_priority": "restart", "ha_always_run": True}


def measure_decisions() -> list[BenchmarkResult]:
    """Time the controller in a pool of 100 hosts and 3,000 VMs, in CPU time."""
    example = given(*a_pool(HOSTS, memory_total=256 * GIB), pool_setting("balance", "auto"))
    for number in range(VMS):
        example.and_given(*guest(f"vm{number}", host_ref(1 + number % HOSTS), None, **PROTECTED))
    pool = example.pool

    def decide() -> object:
        return decide_moves(pool, master_context(example))

    unmeasured_ms = _cpu_ms(decide)
    example.and_given(*(load_seen(f"vm{number}", 2) for number in range(VMS)))
    calm_ms, scan_ms = _cpu_ms(decide), _cpu_ms(lambda: [host_load(pool, x) for x in pool.hosts])
    run_controller(example.and_given(*(load_seen(f"vm{n}", 4) for n in range(0, VMS, HOSTS))))
    example.after(HOUR_S)
    assert decide(), "no move was found"
    overloaded_ms = _cpu_ms(decide)
    with_failover_plan(example)
    assert decide(), "no move keeps the failover plan"
    rows = (
        ("no overload", calm_ms, DECISION_MS_GOAL),
        ("no VM measured yet", unmeasured_ms, DECISION_MS_GOAL),
        ("one overloaded host", overloaded_ms, None),
        ("one overloaded host, one check of the failover plan", _cpu_ms(decide), None),
    )
    return [
        BenchmarkResult(
            name=f"load balancing, {HOSTS} hosts, {VMS:,} VMs: {name}",
            value=value,
            unit="CPU ms",
            floor_name="summing all loads",
            floor=scan_ms,
            goal=goal,
        )
        for name, value, goal in rows
    ]


def _cpu_ms(function: Callable[[], object]) -> float:
    durations = []
    for _ in range(ROUNDS):
        began = time.process_time()
        function()
        durations.append(1_000 * (time.process_time() - began))
    return median(durations)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.balancing", description=__doc__)
    parser.add_argument("--weeks", type=int, default=0, help="also simulate this many weeks")
    arguments, console = parser.parse_args(), Console()
    console.print(results_table(measure_decisions()))
    for seed in range(arguments.weeks):
        unmet = unmet_without_balancing(seed)
        console.print(
            f"seed {seed}: {unmet:.1f} CPU h unmet without balancing; {simulate_week(seed)}"
        )


if __name__ == "__main__":
    main()
