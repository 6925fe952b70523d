"""The S3 backup target: full backups in a restic repository, usable from any machine.

Each backup is one restic snapshot of a store (store/directory.py) that contains only this backup.
Its tags identify the VM and the creation time, so one request lists all backups. Later restic
snapshots without images, called *annotations*, record boot tests, pins, damage and verifications.

restic reads each disk completely, but uploads only the data that the repository lacks. A backup
needs local space only while it is being written or read.

Safety:
- No restic snapshot depends on another, so deleting one cannot harm the others.
- Tags never change. restic can change tags only while no other process has a lock, and the lock of
  a dead machine takes half an hour to expire.
- Before a prune deletes some of a VM's intact backups, it checks that a verified backup remains.
"""

import re
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final, TypeVar
from urllib.parse import quote, unquote

import msgspec
from msgspec import Struct

from shared.backup.restore_points import SEQUENCE_MAX
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from vmpool.backup.errors import BackupError
from vmpool.backup.store.damage import Damage, DamagedBackup, describe_damage
from vmpool.backup.store.description import (
    DAY_S,
    FORMAT,
    Backup,
    Disk,
    PassedBootTest,
    is_backup_name,
    is_safe_name,
    select_untested,
)
from vmpool.backup.store.directory import DirectoryWriter, IncompletePrune, Store, TargetBusy
from vmpool.backup.store.listing import Item, Listing, Problem, build_listing, vm_name_of
from vmpool.backup.store.space import claim_directory
from vmpool.backup.targets.restic import NoRepository, ResticFailed, add_snapshot, run_restic
from vmpool.backup.transfer.run import Mode
from vmpool.client.errors import OperationError
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import Progress, transfer_progress

T = TypeVar("T")

# The host name in all restic snapshots. It is constant, because any master may write them.
HOST: Final = "vmpool"
# The tag of an annotation that records a boot test. The value of this tag, and of the three below,
# is the VM's UUID.
BOOT_TESTED: Final = "tried"
REASON_CHARACTERS_MAX: Final = 200
# The tag of an annotation that pins or unpins a backup. The highest `number` applies.
PIN: Final = "pin"
# The tag of an annotation that records or clears a backup's damage. The highest `number` applies.
DAMAGED: Final = "damaged"
# The tag of an annotation that records that all data of a backup was read and found intact.
VERIFIED: Final = "verified"
_OWNER_TAGS: Final = ("vm", BOOT_TESTED, PIN, DAMAGED, VERIFIED)
# Failures of `restic restore` that do not mean damage.
_TRANSIENT: Final = re.compile(
    r"no space left|quota|connection|timeout|dial tcp|denied", re.IGNORECASE
)
# Matches restic's warning about a snapshot that it has omitted from its list.
_UNREADABLE: Final = re.compile(r'(?:load snapshot |Ignoring ")([0-9a-f]{8})')


class _ResticSnapshot(Struct, frozen=True):
    """An entry in the output of `restic snapshots`."""

    id: str
    tags: tuple[str, ...] | None = None

    @property
    def tag_values(self) -> dict[str, str]:
        """The KEY=VALUE tags as a dictionary, with the values unescaped."""
        pairs = (tag.partition("=") for tag in self.tags or ())
        return {key: unquote(value) for key, _, value in pairs}


