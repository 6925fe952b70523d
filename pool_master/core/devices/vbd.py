"""API methods of the VBD class that change a VM's configured disks and drives.

The methods that change a running guest are in vbd_hotplug.py.
"""

from collections.abc import Collection
from typing import Annotated, Final

from pool_master.core.devices.boot_disks import enable_boot_flags
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.access.managed_copies import (
    MANAGED_COPY_ROLE,
    assert_disk_writable,
)
from pool_master.core.rules.access.protected_settings import role_of_actor
from pool_master.core.rules.allowed.vbd_operations import busy_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import vdi_of, vm_of
from pool_master.core.rules.managed_state import is_validation
from pool_master.core.rules.replica_queries import replica_release_events
from pool_master.core.rules.storage.deletion_protection import vbd_protection_error
from pool_master.core.rules.storage.disks import (
    DISKS_MAX,
    has_conflicting_user,
    has_no_disk,
    is_in_saved_guest,
    leftover_error,
    may_claim_disks,
    moves_locking,
    vbds_of_vdi,
    vbds_of_vm,
)
from pool_master.core.schema.datamodel import (
    STRING,
    command,
    query,
    record_of,
    set_of,
)
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vbd, VbdConfig, Vdi
from pool_master.core.state.validation import Validation
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.storage.disk_names import drive_letters
from shared.xenapi.enums import Role, VbdMode, VbdType, VdiOperation, VdiType, VmOperation
from shared.xenapi.errors import (
    DeviceAlreadyAttached,
    DeviceAlreadyExists,
    InvalidDevice,
    InvalidValue,
    OperationNotAllowed,
    OtherOperationInProgress,
    ValueNotSupported,
    VbdCdsMustBeReadonly,
    VdiIncompatibleType,
    VdiInUse,
    VdiReadonly,
)
from shared.xenapi.refs import NULL_VDI, VbdRef, VmRef, derive, derive_ref

AUTODETECT: Final = "autodetect"


def created_vbd(context: Context) -> VbdRef:
    """Return the reference of the VBD that this command creates."""
    return VbdRef(derive_ref(context.command_id, "VBD"))


@call(command, role=Role.VM_ADMIN, result=created_vbd, waits=True)
def create(
    pool: Pool, context: Context, args: Annotated[VbdConfig, record_of("VBD")]
) -> list[ev.Event]:
    """Create a new VBD instance, and return its handle.

    A running VM gets the device through VBD.plug, or at its next start. `userdevice` is
    `autodetect` (the lowest free number), a number from 0 to 254, or a name such as `xvda`. The
    errors are DEVICE_ALREADY_EXISTS and INVALID_DEVICE. A CD must be read-only
    (VBD_CDS_MUST_BE_READONLY). Only a CD drive can be empty. Floppy drives are VALUE_NOT_SUPPORTED.
    """
    config, ref = args, created_vbd(context)
    if ref in pool.vbds:
        return []
    vm = vm_of(pool, config.VM)
    guard_devices(vm)
    if vm.is_control_domain:
        raise OperationNotAllowed("disks cannot be attached to a control domain")
    config = with_changes(config, userdevice=choose_userdevice(pool, vm.ref, config.userdevice))
    if config.type is VbdType.FLOPPY:
        raise ValueNotSupported("type", config.type, "only Disk and CD")
    if config.type is VbdType.CD and config.mode is not VbdMode.RO:
        raise VbdCdsMustBeReadonly
    _validate_exclusion(config)
    if config.empty:
        if config.type is not VbdType.CD:
            raise InvalidValue("empty", "true")
        config = with_changes(config, VDI=NULL_VDI)
    else:
        vdi = vdi_of(pool, config.VDI)
        validate_disk(pool, config, vdi)
        if config.mode is VbdMode.RW:
            assert_disk_writable(pool, context.actor, vdi, context.label)
        is_mixed = config.type is VbdType.DISK and is_validation(vm.job) != is_validation(vdi.job)
        if is_mixed and pool.in_flight(Validation):
            # The test guest overwrites its disks, and the cleanup deletes the validation's disks.
            raise OperationNotAllowed("a validation cannot share disks with other VMs")
    uuid = derive(context.command_id, "VBD")
    created = sev.VbdCreated(vbd=ref, uuid=uuid, config=config, is_added=True)
    return [created, *enable_boot_flags(pool, old=None, new=config)]


