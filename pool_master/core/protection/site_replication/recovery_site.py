"""Disaster recovery at the recovery site: holds the replicas of other pools' VMs.

A recovery site must keep usable replicas even if the primary site is lost or compromised. The
primary site's replication job creates a standby VM here, which has the UUID and the settings of the
original. The job writes incoming data to that VM's disks, and then has this pool take a snapshot.
Each such snapshot is a complete replica.

Safety:

- `blocked_operations` prevents anyone from starting the standby VM by mistake, which could cause
  split brain between the sites (I28).
- Only this pool deletes complete replicas, and never before their minimum retention period has
  passed (I31). The primary site's account has no access to them.
- Retention uses this pool's clock, so the primary site cannot make a replica expire early.
"""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Annotated, Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.protection.backup.overdue import need_backups_from_now
from pool_master.core.protection.host_replication.configuration import format_timestamp
from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.alerts import last_alert
from pool_master.core.rules.allowed.storage_operations import replaced_disk_error
from pool_master.core.rules.allowed.vm_operations import assert_vm_operation_allowed
from pool_master.core.rules.calls import call
from pool_master.core.rules.clock import may_expire
from pool_master.core.rules.copying.adjustments import adjust_vm, report_adjustments
from pool_master.core.rules.copying.derivation import Derivation, renew_generation_id
from pool_master.core.rules.internal_errors import contain_errors, step_of_vm
from pool_master.core.rules.managed_state import NO_REPLICA, change_replica, set_state
from pool_master.core.rules.replica_queries import replica_reserve_error
from pool_master.core.rules.storage.disks import disks_of, vdi_in
from pool_master.core.rules.storage.own_disks import has_own_disk
from pool_master.core.schema.datamodel import StringMap, command, operation, query, record_of
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.derived import vms_where
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageTask, Vbd
from pool_master.core.state.vm import Vm, VmConfig
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.operations import begin_storage, choose_storage_host
from pool_master.core.vm.cloning import accept_provision, decide_clone
from pool_master.core.vm.creation import (
    CONSTRUCTOR_MEMBERS,
    NewVm,
    created_vm,
    incarnation_upper_bound,
    new_vm,
)
from pool_master.core.vm.snapshots import decide_snapshot
from pool_master.core.vm.working_snapshots import delete_with_disks
from shared.alerts import catalog
from shared.backup.managed_state import HeldReplica, OwningJob, encode_state
from shared.backup.resume_point import ResumePoint
from shared.backup.retention import Retention
from shared.limits.names import is_uuid, validate
from shared.limits.ranges import DISK_OFFSET_RANGE, RETENTION_EXTENSION_RANGE
from shared.settings.definitions import SITE_REPLICA_RETENTION
from shared.xenapi.enums import (
    JobPurpose,
    MessageClass,
    PowerState,
    Quiescence,
    Role,
    SnapshotPurpose,
    SnapshotState,
    VmOperation,
)
from shared.xenapi.errors import InvalidValue, OperationNotAllowed, VmBadPowerState
from shared.xenapi.refs import SrRef, VmRef
from shared.xenapi.start_blocks import (
    StartBlock,
    decode_start_block,
    replica_block_reason,
)

BLOCKED_OPERATIONS: Final = (VmOperation.START, VmOperation.START_ON)
RETENTION_VMS_MAX: Final = 250
RETENTION_EVENTS_MAX: Final = 1_000
ALERT_INTERVAL: Final = timedelta(days=1)


