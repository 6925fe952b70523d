"""Simulated pools that lose all masters, and are restored from an older pool backup."""

import pytest

from vmpool.simulator.faults.draw import draw_faults
from vmpool.simulator.faults.pool_restore import PoolRestore
from vmpool.simulator.runs.simulation import simulate
from vmpool.simulator.world.config import SimulationConfig

CONFIG = SimulationConfig(restores_pool=True)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(3, id="directories"),
        pytest.param(6, id="ceph"),
        pytest.param(10, id="san"),
        pytest.param(1798913090101, id="backup before the disks", marks=pytest.mark.nightly),
        pytest.param(1798913090114, id="overlay of a lost snapshot", marks=pytest.mark.nightly),
    ],
)
def test_invariants_hold_across_a_restore(seed: int) -> None:
    outcome = simulate(seed, CONFIG)
    assert not outcome.violations, str(outcome)


@pytest.mark.nightly
def test_a_draft_is_removed_although_the_first_scan_waits_for_a_dead_host() -> None:
    outcome = simulate(9100002, SimulationConfig(restores_pool=True, only=(1, 2, 3, 5)))
    assert not outcome.violations, str(outcome)


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(x, marks=pytest.mark.nightly) for x in range(2, 11))]
)
def test_no_backup_is_stale_with_a_worker_on_each_of_three_masters(seed: int) -> None:
    config = SimulationConfig(
        restores_pool=True, keeps_log=seed % 2 == 1, masters=3, backup_workers=3
    )
    outcome = simulate(seed, config)
    assert not outcome.violations, str(outcome)


def test_only_seeds_that_ask_for_it_restore_the_pool_within_their_fault_phase() -> None:
    for seed in range(1, 50):
        (restore,) = (x for x in draw_faults(seed, CONFIG) if isinstance(x, PoolRestore))
        assert restore.downtime_s < restore.lasts < CONFIG.duration_s(seed) - restore.at
        assert not any(isinstance(x, PoolRestore) for x in draw_faults(seed, SimulationConfig()))