class Bucket:
    """A backup target in a restic repository. Backups are staged locally below `directory`."""

    def __init__(self, repository: str, directory: Path) -> None:
        self.name = repository
        self.identity = str(uuid.uuid5(uuid.NAMESPACE_URL, repository))
        self._staging = Store(directory)
        self.directory = self._staging.directory
        self._snapshots: dict[tuple[str, str], _ResticSnapshot] = {}
        self._annotations: dict[tuple[str, str], list[_ResticSnapshot]] = {}
        # The backups that the last `check` has read and found intact.
        self._checked: set[tuple[str, str]] = set()

    def assert_available(self) -> None:
        """Create the local staging directory. The repository is not contacted."""
        self._staging.initialize()

    def initialize(self) -> None:
        """Create the restic repository, unless it exists.

        Raises:
            BackupError: The repository is unreachable, or the password is wrong.
        """
        probe = partial(run_restic, self.name, "cat", "config", "--no-lock")
        try:
            probe()
        except NoRepository:
            try:
                run_restic(self.name, "init")
            except OperationError:
                # Another process may have created the repository in the meantime.
                probe()

    def assert_usable(self, *, must_exist: bool, allow_read_only: bool) -> None:
        """Open the repository, and create a missing one unless it `must_exist`.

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
    def backup_lock(self) -> Iterator[None]:
        """Hold the staging directory's lock for adding backups. The repository is not locked.

        The staging directory is created if necessary, and its helper VMs are stopped first.

        Raises:
            TargetBusy: Another process on this machine holds a conflicting lock.
        """
        self._staging.initialize()
        # A helper VM keeps a local copy of its backup, and the new backup may need that space.
        self._staging.stop_helper_vms()
        with self._staging.backup_lock():
            yield

    def boot_test_lock(self) -> AbstractContextManager[None]:
        """Return the staging directory's lock for boot tests. The repository is not locked."""
        self._staging.initialize()
        return self._staging.boot_test_lock()

    def read_lock(self) -> AbstractContextManager[None]:
        """Protect the local copies in the staging directory. The repository is not locked."""
        self._staging.initialize()
        return self._staging.read_lock()

    def browse_lock(self) -> AbstractContextManager[Callable[[], bool]]:
        """Protect a helper VM's local copy, and yield a function that detects a waiting prune."""
        self._staging.initialize()
        return self._staging.browse_lock()

    def listing(self, vm: str = "*", *, waits: bool = True) -> Listing:
        """Return the backups of all VMs, or of one VM by UUID, and cache all restic snapshots.

        The descriptions are derived from tags. They suffice for `vmpool backup list`, but contain
        no settings or devices. An unreadable snapshot may belong to any VM, so it is always among
        the problems. `waits` specifies whether to wait for a locked repository.

        The problems also include snapshots with invalid tags. Snapshots that vmpool has not tagged
        are ignored.

        Raises:
            BackupError: The repository cannot be read.
        """
        warnings: list[str] = []
        listed = run_restic(
            self.name, "snapshots", "--no-lock", waits=waits, on_warning=warnings.append
        )
        strays = [
            Problem(
                text=f"the restic snapshot {short} in {self.name} cannot be read: to discard it,"
                f" delete the object snapshots/{short}* there"
            )
            for short in sorted({*_UNREADABLE.findall("".join(warnings))})
        ]
        self._snapshots, self._annotations = {}, {}
        for each in msgspec.json.decode(listed, type=list[_ResticSnapshot] | None) or []:
            tags = each.tag_values
            owner = next((tags[key] for key in _OWNER_TAGS if key in tags), None)
            if owner is None:
                continue
            if not (is_safe_name(owner) and is_backup_name(tags.get("made", ""))):
                text = f"the restic snapshot {each.id[:8]} in {self.name} has invalid tags"
                strays.append(Problem(text=f"{text}: discard it with `restic forget`"))
            elif "vm" in tags:
                self._snapshots[owner, tags["made"]] = each
            else:
                self._annotations.setdefault((owner, tags["made"]), []).append(each)
        return build_listing(
            (self._item(*key) for key in self._snapshots if vm in {"*", key[0]}), strays
        )

    def _item(self, vm: str, made: str) -> Item:
        """Return the listing entry for a backup, from its cached snapshot and annotations."""
        snapshot = self._snapshots[vm, made]
        annotations = [
            annotation.tag_values for annotation in self._annotations.get((vm, made), ())
        ]
        backup, problem = None, ""
        try:
            backup = _backup_from_tags(
                snapshot.tag_values,
                [annotation for annotation in annotations if BOOT_TESTED in annotation],
            )
        except (KeyError, ValueError) as error:
            problem = (
                f"the restic snapshot {snapshot.id[:8]} in {self.name} has invalid tags: {error}"
            )
        return Item(
            vm=vm,
            made=made,
            sequence=_numeric_tag(snapshot.tag_values, "sequence"),
            backup=backup,
            error=problem,
            is_pinned=self._last_annotation(PIN, vm, made).get("pinned") == "true",
        )

    def _last_annotation(self, kind: str, vm: str, made: str) -> dict[str, str]:
        """Return the tags of a backup's latest annotation of this kind, or an empty dictionary."""
        annotations = (
            annotation.tag_values
            for annotation in self._annotations.get((vm, made), ())
            if kind in annotation.tag_values
        )
        return max(
            annotations, key=lambda x: (_numeric_tag(x, "number"), x.get("pinned", "")), default={}
        )

    def _add_annotation(self, kind: str, backup: Backup | Item, **values: str) -> None:
        """Store `values` for a backup as the tags of a new, empty restic snapshot (an annotation).

        It supersedes the backup's earlier annotations of the same `kind`, such as PIN. Unlike a
        change of tags, this needs no exclusive lock on the repository.
        """
        number = _numeric_tag(self._last_annotation(kind, backup.vm, backup.made), "number") + 1
        tags = _encode_tags({kind: backup.vm, "made": backup.made, "number": str(number)} | values)
        with self.staging_store() as store:
            add_snapshot(self.name, store.directory, *_snapshot_options(tags))
        self._annotations.setdefault((backup.vm, backup.made), []).append(_ResticSnapshot("", tags))

    def pin(self, item: Item, *, is_pinned: bool) -> None:
        """Pin a backup, which protects it from deletion, or unpin it."""
        if item.is_pinned != is_pinned:
            self._add_annotation(PIN, item, pinned=str(is_pinned).lower())

    def damage(self, vm: str) -> list[Damage]:
        """Return the recorded damage of a VM's backups, according to the last listing."""
        annotations = (
            (made, self._last_annotation(DAMAGED, vm, made))
            for owner, made in self._snapshots
            if owner == vm
        )
        return [
            Damage(backup=made, file=tags.get("file", ""), reason=tags["reason"], affected=(made,))
            for made, tags in annotations
            if tags.get("reason")
        ]

    def _record_damage(self, backup: Backup, found: Sequence[Damage]) -> None:
        """Record a backup as damaged, or as intact if `found` is empty, if that is a change.

        Only the first entry of `found` is stored, and a failure to store it is ignored.
        """
        if bool(found) != self._is_damaged(backup):
            values = (
                {"file": found[0].file, "reason": found[0].reason[:REASON_CHARACTERS_MAX]}
                if found
                else {}
            )
            # A full or read-only repository must not hide the result from the caller.
            with suppress(OperationError):
                self._add_annotation(DAMAGED, backup, **values)

    def last_verified(self, items: Sequence[Item]) -> Item | None:
        """Return the newest of one VM's items that was verified and has no recorded damage."""
        verified = (x for x in reversed(items) if self._last_annotation(VERIFIED, x.vm, x.made))
        return next((x for x in verified if x.backup and not self._is_damaged(x)), None)

    def _is_damaged(self, item: Backup | Item) -> bool:
        return bool(self._last_annotation(DAMAGED, item.vm, item.made).get("reason"))

    def _record_verified(self, backup: Backup) -> None:
        """Record that a backup is intact, ignoring errors.

        After an error, retention continues to retain the previously verified backup.
        """
        if not self._last_annotation(VERIFIED, backup.vm, backup.made):
            with suppress(OperationError):
                self._add_annotation(VERIFIED, backup)

    def check(self, mbit: int) -> str:
        """Verify all data in the repository with restic, and return its error message or "".

        `mbit` is the download rate limit in Mbit/s, or 0 for no limit. The check takes no lock, so
        that it blocks no backup. A concurrent prune can therefore cause a false error. After a
        success, the backups are remembered as intact for the next `scrub`.
        """
        # A backup that is added during the check may not be read.
        listed = set[tuple[str, str]]()
        with suppress(OperationError):
            listed = {(item.vm, item.made) for item in self.listing().items}
        check_error = self._run_check("--read-data", _rate_limit_option("download", mbit))
        self._checked = set() if check_error else listed
        return check_error

    def _run_check(self, *options: str) -> str:
        """Run `restic check` without a lock, and return its error message or ""."""
        try:
            run_restic(self.name, "check", "--no-lock", *options)
        except OperationError as error:
            return str(error)[: 5 * REASON_CHARACTERS_MAX]
        return ""

    def scrub(self, vm: str, *, mbit: int = 0, is_suspect: bool) -> list[Damage]:
        """Download and verify a VM's suspect backups, and return the damage.

        A backup is suspect if it is recorded as damaged. With `is_suspect`, all backups are. The
        newest backup that this scrub or the preceding `check` has found intact is recorded as
        verified. `mbit` is the download rate limit in Mbit/s, or 0 for no limit.

        The damage of each downloaded backup is recorded or cleared in the repository.

        Raises:
            BackupError: A backup could not be downloaded, for a reason other than damage.
        """
        found: list[Damage] = []
        intact = None
        for backup in self.backups(vm):
            if is_suspect or self._is_damaged(backup):
                found += (backup_damage := self._verify(backup, mbit))
                intact = intact if backup_damage else backup
            elif (vm, backup.made) in self._checked:
                intact = backup
        if intact and (vm, intact.made) in self._snapshots:
            self._record_verified(intact)
        return found

    def _verify(self, backup: Backup, mbit: int = 0) -> list[Damage]:
        """Download and verify one backup, record or clear its damage, and return the damage.

        The result is empty if the cached listing no longer has the backup.
        """
        if (backup.vm, backup.made) not in self._snapshots:
            return []
        with self.staging_store() as store:
            found = self._fetch(backup, store, mbit) or store.scrub(backup.vm)
        self._record_damage(backup, found)
        return found

    def _fetch(self, backup: Backup, store: Store, mbit: int = 0) -> list[Damage]:
        """Download a backup into an empty store, and return the damage that restic has found.

        Raises:
            BackupError: The failure has another cause, or the backup has been deleted.
        """
        snapshot = self._snapshots[backup.vm, backup.made]
        options = (
            "--no-lock",
            _rate_limit_option("download", mbit),
            "--target",
            str(store.directory),
        )
        root, needed = store.claims_directory, self.bytes_used(backup)
        try:
            with claim_directory(root, store.path(backup), needed=needed) as claim:
                run_restic(self.name, "restore", snapshot.id, *options, check=claim.check)
        except ResticFailed as error:
            is_listed = any(x.made == backup.made for x in self.listing(backup.vm).items)
            if _TRANSIENT.search(error.reason) or not is_listed:
                raise
            file, reason = f"restic snapshot {snapshot.id[:8]}", error.reason or str(error)
            return [
                Damage(
                    backup=backup.made,
                    file=file,
                    reason=reason[:REASON_CHARACTERS_MAX] or "unreadable",
                    affected=(backup.made,),
                )
            ]
        return []

    def verify_after_damage(self, backup: Backup) -> None:
        """Download and verify a new backup if the previous backup is damaged.

        restic reuses damaged data in the repository instead of uploading it again.

        Raises:
            DamagedBackup: The new backup is damaged too.
        """
        before = [x.made for x in self.listing(backup.vm).items if x.made != backup.made][-1:]
        is_suspect = any(damage.backup in before for damage in self.damage(backup.vm))
        if is_suspect and (found := self._verify(backup)):
            advice = f"Repair the repository {self.name}: see `restic check --read-data`"
            raise DamagedBackup(backup.name, found, advice)

    def backups(self, vm: str = "*") -> list[Backup]:
        """Return the readable backups of all VMs, or of one, with each VM's oldest first."""
        return self.listing(vm).backups

    def untested_backups(self) -> list[Backup]:
        """Return each VM's latest backup, unless that backup passed its latest boot test.

        VMs that were never tested come first, followed by the VMs whose last test was longest ago.
        """
        return select_untested(self.backups())

    def location_of(self, _backup: Backup) -> str:
        """Return the repository name, which is the location of every backup."""
        return self.name

    def bytes_used(self, backup: Backup) -> int:
        """Return the size of a backup's images in bytes, before restic's deduplication.

        The size comes from the cached listing. It is 0 if the backup is no longer listed.
        """
        snapshot = self._snapshots.get((backup.vm, backup.made))
        return _numeric_tag(snapshot.tag_values, "stored", 1 << 63) if snapshot else 0

    def create_writer(self, client: PoolClient, progress: Progress) -> "BucketWriter":
        """Return a writer that adds one backup of one VM to this repository."""
        return BucketWriter(client, progress, self)

    def upload(self, store: Store, backup: Backup, progress: Progress, *, mbit: int = 0) -> None:
        """Upload a staging store, which contains only `backup`, as a new restic snapshot.

        `mbit` is the upload rate limit in Mbit/s, or 0 for no limit.
        """
        values = {
            "vm": backup.vm,
            "made": backup.made,
            "sequence": str(backup.sequence),
            "task": backup.task,
            "offset": str(backup.utc_offset_s),
            "format": str(backup.format),
            "name": backup.name,
            "size": str(sum(disk.size for disk in backup.disks)),
            "stored": str(store.bytes_used(backup)),
        }
        tags = _encode_tags(values)
        options = (*_snapshot_options(tags), _rate_limit_option("upload", mbit))
        with transfer_progress(progress, f"Sending {backup.name} to {self.name}") as on_transfer:
            add_snapshot(self.name, store.directory, *options, on_transfer=on_transfer)
        self._snapshots[backup.vm, backup.made] = _ResticSnapshot("", tags)

    def with_local_backup(
        self, backup: Backup, use: Callable[[Store, Backup], T], *, force: bool = False
    ) -> T:
        """Download a backup into a staging store, call `use` with both, and return its result.

        Damage and boot test results that `use` records are saved in the repository. With `force`, a
        backup with checksums is used even if restic could download only a part of it.

        Raises:
            DamagedBackup: The download has found damage, which is recorded in the repository.
            BackupError: The download failed, or does not contain a readable description of this
                backup.
        """
        snapshot = self._snapshots[backup.vm, backup.made]
        with self.staging_store() as store:
            if found := self._fetch(backup, store):
                self._record_damage(backup, found)
                if not (force and any(x.has_checksums for x in store.backups(backup.vm))):
                    raise DamagedBackup(
                        backup.name, found, "Choose another backup with --restore-point"
                    )
            fetched = store.listing(backup.vm).items
            if [item.made for item in fetched] != [backup.made]:
                raise BackupError(
                    f"the restic snapshot {snapshot.id[:8]} in {self.name} does not contain the "
                    "expected backup"
                )
            description = fetched[0].require_description(force=force)
            try:
                return use(store, description)
            finally:
                if description.has_checksums and (found := store.damage(backup.vm)):
                    self._record_damage(backup, found)
                for current in store.backups(backup.vm):
                    if current != description:
                        self._record_boot_test(store, current)

    def _record_boot_test(self, store: Store, backup: Backup) -> None:
        """Save a backup's boot test result in the repository, as the tags of a new restic snapshot.

        That snapshot contains the local staging `store` without its images.
        """
        times = {"booted": backup.passed_test and backup.passed_test.at, "failed": backup.failed}
        values = {
            key: f"{test_time:{RESTORE_POINT_FORMAT}}"
            for key, test_time in times.items()
            if test_time
        }
        tags = _encode_tags({BOOT_TESTED: backup.vm, "made": backup.made} | values)
        add_snapshot(self.name, store.directory, "--exclude", "*.qcow2", *_snapshot_options(tags))

    def remove(self, backups: Sequence[Backup | Item]) -> None:
        """Delete backups, and run restic's garbage collection to free the data that they used.

        The leftovers of killed processes in the staging directory are deleted too. If `backups` is
        empty, the repository is not contacted. Otherwise a remaining backup of each VM may first be
        downloaded, to verify that it is intact. Stale restic locks are removed before the deletion.

        Raises:
            TargetBusy: Another process has locked the repository.
            IncompletePrune: The repository is damaged, or some backups are pinned or still needed.
                The other backups were deleted.
        """
        self._staging.initialize()
        with suppress(TargetBusy):
            self._staging.remove(())
        if not backups:
            return
        names = {(backup.vm, backup.made) for backup in backups}
        problems = self._verify_survivors(names)
        names = {(vm, made) for vm, made in names if all(x.vm != vm for x in problems)}
        # A backup may have been pinned since the caller chose it.
        items = [item for item in self.listing(waits=False).items if (item.vm, item.made) in names]
        if keys := [(item.vm, item.made) for item in items if not item.is_pinned]:
            annotations = [
                annotation.id for key in keys for annotation in self._annotations.get(key, ())
            ]
            snapshots = [self._snapshots[key].id for key in keys]
            run_restic(self.name, "unlock")
            run_restic(self.name, "forget", "--prune", *snapshots, *annotations, waits=False)
        advice = "is pinned: run `vmpool backup unpin` first"
        problems += [Problem(text=f"{x.made} {advice}", vm=x.vm) for x in items if x.is_pinned]
        if problems:
            raise IncompletePrune(problems)

    def _verify_survivors(self, to_delete: set[tuple[str, str]]) -> list[Problem]:
        """Check that deleting `to_delete` leaves an intact backup of each VM that retains any.

        A backup is read back only if no verified one remains, or if restic's structural check
        fails.

        Args:
            to_delete: The backups to delete, as (VM UUID, backup name).

        Returns:
            A problem for each VM that may lose its last intact backup, and one for a failed check.
        """
        survivors = {}
        for vm, items in self.listing(waits=False).by_vm().items():
            remaining = [x for x in items if (vm, x.made) not in to_delete]
            if remaining and any(x not in remaining and not self._is_damaged(x) for x in items):
                survivors[vm] = remaining
        check_error = self._run_check() if survivors else ""
        problems = (
            [Problem(text=f"{check_error}. Run `vmpool backup scrub`")] if check_error else []
        )
        for vm, remaining in survivors.items():
            try:
                if check_error or not self.last_verified(remaining):
                    self._read_back_newest(remaining)
            except (OSError, OperationError) as error:
                text = f"no backup of {vm_name_of(remaining) or vm} in {self.name} was deleted"
                problems.append(Problem(text=f"{text}: {error}", vm=vm))
        return problems

    def _read_back_newest(self, items: Sequence[Item]) -> None:
        """Download and verify the newest of one VM's items that has no recorded damage.

        The result is recorded in the repository.

        Raises:
            BackupError: There is no such backup, it is damaged, or it cannot be downloaded.
        """
        candidates = [x.backup for x in items if x.backup and not self._is_damaged(x)]
        if not candidates or (candidates[-1].vm, candidates[-1].made) not in self._snapshots:
            raise BackupError("no intact backup would remain. Make a new backup first")
        if found := self._verify(candidates[-1]):
            raise BackupError(f"{describe_damage(found)}. Run `vmpool backup scrub`")
        self._record_verified(candidates[-1])

    @contextmanager
    def staging_store(self) -> Iterator[Store]:
        """Yield an empty temporary store on this machine, and delete it afterwards."""
        with self.read_lock(), self._staging.scratch_directory() as directory:
            store = Store(directory)
            store.initialize(self.identity)
            yield store


