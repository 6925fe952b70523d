"""The pool's part of `vmpool vm convert`: temporary clones of a VM's disks, and their swap (I58).

A conversion changes several disks and the VM's device types, and its client can die at any time.
The client therefore writes only to temporary clones. One commit then gives the VM their images and
its new device types, unless its disks have changed since they were cloned. The pool deletes the
clones, which have the old images after a swap (rules/storage/conversion_clones.py).

See docs/design/storage.md#imports-from-other-hypervisors.
"""

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.access.managed_copies import assert_disk_writable
from pool_master.core.rules.calls import call
from pool_master.core.rules.hardware.virtual_hardware import hardware_value_error
from pool_master.core.rules.storage.conversion_clones import content_with_clone, unchanged_original
from pool_master.core.rules.storage.disks import disks_of, vbds_of_vdi, vdi_in
from pool_master.core.rules.storage.lineage import as_successor
from pool_master.core.schema.datamodel import command, operation
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageTask, Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.operations import accept_storage, choose_storage_host
from pool_master.core.storage.vdi import cloned_disk, created_vdi, guard_unused_vdi, guard_vdi
from shared.backup.managed_state import OwningJob
from shared.xenapi.enums import JobPurpose, PowerState, Role, VbdMode, VdiOperation
from shared.xenapi.errors import (
    OperationBlocked,
    OperationNotAllowed,
    OtherOperationInProgress,
    VmBadPowerState,
)
from shared.xenapi.refs import VdiRef
from shared.xenapi.start_blocks import decode_start_block


@call(operation, role=Role.VM_POWER_ADMIN, result=created_vdi, errors=("SR_FULL",), of="VDI")
def clone_for_conversion(pool: Pool, context: Context, vdi: Vdi) -> list[ev.Event]:
    """vmpool extension: create a temporary clone of a VM's disk, for VM.complete_conversion.

    Data can be imported into the clone. The pool deletes the clone when the disk is written to,
    resized, moved, detached, or cloned like this again.
    """
    assert_disk_writable(pool, context.actor, vdi, context.label)
    guard_unused_vdi(pool, vdi, VdiOperation.CLONE)
    _assert_not_shared(pool, vdi)
    job = OwningJob(JobPurpose.CONVERSION, vdi.uuid)
    clone = with_changes(
        as_successor(cloned_disk(pool, context, vdi), vdi), is_temporary=True, job=job
    )
    marked = sev.VdiMeasured(
        vdi=vdi.ref,
        virtual_size=vdi.config.virtual_size,
        physical_utilisation=vdi.physical_utilisation,
        content=content_with_clone(vdi, clone.uuid),
    )
    sr = vdi.config.SR
    host = choose_storage_host(pool, sr, context)
    accepted = accept_storage(
        context, StorageTask.CLONE, host=host, sr=sr, vdi=vdi.ref, new_disks=(clone,)
    )
    return [marked, accepted]


@call(command, role=Role.VM_POWER_ADMIN, waits=True)
def complete_conversion(
    pool: Pool, self: Vm, clones: tuple[VdiRef, ...], *, disk_type: str, nic_type: str
) -> list[ev.Event]:
    """vmpool extension: give a halted VM's disks the data of their clones, and set its device types.

    `clones` has the result of VDI.clone_for_conversion for each writable disk. The disks keep their
    UUIDs. `disk_type` and `nic_type` are stored in `platform`. Nothing changes if a disk has changed
    or was added since.
    """
    if self.power_state is not PowerState.HALTED:
        raise VmBadPowerState(self.ref, expected=(PowerState.HALTED,), actual=self.power_state)
    if self.current_operations:
        raise OtherOperationInProgress("VM", self.ref, self.current_operations)
    for reason in filter(decode_start_block, self.config.blocked_operations.values()):
        raise OperationBlocked(self.ref, reason)
    platform = {**self.config.platform, "disk_type": disk_type, "nic_type": nic_type}
    if error := hardware_value_error(with_changes(self.config, platform=platform)):
        raise error
    existing = (pool.vdis[ref] for ref in clones if ref in pool.vdis)
    by_original = {x.ref: clone for clone in existing if (x := unchanged_original(pool, clone))}
    disks = [vdi_in(pool, vbd) for vbd in disks_of(pool, self) if vbd.config.mode is VbdMode.RW]
    if len(disks) != len(clones) or by_original.keys() != {disk.ref for disk in disks}:
        raise OperationNotAllowed(
            f"{self.config.name_label} was not converted, because it has run, its disks have "
            "changed, or another conversion has begun: repeat the conversion"
        )
    events: list[ev.Event] = []
    for disk in disks:
        _assert_not_shared(pool, disk)
        clone = by_original[disk.ref]
        for each in (disk, clone):  # Both must be complete and idle.
            guard_vdi(pool, each, VdiOperation.CLONE)
        events.append(sev.VdisSwapped(vdi=disk.ref, other=clone.ref))
    return [*events, ev.FieldSet(object_class="VM", ref=self.ref, field="platform", value=platform)]


def _assert_not_shared(pool: Pool, vdi: Vdi) -> None:
    if len(vbds_of_vdi(pool, vdi.ref)) != 1 or vdi.is_a_snapshot:
        raise OperationNotAllowed(
            f"the disk {vdi.config.name_label} must belong to exactly one VM: detach it from the "
            "others until the conversion has ended"
        )