@call(command, role=Role.POOL_OPERATOR)
def prepare_replica(
    pool: Pool,
    context: Context,
    uuid: str,
    args: Annotated[NewVm, record_of("VM")],
    *,
    source: str,
    takes_over: bool = False,
) -> list[ev.Event]:
    """vmpool extension: create or update the replica of another pool's VM.

    The replica has the original's UUID and the given settings, and cannot be started. `source` is
    the name of the pool that runs the VM. A Halted VM that this pool itself has run becomes a
    replica only if `takes_over` is true.

    The replica is a Halted VM whose `blocked_operations` prevent a start, but never the revert of a
    failover. Its `held_replica:source` names the source pool. A missing source or UUID is
    INVALID_VALUE. An existing VM with this UUID must be Halted (VM_BAD_POWER_STATE). A snapshot is
    OPERATION_NOT_ALLOWED, and so is a VM that needs `takes_over` without it.
    """
    if not source:
        raise InvalidValue("source", source)
    validate(uuid, is_uuid, "uuid")
    config = VmConfig(**{name: getattr(args, name) for name in CONSTRUCTOR_MEMBERS})
    existing = pool.vms.get(VmRef(pool.uuids.get(("VM", uuid), "")))
    old = None if existing is None else existing.config
    config, adjustments = adjust_vm(pool, context, Derivation.SITE_REPLICA, config, old=old)
    # A failover reverts the VM, which the other pool must not be able to prevent.
    blocked = {k: x for k, x in config.blocked_operations.items() if k is not VmOperation.REVERTING}
    blocked |= dict.fromkeys(BLOCKED_OPERATIONS, replica_block_reason(source))
    config = with_changes(config, is_a_template=False, blocked_operations=blocked)
    report = report_adjustments(uuid, config.name_label, adjustments, context.command_id)
    if existing is None:
        # A VM with this UUID may have run here before it was destroyed.
        created = new_vm(context.command_id, config, vm=created_vm(context), uuid=uuid)
        replica, incarnation = HeldReplica(source=source), incarnation_upper_bound(pool)
        return [with_changes(created, held_replica=replica, last_incarnation=incarnation), *report]
    _check_not_snapshot(existing)
    if existing.power_state is not PowerState.HALTED:
        raise VmBadPowerState(
            existing.ref, expected=(PowerState.HALTED,), actual=existing.power_state
        )
    if not source_of(existing) and not takes_over:
        raise OperationNotAllowed(
            f"{existing.config.name_label} is not a replica, but a VM of this pool"
        )
    changes: list[ev.Event] = [
        ev.FieldSet(object_class="VM", ref=existing.ref, field=name, value=getattr(config, name))
        for name in CONSTRUCTOR_MEMBERS
        if getattr(config, name) != getattr(existing.config, name)
    ]
    if source_of(existing) != source:
        changes.append(change_replica(existing, source=source))
    # The other pool repeats this call for every replica, so only a change is reported.
    return [*changes, *report] if changes else []


def _check_not_snapshot(vm: Vm) -> None:
    """Raise OperationNotAllowed for a snapshot, which may be a complete replica (I31)."""
    if vm.is_a_snapshot:
        raise OperationNotAllowed(f"{vm.config.name_label} is a snapshot. Specify its VM instead")


def _check_replica(vm: Vm) -> None:
    """Raise OperationNotAllowed unless the VM is a replica of another pool's VM.

    Snapshots of such a replica are refused too.
    """
    if vm.is_a_snapshot or not source_of(vm):
        raise OperationNotAllowed(f"{vm.config.name_label} is not a replica of another pool's VM")


# --- Disks