class BucketWriter(DirectoryWriter):
    """Writes a full backup of one VM to a staging store, and uploads that store."""

    mode = Mode.FULL
    _follows_damage = False

    def __init__(self, client: PoolClient, progress: Progress, bucket: Bucket) -> None:
        super().__init__(client, progress, bucket.identity, bucket.staging_store())
        self._bucket = bucket

    def _next_sequence_number(self, vm: str, earlier: Sequence[Item]) -> int:
        listing = self._bucket.listing(vm)
        self._follows_damage = bool(self._bucket.damage(vm))
        return super()._next_sequence_number(vm, [*earlier, *listing.items])

    def complete(self) -> Backup:
        """Publish the backup in the staging store, upload it, and return its description.

        If the previous backup is damaged, the new backup is also read back and verified.
        """
        backup = super().complete()
        self._bucket.upload(self._store, backup, self._progress, mbit=self.rate_limit.mbit)
        if self._follows_damage:
            self._bucket.verify_after_damage(backup)
        return backup


def _encode_tags(values: dict[str, str]) -> tuple[str, ...]:
    # Commas separate tags.
    return tuple(f"{key}={quote(value, safe=' ')}" for key, value in values.items())


def _numeric_tag(tags: dict[str, str], key: str, number_max: int = SEQUENCE_MAX) -> int:
    """Return a tag's integer value, capped at `number_max`, or 0 if it is missing or invalid."""
    value = tags.get(key, "")
    return min(int(value), number_max) if re.fullmatch(r"[0-9]{1,19}", value) else 0


