"""Pools with an SR on a SAN pass their seeds, and can be simulated from their event logs."""

from functools import cache
from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.ports.hypervisor import MergeDisk
from pool_master.core.state.savepoint import decode_pool, encode_pool
from shared.protocol.messages import DetachDisk
from shared.xenapi.errors import OperationNotAllowed
from tests.contract.storage.srs import calm
from tests.support.repetitions import shortened
from vmpool.simulator.forecast.cases import find_case
from vmpool.simulator.forecast.outcomes import forecast_case
from vmpool.simulator.forecast.reduction import without_snapshots
from vmpool.simulator.runs.incident import Incident, save_incident
from vmpool.simulator.runs.incident_run import run_seed
from vmpool.simulator.runs.simulation import simulate, suppress_logging
from vmpool.simulator.scenarios.player import ScenarioRun
from vmpool.simulator.scenarios.reader import read_scenario
from vmpool.simulator.world.config import SAN, SAN_FAULTS, SimulationConfig
from vmpool.simulator.world.processes import SimulationLoop, run_world

POOL: Final = """
title = "A pool with a snapshot on a SAN"
pool = {{ san = true, reservations = {reservations}, masters = 3, ha = true, timeout = 10 }}
vms.web = {{ on = "host2", ha_restart_priority = "restart" }}
vms.test = {{ on = "host3" }}
steps = [{{ call = "VM.snapshot web backup" }}, {{ at = "5s", web = "Running" }}]
"""
SEEDS: Final = sorted({*range(1, shortened(100) + 1), 51})  # 51 has found a bug.


@cache
def san_pool(*, has_reservations: bool = True) -> Incident:
    scenario = read_scenario(POOL.format(reservations=str(has_reservations).lower()), "pool.toml")

    async def run(loop: SimulationLoop) -> Incident:
        played = ScenarioRun(loop, scenario, recovers=False)
        assert (await played.run(0.0)).is_passed
        return Incident(decode_pool(encode_pool(played.checks.pool)))

    with suppress_logging():
        return run_world(run)


@pytest.mark.parametrize("case", ["host2", "power-failure"])
def test_a_forecast_restarts_a_protected_vm_on_a_san(case: str) -> None:
    outcome = forecast_case(san_pool(), find_case(san_pool(), case))

    assert not outcome.defects
    assert outcome.vms[0].name == "web"
    assert outcome.vms[0].restarted_on


def test_a_forecast_predicts_the_same_without_the_snapshots() -> None:
    whole, case = san_pool(), find_case(san_pool(), "host2")
    reduced = without_snapshots(whole)

    outcomes = [forecast_case(each, case) for each in (whole, reduced)]

    assert [len(each.pool.vdis) for each in (whole, reduced)] == [4, 2]
    assert not any(vm.is_a_snapshot for vm in reduced.pool.vms.values())
    assert not outcomes[1].defects
    (expected,), (found,) = (each.vms for each in outcomes)
    assert found.restarted_on == expected.restarted_on
    assert found.downtime_s == pytest.approx(expected.downtime_s, abs=1)


def test_a_forecast_explains_that_a_lun_without_reservations_prevents_a_restart() -> None:
    pool = san_pool(has_reservations=False)

    outcome = forecast_case(pool, find_case(pool, "host2"))

    assert not outcome.defects
    assert not outcome.vms[0].restarted_on
    assert "reservations" in outcome.vms[0].reason


def test_a_seed_runs_on_a_real_pool_with_a_san(tmp_path: Path) -> None:
    save_incident(san_pool(), tmp_path / "pool.savepoint")
    config = SimulationConfig(log=str(tmp_path / "pool.savepoint"), kinds=("disks", *SAN_FAULTS))

    outcome = run_seed(1, config)

    assert any("LateWrite" in str(x) or "PathLoss" in str(x) for x in outcome.faults)
    assert not outcome.violations, str(outcome)


def test_a_merge_is_refused_if_its_disk_has_been_unplugged() -> None:
    scenario = read_scenario(POOL.format(reservations="true"), "pool.toml")

    async def run(loop: SimulationLoop) -> None:
        played = ScenarioRun(loop, scenario, recovers=False)
        assert (await played.run(0.0)).is_passed
        cluster = played.cluster
        hypervisor = cluster.hypervisor_of(next(x for x in cluster.hosts if x.name == "host2"))
        (guest,) = await hypervisor.inventory()
        unplug = DetachDisk(device="vda", timeout_s=1)
        await hypervisor.change(guest.vm_uuid, guest.incarnation, unplug)

        job = MergeDisk(device="vda", top="top.qcow2", base="base.qcow2")
        with pytest.raises(OperationNotAllowed, match="the guest has no vda"):
            await hypervisor.run_disk_job(guest.vm_uuid, guest.incarnation, job, calm())

    with suppress_logging():
        run_world(run)


@pytest.mark.nightly
def test_a_seed_with_a_san_writes_the_same_log_again() -> None:
    config = SimulationConfig(kinds=(*SAN, *SAN_FAULTS, "disks", "power-cut"), uses_san=True)
    assert simulate(3, config).digest == simulate(3, config).digest


@pytest.mark.nightly
@pytest.mark.parametrize("seed", SEEDS)
def test_invariants_hold_on_a_san(seed: int) -> None:
    outcome = simulate(seed, SimulationConfig(uses_san=True))
    assert not outcome.violations, str(outcome)
