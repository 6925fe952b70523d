"""`Pool`: the in-memory state that results from applying the event log.

It holds all records by reference, and the indexes over them. Records are immutable. Only
`core/apply` modifies the state, and it uses `put` and `drop` for API objects. The indexes (`links`,
`uuids`, `residents`) are derived from the records. Further indexes and cached results are declared
with `derived.py`, and are not part of the state.

`stamps` gives for each object the commit records in which it was created and last changed,
identified by their last sequence. `event.from` needs nothing else, so its tokens stay valid when
the leader changes.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, fields
from dataclasses import field as attribute
from operator import attrgetter
from types import UnionType
from typing import Any, Final, TypeVar, cast, get_args, get_type_hints

from msgspec import Struct

from pool_master.core.schema.datamodel import REF_CLASSES
from pool_master.core.state.alert import Alert
from pool_master.core.state.cache import Cache, ObservedTable, Reader
from pool_master.core.state.ejection import Ejection
from pool_master.core.state.evacuation import Evacuation
from pool_master.core.state.foreign_keys import FOREIGN_KEYS, INDEXED_LINKS, NO_CASCADE
from pool_master.core.state.ha.restart import Restart
from pool_master.core.state.host import Host, HostCpu, HostMetrics
from pool_master.core.state.move import Move
from pool_master.core.state.network import Bond, Network, Pif, PifMetrics, Vif, Vlan
from pool_master.core.state.pci import Pci, PciGroup
from pool_master.core.state.pool_record import Certificate, PoolRecord
from pool_master.core.state.protection.backup import BackupJobRecord, VmBackup
from pool_master.core.state.schedule import PowerScheduleState, SnapshotRun, Vmss
from pool_master.core.state.security_group import SecurityGroup
from pool_master.core.state.sr_access import SrAccess
from pool_master.core.state.sr_generation import SrGeneration
from pool_master.core.state.storage import Crashdump, Pbd, Sm, Sr, StorageOperationRecord, Vbd, Vdi
from pool_master.core.state.subject import Subject
from pool_master.core.state.table import UNSPLIT_ENTRIES_MAX, Fork, Records, Table
from pool_master.core.state.task import DeviceOperation, Operation, Task
from pool_master.core.state.usb import Pusb, UsbGroup, Vusb
from pool_master.core.state.validation import Validation
from pool_master.core.state.vm import Console, Vm, VmGuestMetrics, VmMetrics
from pool_master.core.state.vm_group import VmGroup
from pool_master.core.state.vtpm import Vtpm
from shared.xenapi.refs import (
    NULL,
    NULL_HOST,
    NULL_VM,
    BondRef,
    CertificateRef,
    ConsoleRef,
    CrashdumpRef,
    HostCpuRef,
    HostMetricsRef,
    HostRef,
    MessageRef,
    NetworkRef,
    PbdRef,
    PciGroupRef,
    PciRef,
    PifMetricsRef,
    PifRef,
    PoolRef,
    PusbRef,
    SecurityGroupRef,
    SmRef,
    SrRef,
    SubjectRef,
    TaskRef,
    UsbGroupRef,
    VbdRef,
    VdiRef,
    VifRef,
    VlanRef,
    VmBackupRef,
    VmGroupRef,
    VmGuestMetricsRef,
    VmMetricsRef,
    VmRef,
    VmssRef,
    VtpmRef,
    VusbRef,
)

# The types of operations in flight. A host executes a HostOperationRecord step by step, as defined
# in `reconciler.kinds`.
HostOperationRecord = Operation | StorageOperationRecord | DeviceOperation
AnyOperation = (
    HostOperationRecord | Evacuation | BackupJobRecord | Ejection | SnapshotRun | Validation | Move
)
Kind = TypeVar("Kind", bound=AnyOperation)

# The classes and references of the objects that an event changed, created or deleted.
Touched = list[tuple[str, str]]

# The number of tombstones retained for event.from. A client whose token is older than the oldest
# one detects deletions through valid_ref_counts.
TOMBSTONES_MAX: Final = 50_000


class Stamp(Struct, frozen=True, gc=False):
    """The event sequences at which an object was created and last changed."""

    object_class: str
    created: int
    changed: int


class Tombstone(Struct, frozen=True, gc=False):
    """A marker for a deleted object, with the event sequences of its creation and deletion."""

    object_class: str
    ref: str
    created: int
    destroyed: int


class StaleDomain(Struct, frozen=True, gc=False):
    """An outdated incarnation of a VM that a host must remove.

    `found` is the event sequence at which it was detected. The same incarnation can be detected
    again after a migration away and back, and each detection needs a new command.
    """

    host: HostRef
    vm_uuid: str
    incarnation: int
    found: int
    # For the state of a VTPM, the UUID of the SR that holds it, if any.
    vtpm_sr: str = ""
    # The VTPM still exists, with its state in another location.
    is_vtpm_copy: bool = False
    # A failover has given the TPM state to this VM or snapshot, which then had this last incarnation.
    heir: VmRef = NULL_VM
    heir_incarnation: int = 0
    # The TPM state is for the incomplete replica of this snapshot.
    snapshot: VmRef = NULL_VM
    # A failed migration has given the host the heir's disks, but perhaps not their TPM state.
    was_stranded: bool = False
    # The pool was restored, and does not know whether the heir has got the TPM state.
    is_unverified: bool = False

    @property
    def is_retained(self) -> bool:
        """Whether this is TPM state that the host must not delete yet (host_replication/vtpms.py)."""
        return self.heir != NULL_VM or self.snapshot != NULL_VM

    @property
    def key(self) -> str:
        """The key of this entry in `Pool.stale_domains`."""
        return stale_key(self.host, self.vm_uuid, self.incarnation)


def stale_key(host: HostRef, vm_uuid: str, incarnation: int | str) -> str:
    """Return the key of a stale domain in `Pool.stale_domains`."""
    return f"{host}/{vm_uuid}/{incarnation}"


@dataclass(slots=True)
class Pool:
    """All records of a pool at one position of its event log, with indexes and caches."""

    sequence: int = 0
    time_us: int = 0
    term: int = 0
    master: str = ""
    master_address: str = ""
    master_url: str = ""
    pools: Records[PoolRef, PoolRecord] = attribute(default_factory=Table)
    hosts: Records[HostRef, Host] = attribute(default_factory=Table)
    host_metrics: Records[HostMetricsRef, HostMetrics] = attribute(default_factory=Table)
    host_cpus: Records[HostCpuRef, HostCpu] = attribute(default_factory=Table)
    certificates: Records[CertificateRef, Certificate] = attribute(default_factory=Table)
    vms: Records[VmRef, Vm] = attribute(default_factory=Table)
    vm_metrics: Records[VmMetricsRef, VmMetrics] = attribute(default_factory=Table)
    vm_guest_metrics: Records[VmGuestMetricsRef, VmGuestMetrics] = attribute(default_factory=Table)
    alerts: Records[MessageRef, Alert] = attribute(default_factory=Table)
    security_groups: Records[SecurityGroupRef, SecurityGroup] = attribute(default_factory=Table)
    vm_groups: Records[VmGroupRef, VmGroup] = attribute(default_factory=Table)
    vm_backups: Records[VmBackupRef, VmBackup] = attribute(default_factory=Table)
    snapshot_schedules: Records[VmssRef, Vmss] = attribute(default_factory=Table)
    vtpms: Records[VtpmRef, Vtpm] = attribute(default_factory=Table)
    pusbs: Records[PusbRef, Pusb] = attribute(default_factory=Table)
    usb_groups: Records[UsbGroupRef, UsbGroup] = attribute(default_factory=Table)
    vusbs: Records[VusbRef, Vusb] = attribute(default_factory=Table)
    pcis: Records[PciRef, Pci] = attribute(default_factory=Table)
    pci_groups: Records[PciGroupRef, PciGroup] = attribute(default_factory=Table)
    subjects: Records[SubjectRef, Subject] = attribute(default_factory=Table)
    consoles: Records[ConsoleRef, Console] = attribute(default_factory=Table)
    tasks: Records[TaskRef, Task] = attribute(default_factory=Table)
    networks: Records[NetworkRef, Network] = attribute(default_factory=Table)
    vifs: Records[VifRef, Vif] = attribute(default_factory=Table)
    pifs: Records[PifRef, Pif] = attribute(default_factory=Table)
    bonds: Records[BondRef, Bond] = attribute(default_factory=Table)
    vlans: Records[VlanRef, Vlan] = attribute(default_factory=Table)
    pif_metrics: Records[PifMetricsRef, PifMetrics] = attribute(default_factory=Table)
    sms: Records[SmRef, Sm] = attribute(default_factory=Table)
    srs: Records[SrRef, Sr] = attribute(default_factory=Table)
    pbds: Records[PbdRef, Pbd] = attribute(default_factory=Table)
    vdis: Records[VdiRef, Vdi] = attribute(default_factory=Table)
    vbds: Records[VbdRef, Vbd] = attribute(default_factory=Table)
    crashdumps: Records[CrashdumpRef, Crashdump] = attribute(default_factory=Table)
    links: Records[tuple[str, str], tuple[str, ...]] = attribute(default_factory=Table)
    operations: Records[TaskRef, AnyOperation] = attribute(default_factory=Table)
    stale_domains: Records[str, StaleDomain] = attribute(default_factory=Table)
    # By the UUID of each SR on a shared LUN.
    sr_access: Records[str, tuple[SrAccess, ...]] = attribute(default_factory=Table)
    # By the UUID of each SR. An entry outlives its SR, which may be introduced again.
    sr_generations: Records[str, SrGeneration] = attribute(default_factory=Table)
    restarts: Records[VmRef, Restart] = attribute(default_factory=Table)
    power_schedules: Records[VmRef, PowerScheduleState] = attribute(default_factory=Table)
    residents: Records[HostRef, tuple[VmRef, ...]] = attribute(default_factory=Table)
    uuids: Records[tuple[str, str], str] = attribute(default_factory=Table)
    stamps: Table[str, Stamp] = attribute(default_factory=Table)
    tombstones: deque[Tombstone] = attribute(default_factory=lambda: deque(maxlen=TOMBSTONES_MAX))
    # The remaining attributes are caches. This one has all indexes and results of `derived.py`.
    cache: Cache = attribute(init=False, repr=False, compare=False)
    # The wire records last sent to clients, by reference. An entry is removed when its object
    # changes.
    wire_records: dict[str, Any] = attribute(default_factory=dict, repr=False, compare=False)
    # The open views of this pool by their `id`, and for a view the pool that it shows.
    views: dict[int, Pool] = attribute(default_factory=dict, repr=False, compare=False)
    origin: Pool | None = attribute(default=None, repr=False, compare=False)
    tables: dict[str, Records[str, Any]] = attribute(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        """Index the tables by XenAPI class, and create an empty cache."""
        self.tables = {name: getattr(self, table) for name, table in TABLE_OF_CLASS.items()}
        self.cache = Cache({name: getattr(self, name) for name in TABLE_TYPES}, _ObservedPool)

    def fork(self) -> Pool:
        """Return a copy-on-write fork to which events can be applied tentatively.

        The fork has no stamps, because only events in the log count as changes. It has no
        tombstones either, and uses the cached results of this pool that its changes do not affect.
        """
        fork = Pool(
            sequence=self.sequence,
            time_us=self.time_us,
            term=self.term,
            master=self.master,
            master_address=self.master_address,
            master_url=self.master_url,
            **{name: getattr(self, name).fork() for name in TABLE_TYPES},
        )
        fork.cache = self.cache.fork(fork.cache.tables)
        return fork

    @contextmanager
    def view(self) -> Iterator[Pool]:
        """Provide the current state, which stays the same while further events are applied.

        Opening a view takes constant time. While it is open, each commit saves the entries that it
        replaces, so close it soon: beyond VIEW_ROWS_MAX entries, its indexes and cached functions
        raise `ViewOutdated`. A view has stamps, but no tombstones. Events that are applied to
        it change neither the pool nor the view's stamps, and count as such entries.

        An iterator over a view's table is invalid after a commit, so copy the keys first, as in
        `list(view.vms)`. Their order is that of the table only until the first commit.
        """
        view = self.fork()
        view.stamps, view.origin = cast("Table[str, Stamp]", self.stamps.fork()), self
        self.views[id(view)] = view
        try:
            yield view
        finally:
            del self.views[id(view)]

    def wire_cache(self, ref: str) -> dict[str, Any] | None:
        """Return the cache for an object's wire record; None if the record must not be cached.

        Only an object's latest committed state is cached. A fork has no stamps, and therefore
        caches nothing.
        """
        current, stamp = self.origin or self, self.stamps.get(ref)
        is_latest = stamp is not None and stamp is current.stamps.get(ref)
        return current.wire_records if is_latest else None

    def merge_fork(self, fork: Pool) -> None:
        """Apply a fork's changes to this pool. The fork must not be used afterwards.

        Only `core/apply` may call this. Stamps and tombstones are not updated (see
        `record_changes`).
        """
        for name in TABLE_TYPES:
            table = getattr(fork, name)
            assert isinstance(table, Fork)
            for view in self.views.values():
                getattr(view, name).preserve(table.changed_keys())
            table.merge()
        self.sequence, self.time_us, self.term = fork.sequence, fork.time_us, fork.term
        self.master, self.master_address = fork.master, fork.master_address
        self.master_url = fork.master_url

    @property
    def record(self) -> PoolRecord:
        """The record of the XenAPI `pool` object.

        Raises:
            LookupError: the log has no `PoolCreated` event yet.
        """
        for record in self.pools.values():
            return record
        raise LookupError("the event log has no PoolCreated event yet")

    @property
    def unconfirmed_hosts(self) -> tuple[HostRef, ...]:
        """The hosts that have not reported their guests since the pool was restored from a backup."""
        return self.record.unconfirmed_hosts if self.pools else ()

    @property
    def restore_term(self) -> int:
        """The lowest term that may continue the log after its last restore; 0 without a restore."""
        return self.record.restore_term if self.pools else 0

    @property
    def awaits_new_term(self) -> bool:
        """Whether the log was restored or rewound, and no leader has been elected since."""
        return self.term < self.restore_term

    def vm_of_uuid(self, uuid: str) -> Vm | None:
        """Return the VM with this UUID, or None."""
        ref = self.uuids.get(("VM", uuid))
        return None if ref is None else self.vms.get(VmRef(ref))

    def host_of_uuid(self, uuid: str) -> Host | None:
        """Return the host with this UUID, or None."""
        ref = self.uuids.get(("host", uuid))
        return None if ref is None else self.hosts.get(HostRef(ref))

    def residents_of(self, host: HostRef) -> tuple[VmRef, ...]:
        """Return the VMs that reside on a host or hold a reservation there, in order of arrival."""
        return self.residents.get(host, ())

    def put(self, record: Any) -> Touched:
        """Insert or replace an API object, and update the indexes.

        The UUID is indexed only for a new object.

        Returns:
            The object, and the objects whose reverse fields have changed as a result
            (FOREIGN_KEYS).
        """
        name, owners, no_owners = _CLASS_INFO[type(record)]
        table, ref = self.tables[name], record.ref
        old = table.get(ref)
        table[ref] = record
        if old is None:
            self.uuids[name, record.uuid] = ref
        if owners is None or owners(record) == (no_owners if old is None else owners(old)):
            return [(name, ref)]
        return [(name, ref), *self._relink(name, ref, old, record)]

    def drop(self, name: str, ref: str, *, is_replaced: bool = False) -> Touched:
        """Delete an API object of class `name`, with its metrics and dependent objects.

        With `is_replaced`, the next `put` replaces the object, so its dependent objects are
        retained. Its metrics are deleted in either case. Objects in the reverse fields of
        NO_CASCADE, such as snapshots, are never deleted with it.

        Returns:
            The deleted objects and those whose reverse fields changed; empty if `ref` is unknown.
        """
        deleted = self.tables[name].pop(ref, None)
        if deleted is None:
            return []
        self.uuids.pop((name, deleted.uuid), None)
        touched: Touched = [(name, ref)]
        if name in _CLASSES_WITH_METRICS:
            touched += self.drop(f"{name}_metrics", deleted.metrics)
        _, owners, no_owners = _CLASS_INFO[type(deleted)]
        if owners is not None and owners(deleted) != no_owners:
            touched += self._relink(name, ref, deleted, None)
        for part, link in () if is_replaced else _CASCADES[name]:
            for each in self.linked_refs(link, ref):
                touched += self.drop(part, each)
        return touched

    def _relink(self, name: str, ref: str, old: Any, new: Any) -> Touched:
        """Update the reverse links for a changed object, and return the affected owners.

        `old` is None for a new object, and `new` for a deleted one.
        """
        touched: Touched = []
        for link, owners in _LINKS[name]:
            before = () if old is None else owners(old)
            after = () if new is None else owners(new)
            if before != after:
                if link not in INDEXED_LINKS:
                    for owner in before:
                        self.unlink(link, owner, ref)
                    for owner in after:
                        self.link(link, owner, ref)
                kind = link.partition(".")[0]
                touched += [(kind, x) for x in before + after if x in self.tables[kind]]
        return touched

    def linked_refs(self, kind: str, holder: str) -> tuple[str, ...]:
        """Return the references of the objects that refer to `holder`, oldest first.

        `kind` names the reverse field, such as "VM.VBDs".
        """
        if kind in INDEXED_LINKS:
            return tuple(self.cache.rows(INDEXED_LINKS[kind], holder))
        return self.links.get((kind, holder), ())

    def link(self, kind: str, holder: str, ref: str) -> None:
        """Add `ref` to the reverse field `kind` of `holder`."""
        self.links[kind, holder] = (*self.linked_refs(kind, holder), ref)

    def unlink(self, kind: str, holder: str, ref: str) -> None:
        """Remove `ref` from the reverse field `kind` of `holder`."""
        left = tuple(other for other in self.linked_refs(kind, holder) if other != ref)
        if left:
            self.links[kind, holder] = left
        else:
            self.links.pop((kind, holder), None)

    def in_flight(self, kind: type[Kind]) -> dict[TaskRef, Kind]:
        """Return the unfinished operations of one type by task, in order of acceptance."""
        return {task: x for task, x in self.operations.items() if isinstance(x, kind)}

    def operations_on(self, device: str) -> list[DeviceOperation]:
        """Return the operations in flight on a device."""
        found = (self.operations[TaskRef(x)] for x in self.linked_refs("device.operations", device))
        return [operation for operation in found if isinstance(operation, DeviceOperation)]

    def evacuation_of(self, host: HostRef) -> TaskRef | None:
        """Return the task that evacuates the host, or None."""
        return next(map(TaskRef, self.linked_refs("host.evacuation", host)), None)

    def ejection_of(self, machine: str) -> TaskRef | None:
        """Return the task that ejects the machine with this UUID, or None."""
        found = self.in_flight(Ejection).items()
        return next((task for task, ejection in found if ejection.machine == machine), None)

    def may_run_guests(self, host: HostRef) -> bool:
        """Return whether the host is live, or unreachable and possibly still running guests."""
        record = self.hosts.get(host)
        return record is not None and (record.is_unreachable or self.is_reachable(host))

    def is_lost(self, host: HostRef) -> bool:
        """Return whether the host was declared dead, has never been live, or is unknown.

        Such a host runs no guests other than its `survivors`.
        """
        record = self.hosts.get(host)
        return record is None or bool(record.survivors) or not self.may_run_guests(host)

    def may_run(self, vm: VmRef, host: HostRef) -> bool:
        """Return whether the host may still run this VM: it is not lost, or the VM is a survivor.

        This does not check that the VM was ever on that host.
        """
        record = self.hosts.get(host)
        return record is not None and (vm in record.survivors or not self.is_lost(host))

    def is_reachable(self, host: HostRef) -> bool:
        """Return whether the log records the host as live. Only a live host can execute commands."""
        record = self.hosts.get(host)
        return record is not None and self.host_metrics[record.metrics].live

    def is_host_offline(self, vm: Vm) -> bool:
        """Return whether the VM resides on a host that is lost or unreachable."""
        return vm.resident_on != NULL_HOST and not self.is_reachable(vm.resident_on)

    def cannot_migrate(self, vm: Vm) -> bool:
        """Return whether the VM resides on a host whose hypervisor does not support live migration."""
        host = self.hosts.get(vm.resident_on)
        return host is not None and not host.can_migrate

    def operations_of(self, vm: Vm) -> list[Operation]:
        """Return the VM operations in flight on a VM, without storage and device operations."""
        found = (self.operations.get(task) for task in vm.current_operations)
        return [operation for operation in found if isinstance(operation, Operation)]

    def has_stale_domain(self, host: HostRef, vm: Vm) -> bool:
        """Return whether the host must still remove an old incarnation of the VM.

        Until it has, no new incarnation may be sent to that host. TPM state that the host must
        still discard counts too.
        """
        return any(
            (stale.host, stale.vm_uuid) == (host, vm.uuid) for stale in self.stale_domains.values()
        )

    def record_changes(self, touched: Iterable[tuple[str, str]]) -> None:
        """Record that these objects changed in the current commit record, for `event.from`.

        This moves their stamps to the end, adds tombstones for deleted objects, and invalidates
        their cached wire records. It also splits tables that have become too large. An object that
        was created and deleted in the same commit record gets no tombstone.
        """
        stamps, sequence, tables = self.stamps, self.sequence, self.tables
        pop_stamp, add_tombstone = stamps.pop, self.tombstones.append
        wire_records = self.wire_records
        count_before = len(stamps)
        self.cache.note_changes()
        touched = dict.fromkeys(touched)
        for view in self.views.values():
            cast("Fork[str, Stamp]", view.stamps).preserve(ref for _, ref in touched)
        for object_class, ref in touched:
            old = pop_stamp(ref, None)
            if wire_records:
                wire_records.pop(ref, None)
            if ref in tables[object_class]:
                created = sequence if old is None else old.created
                stamps[ref] = Stamp(object_class, created, sequence)
            elif old is not None:
                add_tombstone(Tombstone(object_class, ref, old.created, sequence))
        if len(stamps) > UNSPLIT_ENTRIES_MAX and len(stamps) >> 8 > count_before >> 8:
            self.split_large_tables()

    def split_large_tables(self) -> None:
        """Split the tables that have become too large for one dict."""
        for name in SPLITTABLE_TABLES:
            table = getattr(self, name)
            if table.is_too_large:
                table.split()


class _ObservedPool(Pool):
    """The pool as a cached function sees it: only its tables, which record each read."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self.cache = cast("Cache", reader)

    def __getattr__(self, name: str) -> Any:
        if name == "tables":
            return {kind: getattr(self, table) for kind, table in TABLE_OF_CLASS.items()}
        assert name in TABLE_TYPES, f"a cached function must not read Pool.{name}"
        setattr(self, name, table := ObservedTable(self._reader, name))
        return table


