"""USB passthrough: API methods of the VUSB and PUSB classes, and the unplug host action."""

from pool_master.core.devices.operations import (
    accept_device_operation,
    end_device_task,
    observed_domain,
)
from pool_master.core.log import events as ev
from pool_master.core.log import usb_events as uev
from pool_master.core.log.context import Context
from pool_master.core.rules.calls import call
from pool_master.core.rules.hardware.usb import (
    VUSBS_MAX,
    assert_vusbs_changeable,
    devices_in,
    unplug_error,
    usb_device_spec,
)
from pool_master.core.schema.datamodel import EMPTY_MAP, StringMap, command, operation
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import DeviceOperation
from pool_master.core.state.usb import Pusb, UsbGroup, Vusb
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.protocol.messages import CommandFailed, CommandSucceeded, DetachUsb, FailCommand
from shared.xenapi.enums import Role, VusbOperation
from shared.xenapi.errors import (
    OperationNotAllowed,
    TooManyVusbs,
    UsbAlreadyAttached,
    UsbGroupConflict,
    XenApiError,
)
from shared.xenapi.refs import VusbRef, derive, derive_ref


@call(command, of="PUSB", role=Role.POOL_ADMIN)
def scan(host: Host) -> list[ev.Event]:
    """Do nothing, because hosts report their USB devices automatically within a minute."""
    return []


@call(command, of="PUSB", role=Role.POOL_ADMIN, waits=True)
def set_passthrough_enabled(pool: Pool, self: Pusb, value: bool) -> list[ev.Event]:
    """Enable or disable passthrough of the device to VMs.

    Disabling it destroys the device's VUSB, which must not be attached. While a guest uses the
    device, the error is USB_ALREADY_ATTACHED.
    """
    removals: list[ev.Event] = []
    for ref in () if value else pool.linked_refs("USB_group.VUSBs", self.USB_group):
        vusb = pool.vusbs[VusbRef(ref)]
        if vusb.currently_attached:
            raise UsbAlreadyAttached(self.ref, vusb.VM)
        assert_vusbs_changeable(pool.vms[vusb.VM])
        removals.append(uev.VusbDestroyed(vusb=vusb.ref))
    setting = ev.FieldSet(
        object_class="PUSB", ref=self.ref, field="passthrough_enabled", value=value
    )
    return [setting, *removals]


def created_vusb(context: Context) -> VusbRef:
    """Return the reference of the VUSB that this command creates."""
    return VusbRef(derive_ref(context.command_id, "VUSB"))


@call(command, of="VUSB", role=Role.POOL_ADMIN, result=created_vusb, waits=True)
def create(
    pool: Pool,
    context: Context,
    VM: Vm,
    USB_group: UsbGroup,
    other_config: StringMap = EMPTY_MAP,
) -> list[ev.Event]:
    """Create a new VUSB, which passes the device of this USB group through to the VM.

    The VM gets the device at its next start, and then runs only on the device's host. A VM can have
    up to 6 devices (TOO_MANY_VUSBS), and a device can belong to only one VM (USB_GROUP_CONFLICT).
    The call fails with OPERATION_NOT_ALLOWED if high availability would restart the VM on another
    host.

    The VM can start and reboot only on a host where the device is plugged in and has
    `passthrough_enabled` (VM_REQUIRES_VUSB). It cannot be migrated, suspended, snapshotted or
    protected by high availability (VM_HAS_VUSBS). VM.snapshot accepts it with `ignore_vusbs`, and
    so do snapshot schedules and backups.
    """
    if created_vusb(context) in pool.vusbs:
        return []
    assert_vusbs_changeable(VM)
    if len(VM.VUSBs) >= VUSBS_MAX:
        raise TooManyVusbs(str(VUSBS_MAX))
    if pool.linked_refs("USB_group.VUSBs", USB_group.ref):
        raise UsbGroupConflict(USB_group.ref)
    if VM.config.ha_restart_priority == "restart":
        raise OperationNotAllowed(
            "a VM that is protected by high availability cannot have a USB device, because "
            "no other host has the device"
        )
    return [
        uev.VusbCreated(
            vusb=created_vusb(context),
            uuid=derive(context.command_id, "VUSB"),
            vm=VM.ref,
            usb_group=USB_group.ref,
            other_config=other_config,
        )
    ]


