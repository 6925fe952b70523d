"""Storage migration within the pool: VM.migrate_send with disks, and VDI.pool_migrate.

Disks must move to other SRs without losing writes or leaking images, whichever host fails. This
module validates and accepts the operation. For disks that no guest uses, one host copies them and
then deletes the originals. The disks of a running guest are mirrored until the hand-over
(hand_over.py). If no host has both SRs, or if more than the VM's disks must move, the operation is a
move with several steps (moves.py).

Safety: the destination disk of a live migration is recorded as incomplete before a host creates it,
so the pool knows which disks to delete after any failure. hand_over.py decides which set
of disks the VM keeps.
"""

from enum import Enum, auto
from typing import Final, NamedTuple

from pool_master.core.devices.vtpm import choose_vtpm_host
from pool_master.core.ha.settled_pool import expected_disks
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log import vtpm_events as vev
from pool_master.core.log.context import Context
from pool_master.core.migration.acceptance import (
    check_destination,
    guard_migration_failover_plan,
    is_forced,
)
from pool_master.core.migration.stranded_vtpms import assert_no_stranded_vtpm
from pool_master.core.rules.allowed.vm_operations import operation_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.hardware.vtpms import (
    assert_no_obsolete_vtpm_state,
    can_access_vtpm_sr,
    choose_vtpm_target,
    has_local_vtpm,
    has_shared_vtpm_state,
    local_host_of,
    target_sr_uuid,
    vtpm_error,
    vtpm_sr_of,
)
from pool_master.core.rules.lookup import host_of, sr_of, vdi_of, vm_of
from pool_master.core.rules.networks.migration_network import NETWORK, migration_route
from pool_master.core.rules.replica_queries import MatchingBases, matching_bases
from pool_master.core.rules.storage.disks import (
    can_access_sr,
    disks_of,
    has_no_disk,
    hosts_with_access,
    hosts_with_sr,
    inaccessible_media,
    srs_of_vm,
    users_of,
    vbds_of_vdi,
    vbds_of_vm,
    vdi_in,
    vms_of_vdi,
)
from pool_master.core.rules.storage.space import allocated_bytes
from pool_master.core.rules.storage.sr_types import (
    assert_can_mirror_to,
    new_disk_format,
    new_disk_location,
)
from pool_master.core.schema.datamodel import EMPTY_MAP, StringMap, operation, query, ref_to, set_of
from pool_master.core.state import arguments as args
from pool_master.core.state.move import HandOverStep, VtpmStep
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import NewDisk, Sr, StorageTask, Vbd, Vdi
from pool_master.core.state.subject import ActorKind
from pool_master.core.state.task import NO_OWNER
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.disk_configs import needs_activation
from pool_master.core.storage.move_plan import (
    MovePlan,
    PlannedCopy,
    moving_snapshots,
    planned_copies,
    should_send_bases,
    successor_disk,
)
from pool_master.core.storage.operations import accept_storage, choose_storage_host, host_for_srs
from pool_master.core.storage.sr import guard_new_disk
from pool_master.core.storage.vdi import created_vdi, guard_vdi, validate_disk_size
from pool_master.core.vm.operations import accept
from pool_master.core.vm.suspend import cpu_error
from shared.protocol.codec import EPOCH, datetime_from_us
from shared.protocol.vtpm import INCOMING_VTPM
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
    OtherOperationInProgress,
    VdiInUse,
    VdiNotInMap,
    VmBadPowerState,
    VmRequiresSr,
    XenApiError,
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
_NO_COPIES: Final = HandOverStep()
DRY_RUN: Final = Context(command_id="dry run", now=EPOCH, actor=NO_OWNER, label="")