def _table_types() -> dict[str, Any]:
    """Return the record type of each table that events change, by attribute name."""
    hints = get_type_hints(Pool)
    tables = (field.name for field in fields(Pool) if field.compare)
    return {
        name: get_args(get_args(hints[name])[0])[1]
        for name in tables
        if isinstance(hints[name], UnionType)
    }


TABLE_TYPES: Final = _table_types()
SPLITTABLE_TABLES: Final = ("stamps", *TABLE_TYPES)

# The table of each XenAPI class. Records with a `ref` are API objects.
TABLE_OF_CLASS: Final[dict[str, str]] = {
    REF_CLASSES[record.__annotations__["ref"]]: table
    for table, record in TABLE_TYPES.items()
    if "ref" in getattr(record, "__annotations__", {})
}


def _owners_getter(field: str) -> Callable[[Any], tuple[str, ...]]:
    """Return a function that returns the objects to which a record refers in this field."""
    named = attrgetter(field)

    def owners(record: Any) -> tuple[str, ...]:
        value = named(record)
        return value if isinstance(value, tuple) else () if value == NULL else (value,)

    return owners


_LINKS: Final = {
    name: [(link, _owners_getter(field)) for link, field in links.items()]
    for name, links in FOREIGN_KEYS.items()
}
_CASCADES: Final = {
    name: [
        (part, link)
        for part, links in FOREIGN_KEYS.items()
        for link in links
        if link not in NO_CASCADE and link.startswith(f"{name}.")
    ]
    for name in TABLE_OF_CLASS
}
# The classes whose objects have a metrics object, which is deleted with them.
_CLASSES_WITH_METRICS: Final = frozenset(
    x for x in TABLE_OF_CLASS if f"{x}_metrics" in TABLE_OF_CLASS
)


def _class_info(name: str) -> tuple[str, Callable[[Any], Any] | None, Any]:
    """Return the class name, a getter for all its foreign keys, and that getter's all-null value.

    With these, `put` quickly detects that no reverse link has changed. The speed of replay depends
    on that. The getter is None for a class without foreign keys.
    """
    attributes = FOREIGN_KEYS.get(name, {}).values()
    no_owners = (NULL,) * len(attributes) if len(attributes) > 1 else NULL
    return name, attrgetter(*attributes) if attributes else None, no_owners


_CLASS_INFO: Final = {
    TABLE_TYPES[table]: _class_info(name) for name, table in TABLE_OF_CLASS.items()
}
