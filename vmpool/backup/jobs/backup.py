"""Executes the pool's backup jobs in the job worker on the leader's machine.

If the worker is stopped, its task remains pending, and the next leader's machine starts the job
again. The new run skips the VMs that were already backed up under that task, and removes the
objects of a partial restore.
"""

import os
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final

from shared.alerts import catalog
from shared.backup.managed_state import OwningJob
from shared.backup.restore_points import restore_points_of
from shared.settings.definitions import SCRUB_RATE
from shared.xenapi.enums import JobPurpose
from shared.xenapi.jobs import CHECK, CHECK_SECRETS, SCAN, BackupTargetJob
from shared.xenapi.refs import REF_PREFIX
from shared.xenapi.vm_keys import backup_schedule_label
from vmpool.backup.errors import BackupError
from vmpool.backup.jobs.board_link import BoardLink
from vmpool.backup.jobs.operations import (
    backup_run,
    boot_test_each,
    record_deleted_vms,
    select_backup,
)
from vmpool.backup.jobs.pool_records import PoolRecords, report_problems
from vmpool.backup.jobs.run import BackupRun
from vmpool.backup.jobs.scheduled_prune import (
    SCRUBBING_KEY,
    VmPruner,
    begin_s3_prune,
    foreign_names,
    has_room_for_a_run,
    prune_store,
)
from vmpool.backup.jobs.scrub import scrub_each
from vmpool.backup.jobs.task_progress import TaskProgress
from vmpool.backup.restore.in_place import stage_backup
from vmpool.backup.restore.verify import BootCriteria, remove_job_objects
from vmpool.backup.restore.vm import PartialRestore, restore
from vmpool.backup.store.damage import abbreviate, describe_damage, report_damage
from vmpool.backup.store.description import Backup, select_untested
from vmpool.backup.store.directory import IncompletePrune, Store
from vmpool.backup.store.listing import Listing, Problem, join_listings
from vmpool.backup.store.locks import retry_while_busy, wait_for_lock, wait_until_free
from vmpool.backup.store.permissions import correct_permissions
from vmpool.backup.targets.pool_state import has_pool_backups
from vmpool.backup.targets.restic import COPY_REPOSITORY_VARIABLE, WrongPassword, copy_store
from vmpool.backup.targets.s3_store import S3Store
from vmpool.backup.targets.schedule_secrets import apply_secrets, ensure_own_key
from vmpool.backup.targets.shares import share_and_location
from vmpool.backup.targets.target import BackupTarget, resolve_target
from vmpool.backup.targets.view import StoreView
from vmpool.backup.transfer.rate_limit import RateLimit
from vmpool.client.alerts import AlertingBatch, create_alert
from vmpool.client.api import api
from vmpool.client.api_records import VmRecord
from vmpool.client.disks import existing_vms
from vmpool.client.errors import ClientError, OperationError
from vmpool.client.http_proxy import fetch_proxy
from vmpool.client.lookup import find_by_uuid
from vmpool.client.pool_client import NULL, PoolClient, open_client
from vmpool.client.progress import BackgroundProgress, Progress
from vmpool.client.settings import Target
from vmpool.client.tables import NO_SNAPSHOTS

SEE_ALERTS: Final = "See `vmpool alert list` for the reasons"
# The other jobs of a schedule wait for its scan, so a scan leaves most older backups to the prune.
SCAN_IDENTIFY_TIMEOUT_S: Final = 10.0
# Adds a pool backup to a schedule's store. The result is False if there is no recovery key.
StorePoolBackup = Callable[[PoolRecords], bool]


def run_backup_job(pool: Target, job: BackupTargetJob, store_pool: StorePoolBackup) -> str:
    """Execute a job on a backup target, and return the result for its task.

    The result is "", or an XML-RPC value: the new VM of a restore, or the store of a check. If the
    target is an NFS share, the caller must have mounted it. For an S3 target, the credentials are
    added to this process's environment. So is the pool's HTTP proxy, if the job may run restic.

    Raises:
        ClientError: The job has failed or was interrupted.
    """
    with open_worker(pool, job, store_pool) as worker:
        return _execute_on_s3(worker, job) if job.target.startswith("s3:") else worker.execute(job)


