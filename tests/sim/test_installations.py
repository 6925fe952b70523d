"""Simulated pools in which clients install and uninstall VMs under all faults (I53, I55)."""

import pytest

from vmpool.simulator.runs.simulation import simulate
from vmpool.simulator.world.config import SimulationConfig

# In 1798913090028, a host lost power after it had created a disk, whose task was then cancelled.
NIGHTLY_SEEDS = [pytest.param(x, marks=pytest.mark.nightly) for x in (10, 1798913090028)]


@pytest.mark.parametrize("seed", [3, *NIGHTLY_SEEDS])
def test_nothing_is_left_over_and_no_disk_is_lost(seed: int) -> None:
    outcome = simulate(seed, SimulationConfig(installs_vms=True))
    assert not outcome.violations, str(outcome)
