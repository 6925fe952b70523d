"""Simulated pools in which VMs with local disks move between hosts under all faults (I56)."""

import pytest

from vmpool.simulator.runs.simulation import simulate
from vmpool.simulator.world.config import SimulationConfig


@pytest.mark.parametrize("seed", [1, *(pytest.param(x, marks=pytest.mark.nightly) for x in (2, 3))])
def test_disks_and_snapshots_keep_their_content(seed: int) -> None:
    outcome = simulate(seed, SimulationConfig(moves_vms=True))
    assert not outcome.violations, str(outcome)