@call(operation, operation=VmOperation.REVERTING, role=Role.POOL_OPERATOR, errors=("SR_FULL",))
def set_replica_disks(
    pool: Pool, context: Context, self: Vm, disks: dict[str, dict[str, str]]
) -> list[ev.Event]:
    """vmpool extension: set the disks of the replica of another pool's VM.

    `disks` maps each userdevice to the disk's name, size, type and bootable flag. Missing disks are
    created, disks of a different size are replaced by empty ones, and unlisted disks are destroyed.
    Complete replicas are not affected. The keys are `name`, `size` (bytes), `type` and `bootable`.
    Disks are created in the default SR. The call fails with OPERATION_NOT_ALLOWED for a VM that is
    not such a replica, and while less than a tenth of the SR is free.
    """
    _check_replica(self)
    assert_vm_operation_allowed(self, VmOperation.REVERTING)
    draft, current_disks = (
        Draft(pool, context),
        {vbd.config.userdevice: vbd for vbd in disks_of(pool, self)},
    )
    for device, vbd in current_disks.items():
        size = str(vdi_in(pool, vbd).config.virtual_size)
        if size != disks.get(device, {}).get("size") or not has_own_disk(pool, vbd):
            draft.add(*_remove_disk(draft.pool, context, vbd))
    remaining = {vbd.config.userdevice for vbd in disks_of(draft.pool, self)}
    if new := [
        {**disk, "device": key, "sr": ""} for key, disk in disks.items() if key not in remaining
    ]:
        if error := replica_reserve_error(pool, pool.record.default_SR):
            raise error
        draft.add(accept_provision(draft.pool, context, self, new))
    return draft.events


def _remove_disk(pool: Pool, context: Context, vbd: Vbd) -> Iterator[ev.Event]:
    """Yield the events that remove a disk from a replica, and destroy it if the VM owns it.

    Raises:
        XenApiError: the disk cannot be destroyed now.
    """
    vm, device = pool.vms[vbd.config.VM], vbd.config.userdevice
    if device in vm.resume_points:
        rest = {key: point for key, point in vm.resume_points.items() if key != device}
        yield set_state(vm.ref, "resume_points", rest)
    yield sev.VbdDestroyed(vbd=vbd.ref)
    if not has_own_disk(pool, vbd):
        return
    vdi = vdi_in(pool, vbd)
    if error := replaced_disk_error(pool, vdi):
        raise error
    sr = vdi.config.SR
    identity, host = f"{context.command_id}/old/{vdi.ref}", choose_storage_host(pool, sr, context)
    yield begin_storage(identity, "VDI.destroy", StorageTask.DESTROY, host=host, sr=sr, vdi=vdi.ref)


@call(command, role=Role.POOL_OPERATOR)
def set_resume_point(
    pool: Pool,
    self: Vm,
    userdevice: str,
    *,
    base: str,
    base_name: str = "",
    partial_disk: str = "",
    offset: Annotated[int, DISK_OFFSET_RANGE] = 0,
) -> list[ev.Event]:
    """vmpool extension: record the content that a disk of a replica has received.

    `base` is the UUID of the source disk that was last received completely, and `base_name` is this
    pool's UUID for that content, if it differs. The first `offset` bytes of the source disk
    `partial_disk` have been received since. Each UUID may be empty. An unknown device, a malformed
    UUID or an offset beyond the disk is INVALID_VALUE.
    """
    _check_replica(self)
    vbd = next((x for x in disks_of(pool, self) if x.config.userdevice == userdevice), None)
    if vbd is None:
        raise InvalidValue("userdevice", userdevice)
    for name, uuid in (("base", base), ("base_name", base_name), ("partial_disk", partial_disk)):
        if uuid:
            validate(uuid, is_uuid, name)
    if offset > (vdi_in(pool, vbd).config.virtual_size if partial_disk else 0):
        raise InvalidValue("offset", offset)
    point = ResumePoint(base=base, base_name=base_name, partial_disk=partial_disk, offset=offset)
    if self.resume_points.get(userdevice) == point:
        return []
    return [set_state(self.ref, "resume_points", {**self.resume_points, userdevice: point})]


@call(query)
def get_resume_points(self: Vm) -> dict[str, StringMap]:
    """vmpool extension: return the content that each disk of a replica has, by userdevice.

    The members are the parameters of VM.set_resume_point.
    """
    return {device: encode_state(point) for device, point in self.resume_points.items()}


# --- Complete replicas and retention


