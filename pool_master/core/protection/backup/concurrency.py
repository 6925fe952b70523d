"""Decides how many VMs a backup run copies concurrently, for its store, each master and each host."""

from typing import Final

from pool_master.core.apply.backup import settings_of, target_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.backup import BackupAction, BackupJobRecord
from shared.limits.quotas import TRANSFERS
from shared.settings.definitions import PARALLEL_COPIES, PARALLEL_DISKS

# The default for a store.
STORE_VMS_MAX: Final = 8
# The default for a host, whose guests need its disks and its network too.
HOST_VMS_MAX: Final = 2
# The share of the pool's own transfers for all runs. Restores and replications need the others.
_TRANSFERS_MAX: Final = TRANSFERS.reserved // 2


def store_concurrency(pool: Pool, schedule: str) -> int:
    """Return the number of VMs that a schedule may back up concurrently.

    Unless a user has set PARALLEL_COPIES, the result can exceed that setting's default.
    """
    config = pool.record.other_config
    limit = PARALLEL_COPIES.value_in(config)
    if config.get(PARALLEL_COPIES.key):
        return limit
    jobs = pool.in_flight(BackupJobRecord).values()
    running = {schedule} | {job.schedule for job in jobs if job.action is BackupAction.RUN}
    share = _TRANSFERS_MAX // (len(running) * max(1, PARALLEL_DISKS.value_in(config)))
    return max(limit, min(STORE_VMS_MAX, share))


def machine_concurrency(pool: Pool, schedule: str) -> int:
    """Return the number of a schedule's VMs that one master may back up concurrently, or 0 for all.

    Only S3 has this limit, because each restic process needs several threads and up to 200 MiB.
    """
    is_s3 = target_of(settings_of(pool.record, schedule)).startswith("s3:")
    return PARALLEL_COPIES.value_in(pool.record.other_config) if is_s3 else 0


def host_concurrency(pool: Pool) -> int:
    """Return the number of one host's VMs that a schedule may back up concurrently.

    The result exceeds HOST_VMS_MAX only if the hosts could not reach PARALLEL_COPIES otherwise.
    """
    limit = PARALLEL_COPIES.value_in(pool.record.other_config)
    return max(HOST_VMS_MAX, -(-limit // max(1, len(pool.hosts))))
