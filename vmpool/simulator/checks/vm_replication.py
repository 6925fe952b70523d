"""Checks VM replication and failover between hosts (I25 to I27).

Each guest repeatedly writes an increasing number to all its disks at the same instant, so the
content of a disk shows its age. After a failover, the numbers on the disks are compared with the
numbers that were written. A disk is exempt from I27 once a user has started a storage operation on
it. A guest with a TPM writes the number there too, and must find it at every start.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from itertools import count
from typing import Final

from host_agent.shell.simulated.fabric_store import SimulatedDomain
from host_agent.shell.simulated.storage import disk_key, read_content
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.clock_events import ClockStepped
from pool_master.core.rules.storage.disks import disks_of, vdi_in
from pool_master.core.state.alert import AlertRaised
from pool_master.core.state.protection.host_replication import (
    ActiveReplication,
    ConfiguredReplication,
    CopyingReplication,
)
from pool_master.core.state.vm import Vm
from shared.alerts import catalog
from shared.protocol.messages import DomainState
from shared.xenapi.errors import VdiMissing
from shared.xenapi.refs import NULL_VDI, PbdRef, VbdRef, VdiRef, VmRef
from vmpool.simulator.checks.disks import ONE_DISK_WRITER
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.memory.images import is_partial, uniform_content, write_content
from vmpool.simulator.world.cluster import Cluster

NEWEST_COMPLETE_REPLICA: Final = "25 Failover uses the newest complete replica"
DATA_LOSS_IS_BOUNDED: Final = "26 Reported data loss is an upper bound"
UNIQUE_DATA_IS_RETAINED: Final = "27 Failover deletes no unique data"
# In the alert about a failover: the time of the replica, then the maximum data loss.
FAILOVER_ALERT_PATTERN: Final = re.compile(r"([\d-]+ [\d:]+) UTC\D*(\d+) s\b")
NUMBER_PATTERN: Final = re.compile(r"n(\d+)")
# The name of the client that creates the replicated VMs, and the name that it gives them.
CLIENT_NAME: Final = "copies"
VM_NAME: Final = f"vm of {CLIENT_NAME}"

# A VM, and either the reference of one of its snapshots or the name of a replication timestamp.
TimestampKey = tuple[VmRef, str]


def number_in(content: str) -> int:
    """Return the sequence number of the last simulated guest write in a disk's content.

    Each such write fills the whole disk with its number. The result is 0 if the disk holds no
    number, and -1 if it was only partially written.
    """
    words = {word.strip("\0") for word in content.split("+")}
    found = NUMBER_PATTERN.fullmatch(next(iter(words)))
    if len(words) > 1 or is_partial(content):
        return -1
    return int(found[1]) if found else 0


@dataclass(frozen=True, slots=True)
class ReservedVms:
    """The VM references that a client must avoid even if it may use replicated VMs.

    These are the snapshots of replicated VMs, including their replicas, and the replicated VMs that
    are not fully set up yet.
    """

    replication: ReplicationChecks
    checks: Checks

    def __contains__(self, ref: object) -> bool:
        """Return whether `ref` is a snapshot of a replicated VM, or such a VM during its setup."""
        vm = self.checks.vm(str(ref))
        is_unready = vm is not None and vm.uuid not in self.replication.written
        return is_unready and ref in self.replication


class ReplicationChecks:
    """Checks I25 to I27 in one cluster, and reports violations to its `Checks`."""

    def __init__(self, cluster: Cluster, checks: Checks) -> None:
        self._cluster = cluster
        self._checks = checks
        self._numbers = count(1)
        # For each replicated VM, by UUID: the time and number of each write that no failover has
        # lost.
        self.written: dict[str, list[tuple[float, int]]] = {}
        cluster.san_guests.excluded = self.written  # A VM can fail over to a replica on the SAN.
        # The disks whose data exists only on a failed host, with the number that each one holds.
        self._unique_data: dict[VdiRef, int] = {}
        self._exchanged: list[sev.VdisSwapped] = []
        # The virtual time at which each replica was started, by VM and logged timestamp.
        self._started_at: dict[tuple[VmRef, str], float] = {}
        self._timestamps_before_step: dict[TimestampKey, str] | None = None
        self._next_on_started = cluster.store.on_started
        cluster.store.on_started = self._on_domain_started
        checks.listeners.append(self._on_event)
        # The references are those of the lost log. The check of I47 protects the data itself.
        checks.rewind_listeners.append(self._unique_data.clear)

    def __contains__(self, name: object) -> bool:
        """Return whether a UUID or reference belongs to the replicated VMs.

        This matches their UUIDs, the references of the VMs, their snapshots and their VBDs, and
        every VDI on a local SR.
        """
        pool, ref = self._checks.pool, str(name)
        if (vdi := pool.vdis.get(VdiRef(ref))) is not None:
            return not pool.srs[vdi.config.SR].shared
        vbd = pool.vbds.get(VbdRef(ref))
        vm = pool.vms.get(VmRef(ref) if vbd is None else vbd.config.VM)
        if vm is None:
            return ref in self.written
        return pool.vms.get(vm.snapshot_of, vm).config.name_label == VM_NAME

    # --- the guests

    def write_next_numbers(self) -> None:
        """Simulate one write by each running guest of a replicated VM, and record it in `written`.

        The write fills the guest's writable disks and their migration mirrors with the next
        sequence number, from which a later check can tell which writes a failover has lost. Guests
        on a frozen host do not write.
        """
        store, now = self._cluster.store, self._cluster.loop.time()
        for guest in self._cluster.fabric.running_guests():
            domain = store.read(guest.host, guest.vm_uuid)
            is_running = guest.state is DomainState.RUNNING and guest.host not in store.frozen
            if domain is None or not is_running or guest.vm_uuid not in self.written:
                continue
            number = next(self._numbers)
            for key in self._disks(guest.host, domain):
                write_content(self._cluster.storage, key, uniform_content(f"n{number}"))
            self.written[guest.vm_uuid].append((now, number))
            if domain.config.has_vtpm:
                self._cluster.vtpms.in_guests[guest.vm_uuid] = f"{guest.vm_uuid} {number}".encode()
                self._cluster.vtpms.save(guest.host, guest.vm_uuid, domain.config.incarnation)

    def _disks(self, host: str, domain: SimulatedDomain) -> list[str]:
        """Return the storage keys of the guest's writable disks and their migration mirrors."""
        moving = [(domain.moves_to, disk) for disk in domain.moves_disks if domain.moves_to]
        writable = [(host, disk) for disk in domain.config.disks if not disk.read_only]
        return [disk_key(disk_host, disk) for disk_host, disk in (*writable, *moving)]

    def _on_domain_started(self, host: str, domain: SimulatedDomain) -> None:
        self._next_on_started(host, domain)
        if domain.config.vm_uuid in self.written:
            found = [read_content(self._cluster.storage, key) for key in self._disks(host, domain)]
            if len({number_in(content) for content in found}) > 1:
                self._checks.fail(
                    NEWEST_COMPLETE_REPLICA,
                    f"{domain.config.vm_uuid} starts with inconsistent disks: {found}",
                )
            if domain.config.has_vtpm:
                self._check_tpm(host, domain.config.vm_uuid, max(map(number_in, found), default=0))
                # A real start also leaves a copy, even if the guest never writes.
                self._cluster.vtpms.save(host, domain.config.vm_uuid, domain.config.incarnation)

    def _check_tpm(self, host: str, vm_uuid: str, number: int) -> None:
        """Check that a starting guest has its own TPM state, which is not older than its disks.

        The state may be newer, because a snapshot copies it after the disks.
        """
        _, state = self._cluster.vtpms.stores[host].latest(vm_uuid)
        owner, written = state.decode().split() if state else (vm_uuid, "0")
        if owner != vm_uuid or int(written) < number:
            problem = f"{vm_uuid} starts on {host} with write {number}, but its TPM has {state!r}"
            self._checks.fail(NEWEST_COMPLETE_REPLICA, problem)
        self._cluster.vtpms.in_guests[vm_uuid] = state

    # --- the log

    def _record_start(self, vm: VmRef, started_at: datetime) -> None:
        self._started_at.setdefault(
            (vm, f"{started_at:%Y-%m-%d %H:%M:%S}"), self._cluster.loop.time()
        )

    def _follow_clock_step(self, before: dict[TimestampKey, str]) -> None:
        """Update the replicas' start times after a clock step has changed their timestamps.

        `_started_at` is keyed by logged timestamp, so each entry is copied to its new timestamp.
        `before` is the result of `_timestamps` from before the step.
        """
        begun = dict(self._started_at)
        for (vm, ref), moment in self._timestamps().items():
            if (began_s := begun.get((vm, before.get((vm, ref), "")))) is not None:
                self._started_at[vm, moment] = began_s

    def _timestamps(self) -> dict[TimestampKey, str]:
        """Return the formatted time of each snapshot, and of each VM's latest replications."""
        dates: dict[TimestampKey, datetime] = {}
        for vm in self._checks.pool.vms.values():
            if vm.is_a_snapshot:
                dates[vm.snapshot_of, vm.ref] = vm.snapshot_time
            elif isinstance(vm.replication, ConfiguredReplication):
                if isinstance(vm.replication, ActiveReplication):
                    dates[vm.ref, "begun"] = vm.replication.started_at
                dates[vm.ref, "complete"] = vm.replication.snapshot_time
        return {key: f"{moment:%Y-%m-%d %H:%M:%S}" for key, moment in dates.items()}

    def _on_event(self, recorded: ev.RecordedEvent) -> None:
        if self._timestamps_before_step is not None:
            self._follow_clock_step(self._timestamps_before_step)
        self._timestamps_before_step = (
            self._timestamps() if isinstance(recorded.event, ClockStepped) else None
        )
        match recorded.event:
            case ev.VmReplicationAdvanced(vm=vm, replication=CopyingReplication() as replication):
                self._record_start(vm, replication.started_at)
            case sev.VdiMoved(vdi=old) if old == NULL_VDI:
                pass  # The disk replaces none.
            case sev.VdiMoved(vdi=old, to=new) if self._write_number_on(
                new
            ) < self._write_number_on(old):
                self._checks.fail(
                    ONE_DISK_WRITER, f"after the migration, {new} lacks data that {old} had"
                )
            case sev.VdiMoved(vdi=old, to=new) if old in self._unique_data:
                self._unique_data[new] = self._unique_data.pop(old)
            case sev.VdisSwapped(other=other) if self._checks.pool.vdis[other].is_temporary:
                pass  # A move has replaced the image with a copy.
            case sev.VdisSwapped(vdi=vdi) if not self._checks.pool.vdis[vdi].is_unverified:
                self._exchanged.append(recorded.event)
            case AlertRaised(name=catalog.VM_FAILED_OVER.name, obj_uuid=vm_uuid, body=body):
                exchanged, self._exchanged = self._exchanged, []
                if vm_uuid in self.written:
                    self._check_failover(vm_uuid, exchanged, body, recorded.actor.kind)
            case sev.StorageOperationAccepted(vdi=vdi) if recorded.actor.kind is ev.ActorKind.USER:
                self._unique_data.pop(vdi, None)
            case sev.VdiDestroyed(vdi=vdi) | sev.VdiForgotten(vdi=vdi) if vdi in self._unique_data:
                self._checks.fail(
                    UNIQUE_DATA_IS_RETAINED,
                    f"{vdi} was deleted, although only it held write {self._unique_data.pop(vdi)}",
                )
            case _:
                pass

    def _check_failover(
        self, vm_uuid: str, exchanged: list[sev.VdisSwapped], body: str, actor: ev.ActorKind
    ) -> None:
        """Check that a failover used the newest complete replica, and reported its data loss.

        These are I25 and I26. The replaced disks are recorded, to check that they survive (I27).
        The observer counts the failover, and the lost writes are removed from `written`.

        `exchanged` lists the disks that the failover swapped, `body` is the text of its alert, and
        `actor` is who caused it. A user may choose an older replica.
        """
        self._checks.observer.on_failover(vm_uuid)
        vm = next(vm for vm in self._checks.pool.vms.values() if vm.uuid == vm_uuid)
        found = {self._write_number_on(each.vdi) for each in exchanged}
        number = min(found)
        if len(found) > 1 or number < 0:
            self._checks.fail(
                NEWEST_COMPLETE_REPLICA, f"{vm_uuid} failed over to inconsistent disks: {found}"
            )
        lost = [(at, each) for at, each in self.written[vm_uuid] if each > number]
        if lost:
            self._check_loss(vm, lost[0][0], lost[-1][0], body)
        if actor is not ev.ActorKind.USER:
            newer = {each for _, each in lost} & {*self._reachable_numbers(vm)}
            if newer:
                self._checks.fail(
                    NEWEST_COMPLETE_REPLICA,
                    f"{vm_uuid} failed over to write {number}, although {newer} is reachable",
                )
        self._unique_data |= {each.other: self._write_number_on(each.other) for each in exchanged}
        # The lost writes are no longer part of the VM's history.
        self.written[vm_uuid] = [each for each in self.written[vm_uuid] if each[1] <= number]

    def _check_loss(self, vm: Vm, first_s: float, last_s: float, body: str) -> None:
        """Check that the data loss reported in the alert `body` covers all lost writes.

        `first_s` and `last_s` are the times of the first and the last lost write. The comparison
        uses virtual time, so it does not depend on the masters' clocks.
        """
        reported = FAILOVER_ALERT_PATTERN.search(body)
        assert reported is not None, body
        begun_s = self._started_at[vm.ref, reported[1]]
        if first_s < begun_s or last_s > begun_s + int(reported[2]):
            loss = f"{vm.uuid} lost the writes from {first_s} to {last_s}"
            self._checks.fail(
                DATA_LOSS_IS_BOUNDED, f"{loss}, but its replica was started at {begun_s}: {body}"
            )

    def _write_number_on(self, vdi: VdiRef) -> int:
        """Return the number of the last write on a disk.

        The result is 0 if no guest has written to the disk, and -1 if it is missing or partial.
        """
        location, storage = self._checks.pool.vdis[vdi].location, self._cluster.storage
        keys = [key for key in storage if key.endswith(f"|{location}")]
        try:
            return number_in(read_content(storage, keys[0])) if keys else -1
        except VdiMissing:
            return -1

    def _reachable_numbers(self, vm: Vm) -> Iterator[int]:
        """Yield the write number in each snapshot of the VM whose hosts are all reachable.

        The snapshots include the disks that the VM had before the failover. If the disks of a
        snapshot differ, the lowest number counts. Snapshots without disks are skipped.
        """
        pool = self._checks.pool
        for ref in pool.linked_refs("VM.snapshots", vm.ref):
            disks = [vdi_in(pool, vbd) for vbd in disks_of(pool, pool.vms[VmRef(ref)])]
            hosts = [
                pool.pbds[PbdRef(pbd)].host
                for disk in disks
                for pbd in pool.linked_refs("SR.PBDs", disk.config.SR)
            ]
            if disks and all(pool.is_reachable(host) for host in hosts):
                yield min(self._write_number_on(disk.ref) for disk in disks)

    # --- recovery

    def recovery_problems(self) -> list[str]:
        """Describe each disk that held unique data after a failover and has changed since."""
        vdis = self._checks.pool.vdis
        gone = [
            ref
            for ref, number in self._unique_data.items()
            if ref in vdis and self._write_number_on(ref) != number
        ]
        return [
            f"{ref} held write {self._unique_data[ref]}, but now holds {self._write_number_on(ref)}"
            for ref in gone
        ]
