"""USB passthrough: which hosts have a VM's USB devices, and the operations allowed on a VUSB."""

from collections.abc import Iterator
from typing import Final

from pool_master.core.rules.device_operations import domain_error
from pool_master.core.state.pool import Pool
from pool_master.core.state.usb import Pusb, Vusb
from pool_master.core.state.vm import Vm
from shared.protocol.usb import UsbDevice
from shared.xenapi.enums import PowerState, VusbOperation
from shared.xenapi.errors import (
    DeviceAlreadyDetached,
    OtherOperationInProgress,
    VmBadPowerState,
    VmRequiresVusb,
    XenApiError,
)
from shared.xenapi.refs import HostRef, PusbRef, TaskRef, UsbGroupRef

# The maximum number of VUSBs per VM, as in XenServer.
VUSBS_MAX: Final = 6


def devices_in(pool: Pool, group: UsbGroupRef) -> Iterator[Pusb]:
    """Yield the PUSBs of a USB group."""
    return (pool.pusbs[PusbRef(ref)] for ref in pool.linked_refs("USB_group.PUSBs", group))


def usb_error(pool: Pool, vm: Vm, host: HostRef) -> XenApiError | None:
    """Return an error unless all the VM's USB devices are plugged into the host and enabled there."""
    present = [device.identity for device in pool.hosts[host].usb_devices]
    for ref in vm.VUSBs:
        group = pool.vusbs[ref].USB_group
        if not any(
            x.host == host and x.passthrough_enabled and usb_device_spec(x).identity in present
            for x in devices_in(pool, group)
        ):
            return VmRequiresVusb(vm.ref, group)
    return None


def assert_vusbs_changeable(vm: Vm) -> None:
    """Check that the VM is idle, and so cannot be starting with its current USB devices.

    Raises:
        OtherOperationInProgress: the VM has an operation in flight.
    """
    if vm.current_operations:
        raise OtherOperationInProgress("VM", vm.ref, vm.current_operations)


def usb_devices_of(pool: Pool, vm: Vm) -> tuple[UsbDevice, ...]:
    """Return the VM's USB devices in the form that is sent to its host."""
    return tuple(
        usb_device_spec(pusb)
        for ref in vm.VUSBs
        for pusb in devices_in(pool, pool.vusbs[ref].USB_group)
    )


def usb_device_spec(pusb: Pusb) -> UsbDevice:
    """Return the attributes by which a host identifies the USB device."""
    return UsbDevice(
        path=pusb.path,
        vendor_id=pusb.vendor_id,
        product_id=pusb.product_id,
        serial=pusb.serial,
    )


def unplug_error(pool: Pool, vusb: Vusb) -> XenApiError | None:
    """Return why the device cannot be unplugged from its guest now, or None if it can."""
    vm = pool.vms[vusb.VM]
    if current := current_vusb_operations(pool, vusb):
        return OtherOperationInProgress("VUSB", vusb.ref, current)
    if vm.power_state is not PowerState.RUNNING:
        return VmBadPowerState(vm.ref, expected=(PowerState.RUNNING,), actual=vm.power_state)
    if not vusb.currently_attached:
        return DeviceAlreadyDetached(vusb.ref)
    return domain_error(pool, vm)


def current_vusb_operations(pool: Pool, vusb: Vusb) -> dict[TaskRef, VusbOperation]:
    """Return the operations in progress on a VUSB, by task."""
    return {x.task: VusbOperation(x.operation) for x in pool.operations_on(vusb.ref)}


def allowed_vusb_operations(pool: Pool, vusb: Vusb) -> tuple[VusbOperation, ...]:
    """Return the operations allowed on a VUSB now."""
    return (VusbOperation.UNPLUG,) if unplug_error(pool, vusb) is None else ()
