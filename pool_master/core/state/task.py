"""The records of tasks, and of the operations on VMs and devices that hosts execute under them."""

from datetime import datetime
from typing import Annotated, Any, ClassVar, Final

from msgspec import Struct

from pool_master.core.schema.datamodel import NO_ENTRIES, StringMap, inert, runtime, rw
from pool_master.core.state import arguments as args
from pool_master.core.state.pci import PciClaim
from pool_master.core.state.subject import Actor, ActorKind, Grant
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import TaskStatus, VmOperation
from shared.xenapi.refs import (
    NULL_HOST,
    NULL_TASK,
    NULL_VDI,
    NULL_VM,
    HostRef,
    NetworkRef,
    TaskRef,
    VdiRef,
    VmRef,
)

NO_OWNER: Final = Actor(ActorKind.MASTER, "")
FINISHED_STATUSES: Final = frozenset({TaskStatus.SUCCESS, TaskStatus.FAILURE, TaskStatus.CANCELLED})


class Task(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """task: a long-running request. Tasks are stored in the event log like all other objects.

    Attributes:
        owner: the actor that created the task.
        command_id: the ID of the queued call, or of the `task.create` call.
        method: the method of the call that is queued under the task, if any, with its `parameters`
            and the caller's `grants`.
        vm: the VM on which the task's operation acts.
        call: the ID of a call that waits for the task to finish.
        taken_over: the term of the last leader that took over while the task was in flight. Its
            predecessor therefore does not respond to that call.
        is_transient: the task is a frequent step of the pool's own work, and is not kept after a
            success.
        progressed_at: when the progress was last recorded with `done_bytes`, or for a migration.
        progress_per_s: the moving average of the growth of `progress`.
    """

    ref: TaskRef
    owner: Actor = NO_OWNER
    command_id: str = ""
    method: str = ""
    parameters: tuple[Any, ...] = ()
    grants: tuple[Grant, ...] = ()
    vm: VmRef = NULL_VM
    call: str = ""
    taken_over: int = 0
    is_cancellable: bool = False
    is_transient: bool = False
    progressed_at: datetime = EPOCH
    done_bytes: int = 0
    progress_per_s: float = 0.0
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    name_label: Annotated[str, runtime("a human-readable name")] = ""
    name_description: Annotated[str, runtime("a notes field")] = ""
    created: Annotated[datetime, runtime("time task was created")] = EPOCH
    finished: Annotated[datetime, runtime("time task finished; 1970 if it has not finished")] = (
        EPOCH
    )
    status: Annotated[TaskStatus, runtime("current status of the task")] = TaskStatus.PENDING
    resident_on: Annotated[HostRef, runtime("the host on which the task is running")] = NULL_HOST
    progress: Annotated[float, runtime("the progress, from 0 to 1")] = 0.0
    remaining_bytes: Annotated[
        int, runtime("vmpool extension: the data that a live migration still has to send")
    ] = 0
    throttle_percent: Annotated[
        int, runtime("vmpool extension: by how much a live migration slows down the guest's CPUs")
    ] = 0
    bytes_per_second: Annotated[
        int, runtime("vmpool extension: the recent data rate of a long task; 0 if it is unknown")
    ] = 0
    remaining_seconds: Annotated[
        int, runtime("vmpool extension: the estimated time until the task ends; 0 if it is unknown")
    ] = 0
    type: Annotated[str, runtime("the type of the result")] = "<none/>"
    result: Annotated[str, runtime("the result, as an XML-RPC value")] = ""
    error_info: Annotated[
        tuple[str, ...], runtime("the error code and its parameters, if the task failed")
    ] = ()
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES
    subtask_of: Annotated[TaskRef, runtime("the parent task")] = NULL_TASK

    @property
    def is_finished(self) -> bool:
        """Whether the task has succeeded, failed or been cancelled."""
        return self.status in FINISHED_STATUSES

    @property
    def is_client_managed(self) -> bool:
        """Whether a client created the task with `task.create`, and no call is queued under it."""
        return bool(self.command_id) and not self.method


INERT_TASK_FIELDS: Final = (inert("backtrace", str, "()"),)


class Operation(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag=True):
    """An operation on a VM that is in flight.

    Attributes:
        host: the host that executes the current `step`.
        incarnation: the incarnation that the operation creates (start, reboot) or acts on.
        destination: the destination host of a migration.
        cancel_reason: the error with which the task fails if the pool itself cancels it.
        pci_claims: the PCI devices that the operation holds until it ends.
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
    pci_claims: tuple[PciClaim, ...] = ()

    @property
    def command_id(self) -> str:
        """The ID of the host command for the current step. It is the same under every leader."""
        return f"{self.task}/{self.step}"

    @property
    def is_for_load(self) -> bool:
        """Whether the operation is a migration that relieves an overloaded host."""
        return isinstance(self.arguments, args.Migration) and self.arguments.overload is not None


# The `object_class` of a `DeviceOperation` that sets the rate limits of all devices of a VM. Its
# `device` is the VM, and it appears in no `current_operations`.
DEVICE_LIMITS: Final = "limits"


class NicSettings(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The network and the MAC address that VIF.reconfigure gives a VIF."""

    network: NetworkRef
    MAC: str
    is_mac_generated: bool = False


class DeviceOperation(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag=True):
    """An operation on a device that is in flight, which `host` executes.

    Attributes:
        device: the reference of the object, of any class that `reconciler.kinds` supports.
        name: the device's identity on the host: a VIF's MAC address, or a VBD's device name.
        vdi: the medium to insert.
        replacement: the settings with which a VIF is plugged again, in step 1, after its unplug.
        is_new: the same request has created the device, so a failed plug destroys it.
        is_removal: a successful unplug destroys the device, and deletes `deleted_disk`.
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
    replacement: NicSettings | None = None
    step: int = 0
    is_new: bool = False
    is_removal: bool = False
    deleted_disk: VdiRef = NULL_VDI

    @property
    def command_id(self) -> str:
        """The ID of the current step's host command. It is the same under every leader."""
        return f"{self.task}/device/{self.step}" if self.step else f"{self.task}/device"
