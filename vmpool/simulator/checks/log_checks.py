"""Checks the invariants that apply to both simulated pools and real processes.

The event log is replayed here independently, in order. The statements of masters, hosts and clients
are only compared with the result. Invariants are numbered as in docs/ARCHITECTURE.md.
"""

import math
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from itertools import islice
from operator import itemgetter
from typing import Any, Final, NamedTuple

from pool_master.core.api.classes import method_table
from pool_master.core.apply.record import apply
from pool_master.core.log import events as ev
from pool_master.core.log.clock_events import ClockStepped
from pool_master.core.log.codec import events_of
from pool_master.core.log.context import Context
from pool_master.core.log.hash_chain import EMPTY_TAIL, ChainBreak, Tail, unseal, verify_next
from pool_master.core.rules.allowed.vm_operations import (
    ADVERTISED,
    allowed_operations,
    operation_error,
)
from pool_master.core.rules.capacity.placement import allocatable_memory, memory_needed
from pool_master.core.rules.vm_traits import TRAITS
from pool_master.core.schema.datamodel import MANDATORY, ApiMethod, MethodKind
from pool_master.core.state.arguments import StorageLoss
from pool_master.core.state.ejection import Ejection
from pool_master.core.state.evacuation import Evacuation
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.backup import BackupJobRecord
from pool_master.core.state.savepoint import open_savepoint
from pool_master.core.state.task import Operation
from pool_master.core.state.validation import Validation
from pool_master.core.state.vm import Vm
from shared.protocol.codec import datetime_from_us
from shared.protocol.messages import DomainState
from shared.xenapi.enums import PowerState, VmOperation
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import NULL_HOST, HostRef, TaskRef, VmRef
from vmpool.simulator.checks.protection import find_ha_failures
from vmpool.simulator.checks.vm_model import RUNNING, State
from vmpool.simulator.memory.replica import LogOrigin
from vmpool.simulator.world.history import History