def _utc_offset_s(tags: dict[str, str]) -> int:
    """Return the UTC offset in a snapshot's tags, or 0 if the tag is missing or invalid."""
    value = tags.get("offset", "")
    return int(value) if re.fullmatch(r"-?[0-9]{1,5}", value) and abs(int(value)) < DAY_S else 0


def _rate_limit_option(direction: str, mbit: int) -> str:
    """Return restic's option for an "upload" or "download" limit in Mbit/s; 0 is unlimited."""
    return f"--limit-{direction}={mbit * 1_000_000 // (8 * 1024)}"


def _snapshot_options(tags: tuple[str, ...]) -> list[str]:
    """Return the options of `restic backup` that set the host name and these tags."""
    return ["--host", HOST, *(word for tag in tags for word in ("--tag", tag))]


def _backup_from_tags(tags: dict[str, str], boot_tests: list[dict[str, str]]) -> Backup:
    """Return a partial description from the tags of a backup and of its boot tests.

    The description has the result of the latest test, no settings, and one placeholder disk with
    the total size.
    """
    times = [
        {
            key: datetime.strptime(boot_test[key], RESTORE_POINT_FORMAT).replace(tzinfo=UTC)
            for key in ("booted", "failed")
            if key in boot_test
        }
        for boot_test in boot_tests
    ]
    last = max(times, key=lambda each: max(each.values()), default={})
    return Backup(
        vm=tags["vm"],
        name=tags["name"],
        made=tags["made"],
        sequence=_numeric_tag(tags, "sequence"),
        task=tags.get("task", ""),
        utc_offset_s=_utc_offset_s(tags),
        format=_numeric_tag(tags, "format") or FORMAT,
        record={},
        disks=(Disk(vdi="all", name="", size=int(tags["size"]), snapshot=""),),
        proof=PassedBootTest(at=last["booted"], sign="") if "booted" in last else None,
        failed=last.get("failed"),
    )
