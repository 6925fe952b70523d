"""Storage migration within the pool: VM.migrate_send with disks, and VDI.pool_migrate.

Disks must move to other SRs without losing writes or leaking images, whichever host fails. This
module validates and accepts the operation. For disks that no guest uses, one host copies them and
then deletes the originals. The disks of a running guest are mirrored until the hand-over
(hand_over.py).

Safety: the destination disk of a live migration is recorded as incomplete before a host creates it,
so the pool knows which disks to delete after any failure. hand_over.py decides which set
of disks the VM keeps.
"""

from typing import Final, NamedTuple

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log import vtpm_events as vev
from pool_master.core.log.context import Context
from pool_master.core.migration.acceptance import (
    check_destination,
    guard_migration_failover_plan,
    is_forced,
)
from pool_master.core.rules.allowed.vm_operations import operation_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.hardware.vtpms import (
    assert_no_obsolete_vtpm_state,
    can_access_vtpm_sr,
    choose_vtpm_target,
    has_shared_vtpm_state,
    vtpm_sr_of,
)
from pool_master.core.rules.lookup import host_of, sr_of, vdi_of, vm_of
from pool_master.core.rules.managed_state import inherited_job
from pool_master.core.rules.networks.migration_network import NETWORK, migration_route
from pool_master.core.rules.replica_queries import MatchingBases, matching_bases
from pool_master.core.rules.storage.disks import (
    can_access_sr,
    disks_of,
    has_no_disk,
    hosts_with_access,
    users_of,
    vbds_of_vdi,
    vbds_of_vm,
    vdi_in,
)
from pool_master.core.rules.storage.lineage import as_successor
from pool_master.core.rules.storage.sr_types import (
    assert_can_mirror_to,
    new_disk_format,
    new_disk_location,
)
from pool_master.core.schema.datamodel import EMPTY_MAP, StringMap, operation
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import NewDisk, Sr, StorageTask, Vbd, Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.disk_configs import needs_activation
from pool_master.core.storage.operations import accept_storage, host_for_srs
from pool_master.core.storage.sr import guard_new_disk
from pool_master.core.storage.vdi import copied_disk, created_vdi, guard_vdi, validate_disk_size
from pool_master.core.vm.operations import accept
from shared.xenapi.enums import (
    PowerState,
    Role,
    VbdMode,
    VbdType,
    VdiOperation,
    VmOperation,
)
from shared.xenapi.errors import (
    InvalidValue,
    OperationNotAllowed,
    VdiInUse,
    VdiNotInMap,
    VmRequiresSr,
)
from shared.xenapi.refs import (
    NULL_HOST,
    NULL_VDI,
    NULL_VM,
    HostRef,
    NetworkRef,
    SrRef,
    VdiRef,
    VifRef,
    VmRef,
)

# The capability of hosts that can migrate the disks of running guests.
STORAGE_MIGRATION_CAPABILITY: Final = "storage-migration"
HOST: Final = "host"


class Relocation(NamedTuple):
    """The parameters of VM.migrate_send.

    `dest` is the result of host.migrate_receive. The disks in `vdi_map` move to the given SRs, and
    the other disks stay in their SRs.
    """

    vm: VmRef
    dest: StringMap
    vdi_map: dict[VdiRef, SrRef]
    vif_map: dict[VifRef, NetworkRef]
    options: StringMap

    @property
    def all_options(self) -> StringMap:
        """The options, with the network from `dest` unless they name one themselves."""
        return (
            {NETWORK: self.dest[NETWORK], **self.options} if NETWORK in self.dest else self.options
        )


DiskMoves = list[tuple[Vbd, SrRef]]


def accept_migrate_send(pool: Pool, context: Context, request: Relocation) -> list[ev.Event]:
    """Return the events that accept VM.migrate_send within the pool (XenAPI reference 6.6).

    The list is empty if nothing has to move.

    The disks of a halted VM are copied by one host, and a running VM migrates live.

    Raises:
        XenApiError: the VM cannot migrate as requested, or the migration would break the failover
            plan.
    """
    vm, host, moves = validate_migrate_send(pool, request)
    if vm.power_state is PowerState.HALTED:
        vdis = [(pool.vdis[vbd.config.VDI], sr) for vbd, sr in moves]
        return (
            _accept_offline_move(
                pool, vdis, context, vm=vm.ref, preferred_host=host, result_ref=vm.ref
            )
            if vdis
            else []
        )
    if vm.resident_on == host and not moves:
        return []
    return _accept_live_move(
        pool, vm, host, moves, context, result_ref=vm.ref, options=request.all_options
    )


