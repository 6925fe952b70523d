"""Two hosts with real VTPM directories, between which a VM is replicated."""

import asyncio
from pathlib import Path
from typing import Any, Final

from host_agent.shell.qemu.vtpm_store import GENERATIONS_PER_INCARNATION, VtpmStore
from pool_master.core.log import events as ev
from pool_master.core.protection.host_replication.vtpms import (
    decide_vtpm_entry,
    due_vtpm_entries,
    pending_vtpm_copy,
)
from pool_master.core.reconciler.commands import (
    plan_commands,
    plan_stale_removals,
)
from pool_master.core.rules.hardware.vtpms import local_host_of
from pool_master.core.rules.replica_queries import replicas_of
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.vm import Vm
from pool_master.core.storage.live_disks import LIVE_SNAPSHOT_CAPABILITY
from pool_master.shell.leader.vtpm_transfers import copy_vtpm_state
from shared.protocol.messages import VTPM_STATE
from shared.protocol.vtpm import LOCAL_VTPM
from shared.xenapi.refs import HostRef, VmRef
from tests.support.facts import HOST, HOST_2, VM, a_pool, vm_created, vm_started
from tests.support.spec import given
from tests.support.storage import an_sr, vbd_created, vdi_created
from tests.unit.pool_master.core.protection.host_replication.steps import (
    THERE,
    step,
    work,
)

HALTED: Final = ev.VmHalted(vm=VM, reason="test")
ROUNDS_MAX: Final = 40


class TwoHosts:
    """A halted VM on a local disk of host 1, and the real VTPM directories of both hosts."""

    def __init__(self, directory: Path) -> None:
        self.example = given(
            *a_pool(2, capabilities=(LIVE_SNAPSHOT_CAPABILITY, LOCAL_VTPM)),
            *an_sr(1),
            *an_sr(2, sr=THERE),
            vm_created(),
            vdi_created(),
            vbd_created(),
        )
        self._directories = {HOST: directory / "1", HOST_2: directory / "2"}
        for each in self._directories.values():
            each.mkdir()
        self.stores = {host: VtpmStore(str(x)) for host, x in self._directories.items()}

    def call(self, method: str, *arguments: object) -> None:
        self.example.when_called(method, *arguments).then_apply()

    def run_guest(self, state: bytes) -> None:
        """Start the VM unless it runs, and let its guest change the TPM."""
        vm, host = self.example.vm(), local_host_of(self.example.pool, self.example.vm())
        if vm.resident_on != host:
            self.example.and_given(vm_started(host=host, incarnation=vm.last_incarnation + 1))
        generation = self.example.vm().incarnation * GENERATIONS_PER_INCARNATION
        self.stores[host].write(vm.uuid, generation, state)

    def state_of(self, ref: VmRef) -> bytes:
        vm = self.example.vm(ref)
        return self.stores[local_host_of(self.example.pool, vm)].latest(vm.uuid)[1]

    @property
    def replica(self) -> Vm:
        return replicas_of(self.example.pool, self.example.vm())[0]

    def copy_state(self, *, is_recorded: bool = True) -> bool:
        """Act as the leader, and return whether it had work. An unrecorded copy is a crash."""
        pool = self.example.pool
        entries = due_vtpm_entries(pool)
        for entry in entries:
            copy = pending_vtpm_copy(pool, entry)
            hosts: Any = self
            was_written = bool(copy and asyncio.run(copy_vtpm_state(pool, hosts, copy)))
            if is_recorded:
                context = self.example.next_context("vtpm")
                self.example.and_given(
                    *decide_vtpm_entry(pool, entry, None, context, was_written=was_written)
                )
        return bool(entries)

    async def query(self, host: Any, request: Any, *_: object) -> Any:
        """Answer the leader's request, as the host does."""
        return await self.stores[host.ref].handle_request(request)

    def execute_commands(self) -> bool:
        pool = self.example.pool
        removals = plan_stale_removals(pool)
        for host, command in removals:
            uuid, incarnation = command.vm_uuid, command.incarnation
            if incarnation == VTPM_STATE:
                self.stores[host].remove(uuid)
            self.example.and_given(
                ev.StaleDomainRemoved(host=host, vm_uuid=uuid, incarnation=incarnation)
            )
        commands = plan_commands(pool, pool.in_flight(StorageOperationRecord))
        for host, command in commands:
            if copy := getattr(command.action, "vtpm", None):
                self.stores[host].copy(copy)
        return bool((commands and work(self.example)) or removals)

    def advance(self) -> bool:
        """Let the leader and the hosts take one step each, and return whether any had work."""
        return any([self.copy_state(), self.execute_commands(), step(self.example)])

    def settle(self) -> None:
        assert not all(self.advance() for _ in range(ROUNDS_MAX)), "the work never ends"

    def lose(self, host: HostRef) -> None:
        self.example.when_lost(host).then_apply().and_given(HALTED)
        for task in self.example.pool.in_flight(StorageOperationRecord).copy():
            self.example.and_given(ev.TaskFailed(task=task, error_info=("VDI_IO_ERROR",)))

    def assert_no_leftovers(self) -> None:
        """Assert that each stored state belongs to a VM or snapshot on that host.

        A ballast file may exist only beside such a state.
        """
        pool = self.example.pool
        owners = (pool.vms[vtpm.VM] for vtpm in pool.vtpms.values())
        stored = {(host, x.stem) for host, y in self._directories.items() for x in y.iterdir()}
        allowed = {(local_host_of(pool, vm), vm.uuid) for vm in owners}
        assert stored <= allowed | {(host, ".ballast") for host, _ in stored & allowed}
        assert not pool.stale_domains
