"""Applies events about the USB devices that hosts report and that VMs use."""

from collections.abc import Iterable

from pool_master.core.apply.applies import applies
from pool_master.core.log import usb_events as uev
from pool_master.core.log.events import RecordedEvent
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.usb import Pusb, UsbGroup, Vusb
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.protocol.usb import UsbDevice
from shared.xenapi.refs import (
    HostRef,
    PusbRef,
    UsbGroupRef,
    VusbRef,
    derive,
    derive_ref,
)


def sync_usb_devices(pool: Pool, host: HostRef, devices: Iterable[UsbDevice]) -> Touched:
    """Create and delete a host's PUSB and USB_group records to match its reported devices.

    Existing records are not updated. The records of an unplugged device are retained while the
    device is assigned to a VM.
    """
    touched: Touched = []
    present = {_identity(host, device): device for device in devices}
    refs = {PusbRef(derive_ref(identity, "PUSB")) for identity in present}
    for ref in pool.linked_refs("host.PUSBs", host):
        group = pool.pusbs[PusbRef(ref)].USB_group
        if ref not in refs and not pool.linked_refs("USB_group.VUSBs", group):
            touched += [*pool.drop("PUSB", ref), *pool.drop("USB_group", group)]
    for identity, device in present.items():
        if derive_ref(identity, "PUSB") not in pool.pusbs:
            touched += _add(pool, host, identity, device)
    return touched


def _identity(host: HostRef, device: UsbDevice) -> str:
    return "/".join((host, *device.identity))


def _add(pool: Pool, host: HostRef, identity: str, device: UsbDevice) -> Touched:
    name = " ".join(filter(None, (device.vendor, device.product)))
    name = name or f"{device.vendor_id}:{device.product_id}"
    group = UsbGroup(
        ref=UsbGroupRef(derive_ref(identity, "USB_group")),
        uuid=derive(identity, "USB_group"),
        name_label=name,
    )
    pusb = Pusb(
        ref=PusbRef(derive_ref(identity, "PUSB")),
        uuid=derive(identity, "PUSB"),
        host=host,
        USB_group=group.ref,
        path=device.path,
        vendor_id=device.vendor_id,
        product_id=device.product_id,
        vendor_desc=device.vendor,
        product_desc=device.product,
        serial=device.serial,
        version=device.version,
        description=name,
        speed=device.speed,
    )
    return [*pool.put(group), *pool.put(pusb)]


@applies
def _(pool: Pool, event: uev.VusbCreated, _recorded: RecordedEvent, vm: Vm) -> Touched:
    if event.usb_group not in pool.usb_groups:
        return []
    made = Vusb(
        ref=event.vusb,
        uuid=event.uuid,
        VM=event.vm,
        USB_group=event.usb_group,
        other_config=event.other_config,
    )
    return [*pool.put(made), *pool.put(with_changes(vm, VUSBs=(*vm.VUSBs, made.ref)))]


@applies
def _(pool: Pool, event: uev.VusbDestroyed, _recorded: RecordedEvent) -> Touched:
    return drop_vusb(pool, event.vusb)


@applies
def _(pool: Pool, event: uev.VusbUnplugged, _recorded: RecordedEvent, vusb: Vusb) -> Touched:
    return pool.put(with_changes(vusb, currently_attached=False))


def drop_vusb(pool: Pool, ref: VusbRef) -> Touched:
    """Delete a VUSB, and also its PUSB and USB_group if the device is no longer plugged in."""
    gone = pool.vusbs.get(ref)
    if gone is None:
        return []
    touched, vm = pool.drop("VUSB", ref), pool.vms.get(gone.VM)
    if vm is not None:
        touched += pool.put(with_changes(vm, VUSBs=tuple(x for x in vm.VUSBs if x != ref)))
    for pusb in pool.linked_refs("USB_group.PUSBs", gone.USB_group):
        host = pool.hosts[pool.pusbs[PusbRef(pusb)].host]
        touched += sync_usb_devices(pool, host.ref, host.usb_devices)
    return touched


def forget_usb_devices(pool: Pool, host: HostRef) -> Touched:
    """Delete all USB devices of a removed host, and the VUSBs that refer to them."""
    touched: Touched = []
    for pusb in pool.linked_refs("host.PUSBs", host):
        group = pool.pusbs[PusbRef(pusb)].USB_group
        for vusb in pool.linked_refs("USB_group.VUSBs", group):
            touched += drop_vusb(pool, VusbRef(vusb))
        touched += [*pool.drop("PUSB", pusb), *pool.drop("USB_group", group)]
    return touched


def attach_usb_devices(pool: Pool, vm: Vm, *, are_attached: bool) -> Touched:
    """Set `currently_attached` on all VUSBs of the VM."""
    return [
        touched
        for ref in vm.VUSBs
        for touched in pool.put(with_changes(pool.vusbs[ref], currently_attached=are_attached))
    ]
