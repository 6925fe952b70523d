"""Many seeds: no split brain, no lost write, every operation ends, and the pool recovers.

VMPOOL_SIM_SEEDS=N runs N seeds instead of 6, and from 200 also every seed that ever failed.
VMPOOL_SIM_SEED=S runs only seed S, and VMPOOL_SIM_FIRST=S starts at seed S. VMPOOL_SIM_LOG=1 shows
the service logs.
"""

import inspect
import os
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.simulated import storage
from tests.support.parallel import background_processes
from tests.support.repetitions import shortened
from vmpool.simulator.faults.draw import STORAGE_POINTS, TRANSFER_POINTS, draw_faults
from vmpool.simulator.memory import images
from vmpool.simulator.runs.campaign import Summary
from vmpool.simulator.runs.simulation import simulate
from vmpool.simulator.world.config import (
    BASIC_FAULTS,
    CEPH_DISKS,
    DEGRADED_HOSTS,
    FENCE_DEVICES,
    INSTALLED_POOL,
    KINDS,
    OUTAGES,
    PCI_DEVICES,
    SAN,
    TIMEOUT_CHANGES,
    TRIGGERED,
    SimulationConfig,
)

SEEDS: Final = int(os.environ.get("VMPOOL_SIM_SEEDS", "6"))
FIRST: Final = int(os.environ.get("VMPOOL_SIM_FIRST", "1"))
ONE: Final = os.environ.get("VMPOOL_SIM_SEED")
BATCH: Final = 3
ENOUGH: Final = 200


def failed_before() -> list[int]:
    """Return the seeds that ever failed, or none where few are wanted."""
    lines = (Path(__file__).parent / "seeds.txt").read_text().splitlines()
    seeds = [int(line.split("#")[0]) for line in lines if line.split("#")[0].strip()]
    return seeds if SEEDS >= ENOUGH else []


def batches() -> list[tuple[int, ...]]:
    if ONE is not None:
        return [(int(ONE),)]
    old = failed_before()
    return batched(old) + batched(
        [x for x in range(FIRST, FIRST + shortened(SEEDS)) if x not in old]
    )


def batched(seeds: list[int]) -> list[tuple[int, ...]]:
    return [tuple(seeds[first : first + BATCH]) for first in range(0, len(seeds), BATCH)]


def without(kinds: tuple[str, ...]) -> SimulationConfig:
    return SimulationConfig(kinds=tuple(kind for kind in KINDS if kind not in kinds))


def run_batch(seeds: tuple[int, ...]) -> Summary:
    summary = Summary()
    configs = [SimulationConfig()]
    if SEEDS >= ENOUGH and set(seeds) <= set(failed_before()):
        configs.append(SimulationConfig(kinds=BASIC_FAULTS))  # with the faults that there were then
        newer = (*FENCE_DEVICES, *TRIGGERED, *OUTAGES, *TIMEOUT_CHANGES, *INSTALLED_POOL, *SAN)
        configs.append(without((*newer, *DEGRADED_HOSTS, *CEPH_DISKS, *PCI_DEVICES)))
        if any(map(configs[0].has_triggered_faults, seeds)):
            configs.append(without(TRIGGERED))
        if any(map(configs[0].has_degraded_hosts, seeds)):
            configs.append(without((*TRIGGERED, *DEGRADED_HOSTS)))
        if any(map(configs[0].has_ceph_disks, seeds)):
            configs.append(without((*TRIGGERED, *CEPH_DISKS)))
        if any(map(configs[0].has_pci_devices, seeds)):
            configs.append(without((*TRIGGERED, *PCI_DEVICES)))
    for config in configs:
        for seed in seeds:
            summary.add(simulate(seed, config))
    return summary


@cache
def found() -> dict[tuple[int, ...], Summary]:
    """Run all batches side by side."""
    wanted = batches()
    if len(wanted) == 1:
        return {wanted[0]: run_batch(wanted[0])}
    with background_processes() as processes:
        return dict(zip(wanted, processes.map(run_batch, wanted), strict=True))


@pytest.mark.timeout(3_600)  # the first one waits for all
@pytest.mark.parametrize("seeds", batches(), ids=lambda seeds: f"{seeds[0]}-{seeds[-1]}")
def test_invariants_hold_under_random_faults(seeds: tuple[int, ...]) -> None:
    failed = found()[seeds].failed
    assert not failed, "\n\n".join(map(str, failed))


# These kinds add hardware instead of faults.
@pytest.mark.parametrize("kind", [x for x in KINDS if x not in (*FENCE_DEVICES, *PCI_DEVICES)])
def test_every_fault_kind_is_drawn(kind: str) -> None:
    named = KINDS[::-1]  # Not all of them are drawn unless they are named.
    others = SimulationConfig(kinds=tuple(other for other in named if other != kind))
    seeds, every = range(1, ENOUGH), SimulationConfig(kinds=named)
    assert any(draw_faults(seed, every) != draw_faults(seed, others) for seed in seeds)


def test_every_drawn_storage_fault_point_exists() -> None:
    source = inspect.getsource(storage) + inspect.getsource(images)
    for point in (*STORAGE_POINTS, *TRANSFER_POINTS):
        if (name := point.removeprefix("storage.")) != point:
            assert f'_simulate_call("{name}")' in source or f'_access("{point}"' in source, point


def test_pool_of_five_hosts_has_enough_time_to_become_live() -> None:
    outcome = simulate(1, SimulationConfig(hosts=5, masters=3, kinds=(), fault_phase_s=1.0))
    assert not outcome.violations, str(outcome)