@call(command, of="VUSB", role=Role.POOL_ADMIN, waits=True)
def destroy(pool: Pool, self: Vusb) -> list[ev.Event]:
    """Destroy a VUSB. An attached VUSB must be unplugged first."""
    if self.currently_attached:
        raise OperationNotAllowed("the USB device is attached to the guest; unplug it first")
    assert_vusbs_changeable(pool.vms[self.VM])
    return [uev.VusbDestroyed(vusb=self.ref)]


@call(operation, of="VUSB", role=Role.POOL_ADMIN)
def unplug(pool: Pool, context: Context, self: Vusb) -> list[ev.Event]:
    """Detach the device from the running guest. It is attached again at the next start."""
    if error := unplug_error(pool, self):
        raise error
    vm, kind = pool.vms[self.VM], VusbOperation.UNPLUG
    return [
        accept_device_operation(
            vm, self.ref, kind, context, object_class="VUSB", name=self.USB_group
        )
    ]


@call(operation, of="VUSB", role=Role.POOL_ADMIN)
def uninstall_all(pool: Pool, context: Context, VM: Vm) -> list[ev.Event]:
    """vmpool extension: unplug and destroy all VUSBs of a VM.

    A running guest releases its devices one after the other, and they are then destroyed together.
    After a failure, the VM keeps all VUSBs, and gets the unplugged devices at its next start.
    """
    destructions = _destroy_all(VM)
    if not (attached := _attached_vusbs(pool, VM)):
        return [*destructions, ev.TaskSucceeded(task=context.task)]
    unplugs = [event for vusb in attached for event in unplug(pool, context, vusb)]
    return [with_changes(unplugs[0], is_removal=True)]  # The other unplugs are only checked.


def _attached_vusbs(pool: Pool, vm: Vm) -> list[Vusb]:
    return [pool.vusbs[ref] for ref in vm.VUSBs if pool.vusbs[ref].currently_attached]


def _destroy_all(vm: Vm) -> list[ev.Event]:
    if vm.VUSBs:
        assert_vusbs_changeable(vm)
    return [uev.VusbDestroyed(vusb=ref) for ref in vm.VUSBs]


def _continue_removal(pool: Pool, removal: DeviceOperation) -> list[ev.Event]:
    """Return the events that unplug the next device, or else destroy all, after one has been unplugged."""
    vm = pool.vms[removal.vm]
    for vusb in _attached_vusbs(pool, vm):
        if vusb.ref != removal.device:
            task, step = removal.task, removal.step + 1
            return [ev.OperationAdvanced(task=task, step=step, host=removal.host, device=vusb.ref)]
    try:
        return [ev.TaskSucceeded(task=removal.task), *_destroy_all(vm)]
    except XenApiError as error:
        return [ev.TaskFailed(task=removal.task, error_info=tuple(error.description))]


def vusb_action(pool: Pool, operation: DeviceOperation) -> DetachUsb | FailCommand:
    """Return the host action for VUSB.unplug, or a failing action if the device is missing."""
    vusb = pool.vusbs.get(VusbRef(operation.device))
    for pusb in () if vusb is None else devices_in(pool, vusb.USB_group):
        return DetachUsb(device=usb_device_spec(pusb))
    return FailCommand(reason="the USB device no longer exists")


def handle_vusb_result(
    pool: Pool,
    operation: DeviceOperation,
    result: CommandSucceeded | CommandFailed,
    _context: Context,
) -> list[ev.Event]:
    """Return the events for the host's result of an unplug, which end or advance its task.

    The VUSB is marked as unplugged only if the command succeeded and the VM still has the same
    incarnation.
    """
    is_done = (
        isinstance(result, CommandSucceeded)
        and observed_domain(pool, operation, result) is not None
    )
    unplugged = [uev.VusbUnplugged(vusb=VusbRef(operation.device))] if is_done else []
    if not operation.is_removal or isinstance(result, CommandFailed):
        return [*unplugged, end_device_task(pool, operation, result)]
    if is_done:
        return [*unplugged, *_continue_removal(pool, operation)]
    error = OperationNotAllowed("the guest has stopped or restarted meanwhile: repeat the removal")
    return [ev.TaskFailed(task=operation.task, error_info=tuple(error.description))]
