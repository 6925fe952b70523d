"""A client whose VMs are on local SRs and are replicated to other hosts.

At the end of the run, each remaining VM gets a final replica, which must complete in time.
Replication is then stopped and its replicas are deleted, except for unique data.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from pool_master.core.ha.planner import RESTART
from pool_master.core.migration.migration_plan import MOVE_DISKS
from pool_master.core.rules.replica_queries import replicas_of
from pool_master.core.rules.storage.disks import disks_of
from pool_master.core.state.protection.host_replication import (
    ActiveReplication,
    Replication,
)
from shared.xenapi.errors import HaConstraintViolationSrNotShared, HaOperationWouldBreakFailoverPlan
from shared.xenapi.refs import NULL
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.checks.vm_replication import CLIENT_NAME, ReplicationChecks
from vmpool.simulator.clients.client import MIB, Client, Refused
from vmpool.simulator.clients.disk_client import GIB
from vmpool.simulator.world.cluster import Cluster
from vmpool.simulator.world.port import ConnectionDropped

SR_LOCATION: Final = "/srv/own"
VMS_MAX: Final = 2
DISKS_PER_VM: Final = 2
# Replicate every 10 s, with no limit on the data loss of a failover.
REPLICATION_SETTINGS: Final = ("10", "0")
POLL_INTERVAL_S: Final = 0.5
FAILOVER_PLAN_ERRORS: Final = frozenset(
    {HaOperationWouldBreakFailoverPlan.code, HaConstraintViolationSrNotShared.code}
)
MEMORY_MIN: Final = str(2 * MIB)
MINIMAL_MEMORY: Final = {
    f"memory_{name}": MEMORY_MIN
    for name in ("static_min", "dynamic_min", "dynamic_max", "static_max")
}


class ReplicationClient(Client):
    """A client that creates, migrates and fails over replicated VMs during `use_replication`."""

    def __init__(
        self, cluster: Cluster, checks: Checks, replication_checks: ReplicationChecks
    ) -> None:
        super().__init__(cluster, checks, CLIENT_NAME, vms_max=VMS_MAX)
        self._replication_checks = replication_checks
        self.priority = RESTART
        # Whether the VMs have a local TPM, and also move to hosts without their replica.
        self.moves_disks = False

    async def use_replication(self, *, lasts: float) -> None:
        """Use replicated VMs for `lasts` seconds, and then wait for their final replicas.

        This enables high availability, simulates the guests' writes, and stops the replication at
        the end.
        """
        until = self._world.loop.time() + lasts
        async with asyncio.TaskGroup() as group:
            writing = group.create_task(self._write_periodically())
            await self.run(until=until)
            self.is_done = False
            await self._finish()
            writing.cancel()
        self.is_done = True

    async def _write_periodically(self) -> None:
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            self._replication_checks.write_next_numbers()

    @property
    def _replicated_vms(self) -> list[str]:
        """The references of this client's replicated VMs that still exist."""
        return [
            vm.ref
            for vm in self._checks.pool.vms.values()
            if vm.uuid in self._replication_checks.written
        ]

    async def _perform_random_action(self) -> None:
        call, rng = self.session.call, self._rng
        if not self._checks.pool.record.ha_enabled:
            await call("pool.enable_ha", [], {})
        if len(self._replicated_vms) < VMS_MAX:
            await self._create_vm()
            return
        vm = rng.choice(self._replicated_vms)
        state = await call("VM.get_power_state", vm)
        if state == "Halted":
            await self._start(vm)
        elif rng.random() < 0.2:
            await call("VM.power_state_reset", vm)  # Refused unless the VM's host has failed.
        elif rng.random() < 0.1:
            await self._replicate(vm, rng.choice((NULL, *await call("host.get_all"))))
        elif self.moves_disks and rng.random() < 0.2:
            host = rng.choice(await call("host.get_all"))
            if rng.random() < 0.5:
                await self.operate("VM.hard_shutdown", vm)
            await call("VM.pool_migrate", vm, host, {MOVE_DISKS: "true"})
        elif rng.random() < 0.2:
            # The VM moves to its replica, if the chosen host has it.
            host = rng.choice(await call("host.get_all"))
            await self.operate("VM.pool_migrate", vm, host, {})

    async def _start(self, vm: str) -> None:
        """Start a VM or, if that is refused, fail over to its newest replica as the CLI does.

        The refusal is recorded instead of raised, even if the VM has no replica.
        """
        try:
            await self.operate("VM.start", vm, False, False)
        except Refused as refused:
            self.record_failure(refused.code)
            pool, found = self._checks.pool, self._checks.vm(vm)
            for replica in replicas_of(pool, found) if found else []:
                await self.session.call("VM.fail_over", replica.ref)
                break

    async def _create_vm(self) -> None:
        sr = await self._local_sr()
        vm = await self.create(**MINIMAL_MEMORY)
        for number in range(DISKS_PER_VM):
            await self._add_disk(vm, sr, number)
        if self.moves_disks:
            await self.session.call("VTPM.create", vm, False)
        await self._replicate(vm)
        self._replication_checks.written[await self.session.call("VM.get_uuid", vm)] = []
        await self.operate("VM.start", vm, False, False)

    async def _local_sr(self) -> str:
        """Return the local SR for the next VM, after creating one on each host that has none."""
        call = self.session.call
        srs = list(
            await call(
                "SR.get_all_records_where", 'field "shared" = "false" and field "type" = "file"'
            )
        )
        hosts = await call("host.get_all")
        for host in hosts[len(srs) :]:
            arguments: Any = ("0", "own", "", "file", "", False, {})
            srs.append(await call("SR.create", host, {"location": SR_LOCATION}, *arguments))
        return str(srs[len(self._replication_checks.written) % len(srs)])

    async def _add_disk(self, vm: str, sr: str, number: int) -> None:
        defaults: dict[str, Any] = {"sharable": False, "read_only": False, "other_config": {}}
        size = {"SR": sr, "virtual_size": str(GIB), "name_label": "own", "type": "system"}
        disk = await self.session.call("VDI.create", defaults | size)
        vbd: dict[str, Any] = {"VM": vm, "VDI": disk, "userdevice": str(number), "bootable": False}
        vbd |= {"mode": "RW", "type": "Disk", "empty": False, "other_config": {}}
        vbd |= {"qos_algorithm_type": "", "qos_algorithm_params": {}}
        await self.session.call("VBD.create", vbd)

    async def _replicate(self, vm: str, host: str = NULL) -> None:
        await self.session.call("VM.replicate", vm, host, NULL, *REPLICATION_SETTINGS)

    # --- final replicas

    async def _finish(self) -> None:
        """Request and await a final replica of each VM, then stop its replication.

        The replicas are deleted, except for unique data.
        """
        for vm in self._replicated_vms:
            # A pool that was restored from an early backup can have the VM without its disks.
            if (found := self._checks.vm(vm)) and not disks_of(self._checks.pool, found):
                continue
            await self._call_until_success("VM.replicate", vm, NULL, NULL, *REPLICATION_SETTINGS)
            await self._wait_for_replication(vm, _is_up_to_date)
            await self._call_until_success("VM.stop_replication", vm, True)
            await self._wait_for_replication(vm, lambda _: False)

    async def _wait_for_replication(
        self, vm: str, condition: Callable[[Replication], bool]
    ) -> None:
        """Wait until the VM's replication satisfies `condition` or no longer exists."""
        while (  # noqa: ASYNC110 - there is no event to wait for
            (found := self._checks.vm(vm))
            and found.replication
            and not condition(found.replication)
        ):
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _call_until_success(self, method: str, vm: str, *values: Any) -> None:
        """Repeat a call until it succeeds or the VM no longer exists.

        If the failover plan depends on the VM's replica, the client ends the VM's protection, as
        docs/how-to/replicate-vms.md advises. A pool that tolerates no failure has no reason for
        that refusal, so there the client does not finish, which is a violation.
        """
        while self._checks.vm(vm) is not None:
            try:
                await self.session.call(method, vm, *values)
            except ConnectionDropped:
                continue
            except Refused as refused:
                self.record_failure(str(refused))
                has_plan = self._checks.pool.record.ha_host_failures_to_tolerate > 0
                if has_plan and refused.code in FAILOVER_PLAN_ERRORS:
                    with suppress(ConnectionDropped, Refused):
                        await self.session.call("VM.set_ha_restart_priority", vm, "")
                await asyncio.sleep(POLL_INTERVAL_S)
                continue
            return


def _is_up_to_date(state: Replication) -> bool:
    """Return whether no replica is outstanding since the last call of VM.replicate."""
    return not isinstance(state, ActiveReplication) or state.snapshot_time >= state.ordered_at
