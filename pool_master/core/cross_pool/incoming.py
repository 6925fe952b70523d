"""Cross-pool migration, destination side: receives a VM from another pool.

Two pools share no event log and no coordinator, yet the guest must never run in both (split brain).
This pool only responds. The source pool repeats each request until it gets a response, and every
response is derived from this pool's event log, so any leader can continue the migration.

The migration has the phases of migration/hand_over.py:

- PREPARE: the VM and its incomplete disks are recorded, and the destination host creates the disks.
  The host also copies the contents of read-only disks, and of all disks of a halted VM.
- MOVE: the source host sends the guest, which arrives paused. This pool waits.
- COMMIT: the source pool has reported that nothing of the guest remains there. Entering this phase
  is the commit point, after which the destination host resumes the guest.

Safety:

- The VM and its disks are in the event log before a host stores any part of them, so they can
  always be cleaned up.
- The guest never runs here before the commit point. Until then, a rollback removes the VM and its
  disks.
- After the commit point this pool owns the VM, even if the destination host fails. The only
  exception is a report from that host that the guest never arrived.

See docs/design/migration.md#between-pools.
"""

from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.cross_pool.migrate_send import (
    MigrationRequest,
    MigrationResponse,
    MigrationState,
    SentVm,
    Stage,
)
from pool_master.core.devices.limits import request_limits
from pool_master.core.devices.vbd import choose_userdevice
from pool_master.core.devices.vif import check_device, check_mac
from pool_master.core.devices.vif_locks import check_addresses
from pool_master.core.devices.vtpm import assert_can_create_vtpm, destroy_vtpms
from pool_master.core.ha.overcommit import guard_failover_plan
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log import storage_events as sev
from pool_master.core.log import vtpm_events as vev
from pool_master.core.log.context import Context
from pool_master.core.migration.disk_migration import STORAGE_MIGRATION_CAPABILITY
from pool_master.core.migration.hand_over import (
    Phase,
    create_disks_action,
    disks_in_ceph,
    phase_of,
)
from pool_master.core.protection.backup.overdue import need_backups_from_now
from pool_master.core.rules.access.revocation import changed_subjects
from pool_master.core.rules.capacity.placement import host_error, requirements_of
from pool_master.core.rules.copying.adjustments import (
    adjust_record,
    adjust_vm,
    label_with_device,
    report_adjustments,
)
from pool_master.core.rules.copying.derivation import Derivation, describe_changes, import_alert
from pool_master.core.rules.domains import is_domain_active, started_event
from pool_master.core.rules.hardware.compatibility import compatibility_error
from pool_master.core.rules.hardware.vtpms import choose_vtpm_sr
from pool_master.core.rules.lookup import network_of, sr_of
from pool_master.core.rules.networks.address_conflicts import arrival_error
from pool_master.core.rules.networks.security_groups import (
    checked_names,
    derived_vif,
    missing_groups,
)
from pool_master.core.rules.networks.vifs import VIF_LOCK_ROLE, new_vif, nics_on
from pool_master.core.rules.storage.disks import (
    destination_vdis,
    device_names,
    has_no_disk,
    missing_sr,
    vbds_of_vm,
)
from pool_master.core.rules.storage.sr_types import new_disk_format, new_disk_location
from pool_master.core.schema.adjustment import Adjustment
from pool_master.core.schema.datamodel import EMPTY_MAP
from pool_master.core.state import arguments as args
from pool_master.core.state.network import VifConfig
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm, VmConfig
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.disk_configs import disk_config, vtpm_storage
from pool_master.core.storage.sr import guard_new_disk
from pool_master.core.storage.suspend_images import delete_images
from pool_master.core.storage.vdi import new_disk, validate_disk_size
from pool_master.core.vm.cloning import new_vbd
from pool_master.core.vm.creation import created_vm, new_vm
from pool_master.core.vm.operations import accept, advance_operation
from pool_master.core.vm.saga import CommandResult, Saga
from shared.limits.names import is_uuid, validate
from shared.protocol.messages import (
    CommandFailed,
    CommitMigration,
    HostAction,
    MigrateDomain,
)
from shared.xenapi.enums import TaskStatus, VmOperation
from shared.xenapi.errors import (
    DuplicateVm,
    HostNotLive,
    HostOffline,
    OperationNotAllowed,
    ReportedError,
    TaskCancelled,
    VmIncompatibleWithThisHost,
    VmMigrateFailed,
    VmRequiresSr,
    XenApiError,
)
from shared.xenapi.refs import (
    NULL_HOST,
    NULL_VDI,
    HostRef,
    TaskRef,
    VdiRef,
    VmRef,
    VtpmRef,
    derive_ref,
)

