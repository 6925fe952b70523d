"""The controller that runs the steps of moves and copies of disks between hosts.

Problem: a VM consists of disks, snapshots, memory images and TPM state. No host has both the source
and the destination SR, and any host or the leader can fail at any time.

Mechanism: the event that accepts a move lists all its steps (storage/move_plan.py). Each step is an
ordinary operation, and they run one at a time, so any leader can continue. The leader itself relays
TPM state (shell/leader/vtpm_transfers.py). The last step for a running guest is its live migration.

Safety (I56):

- The originals are locked, and a VM that is not running cannot start, until the move ends.
- The steps write only to temporary disks. The pool deletes a temporary disk when no move holds it
  (storage/coalescing.py), and a backing image only after its last child.
- One log record swaps the images of all originals with those of their copies, which the hosts have
  flushed by then, and ends the task. The temporary disks then have the old images. After a failure
  they have the new ones. In both cases each disk keeps exactly one image.

`VM.migrate_send` plans the steps when it is accepted. `VM.copy`, `VDI.copy` and `VDI.pool_migrate`
do the same if no host has both SRs, and one operation does not suffice.

- A running guest migrates last, and QEMU mirrors only its top images. The snapshots follow if its
  disks have switched, unless the destination has failed. Its memory is reserved only in that step,
  which can therefore fail. Meanwhile it cannot be snapshotted or backed up.
- Memory images are sent like disks, so a suspend or checkpoint prefers any SR with files to the
  host's suspend directory.
- The leader relays TPM state, which is never in the log. The source deletes it after the switch. A
  running guest carries its own.
- Replicas and working snapshots stay behind. The next backup or replica is a full copy.

A failed move starts from the beginning. A move fails without waiting if its destination is
unreachable at the end, or is being removed. It also fails if the guest stops for a restart while an
unplugged writable disk is locked, and the guest then starts again.

See docs/design/migration.md#moves-with-snapshots.
"""

from collections import Counter
from dataclasses import replace
from functools import partial
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.devices.vtpm import abandon_vtpm_copy, switch_vtpm
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.migration.disk_migration import HOST, Relocation, accept_hand_over
from pool_master.core.migration.progress import PROGRESS_MAX
from pool_master.core.rules.internal_errors import contain_errors, fail_with_internal_error
from pool_master.core.rules.lookup import sr_of, vdi_of
from pool_master.core.rules.storage.disks import (
    assert_available,
    disks_of,
    hosts_with_access,
    inaccessible_media,
    is_image_held,
)
from pool_master.core.rules.storage.merges import cancel_blocking_merges
from pool_master.core.rules.storage.sr_types import can_store_memory_images
from pool_master.core.rules.task_progress import is_worth_recording
from pool_master.core.schema.datamodel import EMPTY_MAP
from pool_master.core.state import arguments as args
from pool_master.core.state.move import (
    CreateStep,
    HandOverStep,
    Move,
    ResizeStep,
    SendStep,
    VtpmStep,
)
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import NewDisk, StorageOperationRecord, StorageTask
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.move_plan import assert_host_stays
from pool_master.core.storage.operations import accept_storage, choose_storage_host
from pool_master.core.storage.sr import guard_new_disk
from pool_master.core.storage.suspend_images import delete_images
from pool_master.core.storage.transfers import accept_disk_send
from pool_master.core.storage.vdi import cloned_disk
from pool_master.core.vm.cloning import complete_clone
from shared.xenapi.enums import OnBoot, PowerState, VmOperation
from shared.xenapi.errors import (
    OtherOperationInProgress,
    ReportedError,
    SrHasNoPbds,
    TaskCancelled,
    VmBadPowerState,
    XenApiError,
)
from shared.xenapi.refs import NULL_VDI, NULL_VM, SrRef, TaskRef

# The name of the steps' tasks.
LABEL: Final = "VM.migrate_send"
# Limits the duration of one decision. Its events cause the next decision, which continues.
MOVES_PER_DECISION_MAX: Final = 16
# Further moves wait, so that the guests in an SR keep some of its bandwidth.
TRANSFERS_PER_SR_MAX: Final = 4
# The share of a step without data in the progress, as a number of bytes.
_STEP_BYTES_MIN: Final = 1 << 20


