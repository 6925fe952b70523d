"""Backs up the VMs of one job, each in its own process, and prunes each VM before its backup.

A backup that finds the store full is repeated after all other VMs have been pruned. It therefore
has as much space as if the whole store had been pruned first.
"""

import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from importlib import import_module
from typing import Final

from shared.xenapi.jobs import BackupTargetJob
from vmpool.backup.errors import BackupError
from vmpool.backup.jobs.operations import back_up_each
from vmpool.backup.jobs.pool_records import PoolRecords
from vmpool.backup.jobs.processes import (
    EXIT_POSTPONED,
    EXIT_REPORTED_FAILURE,
    OnProgress,
    Postponed,
    run_in_processes,
)
from vmpool.backup.jobs.scheduled_prune import VmPruner
from vmpool.backup.jobs.task_progress import StepProgress
from vmpool.backup.jobs.vm_queue import Limits, VmQueue, source_hosts
from vmpool.backup.store.space import is_out_of_space
from vmpool.backup.targets.bucket import Bucket
from vmpool.client.alerts import AlertingBatch
from vmpool.client.api_records import VmRecord
from vmpool.client.errors import ClientError, Unreachable
from vmpool.client.exit_codes import EXIT_UNREACHABLE
from vmpool.client.job_queue import find_job
from vmpool.client.pool_client import open_client
from vmpool.client.settings import Target

# The limits change with the pool's settings, and with the runs of other schedules.
LIMITS_REFRESH_INTERVAL_S: Final = 10.0
# The modules that the engine imports on first use. Each process would import them again.
_PRELOADED: Final = ("shared.images.space_guard", "vmpool.backup.store.prune")


@dataclass(frozen=True, slots=True)
class BackupRun:
    """The backups of one job. The caller holds the target's lock for adding backups.

    Attributes:
        pool: The pool to which each process connects.
        attempts: Records the failed VMs.
        pruner: Prunes the store during the run, unless it is None.
    """

    pool: Target
    records: PoolRecords
    job: BackupTargetJob
    attempts: AlertingBatch
    progress: StepProgress
    pruner: VmPruner | None

    def back_up(self, vms: Mapping[str, VmRecord]) -> set[str]:
        """Back up VMs, given as records by reference, and return the UUIDs of the successful ones.

        The pool's records are updated after each backup.

        Raises:
            Unreachable: A process has lost its connection to the master.
        """
        for module in _PRELOADED if len(vms) > 1 else ():
            import_module(module)
        codes = self._run_processes(vms)
        if self.pruner:
            self.pruner.finish(self.records, {vm["uuid"] for vm in vms.values()})
            postponed = {ref: vms[ref] for ref, code in codes.items() if code == EXIT_POSTPONED}
            codes |= replace(self, pruner=None)._run_processes(postponed)
        for ref, code in codes.items():
            if code == EXIT_REPORTED_FAILURE:  # The process has already reported the reason.
                self.attempts.failed.append(vms[ref]["name_label"])
            elif code:
                with self.attempts.item(vms[ref]["name_label"], vms[ref]["uuid"]):
                    raise BackupError(f"the backup process exited with code {code}")
        return {vms[ref]["uuid"] for ref, code in codes.items() if not code}

    def _run_processes(self, vms: Mapping[str, VmRecord]) -> dict[str, int]:
        """Run a process for each VM, and return the exit codes by reference."""
        client, refresh_at = self.records.client, time.monotonic() + LIMITS_REFRESH_INTERVAL_S
        queue = VmQueue(source_hosts(client, vms), _limits_of(self.job))

        def on_progress(fraction: float, done_bytes: int) -> None:
            nonlocal refresh_at
            self.progress.advance("Backing up", fraction, done_bytes)
            if time.monotonic() >= refresh_at:
                refresh_at = time.monotonic() + LIMITS_REFRESH_INTERVAL_S
                if isinstance(job := find_job(client, self.job.id), BackupTargetJob):
                    queue.limits = _limits_of(job)

        codes = run_in_processes(partial(self._back_up_vm, vms), queue, on_progress)
        for name in (vms[x]["name_label"] for x, code in codes.items() if code == EXIT_UNREACHABLE):
            raise Unreachable(f"the master became unreachable during the backup of {name}")
        return codes

    def _back_up_vm(self, vms: Mapping[str, VmRecord], ref: str, on_progress: OnProgress) -> bool:
        """Prune and back up one VM in a forked process, and return whether the backup exists."""
        job, uuid = self.job, vms[ref]["uuid"]
        with open_client(self.pool) as client:
            progress, records = StepProgress(on_progress, 1), replace(self.records, client=client)
            attempts = replace(self.attempts, client=client, progress=progress, failed=[])
            if self.pruner:
                self.pruner.prune(records, uuid)
            if isinstance(records.target, Bucket):
                with suppress(ClientError):  # The backup reports a lasting error.
                    records.update_if_changed(uuid)
            back_up_each(
                attempts,
                records.target,
                {ref: vms[ref]},
                records.add,
                task=job.id,
                schedule=records.schedule,
                time_zone=job.time_zone,
                compression=job.compression,
                on_failure=self._postpone_if_full,
            )
        return not attempts.failed

    def _postpone_if_full(self, error: ClientError) -> None:
        if self.pruner and is_out_of_space(error):
            raise Postponed from error


def _limits_of(job: BackupTargetJob) -> Limits:
    return Limits(store=job.concurrency, host=job.host_concurrency or job.concurrency)
