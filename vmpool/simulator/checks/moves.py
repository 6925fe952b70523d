"""Checks that moves between hosts keep the content of disks and snapshots (I56).

Each guest of the moving client repeatedly writes an increasing number to its writable disk and TPM.

- A guest always finds its last write, or after a revert the content of the snapshot.
- The content of a snapshot's disk, of a read-only disk and of a memory image never changes.
- The TPM state of a VM or snapshot that is not running is on the host of its disks, and is current.
  After a failed hand-over, it may instead be on the source host that the pool has recorded.
- A copy of a VM has the content of the original.
- A VM does not start or resume during its offline move.
- After recovery, no temporary disk remains, and no TPM state on another host.
"""

import asyncio
from dataclasses import replace
from itertools import count
from typing import Final

from host_agent.shell.simulated.storage import disk_key, read_content
from pool_master.core.log import events as ev
from pool_master.core.rules.domains import CREATES_DOMAIN
from pool_master.core.rules.storage.disks import disks_of, vdi_in
from pool_master.core.state import arguments as args
from pool_master.core.state.move import Move
from pool_master.core.state.storage import StorageOperationRecord, Vdi
from pool_master.core.state.vm import Vm
from shared.protocol.messages import DomainState
from shared.protocol.vtpm import LOCAL_VTPM, VTPM
from shared.xenapi.enums import PowerState, VbdMode, VmOperation
from shared.xenapi.errors import VdiMissing
from shared.xenapi.refs import NULL_HOST, PbdRef, VbdRef, VdiRef, VmRef
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.memory.images import uniform_content, write_content
from vmpool.simulator.world.cluster import Cluster

ONE_CURRENT_COPY: Final = "56 A moved VM has one current copy of everything"
# The start of the names of the moving client's VMs, snapshots and copies.
NAME_PREFIX: Final = "moving "
POLL_INTERVAL_S: Final = 0.2
_MISSING: Final = "no image"


def use_local_vtpms(cluster: Cluster) -> None:
    """Let each host store TPM state in a directory of its own, as in a default installation."""
    for host in cluster.hosts:
        capabilities = tuple(LOCAL_VTPM if x == VTPM else x for x in host.machine.capabilities)
        host.machine = replace(host.machine, capabilities=capabilities)


