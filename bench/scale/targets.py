"""Compares the simulated runs of a large pool with the goals, and with those of small pools."""

from collections.abc import Collection
from dataclasses import replace
from typing import Final

from bench.results import BenchmarkResult
from bench.scale.pools import SMALL, Size
from bench.scale.real import STEP_S_GOAL
from bench.scale.simulated import Options, Run, RunFailed, SimulatedPool, simulate
from tests.support.idle_day import events_of_a_day
from tests.support.realistic_pool import HOST_CPUS

# In the order in which they run. The power failures come last, because they move all VMs.
PARTS: Final = (
    "idle",
    "operations",
    "plan-check",
    "host-failure",
    "leader-failure",
    "evacuation",
    "snapshots",
    "power-failure",
    "storage-outage",
)
FAILURES: Final = {
    "host-failure": SimulatedPool.host_failure,
    "leader-failure": SimulatedPool.leader_failure,
}
OTHER_RUNS: Final = {
    "evacuation": SimulatedPool.evacuation,
    "power-failure": SimulatedPool.power_failure,
    "storage-outage": SimulatedPool.storage_outage,
}
SNAPSHOT_VMS: Final = 500
BASELINE_HOSTS: Final = 4
OPERATION_RATIO_GOAL: Final = 5.0
HARMLESS_CALL_RATIO_GOAL: Final = 1.1
RESTART_RATIO_GOAL: Final = 1.2
EVENTS_PER_VM_DAY_GOAL: Final = 20.0


def measure_simulated(
    size: Size, parts: Collection[str], options: Options, *, idle_s: float
) -> list[BenchmarkResult]:
    """Simulate those of PARTS that are in `parts`, and their baselines.

    If a run of the large pool fails, the last result says so, and the other runs are omitted.
    """
    small = Size(BASELINE_HOSTS, size.vms * BASELINE_HOSTS // size.hosts)
    costs_s = simulate(SMALL, options, SimulatedPool.operations) if "operations" in parts else {}
    restarts = {x: simulate(small, options, run) for x, run in FAILURES.items() if x in parts}

    async def measure(pool: SimulatedPool, part: str) -> list[BenchmarkResult]:
        if part == "idle":
            return _idle_results(await pool.idle(idle_s))
        if part == "operations":
            return [
                _operation_result(method, cost_s, costs_s[method])
                for method, cost_s in (await pool.operations()).items()
            ]
        if part == "plan-check":
            return await _plan_check_results(pool)
        if part in FAILURES:
            run = await FAILURES[part](pool)
            return [_restart_result(run, restarts[part], small), _elections(run)]
        if part == "snapshots":
            return _run_results(await pool.snapshots(SNAPSHOT_VMS))
        return _run_results(await OTHER_RUNS[part](pool))

    async def measure_all(pool: SimulatedPool) -> list[BenchmarkResult]:
        results = []
        try:
            for part in (part for part in PARTS if part in parts):
                results += await measure(pool, part)
        except RunFailed as error:
            results.append(BenchmarkResult(name=f"failed: {error}", value=1, unit="", goal=0))
        return [*results, *_overall_results(pool.runs)]

    results = simulate(size, options, measure_all)
    return [replace(result, name=f"{size}, simulated: {result.name}") for result in results]


def measure_events(size: Size) -> list[BenchmarkResult]:
    """Count the events of an idle day in a model, because the simulator would take hours for it.

    An hour cannot be extrapolated, because some measurements are recorded only twice a day.
    """
    events = events_of_a_day(size.hosts, size.vms, cpus=HOST_CPUS)
    print(f"{size}, events of a day: {dict(events)}", flush=True)
    return [
        BenchmarkResult(
            name=f"{size}, model: events of an idle pool",
            value=events.total() / size.vms,
            unit="per VM and day",
            goal=EVENTS_PER_VM_DAY_GOAL,
        )
    ]


def _operation_result(method: str, cost_s: float, baseline_s: float) -> BenchmarkResult:
    return BenchmarkResult(
        name=f"leader's CPU for {method}",
        value=1_000 * cost_s,
        unit="ms",
        floor_name=str(SMALL),
        floor=1_000 * baseline_s,
        goal=1_000 * baseline_s * OPERATION_RATIO_GOAL,
    )


async def _plan_check_results(pool: SimulatedPool) -> list[BenchmarkResult]:
    """Measure a call that cannot affect the failover plan, and one that could but does not."""
    results = []
    for field, value_of, ratio_goal in (
        ("name_description", str, HARMLESS_CALL_RATIO_GOAL),
        ("HVM_boot_params", lambda number: {"order": "cd" if number % 2 else "dc"}, None),
    ):
        checked_s, unchecked_s = await pool.call_costs(field, value_of)
        result = BenchmarkResult(
            name=f"leader's CPU for VM.set_{field}",
            value=1_000 * checked_s,
            unit="ms",
            floor_name="without the plan check",
            floor=1_000 * unchecked_s,
            goal=ratio_goal and 1_000 * unchecked_s * ratio_goal,
        )
        results.append(result)
    return results


def _restart_result(run: Run, baseline: Run, small: Size) -> BenchmarkResult:
    return BenchmarkResult(
        name=f"restart after a {run.name}",
        value=run.duration_s,
        unit="s",
        floor_name=str(small),
        floor=baseline.duration_s,
        goal=baseline.duration_s * RESTART_RATIO_GOAL,
    )


def _elections(run: Run) -> BenchmarkResult:
    name = f"{run.name}, unplanned elections"
    return BenchmarkResult(name=name, value=run.unplanned_elections, unit="", goal=0)


def _run_results(run: Run) -> list[BenchmarkResult]:
    return [BenchmarkResult(name=run.name, value=run.duration_s, unit="s"), _elections(run)]


def _idle_results(run: Run) -> list[BenchmarkResult]:
    return [
        BenchmarkResult(
            name="idle leader, CPU", value=100 * run.cpu_s / run.duration_s, unit="% of a core"
        ),
        _elections(run),
    ]


def _overall_results(runs: list[Run]) -> list[BenchmarkResult]:
    """Return results for all runs, including those between the parts.

    The steps of the start do not count. No time passes within them, so their slices never end.
    """
    worst = max(runs[1:] or runs, key=lambda run: run.longest_step_s)
    elections = sum(run.unplanned_elections for run in runs)
    return [
        BenchmarkResult(name="all unplanned elections", value=elections, unit="", goal=0),
        BenchmarkResult(
            name=f"longest step ({worst.name})",
            value=worst.longest_step_s,
            unit="CPU s",
            goal=STEP_S_GOAL,
        ),
    ]
