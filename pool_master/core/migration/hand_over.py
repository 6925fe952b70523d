"""Live migration: the hand-over protocol between source and destination host.

If the destination's final confirmation is lost, libvirt resumes the guest on both hosts (split
brain). vmpool therefore migrates the guest paused, and commits the hand-over in the event log.
VM.pool_migrate, VM.migrate_send within the pool, and VDI.pool_migrate of a disk in use all follow
this protocol. Cross-pool migrations use the same phases.

A host's result ends each phase:

- PREPARE (only if disks move or need activation): the destination creates the new disks, and
  activates the guest's volumes. The guest runs on the source, and keeps running there if this phase
  fails or is cancelled.
- MOVE: the source sends the guest. The instance on the destination stays paused. Rollback is
  possible as long as any part of the guest remains on the source.
- COMMIT: nothing remains on the source, and rollback is impossible. The command to resume the guest
  is repeated until the destination runs the guest, reports that it has none, or is declared dead.

Timeline:

    source       running, sending --> paused --> exited, reports
    event log                                    OperationAdvanced (commit point)
    destination  receiving ---------> paused --------------------> running

Safety:

- The source owns the guest until the event that starts COMMIT is in the event log. This is the
  commit point, after which the destination owns the guest. The destination never resumes the guest
  before it (I1).
- The VM switches to the new disks only when its guest has run, or may have run, on the destination.
  Until then, the old disks contain all writes.
- The old disks are deleted only after the new disks have been observed in use.
- If TPM state moves with the disks, COMMIT begins with a command that only stores it. Until that
  result is in the log, the guest cannot have run, and a failure leaves the VM its old disks. Within
  one host, and to a host without that command, the source writes to both locations during MOVE.
  The old copy stays as long as the old disks are needed (stranded_vtpms.py).
- After a rollback, the new disks are deleted. If no host has access to their SR, the first host
  that regains access deletes them.

See docs/design/migration.md#the-hand-over.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Final

from msgspec.structs import replace

from pool_master.core.devices.running_disks import reconcile_disks
from pool_master.core.devices.vtpm import abandon_local_vtpm_copy, abandon_vtpm_copy, switch_vtpm
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.migration.stranded_vtpms import strand_vtpm
from pool_master.core.rules.domains import (
    events_after_failure,
    is_domain_active,
    is_halted,
    power_state_of,
    translate_error,
)
from pool_master.core.rules.hardware.compatibility import qemu_version
from pool_master.core.rules.hardware.vtpms import HOST_DIRECTORY, has_local_vtpm
from pool_master.core.rules.storage.disks import (
    backing_locations,
    destination_vdis,
    inaccessible_media,
    moves_of,
    vbds_of_vm,
)
from pool_master.core.rules.storage.space import allocated_bytes
from pool_master.core.rules.vm_traits import Trait, operations_with
from pool_master.core.schema.datamodel import EMPTY_MAP
from pool_master.core.state import arguments as args
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.disk_configs import (
    disk_config,
    drives_to_eject,
    incoming_vm_permit,
    storage_config,
    vtpm_storage,
)
from pool_master.core.storage.suspend_images import delete_images
from pool_master.core.vm.deferred_shutdowns import release_waiting
from pool_master.core.vm.operations import advance_operation
from pool_master.core.vm.saga import CommandResult, Saga, fail_on_host_loss
from shared.protocol.messages import (
    CommandFailed,
    CommitMigration,
    HostAction,
    IncomingVmPermit,
    MigrateDomain,
    MoveDisk,
    StoreIncomingVtpm,
)
from shared.protocol.migration import mirrored_disks
from shared.protocol.storage import CreateDisks, DiskConfig, DiskSpec, SpaceExhausted
from shared.settings.definitions import MIGRATION_RATE
from shared.storage.disk_images import RAW
from shared.storage.metadata_cache import reserved_cache_bytes
from shared.xenapi.enums import PowerState, VmOperation
from shared.xenapi.errors import HostNotLive, HostOffline, SrFull, VmMigrateFailed
from shared.xenapi.refs import NULL_HOST, NULL_VDI, NULL_VM, HostRef, TaskRef, VdiRef

_CROSS_POOL_ARGUMENTS: Final = (args.Outgoing, args.Incoming)
MIGRATION_OPERATIONS: Final = operations_with(Trait.MIGRATES)


class Phase(IntEnum):
    """The phase of a migration. Entering COMMIT is the commit point."""

    PREPARE = 0  # the destination creates and activates disks; another pool also creates the VM
    MOVE = 1  # the source migrates the guest
    COMMIT = 2  # the destination resumes the guest


def phase_of(operation: Operation) -> Phase:
    """Return the migration's phase. Within a pool, PREPARE is skipped if it has nothing to do."""
    arguments = operation.arguments
    needs_preparation = (
        destination_vdis(operation)
        or isinstance(arguments, _CROSS_POOL_ARGUMENTS)
        or (
            isinstance(arguments, args.Migration | args.DiskMigration) and arguments.activates_disks
        )
    )
    first = Phase.PREPARE if needs_preparation else Phase.MOVE
    return Phase(min(first + operation.step, Phase.COMMIT))


