"""Checks that a restore of the pool neither rolls disks back nor deletes their data (I47).

Every running guest regularly writes a unique value to each of its disks. A value is stale once a
guest has overwritten it, although snapshots and base images may still hold it. The check remembers
the stale values outside the event log, so a restore does not make it forget them.

- No guest opens a disk with a stale value, and no backup stores one.
- After a restore, the last value of every disk stays in some image.

A revert, an attached snapshot, a deletion, an import, an operator's choice of an image or of an
older copy of an SR (I62), and a failover to a replica are deliberate, and exempt the values that they concern.
"""

import asyncio
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import Final

from host_agent.shell.simulated.fabric_store import SimulatedDomain
from host_agent.shell.simulated.storage import MARKER, SimulatedDisk, disk_key, read_content
from pool_master.core.log import events as ev
from pool_master.core.log import restore_events as rev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.generation_events import SrRollbackAccepted
from pool_master.core.rules.storage.disks import disks_of, vms_of_vdi
from pool_master.core.rules.storage.generations import generation_of
from pool_master.core.state import arguments as args
from pool_master.core.state.storage import StorageTask
from shared.protocol.codec import decode
from shared.protocol.messages import DomainState
from shared.protocol.sr_generations import generation_number, latest_stamp
from shared.protocol.storage import DiskConfig
from shared.xenapi.errors import VdiMissing
from shared.xenapi.refs import NULL_VDI, VdiRef, VmRef
from vmpool.simulator.checks.contracts import is_executing
from vmpool.simulator.checks.invariants import NO_OLDER_SR, Checks
from vmpool.simulator.memory.images import uniform_content, write_content
from vmpool.simulator.world.cluster import Cluster

NO_STALE_DATA: Final = "47 A restored pool uses only current images"
# Shorter than the intervals of the other simulated writers, so that each of their values is seen.
WRITE_INTERVAL_S: Final = 0.4
_DISCARDING_TASKS: Final = (StorageTask.DESTROY, StorageTask.IMPORT)


@dataclass(slots=True, kw_only=True)
class _OpenDisk:
    """A writable disk of one incarnation, with its storage key and the value that it last had."""

    incarnation: int
    vdi: VdiRef
    key: str
    value: str
    is_executing: bool = True


