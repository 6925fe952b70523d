"""API methods of VMSS, XenAPI's snapshot schedule, and VM.set_snapshot_schedule.

runs.py executes the schedules.
"""

from datetime import datetime, time
from typing import Annotated, Any, Final

from pool_master.core.log import events as ev
from pool_master.core.log import schedule_events as cev
from pool_master.core.log.context import Context
from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.alerts import ALERTS_BY_OBJECT
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import lookup_record
from pool_master.core.rules.managed_state import is_test_vm
from pool_master.core.rules.scheduling.dependency_graph import is_guest
from pool_master.core.schema.datamodel import STRING, command, operation, record_of
from pool_master.core.state.alert import AlertsDismissed
from pool_master.core.state.pool import Pool
from pool_master.core.state.schedule import VMSS_VMS_LINK, SnapshotRun, Vmss, VmssConfig
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.time_zones import validate_zone
from shared.protocol.codec import EPOCH
from shared.schedules.recurrence import DAYS, EVERY_DAY, Recurrence, parse_days
from shared.xenapi.enums import Role, VmssFrequency, VmssType
from shared.xenapi.errors import (
    InvalidValue,
    MapDuplicateKey,
    OperationNotAllowed,
    OtherOperationInProgress,
    ValueNotSupported,
    VmssHasVm,
)
from shared.xenapi.refs import NULL_VMSS, TaskRef, VmRef, VmssRef, derive, derive_ref, is_null

# The keys of `schedule` that each frequency uses, with their defaults.
SCHEDULE_DEFAULTS: Final = {
    VmssFrequency.HOURLY: {"min": "0"},
    VmssFrequency.DAILY: {"hour": "0", "min": "0"},
    VmssFrequency.WEEKLY: {"hour": "0", "min": "0", "days": DAYS[0]},
}
_NUMBERS: Final = {"hour": [*map(str, range(24))], "min": [*map(str, range(60))]}


def recurrence_of(config: VmssConfig) -> Recurrence:
    """Return the recurrence rule of a snapshot schedule."""
    values = {
        key: config.schedule.get(key, default)
        for key, default in SCHEDULE_DEFAULTS[config.frequency].items()
    }
    return Recurrence(
        time(int(values.get("hour", 0)), int(values["min"])),
        every_hours=1 if config.frequency is VmssFrequency.HOURLY else 24,
        days=parse_days(values["days"]) if "days" in values else EVERY_DAY,
        time_zone=config.time_zone,
    )


def created_vmss(context: Context) -> VmssRef:
    """Return the reference of the schedule that this command creates."""
    return VmssRef(derive_ref(context.command_id, "VMSS"))


@call(command, role=Role.POOL_OPERATOR, result=created_vmss)
def create(
    pool: Pool, context: Context, args: Annotated[VmssConfig, record_of("VMSS")]
) -> list[ev.Event]:
    """Create a new VMSS instance, and return its handle.

    Add VMs to it with VM.set_snapshot_schedule.
    """
    if created_vmss(context) in pool.snapshot_schedules:
        return []
    _check_type(args.type)
    schedule = SCHEDULE_DEFAULTS[args.frequency] | _normalize_schedule(args.schedule)
    config = with_changes(args, schedule=schedule, time_zone=pool.record.time_zone)
    uuid = derive(context.command_id, "VMSS")
    return [cev.VmssCreated(vmss=created_vmss(context), uuid=uuid, config=config)]


@call(command, role=Role.POOL_OPERATOR)
def destroy(pool: Pool, self: Vmss, *, release_VMs: bool = False) -> list[ev.Event]:
    """Destroy the specified VMSS instance and its alerts, but keep its snapshots.

    The schedule must have no VMs, unless `release_VMs`, a vmpool extension, is set. A schedule that
    still has VMs is VMSS_HAS_VM.
    """
    vms = [pool.vms[VmRef(ref)] for ref in pool.linked_refs(VMSS_VMS_LINK, self.ref)]
    if vms and not release_VMs:
        raise VmssHasVm()
    alerts = tuple(ALERTS_BY_OBJECT.refs(pool, self.uuid))
    return [
        *(event for vm in vms for event in set_snapshot_schedule(pool, vm, NULL_VMSS)),
        *([AlertsDismissed(messages=alerts)] if alerts else []),
        cev.VmssDestroyed(vmss=self.ref),
    ]


@call(operation, name="snapshot_now", role=Role.POOL_OPERATOR, returns=STRING)
def snapshot_now(pool: Pool, context: Context, vmss: Vmss) -> list[ev.Event]:
    """Run the schedule now, even if it is disabled: snapshot each VM, and delete old snapshots.

    If this fails for a VM, the other VMs are still processed, and the call fails with the first
    error. The result is an empty string. The call waits for a run that is already in progress. Each
    run has a task. A cancelled run ends after the current VM.
    """
    if running := active_run_tasks(pool, vmss):
        raise OtherOperationInProgress("VMSS", vmss.ref, dict.fromkeys(running, "snapshot_now"))
    return [accept_run(vmss, context)]


def active_run_tasks(pool: Pool, vmss: Vmss) -> list[TaskRef]:
    """Return the task of the schedule's run in progress, or an empty list."""
    return [task for task, run in pool.in_flight(SnapshotRun).items() if run.vmss == vmss.ref]