def validate_migrate_send(pool: Pool, request: Relocation) -> tuple[Vm, HostRef, DiskMoves]:
    """Validate VM.migrate_send within the pool.

    Returns:
        The VM, the destination host, and the VBD and destination SR of each disk that moves.

    Raises:
        XenApiError: the VM cannot migrate as requested.
    """
    vm, force = vm_of(pool, request.vm), is_forced(request.options)
    host = host_of(pool, HostRef(request.dest.get(HOST, ""))).ref
    if error := operation_error(
        vm, VmOperation.MIGRATE_SEND, is_host_offline=pool.is_host_offline(vm), is_forced=force
    ):
        raise error
    for vif, network in request.vif_map.items():
        if vif in pool.vifs and pool.vifs[vif].config.network != network:
            raise OperationNotAllowed(
                "a migration within a pool cannot change the networks of VIFs"
            )
    targets = {vdi_of(pool, vdi).ref: sr_of(pool, sr).ref for vdi, sr in request.vdi_map.items()}
    moves: DiskMoves = []
    srs: dict[SrRef, None] = {}
    for vbd in vbds_of_vm(pool, vm.ref):
        if has_no_disk(vbd) or vbd.config.type is VbdType.CD:
            continue
        sr = pool.vdis[vbd.config.VDI].config.SR
        target = targets.get(vbd.config.VDI, sr)
        srs[target] = None
        if target != sr:
            moves.append((vbd, target))
        elif not can_access_sr(pool, host, sr):
            raise VdiNotInMap(vbd.config.VDI)
    for vbd, sr in moves:
        _check_move(pool, vm, vbd, sr, host)
    if vm.power_state is PowerState.RUNNING:
        _check_live_move(pool, vm, host, moves)
        vtpm_target = _live_vtpm_target(pool, vm, host, moves)
        if vm.VTPMs and not has_shared_vtpm_state(pool, vm):
            assert_no_obsolete_vtpm_state(pool, vm, host)
        check_destination(
            pool, vm, host, options=request.all_options, srs=tuple(srs), vtpm_target=vtpm_target
        )
    else:
        _check_common_host(pool, [(pool.vdis[vbd.config.VDI], sr) for vbd, sr in moves])
    return vm, host, moves


def _check_move(pool: Pool, vm: Vm, vbd: Vbd, target: SrRef, host: HostRef) -> None:
    """Raise a XenAPI error unless the VBD's disk can move to SR `target` on `host`."""
    vdi, sr = guard_vdi(pool, vdi_in(pool, vbd), VdiOperation.COPY), pool.srs[target]
    guard_new_disk(pool, sr)
    validate_disk_size(sr, vdi.config.virtual_size)
    if not can_access_sr(pool, host, target):
        raise VmRequiresSr(vm.ref, target)
    if any(other.ref != vbd.ref for other in users_of(pool, vdi)):
        raise VdiInUse(vdi.ref, VdiOperation.MIRROR)


def check_can_mirror(pool: Pool, vbds: list[Vbd], *hosts: HostRef) -> None:
    """Raise OperationNotAllowed unless `hosts` can mirror these disks of a running guest.

    Each VBD must be attached read-write, and each host must support live storage migration. An
    empty `vbds` always passes.
    """
    for vbd in vbds:
        if not vbd.currently_attached:
            raise OperationNotAllowed(
                f"disk {vbd.config.VDI} is not attached to the guest; plug its VBD"
            )
        if vbd.config.mode is VbdMode.RO:
            # QEMU does not mirror read-only disks.
            raise OperationNotAllowed(
                f"disk {vbd.config.VDI} is attached read-only and cannot be mirrored; unplug and "
                "destroy its VBD"
            )
    for host in hosts if vbds else ():
        if STORAGE_MIGRATION_CAPABILITY not in pool.hosts[host].capabilities:
            raise OperationNotAllowed(f"host {host} does not support live storage migration")


def _check_live_move(pool: Pool, vm: Vm, host: HostRef, moves: DiskMoves) -> None:
    """Raise OperationNotAllowed unless these disks can move while the guest runs."""
    check_can_mirror(pool, [vbd for vbd, _ in moves], vm.resident_on, host)
    if vm.resident_on == host and len(moves) > 1:
        # The disks would switch one after another, so a host failure in between would leave the VM
        # with a mix of old and new disks.
        raise OperationNotAllowed(
            "a running VM that stays on its host can move only one disk at a time"
        )


