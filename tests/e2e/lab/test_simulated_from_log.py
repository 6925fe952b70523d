"""The simulation of an installed pool with networks and disks restarts that pool's VMs."""

from pathlib import Path
from typing import Final

import pytest

from tests.e2e.lab.installed_pools import installs, pool_with_guests
from tests.support.lab.booted import BOOTED
from vmpool.simulator.checks.coverage import Situation
from vmpool.simulator.runs.campaign import Summary, run_seeds
from vmpool.simulator.runs.incident import load_incident
from vmpool.simulator.runs.stepped import SteppedWorld
from vmpool.simulator.world.config import SimulationConfig

pytestmark = BOOTED
SEEDS: Final = 40
FAILOVER_S_MAX: Final = 150.0


@pytest.fixture(scope="module")
def files(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with `log.jsonl` and `pool.savepoint` of a pool that has been shut down since."""
    directory = tmp_path_factory.mktemp("files")
    with pool_with_guests(tmp_path_factory.mktemp("pool"), "simlog", installs(package)) as machines:
        for command, name in (("export", "log.jsonl"), ("savepoint", "pool.savepoint")):
            machines[0].vmpool("log", command, f"/srv/{name}")
            (directory / name).write_bytes((machines[0].shared / name).read_bytes())
    return directory


def test_the_state_of_a_running_pool_names_its_masters(files: Path) -> None:
    incident = load_incident(files / "pool.savepoint")
    assert [machine.nats_servers for machine in incident.machines] == [1, 1, 1]
    assert not any("masters" in sentence for sentence in incident.assumptions)


def test_the_vm_of_each_machine_is_restarted(files: Path) -> None:
    incident = load_incident(files / "log.jsonl")
    for machine in incident.machines:
        with SteppedWorld(log=incident) as world:
            world.cut_power(machine.name)
            world.wait(FAILOVER_S_MAX)
            assert (world.protected_vms_down(), world.restarts, world.problems()) == ([], 1, [])


def test_invariants_hold_under_random_faults(files: Path) -> None:
    summary = Summary()
    for outcome in run_seeds(range(1, SEEDS + 1), SimulationConfig(log=str(files / "log.jsonl"))):
        summary.add(outcome)
    assert not summary.failed, "\n\n".join(map(str, summary.failed))
    assert summary.situations[Situation.VM_RESTARTED]