# The error codes of an incoming migration that was rolled back: its guest never ran in this pool.
ROLLBACK_ERRORS: Final = ((TaskCancelled.code,), (VmMigrateFailed.code,))


def decide_request(
    pool: Pool,
    request: MigrationRequest,
    host: HostRef,
    context: Context,
    *,
    terms: args.TicketTerms = args.TicketTerms(),
) -> list[ev.Event]:
    """Return the events for a request of the source pool. A repeated request has no effect.

    PREPARE creates the VM, COMMIT commits the migration, and ABANDON rolls it back. CHECK only
    validates the VM, and MOVE changes nothing. `context.task` identifies the migration.

    Args:
        host: the host for which the ticket was issued. It is null if this master does not know the
            ticket, for example because another master issued it.
        terms: the conditions of the ticket, which are stored with the operation.

    Raises:
        XenApiError: this pool cannot accept the VM.
    """
    operation = pool.operations.get(context.task)
    if operation is None:
        is_new = request.stage is Stage.PREPARE and context.task not in pool.tasks
        if request.sent is None or not (is_new or request.stage is Stage.CHECK):
            return []
        created = _create_vm(pool, request.sent, host, context, terms=terms)
        return created if is_new else []
    assert isinstance(operation, Operation)
    phase = phase_of(operation)
    if request.stage is Stage.COMMIT and phase is Phase.MOVE:
        if _is_halted(operation):
            end = ev.TaskSucceeded(task=operation.task, result=f"<value>{operation.vm}</value>")
            return [*_complete_disks(operation), end]
        return [advance_operation(operation, operation.host)]
    return decide_abandon(pool, context.task) if request.stage is Stage.ABANDON else []


def uncommitted_migrations(pool: Pool) -> list[TaskRef]:
    """Return the tasks of incoming migrations that have not reached the commit point."""
    return [
        task
        for task, operation in pool.in_flight(Operation).items()
        if isinstance(operation.arguments, args.Incoming)
        and phase_of(operation) is not Phase.COMMIT
    ]


def decide_abandon(pool: Pool, task: TaskRef) -> list[ev.Event]:
    """Return the events that roll back an incoming migration, unless it is committed.

    This is used when the source pool abandons the migration or stops sending requests.

    While the host is copying the disks of a halted VM, only cancellation is requested. The rollback
    follows when the host has stopped.
    """
    operation = pool.operations.get(task)
    if task not in uncommitted_migrations(pool) or not isinstance(operation, Operation):
        return []
    if _is_halted(operation) and phase_of(operation) is Phase.PREPARE:
        # The host is still writing to the disks. They are deleted after it has stopped.
        return [] if operation.is_cancelling else [ev.CancelRequested(task=task)]
    return _roll_back(pool, operation, TaskCancelled(task))


def is_revoked(pool: Pool, task: TaskRef) -> bool:
    """Return whether the account that authorized a migration has been changed or removed since."""
    operation = pool.operations.get(task)
    if not isinstance(operation, Operation) or not isinstance(operation.arguments, args.Incoming):
        return False
    return bool(changed_subjects(pool, operation.arguments.terms.subjects))