@call(
    operation,
    role=Role.VM_POWER_ADMIN,
    result=created_vdi,
    errors=("VM_MIGRATE_FAILED", "SR_FULL", "HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN"),
)
def pool_migrate(
    pool: Pool, context: Context, vdi: Vdi, sr: Sr, options: StringMap = EMPTY_MAP
) -> list[ev.Event]:
    """Move the disk to another SR, and return the new VDI that replaces it.

    The disk may be attached to a running guest. XenAPI reference 5.3: the guest's host then mirrors
    all writes during the move.
    """
    result_ref = created_vdi(context)
    if sr.ref == vdi.config.SR:
        raise InvalidValue("sr", sr.ref)
    users = users_of(pool, vdi)
    if not users:
        guard_vdi(pool, vdi, VdiOperation.COPY)
        guard_new_disk(pool, sr)
        validate_disk_size(sr, vdi.config.virtual_size)
        _check_common_host(pool, [(vdi, sr.ref)])
        owners = [vbd.config.VM for vbd in vbds_of_vdi(pool, vdi.ref)]
        vm = owners[0] if owners else NULL_VM
        return _accept_offline_move(pool, [(vdi, sr.ref)], context, vm=vm, result_ref=result_ref)
    vm_ref = users[0].config.VM
    dest = {HOST: str(pool.vms[vm_ref].resident_on)}
    request = Relocation(
        vm_ref, dest, vdi_map={vdi.ref: sr.ref}, vif_map=EMPTY_MAP, options=options
    )
    guest, host, moves = validate_migrate_send(pool, request)
    if not moves:
        raise OperationNotAllowed(
            f"{vdi.config.name_label} is in the CD drive of a running VM, and cannot be moved; "
            "eject it first"
        )
    return _accept_live_move(
        pool, guest, host, moves, context, result_ref=result_ref, options=options
    )


# --- Offline migration: one host copies the disks, and deletes the originals


def _accept_offline_move(
    pool: Pool,
    vdis: list[tuple[Vdi, SrRef]],
    context: Context,
    *,
    vm: VmRef,
    result_ref: str,
    preferred_host: HostRef = NULL_HOST,
) -> list[ev.Event]:
    """Return the event that accepts the move of disks that no guest uses.

    Args:
        vdis: each disk with its destination SR.
        result_ref: the reference that becomes the task's result.
        preferred_host: the host that copies the disks, if it has access to all SRs.

    Raises:
        OperationNotAllowed: the VM has local TPM state that cannot move with the disks.
    """
    host = host_for_srs(pool, _srs_of(vdis), context, first=preferred_host)
    assert host is not None, "the caller has checked that a host has access to the SRs"
    targets = {vdi.ref: sr for vdi, sr in vdis}
    vtpm_target = _offline_vtpm_target(pool, pool.vms[vm], host, targets) if vm in pool.vms else ""
    new_disks = tuple(
        _destination_disk(context, vdi, sr, number) for number, (vdi, sr) in enumerate(vdis)
    )
    return [
        accept_storage(
            context,
            StorageTask.MOVE,
            host=host,
            sr=new_disks[0].config.SR,
            vm=vm,
            new_disks=new_disks,
            arguments=args.Relocation(
                vm_operation=VmOperation.MIGRATE_SEND, returns=result_ref, vtpm_target=vtpm_target
            ),
        )
    ]


def _offline_vtpm_target(pool: Pool, vm: Vm, host: HostRef, targets: dict[VdiRef, SrRef]) -> str:
    """Return the UUID of the SR to which `host` moves the VM's TPM state, or "" if it stays.

    Raises:
        OperationNotAllowed: the state is local, and cannot move to a shared SR.
    """
    if not vm.VTPMs:
        return ""
    if current := vtpm_sr_of(pool, vm):
        has_state = can_access_vtpm_sr(pool, host, current)
    else:
        srs = _disk_srs(pool, vm, {})
        has_state = any(can_access_sr(pool, host, x) and not pool.srs[x].shared for x in srs)
    is_idle = vm.power_state is PowerState.HALTED and not vm.current_operations
    target = ""
    if has_state and is_idle:
        target = choose_vtpm_target(pool, vm, _disk_srs(pool, vm, targets), [host])
    if not target and not has_shared_vtpm_state(pool, vm):
        raise OperationNotAllowed(
            "the VM's TPM state would stay on its current host; move its local disk to a shared "
            "SR, or migrate the VM while it is running"
        )
    return target


def _disk_srs(pool: Pool, vm: Vm, targets: dict[VdiRef, SrRef]) -> list[SrRef]:
    """Return the SRs of the VM's disks, after those in `targets` have moved."""
    vdis = (vdi_in(pool, vbd) for vbd in disks_of(pool, vm))
    return [targets.get(vdi.ref, vdi.config.SR) for vdi in vdis]


