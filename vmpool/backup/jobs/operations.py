"""Backup operations on several VMs, which the CLI and the job worker share."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial

from shared.alerts import catalog
from shared.backup.managed_state import WorkingSnapshot, decode_state
from shared.schedules.time_zones import UTC_NAME
from shared.xenapi.enums import BackupCompression, JobPurpose, SnapshotPurpose
from shared.xenapi.tags import matches_tags
from vmpool.backup.errors import BackupError
from vmpool.backup.jobs.pool_records import report_problems
from vmpool.backup.restore.verify import BootCriteria, run_boot_test
from vmpool.backup.store.description import Backup, PassedBootTest, select_untested
from vmpool.backup.store.directory import Store
from vmpool.backup.store.listing import Problem
from vmpool.backup.store.locks import wait_for_lock
from vmpool.backup.targets.bucket import Bucket
from vmpool.backup.targets.restic import Stalled
from vmpool.backup.targets.s3_store import S3Store
from vmpool.backup.targets.target import BackupTarget
from vmpool.backup.targets.view import StoreView
from vmpool.backup.transfer.run import copy_vm
from vmpool.client.alerts import AlertingBatch, create_alert
from vmpool.client.api import api
from vmpool.client.api_records import VmRecord
from vmpool.client.errors import ClientError, NotFound, OperationError, wrap_os_error
from vmpool.client.lookup import find, find_by_uuid
from vmpool.client.output.sizes import format_size
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import BackgroundProgress, Notice, Progress
from vmpool.client.retry import retry_on_leader_change
from vmpool.client.tables import NO_SNAPSHOTS, read_tables


def back_up(
    client: PoolClient,
    progress: Progress,
    vm: str,
    target: BackupTarget,
    *,
    task: str = "",
    schedule: str | None = None,
    time_zone: str = UTC_NAME,
    compression: BackupCompression = BackupCompression.NONE,
    is_current: Callable[[], bool] = lambda: True,
) -> Backup:
    """Back up one VM to a target, starting again if the leader changes in the meantime.

    Args:
        vm: The VM's reference.
        task: The UUID of the pool's task, to record in the backup.
        schedule: The name of the schedule that owns the backup, if any.
        time_zone: The schedule's time zone, whose UTC offset is recorded in the backup.
        compression: The compression of the images, if the target is a directory.
        is_current: Returns whether no other worker has taken over the VM.

    Raises:
        ClientError: The backup failed. The existing backups are unchanged.
    """

    def attempt() -> Backup:
        writer = target.create_writer(client, progress)
        writer.task, writer.time_zone, writer.compression = task, time_zone, compression
        writer.schedule = schedule
        return copy_vm(client, progress, vm, writer, is_current=is_current)

    return retry_on_leader_change(client, attempt, progress.notify)


def has_backup_snapshots(client: PoolClient) -> bool:
    """Return whether any VM has a backup's working snapshot, for any target."""
    vms = read_tables(client, {"vm": ["working_snapshot"]})["vm"].values()
    marks = (decode_state(vm["working_snapshot"], WorkingSnapshot) for vm in vms)
    return any(each is not None and each.purpose is SnapshotPurpose.BACKUP for each in marks)


@contextmanager
def backup_run(
    attempts: AlertingBatch,
    target: BackupTarget,
    vms: Collection[str] = (),
    *,
    is_assistant: bool = False,
) -> Iterator[set[str]]:
    """Yield a set, to which the caller adds the UUID of each VM that it backs up in the block.

    `vms` has the UUIDs of the run's VMs, or is empty for a run that has listed the whole target.

    On S3, these backups share one check and one listing of the shared repository, also in forked
    processes. Damage that the check finds raises an alert. After the block, a backup that has lost
    an image or inherited damage is reported through `attempts`. A run of the whole target then
    checks the repositories of the VMs that it has not backed up, unless it `is_assistant`.
    """
    backed_up = set[str]()
    if not isinstance(target, S3Store):
        yield backed_up
        return
    shared = target.shared
    with target.shared_listing(vms) as problem:
        _report_check(attempts, problem)
        yield backed_up
    for vm in sorted(backed_up - shared.moved.keys()):
        for backup in filter(None, (x.backup for x in shared.cached_items(vm)[-1:])):
            with attempts.item(backup.name or vm, vm), wrap_os_error(target.name):
                shared.confirm_new_backup(backup)
    others = () if vms or is_assistant else shared.moved.keys() - backed_up
    for vm, problem in target.map_own(
        _check_structure, filter(target.own_repository, others)
    ).items():
        _report_check(attempts, problem, vm)


def _check_structure(repository: Bucket) -> str:
    try:
        return repository.check_structure()
    except Stalled:
        raise  # Each other repository would take as long.
    except OperationError as error:
        return str(error)