def is_migration_committed(operation: Operation) -> bool:
    """Return whether the operation is a migration that has passed its commit point."""
    return operation.kind in MIGRATION_OPERATIONS and phase_of(operation) is Phase.COMMIT


# --- Host actions


def create_disks_action(
    pool: Pool, operation: Operation, vm: Vm, contents: Mapping[VdiRef, str] = EMPTY_MAP
) -> CreateDisks | None:
    """Return the action with which the destination host creates and activates disks.

    The result is None if that host has no storage configuration for one of the SRs. `contents` maps
    each new disk from another pool that is not mirrored to the URL of its data.
    """
    specs = []
    for ref in destination_vdis(operation):
        vdi = pool.vdis[ref]
        if vdi.is_temporary:
            continue  # An earlier step of the move has copied it (moves.py).
        storage = storage_config(pool, vdi.config.SR, operation.destination)
        if storage is None:
            return None
        spec = DiskSpec(
            storage=storage,
            name=vdi.location,
            size=vdi.config.virtual_size,
            format=vdi.format,
            source=contents.get(ref, ""),
            source_format=RAW,
            incoming_bytes=_incoming_bytes(pool, operation, vm, ref),
        )
        if (base := pool.vdis.get(vdi.parent)) is not None:
            spec = replace(
                spec,
                source=base.location,
                source_format=base.format,
                source_storage=storage,
                source_layers=backing_locations(pool, base),
                base=base.location,
            )
        specs.append(spec)
    has_no_guest = isinstance(operation.arguments, args.Incoming) and operation.arguments.is_halted
    incoming = () if has_no_guest else _disks_to_activate(pool, operation, vm)
    return CreateDisks(specs=tuple(specs), incoming=incoming)


def _disks_to_activate(pool: Pool, operation: Operation, vm: Vm) -> tuple[DiskConfig, ...]:
    """Return the disks that the destination must activate before the guest can arrive."""
    is_from_other_pool = isinstance(operation.arguments, args.Incoming)
    if operation.destination == vm.resident_on and not is_from_other_pool:
        return ()
    moves = moves_of(operation)
    vdis = (
        (vbd, pool.vdis.get(moves.get(vbd.config.VDI, vbd.config.VDI)))
        for vbd in vbds_of_vm(pool, vm.ref)
        if vbd.currently_attached or is_from_other_pool
    )
    disks = (disk_config(pool, vbd, vdi, operation.destination, vbd.device) for vbd, vdi in vdis)
    return tuple(disk for disk in disks if disk.storage is not None)


def disks_in_ceph(pool: Pool, operation: Operation, vm: Vm) -> tuple[DiskConfig, ...]:
    """Return the disks whose RBD clients the destination must record before the guest runs (I46)."""
    disks = _disks_to_activate(pool, operation, vm)
    return tuple(x for x in disks if x.storage is not None and x.storage.kind.needs_blocklisting)


def _incoming_bytes(pool: Pool, operation: Operation, vm: Vm, copy: VdiRef) -> int:
    """Return the estimated number of bytes that another host will send to the new disk `copy`.

    The result is 0 for a move within one host, and 1 if the size is unknown.
    """
    if isinstance(operation.arguments, args.Incoming):
        return operation.arguments.allocated.get(copy, 0)
    source = next(
        (pool.vdis.get(old) for old, new in moves_of(operation).items() if new == copy), None
    )
    if source is None or operation.destination == vm.resident_on:
        return 0  # The host measures a local disk itself. See `_local_copy`.
    if pool.vdis[copy].parent in pool.vdis:
        return max(1, source.physical_utilisation)  # Only the uppermost image is sent.
    return allocated_bytes(pool, source)