REPORTED_TRACE_LINES: Final = 40
TRACE_LINES_MAX: Final = 1_000
# The number of VMs from an existing log whose allowed operations are checked.
EXISTING_VMS_CHECKED_MAX: Final = 100
# Operations that reserve memory on a host on which the VM does not reside.
RESERVING_OPERATIONS: Final = (
    VmOperation.START,
    VmOperation.START_ON,
    VmOperation.RESUME,
    VmOperation.RESUME_ON,
    *(VmOperation.POOL_MIGRATE, VmOperation.MIGRATE_SEND),
    VmOperation.CLEAN_REBOOT,
    VmOperation.HARD_REBOOT,
)
_write_time: Final = itemgetter(1)  # of an entry in `LogChecks.origins`
NO_SPLIT_BRAIN: Final = "1 No split brain"
DURABLE: Final = "2 Acknowledged changes are durable"
NO_DUPLICATES: Final = "6 Duplicates have no effect"
ONE_GUEST_PER_IOMMU_GROUP: Final = "45 An IOMMU group has one guest"
# How XenAPI shows a preserved crash.
PRESERVED: Final = {DomainState.CRASHED: DomainState.PAUSED}
# The errors that contradict allowed_operations. A lack of memory or hosts does not.
CONTRADICTING_ERRORS: Final = (
    "VM_BAD_POWER_STATE",
    "OTHER_OPERATION_IN_PROGRESS",
    "VM_IS_TEMPLATE",
    "OPERATION_BLOCKED",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Acknowledgement:
    """A successful response that a client has received for a call about a VM.

    Attributes:
        session: The UUID of the client's session.
        since: The time of the call.
        until: The time of the response, or infinity if it is not recorded.
        task: The task of an asynchronous call, otherwise "".
        host: The destination of a migration, otherwise "".
    """

    method: str
    vm: str
    session: str
    since: float
    until: float = math.inf
    task: str = ""
    host: str = ""


class Guest(NamedTuple):
    """A guest that exists on a host."""

    host: str
    vm_uuid: str
    incarnation: int
    state: DomainState = DomainState.RUNNING


class LogChecks:
    """Replays the event log of one pool, and collects violations in `violations`.

    With an `origin`, the replay begins at that savepoint, and `recorded` has only later events.
    """

    def __init__(
        self, clock: Callable[[], float], history: History, origin: LogOrigin | None = None
    ) -> None:
        self.violations: list[str] = []
        self.history = history
        self.is_restored = False
        self.pool = Pool()
        self.tail: Tail = EMPTY_TAIL
        self.data: list[bytes] = []
        self.recorded: list[ev.RecordedEvent] = []
        # For each event in `recorded`, the position of its log record and the time it was written.
        self.origins: list[tuple[int, float]] = []
        self.acknowledged: list[Acknowledgement] = []
        self.trace: deque[tuple[float, object]] = deque(maxlen=TRACE_LINES_MAX)
        self.clock = clock
        self._accepted: dict[TaskRef, ev.RecordedEvent] = {}
        self._ends: dict[TaskRef, ev.RecordedEvent] = {}
        # VMs that have changed since their allowed_operations were last checked.
        self._unchecked_vms: dict[VmRef, None] = {}
        # The memory that was reserved on each host at its last check.
        self._reserved: dict[HostRef, int] = {}
        # The power state and the host of each VM at the origin.
        self.initial_states: dict[str, State] = {}
        if origin is not None:
            self._begin_at(origin)

    def _begin_at(self, origin: LogOrigin) -> None:
        self.pool = open_savepoint(origin.savepoint.data, origin.record.hash)
        self.tail = Tail(position=origin.record.position, head=unseal(origin.record.data).head)
        self.data.append(origin.record.data)
        self._unchecked_vms = dict.fromkeys(islice(self.pool.vms, EXISTING_VMS_CHECKED_MAX))
        self._record_initial_states()

    def _record_initial_states(self) -> None:
        self.initial_states = {
            vm.ref: (vm.power_state.value, "" if vm.resident_on == NULL_HOST else vm.resident_on)
            for vm in self.pool.vms.values()
        }

    def rewind(self, position: int) -> None:
        """Continue from the first `position` records, which a pool restore has left of the log.

        The history of calls begins again, so check its responses first. The log must have no origin.
        """
        self.is_restored, self.pool, self.tail = True, Pool(), EMPTY_TAIL
        del self.data[position:]
        for data in self.data:
            followed = verify_next(self.tail, self.tail.position + 1, data)
            assert not isinstance(followed, ChainBreak), followed
            self.tail, record = followed
            if record is not None:
                touched = [each for x in events_of(record) for each in apply(self.pool, x)]
                self.pool.record_changes(touched)
        last = self.pool.sequence
        self._accepted = {task: x for task, x in self._accepted.items() if x.sequence <= last}
        self._ends = {task: x for task, x in self._ends.items() if x.sequence <= last}
        self.recorded, self.origins, self._reserved = [], [], {}
        self.history.calls, self.history.known_at, self.history.begins_after = [], [], last
        self._record_initial_states()

    def fail(self, invariant: str, text: str) -> None:
        """Record a violation of `invariant` (its number and title) with the current time."""
        self.violations.append(f"{self.clock():.3f} {invariant}: {text}")

    def log(self, text: object) -> None:
        """Add an entry to the trace, which is formatted only if it is printed."""
        self.trace.append((self.clock(), text))

    def trace_lines(self) -> tuple[str, ...]:
        """Format the latest trace entries. It is safe to add entries concurrently."""
        return tuple(f"{at:.3f} {_format_trace_entry(entry)}" for at, entry in self.trace.copy())

    # --- the log

    def replay_record(self, data: bytes) -> list[tuple[str, str]]:
        """Verify the next encoded log record, check its events, and apply them to `pool`.

        Returns:
            The class name and reference of each object that the record has changed. The list is
            empty if the record breaks the hash chain, which is a violation.
        """
        followed = verify_next(self.tail, self.tail.position + 1, data)
        if isinstance(followed, ChainBreak):
            self.fail("3 The event log has one history", str(followed))
            return []
        self.tail, record = followed
        self.data.append(data)
        if record is None:
            return []
        touched = [each for recorded in events_of(record) for each in self._replay_event(recorded)]
        self.pool.record_changes(touched)
        refs = dict.fromkeys(VmRef(ref) for name, ref in touched if name == "VM")
        self.check_memory([self.pool.vms[ref] for ref in refs if ref in self.pool.vms])
        if any(name == "PCI" for name, _ in touched):
            self._check_pci_claims()
        self._unchecked_vms |= refs
        return touched

    def _replay_event(self, recorded: ev.RecordedEvent) -> list[tuple[str, str]]:
        event = recorded.event
        is_step = isinstance(event, ClockStepped)
        if self.recorded and recorded.time_us < self.recorded[-1].time_us and not is_step:
            self.fail(
                "3 The event log has one history",
                f"time runs backwards at event {recorded.sequence}",
            )
        if isinstance(event, ev.MasterElected) and event.term <= self.pool.term:
            self.fail(
                "3 The event log has one history",
                f"term {event.term} is elected after {self.pool.term}",
            )
        self.recorded.append(recorded)
        self.origins.append((self.tail.position, self.written_at(recorded)))
        self.log(recorded)
        match event:
            case ev.OperationAccepted(task=task):
                if task in self._accepted:
                    self.fail("5 Every operation ends exactly once", f"{task} is accepted twice")
                self._accepted[task] = recorded
            case ev.EvacuationAccepted(task=task) | ev.MoveAccepted(task=task):
                self._accepted[task] = recorded
            case ev.TaskSucceeded(task=task) | ev.TaskFailed(task=task):
                self._check_evacuated(event)
                if task in self._ends:
                    self.fail("5 Every operation ends exactly once", f"{task} ends again: {event}")
                self._ends[task] = recorded
            case _:
                pass
        self.on_event(recorded)
        return apply(self.pool, recorded)

    def written_at(self, _recorded: ev.RecordedEvent) -> float:
        """Return the time at which a new event was written, or a slightly earlier time."""
        return self.clock()

    def on_event(self, recorded: ev.RecordedEvent) -> None:
        """Let subclasses inspect an event before it is applied. The default does nothing."""

    def _check_evacuated(self, event: ev.TaskSucceeded | ev.TaskFailed) -> None:
        """After a successful evacuation, check that the host is empty and disabled.

        An evacuation that ends with a reboot or shutdown of the host is not checked.
        """
        evacuation = self.pool.operations.get(event.task)
        # A host that was ordered to stop may have booted again before it reports the stop.
        if (
            isinstance(evacuation, Evacuation)
            and isinstance(event, ev.TaskSucceeded)
            and evacuation.then is None
        ):
            left = self.pool.residents_of(evacuation.host)
            if left or self.pool.hosts[evacuation.host].enabled:
                self.fail(
                    "9 The pool and its hosts converge (evacuation)",
                    f"{evacuation.host} is enabled or not empty after its evacuation: {left}",
                )

    def check_memory(self, vms: Collection[Vm]) -> None:
        """Check that these VMs' hosts are not overcommitted, and no reservation leaks (I8).

        A host may keep what it has reserved when its allocatable memory shrinks.
        """
        hosts = (host for vm in vms for host in (vm.resident_on, vm.scheduled_to_be_resident_on))
        for host in (self.pool.hosts[x] for x in dict.fromkeys(hosts) if x in self.pool.hosts):
            before = self._reserved.get(host.ref, self.pool.host_metrics[host.metrics].memory_total)
            total = allocatable_memory(self.pool, host.ref)
            # A guest can use its static maximum, whatever the pool reserves for it.
            reserved = sum(
                max(memory_needed(vm), vm.config.memory_static_max - vm.memory_overcommit)
                for vm in (self.pool.vms[x] for x in self.pool.residents_of(host.ref))
            )
            self._reserved[host.ref] = reserved
            if reserved > max(total, before):
                text = f"{host.name_label} has reserved {reserved} of {total} bytes"
                self.fail("8 Memory reservations fit the host", text)
        for vm in vms:
            if vm.scheduled_to_be_resident_on != NULL_HOST and not self._is_reserving(vm):
                self.fail(
                    "8 Memory reservations fit the host (leak)",
                    f"{vm.uuid} has a reservation without an operation",
                )

    def _check_pci_claims(self) -> None:
        """Check that each IOMMU group is given to at most one VM, and that none leaks (I45)."""
        pool, users = self.pool, dict[tuple[HostRef, int], set[VmRef]]()
        for vm in (pool.vms[ref] for host in pool.hosts for ref in pool.residents_of(host)):
            claims = (*vm.pci_claims, *(x for y in pool.operations_of(vm) for x in y.pci_claims))
            for pci in (pool.pcis[ref] for claim in claims for ref in claim.functions):
                users.setdefault((pci.host, pci.device.iommu_group), set()).add(vm.ref)
        for pci in pool.pcis.values():
            vms = sorted(users.get((pci.host, pci.device.iommu_group), ()))
            if len(vms) > 1 or not set(pci.attached_VMs) <= set(vms):
                where = f"{pci.device.address} of {pool.hosts[pci.host].name_label}"
                text = f"{where} is claimed by {vms}, and attached to {pci.attached_VMs}"
                self.fail(ONE_GUEST_PER_IOMMU_GROUP, text)

    def _is_reserving(self, vm: Vm) -> bool:
        return any(
            x.kind in RESERVING_OPERATIONS or isinstance(x.arguments, StorageLoss)
            for x in self.pool.operations_of(vm)
        )

    def check_replica_record(self, name: str, position: int, data: bytes) -> bool:
        """Return whether a record in master `name`'s log replica matches the event log.

        A mismatch is also reported as a violation of I3.
        """
        is_same = position <= len(self.data) and data == self.data[position - 1]
        if not is_same:
            self.fail(
                "3 The event log has one history (log replicas)",
                f"the log replica of {name} differs at position {position}",
            )
        return is_same

    # --- allowed operations

    def check_allowed(self, leader_state: Pool) -> None:
        """Check that the leader accepts exactly the operations that it advertises (I7).

        Only conditions that depend on the VM are checked, and only for VMs that have changed since
        the last check. Nothing is checked unless `leader_state` is at the end of the replayed log.
        """
        if not self._unchecked_vms or leader_state.sequence != self.pool.sequence:
            return
        unchecked, self._unchecked_vms = self._unchecked_vms, {}
        pool = leader_state.fork()
        for vm in [leader_state.vms[ref] for ref in unchecked if ref in leader_state.vms]:
            advertised = allowed_operations(vm)
            for operation in ADVERTISED:
                error = operation_error(vm, operation)
                if (error is None) != (operation in advertised):
                    self.fail(
                        "7 Advertised operations are accepted", f"{operation} of {vm.uuid}: {error}"
                    )
                if operation in _OPERATIONS_WITHOUT_ARGUMENTS:
                    self._try_operation(pool, vm, operation, is_advertised=operation in advertised)

    def _try_operation(
        self, pool: Pool, vm: Vm, operation: VmOperation, *, is_advertised: bool
    ) -> None:
        """Check that the API method of an operation accepts the VM exactly if `is_advertised`.

        Only the method's decision function runs, so no events are written. Errors that do not
        depend on the VM, such as a lack of memory, are tolerated.
        """
        _, method = method_table()[f"VM.{operation.value}"]
        assert method.decide is not None
        assert method.request is not None
        context = Context(
            command_id="a question",
            now=datetime_from_us(pool.time_us),
            actor=ev.Actor(ev.ActorKind.USER, "root"),
            label=operation.value,
        )
        values = {
            name: value
            for name, value in DEFAULT_ARGUMENTS.items()
            if name in parameters_of(method)
        }
        values["vm"] = vm.ref
        try:
            method.decide(pool, method.request(**values), context)
        except XenApiError as error:
            is_storage_error = error.parameters[:1] in {("VDI",), ("SR",)}
            if is_advertised and error.wire_code in CONTRADICTING_ERRORS and not is_storage_error:
                self.fail(
                    "7 Advertised operations are accepted",
                    f"advertised, but refused: {operation}: {error}",
                )
        else:
            if not is_advertised:
                self.fail(
                    "7 Advertised operations are accepted",
                    f"accepted, but not advertised: {operation}",
                )

    # --- responses to clients

    def acknowledge(self, acked: Acknowledgement) -> None:
        """Record a successful response, and check that its change is in the event log (I2)."""
        self.acknowledged.append(acked)
        self.log(f"acknowledged: {acked}")
        if not self._is_in_log(acked):
            self.fail(DURABLE, str(acked))

    def _is_in_log(self, acked: Acknowledgement) -> bool:
        if acked.task:
            end = self._ends.get(TaskRef(acked.task))
            return end is not None and isinstance(end.event, ev.TaskSucceeded)
        first = bisect_left(self.origins, acked.since, key=_write_time)
        last = bisect_right(self.origins, acked.until, key=_write_time)
        new = [x for x in self.recorded[first:last] if x.actor.session == acked.session]
        match acked.method:
            case "VM.create":
                return _has_event(new, ev.VmCreated, acked.vm)
            case "VM.destroy":
                return _has_event(new, ev.VmDestroyed, acked.vm)
            # The shutdown of a suspended VM needs no operation.
            case "VM.hard_shutdown" if _has_event(new, ev.VmHalted, acked.vm):
                return True
            # A VM that is already on the destination is not migrated.
            case "VM.pool_migrate" if not _has_event(new, ev.OperationAccepted, acked.vm):
                return self.initial_states.get(acked.vm) == (RUNNING, acked.host) or any(
                    isinstance(x.event, ev.VmStarted | ev.VmMigrated | ev.VmResumed)
                    and (x.event.vm, x.event.host) == (acked.vm, acked.host)
                    for x in self.recorded
                )
            case _:
                kinds = [acked.method.removeprefix("VM.")]
        if kinds == [VmOperation.POOL_MIGRATE.value]:
            # A migration to the host of a replica also moves the VM's disks.
            kinds.append(VmOperation.MIGRATE_SEND.value)
        # A client that retries after the leader has died may get the result of its first call.
        tasks = self.pool.tasks
        repeated = (
            x for task, x in self._accepted.items() if task in tasks and tasks[task].taken_over
        )
        return any(
            isinstance(x.event, ev.OperationAccepted)
            and x.event.vm == acked.vm
            and x.event.operation.value in kinds
            and (end := self._ends.get(x.event.task)) is not None
            and isinstance(end.event, ev.TaskSucceeded)
            for x in (*new, *repeated)
        )

    # --- recovery

    def guests(self) -> Collection[Guest]:
        """Return the guests that currently exist on the hosts. Subclasses implement this."""
        raise NotImplementedError

    def recovery_problems(self) -> list[str]:
        """Describe everything that has not recovered yet (I5, I9). Empty if all is well.

        This includes protected VMs that are down without a valid reason.
        """
        pool = self.pool
        lost = [host for host in pool.hosts.values() if not pool.is_reachable(host.ref)]
        unfinished = [x for task, x in self._accepted.items() if task not in self._ends]
        # Clients finish the tasks that they create. The jobs of a real pool need the machine
        # service, which is not simulated.
        jobs = {
            *pool.in_flight(BackupJobRecord),
            *pool.in_flight(Ejection),
            *pool.in_flight(Validation),
        }
        pending = [
            x
            for x in pool.tasks.values()
            if not (x.is_finished or x.is_client_managed or x.ref in jobs)
        ]
        return [
            *(f"unfinished operation: {recorded.event}" for recorded in unfinished),
            *(f"operation {x.kind} of {x.task}" for x in pool.in_flight(Operation).values()),
            *(f"stale {stale}" for stale in pool.stale_domains.values()),
            *(f"{host.name_label} is declared dead or unreachable" for host in lost),
            *(f"task {x.name_label} {x.ref} is {x.status}" for x in pending),
            *self._drift(),
            *find_ha_failures(pool),
        ]

    def _drift(self) -> list[str]:
        """Describe each guest on which the pool state and the hosts disagree.

        Control domains are ignored, and a crashed domain counts as paused. After a restore, the
        pool need only list the guests that are newer than its backup as unknown domains.
        """
        names = {host.ref: host.name_label for host in self.pool.hosts.values()}
        states = {PowerState.RUNNING: DomainState.RUNNING, PowerState.PAUSED: DomainState.PAUSED}
        expected = {
            Guest(names[vm.resident_on], vm.uuid, vm.incarnation, states[vm.power_state])
            for vm in self.pool.vms.values()
            if vm.power_state in states and not vm.is_control_domain
        }
        unknown = {(x.name_label, y) for x in self.pool.hosts.values() for y in x.unknown_domains}
        actual = {
            guest._replace(state=PRESERVED.get(guest.state, guest.state))
            for guest in self.guests()
            if not (self.is_restored and (guest.host, guest.vm_uuid) in unknown)
        }
        return [
            *(f"only the pool has {x}" for x in sorted(expected - actual)),
            *(f"only the hosts have {x}" for x in sorted(actual - expected)),
        ]

    def host_ref(self, name: str) -> HostRef:
        """Return the reference of the host with this name, which must be in the replayed state."""
        return next(host.ref for host in self.pool.hosts.values() if host.name_label == name)

    def vm(self, ref: str) -> Vm | None:
        """Return the VM's record in the replayed state, or None if it does not exist."""
        return self.pool.vms.get(VmRef(ref))


# Values for the parameters besides the VM. Operations with any other mandatory parameter are not
# tried.
DEFAULT_ARGUMENTS: Final[dict[str, Any]] = {"start_paused": False, "force": False}


def parameters_of(method: ApiMethod) -> tuple[str, ...]:
    """Return the names of an API method's mandatory parameters."""
    return tuple(x.name for x in method.parameters if x.default is MANDATORY)


_OPERATIONS_WITHOUT_ARGUMENTS: Final = tuple(
    operation
    for operation in TRAITS
    if (row := method_table().get(f"VM.{operation.value}")) is not None
    and row[1].kind is MethodKind.OPERATION
    and all(name in {"vm", *DEFAULT_ARGUMENTS} for name in parameters_of(row[1]))
)


def _format_trace_entry(entry: object) -> str:
    if isinstance(entry, ev.RecordedEvent):
        return f"log {entry.sequence} t{entry.term} {entry.event}"
    return str(entry)


def _has_event(recorded: list[ev.RecordedEvent], kind: type[ev.Event], vm: str) -> bool:
    """Return whether there is an event of this kind about the VM."""
    return any(isinstance(x.event, kind) and getattr(x.event, "vm", "") == vm for x in recorded)
