"""PUSB, USB_group and VUSB: USB devices of hosts, and who has them.

Rules: hosts tell which they have. Each is in a group of its own, by which a VM names it, so that one VM at most has it. One
that is unplugged is forgotten, unless a VM is to have it.
"""

from typing import Annotated

from msgspec import Struct

from pool_master.core.schema.datamodel import NO_ENTRIES, StringMap, constructor, runtime, rw
from shared.xenapi.refs import HostRef, PusbRef, UsbGroupRef, VmRef, VusbRef


class Pusb(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """PUSB: a USB device of a host."""

    ref: PusbRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    host: Annotated[HostRef, runtime("the machine that has the device")]
    USB_group: Annotated[UsbGroupRef, runtime("the group that it is in")]
    path: Annotated[str, runtime("port path of the device")]
    vendor_id: Annotated[str, runtime("vendor id of the device")]
    product_id: Annotated[str, runtime("product id of the device")]
    vendor_desc: Annotated[str, runtime("vendor description of the device")] = ""
    product_desc: Annotated[str, runtime("product description of the device")] = ""
    serial: Annotated[str, runtime("serial of the device")] = ""
    version: Annotated[str, runtime("version of USB that it speaks")] = ""
    description: Annotated[str, runtime("device description")] = ""
    speed: Annotated[float, runtime("Mbit/s")] = 0.0
    passthrough_enabled: Annotated[bool, runtime("whether VMs may have it")] = False
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


class UsbGroup(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """USB_group: what a VM names to get a USB device."""

    ref: UsbGroupRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    name_label: Annotated[str, rw("a human-readable name")] = ""
    name_description: Annotated[str, rw("a notes field")] = ""
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


class Vusb(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """VUSB: a USB device of a VM."""

    ref: VusbRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    VM: Annotated[VmRef, constructor("the VM that has it")]
    USB_group: Annotated[UsbGroupRef, constructor("the group of the device")]
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES
    currently_attached: Annotated[bool, runtime("whether the running guest has it")] = False