def _local_copy(pool: Pool, operation: Operation) -> DiskSpec | None:
    """Return the specification of the destination disk for a move within one host.

    It includes the source disk and its chain. The operation must move exactly one disk. The result
    is None if the host has no PBD for the destination SR.
    """
    ((old, new),) = moves_of(operation).items()
    source, copy, host = pool.vdis[old], pool.vdis[new], operation.destination
    if (storage := storage_config(pool, copy.config.SR, host)) is None:
        return None
    return DiskSpec(
        storage=storage,
        name=copy.location,
        size=copy.config.virtual_size,
        format=copy.format,
        source=source.location,
        source_format=source.format,
        source_storage=storage_config(pool, source.config.SR, host),
        source_layers=backing_locations(pool, source),
    )


def decide_space_exhausted(pool: Pool, host: HostRef, report: SpaceExhausted) -> list[ev.Event]:
    """Return the event that cancels an uncommitted migration whose destination SR is full.

    The report is ignored unless `host` is the migration's destination, or if the migration is
    already being cancelled.
    """
    operation = pool.operations.get(TaskRef(report.task))
    if not isinstance(operation, Operation) or operation.kind not in MIGRATION_OPERATIONS:
        return []
    if (
        operation.destination != host
        or operation.is_cancelling
        or is_migration_committed(operation)
    ):
        return []
    error = SrFull(str(report.needed), str(report.available))
    return [ev.CancelRequested(task=operation.task, error_info=tuple(error.description))]


def _send_action(pool: Pool, operation: Operation, vm: Vm) -> HostAction | None:
    """Return the action that migrates the guest, or moves its disk within the host.

    The result is None if the guest stays on its host and no disk moves.
    """
    disks = _destination_disks(pool, operation, vm)
    target = "" if _awaits_vtpm(operation) else _vtpm_target(operation)
    vtpm = vtpm_storage(pool, vm, vm.resident_on, target) if target else None
    if operation.destination == vm.resident_on:
        if not disks:
            return None
        return MoveDisk(disk=disks[0], copy=_local_copy(pool, operation), vtpm_target=vtpm)
    assert isinstance(operation.arguments, args.Migration | args.DiskMigration)
    action = migrate_action_to(pool.hosts[operation.destination], operation.arguments.route)
    above = _shared_base_locations(pool, operation, vm)
    if isinstance(operation.arguments, args.DiskMigration) and not operation.arguments.above:
        above = empty_destinations(disks)
    drives = drives_to_eject(pool, vm, operation.destination)
    return replace(
        action,
        options=pool.record.migration_defaults | operation.arguments.options,
        rate_mib=MIGRATION_RATE.value_in(pool.record.other_config),
        disks=disks,
        above=above,
        drives=drives,
        vtpm_target=vtpm,
    )


def empty_destinations(disks: tuple[DiskConfig, ...]) -> dict[str, str]:
    """Return `MigrateDomain.above` for new disks without backing images, so that holes are skipped.

    An empty qcow2 image reads as zeros, even in a reused logical volume. So does a new raw file,
    and a raw volume is zeroed at its creation. Network disks get a full mirror
    (docs/design/storage.md#sparse-disks).

    The source host still copies everything if one of its disks has a backing image.
    """
    mirrored = mirrored_disks(disks)
    return {} if any(x.network_access for x in mirrored) else {x.device: "" for x in mirrored}


def _vtpm_target(operation: Operation) -> str:
    """Return the location to which the VM's TPM state moves, or "" if it stays."""
    arguments = operation.arguments
    return arguments.vtpm_target if isinstance(arguments, args.DiskMigration) else ""


def _awaits_vtpm(operation: Operation) -> bool:
    """Return whether the destination has yet to store the TPM state, and so has not run the guest."""
    return isinstance(operation.arguments, args.DiskMigration) and operation.arguments.awaits_vtpm