def decide_revoked(pool: Pool, task: TaskRef) -> list[ev.Event]:
    """Return the events that roll back a migration whose ticket was revoked, if safe.

    A rollback is safe only in the PREPARE phase. Once this pool is ready for the guest, the source
    pool may have passed its commit point, and removing the VM would lose the guest. The source pool
    must then abandon or commit the migration.
    """
    operation = pool.operations.get(task)
    is_preparing = isinstance(operation, Operation) and phase_of(operation) is Phase.PREPARE
    return decide_abandon(pool, task) if is_preparing else []


def _is_halted(operation: Operation) -> bool:
    return isinstance(operation.arguments, args.Incoming) and operation.arguments.is_halted


def _new_incoming_vm(sent: SentVm, settings: VmConfig, context: Context) -> ev.VmCreated:
    created = new_vm(context.command_id, settings, uuid=sent.uuid)
    return with_changes(created, awaits_manual_start=sent.awaits_manual_start and sent.is_halted)


def _create_vm(
    pool: Pool, sent: SentVm, host: HostRef, context: Context, *, terms: args.TicketTerms
) -> list[ev.Event]:
    """Return the events that create the VM and its devices, and accept its migration.

    The VM's settings may be adjusted for this pool, and the events include alerts that list the
    changes.

    Raises:
        XenApiError: the ticket is unknown (`host` is null), or this pool cannot accept the VM.
    """
    if host == NULL_HOST:
        raise OperationNotAllowed(
            "the migration ticket has expired or was revoked; call host.migrate_receive again"
        )
    _validate_identifiers(sent)
    _check_uuid_is_free(pool, sent.uuid, host)
    settings, adjustments = adjust_vm(pool, context, Derivation.MIGRATION, sent.config)
    draft = Draft(pool, context)
    ref = created_vm(context)
    draft.add(_new_incoming_vm(sent, settings, context))
    draft.add(*_report_lost_settings(draft.pool, sent, draft.pool.vms[ref], context))
    vifs, vif_adjustments = _create_vifs(draft.pool, ref, sent, context)
    adjustments += vif_adjustments
    draft.add(*report_adjustments(sent.uuid, settings.name_label, adjustments, context.command_id))
    if sent.vtpm is not None:
        draft.add(_create_vtpm(pool, ref, sent, context))
    draft.add(*vifs)
    vdis = _create_vdis(pool, ref, sent, context)
    draft.add(*vdis.values())
    for number, disk in enumerate(sent.disks):
        vdi = vdis[number].vdi if number in vdis else NULL_VDI
        device = choose_userdevice(draft.pool, ref, disk.vbd.userdevice)
        config = with_changes(disk.vbd, VM=ref, VDI=vdi, userdevice=device)
        draft.add(new_vbd(context.command_id, number, config))
    vm = draft.pool.vms[ref]
    conflict = None if sent.is_halted else arrival_error(draft.pool, vm)
    if error := conflict or _host_error(draft.pool, vm, sent, host):
        raise error
    arguments = args.Incoming(
        source=sent.pool,
        address=sent.address,
        authority=sent.authority,
        vdis=tuple(created.vdi for created in vdis.values()),
        devices={disk.vbd.userdevice: disk.device for disk in sent.disks},
        is_halted=sent.is_halted,
        allocated=_allocated_sizes(sent, vdis),
        contents={
            x.vdi: url for n, x in vdis.items() if (url := sent.disks[n].content) or sent.is_halted
        },
        terms=terms,
    )
    kind, incarnation = VmOperation.MIGRATE_SEND, sent.incarnation
    accepted = accept(vm, kind, context, host=host, incarnation=incarnation, arguments=arguments)
    return guard_failover_plan(
        pool, [*draft.events, with_changes(accepted, destination=host)], context
    )


