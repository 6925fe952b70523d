"""Events about the USB devices of VMs. The rules in events.py apply.

The USB devices of hosts are reported in `HostPropertiesChanged`.
"""

from msgspec import field

from pool_master.core.schema.event import Event
from shared.xenapi.refs import UsbGroupRef, VmRef, VusbRef


class VusbCreated(Event, frozen=True, kw_only=True):
    """The USB device of this group was added to the VM, effective from its next start."""

    vusb: VusbRef
    uuid: str
    vm: VmRef
    usb_group: UsbGroupRef
    other_config: dict[str, str] = field(default_factory=dict)


class VusbDestroyed(Event, frozen=True, kw_only=True):
    """The USB device was removed from the VM."""

    vusb: VusbRef


class VusbUnplugged(Event, frozen=True, kw_only=True):
    """The USB device was detached from the running guest. It is attached again at the next start."""

    vusb: VusbRef
