"""VM.pool_migrate: migration of a VM to another host of the pool, and its preview.

By default, the VM must be running, and disks on local storage move with it only if the destination
has their latest replicas, so that only the changes are sent. Whole disks are sent only with the
option MOVE_DISKS, as migration_plan.py decides. hand_over.py implements the hand-over.
"""

from contextlib import suppress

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
    DiskMoves,
    Relocation,
    accept_migrate_send,
    as_migrating_to,
    common_base_images,
    validate_migrate_send,
)
from pool_master.core.migration.migration_plan import (
    DESTINATION_SR,
    MOVE_DISKS,
    MigrationPlan,
    plan_migration,
)
from pool_master.core.rules.allowed.vm_operations import operation_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import sr_of
from pool_master.core.rules.names import sr_name
from pool_master.core.rules.replica_queries import is_replication_busy
from pool_master.core.rules.storage.disks import (
    can_access_sr,
    disks_of,
    merge_error,
    vdi_in,
)
from pool_master.core.schema.datamodel import EMPTY_MAP, StringMap, operation, query
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import ConfiguredReplication
from pool_master.core.state.storage import Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.storage.move_plan import planned_copies
from shared.xenapi.enums import PowerState, Role, VmOperation
from shared.xenapi.errors import InvalidValue, OperationNotAllowed, OtherOperationInProgress
from shared.xenapi.refs import NULL_SR, HostRef, SrRef, VdiRef