def validate_disk(pool: Pool, config: VbdConfig, vdi: Vdi) -> None:
    """Raise a XenAPI error unless a VBD with this configuration may use the disk."""
    if not vdi.managed:
        raise OperationNotAllowed(
            "the VDI is a backing file of other disks, and cannot be attached"
        )
    if VdiOperation.DESTROY in vdi.current_operations.values():
        raise OperationNotAllowed("the disk is being deleted")
    if vdi.config.type is VdiType.CBT_METADATA:
        raise VdiIncompatibleType(vdi.ref, vdi.config.type)
    writes = config.mode is VbdMode.RW
    if writes and vdi.config.read_only:
        raise VdiReadonly(vdi.ref)
    if has_conflicting_user(pool, vdi, for_vm=config.VM, writes=writes):
        raise VdiInUse(vdi.ref, "attach")
    if error := leftover_error(vdi):
        raise error
    if any(vbd.config.VM == config.VM for vbd in vbds_of_vdi(pool, vdi.ref)):
        # The hypervisor cannot open one image for two devices of a guest.
        raise VdiInUse(vdi.ref, "attach")
    if any(move.kind is VmOperation.MIGRATE_SEND for move in moves_locking(pool, vdi)):
        # The move would take the disk to a host on which the VM may not be able to run.
        raise OtherOperationInProgress("VDI", vdi.ref, vdi.current_operations)


def guard_devices(vm: Vm) -> None:
    """Raise OtherOperationInProgress if the VM's VBDs cannot be changed at the moment.

    That is the case while the VM boots, while it migrates in the halted state, while VM.provision
    creates its disks, and during a revert of it or to it.
    """
    operations = vm.current_operations
    conflicting = {VmOperation.PROVISION, VmOperation.REVERT, VmOperation.REVERTING}
    if may_claim_disks(vm) or conflicting & {*operations.values()}:
        raise OtherOperationInProgress("VM", vm.ref, operations)


def allowed_devices(pool: Pool, vm: VmRef) -> tuple[str, ...]:
    """Return the free device numbers of a VM."""
    taken = {vbd.config.userdevice for vbd in vbds_of_vm(pool, vm)}
    return tuple(str(n) for n in range(DISKS_MAX) if str(n) not in taken)


_NUMBERS: Final = {drive_letters(number): str(number) for number in range(DISKS_MAX)}


def choose_userdevice(
    pool: Pool, vm: VmRef, requested: str, *, reserved: Collection[str] = ()
) -> str:
    """Return the device number for a new VBD of the VM.

    Args:
        requested: a device number or name, such as "0" or "xvda". An empty string or "autodetect"
            selects the lowest free number.
        reserved: additional device numbers to treat as taken.

    Raises:
        InvalidDevice: `requested` is invalid, or no number is free.
        DeviceAlreadyExists: the device number is taken.
    """
    free = [device for device in allowed_devices(pool, vm) if device not in reserved]
    if requested in {AUTODETECT, ""}:
        if not free:
            raise InvalidDevice(requested)
        return free[0]
    number = _parse_device_number(requested)
    if number not in free:
        raise DeviceAlreadyExists(requested)
    return number


def _parse_device_number(device: str) -> str:
    """Return the device number for "0", "xvda", "vda", "sda" or "hda", as xapi clients send.

    Raises:
        InvalidDevice: the name is malformed, or the number is not below DISKS_MAX.
    """
    for prefix in ("xvd", "vd", "sd", "hd"):
        if device.startswith(prefix) and (number := _NUMBERS.get(device.removeprefix(prefix))):
            return number
    is_number = device.isascii() and device.isdigit() and len(device) <= 3
    if not is_number or int(device) >= DISKS_MAX:
        raise InvalidDevice(device)
    return str(int(device))


@call(command, role=Role.VM_ADMIN, waits=True)
def destroy(pool: Pool, context: Context, self: Vbd) -> list[ev.Event]:
    """Destroy the specified VBD instance, but keep its disk.

    The device must not be attached to a running guest. A VM with deletion protection keeps its
    disks.
    """
    if error := vbd_protection_error(pool, self):
        raise error
    destroyed = sev.VbdDestroyed(vbd=_require_detached(pool, self, "destroy").ref)
    # For lower roles, a replica stays a managed copy, so that authorization.py refuses the call.
    may_release = role_of_actor(context.actor).includes(MANAGED_COPY_ROLE)
    if may_release and pool.vms[self.config.VM].is_a_snapshot:
        return [destroyed, *replica_release_events(pool, self.config.VDI)]
    return [destroyed, *enable_boot_flags(pool, old=self.config, new=None)]


def _require_detached(pool: Pool, vbd: Vbd, method: str) -> Vbd:
    """Return the VBD if it is idle and detached, or else raise the error for `method`."""
    guard_devices(pool.vms[vbd.config.VM])
    if error := busy_error(pool, vbd):
        raise error
    if vbd.currently_attached:
        if method == "destroy":
            raise OperationNotAllowed(
                "the drive is attached to the guest; unplug it, or shut down the VM"
            )
        raise DeviceAlreadyAttached(vbd.ref)
    if method in {"set_mode", "set_type"} and is_in_saved_guest(pool.vms[vbd.config.VM], vbd):
        # A revert would not clone the disk, although the saved guest writes to it.
        raise OperationNotAllowed(
            "the checkpoint's saved guest has this drive, so it cannot change"
        )
    return vbd


