"""Seeds with HA enabled: protected VMs restart exactly once, and all invariants hold.

VMPOOL_SIM_SEEDS=N runs N seeds. VMPOOL_SIM_SEED=S runs only seed S.
"""

import os
from typing import Final

import pytest

from pool_master.shell.leader import reconcile_loop
from tests.support.repetitions import shortened
from vmpool.simulator.runs.simulation import simulate
from vmpool.simulator.world.config import BASIC_FAULTS, SimulationConfig

ONE: Final = os.environ.get("VMPOOL_SIM_SEED")
PROTECTED: Final = SimulationConfig(kinds=BASIC_FAULTS, is_protected=True)
FIRST: Final = 10_001
COUNT: Final = shortened(int(os.environ.get("VMPOOL_SIM_SEEDS", "4")))
SEEDS: Final = [int(ONE)] if ONE else range(FIRST, FIRST + COUNT)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", SEEDS)
def test_protected_vms_run_again_exactly_once(seed: int) -> None:
    outcome = simulate(seed, PROTECTED)
    assert not outcome.violations, str(outcome)


@pytest.mark.skipif(ONE is not None, reason="another seed is wanted")
def test_start_whose_response_was_lost_is_not_repeated() -> None:
    # Its host loses power during two starts. A guest that had run and exited used to be recreated.
    outcome = simulate(10_118, SimulationConfig(is_protected=True))
    assert not outcome.violations, str(outcome)


@pytest.mark.timeout(600)
def test_leader_that_restarts_no_vms_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconcile_loop, "CONTROLLERS", ())
    found = (simulate(seed, PROTECTED).violations for seed in range(FIRST + 3, FIRST + 11))
    assert any("is protected, but Halted" in text for texts in found for text in texts)
