"""Backs up the pool's state to the stores of the backup schedules.

A run of a schedule stores a pool backup after its VMs. The leader's machine also queues a job for
each store that has had none for a day, or none with the current recovery key.

Only root can read the recovery key, which is in the masters' plan. The pool knows only its ID.
"""

import asyncio
import fcntl
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import IO, TYPE_CHECKING, Final

from pool_master.config import load_config
from pool_master.core.state.protection.backup import BackupAction
from pool_master.shell.log.backup_file import write_archive
from pool_master.shell.log.backup_format import ARCHIVE
from pool_master.shell.log.replica import LogReplicaError
from shared.backup.recovery_key import RecoveryKey
from shared.process.periodic_jobs import periodic
from shared.xenapi.jobs import BackupTargetJob
from vmpool.backup.targets.pool_state import PoolBackups
from vmpool.client.errors import ClientError, OperationError
from vmpool.client.job_queue import list_jobs
from vmpool.client.log_location import LogLocation, locate_log
from vmpool.client.output.sizes import format_size
from vmpool.client.pool_client import PoolClient
from vmpool.client.tasks import start_task
from vmpool.machine.config.backup_files import config_files
from vmpool.machine.config.machine_files import NEW_PLAN
from vmpool.machine.config.plan import DeployError, parse_plan
from vmpool.machine.joining.plan_store import PLAN

if TYPE_CHECKING:
    from vmpool.backup.jobs.pool_records import PoolRecords

BACKUP_INTERVAL: Final = timedelta(days=1)
RETRY_DELAY_S: Final = 3_600.0
WORK_PREFIX: Final = ".pool-backup-"
# The temporary files leave this much space for the event log, which is on the same disk.
FREE_BYTES_MIN: Final = 256 << 20


def read_recovery_key(directory: Path) -> RecoveryKey | None:
    """Return the recovery key of the master whose configuration is in `directory`, if it has one.

    Raises:
        OperationError: The plan cannot be read.
    """
    key = RecoveryKey()
    try:
        # `PlanStore` deletes the first file after it has written the second.
        for name in (NEW_PLAN.name, PLAN.name):
            with suppress(FileNotFoundError):
                key = max(key, parse_plan((directory / name).read_bytes()).recovery_key)
    except (OSError, DeployError) as error:
        raise OperationError(f"the recovery key cannot be read: {error}") from error
    return key if key.secret else None


@dataclass(frozen=True, slots=True)
class PoolBackupTimer:
    """Queues the pool backups that are due, while the master of `client` is the leader.

    `directory` contains that master's configuration.
    """

    client: PoolClient
    directory: Path
    # The monotonic time of the last attempt, by target and key ID.
    _attempts: dict[tuple[str, str], float] = field(default_factory=dict)

    @periodic("pool backups", every_s=10.0)
    async def poll(self) -> None:
        """Queue a job for each schedule whose pool backup is due."""
        with suppress(ClientError):  # The leader raises an alert if the backups stay missing.
            await asyncio.to_thread(self._queue_due_backups)

    def _queue_due_backups(self) -> None:
        if (key := read_recovery_key(self.directory)) is None:
            return
        (pool,) = self.client.call("pool.get_all")
        stored, now_s = self.client.call("pool.get_state_backups", pool), time.monotonic()
        for attempt in [x for x, at_s in self._attempts.items() if now_s - at_s > RETRY_DELAY_S]:
            del self._attempts[attempt]
        for name, schedule in self.client.call("pool.get_backup_schedules", pool).items():
            attempt = schedule["target"], key.id
            if not is_due(stored.get(name), key, datetime.now(UTC)):
                self._attempts.pop(attempt, None)
            elif attempt not in self._attempts and not self._is_queued(name):
                start_task(self.client, "VM_backup.back_up_pool", name)
                self._attempts[attempt] = now_s

    def _is_queued(self, schedule: str) -> bool:
        jobs = (x for x in list_jobs(self.client) if isinstance(x, BackupTargetJob))
        return any((job.action, job.schedule) == (BackupAction.POOL, schedule) for job in jobs)


def is_due(last: dict[str, str] | None, key: RecoveryKey, now: datetime) -> bool:
    """Return whether a store needs a pool backup. `last` is its entry in `pool.state_backups`."""
    if last is None or last["key_id"] != key.id:
        return True
    return abs(now - datetime.fromisoformat(last["created"])) >= BACKUP_INTERVAL


def store_pool_backup(data: str, records: PoolRecords) -> bool:
    """Add a pool backup to a schedule's store, report it, and delete the expired ones.

    `data` is the directory with vmpool.json. The result is False if there is no recovery key.

    Raises:
        ClientError: The backup has failed.
    """
    location, client = locate_log(data, None), records.client
    if (key := read_recovery_key(location.config_file.parent)) is None:
        return False
    records.target.assert_usable(must_exist=True, allow_read_only=False)
    backups, owner = PoolBackups(records.target.name, key), records.owner.pool
    try:
        with (
            _job_directory(location, records.schedule) as directory,
            TemporaryFile(dir=directory) as archive,
        ):
            _write_archive(location, archive, directory)
            backups.add(archive, owner=owner, master=location.name)
    except (OSError, LogReplicaError) as error:
        raise OperationError(f"the pool backup cannot be written: {error}") from error
    client.call("VM_backup.report_pool_backup", records.schedule, key.id)
    if not client.call("pool.get_retention_hold", *client.call("pool.get_all")):
        backups.prune(owner)
    return True


@contextmanager
def _job_directory(location: LogLocation, schedule: str) -> Iterator[Path]:
    """Lock and yield a schedule's private directory beside the log replica, and empty it first.

    The lock keeps a run and a job from both creating the repository. The directory is not empty if
    a worker was killed while it had a copy of the replica.
    """
    directory = location.replica_path.with_name(f"{WORK_PREFIX}{schedule}")
    directory.mkdir(mode=0o700, exist_ok=True)
    descriptor = os.open(directory, os.O_RDONLY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)  # The holder's restic commands have timeouts.
        for name in os.listdir(descriptor):
            shutil.rmtree(name, dir_fd=descriptor)
        yield directory
    finally:
        os.close(descriptor)


def _write_archive(location: LogLocation, output: IO[bytes], directory: Path) -> None:
    replica = location.replica_path
    log = (replica, replica, *replica.with_name(ARCHIVE).glob("*.zip"))  # The replica is copied.
    if (needed := sum(x.stat().st_size for x in log) + FREE_BYTES_MIN) > shutil.disk_usage(
        directory
    ).free:
        raise OSError(f"{replica.parent} needs {format_size(needed)} of free space")
    files = config_files(location.config_file, load_config(location.config_file))
    names = {"pool": location.pool, "master": location.name}
    with TemporaryDirectory(dir=directory) as work:
        asyncio.run(write_archive(location.replica_path, output, Path(work), files=files, **names))