@call(
    operation,
    operation=VmOperation.SNAPSHOT,
    role=Role.POOL_OPERATOR,
    result=created_vm,
    errors=("SR_FULL",),
)
def complete_replica(
    pool: Pool,
    context: Context,
    self: Vm,
    copied: str,
    snapshot_time: datetime,
    *,
    quiescence: Quiescence = Quiescence.UNKNOWN,
) -> list[ev.Event]:
    """vmpool extension: snapshot the disks of a replica as a complete replica.

    `copied` is the UUID of the snapshot that was copied, and `snapshot_time` is its time by this
    pool's clock. `quiescence` is its `snapshot_quiescence`. The complete replica is kept for at
    least this pool's minimum retention period.

    At most one complete replica is created for each value of `copied`. The pool deletes complete
    replicas itself, but not before the time in `held_replica:kept_until`, which VM.retain_replica
    postpones. The call fails with OPERATION_NOT_ALLOWED in the same cases as VM.set_replica_disks.
    """
    _check_replica(self)
    validate(copied, is_uuid, "uuid")
    replicas = complete_replicas(pool, self)
    if any(_replica_state(replica).copied == copied for replica in replicas):
        return []
    for vbd in disks_of(pool, self):
        if error := replica_reserve_error(pool, vdi_in(pool, vbd).config.SR):
            raise error
    # The other pool must not be able to backdate a new replica before the existing ones.
    now = context.now.replace(microsecond=0)
    earlier_times = [
        _replica_state(each).snapshot_time
        for each in replicas
        if _replica_state(each).snapshot_time <= now
    ]
    as_of = min(max([snapshot_time.replace(microsecond=0), *earlier_times]), now).astimezone(UTC)
    number = 1 + max(map(_sequence_number, replicas), default=0)
    until = now + minimum_retention(pool, source_of(self))
    draft = Draft(pool, context)
    draft.add(
        change_replica(self, copied=copied, snapshot_time=as_of, number=number, kept_until=until)
    )
    name = f"{self.config.name_label} {format_timestamp(as_of)}"
    vm = draft.pool.vms[self.ref]
    draft.add(
        *decide_snapshot(
            draft.pool,
            context,
            vm,
            new_name=name,
            quiescence=quiescence,
            held_replica=vm.held_replica,
        )
    )
    return draft.events


@call(command, role=Role.POOL_OPERATOR)
def convert_to_replica(pool: Pool, self: Vm) -> list[ev.Event]:
    """vmpool extension: turn the working snapshot of a site replication into a complete replica.

    This prepares a hand-over, after which this pool holds the VM's replicas. The other pool must
    have received the whole snapshot.
    """
    if _replica_state(self).copied == self.uuid:
        return []
    working, vm = self.working_snapshot, pool.vms.get(self.snapshot_of)
    usable = (SnapshotPurpose.SITE_REPLICATION, SnapshotState.COMPLETE)
    if vm is None or working is None or (working.purpose, working.state) != usable:
        raise OperationNotAllowed(
            f"{self.config.name_label} is not a complete working snapshot of a site replication"
        )
    as_of = self.snapshot_time.replace(microsecond=0)
    number = 1 + max(map(_sequence_number, complete_replicas(pool, vm)), default=0)
    name = f"{vm.config.name_label} {format_timestamp(as_of)}"
    return [
        set_state(self.ref, "working_snapshot", None),
        change_replica(self, copied=self.uuid, snapshot_time=as_of, number=number),
        ev.FieldSet(object_class="VM", ref=self.ref, field="name_label", value=name),
    ]


@call(command, role=Role.POOL_OPERATOR)
def retain_replica(
    context: Context, self: Vm, seconds: Annotated[int, RETENTION_EXTENSION_RANGE]
) -> list[ev.Event]:
    """vmpool extension: keep a complete replica for at least `seconds` from now.

    The call never shortens the replica's retention.
    """
    check_complete_replica(self)
    until = context.now.replace(microsecond=0) + timedelta(seconds=seconds)
    is_longer = until > _replica_state(self).kept_until
    return [change_replica(self, kept_until=until)] if is_longer else []