class Relocation(NamedTuple):
    """The parameters of VM.migrate_send.

    `dest` is the result of host.migrate_receive. The disks in `vdi_map` move to the given SRs, and
    the other disks stay in their SRs. Without `moves_snapshots`, the snapshots stay too.

    `is_planned` marks a request of VM.pool_migrate whose plan the user could see. It may eject the
    CDs of a VM that is not running, and may move a snapshot whose VM was deleted.
    """

    vm: VmRef
    dest: StringMap
    vdi_map: dict[VdiRef, SrRef]
    vif_map: dict[VifRef, NetworkRef]
    options: StringMap
    moves_snapshots: bool = True
    is_planned: bool = False

    @property
    def all_options(self) -> StringMap:
        """The options, with the network from `dest` unless they name one themselves."""
        return (
            {NETWORK: self.dest[NETWORK], **self.options} if NETWORK in self.dest else self.options
        )


DiskMoves = list[tuple[Vbd, SrRef]]


class _Method(Enum):
    """The operation that executes a migration. With NONE, the VM and its disks stay."""

    NONE = auto()
    OFFLINE = auto()
    LIVE = auto()
    STEPS = auto()


class _Plan(NamedTuple):
    """The `method` of a migration, and what a move with STEPS sends before any hand-over."""

    method: _Method
    copies: list[PlannedCopy]
    vtpms: list[VtpmStep]


def accept_migrate_send(pool: Pool, context: Context, request: Relocation) -> list[ev.Event]:
    """Return the events that accept VM.migrate_send within the pool.

    The list is empty if nothing has to move.

    Raises:
        XenApiError: the VM cannot migrate as requested, or the migration would break the failover
            plan.
    """
    vm, host, moves = _validate_disks(pool, request)
    plan = _plan_migration(pool, request, moves)
    match plan.method:
        case _Method.NONE:
            return [sev.VbdEjected(vbd=vbd.ref) for vbd in _media_to_eject(pool, request)]
        case _Method.OFFLINE:
            vdis = [(pool.vdis[vbd.config.VDI], sr) for vbd, sr in moves]
            return _accept_offline_move(
                pool, vdis, context, vm=vm.ref, preferred_host=host, result_ref=vm.ref
            )
        case _Method.LIVE:
            return _accept_live_move(
                pool, vm, host, moves, context, result_ref=vm.ref, options=request.all_options
            )
        case _Method.STEPS:
            move = _accept_steps(pool, context, request, moves, plan)
            if vm.power_state is PowerState.RUNNING:
                _guard_live_plan(pool, context, vm, host, moves)
            return [move]


def _plan_migration(pool: Pool, request: Relocation, moves: DiskMoves) -> _Plan:
    """Return the simplest method that moves the VM with its disks, snapshots and TPM state.

    Raises:
        XenApiError: a snapshot, a memory image or TPM state cannot move now.
    """
    vm, host = pool.vms[request.vm], HostRef(request.dest[HOST])
    own = {vbd.config.VDI: sr for vbd, sr in moves}
    is_running = vm.power_state is PowerState.RUNNING
    copies = [PlannedCopy(vdi_in(pool, vbd), sr, vm.ref, 0) for vbd, sr in moves]
    if request.moves_snapshots:
        copies = planned_copies(pool, vm, host, request.vdi_map)
    copies = [x for x in copies if not (is_running and x.vdi.ref in own)]
    vtpms = _vtpm_steps(pool, vm, host, own | {x.vdi.ref: x.sr for x in copies})
    if any(x.vdi.ref not in own for x in copies):
        method = _Method.STEPS  # Snapshots or a memory image move too.
    elif not moves and (not is_running or vm.resident_on == host):
        method = _Method.STEPS if vtpms else _Method.NONE
    elif is_running:
        method = _Method.LIVE if not vtpms and _can_mirror(pool, vm, host, moves) else _Method.STEPS
    elif _can_one_host_copy(pool, vm, moves, vtpms) and not _media_to_eject(pool, request):
        method = _Method.OFFLINE
    else:
        method = _Method.STEPS
    return _Plan(method, copies, vtpms)


