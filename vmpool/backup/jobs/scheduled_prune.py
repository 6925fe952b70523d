"""Applies a schedule's retention to its store, for all VMs together or for one at a time."""

from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Final

from shared.backup.retention import Retention, retention_of
from shared.xenapi.jobs import BackupTargetJob
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from vmpool.backup.errors import TargetBusy
from vmpool.backup.jobs.pool_records import PoolRecords, report_prune
from vmpool.backup.store.directory import IncompletePrune, Store
from vmpool.backup.store.listing import Item, Listing, Problem, foreign_items
from vmpool.backup.store.lock_files import PruneLock
from vmpool.backup.store.locks import wait_for_lock
from vmpool.backup.store.space import NoSpace, claim_directory
from vmpool.backup.targets.restic import discard_unused_caches
from vmpool.backup.targets.s3_store import S3Store
from vmpool.backup.targets.view import StoreView
from vmpool.client.api import api
from vmpool.client.errors import OperationError, ignore_deleted, wrap_os_error
from vmpool.client.job_queue import list_jobs

# How long a busy target may delay the deletion of an expired backup without an alert.
PRUNE_DELAY_MAX: Final = timedelta(days=2)
# Key in other_config of a scrub's task: the UUID of the VM that it reads. That is not the job's first
# VM after a failure, because the job keeps each VM whose scrub is incomplete.
SCRUBBING_KEY: Final = "vmpool.scrubbing"
_READING_ACTIONS: Final = ("restore", "stage", "verify", "list", "download", "scrub")


def prune_store(records: PoolRecords, schedule: Mapping[str, str]) -> None:
    """Delete the expired backups of all VMs, given the schedule's settings."""
    view = records.view()
    records.report_unreadable()
    _prune(records, view, retention_of(schedule), lambda x: view.target.remove(x, view.reader))


def begin_s3_prune(
    records: PoolRecords, view: StoreView, schedule: Mapping[str, str], locks: ExitStack
) -> VmPruner:
    """Prune the shared repository of a store on S3, and return the pruner for the VMs' own ones.

    `view` has the run's listing of all VMs. The lock for adding backups is entered on `locks`.
    """
    store, retention = records.target, retention_of(schedule)
    assert isinstance(store, S3Store)
    if all(item.owner or not item.backup for item in view.listing.items):
        view = replace(view, records=records.fetch().values())
    else:
        view = records.view()
    owned = view.listing.owned_by(view.reader).by_vm()
    pruned = {item.vm for item in view.deletable(view.expired(retention))}
    unverified = {
        vm for vm in pruned if store.own_repository(vm) and not store.last_verified(owned[vm])
    }
    _prune(
        records,
        view,
        retention,
        lambda items: store.remove_from({store.shared: items}, view.reader),
        select=lambda item: store.repository_of(item) is store.shared,
    )
    store.delete_empty_repositories()
    discard_unused_caches()
    locks.enter_context(wait_for_lock(store.backup_lock))
    return VmPruner(store, schedule["target"], None, foreign_names(view), frozenset(unverified))


def has_room_for_a_run(store: Store, view: StoreView) -> bool:
    """Return whether the latest backup of each VM would fit into a store once more."""
    latest = (items[-1].backup for items in view.items.values())
    needed = sum(store.bytes_used(backup) for backup in latest if backup)
    try:
        with claim_directory(store.claims_directory, needed=max(needed, 1)):
            return True
    except NoSpace, OSError:
        return False


def foreign_names(view: StoreView) -> dict[str, set[str]]:
    """Return the names of other owners' backups, for each VM of a view."""
    names = {vm: set[str]() for vm in view.items}
    for item in foreign_items(view.listing.items, view.reader):
        names[item.vm].add(item.made)
    return names


