"""A simulation resumes from an exported log, with its hosts, guests, disks and operations."""

from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import pytest
from defusedxml import ElementTree

from pool_master.core.log.json_lines import export_line
from tests.sim.pictures import SVG
from vmpool.cli.app import main
from vmpool.client.exit_codes import EXIT_REFUSED
from vmpool.simulator.checks.coverage import Situation
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.runs.incident import IncidentError, load_incident
from vmpool.simulator.runs.incident_run import run_seed
from vmpool.simulator.runs.incident_world import create_cluster
from vmpool.simulator.runs.picture import draw
from vmpool.simulator.runs.simulation import Simulation, suppress_logging
from vmpool.simulator.world.cluster import Cluster, host_uuid
from vmpool.simulator.world.config import SimulationConfig
from vmpool.simulator.world.processes import SimulationLoop, run_world

RECORDS = 61
NAMES = ("host-a", "beta", "10.0.0.3")


class Named(Simulation):
    """A pool whose hosts have names of their own."""

    def create_cluster(self) -> Cluster:
        named = tuple((name, host_uuid(n)) for n, name in enumerate(NAMES, 1))
        return Cluster(self.loop, self.seed, named=named)


@pytest.fixture(scope="module")
def export(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The log of a simulated pool, cut in the middle."""
    kept: list[Simulation] = []

    def live(loop: SimulationLoop) -> Coroutine[Any, Any, Any]:
        kept.append(Named(loop, 7, SimulationConfig(kinds=())))
        return kept[0].run(0.0)

    with suppress_logging():
        run_world(live)
    path = tmp_path_factory.mktemp("export") / "log.jsonl"
    data = kept[0].checks.data[:RECORDS]
    path.write_bytes(b"".join(export_line(n, each) + b"\n" for n, each in enumerate(data, 1)))
    return path


def test_hosts_guests_and_the_state_are_those_of_the_export(export: Path) -> None:
    incident = load_incident(export)
    running = {vm.uuid for vm in incident.pool.vms.values() if vm.domid > 0}
    assert running

    async def look(loop: SimulationLoop) -> None:
        cluster = create_cluster(loop, 1, incident)
        assert tuple(host.name for host in cluster.hosts) == NAMES
        assert {guest.vm_uuid for guest in cluster.fabric.running_guests()} == running
        pool = Checks(cluster).pool
        assert pool.sequence == incident.pool.sequence
        assert list(pool.vms.items()) == list(incident.pool.vms.items())

    run_world(look)


def test_exported_pool_passes_all_checks_under_faults(export: Path) -> None:
    config = SimulationConfig(log=str(export), fault_phase_s=18.0)
    outcome = run_seed(3, config)
    assert not outcome.violations, str(outcome)
    assert outcome.events > load_incident(export).pool.sequence
    assert outcome.acknowledged > 0
    assert outcome.digest == run_seed(3, config).digest
    assert outcome.replay == f"vmpool sim --seed 3 --from-log {export} --hours 0.005"


def test_guest_missing_from_the_hosts_is_detected(
    export: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What the log says and what hosts have is told apart: a pool whose guests are all gone has them Halted."""
    monkeypatch.setattr("vmpool.simulator.runs.incident_world._restore_guest", lambda *_: None)
    outcome = run_seed(3, SimulationConfig(log=str(export), kinds=(), fault_phase_s=0.5))
    assert any("its host no longer runs it" in line for line in outcome.trace)
    (violation,) = outcome.violations
    assert "its failover plan differs: the state of VM" in violation


def run(*words: str) -> int:
    with pytest.raises(SystemExit) as exit_:
        main(["sim", *words])
    return int(exit_.value.code or 0)


def test_the_command_replays_a_log(export: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert (
        run("--from-log", str(export), "--seed", "3", "--faults", "none", "--hours", "0.003") == 0
    )
    assert "no violation" in capsys.readouterr().out


def test_hosts_with_real_names_are_drawn_with_their_faults(export: Path) -> None:
    drawn = draw(
        run_seed(
            3, SimulationConfig(log=str(export), kinds=("power-cut", "cut-off"), fault_phase_s=18.0)
        )
    )
    texts = [node.text for node in ElementTree.fromstring(drawn).iter(f"{SVG}text")]
    assert set(NAMES) <= set(texts)
    assert "PowerCut" in texts


def test_high_availability_is_switched_on_for_a_log_too(export: Path) -> None:
    config = SimulationConfig(
        log=str(export), kinds=("power-cut",), is_protected=True, fault_phase_s=18.0
    )
    # Not every seed cuts a host off from its power that has guests.
    for seed in range(1, 6):
        outcome = run_seed(seed, config)
        assert not outcome.violations, str(outcome)
        if outcome.situations.get(Situation.VM_RESTARTED):
            return
    pytest.fail("no seed has restarted a VM")


def test_invalid_log_is_reported_in_one_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "log.jsonl"
    file.write_text("not a log\n")
    assert run("--from-log", str(file)) == EXIT_REFUSED
    assert "line 1: not a log record" in capsys.readouterr().err
    with pytest.raises(IncidentError, match="cannot be read"):
        load_incident(tmp_path / "nothing")
    (tmp_path / "empty").write_text("")
    with pytest.raises(IncidentError, match="the log has no hosts"):
        load_incident(tmp_path / "empty")