@call(command, role=Role.VM_ADMIN, waits=True)
def set_mode(pool: Pool, context: Context, self: Vbd, value: VbdMode) -> list[ev.Event]:
    """Set the mode, RO or RW. The device must be detached."""
    vbd = _require_detached(pool, self, "set_mode")
    if value is VbdMode.RW:
        if vbd.config.type is VbdType.CD:
            raise VbdCdsMustBeReadonly
        if not has_no_disk(vbd):
            vdi = pool.vdis[vbd.config.VDI]
            if vdi.config.read_only:
                raise VdiReadonly(vdi.ref)
            assert_disk_writable(pool, context.actor, vdi, context.label)
    return [_set(vbd, "mode", value.value)]


@call(command, role=Role.POOL_OPERATOR)
def set_exclude_from_backups(self: Vbd, value: bool) -> list[ev.Event]:
    """vmpool extension: exclude a disk from later backups of its VM, or include it again.

    For a CD, the call fails with VALUE_NOT_SUPPORTED. See
    docs/how-to/back-up-vms.md#exclude-a-disk.
    """
    _validate_exclusion(with_changes(self.config, exclude_from_backups=value))
    return [_set(self, "exclude_from_backups", value)]


def _validate_exclusion(config: VbdConfig) -> None:
    """Refuse an excluded CD drive. A vm-admin could use it to exclude any other disk."""
    if config.exclude_from_backups and config.type is not VbdType.DISK:
        reason = "a CD drive cannot be excluded from backups, which never contain CDs"
        raise ValueNotSupported("exclude_from_backups", "true", reason)


@call(command, role=Role.VM_ADMIN, waits=True)
def set_type(pool: Pool, self: Vbd, value: VbdType) -> list[ev.Event]:
    """Set the type, CD or Disk. The device must be detached."""
    vbd = _require_detached(pool, self, "set_type")
    if value is not VbdType.DISK and (error := vbd_protection_error(pool, vbd)):
        raise error
    if value is VbdType.FLOPPY:
        raise ValueNotSupported("type", value, "only Disk and CD")
    if value is VbdType.CD and vbd.config.mode is not VbdMode.RO:
        raise VbdCdsMustBeReadonly
    if value is VbdType.DISK and has_no_disk(vbd):
        raise InvalidValue("empty", "true")
    changed = with_changes(vbd.config, type=value)
    _validate_exclusion(changed)
    return [_set(vbd, "type", value.value), *enable_boot_flags(pool, old=vbd.config, new=changed)]


@call(command, role=Role.VM_ADMIN, waits=True)
def set_userdevice(pool: Pool, self: Vbd, value: str) -> list[ev.Event]:
    """Set the device number. The device must be detached. A bootable disk still boots first."""
    vbd = _require_detached(pool, self, "set_userdevice")
    if value == vbd.config.userdevice:
        return []
    changed = with_changes(vbd.config, userdevice=choose_userdevice(pool, vbd.config.VM, value))
    enabled = enable_boot_flags(pool, old=vbd.config, new=changed)
    return [_set(vbd, "userdevice", changed.userdevice), *enabled]


@call(command, role=Role.VM_ADMIN, waits=True)
def set_bootable(pool: Pool, self: Vbd, value: bool) -> list[ev.Event]:
    """Set whether the disk is tried before the others, from the VM's next start.

    The first bootable disk with a boot sector is tried first. If a VM from vmpool 0.3.0, or an
    HVM guest from XenServer, has the flag on a later disk, it had no effect there. It then counts
    only after this call, which sets `platform:boot-flags`.
    """
    guard_devices(pool.vms[self.config.VM])
    changed = with_changes(self.config, bootable=value)
    enabled = enable_boot_flags(pool, old=self.config, new=changed, is_explicit=True)
    return [_set(self, "bootable", value), *enabled]


def _set(vbd: Vbd, name: str, value: str | bool) -> ev.FieldSet:
    return ev.FieldSet(object_class="VBD", ref=vbd.ref, field=name, value=value)


@call(query, returns=set_of(STRING), of="VM")
def get_allowed_VBD_devices(pool: Pool, vm: Vm) -> tuple[str, ...]:
    """Returns a list of the allowed values that a VBD device field can take.

    These are the unused device numbers from "0" to "254".
    """
    return allowed_devices(pool, vm.ref)