def check_complete_replica(vm: Vm) -> None:
    """Raise OperationNotAllowed unless the VM is a complete replica that is not being deleted."""
    if not (vm.is_a_snapshot and _replica_state(vm).copied):
        raise OperationNotAllowed(
            f"{vm.config.name_label} is not a complete replica of another pool's VM"
        )


def minimum_retention(pool: Pool, source: str) -> timedelta:
    """Return the minimum retention period for complete replicas from pool `source`.

    The setting on that pool's account takes precedence over the pool-wide setting.
    """
    config = pool.record.other_config
    for subject in pool.subjects.values():
        if subject.config.subject_identifier == source:
            config = {**config, **subject.config.other_config}
    return timedelta(hours=SITE_REPLICA_RETENTION.value_in(config))


def complete_replicas(pool: Pool, vm: Vm) -> list[Vm]:
    """Return the complete replicas (snapshots) of another pool's VM, the newest first."""
    snapshots = [pool.vms[VmRef(ref)] for ref in pool.linked_refs("VM.snapshots", vm.ref)]
    replicas = [each for each in snapshots if _replica_state(each).copied]
    return sorted(replicas, key=_sequence_number, reverse=True)


def _sequence_number(replica: Vm) -> int:
    return _replica_state(replica).number


def _replica_state(replica: Vm) -> HeldReplica:
    return replica.held_replica or NO_REPLICA


