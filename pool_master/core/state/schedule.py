"""The records of scheduled snapshots (XenAPI class VMSS), and of scheduled starts and stops."""

from datetime import datetime
from typing import Annotated, ClassVar, Final

from msgspec import Struct, field

from pool_master.core.schema.datamodel import constructor, runtime, rw
from shared.limits.ranges import RETAINED_SNAPSHOTS_RANGE
from shared.protocol.codec import EPOCH
from shared.schedules.time_zones import UTC_NAME
from shared.xenapi.enums import VmssFrequency, VmssType
from shared.xenapi.refs import NULL_HOST, NULL_TASK, HostRef, TaskRef, VdiRef, VmRef, VmssRef

VMSS_VMS_LINK: Final = "VMSS.VMs"


class VmssConfig(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The user's settings of a snapshot schedule."""

    type: Annotated[VmssType, constructor("snapshot: disks only; checkpoint: disks and memory")]
    frequency: Annotated[VmssFrequency, constructor("how often snapshots are taken")]
    name_label: Annotated[str, rw("a human-readable name")] = ""
    name_description: Annotated[str, rw("a notes field")] = ""
    enabled: Annotated[bool, rw("whether the schedule is active")] = True
    retained_snapshots: Annotated[
        int,
        constructor(
            "the number of this schedule's snapshots to retain for each VM",
            range=RETAINED_SNAPSHOTS_RANGE,
        ),
    ] = 7
    schedule: Annotated[
        dict[str, str],
        constructor(
            "the times, in the schedule's time zone: min; also hour if daily; also days if weekly"
        ),
    ] = field(default_factory=dict)
    time_zone: Annotated[
        str, runtime("vmpool extension: the IANA time zone of its schedule; initially the pool's")
    ] = UTC_NAME


class Vmss(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """VMSS: a snapshot schedule.

    `due` is the last scheduled time for which it ran, or the time at which its times were set.
    """

    ref: VmssRef
    config: VmssConfig
    due: datetime = EPOCH
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    last_run_time: Annotated[datetime, runtime("when the last run started")] = EPOCH


class SnapshotRunVm(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The progress of one VM in a snapshot run, which takes `snapshot` and then deletes old ones.

    `task` is the last operation that was started. `unused` are the remaining disks of a deleted
    snapshot.
    """

    vm: VmRef
    snapshot: VmRef
    task: TaskRef = NULL_TASK
    unused: tuple[VdiRef, ...] = ()


class SnapshotRun(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag=True):
    """A run of a snapshot schedule, with the state that a new leader needs to continue it.

    Attributes:
        advanced_at: when the run last finished with a VM, other than one that stayed busy.
        current_vm: the VM that is being processed, if any.
        done: the VMs that have been processed.
        error_info: the error of the first VM that failed.
    """

    host: ClassVar[HostRef] = NULL_HOST
    task: TaskRef
    vmss: VmssRef
    advanced_at: datetime
    current_vm: SnapshotRunVm | None = None
    done: tuple[VmRef, ...] = ()
    error_info: tuple[str, ...] = ()
    is_cancelling: bool = False


class PowerScheduleState(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The state of a VM's scheduled starts and stops (its settings `start_at` and `stop_at`).

    Attributes:
        due: the last scheduled time that the pool has acted on, or when it first saw the settings.
        is_starting: the start for that time is still pending.
        is_stopping: the stop for that time is still pending.
        task: the shutdown operation.
    """

    start_at: str = ""
    stop_at: str = ""
    due: datetime
    is_starting: bool = False
    is_stopping: bool = False
    task: TaskRef = NULL_TASK