def _report_check(attempts: AlertingBatch, problem: str, vm: str = "") -> None:
    if problem:
        attempts.progress.notify(problem, Notice.WARNING)
        report_problems(attempts.client, [Problem(text=problem, vm=vm)])


@contextmanager
def _own_repository_checked(
    attempts: AlertingBatch, target: BackupTarget, vm: str
) -> Iterator[None]:
    """Check a VM's own repository on S3 before the block adds a backup, and that backup after it."""
    own = target.own_repository(vm) if isinstance(target, S3Store) else None
    if own is None:
        yield
        return
    with own.shared_listing() as problem:
        _report_check(attempts, problem, vm)
        yield
    for backup in filter(None, (x.backup for x in own.cached_items(vm)[-1:])):
        own.confirm_new_backup(backup)


def back_up_each(
    attempts: AlertingBatch,
    target: BackupTarget,
    vms: Mapping[str, VmRecord],
    on_created: Callable[[Backup], None],
    *,
    task: str = "",
    schedule: str | None = None,
    time_zone: str = UTC_NAME,
    compression: BackupCompression = BackupCompression.NONE,
    on_failure: Callable[[ClientError], None] = lambda _error: None,
    is_current: Callable[[], bool] = lambda: True,
) -> None:
    """Back up VMs one after another, and raise an informational alert for each success.

    A failure is reported through `attempts`, and does not affect the other VMs.

    Args:
        vms: The records of the VMs, by reference.
        on_created: Called with each completed backup.
        task: The UUID of the pool's task, to record in the backups.
        schedule: The name of the schedule that owns the backups, if any.
        time_zone: The schedule's time zone, whose UTC offset is recorded in the backups.
        compression: The compression of the images, if the target is a directory.
        on_failure: Called before a failure is reported, which it can prevent by raising an error.
        is_current: Returns whether no other worker has taken over the VMs.
    """
    client, progress = attempts.client, attempts.progress
    for ref, record in vms.items():
        with (
            attempts.item(record["name_label"], record["uuid"]),
            _observe_failure(on_failure),
            wrap_os_error(target.name),
            # A master that has left the run may still be pruning the VM.
            wait_for_lock(partial(target.read_lock, record["uuid"])),
            _own_repository_checked(attempts, target, record["uuid"]),
        ):
            backup = back_up(
                client,
                progress,
                ref,
                target,
                task=task,
                schedule=schedule,
                time_zone=time_zone,
                compression=compression,
                is_current=is_current,
            )
            size = format_size(target.bytes_used(backup))
            text = f"{backup.name} was backed up to {target.location_of(backup)} ({size})."
            if backup.excluded_names:
                text += f" Excluded disks: {backup.excluded_names}."
            # A leader change at this point must not make the completed backup count as failed.
            alert = partial(
                create_alert, client, catalog.VM_BACKED_UP, text, vm=backup.vm, about=attempts.about
            )
            warn = partial(_report_lost_disks, client, progress, backup)
            for notify in (partial(on_created, backup), alert, warn):
                retry_on_leader_change(client, notify, progress.notify)
            progress.notify(f"{backup.name}: {size}", Notice.RESULT)


@contextmanager
def _observe_failure(on_failure: Callable[[ClientError], None]) -> Iterator[None]:
    try:
        yield
    except ClientError as error:
        on_failure(error)
        raise


def _report_lost_disks(client: PoolClient, progress: Progress, backup: Backup) -> None:
    """Warn, and raise a daily alert, if a new backup lacks disks that its VM has lost."""
    if backup.lost_names:
        text = (
            f"the new backups of {backup.name} lack the disks that it has lost: {backup.lost_names}."
            " Restore the VM, or run `vmpool vm accept-disk-loss`"
        )
        progress.notify(text, Notice.WARNING)
        report_problems(client, [Problem(text=text, vm=backup.vm)])


def boot_test_each(
    attempts: AlertingBatch, target: BackupTarget, backups: Iterable[Backup], criteria: BootCriteria
) -> list[dict[str, str]]:
    """Run a boot test of each backup. A failure is reported through `attempts`.

    Each passed test raises a VM_BACKUP_BOOT_TEST_PASSED alert. The results are recorded in the
    backups' descriptions.

    Returns:
        For each backup that passed, the VM's UUID (`vm`), the backup's name (`restore_point`), and
        the evidence of the boot (`evidence`).
    """
    client, progress = attempts.client, attempts.progress
    passed = []
    for backup in backups:
        with attempts.item(f"{backup.name} {backup.made}", backup.vm), wrap_os_error(target.name):

            def boot(store: Store, backup: Backup) -> PassedBootTest:
                attempt = partial(run_boot_test, client, progress, store, backup, criteria)
                return retry_on_leader_change(client, attempt, progress.notify)

            target.discard_cache(backup.vm)
            try:
                boot_test = target.with_local_backup(backup, boot)
            except (LookupError, TypeError, AttributeError) as error:
                # Nothing has verified the records in a description without checksums.
                if backup.has_checksums:
                    raise
                raise BackupError(
                    f"its description is invalid: {type(error).__name__}: {error}"
                ) from error
            text = (
                f"The backup of {backup.name} from {backup.made} passed its boot test: "
                f"{boot_test.sign}."
            )
            create_alert(client, catalog.VM_BACKUP_BOOT_TEST_PASSED, text, vm=backup.vm)
            progress.notify(text, Notice.PASSED)
            passed.append(
                {"vm": backup.vm, "restore_point": backup.made, "evidence": boot_test.sign}
            )
    return passed


