"""Who may change replicas and working snapshots, the copies that jobs manage (I51).

An incremental backup or replica contains only the differences from a snapshot. If that snapshot
changes, all later restore points are wrong, and no checksum shows it. A replica that a user has
changed fails over with the wrong data, or runs at both sites.

This module has the checks for writes, which reach the hosts without changing a record.
api/guards/managed_copies.py checks the changes of records.

Lower roles write to no snapshot of a disk, or they could rename one after a job's check. A snapshot
that loses a disk becomes an ordinary one in the same record.

See docs/design/backups.md#copies-and-networks.
"""

from typing import Final

from pool_master.core.rules.access.protected_settings import role_of_actor
from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.storage.disks import vbds_of_vdi
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import CopyingReplication
from pool_master.core.state.storage import Vdi
from pool_master.core.state.subject import Actor
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import Role, VbdType
from shared.xenapi.errors import OperationNotAllowed, PermissionDenied
from shared.xenapi.refs import VdiRef, VmRef

# The least role that may change a managed copy.
MANAGED_COPY_ROLE: Final = Role.POOL_OPERATOR


def assert_disk_writable(pool: Pool, actor: Actor, vdi: Vdi, method: str) -> None:
    """Check that the actor may write to a disk, or make it writable.

    Roles below MANAGED_COPY_ROLE cannot write to any snapshot of a disk. Otherwise they could
    rename a working snapshot, and write to its disk while a job still uses that as its base.

    Raises:
        PermissionDenied: the actor's role is too low.
        OperationNotAllowed: the disk is the base of incremental transfers, for any role.
    """
    copy, name = managed_copy_with_disk(pool, vdi.ref), vdi.config.name_label
    if not role_of_actor(actor).includes(MANAGED_COPY_ROLE):
        if copy is not None:
            raise refusal(pool, copy, method)
        if vdi.is_a_snapshot:
            raise PermissionDenied(
                method,
                f"{name} is a snapshot, so writing to it requires the role {MANAGED_COPY_ROLE}:"
                " clone the disk, and write to the clone",
            )
    if copy is not None and copy.is_a_snapshot and (copy.working_snapshot or copy.held_replica):
        raise OperationNotAllowed(
            f"{name} belongs to the snapshot {copy.config.name_label}, on which later backups or"
            " replicas are based: clone the disk, and write to the clone"
        )


def assert_vtpm_writable(pool: Pool, actor: Actor, vm: Vm) -> None:
    """Raise PermissionDenied if the VM is a site replica whose TPM the actor may not replace."""
    if is_site_replica(pool, vm) and not role_of_actor(actor).includes(MANAGED_COPY_ROLE):
        raise refusal(pool, vm, "VTPM.set_contents")


def is_site_replica(pool: Pool, vm: Vm) -> bool:
    """Return whether a VM is the replica of another pool's VM, or one of its complete replicas.

    After a failover, the complete replicas are snapshots of a VM of this pool, and do not count.
    """
    return vm.held_replica is not None and bool(source_of(pool.vms.get(vm.snapshot_of, vm)))


def is_managed_copy(pool: Pool, ref: VmRef) -> bool:
    """Return whether a VM exists, and is a replica or a snapshot that a job copies or has copied."""
    if (vm := pool.vms.get(ref)) is None:
        return False
    if not vm.is_a_snapshot:
        return is_site_replica(pool, vm)
    replication = pool.vms.get(vm.snapshot_of, vm).replication
    is_copied = isinstance(replication, CopyingReplication) and replication.snapshot == ref
    return bool(vm.working_snapshot or vm.held_replica or vm.replicates or is_copied)


def managed_copy_with_disk(pool: Pool, vdi: VdiRef) -> Vm | None:
    """Return the managed copy that has this disk, or None. CDs and added disks do not count."""
    for vbd in vbds_of_vdi(pool, vdi):
        is_own = vbd.config.type is VbdType.DISK and not vbd.is_added
        if is_own and is_managed_copy(pool, vbd.config.VM):
            return pool.vms[vbd.config.VM]
    return None


def refusal(pool: Pool, copy: Vm, method: str) -> PermissionDenied:
    """Return the error for a call that would change a managed copy."""
    kind = (
        "a replica of another pool's VM"
        if is_site_replica(pool, copy)
        else "a snapshot that backups or replication depend on"
    )
    return PermissionDenied(
        method,
        f"{copy.config.name_label} is {kind}, so changing it or using its disks requires the role"
        f" {MANAGED_COPY_ROLE}: work on a clone, or ask an administrator",
    )