def decide_move_steps(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that begin the next step of each move, record its progress, or end it."""
    if not (moves := pool.in_flight(Move)):
        return []
    draft, advanced = Draft(pool, context), 0
    transfers = Counter(
        sr for x in moves.values() if _is_busy(pool, x) for sr in _srs(pool, x, x.step - 1)
    )
    for move in moves.values():
        if not (_is_busy(pool, move) or _error_of(pool, move)):
            srs = _srs(pool, move, move.step)
            if any(transfers[sr] >= TRANSFERS_PER_SR_MAX for sr in srs):
                continue
            transfers.update(srs)
        label = f"the move {move.task}"
        advance = partial(_advance, draft.pool, move, context)
        failed = partial(fail_with_internal_error, move.task, label)
        if events := contain_errors(draft.pool, label, advance, failed):
            draft.add(*events)
            if (advanced := advanced + 1) >= MOVES_PER_DECISION_MAX:
                break
    return draft.events


def _is_busy(pool: Pool, move: Move) -> bool:
    return any(task in pool.operations for task in move.tasks)


def _srs(pool: Pool, move: Move, index: int) -> list[SrRef]:
    """Return the SRs between which the step with this index transfers data, if it does."""
    step = move.steps[index] if index < len(move.steps) else None
    refs = (step.source, step.disk) if isinstance(step, SendStep) else ()
    return [pool.vdis[ref].config.SR for ref in refs if ref in pool.vdis]


def _advance(pool: Pool, move: Move, context: Context) -> list[ev.Event]:
    """Return a move's next events. There are none while it waits for a step or for a lock."""
    error_info = _error_of(pool, move)
    if running := [task for task in move.tasks if task in pool.operations]:
        events = _cancel(pool, running) if error_info else _record_progress(pool, move, running)
        if events or not (error_info and all(_is_stranded(pool, x) for x in running)):
            return events
    if _has_handed_over(pool, move):
        return _end(pool, move, context, move.error_info, is_complete=True)
    try:
        if error_info:
            raise ReportedError(*error_info)
        assert_host_stays(pool, move.destination, move.steps)
        if move.step < len(move.steps):
            return _begin_step(pool, move, context)
        _assert_copies_usable(pool, move)
        return _end(pool, move, context, (), is_complete=True)
    except OtherOperationInProgress as error:
        return cancel_blocking_merges(pool, error)
    except XenApiError as error:
        return _end(pool, move, context, tuple(error.description), is_complete=False)


def _is_stranded(pool: Pool, task: TaskRef) -> bool:
    """Return whether a step's task is on an unreachable host, and uses only temporary disks.

    A failed move does not wait for such a task, so that its VM can start. The disks are deleted later.
    """
    step = pool.operations[task]
    if not isinstance(step, StorageOperationRecord) or step.kind is StorageTask.EXPORT:
        return False
    return not pool.is_reachable(step.host)


def _assert_copies_usable(pool: Pool, move: Move) -> None:
    """Raise a XenAPI error if a copy is missing, or if its host has failed since it was written."""
    for copy in (vdi_of(pool, ref) for ref in move.copies.values()):
        assert_available(pool, copy)
        if not hosts_with_access(pool, [copy.config.SR]):
            raise SrHasNoPbds(copy.config.SR)


def _error_of(pool: Pool, move: Move) -> tuple[str, ...]:
    """Return the error with which the move must end, or () if it may continue."""
    if move.is_cancelling:
        return tuple(TaskCancelled(move.task).description)
    vm = pool.vms.get(move.vm)
    # A restart of the VM must not wait for copies that have become useless.
    if vm and vm.power_state is PowerState.HALTED and move.power_state is not PowerState.HALTED:
        has_failed = move.error_info and move.error_info[0] != TaskCancelled.code
        if not (has_failed or pool.operations_of(vm)):
            error = VmBadPowerState(vm.ref, expected=(move.power_state,), actual=vm.power_state)
            return tuple(error.description)
    return move.error_info


def _has_handed_over(pool: Pool, move: Move) -> bool:
    """Return whether the move's live migration has ended, and the copies must follow the VM.

    A failed migration can have switched the disks too. The snapshots then follow, unless the
    destination has failed and may never return.
    """
    last = move.steps[-1]
    if move.step < len(move.steps) or not isinstance(last, HandOverStep):
        return False
    if not move.error_info:
        return True
    disks = {vbd.config.VDI for vbd in disks_of(pool, pool.vms[move.vm])}
    has_switched = bool(last.vdi_map) and disks.isdisjoint(last.vdi_map)
    return has_switched and pool.is_reachable(move.destination)


def _cancel(pool: Pool, tasks: list[TaskRef]) -> list[ev.Event]:
    cancellable = (x for x in tasks if x in pool.tasks and pool.tasks[x].is_cancellable)
    return [ev.CancelRequested(task=task) for task in cancellable]


def _record_progress(pool: Pool, move: Move, running: list[TaskRef]) -> list[ev.Event]:
    """Return the event that passes the progress of the current step on to the move's task."""
    steps = (pool.tasks[x] for x in running if x in pool.tasks)
    slowest, task = min(steps, key=lambda x: x.progress, default=None), pool.tasks.get(move.task)
    if slowest is None or task is None:
        return []
    weights = [max(step.size_bytes, _STEP_BYTES_MIN) for step in move.steps]
    done = sum(weights[: move.step - 1]) + slowest.progress * weights[move.step - 1]
    progress = max(task.progress, min(done / sum(weights), PROGRESS_MAX))
    if not is_worth_recording(task, progress, slowest.progressed_at):
        return []
    return [ev.OperationProgressed(task=task.ref, progress=progress, done_bytes=slowest.done_bytes)]


# --- Steps


def _begin_step(pool: Pool, move: Move, context: Context) -> list[ev.Event]:
    """Return the events that begin the next step. There are none if the leader executes it.

    Raises:
        OtherOperationInProgress: the step must wait.
        XenApiError: the step is impossible.
    """
    step = move.steps[move.step]
    context = replace(context, command_id=f"{move.identity}/step/{move.step}", label=LABEL)
    if isinstance(step, VtpmStep):
        return []
    if isinstance(step, HandOverStep):
        events, tasks = _hand_over(pool, move, step, context), (context.task,)
        return [*events, ev.MoveAdvanced(task=move.task, step=move.step + 1, tasks=tasks)]
    accepted = _accept_storage_step(pool, move, step, context)
    return [
        *(with_changes(event, is_transient=True) for event in accepted),
        ev.MoveAdvanced(task=move.task, step=move.step + 1, tasks=tuple(x.task for x in accepted)),
    ]


def _accept_storage_step(
    pool: Pool, move: Move, step: CreateStep | ResizeStep | SendStep, context: Context
) -> list[sev.StorageOperationAccepted]:
    sr = _destination_sr(pool, step)
    guard_new_disk(pool, sr_of(pool, sr))
    host = choose_storage_host(pool, sr, context, first=move.destination)
    accept = partial(accept_storage, context, host=host, sr=sr)
    match step:
        case CreateStep(disk=disk) if disk.source == NULL_VDI:
            return [accept(StorageTask.CREATE, new_disks=(disk,))]
        case CreateStep(disk=disk):
            snapshot = _planned_snapshot(pool, disk, context)
            return [accept(StorageTask.SNAPSHOT, vdi=disk.source, new_disks=(snapshot,))]
        case ResizeStep():
            # The storage may have rounded the size up.
            size = max(step.size, pool.vdis[step.disk].config.virtual_size)
            return [accept(StorageTask.RESIZE, vdi=step.disk, arguments=args.Resize(size=size))]
        case SendStep():
            return _send(pool, move, step, context)


def _destination_sr(pool: Pool, step: CreateStep | ResizeStep | SendStep) -> SrRef:
    """Return the SR that a step changes, after checking the new disk on which it builds."""
    ref = step.disk.source if isinstance(step, CreateStep) else step.disk
    if isinstance(step, CreateStep) and ref == NULL_VDI:
        return step.disk.config.SR
    assert_available(pool, disk := vdi_of(pool, ref))
    return disk.config.SR


def _planned_snapshot(pool: Pool, disk: NewDisk, context: Context) -> NewDisk:
    """Return the planned snapshot, with the base image that it shares with its source."""
    clone = cloned_disk(pool, context, pool.vdis[disk.source])
    return with_changes(
        disk,
        base_ref=clone.base_ref,
        base=clone.base,
        overlay=clone.overlay,
        is_linked=clone.is_linked,
    )


def _send(
    pool: Pool, move: Move, step: SendStep, context: Context
) -> list[sev.StorageOperationAccepted]:
    source = vdi_of(pool, step.source)
    base = None if step.base == NULL_VDI else vdi_of(pool, step.base)
    for image in filter(None, (source, base)):
        assert_available(pool, image)
    # The move of another linked clone may be sending the same backing image.
    if others := {task: x for task, x in source.current_operations.items() if task != move.task}:
        raise OtherOperationInProgress("VDI", source.ref, others)
    accepted = accept_disk_send(pool, step, context)
    if not accepted:
        raise SrHasNoPbds(source.config.SR)
    return accepted


def _hand_over(pool: Pool, move: Move, step: HandOverStep, context: Context) -> list[ev.Event]:
    """Return the events that accept the guest's live migration, which is validated again."""
    _assert_copies_usable(pool, move)
    unlocked = Draft(pool, context)
    unlocked.add(ev.TaskSucceeded(task=move.task))
    request = Relocation(move.vm, {HOST: move.destination}, step.vdi_map, EMPTY_MAP, step.options)
    *created, accepted = accept_hand_over(unlocked.pool, context, request, step)
    return [*created, with_changes(accepted, subtask_of=move.task)]


def pending_vtpm_step(pool: Pool, move: Move) -> VtpmStep | None:
    """Return the step for which the leader must copy TPM state now, or None."""
    step = move.steps[move.step] if move.step < len(move.steps) else None
    is_blocked = _error_of(pool, move) or _is_busy(pool, move)
    return step if isinstance(step, VtpmStep) and not is_blocked else None


def decide_vtpm_copied(pool: Pool, begun: Move, error: XenApiError | None) -> list[ev.Event]:
    """Return the event that ends the `pending_vtpm_step` of `begun`, if that is still current."""
    move = pool.operations.get(begun.task)
    if not isinstance(move, Move) or move.step != begun.step:
        return []
    error_info = tuple(error.description) if error else ()
    return [ev.MoveAdvanced(task=move.task, step=move.step + 1, error_info=error_info)]


# --- The end of a move


def _end(
    pool: Pool, move: Move, context: Context, error_info: tuple[str, ...], *, is_complete: bool
) -> list[ev.Event]:
    """Return the events that end the task, and put the copies to use if they are complete."""
    draft = Draft(pool, context)
    draft.add(*(completion_events(pool, move) if is_complete else _abandon_vtpms(pool, move)))
    if error_info:
        draft.add(ev.TaskFailed(task=move.task, error_info=error_info))
    else:
        draft.add(ev.TaskSucceeded(task=move.task, result=f"<value>{move.returns}</value>"))
    # The lock has prevented the deletion of a disk that the live migration has replaced, and of the
    # memory image of a VM that was shut down.
    images = (draft.pool.vdis[ref] for ref in move.copies if ref in draft.pool.vdis)
    unused = [x.ref for x in images if x.image_of != NULL_VM and not is_image_held(draft.pool, x)]
    return [*draft.events, *delete_images(draft.pool, unused, move.task)]


def completion_events(pool: Pool, move: Move) -> list[ev.Event]:
    """Return the events that replace the originals with their copies, or keep both for a copy."""
    if move.kind is VmOperation.COPY:
        return _keep_copies(pool, move)
    events: list[ev.Event] = [sev.VdisSwapped(vdi=x, other=y) for x, y in move.swapped.items()]
    if move.ejects_media:
        drives = inaccessible_media(pool, move.vm, [move.destination])
        events += (sev.VbdEjected(vbd=drive.ref) for drive in drives)
    for step in move.steps:
        if isinstance(step, VtpmStep) and (vm := pool.vms.get(step.vm)) and vm.VTPMs:
            moved = switch_vtpm(pool, vm, step.sr_uuid, writer=step.source)
            events += moved or abandon_vtpm_copy(pool, vm, "", writer=step.source)
    return events


def _keep_copies(pool: Pool, move: Move) -> list[ev.Event]:
    events: list[ev.Event] = []
    for source, copy in move.copies.items():
        events.append(sev.VdiMoved(vdi=NULL_VDI, to=copy))
        has_files = can_store_memory_images(pool, pool.vdis[copy].config.SR)
        if vdi_of(pool, source).on_boot is OnBoot.RESET and has_files:
            reset = ev.FieldSet(object_class="VDI", ref=copy, field="on_boot", value=OnBoot.RESET)
            events.append(reset)
    if move.clone is None:
        return events
    vm = pool.vms[move.vm]
    return [*events, *complete_clone(pool, move, vm, move.clone, move.copies)]


def _abandon_vtpms(pool: Pool, move: Move) -> list[ev.Event]:
    """Return the events that delete the TPM state that a failed move may have copied."""
    return [
        event
        for step in move.steps[: move.step + 1]
        if isinstance(step, VtpmStep) and step.vm in pool.vms
        for event in abandon_vtpm_copy(
            pool, pool.vms[step.vm], step.sr_uuid, writer=move.destination
        )
    ]
