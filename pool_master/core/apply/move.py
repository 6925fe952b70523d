"""Applies events about moves and copies of disks between hosts.

Until it ends, a move is listed in `current_operations` of its VM and of the original disks, and
holds the disks that it creates (`is_image_held`).
"""

from pool_master.core.apply.applies import applies
from pool_master.core.apply.operation_task import begin_task
from pool_master.core.apply.plugging import touched_by_disk
from pool_master.core.apply.storage_operation import without_task
from pool_master.core.apply.vm import put_vm
from pool_master.core.log import events as ev
from pool_master.core.rules.storage.disks import MOVE_LINK
from pool_master.core.state.move import Move
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.with_changes import with_changes
from shared.protocol.fields import struct_from
from shared.xenapi.enums import VdiOperation, VmOperation
from shared.xenapi.errors import TaskCancelled, VdiIoError
from shared.xenapi.refs import TaskRef


@applies
def _(pool: Pool, event: ev.MoveAccepted, recorded: ev.RecordedEvent) -> Touched:
    touched = begin_task(pool, event, recorded, is_cancellable=True, subtask_of=event.subtask_of)
    pool.operations[event.task] = move = struct_from(Move, event, destination=event.host)
    for disk in move.new_disks:
        pool.link(MOVE_LINK, disk.vdi, move.task)
    mark = VdiOperation.COPY if move.kind is VmOperation.COPY else VdiOperation.MIRROR
    for vdi in filter(None, map(pool.vdis.get, move.copies)):
        pool.put(with_changes(vdi, current_operations={**vdi.current_operations, move.task: mark}))
        touched += touched_by_disk(pool, vdi.ref)
    if (vm := pool.vms.get(move.vm)) is not None:
        marks = {**vm.current_operations, move.task: move.kind}
        touched += put_vm(pool, with_changes(vm, current_operations=marks))
    return touched


@applies
def _(pool: Pool, event: ev.MoveAdvanced, _recorded: ev.RecordedEvent) -> Touched:
    if isinstance(move := pool.operations.get(event.task), Move):
        pool.operations[move.task] = with_changes(
            move, step=event.step, tasks=event.tasks, error_info=move.error_info or event.error_info
        )
    return []


def record_step_failure(pool: Pool, task: TaskRef, error_info: tuple[str, ...]) -> None:
    """Store a task's error in the move whose step it is, if any. The task itself may be deleted.

    If one side of a transfer fails, the other one is interrupted, and may report that first.
    """
    is_cause = error_info[:1] not in {(VdiIoError.code,), (TaskCancelled.code,)}
    for move in pool.in_flight(Move).values():
        is_replaced = is_cause and move.error_info[:1] == (VdiIoError.code,)
        if task in move.tasks and (is_replaced or not move.error_info):
            pool.operations[move.task] = with_changes(move, error_info=error_info)


def end_move(pool: Pool, move: Move) -> Touched:
    """Release the VM and the disks of a move that has ended."""
    touched: Touched = []
    for disk in move.new_disks:
        pool.unlink(MOVE_LINK, disk.vdi, move.task)
        touched += touched_by_disk(pool, disk.vdi)
    for vdi in filter(None, map(pool.vdis.get, move.copies)):
        marks = without_task(vdi.current_operations, move.task)
        pool.put(with_changes(vdi, current_operations=marks))
        touched += touched_by_disk(pool, vdi.ref)
    if (vm := pool.vms.get(move.vm)) is not None:
        others = without_task(vm.current_operations, move.task)
        touched += put_vm(pool, with_changes(vm, current_operations=others))
    return touched
