"""Simulated pools in which clients install and uninstall VMs under all faults (I53, I55)."""

import pytest

from vmpool.simulator.runs.simulation import simulate
from vmpool.simulator.world.config import SimulationConfig


@pytest.mark.parametrize("seed", [3, pytest.param(10, marks=pytest.mark.nightly)])
def test_nothing_is_left_over_and_no_disk_is_lost(seed: int) -> None:
    outcome = simulate(seed, SimulationConfig(installs_vms=True))
    assert not outcome.violations, str(outcome)