@contextmanager
def open_worker(
    pool: Target, job: BackupTargetJob, store_pool: StorePoolBackup = lambda _: False
) -> Iterator[BackupWorker]:
    """Log in, and yield the worker for a job's target."""
    share, location = share_and_location(job.target, job.schedule)
    with open_client(pool) as client:
        uses_restic = location.startswith("s3:") or os.environ.get(COPY_REPOSITORY_VARIABLE)
        if uses_restic and (proxy := fetch_proxy(client)):
            os.environ.update(proxy.variables)
        target: BackupTarget
        if location.startswith("s3:"):
            target = resolve_target(location)
        else:
            home = Path(location).parent if job.schedule else Path(location)
            target = Store(Path(location), home=home, share=job.target if share else "")
        yield BackupWorker(pool, client, target, job.schedule, store_pool)


def _execute_on_s3(worker: BackupWorker, job: BackupTargetJob) -> str:
    """Execute a job with the secrets of its schedule, and return the result for its task.

    A repository that has only the inherited password gets the schedule's too, with an alert. A check
    accepts such a repository unchanged, because the user may still discard the new secrets.
    """
    is_check, secrets = job.action == CHECK, dict[str, str]()
    for name in (job.schedule, CHECK_SECRETS) if is_check else (job.schedule,):
        secrets |= api(worker.client).pool.get_backup_secrets(name, job.target)
    inherited = dict(os.environ)
    overrides = apply_secrets(secrets)
    if is_check and overrides:
        with suppress(WrongPassword):
            return worker.execute(job)
        os.environ.update(overrides)
    elif warning := ensure_own_key(worker.target.name, overrides, inherited):
        report_problems(worker.client, [Problem(text=warning)])
    return worker.execute(job)


def _named_vms(job: BackupTargetJob) -> list[str]:
    return [*filter(None, job.vms.split(","))]