def _shared_base_locations(pool: Pool, operation: Operation, vm: Vm) -> dict[str, str]:
    """Return, by device, the location of the base image that the destination also has.

    The location is "" for a disk without a base image. The result is empty if any of the images has
    been merged since the migration was accepted.
    """
    arguments = operation.arguments
    bases = arguments.above if isinstance(arguments, args.DiskMigration) else {}
    if any(image not in pool.vdis for image in bases.values() if image != NULL_VDI):
        return {}
    return {
        vbd.device: base.location if (base := pool.vdis.get(bases[vbd.config.VDI])) else ""
        for vbd in vbds_of_vm(pool, vm.ref)
        if vbd.config.VDI in bases
    }


def migrate_action_to(destination: Host, route: args.MigrationRoute | None = None) -> MigrateDomain:
    """Return the host action that migrates a guest to `destination` without moving disks.

    Only the data takes the `route`. libvirt's own connection uses the management address, which is
    also the name in the destination's certificate.
    """
    return MigrateDomain(
        destination_host=destination.uuid,
        destination_uri=destination.migrate_uri,
        migrate_uri=route.destination if route else destination.address,
        tls_hostname=destination.address if route else "",
        qemu_version=qemu_version(destination),
    )


def _commit_action(pool: Pool, operation: Operation, vm: Vm) -> HostAction:
    storage = vtpm_storage(pool, vm, operation.destination, _vtpm_target(operation))
    if _awaits_vtpm(operation):
        return StoreIncomingVtpm(storage=storage)
    return CommitMigration(
        moves_disks=bool(destination_vdis(operation)),
        disks=disks_in_ceph(pool, operation, vm),
        vtpm_storage=storage,
    )


def incoming_permits(pool: Pool, host: HostRef, vm_uuid: str) -> tuple[IncomingVmPermit, ...]:
    """Return the permit with which `host` admits this VM's incoming migration, if there is one.

    The tuple has at most one entry, which lists all resources that the guest may use on the host.
    Only a migration in the MOVE phase counts.
    """
    vm = pool.vm_of_uuid(vm_uuid)
    for operation in () if vm is None else pool.operations_of(vm):
        is_in_transit = operation.kind in MIGRATION_OPERATIONS and phase_of(operation) is Phase.MOVE
        if vm is None or not is_in_transit or operation.destination != host:
            continue
        disks = _destination_disks(pool, operation, vm)
        if isinstance(operation.arguments, args.Incoming):
            permit = incoming_vm_permit(
                pool, vm, host, source=operation.arguments.address, disks=disks
            )
            authority, memory_max = operation.arguments.authority, vm.config.memory_static_max
            permit = replace(permit, cache_max=reserved_cache_bytes(vm.config.platform))
            return (replace(permit, authority=authority, memory_max=memory_max),)
        source = pool.hosts[vm.resident_on].address
        permit = incoming_vm_permit(pool, vm, host, source=source, disks=disks)
        arguments = operation.arguments
        route = (
            arguments.route if isinstance(arguments, args.Migration | args.DiskMigration) else None
        )
        return (replace(permit, data_source=route.source) if route else permit,)
    return ()


def _destination_disks(pool: Pool, operation: Operation, vm: Vm) -> tuple[DiskConfig, ...]:
    """Return the destination host's configuration of each attached disk that moves."""
    vdis = moves_of(operation)
    return tuple(
        disk_config(pool, vbd, pool.vdis[vdis[vbd.config.VDI]], operation.destination, vbd.device)
        for vbd in vbds_of_vm(pool, vm.ref)
        if vbd.config.VDI in vdis and vbd.currently_attached
    )


# --- Results from the hosts


def _handle_result(
    pool: Pool, operation: Operation, vm: Vm, result: CommandResult
) -> list[ev.Event]:
    """Return the events for a host's result, which ends the migration's current phase."""
    match phase_of(operation):
        case Phase.PREPARE if isinstance(result, CommandFailed):
            return roll_back_migration(pool, operation, vm, result)
        case Phase.PREPARE if not pool.may_run(vm.ref, vm.resident_on):
            return _fail_without_source(pool, operation, vm)
        case Phase.PREPARE:
            return [advance_operation(operation, vm.resident_on)]
        case Phase.MOVE:
            return _handle_send_result(pool, operation, vm, result)
        case Phase.COMMIT if _awaits_vtpm(operation):
            return _handle_store_result(pool, operation, vm, result)
        case Phase.COMMIT:
            return _handle_commit_result(pool, operation, vm, result)