class StaleDataChecks:
    """Checks I47 in one cluster. Another check writes to the disks of the VM UUIDs in `excluded`."""

    def __init__(self, cluster: Cluster, checks: Checks, excluded: Container[str]) -> None:
        self._cluster, self._checks, self._excluded = cluster, checks, excluded
        self._numbers = count(1)
        # By VM UUID and device name.
        self._open_disks = defaultdict[str, dict[str, _OpenDisk]](dict)
        # A disk can move to another VM, and a VM can get a new VDI for its disk.
        self._stale_by_vm = defaultdict[str, set[str]](set)
        self._stale_by_vdi = defaultdict[VdiRef, set[str]](set)
        # By VM UUID. A restore can give a VM a VDI again that a revert has replaced.
        self._used_vdis = defaultdict[str, dict[VdiRef, None]](dict)
        # The values that no guest has overwritten, each with the UUID of the VM that wrote it.
        self._last_values: dict[str, str] = {}
        # The unverified disks that a user has attached, each with the UUID of the VM.
        self._added_to: dict[VdiRef, str] = {}
        self._next_on_changed, cluster.store.on_changed = cluster.store.on_changed, self._on_changed
        # By UUID, the prefix of the keys of each SR that a fault has replaced by an older copy.
        self._older_srs: dict[str, str] = {}
        # The VM UUIDs, incarnations and devices of the guests that ran on such an SR at that time.
        self._cut_off: set[tuple[str, int, str]] = set()
        checks.listeners.append(self._on_event)
        checks.storage_replacers.append(self._on_sr_replaced)
        checks.rewind_listeners.append(self._on_log_rewound)

    async def run(self) -> None:
        """Make the guests write, and check for deleted data, until the task is cancelled."""
        while True:
            await asyncio.sleep(WRITE_INTERVAL_S)
            for vm_uuid in list(self._open_disks):
                self._observe(vm_uuid)
                self._write(vm_uuid)
            self._record_late_writes()
            self._check_last_values()

    # --- the guests

    def _on_changed(self, vms: list[str]) -> None:
        self._next_on_changed(vms)
        for vm_uuid in vms:
            self._observe(vm_uuid)

    def _guests(self, vm_uuid: str) -> Iterator[tuple[str, SimulatedDomain]]:
        store = self._cluster.store
        found = store.find(vm_uuid)
        return ((host, x) for host, x in found if is_executing(x) and host not in store.frozen)

    def _observe(self, vm_uuid: str) -> None:
        """Record the new writes of a VM's guest, and check the disks that it has opened."""
        known = self._open_disks[vm_uuid]
        for disk in (x for x in known.values() if x.is_executing):
            self._record_value(vm_uuid, disk)
            disk.is_executing = False
        for host, domain in self._guests(vm_uuid):
            self._open_disks[vm_uuid] = {
                x.device: self._open(domain, disk_key(host, x), known.get(x.device))
                for x in _writable(domain.config.disks)
                if (vm_uuid, domain.config.incarnation, x.device) not in self._cut_off
            }

    def _open(self, domain: SimulatedDomain, key: str, before: _OpenDisk | None) -> _OpenDisk:
        """Check the image `key` of a guest. `before` is the last state of the same device."""
        vm_uuid, incarnation = domain.config.vm_uuid, domain.config.incarnation
        vdi, value = self._vdi_at(key), self._read(key) or ""
        if before is not None and before.incarnation == incarnation:
            if before.key == key and before.value == value:
                before.is_executing = True
                return before
            vdi = before.vdi if vdi == NULL_VDI else vdi
            if before.key.partition("|")[0] != key.partition("|")[0]:
                # Unlike QEMU's, a simulated mirror lacks the writes just before the switch to it.
                self._last_values.pop(before.value, None)
                self._stale_by_vm[vm_uuid].discard(value)
                # The new VDI inherits the stale values of the old one when the move is recorded.
                for each in (vdi, before.vdi):
                    self._stale_by_vdi[each].discard(value)
        if value in self._stale_by_vm[vm_uuid] or value in self._stale_by_vdi[vdi]:
            text = f"{vm_uuid} opens {key} with {value!r}, which a guest has overwritten"
            is_older = key.startswith(tuple(self._older_srs.values()))
            self._checks.fail(NO_OLDER_SR if is_older else NO_STALE_DATA, text)
        self._used_vdis[vm_uuid][vdi] = None
        return _OpenDisk(incarnation=incarnation, vdi=vdi, key=key, value=value)

    def _record_value(self, vm_uuid: str, disk: _OpenDisk) -> None:
        value = self._read(disk.key)
        if value is None or value == disk.value:
            return
        if disk.value:  # All empty disks have the same value.
            self._stale_by_vm[vm_uuid].add(disk.value)
        if disk.vdi != NULL_VDI:
            self._stale_by_vdi[disk.vdi].add(disk.value)
        self._last_values.pop(disk.value, None)
        self._last_values[value], disk.value = vm_uuid, value

    def _write(self, vm_uuid: str) -> None:
        """Write to a running guest's disks and their mirrors. `SanGuests` writes to the SAN."""
        storage = self._cluster.storage
        for _, domain in self._guests(vm_uuid):
            if domain.state is not DomainState.RUNNING or vm_uuid in self._excluded:
                continue
            mirrors = {x.device: disk_key(domain.moves_to, x) for x in domain.moves_disks}
            for device, disk in self._open_disks[vm_uuid].items():
                if disk.key in storage and not self._cluster.san.volumes_among([disk.key]):
                    write_content(storage, disk.key, uniform_content(f"d{next(self._numbers)}"))
                    self._record_value(vm_uuid, disk)
                if mirrors.get(device, "") in storage:
                    write_content(storage, mirrors[device], disk.value)

    def _read(self, key: str) -> str | None:
        with suppress(VdiMissing):
            return read_content(self._cluster.storage, key)
        return None

    def _vdi_at(self, key: str) -> VdiRef:
        name, vdis = key.partition("|")[2], self._checks.pool.vdis.values()
        return next((x.ref for x in vdis if x.location == name), NULL_VDI)

    def _record_late_writes(self) -> None:
        """Record the queued writes that reach the SAN after their guest has stopped executing."""
        for vm_uuid, disks in self._open_disks.items():
            for disk in disks.values():
                is_last = self._last_values.get(disk.value) == vm_uuid
                if is_last and self._cluster.san.volumes_among([disk.key]):
                    value = self._read(disk.key)
                    if value and value != disk.value and value not in self._stale_by_vm[vm_uuid]:
                        self._record_value(vm_uuid, disk)

    def _check_last_values(self) -> None:
        images = (data for key, data in self._cluster.storage.items() if not key.endswith(MARKER))
        stored = {decode(data, SimulatedDisk).content for data in images}
        for value in [x for x in self._last_values if x not in stored]:
            vm_uuid = self._last_values.pop(value)
            if self._checks.is_restored:
                text = f"no image holds {value!r} any more, the last write of {vm_uuid} to a disk"
                self._checks.fail(NO_STALE_DATA, text)

    # --- older copies of SRs

    def _on_sr_replaced(self, sr_uuid: str, prefix: str) -> None:
        """Stop following the SR's guests and last values, because a fault is about to replace it."""
        for vm_uuid in list(self._open_disks):
            self._observe(vm_uuid)
            disks, guests = self._open_disks[vm_uuid], self._cluster.store.find(vm_uuid)
            for device in [x for x, disk in disks.items() if disk.key.startswith(prefix)]:
                del disks[device]
                self._cut_off |= {(vm_uuid, x.config.incarnation, device) for _, x in guests}
        for value in self._values_in(prefix):
            self._last_values.pop(value, None)
        if self._older_srs.pop(sr_uuid, None) is None:  # Otherwise the current storage returns.
            self._older_srs[sr_uuid] = prefix

    def _on_log_rewound(self) -> None:
        """Exempt the SRs that are as old as the log, which only an agent's memory can reveal."""
        for uuid, prefix in list(self._older_srs.items()):
            labels = self._cluster.storage[prefix + MARKER].decode().split()
            number = generation_number(latest_stamp(labels))
            if generation_of(self._checks.pool, uuid).number <= number:
                self._accept_sr(uuid)

    def _accept_sr(self, sr_uuid: str) -> None:
        if (prefix := self._older_srs.pop(sr_uuid, None)) is not None:
            values = self._values_in(prefix)
            for stale in (*self._stale_by_vm.values(), *self._stale_by_vdi.values()):
                stale.difference_update(values)

    def _values_in(self, prefix: str) -> set[str]:
        keys = (x for x in self._cluster.storage if x.startswith(prefix) and not x.endswith(MARKER))
        return {value for key in keys if (value := self._read(key)) is not None}

    # --- backups

    def stale_values(self, vm_uuid: str) -> frozenset[str]:
        """Return the values that a backup of the VM must not contain if it begins now."""
        self._observe(vm_uuid)
        return frozenset(self._stale_by_vm[vm_uuid])

    # --- deliberate changes

    def is_current(self, vdi: VdiRef) -> bool:
        """Return whether a VDI holds the last write to some disk, as an operator could find out."""
        return not self._values_of([vdi]).isdisjoint(self._last_values)

    def _on_event(self, recorded: ev.RecordedEvent) -> None:
        pool, is_by_user = self._checks.pool, recorded.actor.kind is ev.ActorKind.USER
        match recorded.event:
            case (
                sev.StorageOperationAccepted(vm=vm, arguments=args.Revert(snapshot=snapshot))
                | ev.VmReverted(vm=vm, snapshot=snapshot)
            ):
                self._discard(self._vdis_of(vm))
                self._choose(vm, self._values_of(self._vdis_of(snapshot)))
            case sev.StorageOperationAccepted(kind=kind, vdi=vdi) if kind in _DISCARDING_TASKS:
                self._discard([vdi] if is_by_user else [])
            case sev.VbdCreated(config=config, is_added=True):
                self._stale_by_vm[pool.vms[config.VM].uuid] -= self._values_of([config.VDI])
                if (disk := pool.vdis.get(config.VDI)) and disk.is_unverified:
                    self._added_to[disk.ref] = pool.vms[config.VM].uuid
            case sev.VdiMoved(vdi=old, to=new) if old != NULL_VDI:
                self._stale_by_vdi[new] = self._stale_by_vdi[old]
            case sev.VdisSwapped(other=other) if pool.vdis[other].is_temporary:
                pass  # A move has replaced the image with a copy.
            case sev.VdisSwapped(vdi=vdi, other=other) if not pool.vdis[vdi].is_unverified:
                self._choose_for_disk(vdi, other)
            case sev.VdisSwapped(vdi=vdi, other=other) if vdi in self._added_to:
                # The disk was attached before the restored pool had found its current image.
                self._stale_by_vm[self._added_to[vdi]] -= self._values_of([other])
            case SrRollbackAccepted(sr=sr) if is_by_user:
                self._accept_sr(pool.srs[sr].uuid)
            case rev.VdisVerified(vdis=vdis) if is_by_user:
                for vdi in vdis:
                    self._choose_for_disk(vdi, vdi)
            case _:
                pass

    def _choose_for_disk(self, disk: VdiRef, image: VdiRef) -> None:
        values = self._values_of([image])
        self._stale_by_vdi[disk] -= values
        for vm in sorted(vms_of_vdi(self._checks.pool, disk)):
            self._choose(vm, values)

    def _choose(self, vm: VmRef, values: set[str]) -> None:
        """Allow the VM to continue from these values, until a guest overwrites them again."""
        vm_uuid = self._checks.pool.vms[vm].uuid
        self._stale_by_vm[vm_uuid] -= values
        for vdi in (*self._vdis_of(vm), *self._used_vdis[vm_uuid]):
            self._stale_by_vdi[vdi] -= values

    def _discard(self, vdis: Iterable[VdiRef]) -> None:
        for value in self._values_of(vdis):
            self._last_values.pop(value, None)

    def _vdis_of(self, vm: VmRef) -> list[VdiRef]:
        pool = self._checks.pool
        return [vbd.config.VDI for vbd in disks_of(pool, pool.vms[vm])]

    def _values_of(self, vdis: Iterable[VdiRef]) -> set[str]:
        known = self._checks.pool.vdis
        names = {known[ref].location for ref in vdis if ref in known}
        keys = (key for key in self._cluster.storage if key.partition("|")[2] in names)
        return {value for key in keys if (value := self._read(key)) is not None}


def _writable(disks: Iterable[DiskConfig]) -> Iterator[DiskConfig]:
    return (x for x in disks if not (x.read_only or x.is_cdrom or x.is_sharable))