def accept_run(vmss: Vmss, context: Context, due: datetime = EPOCH) -> cev.SnapshotRunAccepted:
    """Return the event that starts a run. `due` is its scheduled time, or EPOCH if manual."""
    return cev.SnapshotRunAccepted(
        task=context.task,
        task_uuid=context.task_uuid,
        name_label=context.label,
        vmss=vmss.ref,
        due=due,
    )


@call(command, role=Role.POOL_OPERATOR)
def set_enabled(self: Vmss, value: bool) -> list[ev.Event]:
    """Set the enabled field of the given VMSS. Runs missed while disabled are not repeated."""
    return _reschedule(self, enabled=value)


@call(command, role=Role.POOL_OPERATOR)
def set_frequency(self: Vmss, value: VmssFrequency) -> list[ev.Event]:
    """Set the frequency. `schedule` gets the keys that the frequency uses, and loses others."""
    schedule = {
        key: self.config.schedule.get(key, default)
        for key, default in SCHEDULE_DEFAULTS[value].items()
    }
    return _reschedule(self, frequency=value, schedule=schedule)


@call(command, role=Role.POOL_OPERATOR)
def set_schedule(self: Vmss, value: dict[str, str]) -> list[ev.Event]:
    """Set when snapshots are taken, in the schedule's time_zone.

    `min` is 0 to 59, `hour` is 0 to 23, and `days` is a list such as Monday,Friday.
    """
    return _reschedule(self, schedule=_normalize_schedule(value))


@call(command, role=Role.POOL_OPERATOR)
def set_time_zone(self: Vmss, value: str) -> list[ev.Event]:
    """vmpool extension: set the schedule's time zone, such as Europe/Berlin.

    The schedule keeps its hour and minute.
    """
    validate_zone(value)
    return _reschedule(self, time_zone=value)


@call(command, role=Role.POOL_OPERATOR)
def add_to_schedule(self: Vmss, key: str, value: str) -> list[ev.Event]:
    """Add the given key-value pair to the schedule."""
    added = _normalize_schedule({key: value})
    if key in self.config.schedule:
        raise MapDuplicateKey("VMSS", "schedule", self.ref, key)
    return _reschedule(self, schedule=self.config.schedule | added)


@call(command, role=Role.POOL_OPERATOR)
def remove_from_schedule(self: Vmss, key: str) -> list[ev.Event]:
    """Remove the given key from the schedule. Its default, 0 or Monday, then applies."""
    remaining = {name: value for name, value in self.config.schedule.items() if name != key}
    return _reschedule(self, schedule=remaining)


@call(command, role=Role.POOL_OPERATOR)
def set_retained_snapshots(self: Vmss, value: int) -> list[ev.Event]:
    """Set how many of the schedule's snapshots are retained for each VM, from 1 to 10.

    Surplus snapshots of a VM are deleted after its next snapshot.
    """
    return [_set(self, "retained_snapshots", value)]


@call(command, role=Role.POOL_OPERATOR)
def set_type(self: Vmss, value: VmssType) -> list[ev.Event]:
    """Set the type of the schedule's snapshots. A halted VM always gets a plain snapshot."""
    _check_type(value)
    return [_set(self, "type", value)]


@call(command, role=Role.POOL_OPERATOR, of="VM")
def set_snapshot_schedule(pool: Pool, self: Vm, value: VmssRef) -> list[ev.Event]:
    """Set the schedule that takes snapshots of this VM, or null for none.

    The snapshots of the previous schedule are kept. Templates, snapshots and replicas cannot have a
    schedule (OPERATION_NOT_ALLOWED).
    """
    ref = NULL_VMSS if is_null(value) else lookup_record(pool.snapshot_schedules, "VMSS", value).ref
    if ref != NULL_VMSS and not is_schedulable(self):
        raise OperationNotAllowed(
            "templates, snapshots, replicas, test VMs and control domains cannot have a snapshot "
            "schedule"
        )
    if ref == self.snapshot_schedule:
        return []
    return [ev.FieldSet(object_class="VM", ref=self.ref, field="snapshot_schedule", value=ref)]


def is_schedulable(vm: Vm) -> bool:
    """Return whether schedules apply to the VM: it can run, and is no test VM or site replica (I28)."""
    return is_guest(vm) and not source_of(vm) and not is_test_vm(vm)


def _normalize_schedule(schedule: dict[str, str]) -> dict[str, str]:
    """Validate a `schedule` map, and return it in XenServer's notation.

    Raises:
        InvalidValue: a key is unknown, or a value is invalid.
    """
    normalized = {}
    for key, text in schedule.items():
        if key == "days":
            try:
                normalized[key] = ",".join(DAYS[day] for day in parse_days(text))
            except ValueError:
                raise InvalidValue("schedule:days", text) from None
        elif text and (number := text.lstrip("0") or "0") in _NUMBERS.get(key, ()):
            normalized[key] = number
        else:
            raise InvalidValue(f"schedule:{key}", text)
    return normalized


def _check_type(value: VmssType) -> None:
    if value is VmssType.SNAPSHOT_WITH_QUIESCE:
        raise ValueNotSupported("type", value, "VM.snapshot_with_quiesce is not supported")


def _reschedule(vmss: Vmss, **values: Any) -> list[ev.Event]:
    """Return the event that changes these settings of the schedule, if any of them differs."""
    config = with_changes(vmss.config, **values)
    return [] if config == vmss.config else [cev.VmssRescheduled(vmss=vmss.ref, config=config)]


def _set(vmss: Vmss, field: str, value: object) -> ev.FieldSet:
    return ev.FieldSet(object_class="VMSS", ref=vmss.ref, field=field, value=value)