def _check_uuid_is_free(pool: Pool, uuid: str, host: HostRef) -> None:
    """Raise an error if a VM of this pool, or a stale domain on `host`, has this UUID."""
    if known := pool.uuids.get(("VM", uuid)):
        raise DuplicateVm(known)
    if any((x.host, x.vm_uuid) == (host, uuid) for x in pool.stale_domains.values()):
        raise OperationNotAllowed(
            "the destination host has not yet removed a stale domain of the VM; try again later"
        )


def _report_lost_settings(pool: Pool, sent: SentVm, vm: Vm, context: Context) -> list[ev.Event]:
    """Return the alerts about the settings and schedules that the arriving VM no longer has."""
    notes = describe_changes(Derivation.MIGRATION, sent.config, vm.config)
    if sent.has_snapshot_schedule:
        notes.append("Its snapshot schedule was not carried over.")
    return [
        *import_alert(vm.uuid, vm.config.name_label, notes, context.command_id),
        *(need_backups_from_now(pool, vm, context.now) if sent.has_automatic_backups else ()),
    ]


def _allocated_sizes(sent: SentVm, vdis: dict[int, sev.VdiCreated]) -> dict[VdiRef, int]:
    """Return the source pool's estimate of the bytes of data in each new disk, if known.

    An estimate is capped at the disk's virtual size.
    """
    return {
        created.vdi: min(sent.disks[number].allocated, created.config.virtual_size)
        for number, created in vdis.items()
        if sent.disks[number].allocated > 0
    }


def _validate_identifiers(sent: SentVm) -> None:
    """Validate the UUIDs, addresses and device numbers that the source pool has sent.

    Any holder of a ticket can choose these values, and hosts use them in paths and domain
    definitions.

    Raises:
        XenApiError: a value is invalid.
    """
    validate(sent.uuid, is_uuid, "uuid")
    if sent.vtpm is not None:
        validate(sent.vtpm.uuid, is_uuid, "VTPM")
    for vif in sent.vifs:
        check_addresses(vif)
        check_device(vif)
        check_mac(vif.MAC)


def _create_vifs(
    pool: Pool, vm: VmRef, sent: SentVm, context: Context
) -> tuple[list[nev.VifCreated], list[Adjustment]]:
    """Return the events that create the VM's VIFs, and the adjustments to their settings."""
    created, adjustments = [], []
    for vif in sent.vifs:
        requested = with_changes(vif, VM=vm, network=network_of(pool, vif.network).ref)
        config, changes = adjust_record(pool, context, "VIF", requested)
        names = checked_names(pool, config.security_groups, may_be_missing=True)
        if not sent.is_halted:
            _assert_filter_follows(pool, requested, names)
        config, notes = derived_vif(pool, with_changes(config, security_groups=names))
        created.append(new_vif(context.command_id, config))
        adjustments += label_with_device(f"VIF {vif.device}", [*changes, *notes])
    return created, adjustments


def _assert_filter_follows(pool: Pool, vif: VifConfig, permitted: tuple[str, ...]) -> None:
    """Refuse a running guest whose NIC would lose a security group."""
    if missing := missing_groups(pool, vif.security_groups):
        raise OperationNotAllowed(
            f"the destination pool lacks the security group {', '.join(missing)}: create it there"
        )
    if vif.security_groups and not permitted:
        raise OperationNotAllowed(
            f"the VM has security groups, so the destination pool's user needs the role {VIF_LOCK_ROLE}"
        )


def _create_vtpm(pool: Pool, vm: VmRef, sent: SentVm, context: Context) -> ev.Event:
    """Return the event that creates the VTPM of an incoming VM."""
    assert sent.vtpm is not None
    assert_can_create_vtpm(pool, sent.uuid)
    return vev.VtpmCreated(
        vtpm=VtpmRef(derive_ref(context.command_id, "VTPM")),
        uuid=sent.vtpm.uuid,
        vm=vm,
        is_unique=sent.vtpm.is_unique,
        has_state=sent.vtpm.has_state,
        sr_uuid=choose_vtpm_sr(pool, [disk.vdi.SR for disk in sent.disks if disk.vdi is not None]),
    )


