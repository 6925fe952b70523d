"""Cross-pool migration, source side: sends a VM to another pool.

The guest must neither run in both pools (split brain) nor be lost needlessly, although either pool
can be unreachable for a long time. This module builds the requests to the destination pool, and
turns its responses into events.

The phases are those of a migration within the pool (migration/hand_over.py), but the destination
pool decides two of them:

- PREPARE: the destination pool creates the VM and its disks, or refuses the VM. A halted VM skips
  to COMMIT, because there is no guest to send.
- MOVE: the source host sends the guest, and its result ends the phase. If the destination pool has
  rolled back, the host is ordered to cancel.
- COMMIT: if the destination pool has the VM, the VM is destroyed here. If that pool has rolled
  back, the VM becomes Halted here. Without a definite response, the VM stays unchanged until an
  operator calls VM.abandon_migration.

Safety: this pool owns the guest until the event log records that nothing of it remains on the
source host. From then on, the destination pool decides the outcome. This pool waits for that
decision without a timeout, and never starts the VM meanwhile.

See docs/design/migration.md#between-pools.
"""

from collections.abc import Mapping
from typing import Final

from pool_master.core.cross_pool.migrate_send import (
    MigrationRequest,
    MigrationResponse,
    MigrationState,
    SentDisk,
    SentVm,
    SentVtpm,
    Stage,
)
from pool_master.core.devices.vtpm import destroy_vtpms
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.migration.hand_over import (
    Phase,
    empty_destinations,
    has_left_source,
    is_migration_committed,
    phase_of,
    roll_back_migration,
)
from pool_master.core.protection.backup.coverage import has_automatic_backups
from pool_master.core.rules.calls import call
from pool_master.core.rules.networks.vifs import vifs_of
from pool_master.core.rules.storage.disks import vbds_of_vm, vms_of_vdi
from pool_master.core.rules.storage.space import allocated_bytes
from pool_master.core.schema.datamodel import EMPTY_MAP, command
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.suspend_images import delete_images
from pool_master.core.vm.deferred_shutdowns import release_waiting
from pool_master.core.vm.operations import advance_operation
from pool_master.core.vm.saga import CommandResult, Saga
from shared.protocol.certificate import HostCa
from shared.protocol.messages import CommandFailed, HostAction
from shared.protocol.version import PROTOCOL_VERSION
from shared.settings.definitions import MIGRATION_RATE
from shared.xenapi.enums import Role, VbdMode
from shared.xenapi.errors import (
    HandleInvalid,
    OperationNotAllowed,
    SrFull,
    TaskCancelled,
    VmMigrateFailed,
    XenApiError,
)
from shared.xenapi.refs import NULL_HOST, TaskRef, VdiRef, is_null

_STAGES: Final = {
    Phase.PREPARE: Stage.PREPARE,
    Phase.MOVE: Stage.MOVE,
    Phase.COMMIT: Stage.COMMIT,
}


# --- Steps on the source host


def _no_action(*_: object) -> None:
    """Send no command, because the destination pool performs this phase."""


def _send_action(_pool: Pool, operation: Operation, _vm: Vm) -> HostAction | None:
    """Return the action that sends the guest, which the destination pool has supplied."""
    assert isinstance(operation.arguments, args.Outgoing)
    return operation.arguments.migrate_command


def _handle_result(
    pool: Pool, operation: Operation, vm: Vm, result: CommandResult
) -> list[ev.Event]:
    """Return the events that commit the migration if the guest has left, or else roll it back."""
    if has_left_source(result):
        return [
            advance_operation(operation, NULL_HOST)
        ]  # The destination pool decides the outcome.
    assert isinstance(result, CommandFailed)
    return roll_back_migration(pool, operation, vm, result)


OUTGOING_MIGRATION: Final = Saga(
    steps=(_no_action, _send_action, _no_action), step_of=phase_of, on_result=_handle_result
)


# --- Requests to the destination pool


def outgoing_migrations(pool: Pool) -> list[Operation]:
    """Return the in-flight migrations to other pools, including assert_can_migrate checks."""
    found = pool.in_flight(Operation).values()
    return [each for each in found if isinstance(each.arguments, args.Outgoing)]


def stage_of(operation: Operation) -> Stage:
    """Return the stage of the next request to the destination pool."""
    assert isinstance(operation.arguments, args.Outgoing)
    return Stage.CHECK if operation.arguments.is_check else _STAGES[phase_of(operation)]


def is_copying_halted_disks(operation: Operation) -> bool:
    """Return whether the destination pool is currently copying the disks of a halted VM."""
    assert isinstance(operation.arguments, args.Outgoing)
    return operation.arguments.is_halted and stage_of(operation) is Stage.PREPARE


def disks_to_export(pool: Pool, operation: Operation) -> list[VdiRef]:
    """Return the disks that the destination pool currently reads over NBD.

    These are all disks of a halted VM, and the read-only disks of a running VM, which libvirt cannot
    mirror to another host.
    """
    arguments = operation.arguments
    assert isinstance(arguments, args.Outgoing)
    if stage_of(operation) is not Stage.PREPARE:
        return []
    vbds = vbds_of_vm(pool, operation.vm)
    read_only = {vbd.config.VDI for vbd in vbds if vbd.config.mode is VbdMode.RO}
    return [ref for ref in arguments.srs if arguments.is_halted or ref in read_only]


