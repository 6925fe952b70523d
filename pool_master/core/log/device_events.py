"""The event that starts an operation on a device. The rules in events.py apply."""

from pool_master.core.schema.event import Event
from pool_master.core.state.task import NicSettings
from shared.xenapi.refs import NULL_VDI, HostRef, TaskRef, VdiRef, VmRef


class DeviceOperationAccepted(Event, frozen=True, kw_only=True):
    """An operation on a device, such as a VIF or VBD of a running VM, was accepted.

    `device` is the reference of the device. `name` identifies it on the host: the MAC address of a
    VIF, or the device name of a VBD. `vdi` is the medium to insert. `replacement` has the settings
    with which a VIF is plugged again after this unplug. With `is_new`, a failed plug destroys the
    device. With `is_removal`, a successful unplug destroys it, and deletes `deleted_disk`.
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
    replacement: NicSettings | None = None
    is_new: bool = False
    is_removal: bool = False
    deleted_disk: VdiRef = NULL_VDI