def _create_vdis(
    pool: Pool, vm: VmRef, sent: SentVm, context: Context
) -> dict[int, sev.VdiCreated]:
    """Return the events that create the destination disks, keyed by index in `sent.disks`.

    Empty drives are skipped. The disks are recorded as incomplete.

    Raises:
        XenApiError: an SR is unknown, or cannot accept the disk.
    """
    created = {}
    for number, disk in enumerate(sent.disks):
        if disk.vdi is None:
            continue
        sr = sr_of(pool, disk.vdi.SR)
        guard_new_disk(pool, sr)
        size = validate_disk_size(sr, disk.vdi.virtual_size)
        config = with_changes(disk.vdi, virtual_size=size, sm_config=EMPTY_MAP)
        planned = new_disk(context, config, number)
        created[number] = sev.VdiCreated(
            vdi=planned.vdi,
            uuid=planned.uuid,
            config=planned.config,
            location=new_disk_location(pool, planned),
            format=new_disk_format(pool, planned),
            image_of=vm,
            is_incomplete=True,
        )
    return created


def _host_error(pool: Pool, vm: Vm, sent: SentVm, ref: HostRef) -> XenApiError | None:
    """Return the reason why host `ref` cannot accept the VM, or None if it can."""
    if sent.is_halted:
        return _storage_access_error(pool, vm, ref)
    arriving = with_changes(vm, scheduled_to_be_resident_on=ref)  # Its metadata cache counts.
    if error := host_error(pool, requirements_of(pool, arriving), ref):
        return error
    host = pool.hosts[ref]
    if not host.can_migrate:
        return VmIncompatibleWithThisHost(vm.ref, ref, "its hypervisor does not support migration")
    if sent.cpu_vendor not in {"", host.cpu_info.get("vendor", "")}:
        return VmIncompatibleWithThisHost(vm.ref, ref, "CPUs of different vendors")
    if (
        any(disk.vdi for disk in sent.disks)
        and STORAGE_MIGRATION_CAPABILITY not in host.capabilities
    ):
        return OperationNotAllowed(f"host {ref} does not support live storage migration")
    return compatibility_error(with_changes(vm, last_boot_CPU_flags=sent.cpu_flags), host)


def _storage_access_error(pool: Pool, vm: Vm, host: HostRef) -> XenApiError | None:
    """Return the reason why the host cannot receive a halted VM's disks, or None.

    For a halted VM, the host only has to be reachable and to have access to the SRs.
    """
    if not pool.is_reachable(host):
        return HostOffline(host)
    missing = missing_sr(pool, vm, host)
    return None if missing is None else VmRequiresSr(vm.ref, missing)


def build_response(pool: Pool, request: MigrationRequest, task: TaskRef) -> MigrationResponse:
    """Return the response to the source pool: the migration's state in the event log."""
    operation, task_record = pool.operations.get(task), pool.tasks.get(task)
    if isinstance(operation, Operation):
        phase = phase_of(operation)
        if phase is Phase.COMMIT:
            return MigrationResponse(state=MigrationState.COMMITTING)
        if operation.is_cancelling:
            error = operation.cancel_reason or tuple(TaskCancelled(task).description)
            return MigrationResponse(state=MigrationState.ABSENT, error=error)
        if phase is Phase.PREPARE:
            progress = pool.tasks[task].progress
            return MigrationResponse(state=MigrationState.PREPARING, progress=progress)
        assert isinstance(operation.arguments, args.Incoming)
        return MigrationResponse(
            state=MigrationState.READY,
            migrate_command=_migrate_action(pool, operation),
            copied_disks=len(operation.arguments.contents),
        )
    error = () if task_record is None else task_record.error_info
    has_arrived = task_record is not None and task_record.status is TaskStatus.SUCCESS
    if request.vm not in pool.vms and not has_arrived:
        # The VM may have arrived and migrated to a third pool before the source pool could ask.
        # Only a rollback error rules that out.
        is_known = request.stage is not Stage.COMMIT or error[:1] in ROLLBACK_ERRORS
        state = MigrationState.ABSENT if is_known else MigrationState.UNKNOWN
        return MigrationResponse(state=state, error=error)
    is_lost = error[:1] == (HostOffline.code,)
    state = MigrationState.LOST if is_lost else MigrationState.ARRIVED
    return MigrationResponse(state=state, error=error)