def _fail_without_source(pool: Pool, operation: Operation, vm: Vm) -> list[ev.Event]:
    """Return the events that fail a migration whose source was declared dead during PREPARE.

    The destination is told to forget the guest, so that it releases the guest's volumes.
    """
    error = HostOffline(vm.resident_on)
    return [
        ev.TaskFailed(task=operation.task, error_info=tuple(error.description)),
        *release_waiting(pool, operation, vm, vm.resident_on),
        ev.StaleDomainFound(
            host=operation.destination, vm_uuid=vm.uuid, incarnation=operation.incarnation
        ),
        *_discard_new_disks(pool, operation),
    ]


def _handle_send_result(
    pool: Pool, operation: Operation, vm: Vm, result: CommandResult
) -> list[ev.Event]:
    """Return the events for the source host's result: commit, rollback, or a lost guest."""
    if not has_left_source(result):
        assert isinstance(result, CommandFailed)
        return roll_back_migration(pool, operation, vm, result)
    if not pool.may_run(vm.ref, operation.destination):
        # The guest has left the source, but the destination has been declared dead with all its
        # guests.
        if _awaits_vtpm(operation):
            return _halt_on_old_disks(pool, operation, vm)
        lost = switch_to_new_disks(pool, operation, is_lost=True)
        return [*_halt_lost_guest(pool, operation, vm, have_disks_moved=True), *lost]
    return [advance_operation(operation, operation.destination)]


def has_left_source(result: CommandResult) -> bool:
    """Return whether the source host's result means that the guest has left it.

    A failed command also counts if it had started and no domain remains, because the failure can
    occur after the guest has left.
    """
    if not isinstance(result, CommandFailed):
        return True
    return result.was_started and result.observation is None


def roll_back_migration(
    pool: Pool, operation: Operation, vm: Vm, result: CommandFailed
) -> list[ev.Event]:
    """Return the events that fail a migration whose guest did not leave the source.

    The guest is either still on the source, or has stopped there. The new disks and any instance on
    the destination are removed.
    """
    was_started = phase_of(operation) is Phase.MOVE and result.was_started
    changes = events_after_failure(operation, vm, result.observation) if was_started else []
    if result.observation is not None and not is_halted(vm, changes):
        # The guest's CD media may have been ejected already.
        changes += reconcile_disks(pool, vm.resident_on, vm, result.observation)
    error = translate_error(pool, operation, vm, result)
    is_gone = is_halted(vm, changes)
    return [
        *changes,
        ev.TaskFailed(task=operation.task, error_info=error),
        *release_waiting(pool, operation, vm, vm.resident_on, is_gone=is_gone),
        *(mark_destination_stale(pool, operation, vm) if was_started else []),
        *_discard_new_disks(pool, operation),
    ]


def _handle_store_result(
    pool: Pool, operation: Operation, vm: Vm, result: CommandResult
) -> list[ev.Event]:
    """Return the events for the destination's result of the command that stores the TPM state."""
    advanced = advance_operation(operation, operation.destination)
    if isinstance(result, CommandFailed):
        return [advanced]
    if result.observation is None:
        return _halt_on_old_disks(pool, operation, vm)
    return [with_changes(advanced, has_stored_vtpm=True)]


def _halt_on_old_disks(pool: Pool, operation: Operation, vm: Vm) -> list[ev.Event]:
    """Return the events for a guest that has left the source, and has never run on the destination."""
    halted = _halt_lost_guest(pool, operation, vm, have_disks_moved=False)
    return [*halted, *_discard_new_disks(pool, operation)]


