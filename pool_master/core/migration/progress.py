"""Records the progress of migrations, and cancels those that make none.

The source host reports about once a second. Only significant changes become events, so a migration
adds at most one event per percent and per throttling step, and one per REFRESH_INTERVAL_S.

The source host also measures the time without progress, so a change of leader does not affect it.
A cancellation is only a request: the source's result still decides the hand-over (hand_over.py).

A migration makes progress while data moves in a pass that is smaller than all earlier ones. A new
agent measures from zero, and the memory keeps its last rate. If a cancellation takes 10 s, the
agent closes the disks' connections with QEMU's `yank`.

libvirt limits each disk and the memory separately, and cannot change a disk's limit. Disks
therefore get fixed shares, and the memory gets the rest, as estimated from the guest's writes. The
limit applies to each migration, and disks of unequal size do not exhaust it.

See docs/design/migration.md#network-bandwidth-and-stalls.
"""

from datetime import datetime, timedelta
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.migration.hand_over import MIGRATION_OPERATIONS, Phase, phase_of
from pool_master.core.rules.task_progress import (
    BYTES_MAX,
    REFRESH_INTERVAL_S,
    done_bytes_of,
    is_worth_recording,
)
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from shared.protocol.messages import CommandProgressed
from shared.settings.definitions import MIGRATION_STALL_TIMEOUT
from shared.xenapi.errors import VmMigrateFailed

# Only the task's success sets its progress to 1.
PROGRESS_MAX: Final = 0.99
# A migration for load is optional, and uses CPU time on an overloaded host, so it gives up sooner.
LOAD_STALL_TIMEOUT_S: Final = 300


def decide_migration_progress(
    pool: Pool, operation: Operation, report: CommandProgressed, now: datetime
) -> list[ev.Event]:
    """Return the event that records a migration's progress or cancels the migration, if any."""
    task, transfer = pool.tasks[operation.task], report.migration
    if transfer is not None and transfer.stalled_s >= _stall_timeout_s(pool, operation):
        if operation.is_cancelling or phase_of(operation) is not Phase.MOVE:
            return []
        return [_cancel(pool, operation, "the guest may be too busy, or the connection may hang")]
    progress = task.progress
    if report.progress > progress and not _is_creating_empty_disks(operation):
        progress = min(report.progress, PROGRESS_MAX)
    remaining, throttle = task.remaining_bytes, task.throttle_percent
    if transfer is not None:
        remaining = min(max(transfer.remaining_bytes, 0), BYTES_MAX)
        throttle = min(max(transfer.throttle_percent, 0), 100)
    is_significant = is_worth_recording(task, progress, now) or throttle != task.throttle_percent
    has_changed = (progress, remaining) != (task.progress, task.remaining_bytes)
    is_due = now >= task.progressed_at + timedelta(seconds=REFRESH_INTERVAL_S)
    # While the destination prepares, the event only records that it is still working.
    if not (is_significant or (is_due and (has_changed or _is_creating_empty_disks(operation)))):
        return []
    done_bytes = (
        None if _is_creating_empty_disks(operation) else done_bytes_of(pool, operation, report)
    )
    return [
        ev.MigrationProgressed(
            task=task.ref,
            progress=progress,
            remaining_bytes=remaining,
            throttle_percent=throttle,
            done_bytes=done_bytes,
        )
    ]


def cancel_stalled_preparations(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that cancel the migrations whose destination hangs in the PREPARE phase.

    Cross-pool migrations are omitted, because that phase of theirs has its own time limits.
    """
    events: list[ev.Event] = []
    for operation in pool.in_flight(Operation).values():
        if (
            isinstance(operation.arguments, args.Migration | args.DiskMigration)
            and operation.kind in MIGRATION_OPERATIONS
            and phase_of(operation) is Phase.PREPARE
            and not operation.is_cancelling
        ):
            task = pool.tasks[operation.task]
            since = max(task.created, task.progressed_at)
            if context.now >= since + timedelta(seconds=_stall_timeout_s(pool, operation)):
                events.append(_cancel(pool, operation, "the destination did not prepare the disks"))
    return events


def _is_creating_empty_disks(operation: Operation) -> bool:
    """Return whether the current step precedes the transfer, so that its progress does not count."""
    copies_disks = isinstance(operation.arguments, args.Incoming) and operation.arguments.is_halted
    return phase_of(operation) is Phase.PREPARE and not copies_disks


def _stall_timeout_s(pool: Pool, operation: Operation) -> int:
    timeout_s = MIGRATION_STALL_TIMEOUT.value_in(pool.record.other_config)
    return min(timeout_s, LOAD_STALL_TIMEOUT_S) if operation.is_for_load else timeout_s


def _cancel(pool: Pool, operation: Operation, cause: str) -> ev.CancelRequested:
    limit = "the limit for load balancing" if operation.is_for_load else MIGRATION_STALL_TIMEOUT.key
    text = (
        f"the migration made no progress for {_stall_timeout_s(pool, operation)} s "
        f"({limit}), and was cancelled; {cause}"
    )
    source = pool.vms[operation.vm].resident_on
    error = VmMigrateFailed(operation.vm, source, operation.destination, text)
    return ev.CancelRequested(task=operation.task, error_info=tuple(error.description))
