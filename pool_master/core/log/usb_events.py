"""Events of USB devices of VMs, under the rules of events.py. Those of hosts are in HostDescribed."""

from msgspec import field

from pool_master.core.schema.event import Event
from shared.xenapi.refs import UsbGroupRef, VmRef, VusbRef


class VusbCreated(Event, frozen=True, kw_only=True):
    """The VM has the device of this group from its next start on."""

    vusb: VusbRef
    uuid: str
    vm: VmRef
    usb_group: UsbGroupRef
    other_config: dict[str, str] = field(default_factory=dict)


class VusbDestroyed(Event, frozen=True, kw_only=True):
    """The VM has the device no longer."""

    vusb: VusbRef


class VusbUnplugged(Event, frozen=True, kw_only=True):
    """The running guest has the device no longer; the next one gets it again."""

    vusb: VusbRef
