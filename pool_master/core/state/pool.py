"""The Pool: the state that the events of the log add up to.

One job: hold the records by reference, with the indexes over them.

Rules: only `core/apply` writes, objects of the API by `put` and `drop`; records are immutable; indexes (`links`, `uuids`,
`residents`) are derived from records and never stored elsewhere. `stamps` holds for each object in which commit record it
was created and last changed (by that record's last sequence). event.from needs nothing else, so its tokens stay valid when
the leader changes.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, fields
from dataclasses import field as attribute
from operator import attrgetter
from types import UnionType
from typing import Any, Final, NamedTuple, TypeVar, get_args, get_type_hints

from msgspec import Struct

from pool_master.core.schema.datamodel import REF_CLASSES
from pool_master.core.state.alert import Alert
from pool_master.core.state.backup import BackupWork, VmBackup
from pool_master.core.state.belongs import BELONGS, OUTLIVING
from pool_master.core.state.ejection import Ejection
from pool_master.core.state.evacuation import Evacuation
from pool_master.core.state.host import Host, HostCpu, HostMetrics
from pool_master.core.state.network import Bond, Network, Pif, PifMetrics, Vif, Vlan
from pool_master.core.state.pool_record import Certificate, PoolRecord
from pool_master.core.state.restart import Restart
from pool_master.core.state.schedule import PowerOrder, SnapshotRun, Vmss
from pool_master.core.state.storage import Crashdump, Pbd, Sm, Sr, StorageOperationRecord, Vbd, Vdi
from pool_master.core.state.subject import Subject
from pool_master.core.state.table import WHOLE_MAX, Fork, Records, Table
from pool_master.core.state.task import DeviceOperation, Operation, Task
from pool_master.core.state.usb import Pusb, UsbGroup, Vusb
from pool_master.core.state.vm import Console, Vm, VmConfig, VmGuestMetrics, VmMetrics
from pool_master.core.state.vm_group import VmGroup
from pool_master.core.state.vtpm import Vtpm
from shared.xenapi.refs import (
    NULL,
    NULL_HOST,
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
    PifMetricsRef,
    PifRef,
    PoolRef,
    PusbRef,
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

# Operations in flight, by task, from acceptance to their one end.
# HostsOperation: those that a host carries out, step by step; `reconciler.kinds` says how.
HostsOperation = Operation | StorageOperationRecord | DeviceOperation
AnyOperation = HostsOperation | Evacuation | BackupWork | Ejection | SnapshotRun
Kind = TypeVar("Kind", bound=AnyOperation)

# The classes and references of the objects that an event changed, created or deleted.
Touched = list[tuple[str, str]]

# Tombstones kept for event.from. A client whose token is older than the oldest finds deletions by valid_ref_counts.
TOMBSTONES_MAX: Final = 50_000


class Stamp(Struct, frozen=True, gc=False):
    """When an object was created and last changed, in log sequences."""

    object_class: str
    created: int
    changed: int


class Tombstone(Struct, frozen=True, gc=False):
    """An object that was deleted at `destroyed` (log sequence)."""

    object_class: str
    ref: str
    created: int
    destroyed: int


class StaleDomain(Struct, frozen=True, gc=False):
    """An incarnation that a host must remove; `found` is the log sequence at which it was found.

    The same incarnation can be found again, after a migration there and back: each time needs a new command.
    """

    host: HostRef
    vm_uuid: str
    incarnation: int
    found: int

    @property
    def key(self) -> str:
        """Its key in `Pool.stale_domains`."""
        return stale_key(self.host, self.vm_uuid, self.incarnation)


def stale_key(host: HostRef, vm_uuid: str, incarnation: int) -> str:
    """Return the key of a stale domain in `Pool.stale_domains`."""
    return f"{host}/{vm_uuid}/{incarnation}"


class Promised(NamedTuple):
    """What a host's VMs need: memory (bytes), and how much of its processors they use (percent of one)."""

    memory: int
    cpu: int


class Selection(NamedTuple):
    """The VMs that `selection.vms_where` found at a sequence of the log, in their order."""

    sequence: int
    refs: dict[VmRef, None]


class NeedsNode(NamedTuple):
    """A VM in the graph of `needs` settings (rules/needs_graph.py).

    `needed` is empty for a VM in a cycle. `order` is its position in the start order. `chain_wait_s`
    is its own `ready-wait-s` plus the `chain_wait_s` of each VM that it needs.
    """

    needed: tuple[VmRef, ...]
    order: tuple[bool, int, int]
    chain_wait_s: int


# The fields of a VM on which the nodes depend.
_NEEDS_INPUTS: Final = attrgetter("config.order", "config.is_a_template", "config.other_config")