def _handle_commit_result(
    pool: Pool, operation: Operation, vm: Vm, result: CommandResult
) -> list[ev.Event]:
    """Return the events for the destination's result of the command that resumes the guest.

    If the guest is active there, the migration ends and the VM switches to its new disks. If the
    destination reports that the guest is gone, the VM is halted and the task fails. A command that
    failed without an active guest is retried.

    After an arrival, CD media that the destination cannot access are recorded as ejected. If the
    guest has arrived but could not be resumed, the VM becomes Paused and the task fails.
    """
    observation = result.observation
    is_active = (
        observation is not None
        and is_domain_active(observation)
        and observation.incarnation == operation.incarnation
    )
    if isinstance(result, CommandFailed) and (not is_active or result.code == HostNotLive.code):
        # The guest has left the source. Retry until the destination runs it, reports that it has no
        # such guest, or is declared dead.
        return [advance_operation(operation, operation.destination)]
    if observation is None or not is_active:
        # A guest that ran on the destination before it stopped has written to the new disks.
        if observation is None:
            return _halt_on_old_disks(pool, operation, vm)
        halted = _halt_lost_guest(pool, operation, vm, have_disks_moved=True)
        return [*halted, *switch_to_new_disks(pool, operation)]
    media = inaccessible_media(pool, vm.ref, [operation.destination])
    migrated = ev.VmMigrated(
        vm=vm.ref,
        host=operation.destination,
        domid=observation.domid,
        console_rfb=observation.console_rfb,
        console_vt100=observation.console_vt100,
    )
    is_paused = (power_state_of(observation), vm.power_state) == (
        PowerState.PAUSED,
        PowerState.RUNNING,
    )
    end: ev.TaskSucceeded | ev.TaskFailed
    end = ev.TaskSucceeded(task=operation.task, result=_task_result(operation))
    if is_paused and isinstance(result, CommandFailed):
        # The guest has arrived but cannot run, for example because of a lock manager. It stays
        # paused, and can be unpaused later.
        error = translate_error(pool, operation, vm, result)
        end = ev.TaskFailed(task=operation.task, error_info=error)
    return [
        *([] if vm.resident_on == operation.destination else [migrated]),
        *(sev.VbdEjected(vbd=vbd.ref) for vbd in media),
        *([ev.VmPaused(vm=vm.ref)] if is_paused else []),
        end,
        *switch_to_new_disks(pool, operation),
        *(
            []
            if _vtpm_target(operation)
            else abandon_local_vtpm_copy(pool, vm, operation.destination)
        ),
        *release_waiting(pool, operation, vm, operation.destination),
    ]


def _task_result(operation: Operation) -> str:
    match operation.arguments:
        case args.DiskMigration(returns=ref):
            return f"<value>{ref}</value>"
        case _:
            return ""


def _halt_lost_guest(
    pool: Pool, operation: Operation, vm: Vm, *, have_disks_moved: bool
) -> list[ev.Event]:
    """Return the events that halt a VM whose guest was lost in transit, and fail the task.

    `have_disks_moved` means that the VM switches to the new disks.

    The events also release the operations that wait for the migration, and mark any instance on the
    destination as stale.
    """
    error = VmMigrateFailed(
        vm.ref, vm.resident_on, operation.destination, "the guest did not arrive"
    )
    failed = ev.TaskFailed(task=operation.task, error_info=tuple(error.description))
    # If only a disk moved, the host may still have the domain's definition.
    stale_incarnation = operation.incarnation if vm.resident_on == operation.destination else 0
    halted = ev.VmHalted(vm=vm.ref, reason="lost in migration", incarnation_left=stale_incarnation)
    released = release_waiting(
        pool, operation, vm, vm.resident_on, is_gone=True, have_disks_moved=have_disks_moved
    )
    vtpm = _strand_local_vtpm(pool, operation, vm) if have_disks_moved else []
    return [halted, failed, *vtpm, *released, *mark_destination_stale(pool, operation, vm)]


def _strand_local_vtpm(pool: Pool, operation: Operation, vm: Vm) -> list[ev.Event]:
    stays_local = has_local_vtpm(pool, vm) and not _vtpm_target(operation)
    return strand_vtpm(pool, vm, operation.destination) if stays_local else []


# --- Host failures and cleanup


def _handle_host_loss(pool: Pool, operation: Operation, vm: Vm) -> list[ev.Event]:
    """Return the events that fail a migration whose current host was declared dead.

    Before the commit point, the new disks and any instance on the destination are removed. After
    it, the VM is halted unless it already resides on the dead host. It switches to the new disks if
    its guest may have run there.
    """
    host = operation.host
    if not is_migration_committed(operation):
        cleanup = [
            *mark_destination_stale(pool, operation, vm),
            *_discard_new_disks(pool, operation, dead_host=host),
        ]
        return fail_on_host_loss(pool, operation, vm, *cleanup)
    failed = ev.TaskFailed(task=operation.task, error_info=(HostOffline.code, host))
    if vm.resident_on == host:
        return [failed, *switch_to_new_disks(pool, operation, is_lost=True)]
    # The guest had already left the source, so it was on the dead host.
    if may_have_run := not _awaits_vtpm(operation):
        cleanup = switch_to_new_disks(pool, operation, is_lost=True)
        cleanup += _strand_local_vtpm(pool, operation, vm)
    else:
        cleanup = _discard_new_disks(pool, operation, dead_host=host)
    halted = ev.VmHalted(vm=vm.ref, reason="lost in migration")
    released = release_waiting(
        pool, operation, vm, vm.resident_on, is_gone=True, have_disks_moved=may_have_run
    )
    return [halted, failed, *cleanup, *released, *mark_destination_stale(pool, operation, vm)]


