"""The cost of a simulation, in calls and memory, is about proportional to the size of the pool."""

import sys
import tracemalloc
from functools import cache
from typing import Final

import pytest

from vmpool.simulator.runs.incident_run import run_seed
from vmpool.simulator.runs.simulation import Outcome
from vmpool.simulator.world.config import SimulationConfig

VMS: Final = 40
TIMES: Final = 4
# What looks at every host for every start, or at every VM, is quadratic, and may be no more than a
# small part.
GROWTH_MAX: Final = 5.0
# The peak memory per VM in bytes, with one master. docs/development/simulator.md has this figure.
VM_MAX: Final = 45_000


@cache
def cost_of(vms: int) -> tuple[int, int]:
    """Return the calls that a simulated pool of so many VMs takes, and its most memory (bytes)."""
    config = SimulationConfig(
        hosts=vms // 10, masters=1, vms=vms, kinds=(), operations=720, fault_phase_s=4.0
    )
    return _calls(config), _memory(config)


def _calls(config: SimulationConfig) -> int:
    calls = 0

    def count(_frame: object, event: str, _argument: object) -> None:
        nonlocal calls
        calls += event == "call"

    before = sys.getprofile()
    sys.setprofile(count)
    try:
        outcome = run_seed(1, config)
    finally:
        sys.setprofile(before)
    _is_well(outcome)
    return calls


def _memory(config: SimulationConfig) -> int:
    tracemalloc.start()
    try:
        _is_well(run_seed(1, config))
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def _is_well(outcome: Outcome) -> None:
    assert not outcome.violations, str(outcome)


def growth(index: int) -> float:
    cost_of(TIMES * VMS // 8)  # What is made once, at first use, is nobody's cost.
    return cost_of(TIMES * VMS)[index] / cost_of(VMS)[index]


def test_four_times_the_vms_take_four_times_the_calls() -> None:
    assert growth(0) < GROWTH_MAX


def test_four_times_the_vms_take_four_times_the_memory() -> None:
    assert growth(1) < GROWTH_MAX


@pytest.mark.nightly
def test_a_simulated_vm_takes_no_more_memory_than_documented() -> None:
    """The peak is in the savepoint check, which holds three copies of the state."""
    few, many = (
        _memory(
            SimulationConfig(
                hosts=10, masters=1, vms=vms, kinds=(), operations=720, fault_phase_s=2.0
            )
        )
        for vms in (500, 2_000)
    )
    assert (many - few) / 1_500 < VM_MAX