def decide_replica_retention(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that prune expired complete replicas, and alerts for full SRs.

    A replica's age is counted from its completion by this pool's clock, so another pool cannot make
    it appear older. Nothing is pruned while that clock is unreliable (`may_expire`). Each full SR
    gets at most one alert a day. If there are many VMs, each call examines a sample of them.
    """
    events: list[ev.Event] = []
    full_srs: dict[SrRef, OperationNotAllowed] = {}
    for vm in context.sample(vms_where(pool, _holds_replicas), RETENTION_VMS_MAX):
        if len(events) < RETENTION_EVENTS_MAX and may_expire(pool, context):
            prune = partial(_prune, pool, vm, context.now)
            events += contain_errors(pool, step_of_vm("replica retention", vm), prune)
        for vbd in disks_of(pool, vm):
            sr = vdi_in(pool, vbd).config.SR
            if sr not in full_srs and (error := replica_reserve_error(pool, sr)):
                full_srs[sr] = error
    return events + [
        alert for sr, why in full_srs.items() for alert in _refusal_alert(pool, sr, why, context)
    ]


def _holds_replicas(vm: Vm) -> bool:
    return bool(source_of(vm)) and not vm.is_a_snapshot


def _prune(pool: Pool, vm: Vm, now: datetime) -> list[ev.Event]:
    """Return the events that start deleting the VM's expired complete replicas."""
    return [
        event
        for replica in _expired_replicas(pool, vm, now)
        for event in _delete_replica(pool, replica)
    ]


def _expired_replicas(pool: Pool, vm: Vm, now: datetime) -> list[Vm]:
    """Return the VM's surplus replicas whose minimum retention period has passed.

    Without a retention policy, all replicas except the newest are surplus.
    """
    replication = vm.site_replication
    surplus = surplus_replicas(
        complete_replicas(pool, vm), replication.keep if replication else (1,), now=now
    )
    return [x for x in surplus if _replica_state(x).kept_until <= now]


def surplus_replicas(
    replicas: list[Vm], keep: tuple[int, ...], *, now: datetime | None = None
) -> list[Vm]:
    """Return the replicas that the retention policy `keep` does not retain.

    Args:
        replicas: complete replicas, the newest first.
        keep: the numbers of latest, daily, weekly and monthly replicas to retain. Omitted numbers
            are 0.
        now: if given, replicas that were dated by a wrong clock do not displace other replicas.
    """
    last, daily, weekly, monthly = (*keep, 0, 0, 0)[:4]
    if len(replicas) <= last:
        return []
    retention = Retention(last=last, daily=daily, weekly=weekly, monthly=monthly)
    retained = retention.retained_indexes([replica.snapshot_time for replica in replicas], now)
    return [replica for number, replica in enumerate(replicas) if number not in retained]


def _delete_replica(pool: Pool, replica: Vm) -> list[ev.Event]:
    """Return the events that unmark a complete replica, and start deleting it and its disks."""
    return [
        change_replica(replica, copied=""),
        delete_with_disks(pool, replica),
    ]


def _refusal_alert(
    pool: Pool, sr: SrRef, error: OperationNotAllowed, context: Context
) -> list[ev.Event]:
    """Return the alert that an SR accepts no more replicas, at most once a day.

    If the SR fills up again on the same day, the resolved alert is reactivated and not sent again.
    """
    uuid = pool.srs[sr].uuid
    previous = last_alert(pool, catalog.SITE_REPLICAS_REFUSED, uuid)
    if previous is not None and abs(context.now - previous.timestamp) >= ALERT_INTERVAL:
        previous = None
    if previous is not None and previous.is_active:
        return []
    body = (
        "New replicas of other pools' VMs are refused, and existing replicas are not deleted "
        f"early: {error.parameters[0]}"
    )
    identity = f"{context.command_id}/{sr}/no room"
    alert = new_alert_event(
        identity, catalog.SITE_REPLICAS_REFUSED, body, cls=MessageClass.SR, obj_uuid=uuid
    )
    return [with_changes(alert, message=previous.ref, uuid=previous.uuid) if previous else alert]


# --- Failover


@call(
    operation,
    operation=VmOperation.CLONE,
    role=Role.POOL_OPERATOR,
    result=created_vm,
    errors=("SR_FULL",),
)
def clone_replica(pool: Pool, context: Context, self: Vm, new_name: str) -> list[ev.Event]:
    """vmpool extension: clone a complete replica for a test failover, and return the clone.

    The clone belongs to the boot test whose ID is the UUID of the replicated VM.
    """
    check_complete_replica(self)
    if (vm := pool.vms.get(self.snapshot_of)) is None:
        raise OperationNotAllowed(f"the VM of the replica {self.config.name_label} was deleted")
    job = OwningJob(JobPurpose.BOOT_TEST, vm.uuid)
    return decide_clone(pool, context, self, new_name=new_name, job=job)


@call(command, role=Role.POOL_OPERATOR)
def promote_replica(pool: Pool, context: Context, self: Vm) -> list[ev.Event]:
    """vmpool extension: turn the replica of another pool's VM into a VM that can be started.

    From then on, this pool runs the VM. A snapshot is OPERATION_NOT_ALLOWED.
    """
    _check_not_snapshot(self)
    renewal = renew_generation_id(self, context.command_id) if source_of(self) else []
    return [*promotion_events(pool, self, context.now), *renewal]


def promotion_events(pool: Pool, vm: Vm, now: datetime) -> list[ev.Event]:
    """Return the events that unblock a replica of another pool's VM, and make it an ordinary VM."""
    blocked = {
        key: reason
        for key, reason in vm.config.blocked_operations.items()
        if key not in BLOCKED_OPERATIONS or decode_start_block(reason) is not StartBlock.REPLICA
    }
    unblock = ev.FieldSet(object_class="VM", ref=vm.ref, field="blocked_operations", value=blocked)
    unmark = [set_state(vm.ref, "held_replica", None), set_state(vm.ref, "resume_points", {})]
    return [
        # A VM that was reverted to a state from when this pool ran it is still blocked, but is no
        # longer marked as a replica.
        *([unblock] if blocked != vm.config.blocked_operations else []),
        *([*unmark, *need_backups_from_now(pool, vm, now)] if source_of(vm) else []),
    ]
