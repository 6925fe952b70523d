"""API methods of the class `VDI`. A host that has the SR plugged executes the operations."""

from typing import Annotated, Final

from pool_master.core.ha.planner import ALIVE
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.access.managed_copies import (
    assert_disk_writable,
)
from pool_master.core.rules.allowed.storage_operations import online_resize_vbd, vdi_operation_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import sr_of
from pool_master.core.rules.managed_state import inherited_job, owning_job
from pool_master.core.rules.replica_queries import replica_release_events
from pool_master.core.rules.storage.disks import (
    LAYERS_MAX,
    is_suspended_and_idle,
    layers_of,
    users_of,
    vbds_of_vdi,
    writers_of,
)
from pool_master.core.rules.storage.lineage import in_lineage
from pool_master.core.rules.storage.sr_types import assert_holds_vm_disks, type_of
from pool_master.core.schema.datamodel import command, operation, record_of
from pool_master.core.schema.ranges import validate_number
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import (
    NewDisk,
    Sr,
    StorageOperationRecord,
    StorageTask,
    Vdi,
    VdiConfig,
)
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.disk_configs import storage_config
from pool_master.core.storage.isos import check_new_iso
from pool_master.core.storage.operations import (
    StorageSaga,
    accept_storage,
    choose_storage_host,
    record_sr_size,
    task_succeeded,
    validated_host,
)
from pool_master.core.storage.sr import guard_sr
from shared.backup.managed_state import OwningJob
from shared.limits.ranges import DISK_SIZE_RANGE
from shared.protocol.messages import HostAction
from shared.protocol.storage import ResizeDisk, StorageObservation
from shared.storage.sr_types import QCOW2
from shared.xenapi.enums import JobPurpose, OnBoot, PowerState, Role, StorageOperation, VdiOperation
from shared.xenapi.errors import (
    HostOffline,
    InvalidValue,
    SrFull,
    SrOperationNotSupported,
    ValueNotSupported,
    VdiInUse,
    VdiIsSharable,
    VdiOnBootModeIncompatibleWithOperation,
    VmBadPowerState,
)
from shared.xenapi.refs import NULL_VDI, SrRef, VdiRef, derive, derive_ref

SECTOR: Final = 512
# The capability of hosts whose hypervisor can enlarge the disks of running guests.
LIVE_RESIZE_CAPABILITY: Final = "live-resize"
# The sm_config key for the image format, as in xe.
FORMAT_KEY: Final = "type"


def created_vdi(context: Context, number: int = 0) -> VdiRef:
    """Return the reference of the VDI that this call creates; `number` is its index."""
    return VdiRef(derive_ref(context.command_id, f"VDI/{number}"))


def check_format(sr: Sr, config: VdiConfig) -> None:
    """Raise ValueNotSupported if the SR does not support the format that `config` requests."""
    formats = type_of(sr).formats
    wanted = config.sm_config.get(FORMAT_KEY, formats[0])
    if wanted not in formats:
        raise ValueNotSupported("sm_config:type", wanted, " or ".join(formats))


def new_disk(context: Context, config: VdiConfig, number: int = 0) -> NewDisk:
    """Return the plan for a new empty disk; `number` is its index among the call's disks."""
    uuid = derive(context.command_id, f"VDI/{number}")
    return NewDisk(vdi=created_vdi(context, number), uuid=uuid, config=config)


def copied_disk(context: Context, vdi: Vdi, sr: SrRef, number: int = 0) -> NewDisk:
    """Return the plan for a new disk in `sr` that is a full copy of `vdi`.

    `number` is its index among the disks that the call creates. The copy has the settings of `vdi`,
    except that the copy of a snapshot is writable.
    """
    # A disk that is created from a snapshot is writable.
    is_read_only = vdi.config.read_only and not vdi.is_a_snapshot
    config = with_changes(vdi.config, SR=sr, read_only=is_read_only)
    job = inherited_job(vdi.job, context.actor)
    return with_changes(new_disk(context, config, number), source=vdi.ref, job=job)


def cloned_disk(pool: Pool, context: Context, vdi: Vdi, number: int = 0) -> NewDisk:
    """Return the plan for a clone that shares a base image with `vdi`.

    The plan is a full copy if the disk is raw or its chain would become too long. `number` is the
    clone's index among the disks that the call creates. If `vdi` is unmodified since it got its
    base, the clone shares that existing base. Storage with linked disks needs no base.
    """
    planned = copied_disk(context, vdi, vdi.config.SR, number)
    if can_link(pool, vdi):
        return with_changes(planned, is_linked=True)
    if vdi.format != QCOW2:
        return planned
    if vdi.is_pristine and vdi.parent != NULL_VDI:
        return with_changes(planned, base_ref=vdi.parent)
    if len(layers_of(pool, vdi)) >= LAYERS_MAX:
        return planned
    return with_new_base(context, planned, vdi, number)


