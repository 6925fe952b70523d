"""What the pool does for VMs at set times, and how far that is: snapshots (XenAPI's class VMSS), starts and stops."""

from datetime import datetime
from typing import Annotated, ClassVar, Final

from msgspec import Struct, field

from pool_master.core.schema.datamodel import constructor, runtime, rw
from shared.protocol.codec import EPOCH
from shared.protocol.ranges import RETAINED_SNAPSHOTS_RANGE
from shared.protocol.time_zones import UTC_NAME
from shared.xenapi.enums import VmssFrequency, VmssType
from shared.xenapi.refs import NULL_HOST, NULL_TASK, HostRef, TaskRef, VdiRef, VmRef, VmssRef

SCHEDULED: Final = "VMSS.VMs"


class VmssConfig(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The user's settings of a snapshot schedule."""

    type: Annotated[VmssType, constructor("snapshot: of disks; checkpoint: with the memory")]
    frequency: Annotated[VmssFrequency, constructor("how often snapshots are taken")]
    name_label: Annotated[str, rw("a human-readable name")] = ""
    name_description: Annotated[str, rw("a notes field")] = ""
    enabled: Annotated[bool, rw("whether snapshots are taken at its times")] = True
    retained_snapshots: Annotated[
        int, constructor("how many of its snapshots each VM keeps", range=RETAINED_SNAPSHOTS_RANGE)
    ] = 7
    schedule: Annotated[
        dict[str, str],
        constructor("when, in its time zone: min; daily also hour; weekly also days"),
    ] = field(default_factory=dict)
    time_zone: Annotated[
        str, runtime("vmpool's own: the IANA time zone of its schedule; initially the pool's")
    ] = UTC_NAME


class Vmss(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A snapshot schedule; `due` is the last of its times for which it was run, or when these were set."""

    ref: VmssRef
    config: VmssConfig
    due: datetime = EPOCH
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    last_run_time: Annotated[datetime, runtime("when it was last begun")] = EPOCH


class SnapshotTurn(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The turn of one VM in a run: `snapshot` is taken, then old ones are deleted.

    `task` is the operation that was begun last; `unused` are the disks of a deleted snapshot that are still there.
    """

    vm: VmRef
    snapshot: VmRef
    task: TaskRef = NULL_TASK
    unused: tuple[VdiRef, ...] = ()


class SnapshotRun(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag=True):
    """One run of a schedule, from its acceptance to its one end, with all that a new leader needs to go on.

    `done` are the VMs that have had their turn, the last at `advanced_at`; `error_info` is of the first that has failed.
    """

    host: ClassVar[HostRef] = NULL_HOST
    task: TaskRef
    vmss: VmssRef
    advanced_at: datetime
    turn: SnapshotTurn | None = None
    done: tuple[VmRef, ...] = ()
    error_info: tuple[str, ...] = ()
    is_cancelling: bool = False


class PowerOrder(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """What the pool has done about a VM's settings `start_at` and `stop_at`.

    `due` is the last of their times that it has taken up, or when it first saw them. That is still to be done while it
    `is_starting` or `is_stopping`; `task` is the shutdown.
    """

    start_at: str = ""
    stop_at: str = ""
    due: datetime
    is_starting: bool = False
    is_stopping: bool = False
    task: TaskRef = NULL_TASK
