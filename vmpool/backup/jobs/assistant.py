"""Backs up some VMs of a run that the leader's machine coordinates (shared/backup/run_board.py).

An assistant follows a change of leader, and keeps its VMs meanwhile. It writes to a directory only
while it sees the coordinator's lock. That proves that both use the same storage, and not two copies
with one ID, and that their locks exclude each other.
"""

from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Final

from shared.backup.run_board import Orders, VmReport, WorkerReport
from shared.xenapi.jobs import BackupTargetJob
from vmpool.backup.errors import BackupError
from vmpool.backup.jobs.backup import BackupWorker, open_worker
from vmpool.backup.jobs.board_link import RESPONSE_TIMEOUT_S, BoardLink
from vmpool.backup.jobs.operations import backup_run
from vmpool.backup.jobs.pool_records import PoolRecords
from vmpool.backup.jobs.processes import OnProgress, run_in_processes
from vmpool.backup.jobs.run import BackupRun, preload_engine
from vmpool.backup.jobs.scheduled_prune import VmPruner
from vmpool.backup.store.directory import Store
from vmpool.backup.targets.restic import discard_unused_caches
from vmpool.backup.targets.s3_store import S3Store
from vmpool.backup.targets.schedule_secrets import apply_secrets
from vmpool.client.api import api
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.progress import BackgroundProgress
from vmpool.client.settings import Target

# A machine on which each backup fails must not leave all VMs to the end of the run.
CONSECUTIVE_FAILURES_MAX: Final = 3


def assist(pool: Target, job: BackupTargetJob) -> None:
    """Take VMs of a run until none is waiting.

    Raises:
        ClientError: This machine cannot use the store, its backups fail, or it has lost its lease.
    """
    with open_worker(pool, job) as worker, ExitStack() as stack:
        if job.target.startswith("s3:"):
            apply_secrets(api(worker.client).pool.get_backup_secrets(job.schedule, job.target))
            discard_unused_caches()
        identity = worker.target.identity
        if not _sees_coordinator(worker, job):
            raise BackupError(f"{worker.target.name} is not shared with the leader's machine")
        board_client = PoolClient(pool, response_timeout_s=RESPONSE_TIMEOUT_S)
        stack.callback(board_client.logout)
        records = PoolRecords(worker.client, worker.target, job.schedule)
        records = replace(records, known_owner=records.owner)
        attempts = worker.new_batch(worker.client, BackgroundProgress())
        link, failures = BoardLink(board_client, job), 0

        def exchange(states: dict[str, VmReport]) -> Orders | None:
            nonlocal failures
            count = failures
            for code in (x.exit_code for x in states.values() if x.exit_code is not None):
                count = count + 1 if code or count >= CONSECUTIVE_FAILURES_MAX else 0
            is_usable = count < CONSECUTIVE_FAILURES_MAX and _sees_coordinator(worker, job)
            report = WorkerReport(
                worker=link.worker, vms=states, store=identity if is_usable else ""
            )
            if orders := link.exchange_within_lease(report):
                failures = count
            return orders

        preload_engine()
        run = BackupRun(pool, records, job, attempts, link, None, is_assistant=True)
        with backup_run(attempts, worker.target, is_assistant=True):
            run_in_processes(partial(_back_up_vm, run), exchange)
    if failures >= CONSECUTIVE_FAILURES_MAX:
        raise BackupError(f"{failures} backups in a row have failed on this machine")


def _sees_coordinator(worker: BackupWorker, job: BackupTargetJob) -> bool:
    return not isinstance(worker.target, Store) or worker.target.is_run_announced(job.id)


def _back_up_vm(run: BackupRun, ref: str, on_progress: OnProgress) -> bool:
    """Back up a VM in a forked process, after its prune if the coordinator prunes single VMs."""
    with open_client(run.pool) as client, ExitStack() as stack:
        client.repeats_reads = True  # A change of leader must not restart the transfer.
        record, store = api(client).VM.get_record(ref), run.records.target
        foreign = {record["uuid"]: set[str]()}
        if isinstance(store, Store) and (lock := stack.enter_context(store.join_prune(run.job.id))):
            run = replace(run, pruner=VmPruner(store, run.job.target, lock, foreign))
        elif isinstance(store, S3Store) and run.job.is_scheduled:
            pruner = VmPruner(store, run.job.target, None, foreign, is_assistant=True)
            run = replace(run, pruner=pruner)
        return run.back_up_vm(client, (ref, record), on_progress)
