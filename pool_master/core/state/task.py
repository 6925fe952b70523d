"""Tasks, and the operations on VMs and their devices that hosts carry out under them."""

from datetime import datetime
from typing import Annotated, Any, ClassVar, Final

from msgspec import Struct

from pool_master.core.schema.datamodel import NO_ENTRIES, StringMap, inert, runtime, rw
from pool_master.core.state import arguments as args
from pool_master.core.state.subject import Actor, ActorKind, Grant
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import TaskStatus, VmOperation
from shared.xenapi.refs import (
    NULL_HOST,
    NULL_TASK,
    NULL_VDI,
    NULL_VM,
    HostRef,
    TaskRef,
    VdiRef,
    VmRef,
)

NOBODY: Final = Actor(ActorKind.MASTER, "")
FINISHED: Final = frozenset({TaskStatus.SUCCESS, TaskStatus.FAILURE, TaskStatus.CANCELLED})


class Task(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """task: a long-running request of a client; stored in the log like everything else.

    `owner` caused it; `command_id`, `method`, `parameters` and `grants` are those of the queued call under it,
    if any; `vm` is the one that its operation is about. `call` is the id of a call that waits for its end.
    `taken_over` is the term of the last leader that took over while it was in flight, and whose
    predecessor therefore does not answer that call.
    """

    ref: TaskRef
    owner: Actor = NOBODY
    command_id: str = ""
    method: str = ""
    parameters: tuple[Any, ...] = ()
    grants: tuple[Grant, ...] = ()
    vm: VmRef = NULL_VM
    call: str = ""
    taken_over: int = 0
    is_cancellable: bool = False
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    name_label: Annotated[str, runtime("a human-readable name")] = ""
    name_description: Annotated[str, runtime("a notes field")] = ""
    created: Annotated[datetime, runtime("time task was created")] = EPOCH
    finished: Annotated[datetime, runtime("time task finished; 1970 while it has not")] = EPOCH
    status: Annotated[TaskStatus, runtime("current status of the task")] = TaskStatus.PENDING
    resident_on: Annotated[HostRef, runtime("the host on which the task is running")] = NULL_HOST
    progress: Annotated[float, runtime("0 to 1")] = 0.0
    type: Annotated[str, runtime("the type of the result")] = "<none/>"
    result: Annotated[str, runtime("the result, as an XML-RPC value")] = ""
    error_info: Annotated[tuple[str, ...], runtime("why it failed")] = ()
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES
    subtask_of: Annotated[TaskRef, runtime("the task this is a part of")] = NULL_TASK

    @property
    def is_finished(self) -> bool:
        """Whether it has ended."""
        return self.status in FINISHED

    @property
    def is_clients_own(self) -> bool:
        """Whether a client created it by task.create: no call is queued under it, and no host works on it."""
        return bool(self.command_id) and not self.method


INERT_TASK_FIELDS: Final = (inert("backtrace", str, "()"),)


class Operation(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag=True):
    """An accepted operation on a VM, from acceptance to its one end.

    `host` carries out the present `step`; `destination` is a migration's target; `incarnation` is the one that the operation
    creates (start, reboot) or acts on (all others).
    """

    object_class: ClassVar[str] = "VM"
    task: TaskRef
    kind: VmOperation
    vm: VmRef
    host: HostRef
    incarnation: int
    destination: HostRef = NULL_HOST
    arguments: args.VmArguments | None = None
    step: int = 0
    is_cancelling: bool = False
    cancel_reason: tuple[str, ...] = ()

    @property
    def command_id(self) -> str:
        """The id of the command for the present step; the same under every leader."""
        return f"{self.task}/{self.step}"


class DeviceOperation(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag=True):
    """An accepted operation on a device, from acceptance to its one end; `host` carries it out.

    `device` is an object of any class in `reconciler.kinds`. `name` identifies it on the host: the MAC of a VIF, the device
    name of a VBD. `vdi` is the medium to insert.
    """

    task: TaskRef
    object_class: str
    device: str
    name: str
    operation: str
    vm: VmRef
    host: HostRef
    incarnation: int
    vdi: VdiRef = NULL_VDI
    is_cancelling: bool = False

    @property
    def command_id(self) -> str:
        """The id of its command; the same under every leader."""
        return f"{self.task}/device"
