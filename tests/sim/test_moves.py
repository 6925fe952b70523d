"""Simulated pools in which VMs with local disks move between hosts under all faults (I56)."""

import pytest

from vmpool.simulator.runs.simulation import simulate
from vmpool.simulator.world.config import SimulationConfig

# In 117 and 138, the destination of a live migration died before it had stored the TPM state.
# In 256, a guest with a TPM never ran. In 276, a clone of a host accepted TPM state.
# In 1798913090095, a failover to the source of a failed migration replaced the stranded TPM state.
SEEDS = (2, 3, 117, 138, 256, 276, 1798913090095)
NIGHTLY_SEEDS = [pytest.param(x, marks=pytest.mark.nightly) for x in SEEDS]


@pytest.mark.parametrize("seed", [1, *NIGHTLY_SEEDS])
def test_disks_and_snapshots_keep_their_content(seed: int) -> None:
    outcome = simulate(seed, SimulationConfig(moves_vms=True))
    assert not outcome.violations, str(outcome)