@dataclass(frozen=True, slots=True)
class BackupWorker:
    """Executes jobs on the backup `target` of one schedule. `client` is logged in to `pool`."""

    pool: Target
    client: PoolClient
    target: BackupTarget
    schedule: str = ""
    store_pool: StorePoolBackup = lambda _: False

    def scan_target(self, vms: Collection[str] = ()) -> Listing:
        """Update the pool's records from the target's contents, and return those.

        `vms` may limit this to the VMs with these UUIDs. The target is initialized if necessary, but
        only if the pool knows of no backups in it.

        Raises:
            OperationError: The target is not mounted, or contains unrelated files.
        """
        self.target.assert_available()
        is_store = isinstance(self.target, Store) and self.target.exists
        if not is_store and not self._records.fetch():
            self.target.initialize()
        listing = self._records.update_vms(vms)
        if isinstance(self.target, S3Store) and self.target.shared.identify_owners(
            timeout_s=SCAN_IDENTIFY_TIMEOUT_S
        ):
            return self._records.update_vms(vms)
        return listing

    @property
    def _records(self) -> PoolRecords:
        return PoolRecords(self.client, self.target, self.schedule)

    def execute(self, job: BackupTargetJob) -> str:
        """Execute a job according to its `action`, and return the result for its task.

        If a restore or file restore fails, the pool's records of the VM are updated, because the
        read may have found damage.

        Raises:
            ClientError: The job has failed or was interrupted.
        """
        actions: dict[str, Callable[[BackupTargetJob], str]] = {
            SCAN: self._scan,
            CHECK: self._check,
            "run": self._run_backups,
            "pool": self._back_up_pool,
        }
        actions |= {"restore": self._restore, "stage": self._stage, "verify": self._verify}
        actions |= dict.fromkeys(("list", "download"), self._read_files)
        actions |= {
            "pin": self._pin,
            "unpin": self._pin,
            "delete": self._delete,
            "scrub": self._scrub,
            "take_over": self._take_over,
        }
        try:
            return actions[job.action](job)
        except OperationError:
            if job.action in {"restore", "stage", "list", "download"}:
                # The read may have found damage.
                with suppress(ClientError):
                    self._update_records(job.vms)
            raise

    def _scan(self, job: BackupTargetJob) -> str:
        self._scan_for(job)
        return ""

    def _scan_for(self, job: BackupTargetJob) -> Listing:
        """Update the pool's records of the job's VMs, or else of all VMs, and return their listing.

        This also reports the target's ID. It records deleted VMs in the target. A failure
        raises an alert, and is re-raised.
        """
        with self.new_batch(self.client, BackgroundProgress()).item():
            self._assert_store_present(job)
            listing = self.scan_target(_named_vms(job))
            api(self.client).VM_backup.set_store(self.schedule, self.target.identity)
            self._report_lost_pool_backups()
            self._record_deleted_vms(listing)
        return listing

    def _assert_store_present(self, job: BackupTargetJob) -> None:
        """Raise OperationError if the directory lacks the store that the pool has seen there.

        It may be an empty mount point, where a new store would be on this master's system disk.
        """
        if job.has_store and isinstance(self.target, Store) and not self.target.exists:
            raise OperationError(
                f"the backups in {self.target.name} are missing. Check that it is mounted on every "
                "master. To begin a new store, remove the schedule with --off, and create it again"
            )

    def _record_deleted_vms(self, listing: Listing) -> None:
        vms = [*listing.by_vm()]
        records = self._records.fetch(vms[0] if len(vms) == 1 else "*").values()
        record_deleted_vms(
            self.client, StoreView(self.target, listing, self._records.owner, records)
        )

    def _report_lost_pool_backups(self) -> None:
        """Tell the pool if its own backups have vanished from a directory, so that it adds one."""
        (pool,) = api(self.client).pool.get_all_records().values()
        # A master of 0.3.0 lacks the field. It still runs while dpkg has only unpacked the package.
        stored = pool.get("state_backups", {})
        key_id = stored.get(self.schedule, {}).get("key_id")
        if key_id and isinstance(self.target, Store) and not has_pool_backups(self.target, key_id):
            api(self.client).VM_backup.report_pool_backup(self.schedule, "")

    def _check(self, job: BackupTargetJob) -> str:
        """Check a target for the schedule, which may not exist yet. A failure raises no alert.

        A directory that no schedule uses gets a store, whose ID is the result as an XML-RPC value.
        In any other directory, the check would compete with the scan of that schedule.
        """
        (pool,) = api(self.client).pool.get_all()
        schedules = api(self.client).pool.get_backup_schedules(pool)
        users = [name for name, each in schedules.items() if each["target"] == job.target]
        is_current = self.schedule in users
        must_exist = is_current and bool(self._records.fetch())
        self.target.assert_usable(must_exist=must_exist, allow_read_only=job.force)
        if is_current:
            self._assert_store_present(job)
        if users or not isinstance(self.target, Store):
            return ""
        self.target.initialize()
        return f"<value>{self.target.identity}</value>"

    def new_batch(self, client: PoolClient, progress: Progress) -> AlertingBatch:
        """Return a batch that raises a VM_BACKUP_FAILED alert for each item that fails."""
        return AlertingBatch(
            client,
            progress,
            catalog.VM_BACKUP_FAILED,
            backup_schedule_label(self.schedule),
            self.schedule,
        )

    def _run_backups(self, job: BackupTargetJob) -> str:
        """Back up the job's VMs. A scheduled run also prunes, and runs boot tests last.

        The target is scanned at the start. After the backups, a directory target is copied to the
        repository in COPY_REPOSITORY_VARIABLE, if that is set, and an alert reports the copy. A
        failed backup or copy raises an alert, and fails the job after the remaining steps. A failed
        boot test only raises an alert. The result for the task is always "".
        """
        records = replace(self._records, known_owner=self._records.owner)
        view = StoreView(self.target, self._scan_for(job), records.owner)
        (pool,) = api(self.client).pool.get_all()
        schedule = api(self.client).pool.get_backup_schedules(pool)[self.schedule]
        if isinstance(self.target, Store):
            correct_permissions(self.target.directory, view.listing.items, view.reader)
        vms = self._remaining_vms(job, view.listing.backups)
        progress = TaskProgress(self.client, job.task)
        attempts = self.new_batch(self.client, progress)
        with attempts.item(), ExitStack() as locks:
            # A client clears the time while it asks whether a new store's backups may be deleted.
            prunes = job.is_scheduled and schedule["time"]
            pruner = self._begin_prune(view, schedule, locks) if prunes else None
            del view  # Each backup forks this process, which costs more with a large listing.
            if pruner is None:
                lock = partial(self.target.backup_lock, _named_vms(job) or ["*"])
                locks.enter_context(wait_for_lock(lock))
            link = BoardLink(self.client, job)
            self._back_up(BackupRun(self.pool, records, job, attempts, link, pruner), vms, progress)
            if not job.vms:
                with attempts.item("the pool's state"):
                    self.store_pool(self._records)
            self._copy_off_site(attempts)
        if count := job.is_scheduled and int(schedule["verify"]):
            untested = select_untested(self.target.listing().owned_by(records.owner).backups)
            self._boot_test(progress, untested[:count])
        attempts.finish("not backed up", SEE_ALERTS)
        return ""

    def _begin_prune(
        self, view: StoreView, schedule: dict[str, str], locks: ExitStack
    ) -> VmPruner | None:
        """Return the pruner for the single VMs of a run, whose lock is entered on `locks`.

        A directory that is nearly full or in use is pruned as a whole instead, and the result is None.
        """
        if isinstance(self.target, S3Store):
            return begin_s3_prune(self._records, view, schedule, locks)
        if isinstance(store := self.target, Store) and has_room_for_a_run(store, view):
            # The worker of a former leader may still hold the locks.
            wait_until_free(partial(store.backup_lock, ()))
            with suppress(OperationError):
                lock = locks.enter_context(store.backup_and_prune_lock())
                return VmPruner(store, schedule["target"], lock, foreign_names(view))
        self._prune(schedule)
        return None

    def _prune(self, schedule: dict[str, str]) -> None:
        prune_store(self._records, schedule)

    def _back_up(self, run: BackupRun, vms: dict[str, VmRecord], progress: TaskProgress) -> None:
        """Back up VMs, given as records by reference, and mark those that were deleted meanwhile."""
        with backup_run(run.attempts, self.target, _named_vms(run.job)) as backed_up:
            backed_up.update(run.back_up(vms, progress))
        if isinstance(self.target, S3Store):
            self._record_deleted_vms(self._records.update_vms(_named_vms(run.job)))
        elif deleted := vms.keys() - api(self.client).VM.get_all():
            listings = (self.target.listing(vms[ref]["uuid"]) for ref in deleted)
            self._record_deleted_vms(join_listings(listings))

    def _copy_off_site(self, attempts: AlertingBatch) -> None:
        repository = os.environ.get(COPY_REPOSITORY_VARIABLE)
        if isinstance(self.target, Store) and repository:
            with attempts.item(f"the copy of {self.target.name}"):
                copy_store(self.target, repository)
                text = f"{self.target.name} was copied to {repository}."
                create_alert(self.client, catalog.VM_BACKUPS_COPIED, text)

    def _back_up_pool(self, _job: BackupTargetJob) -> str:
        if not self.store_pool(self._records):
            raise BackupError(
                "the pool has no recovery key: run `sudo vmpool pool recovery-key` on a master"
            )
        return ""

    def _remaining_vms(self, job: BackupTargetJob, backups: list[Backup]) -> dict[str, VmRecord]:
        """Return the records, by reference, of the VMs that this job has yet to back up.

        The job covers the VMs in `job.vms`, or the schedule's VMs if that is empty. A VM is omitted
        if `backups` already has a backup of it from this job.
        """
        client, backed_up = self.client, {backup.vm for backup in backups if backup.task == job.id}
        if job.vms:
            vms = existing_vms(
                client, filter(None, map(partial(find_by_uuid, client, "VM"), _named_vms(job)))
            )
        else:
            refs = {*api(client).VM_backup.get_scheduled_VMs(self.schedule)}
            records = api(client).VM.get_all_records_where(NO_SNAPSHOTS)
            vms = {ref: vm for ref, vm in records.items() if ref in refs}
        return {
            ref: vm
            for ref, vm in vms.items()
            if not (vm["is_a_snapshot"] or vm["uuid"] in backed_up)
        }

    def _restore(self, job: BackupTargetJob) -> str:
        """Restore the job's backup as a new VM, and return its reference as an XML-RPC value.

        A restarted job creates no second VM: it returns the result that is stored in the task, or
        else first destroys the leftovers of the interrupted attempt.
        """
        client, task = self.client, job.task
        owner = OwningJob(JobPurpose.RESTORE, task.removeprefix(REF_PREFIX))
        result = api(client).task.get_result(task)
        if not result:
            remove_job_objects(client, owner)
            try:
                result = f"<value>{self._restore_vm(job, owner)}</value>"
            except PartialRestore as partial_restore:
                # The task fails, but the VM remains.
                api(client).VM.release_from_job(partial_restore.vm)
                raise
            # The VM is complete. Storing the result prevents a restarted job from creating a second
            # VM.
            api(client).task.set_result(task, result)
        api(client).VM.release_from_job(result.removeprefix("<value>").removesuffix("</value>"))
        return result

    def _restore_vm(self, job: BackupTargetJob, owner: OwningJob) -> str:
        """Restore the job's backup, and return the reference of the new VM.

        The VM and its disks belong to `owner`, from which the caller must release them.
        """

        def restore_from(store: Store, backup: Backup) -> str:
            return restore(
                self.client,
                TaskProgress(self.client, job.task),
                store,
                backup,
                name=job.new_name,
                sr="" if job.sr == NULL else job.sr,
                network="" if job.network == NULL else job.network,
                job=owner,
                force=job.force,
                is_disconnected=job.is_disconnected,
            )

        with wait_for_lock(partial(self.target.read_lock, job.vms)):
            return self.target.with_local_backup(
                self._selected_backup(job), restore_from, force=job.force
            )

    def _stage(self, job: BackupTargetJob) -> str:
        """Stage a restore in place, and return the staging VM's reference as an XML-RPC value."""
        remove_job_objects(self.client, OwningJob(JobPurpose.STAGING, job.id))
        stage = partial(
            stage_backup,
            self.client,
            TaskProgress(self.client, job.task),
            task=job.id,
            source=self.schedule,
            devices=[*filter(None, job.devices.split(","))],
            sr=job.sr,
        )
        with wait_for_lock(partial(self.target.read_lock, job.vms)):
            staging = self.target.with_local_backup(self._selected_backup(job), stage)
        return f"<value>{staging}</value>"

    def _read_files(self, job: BackupTargetJob) -> str:
        from vmpool.backup.file_restore.files import upload_requested_files

        with wait_for_lock(partial(self.target.read_lock, job.vms)):
            upload_requested_files(self.client, job, self.target, self._selected_backup(job))
        return ""

    def _verify(self, job: BackupTargetJob) -> str:
        backup = self._selected_backup(job)
        progress = TaskProgress(self.client, job.task)
        self._boot_test(progress, [backup]).finish("boot test failed", SEE_ALERTS)
        return ""

    def _boot_test(self, progress: Progress, backups: list[Backup]) -> AlertingBatch:
        """Boot-test the backups, update the pool's records, and return the batch with the failures.

        Each failure raises a VM_BACKUP_BOOT_TEST_FAILED alert.
        """
        attempts = AlertingBatch(self.client, progress, catalog.VM_BACKUP_BOOT_TEST_FAILED)
        with attempts.item(), wait_for_lock(self.target.boot_test_lock):
            boot_test_each(attempts, self.target, backups, BootCriteria())
        for backup in backups:
            self._update_records(backup.vm)
        return attempts

    def _selected_backup(self, job: BackupTargetJob) -> Backup:
        """Return the backup that the job names, or else the VM's latest backup.

        Raises:
            BackupNotFound: There is no such backup, or the newest backup that the pool knows has
                disappeared from the target.
            BackupError: The backup's description is unreadable, or the choice is ambiguous.
        """
        view = self._records.view(job.vms)
        for known in () if job.restore_point else view.records:
            # The newest backup that the pool knows must not have disappeared.
            view.select(job.vms, restore_points_of(known)[-1].made)
        return select_backup(view, job.vms, job.restore_point, force=job.force)

    def _update_records(self, vm: str) -> None:
        """Update the pool's record of the backups of the VM with this UUID."""
        self._records.update(vm)

    def _pin(self, job: BackupTargetJob) -> str:
        view = self._records.view(job.vms)
        view.assert_owned(item := view.select(job.vms, job.restore_point))
        retry_while_busy(partial(self.target.pin, item, is_pinned=job.action == "pin"))
        if job.action == "unpin":
            self._records.unpin(item)
        self._update_records(job.vms)
        return ""

    def _delete(self, job: BackupTargetJob) -> str:
        """Delete the job's comma-separated backups of one VM, and update the pool's records.

        Backups that no longer exist are ignored. The result for the task is always "".

        Raises:
            BackupError: A backup is not the schedule's own, or is pinned.
            IncompletePrune: The deletion has failed for this VM. Problems of other VMs are ignored.
        """
        # After a leader change, some of these backups may already have been deleted.
        view = self._records.view(job.vms)
        items = view.deletions(job.vms, job.restore_point.split(","))
        try:
            with self._records.deleting(items, job.vms):
                retry_while_busy(partial(self.target.remove, items, view.reader, vm=job.vms))
        except IncompletePrune as error:
            if vm_problems := [problem for problem in error.problems if problem.vm == job.vms]:
                raise IncompletePrune(vm_problems) from error
        return ""

    def _take_over(self, _job: BackupTargetJob) -> str:
        retry_while_busy(partial(self.target.take_over, self._records.owner))
        self._record_deleted_vms(self._records.update())
        return ""

    def _scrub(self, job: BackupTargetJob) -> str:
        """Scrub the backups of the VMs in `job.vms`, update the pool's records, and return "".

        Each completed scrub is reported to the pool, which then removes that VM from the job.
        Damage and failed scrubs also raise alerts.

        Raises:
            BackupError: Damage was found, or a scrub failed. The other VMs were still scrubbed.
        """
        vms = _named_vms(job)
        known = self._records.fetch(vms[0] if len(vms) == 1 else "*")
        progress, failures = TaskProgress(self.client, job.task, len(vms)), list[str]()
        self.target.assert_available()
        self._report_lost_pool_backups()
        next_vms = dict(pairwise(vms)) if isinstance(self.target, S3Store) else {}
        for result in scrub_each(self.target, vms, RateLimit(SCRUB_RATE), self.client):
            if next_vm := next_vms.get(result.vm):
                api(self.client).task.set_other_config(job.task, {SCRUBBING_KEY: next_vm})
            name = known[result.vm]["name_label"] if result.vm in known else ""
            name = name or result.vm or self.target.name
            if result.damage:
                failures.append(f"{name}: {describe_damage(result.damage)}")
            if result.error:
                if result.damage:
                    # The target has no record from which `_update_records` could raise this alert.
                    report_damage(self.client, result.vm, name, result.damage)
                failures.append(f"the scrub of {name} has failed: {result.error}")
                report_problems(self.client, [Problem(text=failures[-1], vm=result.vm)])
                continue
            self._records.update_if_changed(result.vm)
            api(self.client).VM_backup.report_scrub(result.vm, self.schedule)
            progress.advance(result.vm, 1.0)
        if failures:
            raise BackupError(abbreviate(failures, "; "))
        return ""