@dataclass(frozen=True, slots=True)
class VmPruner:
    """Prunes single VMs during a run. Each decision uses the settings and the pins of that moment.

    Attributes:
        target: The schedule's target. If that changes, its retention no longer applies to `store`.
        lock: The run's lock, which its forked processes share. S3 has none.
        foreign: The `foreign_names` of the whole store at the start of the run. The backups of one
            VM do not always show who owns them (see `foreign_items`).
        read_back: The VMs on S3 whose prune may download a backup to verify it. The limit for that
            applies to the whole run, so other VMs without a verified backup lose none.
        is_assistant: The pool's other jobs run on another machine, where the local locks of a store
            on S3 do not apply.
    """

    store: Store | S3Store
    target: str
    lock: PruneLock | None
    foreign: dict[str, set[str]]
    read_back: frozenset[str] = frozenset()
    is_assistant: bool = False

    @property
    def local_vms(self) -> set[str]:
        """The UUIDs of the VMs that an assistant cannot prune, because it lacks these facts."""
        return {vm for vm, names in self.foreign.items() if names} | self.read_back

    def prune(self, records: PoolRecords, vm: str) -> None:
        """Delete the expired backups of the VM with this UUID, of which no backup may be running."""
        if vm in self.foreign:
            self._prune(records, records.view(vm), vm)

    def finish(self, records: PoolRecords, pruned: Collection[str]) -> None:
        """Prune the VMs that are not in `pruned`, and collect the garbage of the whole store."""
        for vm in sorted(self.foreign.keys() - pruned):
            self.prune(records, vm)
        if isinstance(self.store, Store):
            self._prune(records, StoreView(self.store, Listing(), records.owner), "*")
        records.report_unreadable()

    def _prune(self, records: PoolRecords, view: StoreView, vm: str) -> None:
        (pool,) = api(records.client).pool.get_all()
        schedule = api(records.client).pool.get_backup_schedules(pool).get(records.schedule)
        # A client clears the time while it asks whether backups may be deleted.
        if not (schedule and schedule["time"] and schedule["target"] == self.target):
            return
        own = [x for x in view.listing.items if x.made not in self.foreign[x.vm]]
        store, retention = self.store, retention_of(schedule)

        def remove(expired: list[Item]) -> None:
            if isinstance(store, Store):
                store.remove(expired, view.reader, vm=vm, lock=self.lock)
            elif self.is_assistant and _is_read_by_a_job(records, vm):
                raise TargetBusy(f"backups of {vm} in {store.name} are being read")
            else:
                store.remove(expired, view.reader, vm=vm)

        def select(item: Item) -> bool:
            if isinstance(store, Store):
                return True
            is_safe = vm in self.read_back or store.last_verified(
                view.listing.owned_by(view.reader).items
            )
            return bool(is_safe) and store.repository_of(item) is not store.shared

        _prune(records, view.restricted_to(own), retention, remove, vm=vm, select=select)


def _is_read_by_a_job(records: PoolRecords, vm: str) -> bool:
    """Return whether a queued job of the schedule reads the VM. A scrub reads one VM at a time."""

    def reads(job: BackupTargetJob) -> bool:
        first, *others = job.vms.split(",")
        if vm in others:
            with ignore_deleted():
                return api(records.client).task.get_other_config(job.task).get(SCRUBBING_KEY) == vm
        return vm == first

    return any(
        job.schedule == records.schedule and reads(job)
        for job in list_jobs(records.client)
        if isinstance(job, BackupTargetJob) and job.action in _READING_ACTIONS
    )


def _prune(
    records: PoolRecords,
    view: StoreView,
    retention: Retention,
    remove: Callable[[list[Item]], None],
    *,
    vm: str = "*",
    select: Callable[[Item], bool] = lambda _item: True,
) -> None:
    """Pass the expired backups that `select` accepts to `remove`, and update the records of `vm`.

    Only the schedule's own backups are considered. Nothing is deleted while the pool has suspended
    retention after a clock jump. A failed deletion raises an alert, and does not stop the backups.
    If the target is busy, the deletion is postponed, with an alert only after PRUNE_DELAY_MAX.
    """
    client, name = records.client, view.target.name
    expired = [*filter(select, view.deletable(view.expired(retention)))]
    if api(client).pool.get_retention_hold(api(client).pool.get_all()[0]):
        return
    problems: list[Problem] = []
    postponed = set[str]()
    try:
        with records.deleting(expired, vm) if expired else nullcontext(), wrap_os_error(name):
            remove(expired)
    except TargetBusy:
        postponed = {item.vm for item in expired}
    except IncompletePrune as error:
        problems = [x for x in error.problems if not x.is_postponed]
        postponed = {x.vm for x in error.problems if x.is_postponed}
    except OperationError as error:
        problems = [Problem(text=str(error))]
    overdue = _overdue_backups(view, retention) if postponed else []
    if count := sum(item.vm in postponed and item in expired for item in overdue):
        text = (
            f"{name} is busy, and backups that expired more than"
            f" {PRUNE_DELAY_MAX.days} days ago still use space ({count}). Stop the process that"
            " uses the target, or run the schedule at another time"
        )
        problems.append(Problem(text=text))
    report_prune(client, problems, records.schedule)


def _overdue_backups(view: StoreView, retention: Retention) -> list[Item]:
    """Return the backups that are expired even without those of the last PRUNE_DELAY_MAX.

    This estimates which deletions have been due for at least that long.
    """
    limit = f"{datetime.now(UTC) - PRUNE_DELAY_MAX:{RESTORE_POINT_FORMAT}}"
    return view.restricted_to([x for x in view.listing.items if x.made < limit]).expired(retention)
