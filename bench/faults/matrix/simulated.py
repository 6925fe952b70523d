"""Runs cells of the fault matrix in the simulator, as scenarios whose steps are the procedure.

The scenario runner adds its own checks of the invariants and of the recovery.
"""

import asyncio
import time
from dataclasses import replace
from typing import Final

from bench.faults.matrix.cells import (
    GUESTS,
    HA_TIMEOUT_S,
    STORAGE_LOSS_DELAY_S,
    Cell,
    DependencyFault,
)
from bench.faults.matrix.procedure import ActiveAlert, CellResult, GuestState, run_cell
from pool_master.core.ha.planner import RESTART
from shared.alerts.alert_type import Kind
from shared.alerts.catalog import ALERT_TYPES
from shared.protocol.messages import DomainState
from shared.settings.definitions import STORAGE_LOSS_DELAY
from vmpool.simulator.clients.client import Refused
from vmpool.simulator.clients.disk_client import SR_LOCATIONS
from vmpool.simulator.clients.san_setup import add_disk
from vmpool.simulator.faults.verbs import Action
from vmpool.simulator.runs.simulation import reduce_garbage_collection, suppress_logging
from vmpool.simulator.scenarios.actions import POWER_CUT
from vmpool.simulator.scenarios.player import CALL_TIMEOUT_S, ScenarioRun
from vmpool.simulator.scenarios.scenario import PoolSpec, Scenario, VmSpec
from vmpool.simulator.world.processes import SimulationLoop, run_world

MEMORY_MIB: Final = 128
# An agent learns of a new SR or network within 15 s, and does not probe it before.
WARM_UP_S: Final = 16.0


def simulate_cell(cell: Cell) -> CellResult:
    """Run a cell on a new simulated pool. The last problem, if any, shows the last events."""

    async def run(loop: SimulationLoop) -> CellResult:
        pool = _SimulatedPool(loop, cell)
        played = await pool.run(time.perf_counter())
        if played.differences or pool.result.problems:
            pool.result.problems.append(str(played))
        return pool.result

    with suppress_logging(), reduce_garbage_collection():
        return run_world(run)


class _SimulatedPool(ScenarioRun):
    """The `MatrixPool` of the simulator."""

    def __init__(self, loop: SimulationLoop, cell: Cell) -> None:
        spec = PoolSpec(
            ha=True, tolerate=1, timeout=HA_TIMEOUT_S, shares_storage=True, san=cell.fault.needs_san
        )
        scenario = Scenario(name=str(cell), title="a cell of the fault matrix", pool=spec)
        super().__init__(loop, scenario, recovers=True)
        self.cell, self.result = cell, CellResult()
        self._old_alerts: set[str] = set()

    async def run_steps(self) -> None:
        await self._populate()
        await asyncio.sleep(WARM_UP_S)
        self._old_alerts = set(self.checks.pool.alerts)
        self.result = await run_cell(self.cell, self)
        self.recovers = not self.result.problems

    async def _populate(self) -> None:
        call, refs = self.session.call, self.names.refs
        delay = STORAGE_LOSS_DELAY.key, str(STORAGE_LOSS_DELAY_S)
        await call("pool.add_to_other_config", refs["pool"], *delay)
        if not self.cell.fault.needs_san:
            host, where = refs[GUESTS[0].host], {"location": SR_LOCATIONS[0]}
            refs["nfs"] = await call("SR.create", host, where, "0", "nfs", "", "nfs", "", True, {})
        for guest in GUESTS:
            fields = {"ha_restart_priority": RESTART if guest.is_protected else ""}
            await self._start(VmSpec(name=guest.name, on=guest.host, fields=fields))

    async def _start(self, spec: VmSpec) -> None:
        await self.create_vm(replace(spec, on="", memory_mib=MEMORY_MIB))
        call, refs = self.session.call, self.names.refs
        if not self.cell.fault.needs_san:
            await add_disk(self.session, refs[spec.name], refs["nfs"])
        (network,) = await call("network.get_all")
        vif = {"device": "0", "network": network, "VM": refs[spec.name], "MAC": "", "MTU": "1500"}
        qos = {"qos_algorithm_type": "", "qos_algorithm_params": {}}
        await call("VIF.create", {**vif, **qos, "other_config": {}})
        await call("VM.start_on", refs[spec.name], refs[spec.on], False, False)

    async def inject(self, fault: DependencyFault, host: str) -> None:
        self.checks.log(f"matrix: {fault.name} {host}")
        self.runner.start(_action(fault, host))

    async def repair(self, fault: DependencyFault, host: str) -> None:
        self.checks.log(f"matrix: end {fault.name} {host}")
        self.runner.end(_action(fault, host))

    async def set_power(self, host: str, *, is_on: bool) -> None:
        (self.runner.end if is_on else self.runner.start)(Action(POWER_CUT, (host,)))

    async def start_new_vm(self, host: str) -> str:
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                await self._start(VmSpec(name=f"new-on-{host}", on=host))
        except (Refused, TimeoutError) as error:
            return repr(error)
        return ""

    async def guests(self) -> dict[str, GuestState]:
        return {guest.name: self._guest_state(self.vm_uuid(guest.name)) for guest in GUESTS}

    def _guest_state(self, uuid: str) -> GuestState:
        found = [(x, y) for x, y in self.cluster.store.find(uuid) if not y.is_frozen]
        return GuestState(
            running_on=[host for host, x in found if x.state is DomainState.RUNNING],
            paused_on=[host for host, x in found if x.state is DomainState.PAUSED],
            starts=sum(count for (vm, _), count in self.checks.starts.items() if vm == uuid),
        )

    async def alerts(self) -> list[ActiveAlert]:
        return [
            ActiveAlert(alert.name, alert.about, alert.body)
            for ref, alert in self.checks.pool.alerts.items()
            if alert.is_active and ref not in self._old_alerts
            if ALERT_TYPES[alert.name].kind is Kind.CONDITION
        ]


def _action(fault: DependencyFault, host: str) -> Action:
    verb, *arguments = fault.name.split()
    return Action(verb, (*arguments, host))
