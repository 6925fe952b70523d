"""Postpones the restart of a VM whose disk is still locked.

Storage retains the locks of a failed host for some time: 90 s on a Linux NFS server. Until they are
released, QEMU cannot open the disk on any other host. Such a start was merely too early, so the
pool retries it every few seconds without counting an attempt. After LOCK_TIMEOUT_S, a locked disk
counts as a failed start like any other.

Safety: the pool only waits. It never breaks or bypasses a lock, because the process that holds the
lock may still write to the disk.
"""

from datetime import datetime, timedelta
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.state.ha.restart import Restart
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from shared.protocol.codec import EPOCH, datetime_to_us
from shared.xenapi.errors import DiskLocked

# A lock is expected to be released within this time. Until then the restart is retried after
# RETRY_DELAY_S, and VMs with a later start order wait for it. Afterwards it is retried less often,
# which limits the number of events in the log.
EXPECTED_RELEASE_S: Final = 120.0
RETRY_DELAY_S: Final = 3.0
LATE_RETRY_DELAY_S: Final = 7.0
LOCK_TIMEOUT_S: Final = 900.0


def postpone_if_locked(
    pool: Pool, operation: Operation, failure: ev.TaskFailed, context: Context
) -> list[ev.Event]:
    """Return the events that postpone a restart whose attempt failed on a disk lock.

    The result is empty after any other failure, and after LOCK_TIMEOUT_S. It is also empty if the
    operation is not the VM's current restart attempt. The events delete the attempt's task.
    """
    restart = pool.restarts.get(operation.vm)
    if restart is None or restart.task != operation.task:
        return []
    if failure.error_info[:2] != (DiskLocked.code, DiskLocked.status):
        return []
    waited_s = _waited_s(restart, context.now)
    if waited_s >= LOCK_TIMEOUT_S:
        return []
    delay_s = RETRY_DELAY_S if waited_s < EXPECTED_RELEASE_S else LATE_RETRY_DELAY_S
    postponed = ev.VmRestartPostponed(
        vm=operation.vm,
        host=operation.host,
        image=failure.error_info[2],
        not_before_us=datetime_to_us(context.now + timedelta(seconds=delay_s)),
    )
    # The event records the outcome. A task for every retry would crowd out the other tasks.
    return [postponed, ev.TaskDestroyed(task=operation.task)]


def expects_release(restart: Restart, now: datetime) -> bool:
    """Return whether a restart has waited for a disk lock for under EXPECTED_RELEASE_S.

    Such a lock is likely to be released soon.
    """
    return restart.is_locked and _waited_s(restart, now) < EXPECTED_RELEASE_S


def _waited_s(restart: Restart, now: datetime) -> float:
    return 0.0 if restart.locked_since == EPOCH else (now - restart.locked_since).total_seconds()
