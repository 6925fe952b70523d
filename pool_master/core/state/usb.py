"""The records for USB passthrough: PUSB, USB_group and VUSB.

Hosts report their USB devices. Each device is in its own group, through which a VM refers to it, so
at most one VM can use it. The record of an unplugged device is deleted unless the device is
assigned to a VM.
"""

from typing import Annotated

from msgspec import Struct

from pool_master.core.schema.datamodel import NO_ENTRIES, StringMap, constructor, runtime, rw
from shared.xenapi.refs import (
    HostRef,
    PusbRef,
    UsbGroupRef,
    VmRef,
    VusbRef,
)


class Pusb(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """PUSB: a USB device of a host."""

    ref: PusbRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    host: Annotated[HostRef, runtime("the host to which the device is connected")]
    USB_group: Annotated[UsbGroupRef, runtime("the USB group that contains the device")]
    path: Annotated[str, runtime("port path of the device")]
    vendor_id: Annotated[str, runtime("vendor id of the device")]
    product_id: Annotated[str, runtime("product id of the device")]
    vendor_desc: Annotated[str, runtime("vendor description of the device")] = ""
    product_desc: Annotated[str, runtime("product description of the device")] = ""
    serial: Annotated[str, runtime("serial of the device")] = ""
    version: Annotated[str, runtime("USB version of the device")] = ""
    description: Annotated[str, runtime("device description")] = ""
    speed: Annotated[float, runtime("speed of the device (Mbit/s)")] = 0.0
    passthrough_enabled: Annotated[
        bool, runtime("whether the device may be passed through to a VM")
    ] = False
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


class UsbGroup(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """USB_group: the object through which a VM refers to a USB device."""

    ref: UsbGroupRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    name_label: Annotated[str, rw("a human-readable name")] = ""
    name_description: Annotated[str, rw("a notes field")] = ""
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


class Vusb(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """VUSB: a USB device of a VM."""

    ref: VusbRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    VM: Annotated[VmRef, constructor("the VM to which the device is assigned")]
    USB_group: Annotated[UsbGroupRef, constructor("the group of the device")]
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES
    currently_attached: Annotated[
        bool, runtime("whether the device is attached to the running guest")
    ] = False