def build_request(
    pool: Pool,
    operation: Operation,
    authority: HostCa = HostCa(),
    contents: Mapping[VdiRef, str] = EMPTY_MAP,
) -> MigrationRequest:
    """Return the next request to send to the destination pool.

    Args:
        authority: the certificate authority of this pool's hosts.
        contents: the URLs from which the destination pool can read the `disks_to_export`.
    """
    arguments, stage = operation.arguments, stage_of(operation)
    assert isinstance(arguments, args.Outgoing)
    is_described = stage in {Stage.CHECK, Stage.PREPARE}
    return MigrationRequest(
        protocol=PROTOCOL_VERSION,
        ticket=arguments.ticket,
        move=operation.task,
        stage=stage,
        sent=with_changes(_describe_vm(pool, operation, arguments, contents), authority=authority)
        if is_described
        else None,
    )


def _describe_vm(
    pool: Pool, operation: Operation, arguments: args.Outgoing, contents: Mapping[VdiRef, str]
) -> SentVm:
    """Return the description of the VM, with the destination pool's SRs and networks.

    `contents` maps each of the `disks_to_export` to the URL from which it can be read.
    """
    vm, disks = pool.vms[operation.vm], []
    for vbd in vbds_of_vm(pool, vm.ref):
        vdi = pool.vdis.get(vbd.config.VDI)
        sr = arguments.srs.get(vbd.config.VDI)
        config = None if vdi is None or sr is None else with_changes(vdi.config, SR=sr)
        content = contents.get(vbd.config.VDI, "")
        disk = SentDisk(vbd=vbd.config, device=vbd.device, vdi=config, content=content)
        disks.append(with_changes(disk, allocated=allocated_bytes(pool, vdi) if vdi else 0))
    networks, host = arguments.networks, pool.hosts.get(vm.resident_on)
    vtpms = [pool.vtpms[ref] for ref in vm.VTPMs]
    return SentVm(
        uuid=vm.uuid,
        incarnation=operation.incarnation,
        config=vm.config,
        awaits_manual_start=vm.awaits_manual_start,
        pool=pool.record.name_label,
        address="" if host is None else host.address,
        disks=tuple(disks),
        vifs=tuple(
            with_changes(vif.config, network=networks[vif.ref])
            for vif in vifs_of(pool, vm.ref)
            if vif.ref in networks
        ),
        vtpm=next(
            (SentVtpm(uuid=x.uuid, is_unique=x.is_unique, has_state=x.has_state) for x in vtpms),
            None,
        ),
        cpu_vendor="" if host is None else host.cpu_info.get("vendor", ""),
        cpu_flags=vm.last_boot_CPU_flags,
        is_halted=arguments.is_halted,
        has_automatic_backups=has_automatic_backups(pool, vm),
        has_snapshot_schedule=not is_null(vm.snapshot_schedule),
    )


def decide_response(
    pool: Pool, task: TaskRef, stage: Stage, response: MigrationResponse
) -> list[ev.Event]:
    """Return the events for a response of the destination pool; none if it requires waiting.

    `stage` is the stage of the request that was answered. A response to an earlier stage is
    ignored.
    """
    operation = pool.operations.get(task)
    if not isinstance(operation, Operation) or operation.vm not in pool.vms:
        return []
    if stage is not stage_of(operation):
        return []
    if stage is Stage.CHECK:
        return [_end_task(operation, response)]
    return _handle_response(pool, operation, pool.vms[operation.vm], response)


def _handle_response(
    pool: Pool, operation: Operation, vm: Vm, response: MigrationResponse
) -> list[ev.Event]:
    """Return the events for the destination pool's response in the migration's current phase.

    In PREPARE, they end the task, advance it to the next phase, or record progress. In MOVE, they
    cancel the migration if the destination pool no longer has it. In COMMIT, they record the
    outcome of the commit. The result is empty if nothing changes.
    """
    assert isinstance(operation.arguments, args.Outgoing)
    task = operation.task
    match phase_of(operation):
        case Phase.PREPARE if response.state is MigrationState.ABSENT or operation.is_cancelling:
            if operation.is_cancelling:
                response = refusal_response(TaskCancelled(task))
            return [
                _end_task(operation, response),
                *release_waiting(pool, operation, vm, vm.resident_on),
            ]
        case Phase.PREPARE if response.migrate_command is not None:
            # `drives` and `above` name files on the source host, which the destination pool must
            # not choose.
            action = with_changes(
                response.migrate_command,
                options=pool.record.migration_defaults | operation.arguments.options,
                rate_mib=MIGRATION_RATE.value_in(pool.record.other_config),
                drives=(),
                above=empty_destinations(response.migrate_command.disks),
            )
            # For a halted VM, the destination pool now has all data, and there is no guest to send.
            step = Phase.COMMIT if operation.arguments.is_halted else Phase.MOVE
            return [
                ev.OperationAdvanced(
                    task=task, step=step, host=vm.resident_on, migrate_command=action
                )
            ]
        case Phase.PREPARE if response.progress > pool.tasks[task].progress:
            return [ev.OperationProgressed(task=task, progress=response.progress, done_bytes=0)]
        case Phase.MOVE if response.state is MigrationState.ABSENT and not operation.is_cancelling:
            is_full = response.error[:1] == (SrFull.code,)
            return [ev.CancelRequested(task=task, error_info=response.error if is_full else ())]
        case Phase.COMMIT:
            return _handle_commit_response(pool, operation, vm, response)
        case _:
            return []


