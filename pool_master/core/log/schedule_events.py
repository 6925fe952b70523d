"""Events of scheduled snapshots, starts and stops, under the rules of events.py."""

from datetime import datetime

from pool_master.core.schema.event import Event
from pool_master.core.state.schedule import PowerOrder, SnapshotTurn, VmssConfig
from shared.protocol.codec import EPOCH
from shared.xenapi.refs import NULL_HOST, HostRef, TaskRef, VmRef, VmssRef


class VmssCreated(Event, frozen=True, kw_only=True):
    """A snapshot schedule was created; its times count from now on."""

    vmss: VmssRef
    uuid: str
    config: VmssConfig


class VmssRescheduled(Event, frozen=True, kw_only=True):
    """The schedule has other times, or was enabled or disabled; times that have passed do not count."""

    vmss: VmssRef
    config: VmssConfig


class VmssDestroyed(Event, frozen=True, kw_only=True):
    """The schedule was destroyed; its snapshots stay."""

    vmss: VmssRef


class SnapshotRunAccepted(Event, frozen=True, kw_only=True):
    """A snapshot of each VM of the schedule is to be taken: for its time `due`, or because somebody has asked."""

    task: TaskRef
    task_uuid: str
    name_label: str
    vmss: VmssRef
    due: datetime = EPOCH
    host: HostRef = NULL_HOST


class SnapshotTurnAdvanced(Event, frozen=True, kw_only=True):
    """The turn of a VM in the run under this task has come so far."""

    task: TaskRef
    turn: SnapshotTurn


class SnapshotTurnEnded(Event, frozen=True, kw_only=True):
    """The VM has had its turn in the run under this task; with `error_info` that has failed."""

    task: TaskRef
    vm: VmRef
    error_info: tuple[str, ...] = ()


class ScheduledSnapshotTaken(Event, frozen=True, kw_only=True):
    """The snapshot is this schedule's, which deletes it when it is old."""

    snapshot: VmRef
    vmss: VmssRef


class PowerOrderAdvanced(Event, frozen=True, kw_only=True):
    """The scheduled starts and stops of the VM have come so far; None: it has none any more."""

    vm: VmRef
    order: PowerOrder | None = None
