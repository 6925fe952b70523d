"""Measures load balancing: the time of a decision, and the effect in simulated weeks.

Usage: python -m bench.balancing [--size 100/5000] [--weeks N]
"""

import argparse
import time
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace
from rich.console import Console

from bench.results import BenchmarkResult, median, results_table
from bench.scale.pools import LARGEST, Size, add_size_option, cached_pool
from pool_master.core.balancing.affinity_moves import decide_moves
from pool_master.core.log import events as ev
from pool_master.core.rules.capacity.load import host_load
from pool_master.core.state.pool import Pool
from shared.xenapi.refs import HostRef
from tests.support.load import (
    HOUR_S,
    master_context,
    pool_setting,
    run_controller,
)
from tests.support.load_week import simulate_week, unmet_without_balancing
from tests.support.realistic_pool import HOST_CPUS
from tests.support.spec import given

ROUNDS: Final = 21
DECISION_MS_GOAL: Final = 10.0


def measure_decisions(size: Size = LARGEST) -> list[BenchmarkResult]:
    """Time the controller in the realistic pool, in CPU time."""
    example = given().after(HOUR_S)
    pool = example.pool = cached_pool(size)
    example.and_given(replace(pool_setting("balance", "auto"), ref=pool.record.ref))

    def decide() -> object:
        return decide_moves(pool, master_context(example))

    unmeasured_ms = _cpu_ms(decide)
    example.and_given(*(event for host in pool.hosts for event in _loads(pool, host, 0.4)))
    calm_ms, scan_ms = _cpu_ms(decide), _cpu_ms(lambda: [host_load(pool, x) for x in pool.hosts])
    run_controller(example.and_given(*_loads(pool, next(iter(pool.hosts)), 0.95)))
    example.after(HOUR_S)
    assert decide(), "no move was found; an overload takes about 25 VMs on each host"
    rows = (
        ("no overload", calm_ms, DECISION_MS_GOAL),
        ("no VM measured yet", unmeasured_ms, DECISION_MS_GOAL),
        ("one overloaded host, one check of the failover plan", _cpu_ms(decide), None),
    )
    return [
        BenchmarkResult(
            name=f"load balancing, {size}: {name}",
            value=value,
            unit="CPU ms",
            floor_name="summing all loads",
            floor=scan_ms,
            goal=goal,
        )
        for name, value, goal in rows
    ]


def _loads(pool: Pool, host: HostRef, share: float) -> list[ev.Event]:
    """Return the reports with which a host's guests use this share of its CPUs."""
    vms = [vm for ref in pool.residents_of(host) if not (vm := pool.vms[ref]).is_control_domain]
    load = min(1.0, share * HOST_CPUS / sum(vm.config.VCPUs_max for vm in vms))
    return [ev.VmLoadReported(vm=vm.ref, vcpus=(load,) * vm.config.VCPUs_max) for vm in vms]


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
    add_size_option(parser)
    arguments, console = parser.parse_args(), Console()
    console.print(results_table(measure_decisions(arguments.size)))
    for seed in range(arguments.weeks):
        unmet = unmet_without_balancing(seed)
        console.print(
            f"seed {seed}: {unmet:.1f} CPU h unmet without balancing; {simulate_week(seed)}"
        )


if __name__ == "__main__":
    main()