@call(
    operation,
    operation=VmOperation.POOL_MIGRATE,
    role=Role.VM_POWER_ADMIN,
    errors=("VM_MIGRATE_FAILED", "SR_FULL", "HOST_CANNOT_ATTACH_NETWORK"),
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

    vmpool extension: with the option `move_disks` ("true"), the disks that the host cannot access
    move to SRs that the pool chooses, or all disks move to the SR in the option `sr`. The VM may
    then also be Halted, Suspended, a template, or a snapshot whose VM was deleted.
    VM.get_migration_plan shows what would be copied and ejected.

    The checks are, in order:

    1. Those of VM.assert_operation_valid.
    2. Those of VM.assert_can_boot_here for the destination.
    3. The destination needs a hypervisor that supports migration, a CPU from the same vendor, and
       the CPU features, machine type and GRUB image in `last_boot_CPU_flags`
       (VM_INCOMPATIBLE_WITH_THIS_HOST).
    4. Both hosts need an address on the migration network, if there is one
       (HOST_CANNOT_ATTACH_NETWORK). By default, that is the pool's
       `other_config:xo:migrationNetwork` (docs/how-to/configure-hosts.md#migration-network).
    5. The migration must not break the failover plan.

    If the VM is already on the host, nothing moves, but the host counts as the user's choice
    (docs/api/VM_group.md). The VM then stays there, even if it was only evacuated there for another
    host's maintenance.

    `compress` defaults to `pool.migration_compression`. A CD that the destination cannot access,
    such as one from the source host's local ISO library, is ejected first. Memory is reserved on
    both hosts until the migration ends. The VM stays Running on the source until the destination
    has taken it over (docs/design/migration.md#the-hand-over). Until then, a failure or task.cancel
    leaves the guest running on the source. A migration that makes no progress for
    `migration-stall-timeout-s` fails with VM_MIGRATE_FAILED.

    The task's `progress` is at most 0.99. Its `name_description` shows its fields `remaining_bytes`
    and `throttle_percent`, which are updated at least every 15 s.

    With `move_disks`, which the option `sr` (a reference or UUID) implies, the disks move as in
    VM.migrate_send, and CDs are ejected only if the move succeeds. The pool chooses among the
    destination's SRs that have space for a disk. It prefers the SR of the VM's replica, an SR that
    receives another disk of the VM, a local SR, an SR of the same type, and the most free space, in
    this order. Without such an SR, the error is SR_FULL or OPERATION_NOT_ALLOWED.
    """
    if request := _relocation(pool, vm, host.ref, options):
        return accept_migrate_send(pool, context, request)
    if vm.resident_on == host.ref:
        # Nothing moves, but the pool must record that the user wants the VM on this host.
        accepted = accept_migration(pool, vm, host.ref, context, options=options)
        return [accepted, ev.TaskSucceeded(task=context.task)]
    check_destination(pool, vm, host.ref, options=options)
    guard_migration_failover_plan(pool, vm, host.ref, context)
    return [accept_migration(pool, vm, host.ref, context, options=options)]


@call(query)
def get_migration_plan(
    pool: Pool, vm: Vm, host: Host, options: dict[str, str] = EMPTY_MAP
) -> list[dict[str, str]]:
    """vmpool extension: return what VM.pool_migrate with `move_disks` would copy and eject.

    Each entry has an `action` ("copy" or "eject"), a `VDI` and its `name_label`. A copy also has the
    destination `SR`, its `SR_name_label`, and the estimated `size` in bytes. `snapshot` is the name of
    the snapshot that has the VDI, if any. The call raises the migration's error, if there is one, but
    checks neither the failover plan nor other operations.
    """
    options = {**options, MOVE_DISKS: "true"}
    assert_can_move(pool, vm, host.ref, options)
    plan = _plan(pool, vm, host.ref, options)
    bases = common_base_images(pool, vm, _moves(pool, vm, plan.vdi_map))
    entries = []
    for vdi, sr, owner, size in planned_copies(pool, vm, host.ref, plan.vdi_map):
        entry = _entry("copy", vdi) | {"SR": sr, "SR_name_label": sr_name(pool, pool.srs[sr])}
        entry["size"] = str(vdi.physical_utilisation if vdi.ref in bases else size)
        if owner != vm.ref:
            entry["snapshot"] = pool.vms[owner].config.name_label
        entries.append(entry)
    return [*entries, *(_entry("eject", vdi_in(pool, vbd)) for vbd in plan.ejected)]


def assert_can_move(pool: Pool, vm: Vm, host: HostRef, options: StringMap) -> None:
    """Raise the error of VM.pool_migrate, apart from the failover plan and other operations."""
    with suppress(OtherOperationInProgress):  # The migration would wait for that operation.
        if request := _relocation(pool, vm, host, options):
            validate_migrate_send(pool, request)
        elif vm.resident_on != host:
            check_destination(pool, vm, host, options=options)


def _entry(action: str, vdi: Vdi) -> dict[str, str]:
    return {"action": action, "VDI": vdi.ref, "name_label": vdi.config.name_label}


def _plan(pool: Pool, vm: Vm, host: HostRef, options: StringMap) -> MigrationPlan:
    named = options.get(DESTINATION_SR, "")
    sr = sr_of(pool, SrRef(pool.uuids.get(("SR", named), named))).ref if named else NULL_SR
    return plan_migration(pool, vm, host, sr)


def _moves(pool: Pool, vm: Vm, vdi_map: dict[VdiRef, SrRef]) -> DiskMoves:
    return [(x, vdi_map[x.config.VDI]) for x in disks_of(pool, vm) if x.config.VDI in vdi_map]


def _relocation(pool: Pool, vm: Vm, host: HostRef, options: StringMap) -> Relocation | None:
    """Return the VM.migrate_send that the migration amounts to, or None if only a guest moves.

    Raises:
        OperationNotAllowed: without MOVE_DISKS, the disks differ from their replica on the host by
            more than the guest's writes since then.
        XenApiError: the VM's state does not allow the migration, or the host has no suitable SR.
    """
    if (value := options.get(MOVE_DISKS, "false")) not in {"true", "false"}:
        raise InvalidValue(f"options:{MOVE_DISKS}", value)
    moves_disks = value == "true" or DESTINATION_SR in options
    is_stopped = moves_disks and vm.power_state in {PowerState.HALTED, PowerState.SUSPENDED}
    if error := operation_error(
        as_migrating_to(pool, vm, host, is_planned=True) if moves_disks else vm,
        VmOperation.MIGRATE_SEND if is_stopped else VmOperation.POOL_MIGRATE,
        is_host_offline=pool.is_host_offline(vm),
        cannot_migrate=pool.cannot_migrate(vm),
        is_forced=is_forced(options),
    ):
        raise error
    vdi_map = _plan(pool, vm, host, options).vdi_map if moves_disks else _to_replica(pool, vm, host)
    if not (vdi_map or is_stopped or (moves_disks and planned_copies(pool, vm, host, {}))):
        return None
    if not is_stopped and not _is_incremental(pool, vm, vdi_map) and not moves_disks:
        raise OperationNotAllowed(
            "the VM's disks cannot be sent incrementally to the last replica on that host; create a "
            "new replica with VM.replicate, or send the whole disks with `vmpool vm migrate`"
        )
    return Relocation(
        vm.ref,
        {HOST: host},
        vdi_map,
        vif_map=EMPTY_MAP,
        options=options,
        moves_snapshots=moves_disks,
        is_planned=moves_disks,
    )


def _to_replica(pool: Pool, vm: Vm, host: HostRef) -> dict[VdiRef, SrRef]:
    """Map the disks that the host cannot access to the SR of the VM's replica, if the host has it."""
    replication = vm.replication
    if not isinstance(replication, ConfiguredReplication) or vm.resident_on == host:
        return {}
    if not can_access_sr(pool, host, replication.sr):
        return {}
    disks = (vdi_in(pool, vbd) for vbd in disks_of(pool, vm))
    return {x.ref: replication.sr for x in disks if not can_access_sr(pool, host, x.config.SR)}


def _is_incremental(pool: Pool, vm: Vm, vdi_map: dict[VdiRef, SrRef]) -> bool:
    """Return whether only the changes since the VM's last replica have to be sent.

    Raises:
        OtherOperationInProgress: a replica is being created in the destination SR, or disks are
            being merged. The changes can be sent afterwards.
    """
    replication = vm.replication
    if not isinstance(replication, ConfiguredReplication) or replication.sr not in vdi_map.values():
        return False
    if error := merge_error(pool, [vm.ref, replication.replica]):
        raise error
    if common_base_images(pool, vm, _moves(pool, vm, vdi_map)):
        return True
    if is_replication_busy(pool, replication):
        # Name the object that will change next, so that a waiting caller retries at that point.
        is_task_running = replication.task in pool.operations
        name, busy = ("task", replication.task) if is_task_running else ("VM", vm.ref)
        raise OtherOperationInProgress(name, busy, {replication.task: VmOperation.SNAPSHOT})
    return False
