"""Garbage collection of tasks. Their events remain in the event log.

Clients can read a finished task for 65 minutes, or until they destroy it. An unfinished task that a
client created is deleted too, after a week without progress. The removal of a machine
fails if it has not started within a few minutes. So does the task of a job worker whose job has left
the queue.
"""

from dataclasses import replace
from datetime import timedelta
from typing import Final

from pool_master.core.api.task import is_to_be_destroyed
from pool_master.core.jobs.job_queue import decide_orphaned_tasks
from pool_master.core.log import events as ev
from pool_master.core.maintenance.ejection import decide_unstarted_ejections
from pool_master.core.state.pool import Pool
from pool_master.core.vm.interrupted_transfers import is_needed_for_cleanup
from pool_master.shell.log.writer import Proposal, Writer
from shared.limits.quotas import FINISHED_TASKS, owner_of
from shared.process.periodic_jobs import periodic
from shared.protocol.codec import datetime_from_us
from shared.xenapi.enums import TaskStatus
from shared.xenapi.errors import XenApiError

# Finished tasks are destroyed after 65 minutes. If there are more than FINISHED_MAX, the oldest are
# destroyed earlier.
AGE_MAX: Final = timedelta(minutes=65)
FINISHED_MAX: Final = FINISHED_TASKS.total_max
BATCH_SIZE_MAX: Final = 500
# XenServer considers a task abandoned after 24 hours without progress, but some backups take
# longer.
UNFINISHED_AGE_MAX: Final = timedelta(days=7)


def decide_task_expiry(pool: Pool) -> list[ev.Event]:
    """Return the events that delete one batch of expired tasks.

    A finished task expires if it is too old, exceeds the quota, or was marked for destruction, but
    not while it is needed for a cleanup. A transient task expires on its success, because
    replication steps would soon displace clients' tasks. An unfinished task expires only if a
    client manages it, it has no operation, and it has made no progress for UNFINISHED_AGE_MAX.

    The events also fail the tasks for removing a machine from the pool that no machine service has
    started in time, and the tasks that dead job workers have left.
    """
    now = datetime_from_us(pool.time_us)
    finished = [
        task
        for task in pool.tasks.values()
        if task.is_finished and not is_needed_for_cleanup(pool, task)
    ]
    finished.sort(key=lambda task: task.finished)
    # A user with many tasks must not evict the results that other users have yet to read.
    owners = ((task.ref, owner_of(task.owner.name)) for task in finished)
    surplus = set(replace(FINISHED_TASKS, total_max=FINISHED_MAX).surplus(owners))
    expired: list[ev.Event] = [
        ev.TaskDestroyed(task=task.ref)
        for task in finished
        if task.ref in surplus
        or now - task.finished > AGE_MAX
        or is_to_be_destroyed(task)
        or (task.is_transient and task.status is TaskStatus.SUCCESS)
    ]
    expired += [
        ev.TaskDestroyed(task=task.ref)
        for task in pool.tasks.values()
        if task.is_client_managed
        and not task.is_finished
        and task.ref not in pool.operations
        and now - max(task.created, task.progressed_at) > UNFINISHED_AGE_MAX
    ]
    batch = [*decide_orphaned_tasks(pool, now), *expired][:BATCH_SIZE_MAX]
    return [*decide_unstarted_ejections(pool), *batch]


@periodic("expiry of tasks", every_s=30.0, expected=(XenApiError,))
async def expire_tasks(writer: Writer) -> None:
    """Delete all expired tasks in batches, and fail machine removals that never started."""
    while decide_task_expiry(writer.pool):
        context = writer.context(f"expiry/{writer.tail.position}", "task expiry")
        await writer.submit(Proposal.from_context(context, decide_task_expiry))
