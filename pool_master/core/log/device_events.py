"""The event that begins an operation on a device, under the rules of events.py."""

from pool_master.core.schema.event import Event
from shared.xenapi.refs import NULL_VDI, HostRef, TaskRef, VdiRef, VmRef


class DeviceOperationAccepted(Event, frozen=True, kw_only=True):
    """An operation on a device of a running VM was accepted, and will be carried to its end.

    `name` identifies the device on the host: the MAC of a VIF, the device name of a VBD. `vdi` is the medium to insert.
    """

    task: TaskRef
    task_uuid: str
    name_label: str
    object_class: str
    device: str
    name: str
    operation: str
    vm: VmRef
    host: HostRef
    incarnation: int
    vdi: VdiRef = NULL_VDI
