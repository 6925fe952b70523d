"""Events about moves and copies of disks between hosts. The rules in events.py apply."""

from pool_master.core.schema.event import Event
from pool_master.core.state import arguments as args
from pool_master.core.state.move import MoveStep
from shared.xenapi.enums import PowerState, VmOperation
from shared.xenapi.refs import NULL_TASK, NULL_VM, HostRef, TaskRef, VdiRef, VmRef


class MoveAccepted(Event, frozen=True, kw_only=True):
    """A move or copy of disks between hosts was accepted. `Move` describes the fields."""

    task: TaskRef
    task_uuid: str
    name_label: str
    subtask_of: TaskRef = NULL_TASK
    identity: str
    kind: VmOperation
    vm: VmRef = NULL_VM
    power_state: PowerState = PowerState.HALTED
    host: HostRef
    steps: tuple[MoveStep, ...]
    copies: dict[VdiRef, VdiRef]
    clone: args.Clone | None = None
    returns: str
    network: str = ""
    ejects_media: bool = False


class MoveAdvanced(Event, frozen=True, kw_only=True):
    """The move has begun its step number `step`, counted from 1, which runs under `tasks`.

    A step without tasks has ended already, and has failed if it has `error_info`.
    """

    task: TaskRef
    step: int
    tasks: tuple[TaskRef, ...] = ()
    error_info: tuple[str, ...] = ()
