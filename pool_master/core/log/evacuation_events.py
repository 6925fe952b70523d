"""Events about evacuating hosts and ejecting machines. The rules in events.py apply.

The migrations of an evacuation are ordinary operations, which run as subtasks of its task.
"""

from pool_master.core.schema.event import Event
from pool_master.core.state.evacuation import EvacuationMethod, MovedDisks
from shared.xenapi.enums import HostOperation
from shared.xenapi.refs import NULL_HOST, HostRef, TaskRef, VmRef


class EvacuationAccepted(Event, frozen=True, kw_only=True):
    """The evacuation of a host was accepted.

    Attributes:
        batch_size: how many guests may leave concurrently.
        guests: the VMs that must leave the host.
        by: whether the guests are migrated, suspended or shut down.
        then: the reboot or shutdown that follows when the host is empty, if any.
        boot_id: the host's current boot ID. If it changes, `then` is no longer needed.
        network: the network for the migrations, or "" for the pool's migration network.
        moved_disks: the local disks that move to other hosts.
    """

    task: TaskRef
    task_uuid: str
    name_label: str
    host: HostRef
    batch_size: int
    guests: tuple[VmRef, ...] = ()
    by: EvacuationMethod = EvacuationMethod.MIGRATE
    then: HostOperation | None = None
    boot_id: str = ""
    network: str = ""
    moved_disks: MovedDisks = MovedDisks.NONE


class EvacuationCopyStarted(Event, frozen=True, kw_only=True):
    """The operation `subtask` moves a VM with its local disks, or a disk, for an evacuation.

    Attributes:
        ref: the VM or VDI.
    """

    task: TaskRef
    subtask: TaskRef
    ref: str
    destination: HostRef


class EvacuationForced(Event, frozen=True, kw_only=True):
    """The host's operating system is shutting down, so guests that cannot leave are shut down."""

    task: TaskRef
    host: HostRef


class FailbackEnded(Event, frozen=True, kw_only=True):
    """The failback of these evacuated VMs has ended: they have returned, or stay where they are."""

    host: HostRef
    vms: tuple[VmRef, ...]


class EjectionAccepted(Event, frozen=True, kw_only=True):
    """The permanent removal of a machine from the pool was accepted, with its host if it has one."""

    task: TaskRef
    task_uuid: str
    name_label: str
    machine: str
    name: str
    host: HostRef = NULL_HOST
    moved_disks: MovedDisks = MovedDisks.NONE
    guests: tuple[VmRef, ...] = ()
    confirmed: tuple[str, ...] | None = None
