"""Simulated pools in which an SR is replaced by an earlier copy (I62)."""

import pytest

from vmpool.simulator.runs.simulation import simulate
from vmpool.simulator.world.config import SimulationConfig

CONFIG = SimulationConfig(restores_pool=True, rolls_back_srs=True, keeps_log=True, kinds=())


@pytest.mark.parametrize("seed", [1, *(pytest.param(x, marks=pytest.mark.nightly) for x in (2, 3))])
def test_invariants_hold_while_an_sr_is_an_older_copy(seed: int) -> None:
    outcome = simulate(seed, CONFIG)
    assert not outcome.violations, str(outcome)