def _srs_of(vdis: list[tuple[Vdi, SrRef]]) -> list[SrRef]:
    return list(dict.fromkeys(ref for vdi, sr in vdis for ref in (vdi.config.SR, sr)))


def _check_common_host(pool: Pool, vdis: list[tuple[Vdi, SrRef]]) -> None:
    """Raise OperationNotAllowed unless one host has access to all source and destination SRs."""
    if not hosts_with_access(pool, _srs_of(vdis)):
        raise OperationNotAllowed(
            "no host has access to both SRs; start the VM, and migrate it while it is running"
        )


def _destination_disk(context: Context, vdi: Vdi, sr: SrRef, number: int) -> NewDisk:
    disk = as_successor(copied_disk(context, vdi, sr, number), vdi)
    config = with_changes(disk.config, read_only=vdi.config.read_only)
    return with_changes(disk, config=config, job=inherited_job(vdi.job))


# --- Live migration


def _live_vtpm_target(pool: Pool, vm: Vm, host: HostRef, moves: DiskMoves) -> str:
    """Return the UUID of the SR to which a running VM's TPM state moves, or "" if it stays."""
    srs = _disk_srs(pool, vm, {vbd.config.VDI: sr for vbd, sr in moves})
    return choose_vtpm_target(pool, vm, srs, [vm.resident_on, host]) if moves else ""


def _accept_live_move(
    pool: Pool,
    vm: Vm,
    host: HostRef,
    moves: DiskMoves,
    context: Context,
    *,
    result_ref: str,
    options: StringMap,
) -> list[ev.Event]:
    """Return the events that record the destination disks and accept the live migration.

    `host` is the destination host, and `result_ref` becomes the task's result.

    Raises:
        HaOperationWouldBreakFailoverPlan: no failover plan would exist after the migration.
    """
    created: list[ev.Event] = []
    vdis: dict[VdiRef, VdiRef] = {}
    bases = {} if vm.resident_on == host else common_base_images(pool, vm, moves)
    for number, (vbd, sr) in enumerate(moves):
        vdi = pool.vdis[vbd.config.VDI]
        disk = _destination_disk(context, vdi, sr, number)
        assert_can_mirror_to(pool, disk)
        vdis[vdi.ref] = disk.vdi
        parent = bases[vdi.ref].replica if bases else NULL_VDI
        created.append(_record_incomplete_disk(pool, disk, vm, parent))
    # A replicated VM can still restart on its former host, because its replication is reversed.
    moved = [*created, *(sev.VdiMoved(vdi=old, to=new) for old, new in vdis.items())]
    if vtpm_target := _live_vtpm_target(pool, vm, host, moves):
        moved.append(vev.VtpmMoved(vtpm=vm.VTPMs[0], sr_uuid=vtpm_target))
    guard_migration_failover_plan(pool, vm, host, context, disks=() if vm.replication else moved)
    activates_disks = host != vm.resident_on and needs_activation(pool, vm.ref)
    accepted = accept(
        vm,
        VmOperation.MIGRATE_SEND,
        context,
        host=host if moves or activates_disks else vm.resident_on,
        arguments=args.DiskMigration(
            options=options,
            route=migration_route(pool, vm.resident_on, host, options.get(NETWORK, "")),
            vdis=vdis,
            returns=result_ref,
            above={vdi: images.source for vdi, images in bases.items()},
            activates_disks=activates_disks,
            vtpm_target=vtpm_target,
        ),
    )
    return [*created, with_changes(accepted, destination=host)]


def _record_incomplete_disk(pool: Pool, disk: NewDisk, vm: Vm, parent: VdiRef) -> ev.Event:
    return sev.VdiCreated(
        vdi=disk.vdi,
        uuid=disk.uuid,
        config=disk.config,
        location=new_disk_location(pool, disk),
        format=new_disk_format(pool, disk),
        parent=parent,
        image_of=vm.ref,
        job=disk.job,
        is_incomplete=True,
    )


def common_base_images(pool: Pool, vm: Vm, moves: DiskMoves) -> dict[VdiRef, MatchingBases]:
    """Return the identical base images that each disk and its replica in the target SR have.

    With these, only the overlays above them have to be sent. The result is empty unless all moving
    disks have such a replica.
    """
    found = {}
    for vbd, sr in moves:
        bases = matching_bases(pool, vm, vdi_in(pool, vbd))
        if bases is None or sr != pool.vdis[bases.replica].config.SR:
            return {}
        found[vbd.config.VDI] = bases
    return found