def can_link(pool: Pool, vdi: Vdi) -> bool:
    """Return whether the disk's storage snapshots and clones it, even while a guest has it open."""
    return type_of(pool.srs.get(vdi.config.SR)).has_linked_disks


def with_new_base(context: Context, planned: NewDisk, source: Vdi, number: int = 0) -> NewDisk:
    """Return the planned disk, changed so that it shares a new base image with its source.

    The source's current content becomes that base. `number` is the disk's index among the disks
    that the call creates.
    """
    purpose = f"base/{number}"
    base = VdiRef(derive_ref(context.command_id, purpose))
    overlay = in_lineage(derive(context.command_id, f"overlay/{number}"), source)
    uuid = derive(context.command_id, purpose)
    return with_changes(planned, base_ref=base, base=uuid, overlay=overlay)


def validate_disk_size(sr: Sr, size: int) -> int:
    """Validate a disk size in bytes, and return it rounded up to whole sectors.

    Raises:
        InvalidValue: the size is not positive.
        SrFull: the SR is thick-provisioned and smaller than the disk.
        XenApiError: the size is outside DISK_SIZE_RANGE.
    """
    if size < 1:
        raise InvalidValue("virtual_size", size)
    if type_of(sr).is_thick and 0 < sr.physical_size < size:
        raise SrFull(str(size), str(sr.physical_size))
    validate_number("virtual_size", size, DISK_SIZE_RANGE)
    return -(-size // SECTOR) * SECTOR


@call(operation, role=Role.VM_ADMIN, result=created_vdi)
def create(
    pool: Pool, context: Context, args: Annotated[VdiConfig, record_of("VDI")]
) -> list[ev.Event]:
    """Create an empty disk, and return its reference.

    In an ISO library, the VDI is the target of an upload. When the upload has finished, the file
    has the VDI's name with the suffix .iso. The call returns when the disk exists. The size is
    rounded up to a multiple of 512 bytes. Disks are thin-provisioned, so a disk may be larger than
    its SR. An alert is raised when the disks can outgrow their SR. LVM is not thin-provisioned, and
    fails with SR_FULL.
    """
    return _decide_create(pool, context, args, None)


@call(operation, role=Role.POOL_OPERATOR, result=created_vdi)
def create_for_job(
    pool: Pool,
    context: Context,
    args: Annotated[VdiConfig, record_of("VDI")],
    purpose: JobPurpose,
    job_id: str,
) -> list[ev.Event]:
    """vmpool extension: create an empty disk that belongs to a job, and return its reference.

    `job_id` is a UUID. The job's cleanup finds the disk by its `job` field.
    """
    return _decide_create(pool, context, args, owning_job(purpose, job_id))


def _decide_create(
    pool: Pool, context: Context, config: VdiConfig, job: OwningJob | None
) -> list[ev.Event]:
    sr = sr_of(pool, config.SR)
    check_format(sr, config)
    guard_sr(pool, sr, StorageOperation.VDI_CREATE)
    config = with_changes(config, virtual_size=validate_disk_size(sr, config.virtual_size))
    planned = with_changes(new_disk(context, config), job=job)
    if type_of(sr).has_isos:
        check_new_iso(pool, planned)
        planned = with_changes(planned, config=with_changes(config, read_only=True))
    host = choose_storage_host(pool, sr.ref, context, first=validated_host(pool, job))
    return [accept_storage(context, StorageTask.CREATE, host=host, sr=sr.ref, new_disks=(planned,))]


def guard_vdi(pool: Pool, vdi: Vdi, kind: VdiOperation) -> Vdi:
    """Return the disk, or raise a XenAPI error if the operation is not currently allowed."""
    if error := vdi_operation_error(pool, vdi, kind):
        raise error
    return vdi


def guard_unused_vdi(pool: Pool, vdi: Vdi, kind: VdiOperation) -> Vdi:
    """Return the disk, or raise a XenAPI error if it is in use or does not allow the operation.

    The error is VdiInUse if a guest has the disk open. For a copy, only a guest that writes to the
    disk counts. A suspended guest does not, because it cannot be resumed while the disk is read.
    """
    guard_vdi(pool, vdi, kind)
    if kind is VdiOperation.COPY:
        users = [vbd for vbd in writers_of(pool, vdi) if not is_suspended_and_idle(pool, vbd)]
    else:
        users = users_of(pool, vdi)
    if users:
        raise VdiInUse(vdi.ref, kind)
    return vdi


@call(operation, role=Role.VM_ADMIN)
def destroy(pool: Pool, context: Context, self: Vdi) -> list[ev.Event]:
    """Destroy a VDI and its content, unless its VM has deletion protection.

    The call is refused while a guest uses the disk.
    """
    guard_vdi(pool, self, VdiOperation.DESTROY)
    accepted = _accept_on_disk(pool, self, StorageTask.DESTROY, context)
    return [accepted, *replica_release_events(pool, self.ref)]


def _accept_on_disk(
    pool: Pool,
    vdi: Vdi,
    kind: StorageTask,
    context: Context,
    arguments: args.StorageArguments | None = None,
) -> sev.StorageOperationAccepted:
    """Return the event that starts an operation on a disk, on any host of its SR."""
    sr = vdi.config.SR
    host = choose_storage_host(pool, sr, context, first=validated_host(pool, vdi.job))
    return accept_storage(context, kind, host=host, sr=sr, vdi=vdi.ref, arguments=arguments)


@call(operation, role=Role.VM_ADMIN)
def resize(
    pool: Pool, context: Context, vdi: Vdi, size: Annotated[int, DISK_SIZE_RANGE]
) -> list[ev.Event]:
    """Enlarge a VDI. Shrinking is not supported.

    A qcow2 disk or a disk in Ceph can also be enlarged while one guest is using it. A suspended
    guest finds the new size when it next scans the disk. A running guest sees the new size
    immediately. A smaller size is INVALID_VALUE, and a read-only disk is VDI_READONLY.
    """
    guard_vdi(pool, vdi, VdiOperation.RESIZE)
    size = validate_disk_size(pool.srs[vdi.config.SR], size)
    if size < vdi.config.virtual_size:
        raise InvalidValue("size", size)
    if size == vdi.config.virtual_size:
        return []
    if (vbd := online_resize_vbd(pool, vdi)) is None or is_suspended_and_idle(pool, vbd):
        return [_accept_on_disk(pool, vdi, StorageTask.RESIZE, context, args.Resize(size=size))]
    vm = pool.vms[vbd.config.VM]
    host = pool.hosts.get(vm.resident_on)
    if (
        vm.power_state not in ALIVE
        or host is None
        or LIVE_RESIZE_CAPABILITY not in host.capabilities
    ):
        raise VdiInUse(vdi.ref, VdiOperation.RESIZE)
    if pool.is_host_offline(vm):
        raise HostOffline(host.ref)
    arguments = args.LiveResize(size=size, device_name=vbd.device, incarnation=vm.incarnation)
    return [
        accept_storage(
            context,
            StorageTask.RESIZE,
            host=vm.resident_on,
            sr=vdi.config.SR,
            vdi=vdi.ref,
            vm=vm.ref,
            arguments=arguments,
        )
    ]


@call(operation, role=Role.VM_ADMIN)
def resize_online(
    pool: Pool, context: Context, vdi: Vdi, size: Annotated[int, DISK_SIZE_RANGE]
) -> list[ev.Event]:
    """Enlarge a VDI like VDI.resize. Some clients call this method for a disk that is in use."""
    return resize(pool, context, vdi, size)


@call(operation, role=Role.VM_ADMIN)
def update(pool: Pool, context: Context, vdi: Vdi) -> list[ev.Event]:
    """Refresh the sizes and the `missing` flag of a VDI from its SR.

    The call scans the SR like SR.scan.
    """
    guard_vdi(pool, vdi, VdiOperation.UPDATE)
    return [_accept_on_disk(pool, vdi, StorageTask.SCAN, context)]


@call(command, role=Role.VM_ADMIN, waits=True)
def forget(pool: Pool, vdi: Vdi) -> list[ev.Event]:
    """Remove a VDI's record, but leave its data in the SR, where a scan finds it again.

    The disk must share no data with other disks.
    """
    guard_vdi(pool, vdi, VdiOperation.FORGET)
    return [sev.VdiForgotten(vdi=vdi.ref), *replica_release_events(pool, vdi.ref)]


@call(command, role=Role.VM_ADMIN)
def set_name_label(self: Vdi, value: str) -> list[ev.Event]:
    """Set the VDI's name."""
    return [_field_set(self, "name_label", value)]


@call(command, role=Role.VM_ADMIN)
def set_name_description(self: Vdi, value: str) -> list[ev.Event]:
    """Set the VDI's description."""
    return [_field_set(self, "name_description", value)]


@call(command, role=Role.VM_ADMIN)
def set_read_only(pool: Pool, context: Context, self: Vdi, value: bool) -> list[ev.Event]:
    """Set whether the VDI is read-only.

    Guests that already have it attached are not affected. ISOs are always read-only. Only a
    pool-operator can make a snapshot writable, and never one that backups or replicas are based on.
    """
    if not value:
        assert_holds_vm_disks(pool, self.config.SR)
        assert_disk_writable(pool, context.actor, self, context.label)
    return [_field_set(self, "read_only", value)]


@call(command, role=Role.VM_ADMIN)
def set_sharable(self: Vdi, value: bool) -> list[ev.Event]:
    """Set whether the VDI is sharable. Guests that already have it attached are not affected."""
    if value and self.on_boot is OnBoot.RESET:
        raise VdiOnBootModeIncompatibleWithOperation
    return [_field_set(self, "sharable", value)]


@call(command, role=Role.VM_ADMIN, waits=True)
def set_on_boot(pool: Pool, self: Vdi, value: OnBoot) -> list[ev.Event]:
    """Set what happens to the VDI when its VM boots.

    "reset" discards everything that the guest has written since its previous boot. This makes a
    disk non-persistent, for example for classrooms. A reboot from within the guest counts as a
    boot. Clones and copies of the disk are non-persistent too.

    The guest writes to a separate file beside the disk, so the SR must be file-based
    (SR_OPERATION_NOT_SUPPORTED) and the disk must not be `sharable` (VDI_IS_SHARABLE). The setting
    can change only while the disk's VMs are Halted (VM_BAD_POWER_STATE). While a guest writes to
    the disk, it cannot be snapshotted, copied or resized
    (VDI_ON_BOOT_MODE_INCOMPATIBLE_WITH_OPERATION).
    """
    for vbd in vbds_of_vdi(pool, self.ref):
        vm = pool.vms[vbd.config.VM]
        if vm.power_state is not PowerState.HALTED:
            expected = (PowerState.HALTED,)
            raise VmBadPowerState(vm.ref, expected=expected, actual=vm.power_state)
    guard_vdi(pool, self, VdiOperation.SET_ON_BOOT)
    if value is OnBoot.RESET:
        # The guest writes to a temporary overlay, which requires a file-based SR.
        if not type_of(pool.srs.get(self.config.SR)).has_files:
            raise SrOperationNotSupported(self.config.SR)
        if self.config.sharable:
            raise VdiIsSharable(self.ref)
    return [ev.FieldSet(object_class="VDI", ref=self.ref, field="on_boot", value=value)]


def _field_set(vdi: Vdi, name: str, value: str | bool) -> ev.FieldSet:
    return ev.FieldSet(object_class="VDI", ref=vdi.ref, field=name, value=value)


# --- resizing a disk


def _resize_action(pool: Pool, operation: StorageOperationRecord) -> HostAction | None:
    vdi, arguments = pool.vdis.get(operation.vdi), operation.arguments
    storage = storage_config(pool, operation.sr, operation.host)
    if vdi is None or storage is None:
        return None
    assert isinstance(arguments, args.Resize)
    resize = ResizeDisk(
        storage=storage, location=vdi.location, format=vdi.format, size=arguments.size
    )
    if not isinstance(arguments, args.LiveResize):
        return resize
    vm = pool.vms.get(operation.vm)
    return with_changes(
        resize,
        # If the VM was destroyed, name an unknown guest. The host refuses the command, which ends
        # the operation.
        vm_uuid=derive(operation.identity, "VM") if vm is None else vm.uuid,
        incarnation=arguments.incarnation,
        device=arguments.device_name,
    )


def finish_disk_change(
    pool: Pool, operation: StorageOperationRecord, observed: StorageObservation, _context: Context
) -> list[ev.Event]:
    """Return the events that record a disk's new size and content ID, and end the task.

    They also update the SR's size. The task succeeds even if the VDI is gone or the host reports no
    disk.
    """
    sizes, vdi = record_sr_size(pool, operation, observed), pool.vdis.get(operation.vdi)
    if vdi is None or not observed.disks:
        return [*sizes, task_succeeded(operation)]
    disk = observed.disks[0]
    measured = sev.VdiMeasured(
        vdi=vdi.ref,
        virtual_size=disk.virtual_size,
        physical_utilisation=disk.physical_utilisation,
        content=disk.content,
    )
    return [*sizes, measured, task_succeeded(operation)]


RESIZE: Final = StorageSaga(steps=(_resize_action,), on_success=finish_disk_change)