# Marks a host's `promised` as out of date: it is added up at the next read. Stored as a value instead of deleting the
# entry, so that settling a fork also invalidates what was added up in its base meanwhile.
UNKNOWN: Final = Promised(-1, 0)

# A VM as the failover planner sees it: valid for this config, on this host, and for this `Pool.shape`.
Planned = tuple[VmConfig, HostRef, object, Any]


@dataclass(slots=True)
class Pool:
    """All records of a pool, at one position of its log."""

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
    vm_groups: Records[VmGroupRef, VmGroup] = attribute(default_factory=Table)
    vm_backups: Records[VmBackupRef, VmBackup] = attribute(default_factory=Table)
    snapshot_schedules: Records[VmssRef, Vmss] = attribute(default_factory=Table)
    vtpms: Records[VtpmRef, Vtpm] = attribute(default_factory=Table)
    pusbs: Records[PusbRef, Pusb] = attribute(default_factory=Table)
    usb_groups: Records[UsbGroupRef, UsbGroup] = attribute(default_factory=Table)
    vusbs: Records[VusbRef, Vusb] = attribute(default_factory=Table)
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
    restarts: Records[VmRef, Restart] = attribute(default_factory=Table)
    power_orders: Records[VmRef, PowerOrder] = attribute(default_factory=Table)
    residents: Records[HostRef, tuple[VmRef, ...]] = attribute(default_factory=Table)
    uuids: Records[tuple[str, str], str] = attribute(default_factory=Table)
    stamps: Table[str, Stamp] = attribute(default_factory=Table)
    tombstones: deque[Tombstone] = attribute(default_factory=lambda: deque(maxlen=TOMBSTONES_MAX))
    # Caches, not state. `promised` is what each host's residents need: each event that changes it corrects it, or makes it
    # UNKNOWN. Read it only through `placement.promised`.
    promised: Records[HostRef, Promised] = attribute(
        default_factory=Table, repr=False, compare=False
    )
    # `shape` is replaced by a new object at each event that may change where VMs can boot.
    shape: object = attribute(default_factory=object, repr=False, compare=False)
    planned: dict[VmRef, Planned] = attribute(default_factory=dict, repr=False, compare=False)
    # The memory reserved for restarts on each host, and the sequence at which it was added up. Read it only through
    # `placement.memory_reserved`.
    reserved: tuple[int, dict[HostRef, int]] | None = attribute(
        default=None, repr=False, compare=False
    )
    # Forks share this cache, so a change replaces it and never clears it. Read it only through `needs_graph.node_of`.
    needs: dict[VmRef, NeedsNode] = attribute(default_factory=dict, repr=False, compare=False)
    # By the function that says which VMs are wanted.
    selections: dict[object, Selection] = attribute(default_factory=dict, repr=False, compare=False)
    # Records as they were last sent to clients, by reference, until their objects change.
    wire_records: dict[str, Any] = attribute(default_factory=dict, repr=False, compare=False)
    tables: dict[str, Records[str, Any]] = attribute(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        """Index the tables by XenAPI class."""
        self.tables = {name: getattr(self, table) for name, table in TABLE_OF_CLASS.items()}

    def fork(self) -> "Pool":
        """Return a fork for trying out events. It has no stamps: only events in the log count as changes."""
        return Pool(
            sequence=self.sequence,
            time_us=self.time_us,
            term=self.term,
            master=self.master,
            master_address=self.master_address,
            master_url=self.master_url,
            shape=self.shape,
            planned=self.planned,
            needs=self.needs,
            promised=self.promised.fork(),
            **{name: getattr(self, name).fork() for name in TABLE_TYPES},
        )

    def absorb(self, fork: "Pool") -> None:
        """Take over the state of a fork; for `core/apply` only. The fork must not be used afterwards."""
        for name in (*TABLE_TYPES, "promised"):
            table = getattr(fork, name)
            assert isinstance(table, Fork)
            table.merge()
        self.sequence, self.time_us, self.term = fork.sequence, fork.time_us, fork.term
        self.master, self.master_address = fork.master, fork.master_address
        self.master_url, self.shape, self.needs = fork.master_url, fork.shape, fork.needs

    @property
    def record(self) -> PoolRecord:
        """The pool's own record.

        Raises:
            LookupError: the log has not begun.
        """
        for record in self.pools.values():
            return record
        raise LookupError("the log has no PoolCreated yet")

    @property
    def unconfirmed_hosts(self) -> tuple[HostRef, ...]:
        """The hosts that have yet to report what they run since the pool was restored from a backup."""
        return self.record.unconfirmed_hosts if self.pools else ()

    def vm_of_uuid(self, uuid: str) -> Vm | None:
        """Return the VM with this uuid, or None."""
        ref = self.uuids.get(("VM", uuid))
        return None if ref is None else self.vms.get(VmRef(ref))

    def host_of_uuid(self, uuid: str) -> Host | None:
        """Return the host with this uuid, or None."""
        ref = self.uuids.get(("host", uuid))
        return None if ref is None else self.hosts.get(HostRef(ref))

    def residents_of(self, host: HostRef) -> tuple[VmRef, ...]:
        """Return the VMs that reside on a host or hold a reservation there, in order of arrival."""
        return self.residents.get(host, ())

    def put(self, record: Any) -> Touched:
        """Store a new or changed object; return it, and those to which it belongs now or no longer (`BELONGS`)."""
        name, owners, nobody = _CLASS_OF[type(record)]
        table, ref = self.tables[name], record.ref
        old = table.get(ref)
        table[ref] = record
        if old is None:
            self.uuids[name, record.uuid] = ref
        if name == "VM":
            self.invalidate_needs(old, record)
        if owners is None or owners(record) == (nobody if old is None else owners(old)):
            return [(name, ref)]
        return [(name, ref), *self._relink(name, ref, old, record)]

    def invalidate_needs(self, old: Vm | None, new: Vm) -> None:
        """Discard the cached graph of `needs` settings if this change of a VM can affect it."""
        if old is None or (
            old.config is not new.config and _NEEDS_INPUTS(old) != _NEEDS_INPUTS(new)
        ):
            self.needs = {}

    def drop(self, name: str, ref: str, *, is_replaced: bool = False) -> Touched:
        """Delete an object and all that ends with it; return them, and those to which they belonged.

        Of one that `is_replaced` by the next `put`, only the metrics end.
        """
        gone = self.tables[name].pop(ref, None)
        if gone is None:
            return []
        self.uuids.pop((name, gone.uuid), None)
        if name == "VM":
            self.needs = {}
        touched: Touched = [(name, ref)]
        if name in _MEASURED:
            touched += self.drop(f"{name}_metrics", gone.metrics)
        _, owners, nobody = _CLASS_OF[type(gone)]
        if owners is not None and owners(gone) != nobody:
            touched += self._relink(name, ref, gone, None)
        for part, link in () if is_replaced else _ENDING[name]:
            for each in self.linked(link, ref):
                touched += self.drop(part, each)
        return touched

    def _relink(self, name: str, ref: str, old: Any, new: Any) -> Touched:
        touched: Touched = []
        for link, owners in _LINKS[name]:
            before = () if old is None else owners(old)
            after = () if new is None else owners(new)
            if before != after:
                for owner in before:
                    self.unlink(link, owner, ref)
                for owner in after:
                    self.link(link, owner, ref)
                kind = link.partition(".")[0]
                touched += [(kind, x) for x in before + after if x in self.tables[kind]]
        return touched

    def linked(self, kind: str, holder: str) -> tuple[str, ...]:
        """Return the references to `holder`, oldest first; `kind` is the API's name of the reverse field ("VM.VBDs")."""
        return self.links.get((kind, holder), ())

    def link(self, kind: str, holder: str, ref: str) -> None:
        """Record that `ref` refers to `holder`."""
        self.links[kind, holder] = (*self.linked(kind, holder), ref)

    def unlink(self, kind: str, holder: str, ref: str) -> None:
        """Remove what `link` has recorded."""
        left = tuple(other for other in self.linked(kind, holder) if other != ref)
        if left:
            self.links[kind, holder] = left
        else:
            self.links.pop((kind, holder), None)

    def in_flight(self, kind: type[Kind]) -> dict[TaskRef, Kind]:
        """Return the operations of one kind by their tasks, in the order in which they were accepted."""
        return {task: x for task, x in self.operations.items() if isinstance(x, kind)}

    def operations_on(self, device: str) -> list[DeviceOperation]:
        """Return the operations in flight on a device."""
        found = (self.operations[TaskRef(x)] for x in self.linked("device.operations", device))
        return [operation for operation in found if isinstance(operation, DeviceOperation)]

    def evacuation_of(self, host: HostRef) -> TaskRef | None:
        """Return the task that evacuates the host, or None."""
        return next(map(TaskRef, self.linked("host.evacuation", host)), None)

    def ejection_of(self, machine: str) -> TaskRef | None:
        """Return the task that takes the machine of this uuid out of the pool, or None."""
        found = self.in_flight(Ejection).items()
        return next((task for task, ejection in found if ejection.machine == machine), None)

    def may_run_guests(self, host: HostRef) -> bool:
        """Whether the host may be running guests: it is live, or unreachable without proof that its guests are dead."""
        record = self.hosts.get(host)
        return record is not None and (record.is_silent or self.is_reachable(host))

    def is_lost(self, host: HostRef) -> bool:
        """Whether the host's guests are certainly dead, or never lived; its `survivors` excepted."""
        record = self.hosts.get(host)
        return record is None or bool(record.survivors) or not self.may_run_guests(host)

    def may_run(self, vm: VmRef, host: HostRef) -> bool:
        """Whether the host may be running this VM, if it ever did."""
        record = self.hosts.get(host)
        return record is not None and (vm in record.survivors or not self.is_lost(host))

    def is_reachable(self, host: HostRef) -> bool:
        """Whether the host is live and responds, according to the log; only such a host can carry out commands."""
        record = self.hosts.get(host)
        return record is not None and self.host_metrics[record.metrics].live

    def is_host_offline(self, vm: Vm) -> bool:
        """Whether the VM's host is lost or unreachable, so that nobody can act on its domain."""
        return vm.resident_on != NULL_HOST and not self.is_reachable(vm.resident_on)

    def cannot_migrate(self, vm: Vm) -> bool:
        """Whether the VM cannot be migrated because its host's hypervisor does not support it."""
        host = self.hosts.get(vm.resident_on)
        return host is not None and not host.can_migrate

    def operations_of(self, vm: Vm) -> list[Operation]:
        """Return the operations in flight on a VM."""
        found = (self.operations.get(task) for task in vm.current_operations)
        return [operation for operation in found if isinstance(operation, Operation)]

    def has_stale_domain(self, host: HostRef, vm: Vm) -> bool:
        """Whether a host has yet to remove an old incarnation of the VM; no new one may be sent there before."""
        return any(
            (stale.host, stale.vm_uuid) == (host, vm.uuid) for stale in self.stale_domains.values()
        )

    def stamp(self, touched: Iterable[tuple[str, str]]) -> None:
        """Record that these objects changed in the commit record that ends here; the most recent come last."""
        stamps, sequence, tables = self.stamps, self.sequence, self.tables
        take, bury = stamps.pop, self.tombstones.append
        wire_records = self.wire_records
        known = len(stamps)
        for object_class, ref in dict.fromkeys(touched):
            old = take(ref, None)
            if wire_records:
                wire_records.pop(ref, None)
            if ref in tables[object_class]:
                created = sequence if old is None else old.created
                stamps[ref] = Stamp(object_class, created, sequence)
            elif old is not None:
                bury(Tombstone(object_class, ref, old.created, sequence))
        if len(stamps) > WHOLE_MAX and len(stamps) >> 8 > known >> 8:
            self.split_large()

    def split_large(self) -> None:
        """Split the tables that have become too large for one dict."""
        for name in GROWING:
            table = getattr(self, name)
            if table.is_too_large:
                table.split()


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
GROWING: Final = ("stamps", *TABLE_TYPES)

# Records with a `ref` are objects of the API.
TABLE_OF_CLASS: Final[dict[str, str]] = {
    REF_CLASSES[record.__annotations__["ref"]]: table
    for table, record in TABLE_TYPES.items()
    if "ref" in getattr(record, "__annotations__", {})
}


def _owners(field: str) -> Callable[[Any], tuple[str, ...]]:
    """Return a function that returns whom a record names in this field."""
    named = attrgetter(field)

    def owners(record: Any) -> tuple[str, ...]:
        value = named(record)
        return value if isinstance(value, tuple) else () if value == NULL else (value,)

    return owners


_LINKS: Final = {
    name: [(link, _owners(field)) for link, field in links.items()]
    for name, links in BELONGS.items()
}
_ENDING: Final = {
    name: [
        (part, link)
        for part, links in BELONGS.items()
        for link in links
        if link not in OUTLIVING and link.startswith(f"{name}.")
    ]
    for name in TABLE_OF_CLASS
}
# Those with metrics, which end with them.
_MEASURED: Final = frozenset(x for x in TABLE_OF_CLASS if f"{x}_metrics" in TABLE_OF_CLASS)


def _class_of(name: str) -> tuple[str, Callable[[Any], Any] | None, Any]:
    """Return a class with a function that returns all its fields in BELONGS, and what that returns if they name nobody.

    By them `put`, on which the speed of replay depends, sees whether anything but the record changed.
    """
    named = BELONGS.get(name, {}).values()
    nobody = (NULL,) * len(named) if len(named) > 1 else NULL
    return name, attrgetter(*named) if named else None, nobody


_CLASS_OF: Final = {TABLE_TYPES[table]: _class_of(name) for name, table in TABLE_OF_CLASS.items()}
