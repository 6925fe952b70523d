"""Backs up the VMs of one job, each in its own process, and prunes each VM before its backup.

The worker on the leader's machine coordinates the run, and those of other masters assist it. It
repeats the backups that have failed on an assistant, or have found the store full, after all other
VMs have been pruned. They therefore have as much space as if the whole store had been pruned first.
"""

import os
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from importlib import import_module
from typing import Final

from shared.backup.run_board import EXIT_POSTPONED, Orders, RunPlan, VmReport, WorkerReport
from shared.backup.vm_queue import Limits
from shared.xenapi.jobs import TIEBREAKER_VARIABLE, BackupTargetJob
from vmpool.backup.errors import BackupError
from vmpool.backup.jobs.board_link import BoardLink
from vmpool.backup.jobs.operations import back_up_each
from vmpool.backup.jobs.pool_records import PoolRecords, report_prune
from vmpool.backup.jobs.processes import (
    EXIT_REPORTED_FAILURE,
    OnProgress,
    Postponed,
    run_in_processes,
)
from vmpool.backup.jobs.scheduled_prune import VmPruner
from vmpool.backup.jobs.source_hosts import source_hosts
from vmpool.backup.jobs.task_progress import StepProgress
from vmpool.backup.store.directory import Store
from vmpool.backup.store.listing import Problem
from vmpool.backup.store.space import is_out_of_space
from vmpool.backup.targets.s3_store import S3Store
from vmpool.client.alerts import AlertingBatch
from vmpool.client.api_records import VmRecord
from vmpool.client.errors import (
    ClientError,
    Interrupted,
    NotFound,
    OperationError,
    Unreachable,
    wrap_os_error,
)
from vmpool.client.exit_codes import EXIT_UNREACHABLE
from vmpool.client.job_queue import find_job
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.settings import Target

# The limits change with the pool's settings, and with the runs of other schedules.
LIMITS_REFRESH_INTERVAL_S: Final = 10.0
# The modules that the engine imports on first use. Each process would import them again.
_PRELOADED: Final = ("shared.images.space_guard", "vmpool.backup.store.prune")


def preload_engine() -> None:
    """Import what the processes of several backups need."""
    for module in _PRELOADED:
        import_module(module)


