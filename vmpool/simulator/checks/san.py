"""Checks storage fencing against the simulated SAN (I38 to I43).

The checks read the LUNs, the hosts' mappings and their LVM processes. They use none of the pool's
rules, and take from the event log only which keys were issued, which hosts were declared dead, and
what hosts have reported about their paths and stopped guests. A host counts as fenced only if the
LUN would refuse its write.

A violation is reported when damage becomes possible, which is long before a stale write arrives.
In addition, every guest compares what it reads with what it has written.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import VmStoppedForStorageLoss
from pool_master.core.log.sr_access_events import SrHostFenced, SrKeyIssued, SrKeyRevoked
from pool_master.core.state.sr_access import SrAccess
from shared.protocol.sr_access import HEARTBEAT_VOLUME
from shared.storage.luns import SHARED_GROUP_PREFIX
from shared.xenapi.refs import HostRef, PbdRef, VmRef
from vmpool.simulator.checks.contracts import is_executing
from vmpool.simulator.checks.coverage import POOL, Situation
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.memory.san import DeviceMapping, Initiator, MemoryLun, SanObserver
from vmpool.simulator.world.cluster import Cluster, Host
from vmpool.simulator.world.san_guests import SHARING_GUESTS

ONE_WRITING_HOST: Final = "38 A volume has one writing host"
ONE_METADATA_CHANGE: Final = "39 LVM metadata changes are serialized"
NO_STALE_MAPPING: Final = "40 No stale mapping outlives its extents"
FENCING_PREEMPTS: Final = "41 Storage fencing is proven"
ONLY_DEAD_ARE_FENCED: Final = "42 Hosts are not fenced from storage without cause"
REJOINS_CLEAN: Final = "43 A fenced host rejoins without stale mappings"
SAN_INVARIANTS: Final = (
    *(ONE_WRITING_HOST, ONE_METADATA_CHANGE, NO_STALE_MAPPING),
    *(FENCING_PREEMPTS, ONLY_DEAD_ARE_FENCED, REJOINS_CLEAN),
)


class _IssuedKey(NamedTuple):
    """A key in the event log, with its host's boot ID and `lost_count` at that time."""

    key: int
    boot_id: str
    lost_count: int


