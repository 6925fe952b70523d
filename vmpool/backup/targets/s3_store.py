"""The S3 backup target: a restic repository for each VM, below one that all VMs share.

Problem: each restic process loads its repository's whole index, and each listing reads all its
snapshots. In one repository, the cost of a VM therefore grows with the data of all others.

Mechanism: the store's location is the *shared* repository. It has the backups of earlier releases,
the takeovers, and an entry for each VM that has its own repository (vm_catalog.py). A VM moves there
with a full backup (bucket_writer.py), and never moves back. A VM's listing joins both repositories.

Safety:
- No chain of images spans two repositories.
- A VM's repository that cannot be listed is a problem of that VM, so no older backup counts as its
  latest.
- Before a prune deletes a VM's backups in one repository, it verifies one that remains in either.

See docs/design/backups.md#s3.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Final

from vmpool.backup.errors import TargetBusy
from vmpool.backup.store.damage import Damage
from vmpool.backup.store.description import Backup
from vmpool.backup.store.directory import IncompletePrune, Store
from vmpool.backup.store.listing import Item, Listing, Problem, build_listing
from vmpool.backup.store.ownership import Owner, Takeover, last_takeover, next_takeover
from vmpool.backup.targets.bucket import Bucket, over_read_back_limit
from vmpool.backup.targets.bucket_writer import BucketWriter
from vmpool.backup.targets.empty_repositories import delete_if_empty
from vmpool.backup.targets.restic import (
    NoRepository,
    Stalled,
    discard_cache,
    run_restic,
    vm_password,
)
from vmpool.backup.targets.s3_requests import REQUEST_ERRORS
from vmpool.backup.targets.vm_catalog import add_entry, find_unrecorded, find_vms_named
from vmpool.backup.targets.vm_repository import VmRepository
from vmpool.client.errors import OperationError
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import Progress

# The number of VMs' repositories that are listed or checked concurrently.
CONCURRENT_REPOSITORIES_MAX: Final = 8


class S3Store:
    """A backup target on S3. Local temporary files are below `directory`.

    See `BackupTarget` for the methods of that interface. Its locks apply to this machine only.
    """

    def __init__(self, repository: str, directory: Path) -> None:
        self.shared = Bucket(repository, directory)
        self.name, self.identity = self.shared.name, self.shared.identity
        self.directory = self.shared.directory
        self._staging = Store(self.directory)
        # The VMs' own repositories that this process knows of, by UUID.
        self._own: dict[str, VmRepository] = {}
        # The VMs whose own repository was missing at its last listing.
        self._lost: set[str] = set()
        # Whether listings use the cached one of the shared repository, as they do during a run.
        self.is_shared_cached = False

    @property
    def takeover(self) -> Takeover:
        """The last takeover in the listed repositories."""
        return last_takeover(x.takeover for x in (self.shared, *self._own.values()))

    def assert_available(self) -> None:
        """Create the local staging directory. The server is not contacted."""
        self._staging.initialize()

    def initialize(self) -> None:
        """Create the shared repository, unless it exists."""
        self.shared.initialize()

    def assert_usable(self, *, must_exist: bool, allow_read_only: bool) -> None:
        """Open the shared repository, and create a missing one unless it `must_exist`.

        The permission to write to an existing repository is not checked.

        Raises:
            BackupError: The repository is unreachable, or the credentials are wrong.
        """
        self.assert_available()
        if must_exist:
            run_restic(self.name, "cat", "config", "--no-lock")
        else:
            self.initialize()

    @contextmanager
    def backup_lock(self, vms: Collection[str] = ("*",)) -> Iterator[None]:
        """Stop the helper VMs, and hold the staging directory's lock for adding backups.

        Raises:
            TargetBusy: Another process on this machine holds a conflicting lock.
        """
        self._staging.initialize()
        # A helper VM may keep a local copy of its backup, and the new backup may need that space.
        self._staging.stop_helper_vms()
        with self._staging.backup_lock(vms):
            yield

    def boot_test_lock(self) -> AbstractContextManager[None]:
        """Return the staging directory's lock for boot tests."""
        self._staging.initialize()
        return self._staging.boot_test_lock()

    def read_lock(self, vm: str = "") -> AbstractContextManager[None]:
        """Protect the local copies in the staging directory."""
        self._staging.initialize()
        return self._staging.read_lock(vm)

    def browse_lock(self) -> AbstractContextManager[Callable[[], bool]]:
        """Protect a helper VM's local copy, and yield a function that detects a waiting prune."""
        self._staging.initialize()
        return self._staging.browse_lock()

    def listing(self, vm: str = "*") -> Listing:
        """Return the backups of all VMs, or of one VM by UUID, and cache their restic snapshots."""
        return self.listing_of([] if vm == "*" else [vm])

    def listing_of(self, vms: Collection[str]) -> Listing:
        """Return the backups of the VMs with these UUIDs, or of all VMs if there is none.

        Raises:
            BackupError: The shared repository cannot be read, or the server does not respond.
        """
        if not self.is_shared_cached:
            self.list_shared(vms)
        return self._join(vms)

    def listing_by_name(self, vms: Collection[str]) -> Listing:
        """Return the backups of the VMs with these UUIDs or names; of all if one is not found."""
        self.list_shared()
        known = {*self.shared.vms, *self._own}
        found = [{vm} if vm in known else find_vms_named(self.shared, vm) for vm in vms]
        # The names of a VM are unknown if its entry is lost or unreadable.
        is_complete = all(found) and self._own.keys() <= self.shared.moved.keys()
        return self._join(
            set[str]().union(*found) if is_complete and not self.shared.strays else ()
        )

    def list_shared(self, vms: Collection[str] = ()) -> None:
        """List the shared repository, and find the own ones of `vms`, or else of all VMs."""
        self.shared.listing("")
        self._add_own({*self.shared.moved, *find_unrecorded(self.shared, vms)})

    def _add_own(self, vms: Iterable[str]) -> None:
        self._own |= {vm: VmRepository(self.shared, vm) for vm in vms if vm not in self._own}

    def _join(self, vms: Collection[str]) -> Listing:
        """List the own repositories of `vms`, and add the cached items of the shared one."""
        chosen = sorted(vms or {*self.shared.vms, *self._own})
        own = [*self.map_own(self._list_own, chosen).values()]
        items = [x for vm in chosen for x in self.shared.cached_items(vm)]
        strays = [*self.shared.strays, *(x for listing in own for x in listing.strays)]
        return build_listing([*items, *(x for listing in own for x in listing.items)], strays)

    def _list_own(self, repository: VmRepository) -> Listing:
        vm = repository.vm
        self._lost.discard(vm)
        try:
            return repository.listing()
        except Stalled:
            raise  # Each other repository would take as long.
        except OperationError as error:
            repository.clear_listing()
            text = f"the repository of {vm} cannot be read: {error}"
            if isinstance(error, NoRepository):
                self._lost.add(vm)
                if vm not in self.shared.moved:  # Its creation was interrupted.
                    return Listing()
                text += (
                    f". If it was deleted, back the VM up, or discard the snapshots with the tag"
                    f" moved={vm} in {self.name} with `restic forget`"
                )
            return Listing(strays=(Problem(text=text, vm=vm),))

    def map_own[T](self, call: Callable[[VmRepository], T], vms: Iterable[str]) -> dict[str, T]:
        """Call a function concurrently for the own repositories of `vms`; return results by VM."""
        own = [self._own[vm] for vm in vms if vm in self._own]
        if own:
            vm_password(self.name)  # Threads and forked processes then find it in the cache.
        if len(own) <= 1:
            return {x.vm: call(x) for x in own}
        from concurrent.futures import ThreadPoolExecutor

        with ThreadPoolExecutor(CONCURRENT_REPOSITORIES_MAX) as threads:
            return dict(zip((x.vm for x in own), threads.map(call, own), strict=True))

    def own_repository(self, vm: str) -> VmRepository | None:
        """Return the VM's own repository, if the last listing has found one."""
        return None if vm in self._lost else self._own.get(vm)

    def current_repository(self, vm: str) -> Bucket:
        """Return the repository that gets the VM's new backups, unless the VM moves now."""
        return self._own[vm] if vm in self.shared.moved or self.own_repository(vm) else self.shared

    def repository_of(self, backup: Backup | Item) -> Bucket:
        """Return the repository that has a listed backup."""
        own = self._own.get(backup.vm)
        return own if own and backup.made in own.names_of(backup.vm) else self.shared

    def _repositories(self, vm: str) -> list[Bucket]:
        return [self.shared, *filter(None, [self.own_repository(vm)])]

    def prepare_own_repository(self, backup: Backup) -> VmRepository:
        """Return the own repository of a new backup's VM, which is created if necessary.

        Raises:
            CreationFailed: The repository does not exist, and the shared one is unchanged.
        """
        own = self.own_repository(backup.vm)
        if own is None:
            own = self._own.get(backup.vm) or VmRepository(self.shared, backup.vm)
            own.initialize()
            own.check_structure()  # It has data if only its configuration was lost.
            self._own[backup.vm] = own
            self._lost.discard(backup.vm)
        add_entry(self.shared, backup)
        return own

    def cached_items(self, vm: str) -> Sequence[Item]:
        """Return a VM's backups in the last listing and those added since, the oldest first."""
        return build_listing(x for y in self._repositories(vm) for x in y.cached_items(vm)).items

    def earlier_items(self, vm: str) -> Sequence[Item]:
        """Return the backups on which a VM's next backup may be based, the oldest first."""
        own = self.own_repository(vm)
        return self.cached_items(vm) if own and own.shares_listing else self.listing(vm).items

    @contextmanager
    def shared_listing(self, vms: Collection[str]) -> Iterator[str]:
        """Like `Bucket.shared_listing`, for a run of the VMs with these UUIDs, or else of all.

        The caller has listed these VMs. The shared repository is neither checked nor listed again
        for a run of single VMs that have left it.
        """
        self.is_shared_cached = True
        try:
            if vms and all(self.own_repository(x) and not self.shared.names_of(x) for x in vms):
                yield ""
            else:
                with self.shared.shared_listing() as problem:
                    self._add_own(self.shared.moved)
                    yield problem
                self._add_own(self.shared.moved)
        finally:
            self.is_shared_cached = False

    def damage(self, vm: str) -> list[Damage]:
        """Return the known damage of a VM's backups, according to the last listing."""
        return [x for repository in self._repositories(vm) for x in repository.damage(vm)]

    def discard_cache(self, vm: str) -> None:
        """Empty restic's cache of the repositories that have backups of the VM."""
        for repository in self._repositories(vm):
            if repository.names_of(vm):
                discard_cache(repository.name)

    def pin(self, item: Item, *, is_pinned: bool) -> None:
        """Pin a backup, which protects it from deletion, or unpin it."""
        self.repository_of(item).pin(item, is_pinned=is_pinned)

    def mark_vm_deleted(self, item: Item, *, is_deleted: bool) -> None:
        """Record whether the VM was deleted after this backup."""
        self.repository_of(item).mark_vm_deleted(item, is_deleted=is_deleted)

    def backups(self, vm: str = "*") -> list[Backup]:
        """Return the readable backups of all VMs, or of one, with each VM's oldest first."""
        return self.listing(vm).backups

    def location_of(self, _backup: Backup) -> str:
        """Return the store's name, which is the location of every backup."""
        return self.name

    def bytes_used(self, backup: Backup) -> int:
        """Return the size of a listed backup's own images in bytes."""
        return self.repository_of(backup).bytes_used(backup)

    def create_writer(self, client: PoolClient, progress: Progress) -> BucketWriter:
        """Return a writer that adds one backup of one VM to this store."""
        return BucketWriter(client, progress, self)

    def with_local_backup[T](
        self, backup: Backup, use: Callable[[Store, Backup], T], *, force: bool = False
    ) -> T:
        """Call `Bucket.with_local_backup` of a listed backup's repository."""
        return self.repository_of(backup).with_local_backup(backup, use, force=force)

    def take_over(self, owner: Owner) -> None:
        """Make `owner` the owner of all existing backups and images.

        Each VM's repository records the takeover too, because a run lists only that before it prunes.
        """
        generations = [backup.generation for backup in self.backups()]
        takeover = next_takeover(owner, self.takeover, generations)
        self.shared.record_takeover(takeover)
        self.map_own(lambda x: x.record_takeover(takeover), self._own.keys() - self._lost)

    def last_verified(self, items: Sequence[Item]) -> Item | None:
        """Return the verified backup on which a prune would rely, among one VM's items."""
        repository, held = self._survivors(items)
        return repository.last_verified(held)

    def over_read_back_limit(self, remaining: Mapping[str, Sequence[Item]]) -> set[str]:
        """Return the VMs whose prune must wait, given the items that it would leave, by VM."""
        found = ((vm, *self._survivors(items)) for vm, items in remaining.items())
        return over_read_back_limit({vm: x.read_back_bytes(held) for vm, x, held in found})

    def _survivors(self, items: Sequence[Item]) -> tuple[Bucket, list[Item]]:
        """Return the repository in which to verify one of a VM's items, and its items.

        That is the VM's own if possible, because a check of the shared one concerns all VMs.
        """
        own = [x for x in items if self.repository_of(x) is not self.shared]
        shared = [x for x in items if self.repository_of(x) is self.shared]
        if own and (self.repository_of(own[0]).undamaged(own) or not shared):
            return self.repository_of(own[0]), own
        return self.shared, shared

    def remove(
        self, backups: Sequence[Backup | Item], owner: Owner | None = None, *, vm: str = "*"
    ) -> None:
        """Delete listed backups and unused images, of all VMs or of `vm`. See `Bucket.remove`.

        Raises:
            TargetBusy: The only repository with any of the backups is busy.
            IncompletePrune: Some backups remain. The others were deleted.
        """
        groups: dict[Bucket, list[Backup | Item]] = {self.shared: []} if vm == "*" else {}
        groups |= {x: [] for x in map(self.own_repository, self._own if vm == "*" else [vm]) if x}
        for backup in backups:
            groups.setdefault(self.repository_of(backup), []).append(backup)
        self.remove_from(groups, owner)
        self.delete_empty_repositories({x.vm for x in backups})

    def delete_empty_repositories(self, pruned: Collection[str] | None = None) -> None:
        """Delete the own repositories without a backup: those of the VMs just `pruned`, or else all.

        This is left to the next scheduled run during a backup on this machine, or after an error.
        """
        own = (x for vm, x in self._own.items() if pruned is None or vm in pruned)
        for each in [x for x in own if not (x.names_of(x.vm) or self.shared.names_of(x.vm))]:
            with suppress(OperationError, *REQUEST_ERRORS), self._staging.backup_lock([each.vm]):
                if delete_if_empty(self.shared, each, was_pruned=pruned is not None):
                    del self._own[each.vm]
                    self._lost.discard(each.vm)

    def remove_from(
        self, groups: Mapping[Bucket, Sequence[Backup | Item]], owner: Owner | None
    ) -> None:
        """Like `remove`, for only these repositories and the backups that each of them has."""
        names = {(x.vm, x.made) for group in groups.values() for x in group}
        problems: list[Problem] = []
        for repository, group in groups.items():
            try:
                safe, found = self._verify_elsewhere(repository, group, names, owner)
                problems += found
                skipped = {problem.vm for problem in found}
                repository.remove([x for x in group if x.vm not in skipped], owner, safe_vms=safe)
            except IncompletePrune as error:
                problems += error.problems
            except OperationError as error:
                is_alone = len(groups) == 1 or len(group) == len(names) > 0
                if is_alone or isinstance(error, Stalled):
                    raise
                vms = sorted({x.vm for x in group}) or [""]
                is_busy = isinstance(error, TargetBusy)
                problems += [Problem(text=str(error), vm=x, is_postponed=is_busy) for x in vms]
        if problems:
            raise IncompletePrune(problems)

    def _verify_elsewhere(
        self,
        repository: Bucket,
        group: Sequence[Backup | Item],
        names: Collection[tuple[str, str]],
        owner: Owner | None,
    ) -> tuple[set[str], list[Problem]]:
        """Verify the backups in other repositories on which the deletion of `group` relies.

        `names` has the VM UUID and the name of each backup that the prune deletes.

        Returns:
            The VMs for which `repository` need not verify a backup, and the problems.
        """
        elsewhere: dict[str, tuple[Bucket, list[Item]]] = {}
        for vm in sorted({x.vm for x in repository.undamaged(group)} & self._own.keys()):
            items = Listing(tuple(self.cached_items(vm))).owned_by(owner).items
            holder, held = self._survivors([x for x in items if (vm, x.made) not in names])
            if held and holder is not repository:
                elsewhere[vm] = holder, held
        if repository is self.shared:
            self.map_own(lambda x: x.fix_aliases({x.vm}), {x.vm for x in group})

        def verify(own: VmRepository) -> list[Problem]:
            holder, held = elsewhere[own.vm]
            return holder.verify_remaining({own.vm: held})

        return {*elsewhere}, [
            x for found in self.map_own(verify, elsewhere).values() for x in found
        ]
