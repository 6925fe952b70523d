"""The rate and the remaining time of long tasks.

A progress event states how many bytes are done. Applying it updates two moving averages, from the
times in the event log, so every master and every client shows the same estimate.

The averages cover a minute. Progress is recorded for each percent, or after 15 s. Transfers and
migrations count bytes, and so does a client that passes them to `task.set_progress`. Other rates
are estimated from a size, and are poor if the data is spread unevenly. A migration's estimate omits
memory that the guest will change again.

See docs/design/api.md#timeouts-and-progress.
"""

from datetime import datetime, timedelta
from typing import Final

from pool_master.core.rules.storage.disks import moves_of
from pool_master.core.rules.storage.space import allocated_bytes
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import MERGES, StorageOperationRecord
from pool_master.core.state.task import Operation, Task
from pool_master.core.state.with_changes import with_changes
from shared.protocol.codec import EPOCH
from shared.protocol.messages import CommandProgressed

PROGRESS_STEP: Final = 0.01
REFRESH_INTERVAL_S: Final = 15
# The period over which the rate is averaged. A task that stands still for this long has no rate.
AVERAGING_PERIOD_S: Final = 60
# Shorter tasks need no estimate, and their first rates are mostly those of caches.
ESTIMATE_DELAY: Final = timedelta(seconds=10)
BYTES_MAX: Final = 2**62
REMAINING_S_MAX: Final = 365 * 86_400


def is_worth_recording(task: Task, progress: float, now: datetime) -> bool:
    """Return whether a report adds PROGRESS_STEP, or renews or ends an old estimate."""
    age_s = (now - task.progressed_at).total_seconds()
    if progress > task.progress:
        return progress >= task.progress + PROGRESS_STEP or age_s >= REFRESH_INTERVAL_S
    return bool(task.bytes_per_second or task.remaining_seconds) and age_s >= AVERAGING_PERIOD_S


def done_bytes_of(pool: Pool, operation: object, report: CommandProgressed) -> int:
    """Return the bytes that a host has counted, or else estimate them from the operation's data."""
    if report.done_bytes or report.migration is not None:
        counted = report.done_bytes if report.migration is None else report.migration.sent_bytes
        return min(max(counted, 0), BYTES_MAX)
    share = min(report.progress, 1.0) if report.progress > 0 else 0.0
    return min(int(share * _total_bytes(pool, operation)), BYTES_MAX)


def _total_bytes(pool: Pool, operation: object) -> int:
    """Return the size of the memory or of the images that an operation copies; 0 if unknown."""
    if not isinstance(operation, Operation | StorageOperationRecord):
        return 0
    if isinstance(operation, Operation):
        sources, has_memory = [*moves_of(operation)], not moves_of(operation)
    elif operation.kind in MERGES:
        return image.physical_utilisation if (image := pool.vdis.get(operation.vdi)) else 0
    else:
        sources = [disk.source for disk in operation.new_disks]
        has_memory = isinstance(operation.arguments, args.Checkpoint)
    if has_memory and (vm := pool.vms.get(operation.vm)):
        return vm.config.memory_static_max
    return sum(allocated_bytes(pool, pool.vdis[ref]) for ref in sources if ref in pool.vdis)


def with_progress(task: Task, progress: float, done_bytes: int | None, now: datetime) -> Task:
    """Return the task with this progress and, unless `done_bytes` is None, with new estimates.

    `done_bytes` is 0 if the amount is unknown. It may begin again at 0 in each step of the task.
    """
    if done_bytes is None:
        return with_changes(task, progress=progress)
    updated = with_changes(task, progress=progress, done_bytes=done_bytes, progressed_at=now)
    elapsed_s = (now - task.progressed_at).total_seconds()
    if task.progressed_at == EPOCH or elapsed_s <= 0 or now - task.created < ESTIMATE_DELAY:
        return updated

    def average(previous: float, amount: float) -> float:
        weight = min(1.0, elapsed_s / AVERAGING_PERIOD_S) if previous else 1.0
        return (1 - weight) * previous + weight * max(0.0, amount) / elapsed_s

    moved = done_bytes - task.done_bytes if done_bytes >= task.done_bytes else done_bytes
    rate = min(int(average(task.bytes_per_second, moved)), BYTES_MAX)
    pace = average(task.progress_per_s, progress - task.progress)
    # A migration's progress stays the same while it sends the guest's latest changes again.
    left, speed = (task.remaining_bytes, rate) if task.remaining_bytes else (1 - progress, pace)
    remaining_s = round(left / speed) if 0 < left < speed * REMAINING_S_MAX else 0
    return with_changes(
        updated, bytes_per_second=rate, progress_per_s=pace, remaining_seconds=remaining_s
    )