@dataclass(frozen=True, slots=True)
class BackupRun:
    """One worker's backups of a job. The coordinator holds the target's lock for adding backups.

    Attributes:
        pool: The pool to which each process connects.
        attempts: Records the failed VMs.
        pruner: Prunes the store during the run, unless it is None.
        is_assistant: Every failure only postpones its VM.
    """

    pool: Target
    records: PoolRecords
    job: BackupTargetJob
    attempts: AlertingBatch
    link: BoardLink
    pruner: VmPruner | None
    is_assistant: bool = False

    def back_up(self, vms: Mapping[str, VmRecord], progress: StepProgress) -> set[str]:
        """Back up VMs, given as records by reference, and return the UUIDs of the successful ones.

        The pool's records are updated after each backup.

        Raises:
            Unreachable: A process has lost its connection to the master.
        """
        if len(vms) > 1:
            preload_engine()
        local = self.pruner.local_vms if self.pruner else set()
        with ExitStack() as stack:
            if isinstance(self.records.target, Store) and self.job.masters > 1:
                stack.enter_context(self.records.target.announce_run(self.job.id))
            codes = self._coordinate(
                vms, {x for x, vm in vms.items() if vm["uuid"] in local}, progress
            )
        if self.pruner:
            pruned = {vms[ref]["uuid"] for ref, code in codes.items() if code != EXIT_POSTPONED}
            self.pruner.finish(self.records, pruned)
        if postponed := {ref: vms[ref] for ref, code in codes.items() if code == EXIT_POSTPONED}:
            codes |= replace(self, pruner=None)._coordinate(postponed, {*postponed}, progress)
        for ref, code in codes.items():
            if code == EXIT_REPORTED_FAILURE:  # The process has already reported the reason.
                self.attempts.failed.append(vms[ref]["name_label"])
            elif code:
                with self.attempts.item(vms[ref]["name_label"], vms[ref]["uuid"]):
                    raise BackupError(f"the backup process exited with code {code}")
        return {vms[ref]["uuid"] for ref, code in codes.items() if not code}

    def _coordinate(
        self, vms: Mapping[str, VmRecord], local: set[str], progress: StepProgress
    ) -> dict[str, int]:
        """Have each VM backed up, those in `local` on this machine, and return the exit codes."""
        client, job = self.records.client, self.job
        refresh_at = time.monotonic() + LIMITS_REFRESH_INTERVAL_S
        store = self.records.target.identity if job.masters > 1 else ""
        plan: RunPlan | None = RunPlan(
            hosts=source_hosts(client, vms),
            local=frozenset(local),
            masters=job.masters,
            is_tiebreaker=job.masters > 1 and bool(os.environ.get(TIEBREAKER_VARIABLE)),
        )

        def exchange(states: dict[str, VmReport]) -> Orders:
            nonlocal plan, job, refresh_at
            if time.monotonic() >= refresh_at:
                refresh_at = time.monotonic() + LIMITS_REFRESH_INTERVAL_S
                job = found if isinstance(found := find_job(client, job.id), type(job)) else job
            limits = Limits(
                store=job.concurrency,
                host=job.host_concurrency or job.concurrency,
                machine=job.machine_concurrency,
            )
            report = WorkerReport(
                worker=self.link.worker, vms=states, store=store, plan=plan, limits=limits
            )
            orders, plan = self.link.exchange(report), None
            if orders.exit_codes is not None and orders.exit_codes.keys() != vms.keys():
                raise Interrupted("the run was cancelled")
            progress.advance("Backing up", orders.fraction, orders.done_bytes)
            return orders

        def back_up(ref: str, on_progress: OnProgress) -> bool:
            with open_client(self.pool) as own_client:
                return self.back_up_vm(own_client, (ref, vms[ref]), on_progress)

        codes = run_in_processes(back_up, exchange)
        for name in (vms[x]["name_label"] for x, code in codes.items() if code == EXIT_UNREACHABLE):
            raise Unreachable(f"the master became unreachable during the backup of {name}")
        return codes

    def back_up_vm(
        self, client: PoolClient, vm: tuple[str, VmRecord], on_progress: OnProgress
    ) -> bool:
        """Prune and back up one VM in a forked process, and return whether the backup exists.

        `vm` has the VM's reference and its record. A failed prune does not stop the backup.
        """
        (ref, record), job = vm, self.job
        progress, records = StepProgress(on_progress, 1), replace(self.records, client=client)
        attempts = replace(self.attempts, client=client, progress=progress, failed=[])
        if self.pruner:
            try:
                with wrap_os_error(records.target.name):
                    self.pruner.prune(records, record["uuid"])
            except (OperationError, NotFound) as error:
                self._postpone(progress, error)
                report_prune(
                    client, [Problem(text=str(error), vm=record["uuid"])], records.schedule
                )
        if isinstance(records.target, S3Store):
            with suppress(ClientError):  # The backup reports a lasting error.
                records.update_if_changed(record["uuid"])
        back_up_each(
            attempts,
            records.target,
            {ref: record},
            records.add,
            task=job.id,
            schedule=records.schedule,
            time_zone=job.time_zone,
            compression=job.compression,
            on_failure=partial(self._postpone, progress),
            is_current=partial(self.link.has_vm, client, ref),
        )
        return not attempts.failed

    def _postpone(self, progress: StepProgress, error: ClientError) -> None:
        if self.is_assistant or (self.pruner and is_out_of_space(error)):
            progress.notify(f"a backup is repeated at the end of the run: {error}")
            raise Postponed from error
