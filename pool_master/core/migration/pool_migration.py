"""VM.pool_migrate: live migration of a running VM to another host of the pool.

Disks on local storage move with the VM only if the destination has their latest replicas, so that
only the changes are sent. Whole disks are sent only if the client requests that with
VM.migrate_send. hand_over.py implements the hand-over.
"""

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.migration.acceptance import (
    accept_migration,
    check_destination,
    guard_migration_failover_plan,
    is_forced,
)
from pool_master.core.migration.disk_migration import (
    HOST,
    Relocation,
    accept_migrate_send,
    common_base_images,
)
from pool_master.core.rules.allowed.vm_operations import operation_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.replica_queries import is_replication_busy
from pool_master.core.rules.storage.disks import can_access_sr, disks_of, merge_error, vdi_in
from pool_master.core.schema.datamodel import EMPTY_MAP, operation
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import ConfiguredReplication
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import Role, VmOperation
from shared.xenapi.errors import OperationNotAllowed, OtherOperationInProgress
from shared.xenapi.refs import HostRef


@call(
    operation,
    operation=VmOperation.POOL_MIGRATE,
    role=Role.VM_POWER_ADMIN,
    errors=("VM_MIGRATE_FAILED", "HOST_CANNOT_ATTACH_NETWORK"),
)
def pool_migrate(
    pool: Pool, context: Context, vm: Vm, host: Host, options: dict[str, str] = EMPTY_MAP
) -> list[ev.Event]:
    """Migrate a Running VM to another host.

    The options are `force` ("true" skips the check of the CPU vendor and ignores
    platform:nomigrate), `live` (always in effect), `compress`, and `network` (the reference or UUID
    of a network to use instead of the pool's migration network).

    If the host has no access to the VM's disks, the VM can migrate only if it is replicated to that
    host. Only the data written since the last replica is then sent.

    XenAPI reference 6.6: memory is reserved on both hosts until the migration ends. If the VM is
    already on the host, it stays there, even if it was only evacuated there for another host's
    maintenance.
    """
    force = is_forced(options)
    if error := operation_error(
        vm,
        VmOperation.POOL_MIGRATE,
        is_host_offline=pool.is_host_offline(vm),
        cannot_migrate=pool.cannot_migrate(vm),
        is_forced=force,
    ):
        raise error
    if vm.resident_on == host.ref:
        # Nothing moves, but the pool must record that the user wants the VM on this host.
        accepted = accept_migration(pool, vm, host.ref, context, options=options)
        return [accepted, ev.TaskSucceeded(task=context.task)]
    if migration := _migrate_to_replica_host(pool, context, vm, host.ref, options):
        return migration
    check_destination(pool, vm, host.ref, options=options)
    guard_migration_failover_plan(pool, vm, host.ref, context)
    return [accept_migration(pool, vm, host.ref, context, options=options)]


def _migrate_to_replica_host(
    pool: Pool, context: Context, vm: Vm, host: HostRef, options: dict[str, str]
) -> list[ev.Event]:
    """Return the events that accept a migration to the host that has the VM's replica.

    The list is empty if the VM is not replicated, or if the host has access to the VM's disks or
    does not have the replica's SR.

    Raises:
        OtherOperationInProgress: a replica is being created. The migration is possible afterwards.
        OperationNotAllowed: the disks differ from the last replica by more than the guest's writes
            since then.
        XenApiError: a merge of the disks, or a check of VM.migrate_send, prevents the migration.
    """
    replication = vm.replication
    inaccessible = [
        vbd
        for vbd in disks_of(pool, vm)
        if not can_access_sr(pool, host, vdi_in(pool, vbd).config.SR)
    ]
    if not isinstance(replication, ConfiguredReplication):
        return []
    if not inaccessible or not can_access_sr(pool, host, replication.sr):
        return []
    if error := merge_error(pool, [vm.ref, replication.replica]):
        raise error
    if common_base_images(pool, vm, [(vbd, replication.sr) for vbd in inaccessible]):
        vdi_map = {vbd.config.VDI: replication.sr for vbd in inaccessible}
        request = Relocation(vm.ref, {HOST: host}, vdi_map, vif_map=EMPTY_MAP, options=options)
        return accept_migrate_send(pool, context, request)
    if is_replication_busy(pool, replication):
        # Name the object that will change next, so that a waiting caller retries at that point.
        is_task_running = replication.task in pool.operations
        name, busy = ("task", replication.task) if is_task_running else ("VM", vm.ref)
        raise OtherOperationInProgress(name, busy, {replication.task: VmOperation.SNAPSHOT})
    raise OperationNotAllowed(
        "the VM's disks cannot be sent incrementally to the last replica on that host; create a "
        "new replica with VM.replicate, or send the whole disks with VM.migrate_send"
    )