def _migrate_action(pool: Pool, operation: Operation) -> MigrateDomain:
    """Return the action for the source host, with the destination host's disks and NICs."""
    vm, host = pool.vms[operation.vm], pool.hosts[operation.host]
    assert isinstance(operation.arguments, args.Incoming)
    devices = operation.arguments.devices
    return MigrateDomain(
        destination_host=host.uuid,
        destination_uri=host.migrate_uri,
        migrate_uri=host.address,
        disks=tuple(
            disk_config(
                pool,
                vbd,
                pool.vdis.get(vbd.config.VDI),
                host.ref,
                devices.get(vbd.config.userdevice, ""),
            )
            for vbd in vbds_of_vm(pool, vm.ref)
            if not has_no_disk(vbd)
        ),
        nics=nics_on(pool, vm, host.ref),
    )


# --- Steps of an accepted migration


def _create_disks_action(pool: Pool, operation: Operation, vm: Vm) -> HostAction | None:
    """Return the action that creates the disks, and copies those that no guest writes to."""
    assert isinstance(operation.arguments, args.Incoming)
    action = create_disks_action(pool, operation, vm, operation.arguments.contents)
    authority, policy = operation.arguments.authority, operation.arguments.terms.address_policy
    return (
        None if action is None else with_changes(action, authority=authority, address_policy=policy)
    )


def _no_action(*_: object) -> None:
    """Send no command, because the source pool's host is sending the guest."""


def _commit_action(pool: Pool, operation: Operation, vm: Vm) -> HostAction:
    storage = vtpm_storage(pool, vm, operation.destination)
    disks = disks_in_ceph(pool, operation, vm)
    return CommitMigration(moves_disks=True, disks=disks, vtpm_storage=storage)


def _handle_result(
    pool: Pool, operation: Operation, vm: Vm, result: CommandResult
) -> list[ev.Event]:
    """Return the events for the destination host's result: next phase, rollback or completion."""
    if phase_of(operation) is Phase.COMMIT:
        return _handle_commit_result(pool, operation, vm, result)
    if isinstance(result, CommandFailed):
        return _roll_back(pool, operation, ReportedError(result.code, *result.parameters))
    if operation.is_cancelling:
        return _roll_back(pool, operation, TaskCancelled(operation.task))
    return [advance_operation(operation, operation.host)]


def _handle_commit_result(
    pool: Pool, operation: Operation, vm: Vm, result: CommandResult
) -> list[ev.Event]:
    """Return the events for the host's result of the command that resumes the migrated guest.

    The command is retried if it failed without an active domain, or because the host was not live.
    The migration is rolled back if the host has no such guest. Otherwise the disks are marked
    complete and the task ends. The VM is then recorded as started, or its domain as stale if the
    guest has already stopped.
    """
    observation, host = result.observation, operation.host
    is_active = (
        observation is not None
        and is_domain_active(observation)
        and observation.incarnation == operation.incarnation
    )
    if isinstance(result, CommandFailed) and (not is_active or result.code == HostNotLive.code):
        # No other host has the guest. Retry until this host runs it, reports that it has no such
        # guest, or is declared dead.
        return [advance_operation(operation, operation.host)]
    if observation is None:
        text = "the guest did not arrive"
        return _roll_back(pool, operation, VmMigrateFailed(vm.ref, NULL_HOST, host, text))
    end: ev.Event = ev.TaskSucceeded(task=operation.task, result=f"<value>{vm.ref}</value>")
    if isinstance(result, CommandFailed):
        # The guest has arrived but cannot run, for example because of a lock manager. It stays
        # paused.
        end = ev.TaskFailed(task=operation.task, error_info=(result.code, *result.parameters))
    if not is_active:
        # The guest ran on this host and has already stopped.
        stale = ev.StaleDomainFound(host=host, vm_uuid=vm.uuid, incarnation=operation.incarnation)
        return [end, stale, *_complete_disks(operation)]
    return [
        started_event(vm, host, observation),
        *_record_device_names(pool, operation),
        # The source host has chosen the domain's rate limits, which may differ from the record.
        request_limits(vm),
        *_complete_disks(operation),
        end,
    ]