class MoveChecks:
    """Checks I56 in one cluster, and reports violations to its `Checks`."""

    def __init__(self, cluster: Cluster, checks: Checks) -> None:
        self._cluster, self._checks = cluster, checks
        self._numbers = count(1)
        # The content of each guest's writable disk, by the VM's UUID.
        self._written: dict[str, str] = {}
        # The content of each image that must not change, by its VBD or its checkpoint.
        self._constant: dict[str, str] = {}
        # The TPM states that each VM or snapshot may have, by its UUID. There are several during a
        # revert, and after one that has failed.
        self._tpm_states: dict[str, set[bytes]] = {}
        self.completed = 0
        checks.listeners.append(self._on_event)

    def __contains__(self, name: object) -> bool:
        """Return whether a reference or UUID is that of one of the client's VMs, or of its VBD."""
        pool = self._checks.pool
        vbd = pool.vbds.get(VbdRef(str(name)))
        vm = pool.vms.get(VmRef(str(name)) if vbd is None else vbd.config.VM)
        vm = vm or pool.vm_of_uuid(str(name))
        return vm is not None and vm.config.name_label.startswith(NAME_PREFIX)

    @property
    def vms(self) -> list[Vm]:
        """The client's VMs, snapshots and copies."""
        return [vm for vm in self._checks.pool.vms.values() if vm.ref in self]

    def fill(self, vdi: VdiRef) -> None:
        """Give a new disk a content of its own."""
        write_content(self._cluster.storage, self._key(self._checks.pool.vdis[vdi]), self._next())

    async def run(self) -> None:
        """Check the images and simulate the guests' writes periodically, until cancelled."""
        while True:
            self._poll()
            await asyncio.sleep(POLL_INTERVAL_S)

    def _poll(self) -> None:
        """Check all images that must not change, and let each running guest write once."""
        pool, vms = self._checks.pool, self.vms
        for operation in pool.in_flight(StorageOperationRecord).values():
            if isinstance(operation.arguments, args.Revert) and operation.vm in self:
                states = self._tpm_states.setdefault(pool.vms[operation.vm].uuid, {b""})
                states.add(self._tpm_state_of(operation.arguments.snapshot))
        for vm in vms:
            for vbd in disks_of(pool, vm):
                if vm.is_a_snapshot or vbd.config.mode is VbdMode.RO:
                    self._check_constant(vbd.ref, vdi_in(pool, vbd))
            if vm.is_a_snapshot and vm.suspend_VDI in pool.vdis:
                self._check_constant(vm.ref, pool.vdis[vm.suspend_VDI])
            if vm.VTPMs and vm.resident_on == NULL_HOST:
                self._check_tpm(vm.uuid, self._tpm_host_of(vm))
        store, uuids = self._cluster.store, {vm.uuid for vm in vms}
        for guest in self._cluster.fabric.running_guests():
            is_running = guest.state is DomainState.RUNNING and guest.host not in store.frozen
            if is_running and guest.vm_uuid in uuids:
                self._write(guest.host, guest.vm_uuid)

    def recovery_problems(self) -> list[str]:
        """Describe the temporary disks and the obsolete copies of TPM state that remain.

        A clone of a machine is not a host of the pool, so its copies do not count.
        """
        vdis, hosts = self._checks.pool.vdis.values(), {x.name for x in self._cluster.hosts}
        return [f"the temporary disk {x.location} remains" for x in vdis if x.is_temporary] + [
            f"TPM state of {vm.uuid} remains on {host}"
            for vm in self.vms
            for host, store in self._cluster.vtpms.stores.items()
            if host in hosts and vm.uuid in store.copies and host != self._host_of(vm)
        ]

    def _write(self, host: str, vm_uuid: str) -> None:
        domain, storage = self._cluster.store.read(host, vm_uuid), self._cluster.storage
        assert domain is not None
        own = [disk_key(host, x) for x in domain.config.disks if not x.read_only]
        mirrors = [disk_key(domain.moves_to, x) for x in domain.moves_disks if not x.read_only]
        for found in map(self._read, own):
            if found != (expected := self._written.get(vm_uuid, found)):
                self._checks.fail(ONE_CURRENT_COPY, f"{vm_uuid} reads {found}, not {expected}")
        self._written[vm_uuid] = content = self._next()
        for key in (*own, *mirrors):
            if key in storage:
                write_content(storage, key, content)
        self._check_tpm(vm_uuid, host)
        self._tpm_states[vm_uuid] = {content.encode()}
        self._cluster.vtpms.in_guests[vm_uuid] = content.encode()
        self._cluster.vtpms.save(host, vm_uuid, domain.config.incarnation)

    def _check_tpm(self, vm_uuid: str, host: str) -> None:
        _, found = self._cluster.vtpms.stores[host].latest(vm_uuid)
        if found not in (expected := self._tpm_states.setdefault(vm_uuid, {found})):
            problem = f"the TPM of {vm_uuid} has {found!r} on {host}, not one of {sorted(expected)}"
            self._checks.fail(ONE_CURRENT_COPY, problem)

    def _tpm_state_of(self, snapshot: VmRef) -> bytes:
        vm = self._checks.pool.vms[snapshot]
        return self._cluster.vtpms.stores[self._host_of(vm)].latest(vm.uuid)[1]

    def _tpm_host_of(self, vm: Vm) -> str:
        """Return the name of the host that must have the TPM state of a VM without a guest."""
        pool, host = self._checks.pool, self._host_of(vm)
        source = pool.hosts.get(pool.vtpms[vm.VTPMs[0]].stranded_on)
        has_arrived = vm.uuid in self._cluster.vtpms.stores[host].copies
        return host if source is None or has_arrived else source.name_label

    def _host_of(self, vm: Vm) -> str:
        """Return the name of the host that has the disks of a VM or snapshot."""
        pool = self._checks.pool
        return self._key(vdi_in(pool, disks_of(pool, vm)[0])).partition(":")[0]

    def _check_constant(self, holder: str, vdi: Vdi) -> None:
        found = self._read(self._key(vdi))
        if found != (expected := self._constant.setdefault(holder, found)) or found == _MISSING:
            self._checks.fail(ONE_CURRENT_COPY, f"{vdi.ref} has {found}, not {expected}")

    def _on_event(self, recorded: ev.RecordedEvent) -> None:
        pool = self._checks.pool
        match recorded.event:
            case ev.VmReverted(vm=vm, snapshot=snapshot) if vm in self:
                vbds = (
                    x for x in disks_of(pool, pool.vms[snapshot]) if x.config.mode is VbdMode.RW
                )
                for vbd in vbds:
                    self._written[pool.vms[vm].uuid] = self._read(self._key(vdi_in(pool, vbd)))
                if state := self._tpm_state_of(snapshot):
                    self._tpm_states[pool.vms[vm].uuid] = {state}
            case ev.OperationAccepted(vm=vm, operation=kind) if kind in CREATES_DOMAIN:
                for move in pool.in_flight(Move).values():
                    if move.vm == vm and move.power_state is not PowerState.RUNNING:
                        self._checks.fail(ONE_CURRENT_COPY, f"{vm} starts during its move")
            case ev.TaskSucceeded(task=task) if task in pool.in_flight(Move):
                self.completed += 1
                self._check_copies(pool.in_flight(Move)[task])
            case _:
                pass

    def _check_copies(self, move: Move) -> None:
        pool = self._checks.pool
        for pair in move.copies.items() if move.kind is VmOperation.COPY else ():
            original, copy = (self._read(self._key(pool.vdis[ref])) for ref in pair)
            if original != copy:
                self._checks.fail(
                    ONE_CURRENT_COPY, f"the copy {pair[1]} has {copy}, not {original}"
                )

    def _next(self) -> str:
        return uniform_content(f"m{next(self._numbers)}")

    def _key(self, vdi: Vdi) -> str:
        """Return the storage key of a disk in a directory SR."""
        pool = self._checks.pool
        pbd = pool.pbds[PbdRef(pool.linked_refs("SR.PBDs", vdi.config.SR)[0])]
        host = "" if pool.srs[pbd.SR].shared else f"{pool.hosts[pbd.host].name_label}:"
        return f"{host}{pbd.device_config['location']}|{vdi.location}"

    def _read(self, key: str) -> str:
        try:
            return read_content(self._cluster.storage, key)
        except VdiMissing:
            return _MISSING