def backups_to_test(
    attempts: AlertingBatch, view: StoreView, vms: Sequence[str], time_prefix: str
) -> list[Backup]:
    """Return the backups to boot-test: one for each of `vms`, or else all untested ones.

    `vms` contains names or UUIDs. For each, the latest backup whose timestamp starts with
    `time_prefix` is selected. If `vms` is empty, the result is each VM's latest backup that has not
    passed a test. Each VM or item that has to be skipped is reported as a failure through
    `attempts`.
    """
    found = []
    for vm in vms:
        with attempts.item(vm):
            found.append(select_backup(view, vm, time_prefix, progress=attempts.progress))
    for problem in [] if vms else view.listing.problems:
        with attempts.item(problem.vm or view.target.name):
            raise BackupError(problem.text)
    untested = [] if vms else select_untested(view.listing.backups)
    for backup in untested:
        if view.items[backup.vm][-1].backup:  # An unreadable one was reported above.
            with attempts.item(backup.name, backup.vm):
                found.append(view.select(backup.vm).require_description())
    return found


def find_named_vms(
    client: PoolClient, attempts: AlertingBatch, names: list[str]
) -> dict[str, VmRecord]:
    """Return the records of the VMs with these names, by reference.

    A VM that is not found is reported as a failed attempt, and does not affect the others.
    """
    found = {}
    for name in names:
        with attempts.item(name):
            ref = find(client, "VM", name)
            found[ref] = api(client).VM.get_record(ref)
    return found


def select_vms_by_tags(client: PoolClient, tags: list[str]) -> dict[str, VmRecord]:
    """Return the records, by reference, of all VMs or of those in or below one of `tags`.

    Templates, snapshots, control domains and the temporary VMs of tests are excluded.

    Raises:
        NotFound: No VM matches.
    """
    found = {
        ref: vm
        for ref, vm in api(client).VM.get_all_records_where(NO_SNAPSHOTS).items()
        if not (vm["is_a_template"] or vm["is_a_snapshot"] or vm["is_control_domain"])
        and vm["job"].get("purpose") not in {JobPurpose.BOOT_TEST, JobPurpose.VALIDATION}
        and (not tags or matches_tags(vm["tags"], tags))
    }
    if not found:
        raise NotFound(f"no VM has the tag {' or '.join(tags)}" if tags else "there are no VMs")
    return dict(sorted(found.items(), key=lambda item: item[1]["name_label"]))


def select_backup(
    view: StoreView,
    vm: str,
    time_prefix: str = "",
    *,
    force: bool = False,
    progress: Progress | None = None,
) -> Backup:
    """Return the description of the backup that `StoreView.select` chooses for a VM.

    `force` accepts a description that does not match its checksum. Warnings about skipped items go
    to `progress`, by default to standard error.

    Raises:
        BackupNotFound: There is no such backup, or several VMs have this name.
        BackupError: The choice is ambiguous, or that backup is unreadable. An older backup is never
            selected instead.
    """
    item = view.select(vm, time_prefix)
    for stray in view.listing.strays:
        if not stray.vm:
            (progress or BackgroundProgress()).notify(f"skipped: {stray.text}", Notice.WARNING)
    return item.require_description(force=force)


def record_deleted_vms(client: PoolClient, view: StoreView) -> None:
    """Record in a store which of the pool's backed-up VMs no longer exist, or exist again.

    A failure raises an alert, and the next run tries again.
    """
    if len(view.items) > 1:
        existing = {vm["uuid"] for vm in read_tables(client, {"vm": ["uuid"]})["vm"].values()}
    else:
        existing = {vm for vm in view.items if find_by_uuid(client, "VM", vm)}
    for item in view.outdated_deletion_marks(existing):
        try:
            view.target.mark_vm_deleted(item, is_deleted=not item.is_vm_deleted)
        except OperationError as error:
            text = f"{view.target.name} cannot record which VMs were deleted: {error}"
            report_problems(client, [Problem(text=text)])
            return