def _record_device_names(pool: Pool, operation: Operation) -> list[ev.Event]:
    """Return VbdPlugged events that preserve the device names of a migrated guest's disks.

    There is an event only for a disk whose name in the source pool differs from the name that this
    pool would assign.
    """
    assert isinstance(operation.arguments, args.Incoming)
    devices, names = operation.arguments.devices, device_names(pool, operation.vm)
    return [
        sev.VbdPlugged(vbd=vbd.ref, device=device)
        for vbd in vbds_of_vm(pool, operation.vm)
        if (device := devices.get(vbd.config.userdevice, "")) not in {"", names[vbd.ref]}
    ]


def _complete_disks(operation: Operation) -> list[ev.Event]:
    """Return the events that mark the incoming disks as complete and owned by the VM."""
    return [sev.VdiMoved(vdi=NULL_VDI, to=vdi) for vdi in destination_vdis(operation)]


def _roll_back(
    pool: Pool, operation: Operation, error: XenApiError, *, dead_host: HostRef = NULL_HOST
) -> list[ev.Event]:
    """Return the events that fail the migration, and remove the VM and its disks.

    After the PREPARE phase, they also record a stale domain on the destination host.

    Args:
        error: the task's error. It must be one of ROLLBACK_ERRORS once the guest may be in transit.
        dead_host: the host that was declared dead, if that caused the rollback.
    """
    vm = pool.vms[operation.vm]
    failed = ev.TaskFailed(task=operation.task, error_info=tuple(error.description))
    stale = ev.StaleDomainFound(
        host=operation.host, vm_uuid=vm.uuid, incarnation=operation.incarnation
    )
    may_have_domain = phase_of(operation) is not Phase.PREPARE
    disks = delete_images(
        pool, list(destination_vdis(operation)), operation.task, lost_host=dead_host
    )
    cleanup = [*([stale] if may_have_domain else []), *destroy_vtpms(pool, vm)]
    return [failed, *cleanup, ev.VmDestroyed.of(vm), *disks]


def _handle_host_loss(pool: Pool, operation: Operation, vm: Vm) -> list[ev.Event]:
    """Return the events for a destination host that was declared dead.

    Before the commit point, the migration is rolled back. Afterwards the VM stays in this pool,
    because its guest may have run.

    The task fails in both cases.
    """
    host = operation.host
    if phase_of(operation) is not Phase.COMMIT:
        error = VmMigrateFailed(vm.ref, NULL_HOST, host, "the destination host was declared dead")
        return _roll_back(pool, operation, error, dead_host=host)
    failed = ev.TaskFailed(task=operation.task, error_info=tuple(HostOffline(host).description))
    stale = ev.StaleDomainFound(host=host, vm_uuid=vm.uuid, incarnation=operation.incarnation)
    return [failed, stale, *_complete_disks(operation)]


INCOMING_MIGRATION: Final = Saga(
    steps=(_create_disks_action, _no_action, _commit_action),
    step_of=phase_of,
    on_result=_handle_result,
    on_host_lost=_handle_host_loss,
)
