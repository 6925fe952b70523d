"""Events about scheduled snapshots, starts and stops. The rules in events.py apply."""

from datetime import datetime

from pool_master.core.schema.event import Event
from pool_master.core.state.schedule import PowerScheduleState, SnapshotRunVm, VmssConfig
from shared.protocol.codec import EPOCH
from shared.xenapi.refs import NULL_HOST, HostRef, TaskRef, VmRef, VmssRef


class VmssCreated(Event, frozen=True, kw_only=True):
    """A snapshot schedule was created. Only times after this event trigger it."""

    vmss: VmssRef
    uuid: str
    config: VmssConfig


class VmssRescheduled(Event, frozen=True, kw_only=True):
    """The schedule's times changed, or it was enabled or disabled. Past times do not trigger it."""

    vmss: VmssRef
    config: VmssConfig


class VmssDestroyed(Event, frozen=True, kw_only=True):
    """The snapshot schedule was destroyed. Its snapshots are retained."""

    vmss: VmssRef


class SnapshotRunAccepted(Event, frozen=True, kw_only=True):
    """A run of a snapshot schedule was accepted, which snapshots each of the schedule's VMs.

    `due` is the scheduled time, or EPOCH for a run on demand.
    """

    task: TaskRef
    task_uuid: str
    name_label: str
    vmss: VmssRef
    due: datetime = EPOCH
    host: HostRef = NULL_HOST


class SnapshotRunVmAdvanced(Event, frozen=True, kw_only=True):
    """The snapshot run under `task` made progress with one VM, whose state is now `current_vm`."""

    task: TaskRef
    current_vm: SnapshotRunVm


class SnapshotRunVmFinished(Event, frozen=True, kw_only=True):
    """The snapshot run under `task` finished with this VM; it failed if `error_info` is set."""

    task: TaskRef
    vm: VmRef
    error_info: tuple[str, ...] = ()


class ScheduledSnapshotTaken(Event, frozen=True, kw_only=True):
    """The snapshot belongs to this schedule, whose retention will delete it."""

    snapshot: VmRef
    vmss: VmssRef


class PowerScheduleAdvanced(Event, frozen=True, kw_only=True):
    """The state of the VM's scheduled starts and stops changed; None if it no longer has any."""

    vm: VmRef
    order: PowerScheduleState | None = None