class SanChecks(SanObserver):
    """Checks I38 to I43 in one cluster, and reports violations to its `Checks`."""

    def __init__(self, cluster: Cluster, checks: Checks) -> None:
        self._cluster, self._checks, self._san = cluster, checks, cluster.san
        self._hosts = {host.name: host for host in cluster.hosts}
        # The newest key of each host, by SR UUID and host name.
        self._issued: dict[tuple[str, str], _IssuedKey] = {}
        for access in (x for records in checks.pool.sr_access.values() for x in records):
            self._record_key(access)
        self._preempted: set[tuple[MemoryLun, str]] = set()
        # The VMs that were stopped after a storage loss, and have not started since.
        self._stopped: set[VmRef] = set()
        # The keys of live hosts whose revocation I42 allows.
        self._revocable: set[int] = set()
        if not self._san.luns:
            return
        self._next_on_changed, cluster.store.on_changed = cluster.store.on_changed, self._on_changed
        self._san.observer = self
        cluster.san_guests.on_wrong_data = lambda text: checks.fail(ONE_WRITING_HOST, text)
        cluster.san_guests.on_late_write = self._on_late_write
        checks.listeners.append(self._on_event)

    def _on_changed(self, vms: list[str]) -> None:
        self._next_on_changed(vms)
        for vm_uuid in vms:
            self._cluster.san_guests.on_domains_changed(vm_uuid)

    def _count(self, situation: Situation) -> None:
        self._checks.observer.count(situation, POOL)

    def _on_late_write(self, name: str) -> None:
        self._checks.log(f"san: a write of an ended guest arrives from {name}")
        self._count(Situation.LATE_WRITE)

    # --- volumes and metadata

    def on_open_for_writing(self, host: Initiator, mapping: DeviceMapping, writer: str) -> None:
        """Check that no earlier writer of the volume can still write (I38)."""
        self._checks.log(f"san: {writer} opens {mapping.name} on {host.name}")
        if mapping.writer not in {"", writer} and mapping.users and writer != SHARING_GUESTS:
            text = f"{writer} opens {mapping.name}, which has a queued write of {mapping.writer}"
            self._checks.fail(ONE_WRITING_HOST, text)
        if mapping.lun.accepts(host.name):
            for text in self._other_writers(host, mapping, writer):
                self._checks.fail(ONE_WRITING_HOST, text)

    def on_metadata_read(self, host: Initiator, lun: MemoryLun) -> None:
        """Check that no other host is changing the metadata (I39)."""
        self._checks.log(f"san: {host.name} begins a change of the metadata")
        self._checks.changed.set()
        if lun.accepts(host.name):
            for other in self._unfenced(lun, but=host):
                if lun in other.changes:
                    text = f"{host.name} changes the metadata while {other.name} still does"
                    self._checks.fail(ONE_METADATA_CHANGE, text)
        if any(lun in x.changes and x is not host for x in self._san.hosts.values()):
            self._count(Situation.LVM_PROCESS_FENCED)

    def on_metadata_written(self, host: Initiator, lun: MemoryLun, *, is_stale: bool) -> None:
        """Check that no change is lost (I39), and that no host maps freed extents (I40)."""
        self._checks.log(f"san: {host.name} has changed the metadata")
        if is_stale:
            text = f"{host.name} has overwritten the metadata that another host had changed"
            self._checks.fail(ONE_METADATA_CHANGE, text)
        for other in self._unfenced(lun):
            for text in _stale_mappings(other, lun):
                self._checks.fail(NO_STALE_MAPPING, text)

    def _unfenced(self, lun: MemoryLun, *, but: Initiator | None = None) -> list[Initiator]:
        return [x for x in self._san.hosts.values() if x is not but and lun.accepts(x.name)]

    def _other_writers(self, host: Initiator, mapping: DeviceMapping, writer: str) -> Iterator[str]:
        """Describe the other hosts that can write to the volume, except for the same guest."""
        for other in self._unfenced(mapping.lun, but=host):
            theirs = other.mappings.get(mapping.key)
            if theirs is not None and theirs.writer not in {"", writer}:
                yield (
                    f"{writer} has {mapping.name} open on {host.name}, although {other.name} has "
                    f"not deactivated it since {theirs.writer}, and is not fenced"
                )

    # --- keys

    def on_write(self, host: Initiator, lun: MemoryLun) -> None:
        """Check that a LUN with reservations is written only while it is reserved (I41)."""
        if lun.has_reservations and not (lun.is_reserved or lun.has_lost_keys):
            self._checks.fail(FENCING_PREEMPTS, f"{host.name} writes to a LUN that is not reserved")

    def _on_event(self, recorded: ev.RecordedEvent) -> None:
        event = recorded.event
        if isinstance(event, SrKeyIssued):
            self._record_key(event)
        elif isinstance(event, SrHostFenced):
            self._check_fenced(event)
        elif isinstance(event, VmStoppedForStorageLoss):
            self._check_stopped(event)
        elif isinstance(event, ev.VmStarted):
            self._stopped.discard(event.vm)
        elif isinstance(event, SrKeyRevoked) and self._stopped and self._reports_no_path(event):
            self._revocable.add(event.key)

    def _check_stopped(self, event: VmStoppedForStorageLoss) -> None:
        """Check that a guest whose host has confirmed its stop does not execute (I42)."""
        self._stopped.add(event.vm)
        host, vm = self._host_of(event.host), self._checks.pool.vms[event.vm]
        domains = self._cluster.store.domains(host.name) if host else ()
        if any(x.config.vm_uuid == vm.uuid and is_executing(x) for x in domains):
            text = f"the log records that the guest of {vm.uuid} was stopped, but it can execute"
            self._checks.fail(ONLY_DEAD_ARE_FENCED, text)

    def _reports_no_path(self, event: SrKeyRevoked) -> bool:
        pool = self._checks.pool
        pbds = (pool.pbds[PbdRef(x)] for x in pool.linked_refs("host.PBDs", event.host))
        return any(pool.srs[x.SR].uuid == event.sr_uuid and not any(x.paths.values()) for x in pbds)

    def _record_key(self, record: SrKeyIssued | SrAccess) -> None:
        if host := self._host_of(record.host):
            known = self._checks.pool.hosts[record.host]
            lost_count = known.lost_count - self._checks.pool.is_lost(known.ref)
            issued = _IssuedKey(record.key, record.boot_id, lost_count)
            self._issued[record.sr_uuid, host.name] = issued

    def _check_fenced(self, event: SrHostFenced) -> None:
        """Check that a host that the log records as fenced cannot write any more (I41)."""
        host, lun = self._host_of(event.host), self._lun_of(event.sr_uuid)
        if host is None or lun is None or event.boot_id != host.identity.boot_id:
            return
        if lun.accepts(host.name) and not self._is_harmless(host, lun):
            text = f"the log records that {host.name} is fenced, but the LUN accepts its writes"
            self._checks.fail(FENCING_PREEMPTS, text)

    def _is_harmless(self, host: Host, lun: MemoryLun) -> bool:
        """Return whether the host has neither a mapping nor an LVM process on the LUN."""
        mappings = host.initiator.mappings.values()
        return lun not in host.initiator.changes and not any(x.lun is lun for x in mappings)

    def on_preempt(self, host: Initiator, lun: MemoryLun, victim: str) -> None:
        """Check that the victim was declared dead or has rebooted since it got its key (I42).

        The exception is a host without paths, while a VM waits that was stopped for that reason.
        """
        self._checks.log(f"san: {host.name} preempts the key of {victim}")
        self._count(Situation.KEY_PREEMPTED)
        self._preempted.add((lun, victim))
        owner, issued = self._hosts.get(victim), self._issued.get((_sr_uuid_of(lun), victim))
        known = None if owner is None else self._checks.pool.host_of_uuid(owner.uuid)
        if owner is None or known is None or issued is None or issued.key != lun.keys[victim]:
            return
        is_same_boot = issued.boot_id == owner.identity.boot_id
        if (
            is_same_boot
            and known.lost_count == issued.lost_count
            and issued.key not in self._revocable
        ):
            text = f"{host.name} preempts the key of {victim}, which was not declared dead"
            self._checks.fail(ONLY_DEAD_ARE_FENCED, text)

    def on_register(self, host: Initiator, lun: MemoryLun) -> None:
        """Check that nothing on a host that was fenced can harm the other hosts (I43)."""
        self._checks.log(f"san: {host.name} registers a key")
        written = [x for x in host.mappings.values() if x.lun is lun and x.writer]
        harms = [text for x in written for text in self._other_writers(host, x, x.writer)]
        harms += _stale_mappings(host, lun)
        if (lun, host.name) in self._preempted:
            self._preempted.remove((lun, host.name))
            if written:
                self._count(Situation.REJOINED_WITH_GUESTS)
            if lun in host.changes:
                harms.append("one of its LVM processes has read the metadata before the fencing")
        for text in harms:
            self._checks.fail(REJOINS_CLEAN, f"{host.name} gets a key, but {text}")

    def _host_of(self, ref: HostRef) -> Host | None:
        known = self._checks.pool.hosts.get(ref)
        return next((x for x in self._cluster.hosts if known and x.uuid == known.uuid), None)

    def _lun_of(self, sr_uuid: str) -> MemoryLun | None:
        return next((x for x in self._san.luns.values() if _sr_uuid_of(x) == sr_uuid), None)

    # --- recovery

    def recovery_problems(self) -> list[str]:
        """Describe the paused guests, idle mappings, missing keys and leaked volumes."""
        if not self._san.luns:
            return []
        pool, problems = self._checks.pool, list[str]()
        for host in self._cluster.hosts:
            problems += self._host_problems(host)
        known = {vdi.location for vdi in pool.vdis.values()} | {HEARTBEAT_VOLUME}
        for lun in self._san.luns.values():
            volumes = lun.group.volumes if lun.group else {}
            problems += [
                f"the volume {x} is not in the event log" for x in volumes if x not in known
            ]
        for access in (x for records in pool.sr_access.values() for x in records):
            host_of_record = self._host_of(access.host)
            mappings = host_of_record.initiator.mappings.values() if host_of_record else ()
            unmapped = access.volumes.keys() - {x.name for x in mappings}
            if access.can_do_harm and (unmapped or access.holds_lock):
                problems.append(f"the event log has volumes or a lock that no host uses: {access}")
        return problems

    def _host_problems(self, host: Host) -> Iterator[str]:
        pool, initiator = self._checks.pool, host.initiator
        for domain in self._cluster.fabric.domains(host.name):
            if domain.disk_error and domain.domid >= 0:
                yield f"{domain.config.vm_uuid} on {host.name} is paused: {domain.disk_error}"
        for mapping in initiator.mappings.values():
            if not initiator.is_open(mapping) and mapping.name != HEARTBEAT_VOLUME:
                yield f"{host.name} has not deactivated the idle volume {mapping.name}"
        for pbd in pool.pbds.values():
            lun = self._lun_of(pool.srs[pbd.SR].uuid)
            if lun is not None and pool.hosts[pbd.host].uuid == host.uuid:
                has_key = host.name in lun.keys or not lun.has_reservations
                if not (pbd.currently_attached and lun.scsi_id in initiator.sessions and has_key):
                    yield f"{host.name} has no plugged PBD, no session or no key for {lun.scsi_id}"


def _sr_uuid_of(lun: MemoryLun) -> str:
    return lun.group.name.removeprefix(SHARED_GROUP_PREFIX) if lun.group else ""


def _stale_mappings(host: Initiator, lun: MemoryLun) -> Iterator[str]:
    """Describe the host's mappings with extents that no longer belong to their volumes."""
    volumes = lun.group.volumes if lun.group else {}
    for mapping in host.mappings.values():
        current = volumes.get(mapping.name)
        if mapping.lun is lun and (current is None or not current.contains(mapping.volume)):
            yield f"{host.name} still maps extents that {mapping.name} has freed"
