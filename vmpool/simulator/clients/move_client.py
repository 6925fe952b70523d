"""A client that moves and copies VMs on local SRs between hosts, with their snapshots.

Each VM has a TPM, a writable and a read-only disk. It moves in every power state, and the client
sometimes cancels a move or tries to start the VM meanwhile.
"""

import asyncio
from contextlib import suppress
from typing import Any, Final

from pool_master.core.migration.migration_plan import MOVE_DISKS
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import NULL_HOST, VdiRef
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.checks.moves import NAME_PREFIX, MoveChecks
from vmpool.simulator.clients.client import Client, Refused
from vmpool.simulator.clients.disk_client import create_vdi
from vmpool.simulator.clients.replication_client import MINIMAL_MEMORY, SR_LOCATION
from vmpool.simulator.world.cluster import Cluster

SNAPSHOTS_MAX: Final = 3
CANCEL_PROBABILITY: Final = 0.15
CANCEL_DELAY_S_MAX: Final = 4.0
COPY_NAME: Final = f"{NAME_PREFIX}copy"


class MoveClient(Client):
    """A client that moves one VM during `run`. It must `populate` first."""

    def __init__(self, cluster: Cluster, checks: Checks, name: str, moves: MoveChecks) -> None:
        super().__init__(cluster, checks, name, vms_max=1)
        self._moves = moves
        self._vm = ""
        self._srs: list[str] = []

    async def populate(self) -> None:
        """Create a local SR on each host that has none, and a running VM with a snapshot."""
        call, where = self.session.call, 'field "shared" = "false" and field "type" = "file"'
        self._srs = list(await call("SR.get_all_records_where", where))
        for host in (await call("host.get_all"))[len(self._srs) :]:
            arguments: Any = ({"location": SR_LOCATION}, "0", "own", "", "file", "", False, {})
            self._srs.append(await call("SR.create", host, *arguments))
        self._vm = await self.create(name_label=f"{NAME_PREFIX}{self.name}", **MINIMAL_MEMORY)
        sr = self._rng.choice(self._srs)
        for number, mode in enumerate(("RW", "RO")):
            self._moves.fill(vdi := VdiRef(await create_vdi(self.session, sr)))
            vbd: dict[str, Any] = {"VM": self._vm, "VDI": vdi, "userdevice": str(number)}
            vbd |= {"bootable": False, "mode": mode, "type": "Disk", "empty": False}
            vbd |= {"other_config": {}, "qos_algorithm_type": "", "qos_algorithm_params": {}}
            await call("VBD.create", vbd)
        await call("VTPM.create", self._vm, False)
        await call("VM.snapshot", self._vm, f"{NAME_PREFIX}snapshot", [])
        await self.operate("VM.start", self._vm, False, False)

    async def _perform_random_action(self) -> None:
        vm = self._checks.vm(self._vm)
        assert vm is not None
        actions = (self._move,) * 4 + (self._change_state,) * 2
        await self._rng.choice((*actions, self._snapshot, self._revert, self._copy))(vm)

    async def _move(self, vm: Vm) -> None:
        call = self.session.call
        host = self._rng.choice(await call("host.get_all"))
        if self._rng.random() > CANCEL_PROBABILITY:
            await call("VM.pool_migrate", vm.ref, host, {MOVE_DISKS: "true"})
            return
        task = await call("Async.VM.pool_migrate", vm.ref, host, {MOVE_DISKS: "true"})
        await asyncio.sleep(self._rng.uniform(0, CANCEL_DELAY_S_MAX))
        with suppress(Refused):
            await self._change_state(vm)
        await call("task.cancel", task)

    async def _change_state(self, vm: Vm) -> None:
        is_stopping = self._rng.random() < 0.4
        if vm.resident_on != NULL_HOST and not self._checks.pool.is_reachable(vm.resident_on):
            await self.session.call("VM.power_state_reset", vm.ref)
        elif vm.power_state is PowerState.HALTED:
            await self.operate("VM.start", vm.ref, False, False)
        elif vm.power_state is PowerState.SUSPENDED and not is_stopping:
            await self.operate("VM.resume", vm.ref, False, False)
        elif vm.power_state is PowerState.RUNNING and not is_stopping:
            await self.operate("VM.suspend", vm.ref)
        else:
            await self.operate("VM.hard_shutdown", vm.ref)

    def _snapshots(self) -> list[str]:
        return list(self._checks.pool.linked_refs("VM.snapshots", self._vm))

    async def _snapshot(self, vm: Vm) -> None:
        if len(snapshots := self._snapshots()) >= SNAPSHOTS_MAX:
            await self._uninstall(self._rng.choice(snapshots))
        elif vm.power_state is not PowerState.HALTED and self._rng.random() < 0.5:
            await self.session.call("VM.checkpoint", vm.ref, f"{NAME_PREFIX}checkpoint")
        else:
            await self.session.call("VM.snapshot", vm.ref, f"{NAME_PREFIX}snapshot", [])

    async def _revert(self, _vm: Vm) -> None:
        if snapshots := self._snapshots():
            await self.session.call("VM.revert", self._rng.choice(snapshots))

    async def _copy(self, vm: Vm) -> None:
        if copies := [x for x in self._moves.vms if x.config.name_label == COPY_NAME]:
            await self._uninstall(copies[0].ref)
        elif vm.power_state is PowerState.HALTED:
            await self.session.call("VM.copy", vm.ref, COPY_NAME, self._rng.choice(self._srs))

    async def _uninstall(self, vm: str) -> None:
        call = self.session.call
        await call("VM.uninstall", vm, await call("VM.get_uninstalled_objects", vm))