def mark_destination_stale(pool: Pool, operation: Operation, vm: Vm) -> list[ev.Event]:
    """Return the event that orders the destination to remove its instance of the guest.

    This follows a failed migration. The instance can be complete, because the migration may have
    failed only when the destination's final confirmation was lost. There is no event if the
    destination cannot have an instance.
    """
    destination = operation.destination
    if phase_of(operation) is Phase.PREPARE or vm.resident_on == destination:
        return []
    if not pool.may_run_guests(destination):
        return []
    return [
        ev.StaleDomainFound(host=destination, vm_uuid=vm.uuid, incarnation=operation.incarnation)
    ]


def _discard_new_disks(
    pool: Pool, operation: Operation, *, dead_host: HostRef = NULL_HOST
) -> list[ev.Event]:
    """Return the events that delete the new disks and TPM state of a failed migration.

    `dead_host` has just been declared dead, and is therefore not chosen to delete them.
    """
    events = delete_images(
        pool, list(destination_vdis(operation)), operation.task, lost_host=dead_host
    )
    vm, target, phase = pool.vms[operation.vm], _vtpm_target(operation), phase_of(operation)
    if phase is Phase.COMMIT and vm.resident_on != operation.destination:
        writer, has_copy = operation.destination, bool(target) or has_local_vtpm(pool, vm)
    else:
        is_written = phase is not Phase.PREPARE and not _awaits_vtpm(operation)
        writer, has_copy = vm.resident_on, bool(target) and is_written
    if has_copy:
        events += abandon_vtpm_copy(pool, vm, target, writer=writer, dead_host=dead_host)
    return events


def switch_to_new_disks(
    pool: Pool, operation: Operation, *, is_lost: bool = False
) -> list[ev.Event]:
    """Return the events that switch the VM to its new disks, and delete the old disks.

    `is_lost` means that the destination was declared dead before it could confirm the migration.
    The old disks are then kept. TPM state that moves with the disks is switched too.
    """
    vdis = moves_of(operation)
    left_by = NULL_VM if is_lost else operation.vm
    moved = [sev.VdiMoved(vdi=old, to=new, left_by=left_by) for old, new in vdis.items()]
    vtpm: list[ev.Event] = []
    if target := _vtpm_target(operation):
        vm, dead_host = pool.vms[operation.vm], operation.destination if is_lost else NULL_HOST
        vtpm = switch_vtpm(pool, vm, target, writer=vm.resident_on, dead_host=dead_host)
        if is_lost and target == HOST_DIRECTORY:
            # The old disks need the old copy if the destination never returns.
            vtpm = [vtpm[0], *strand_vtpm(pool, vm, operation.destination)]
    return [*moved, *vtpm, *([] if is_lost else delete_images(pool, list(vdis), operation.task))]


MIGRATION: Final = Saga(
    operations=(VmOperation.POOL_MIGRATE, VmOperation.MIGRATE_SEND),
    steps=(create_disks_action, _send_action, _commit_action),
    step_of=phase_of,
    on_result=_handle_result,
    on_host_lost=_handle_host_loss,
)


def complete_offline_move(pool: Pool, operation: StorageOperationRecord) -> list[ev.Event]:
    """Return the events that complete an offline disk move after all disks are copied.

    The VMs switch to the new disks, and the old disks are deleted.
    """
    old = [new_disk.source for new_disk in operation.new_disks]
    moved = [
        sev.VdiMoved(vdi=new_disk.source, to=new_disk.vdi, left_by=operation.vm)
        for new_disk in operation.new_disks
    ]
    arguments, vm, vtpm = operation.arguments, pool.vms.get(operation.vm), []
    if vm is not None and isinstance(arguments, args.Relocation):
        vtpm = switch_vtpm(pool, vm, arguments.vtpm_target, writer=operation.host)
    return [*moved, *vtpm, *delete_images(pool, old, operation.task)]