def _can_mirror(pool: Pool, vm: Vm, host: HostRef, moves: DiskMoves) -> bool:
    """Return whether one live migration suits the disks of a running VM."""
    if vm.resident_on == host:
        return len(moves) == 1  # QEMU switches the disks one at a time.
    return all(_is_written(vbd) for vbd, _ in moves) and not _is_sparse(pool, vm, host, moves)


def _can_one_host_copy(pool: Pool, vm: Vm, moves: DiskMoves, vtpms: list[VtpmStep]) -> bool:
    """Return whether one host can replace the disks of a VM that is not running by copies."""
    keeps_refs = vm.power_state is PowerState.SUSPENDED or vm.is_a_snapshot
    srs = _srs_of([(vdi_in(pool, vbd), sr) for vbd, sr in moves])
    # One host can move local TPM state only to a shared SR.
    strands_vtpm = has_local_vtpm(pool, vm) and not any(step.sr_uuid for step in vtpms)
    return not keeps_refs and not strands_vtpm and bool(hosts_with_access(pool, srs))


def _media_to_eject(pool: Pool, request: Relocation) -> list[Vbd]:
    """Return the CD drives that the move of a VM empties. A live migration does that itself."""
    if not request.is_planned or pool.vms[request.vm].power_state is PowerState.RUNNING:
        return []
    return inaccessible_media(pool, request.vm, [HostRef(request.dest[HOST])])


def validate_migrate_send(pool: Pool, request: Relocation) -> tuple[Vm, HostRef, DiskMoves]:
    """Validate VM.migrate_send within the pool.

    Returns:
        The VM, the destination host, and the VBD and destination SR of each disk that moves.

    Raises:
        XenApiError: the VM cannot migrate as requested.
    """
    vm, host, moves = _validate_disks(pool, request)
    if (plan := _plan_migration(pool, request, moves)).method is _Method.STEPS:
        _accept_steps(pool, DRY_RUN, request, moves, plan)
    return vm, host, moves