def refusal_response(error: XenApiError) -> MigrationResponse:
    """Return a response which states that the destination pool refuses the VM with `error`."""
    return MigrationResponse(state=MigrationState.ABSENT, error=tuple(error.description))


def _end_task(
    operation: Operation, response: MigrationResponse
) -> ev.TaskSucceeded | ev.TaskFailed:
    """Return the event that fails the task with the response's error, if any, or completes it."""
    if response.error:
        return ev.TaskFailed(task=operation.task, error_info=response.error)
    return ev.TaskSucceeded(task=operation.task)


def _handle_commit_response(
    pool: Pool, operation: Operation, vm: Vm, response: MigrationResponse
) -> list[ev.Event]:
    """Return the events for the destination pool's response to the commit request.

    If the VM has arrived, it is destroyed in this pool. The disks that no other VM has are deleted
    too, unless the destination host was declared dead. If the VM is absent there, it becomes Halted
    here. Any other response produces no events.

    The task ends when the VM is destroyed or halted. It succeeds only in the state ARRIVED. The
    VM's other operations fail if it is destroyed.
    """
    task, host = operation.task, vm.resident_on
    assert isinstance(operation.arguments, args.Outgoing)
    match response.state:
        case MigrationState.ARRIVED | MigrationState.LOST:
            ticket = operation.arguments.ticket
            new_ref = MigrationRequest(ticket=ticket, move=task, stage=Stage.COMMIT).vm
            end: ev.Event = ev.TaskSucceeded(task=task, result=f"<value>{new_ref}</value>")
            if response.state is MigrationState.LOST:
                text = (
                    "the VM is Halted in the destination pool, because its host there was "
                    "declared dead during the hand-over"
                )
                end = _fail_task(operation, host, text)
            invalid_handle = tuple(HandleInvalid("VM", vm.ref).description)
            waiting = [
                ev.TaskFailed(task=other.task, error_info=invalid_handle)
                for other in pool.operations_of(vm)
                if other.task != task
            ]
            disks = [x for x in operation.arguments.srs if vms_of_vdi(pool, x) <= {vm.ref}]
            # Keep the disks. If the destination host never returns, they are the only copy.
            if response.state is MigrationState.LOST:
                return [*waiting, end, ev.VmDestroyed.of(vm)]
            deletions = [ev.VmDestroyed.of(vm), *delete_images(pool, disks, task)]
            return [*waiting, end, *destroy_vtpms(pool, vm), *deletions]
        case MigrationState.ABSENT:
            return _halt_at_source(pool, operation, vm, "lost in migration to another pool")
        case _:
            return []


def _fail_task(operation: Operation, host: str, text: str) -> ev.TaskFailed:
    """Return the event that fails the task with VM_MIGRATE_FAILED. `host` is the source host."""
    assert isinstance(operation.arguments, args.Outgoing)
    action = operation.arguments.migrate_command
    destination = "" if action is None else action.destination_host
    error = VmMigrateFailed(operation.vm, host, destination, text)
    return ev.TaskFailed(task=operation.task, error_info=tuple(error.description))


def _halt_at_source(pool: Pool, operation: Operation, vm: Vm, reason: str) -> list[ev.Event]:
    """Return the events for a guest lost in transit: the VM halts here with its old disks.

    The task fails with VM_MIGRATE_FAILED, and the operations that wait for the migration are
    released. `reason` is recorded as the reason for the halt.
    """
    failed = _fail_task(operation, vm.resident_on, "the guest did not arrive")
    released = release_waiting(pool, operation, vm, vm.resident_on, is_gone=True)
    return [ev.VmHalted(vm=vm.ref, reason=reason), failed, *released]


@call(command, role=Role.POOL_OPERATOR)
def abandon_migration(pool: Pool, context: Context, vm: Vm, reason: str) -> list[ev.Event]:
    """vmpool extension: end a migration to a pool that is permanently lost. This is dangerous.

    The VM becomes Halted, with its disks as they were when the guest left. The caller confirms that
    the VM is not running in the destination pool and never will. The event log records the caller's
    name and the reason as evidence.
    """
    for operation in pool.operations_of(vm):
        if isinstance(operation.arguments, args.Outgoing) and is_migration_committed(operation):
            reason = f"{context.actor.name} declares the other pool lost: {reason}"
            return _halt_at_source(pool, operation, vm, reason)
    raise OperationNotAllowed(
        "the VM has no cross-pool migration that is waiting for the destination pool's final "
        "response"
    )