def _validate_disks(pool: Pool, request: Relocation) -> tuple[Vm, HostRef, DiskMoves]:
    """Do the checks of `validate_migrate_send` for the VM, its host and its own disks."""
    vm, force = vm_of(pool, request.vm), is_forced(request.options)
    host = host_of(pool, HostRef(request.dest.get(HOST, ""))).ref
    if error := operation_error(
        as_migrating_to(pool, vm, host, is_planned=request.is_planned),
        VmOperation.MIGRATE_SEND,
        is_host_offline=pool.is_host_offline(vm),
        is_forced=force,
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
        if has_local_vtpm(pool, vm):
            assert_no_obsolete_vtpm_state(pool, vm, host)
            assert_no_stranded_vtpm(pool, vm, host)
        check_destination(
            pool, vm, host, options=request.all_options, srs=tuple(srs), vtpm_target=vtpm_target
        )
    elif vm.power_state is PowerState.SUSPENDED:
        _check_suspended_move(pool, vm, host, is_forced=force)
    return vm, host, moves


def as_migrating_to(pool: Pool, vm: Vm, host: HostRef, *, is_planned: bool) -> Vm:
    """Return the VM for the check of a migration: without its USB devices, if it keeps its host.

    With `is_planned`, a snapshot whose VM was deleted counts as a template.
    """
    if is_planned and vm.is_a_snapshot and vm.snapshot_of not in pool.vms:
        return with_changes(vm, is_a_snapshot=False)
    if not vm.VUSBs:
        return vm
    srs = srs_of_vm(pool, vm.ref, with_media=False)
    has_disks = vm.resident_on == NULL_HOST and all(can_access_sr(pool, host, sr) for sr in srs)
    return with_changes(vm, VUSBs=()) if has_disks or vm.resident_on == host else vm


def _check_suspended_move(pool: Pool, vm: Vm, host: HostRef, *, is_forced: bool) -> None:
    """Raise a XenAPI error unless the VM's memory image can move to `host`, and be resumed there."""
    if vm.suspend_image:
        raise OperationNotAllowed(
            f"the memory of {vm.config.name_label} is in a host's suspend directory, and cannot "
            "move; resume the VM with `vmpool vm resume`, and try again"
        )
    if not is_forced and (error := cpu_error(pool, vm, host)):
        raise error


def _check_move(pool: Pool, vm: Vm, vbd: Vbd, target: SrRef, host: HostRef) -> None:
    """Raise a XenAPI error unless the VBD's disk can move to SR `target` on `host`."""
    vdi, sr = guard_vdi(pool, vdi_in(pool, vbd), VdiOperation.COPY), pool.srs[target]
    guard_new_disk(pool, sr)
    validate_disk_size(sr, vdi.config.virtual_size)
    if not can_access_sr(pool, host, target):
        raise VmRequiresSr(vm.ref, target)
    if any(other.ref != vbd.ref for other in users_of(pool, vdi)):
        raise VdiInUse(vdi.ref, VdiOperation.MIRROR)
    # Another VM that has the disk moves to the new one too, so its hosts must be able to follow.
    others = (pool.vms[ref] for ref in sorted(vms_of_vdi(pool, vdi.ref)))
    is_shared = any(vm.ref not in {other.ref, other.snapshot_of} for other in others)
    if is_shared and not hosts_with_sr(pool, vdi.config.SR) <= hosts_with_sr(pool, target):
        raise VdiInUse(vdi.ref, VdiOperation.MIRROR)


def check_can_mirror(pool: Pool, vbds: list[Vbd], *hosts: HostRef) -> None:
    """Raise OperationNotAllowed unless `hosts` can mirror these disks of a running guest.

    Each VBD must be attached, and each host must support live storage migration. An empty `vbds`
    always passes.
    """
    for vbd in vbds:
        if not vbd.currently_attached:
            raise OperationNotAllowed(
                f"the disk {vdi_in(pool, vbd).config.name_label} is not attached to the guest; plug "
                f"it with `vmpool vbd-plug uuid={vbd.uuid}`, or shut the VM down"
            )
    for host in hosts if vbds else ():
        if STORAGE_MIGRATION_CAPABILITY not in pool.hosts[host].capabilities:
            raise OperationNotAllowed(f"host {host} does not support live storage migration")


def _check_live_move(pool: Pool, vm: Vm, host: HostRef, moves: DiskMoves) -> None:
    """Raise OperationNotAllowed unless these disks can move while the guest runs."""
    mirrored = [vbd for vbd, _ in moves if _is_mirrored(vm, vbd, host)]
    check_can_mirror(pool, mirrored, vm.resident_on, host)
    check_can_mirror(pool, [vbd for vbd, _ in moves if vbd.currently_attached], vm.resident_on)


def _is_mirrored(vm: Vm, vbd: Vbd, host: HostRef) -> bool:
    """Return whether QEMU copies a running VM's disk. To another host, it sends only written ones."""
    return vm.resident_on == host or _is_written(vbd)


def _is_written(vbd: Vbd) -> bool:
    return vbd.currently_attached and vbd.config.mode is VbdMode.RW


def _moved_vdi(pool: Pool, context: Context, vdi: VdiRef) -> VdiRef:
    """Return the disk that has replaced `vdi`, or `vdi` itself if it has kept its reference."""
    return (
        vdi if vdi in pool.vdis and created_vdi(context) not in pool.vdis else created_vdi(context)
    )


@call(
    operation,
    role=Role.VM_POWER_ADMIN,
    result=_moved_vdi,
    errors=("VM_MIGRATE_FAILED", "SR_FULL", "HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN"),
)
def pool_migrate(
    pool: Pool, context: Context, vdi: Vdi, sr: Sr, options: StringMap = EMPTY_MAP
) -> list[ev.Event]:
    """Move the disk to another SR, and return the new VDI that replaces it.

    A disk without a VM can also move to an SR of another host. It then keeps its reference, as does
    a snapshot, or the disk of a suspended VM. The disk may be attached to a running guest. One guest
    may write to the disk during the move. Its host then mirrors all writes.
    """
    result_ref = created_vdi(context)
    if sr.ref == vdi.config.SR:
        raise InvalidValue("sr", sr.ref)
    users = users_of(pool, vdi)
    if not users:
        guard_vdi(pool, vdi, VdiOperation.COPY)
        guard_new_disk(pool, sr)
        validate_disk_size(sr, vdi.config.virtual_size)
        owners = [vbd.config.VM for vbd in vbds_of_vdi(pool, vdi.ref)]
        is_on_one_host = hosts_with_access(pool, [vdi.config.SR, sr.ref])
        if owners and not is_on_one_host:
            raise _other_host_error(pool.vms[owners[0]])
        if vdi.is_a_snapshot or not is_on_one_host:  # A new VDI would be no snapshot.
            return [_accept_disk_move(pool, context, vdi, sr.ref)]
        vm = owners[0] if owners else NULL_VM
        return _accept_offline_move(pool, [(vdi, sr.ref)], context, vm=vm, result_ref=result_ref)
    vm_ref = users[0].config.VM
    if pool.vms[vm_ref].power_state is PowerState.SUSPENDED:
        return _move_disk_of_suspended_vm(pool, context, vdi, sr.ref, pool.vms[vm_ref])
    dest = {HOST: str(pool.vms[vm_ref].resident_on)}
    request = Relocation(
        vm_ref, dest, vdi_map={vdi.ref: sr.ref}, vif_map=EMPTY_MAP, options=options
    )
    guest, host, moves = _validate_disks(pool, request)
    if not moves:
        raise OperationNotAllowed(
            f"{vdi.config.name_label} is in the CD drive of a running VM, and cannot be moved; "
            "eject it first"
        )
    return _accept_live_move(
        pool, guest, host, moves, context, result_ref=result_ref, options=options
    )


@call(query, name="get_possible_SRs", returns=set_of(ref_to("SR")))
def get_move_destinations(pool: Pool, self: Vdi) -> list[SrRef]:
    """vmpool extension: return the SRs that VDI.pool_migrate accepts for this disk.

    Neither the failover plan nor other operations in progress are checked.
    """
    actor, now = ev.Actor(ev.ActorKind.MASTER, pool.master), datetime_from_us(pool.time_us)
    found: list[SrRef] = []
    context = Context(command_id="trial", now=now, actor=actor, label="VDI.pool_migrate")
    for sr in pool.srs.values():
        try:
            guard_new_disk(pool, sr)
            pool_migrate(pool, context, self, sr)
        except OtherOperationInProgress:  # The move would wait for it.
            found += [sr.ref] if sr.ref != self.config.SR else []
        except XenApiError:
            continue
        else:
            found.append(sr.ref)
    return found


# --- Moves with several steps


def _accept_disk_move(pool: Pool, context: Context, vdi: Vdi, sr: SrRef) -> ev.Event:
    """Return the event that accepts the move of one unused disk, which keeps its reference."""
    plan = MovePlan(pool, context)
    plan.add_version(vdi, sr)
    host = choose_storage_host(pool, sr, context)
    return plan.accept(VmOperation.MIGRATE_SEND, host, returns=vdi.ref)


def _move_disk_of_suspended_vm(
    pool: Pool, context: Context, vdi: Vdi, sr: SrRef, vm: Vm
) -> list[ev.Event]:
    """Return the event that accepts the move of a suspended VM's disk to an SR of the same host."""
    host = host_for_srs(pool, [*srs_of_vm(pool, vm.ref, with_media=False), sr], context)
    if host is None:
        raise _other_host_error(vm)
    request = Relocation(
        vm.ref, {HOST: host}, {vdi.ref: sr}, EMPTY_MAP, {"force": "true"}, moves_snapshots=False
    )
    accepted = accept_migrate_send(pool, context, request)
    return [with_changes(event, returns=vdi.ref) for event in accepted]


def _other_host_error(vm: Vm) -> OperationNotAllowed:
    return OperationNotAllowed(
        f"no host could run {vm.config.name_label} with the disk in that SR; move the whole VM with "
        "`vmpool vm migrate`"
    )


def _accept_steps(
    pool: Pool, context: Context, request: Relocation, moves: DiskMoves, plan: _Plan
) -> ev.MoveAccepted:
    """Return the event that accepts a move with several steps.

    Raises:
        XenApiError: a snapshot or a memory image cannot move now.
    """
    vm, host = pool.vms[request.vm], HostRef(request.dest[HOST])
    move = MovePlan(pool, context)
    for copy in plan.copies:
        # A memory image is in use, but only by its own VM.
        unheld = with_changes(copy.vdi, image_of=NULL_VM)
        guard_vdi(pool, unheld, VdiOperation.COPY)
        if not can_access_sr(pool, host, copy.sr):
            raise VmRequiresSr(vm.ref, copy.sr)
        move.add_version(copy.vdi, copy.sr)
    is_running = vm.power_state is PowerState.RUNNING
    last = _hand_over_steps(pool, move, request, moves) if is_running else []
    move.steps += (*plan.vtpms, *last)
    network = request.all_options.get(NETWORK, "")
    accepted = move.accept(VmOperation.MIGRATE_SEND, host, returns=vm.ref, vm=vm, network=network)
    return with_changes(accepted, ejects_media=bool(_media_to_eject(pool, request)))


def _is_sparse(pool: Pool, vm: Vm, host: HostRef, moves: DiskMoves) -> bool:
    """Return whether a guest's backing images are sent first, so that the mirror skips the holes."""
    mirrored = [(vdi_in(pool, vbd), sr) for vbd, sr in moves if _is_written(vbd)]
    is_faster = vm.resident_on != host and should_send_bases(pool, mirrored)
    return is_faster and not common_base_images(pool, vm, moves)


def _vtpm_steps(pool: Pool, vm: Vm, host: HostRef, targets: dict[VdiRef, SrRef]) -> list[VtpmStep]:
    """Return the steps that let the TPM state of a VM and its snapshots follow these disks.

    The state of a running guest migrates with the guest.

    Raises:
        OperationNotAllowed: a host has yet to delete an earlier copy of the state.
        XenApiError: the destination does not support VTPMs, or no live host has the state.
    """
    steps = []
    for owner in (*moving_snapshots(pool, vm), vm):
        before, after = _disk_srs(pool, owner, {}), _disk_srs(pool, owner, targets)
        if not owner.VTPMs or before == after or owner.power_state is PowerState.RUNNING:
            continue
        target = choose_vtpm_target(pool, owner, after, [host])
        is_shared = has_shared_vtpm_state(pool, owner)
        local = [] if is_shared else [sr for sr in before if not pool.srs[sr].shared]
        if not (local or (is_shared and target)):
            continue
        source = choose_vtpm_host(pool, local, vtpm_sr_of(pool, owner)).ref
        if target or source != host:
            assert_no_obsolete_vtpm_state(pool, owner, host)
            assert_no_stranded_vtpm(pool, owner, host)
            if error := vtpm_error(pool, owner, host, after, target_sr_uuid(target)):
                raise error
            steps.append(VtpmStep(vm=owner.ref, source=source, sr_uuid=target))
    return steps


def _hand_over_steps(
    pool: Pool, plan: MovePlan, request: Relocation, moves: DiskMoves
) -> list[HandOverStep]:
    """Plan the copies that a running VM's migration builds on, and return the migration's steps."""
    vm, host, options = pool.vms[request.vm], HostRef(request.dest[HOST]), request.all_options
    if vm.resident_on == host:
        return [
            HandOverStep(
                vdi_map={vbd.config.VDI: sr},
                options=options,
                size_bytes=allocated_bytes(pool, vdi_in(pool, vbd)),
            )
            for vbd, sr in moves
        ]
    mirrored = [(vdi_in(pool, vbd), sr) for vbd, sr in moves if _is_mirrored(vm, vbd, host)]
    copied = {
        vbd.config.VDI: plan.add_successor(vdi_in(pool, vbd), sr)
        for vbd, sr in moves
        if not _is_mirrored(vm, vbd, host)
    }
    bases = plan.add_bases(mirrored, is_sparse=_is_sparse(pool, vm, host, moves))
    sizes = (x.physical_utilisation if bases else allocated_bytes(pool, x) for x, _ in mirrored)
    step = HandOverStep(
        vdi_map={vbd.config.VDI: sr for vbd, sr in moves},
        options=options,
        copied=copied,
        bases=bases,
        size_bytes=sum(sizes) + vm.config.memory_dynamic_max,
    )
    return [step]


def accept_hand_over(
    pool: Pool, context: Context, request: Relocation, step: HandOverStep
) -> list[ev.Event]:
    """Validate a move's live migration, and return the events that accept it."""
    vm, host, moves = _validate_disks(pool, request)
    expected = {vdi: vdi in step.copied for vdi in step.vdi_map}
    if vm.power_state is not PowerState.RUNNING:
        raise VmBadPowerState(vm.ref, expected=(PowerState.RUNNING,), actual=vm.power_state)
    if {vbd.config.VDI: not _is_mirrored(vm, vbd, host) for vbd, _ in moves} != expected:
        raise OperationNotAllowed(
            f"the disks of {vm.config.name_label} have changed during its move; migrate it again"
        )
    return _accept_live_move(
        pool, vm, host, moves, context, result_ref=vm.ref, options=request.options, step=step
    )


def _copied_bases(pool: Pool, moves: DiskMoves, step: HandOverStep) -> dict[VdiRef, MatchingBases]:
    """Return each disk's backing image and its copy, or nothing unless all of them have a copy."""
    found = {}
    for vbd, sr in moves:
        vdi = vdi_in(pool, vbd)
        copy = pool.vdis.get(step.bases.get(vdi.parent, NULL_VDI))
        is_usable = copy is not None and copy.is_pristine and copy.parent in pool.vdis
        if vdi.parent == NULL_VDI:
            found[vdi.ref] = MatchingBases(NULL_VDI, NULL_VDI)
        elif (
            copy
            and is_usable
            and (copy.config.SR, copy.config.virtual_size) == (sr, vdi.config.virtual_size)
        ):
            found[vdi.ref] = MatchingBases(vdi.parent, copy.parent)
        else:
            return {}
    return found if step.bases else {}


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
        successor_disk(context, vdi, sr, number) for number, (vdi, sr) in enumerate(vdis)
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
        OperationNotAllowed: the state is local, and can neither move to a shared SR nor keep a disk
            on its host.
    """
    if not vm.VTPMs:
        return ""
    if current := vtpm_sr_of(pool, vm):
        has_state = can_access_vtpm_sr(pool, host, current)
    else:
        srs = _disk_srs(pool, vm, {})
        has_state = any(can_access_sr(pool, host, x) and not pool.srs[x].shared for x in srs)
    is_idle = vm.power_state is PowerState.HALTED and not vm.current_operations
    after, own = _disk_srs(pool, vm, targets), local_host_of(pool, vm)
    target = choose_vtpm_target(pool, vm, after, [host]) if has_state and is_idle else ""
    keeps_disk = any(can_access_sr(pool, own, x) and not pool.srs[x].shared for x in after)
    if not (target or keeps_disk or has_shared_vtpm_state(pool, vm)):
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


# --- Live migration


def _live_vtpm_target(pool: Pool, vm: Vm, host: HostRef, moves: DiskMoves) -> str:
    """Return the location to which a running VM's TPM state moves, or "" if it stays."""
    srs = _disk_srs(pool, vm, {vbd.config.VDI: sr for vbd, sr in moves})
    writers = [host] if _stores_incoming_vtpms(pool, vm, host) else [vm.resident_on, host]
    return choose_vtpm_target(pool, vm, srs, writers) if moves else ""


def _stores_incoming_vtpms(pool: Pool, vm: Vm, host: HostRef) -> bool:
    """Return whether `host` can store the TPM state that arrives with the VM's guest."""
    return host != vm.resident_on and INCOMING_VTPM in pool.hosts[host].capabilities


def _accept_live_move(
    pool: Pool,
    vm: Vm,
    host: HostRef,
    moves: DiskMoves,
    context: Context,
    *,
    result_ref: str,
    options: StringMap,
    step: HandOverStep = _NO_COPIES,
) -> list[ev.Event]:
    """Return the events that record the destination disks and accept the live migration.

    `host` is the destination host, and `result_ref` becomes the task's result. `step` has the copies
    that earlier steps of a move have made.

    Raises:
        HaOperationWouldBreakFailoverPlan: no failover plan would exist after the migration.
    """
    created: list[ev.Event] = []
    vdis = dict(step.copied)
    mirrored = [(vbd, sr) for vbd, sr in moves if vbd.config.VDI not in step.copied]
    bases = {} if vm.resident_on == host else common_base_images(pool, vm, mirrored)
    bases = _copied_bases(pool, mirrored, step) or bases
    for number, (vbd, sr) in enumerate(mirrored):
        vdi = pool.vdis[vbd.config.VDI]
        disk = successor_disk(context, vdi, sr, number)
        assert_can_mirror_to(pool, disk)
        vdis[vdi.ref] = disk.vdi
        parent = bases[vdi.ref].replica if bases else NULL_VDI
        created.append(_record_incomplete_disk(pool, disk, vm, parent))
    _guard_live_plan(pool, context, vm, host, moves)
    vtpm_target = _live_vtpm_target(pool, vm, host, moves)
    moves_vtpm = bool(vtpm_target) or has_local_vtpm(pool, vm)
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
            awaits_vtpm=moves_vtpm and _stores_incoming_vtpms(pool, vm, host),
        ),
    )
    return [*created, with_changes(accepted, destination=host)]


def _guard_live_plan(pool: Pool, context: Context, vm: Vm, host: HostRef, moves: DiskMoves) -> None:
    """Check that a failover plan will still exist after the VM has migrated with these disks.

    The steps of an evacuation are not checked, because the evacuation was checked as a whole.
    """
    if context.actor.kind is ActorKind.MASTER and pool.evacuation_of(vm.resident_on):
        return
    disks = [successor_disk(context, vdi_in(pool, x), sr, n) for n, (x, sr) in enumerate(moves)]
    moved = [*expected_disks(disks), *(sev.VdiMoved(vdi=x.source, to=x.vdi) for x in disks)]
    if vtpm_target := _live_vtpm_target(pool, vm, host, moves):
        moved.append(vev.VtpmMoved(vtpm=vm.VTPMs[0], sr_uuid=target_sr_uuid(vtpm_target)))
    # A replicated VM can still restart on its former host, because its replication is reversed.
    guard_migration_failover_plan(pool, vm, host, context, disks=() if vm.replication else moved)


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
    disks that the guest writes to have such a replica.
    """
    found = {}
    for vbd, sr in moves:
        if not _is_written(vbd):
            continue
        bases = matching_bases(pool, vm, vdi_in(pool, vbd))
        if bases is None or sr != pool.vdis[bases.replica].config.SR:
            return {}
        found[vbd.config.VDI] = bases
    return found
