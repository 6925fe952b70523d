"""Incremental backups in one restic repository of a store on S3 (s3_store.py).

The image of each disk is streamed into a restic snapshot of its own (image_streams.py), and may
depend on earlier images (image_chains.py). The backup itself is one more restic snapshot, of a
store (store/directory.py) that contains only its description. Its tags identify the VM, the
creation time and the images, so one request lists all backups and their dependencies. Later restic
snapshots, called *annotations*, record boot tests, pins, damage and verifications. A takeover
(store/ownership.py) is an empty snapshot too.

In a backup of an earlier build, the store also contains full images. Such a backup is downloaded
completely before it is read.

Safety:
- A backup's snapshot is written after its images, and is deleted before them.
- restic holds no lock between the images of a backup. A later listing therefore checks that a prune
  on another machine has not deleted any of them. The backups of a run share that listing.
- A run first checks that the objects of all backups exist (object_check.py). Each verification
  starts by emptying restic's cache.
- Tags never change. restic can change tags only while no other process has a lock, and the lock of
  a dead machine takes half an hour to expire.
- Before a prune deletes some of a VM's intact backups, it checks that a verified backup remains.
- Readers take no restic lock, which would outlive a dead machine. On one machine, locks in the
  staging directory keep a prune from deleting or moving the data that they read.
"""

import fcntl
import re
import secrets
import time
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from functools import cached_property, partial
from itertools import product
from pathlib import Path
from threading import Lock, Timer
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec
from msgspec import Struct, structs

from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from vmpool.backup.errors import BackupError, TargetBusy
from vmpool.backup.store.damage import Damage, DamagedBackup, describe_damage, group_damage
from vmpool.backup.store.description import (
    DESCRIPTION,
    Backup,
    Disk,
    is_backup_name,
    is_safe_name,
)
from vmpool.backup.store.directory import (
    README_FILE,
    IncompletePrune,
    Store,
)
from vmpool.backup.store.listing import Item, Listing, Problem, build_listing, vm_name_of
from vmpool.backup.store.locks import wait_for_lock
from vmpool.backup.store.ownership import (
    NO_TAKEOVER,
    Owner,
    Takeover,
    current_owner,
    last_takeover,
)
from vmpool.backup.store.space import claim_directory
from vmpool.backup.targets.image_chains import (
    Image,
    ImageRef,
    ImageUser,
    Layer,
    can_extend,
    decode_ref,
    image_file,
    increments_after_full,
    resolve_chain,
    unfinished_images,
    unused_images,
)
from vmpool.backup.targets.image_streams import MISSING, DamagedImage, upload_image, verify_image
from vmpool.backup.targets.namesakes import name_backups
from vmpool.backup.targets.object_check import REPAIR_ADVICE, ObjectCheck, check_objects
from vmpool.backup.targets.observations import abandoned_images, read_pools, write_pools
from vmpool.backup.targets.restic import (
    REASON_CHARACTERS_MAX,
    NoRepository,
    ResticFailed,
    Stalled,
    add_snapshot,
    discard_cache,
    download_limit_option,
    index_files,
    remove_stale_locks,
    retry_while_locked,
    run_restic,
)
from vmpool.backup.targets.tags import (
    ALIAS,
    BOOT_TESTED,
    DAMAGED,
    DISK_PREFIX,
    IMAGE,
    KEY,
    MOVED,
    OWNER_TAGS,
    PIN,
    TAKEOVER,
    VERIFIED,
    VM_DELETED,
    ResticSnapshot,
    backup_from_tags,
    decode_owner,
    disk_tags,
    encode_owner,
    encode_tags,
    numeric_tag,
    snapshot_options,
)
from vmpool.client.errors import OperationError
from vmpool.client.transfers import Sink

# This module imports asyncio, which would slow down the start of other commands.
if TYPE_CHECKING:
    from vmpool.backup.store.checked_disk import CheckedDisk

T = TypeVar("T")

# Limits the length of a command line.
FORGOTTEN_AT_ONCE_MAX: Final = 10_000
# Limits the downloads of a prune, which precede the backups of a scheduled run.
READ_BACK_BYTES_MAX: Final = 64 << 30
# `restic check` lists the snapshots, and fails if one is deleted before it has read them all.
CHECK_START_S: Final = 3_600.0
# Takes the place of a VM's UUID in the scrub lock of `Bucket.check`.
_ALL_VMS: Final = "all"
LOST_OBJECT: Final = "an object in the repository is missing or unreadable"
README: Final = """\
This is a VM backup that was created by vmpool. You can restore it without vmpool.

backup.json contains the VM's settings. Each disk is a chain of qcow2 images, and each image is a
restic snapshot of its own. To download the images and convert each disk to a raw image, set
RESTIC_REPOSITORY and the credentials as for this file, and run these commands in an empty directory:

"""
# Matches restic's warning about a snapshot that it has omitted from its list.
_UNREADABLE: Final = re.compile(r'(?:load snapshot |Ignoring ")([0-9a-f]{8})')


class Base(Struct, frozen=True):
    """A disk's latest image, and whether the next image may be based on it."""

    ref: ImageRef
    is_extensible: bool


class Staging(Store):
    """The local directory of a repository, with its temporary files and lock files."""

    def snapshots_lock(self, kind: int = fcntl.LOCK_SH) -> AbstractContextManager[object]:
        """Return the lock that readers of restic snapshots share, and a prune holds exclusively.

        Unlike the read lock, it is not needed to add a backup or an annotation.
        """
        self.initialize()
        return self._lock(".downloading", kind)


class _RemoteStore(Store):
    """A staging store with the description of one backup, whose images are in a repository.

    Args:
        chains: The images of each disk. A disk without an entry has its image in the store.
        record: Records a damaged image of the backup, and returns the damage.
    """

    def __init__(
        self,
        directory: Path,
        repository: str,
        chains: Mapping[str, list[Layer]],
        record: Callable[[DamagedImage], list[Damage]],
    ) -> None:
        super().__init__(directory)
        self._repository, self._chains, self._record = repository, chains, record

    def checked_disk(self, backup: Backup, disk: Disk) -> CheckedDisk:
        """Return a `CheckedDisk` that reads from the repository."""
        from vmpool.backup.targets.remote_disk import RemoteDisk

        if disk.vdi not in self._chains:
            return super().checked_disk(backup, disk)
        return RemoteDisk(
            self.path(backup),
            backup,
            disk,
            repository=self._repository,
            chain=self._chains[disk.vdi],
            staging=self.claims_directory,
            record=self._record,
        )


class Bucket:
    """The backups in a restic repository. Local temporary files are below `directory`."""

    def __init__(self, repository: str, directory: Path) -> None:
        self.name = repository
        self.identity = str(uuid.uuid5(uuid.NAMESPACE_URL, repository))
        # `_local` has the locks and observations that concern only this repository.
        self._staging = self._local = Staging(directory)
        self.directory = self._staging.directory
        self._snapshots: dict[tuple[str, str], ResticSnapshot] = {}
        # The names of the backups in `_snapshots`, by VM.
        self._names: dict[str, set[str]] = {}
        self._images: dict[str, Image] = {}
        self.takeover = NO_TAKEOVER
        # The names under which each VM is recorded as having its own repository, by its UUID.
        self.moved: dict[str, set[str]] = {}
        # By VM, and by the name of a backup or the key of an image.
        self._annotations: dict[tuple[str, str], list[ResticSnapshot]] = {}
        self.strays: tuple[Problem, ...] = ()
        self.shares_listing = False
        self._recording = Lock()
        # The backups that the last `check` has read and found intact.
        self._checked: set[tuple[str, str]] = set()
        # The result of the check at the start of the last run, and whether any damage was known then.
        self._objects, self._is_suspect = ObjectCheck(), False

    @cached_property
    def _pools(self) -> dict[str, str]:
        """The pools of the backups whose tags name none, by `_chain_key`."""
        return read_pools(self.directory)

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
        except NoRepository, Stalled:  # `init` also creates a missing bucket.
            try:
                run_restic(self.name, "init")
            except Stalled:
                raise
            except OperationError:
                # Another process may have created the repository in the meantime.
                probe()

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
        self.clear_listing()
        self.takeover, self.moved, backups = self._inherited_takeover(), {}, list[ResticSnapshot]()
        for each in msgspec.json.decode(listed, type=list[ResticSnapshot] | None) or []:
            try:
                self._remember(each, backups.append)
            except KeyError, ValueError:
                text = f"the restic snapshot {each.id[:8]} in {self.name} has invalid tags"
                named = each.tag_values.get("vm", "")
                text += ": discard it with `restic forget`"
                strays.append(Problem(text=text, vm=named if is_safe_name(named) else ""))
        notes = (x.tag_values for group in self._annotations.values() for x in group)
        aliases = {x.get("snapshot", ""): x["made"] for x in notes if ALIAS in x}
        for key, snapshot in name_backups(backups, aliases, self._reserved_names()).items():
            self._remember_backup(key, snapshot)
        self.strays = tuple(strays)
        return build_listing(
            (self._item(*key) for key in self._snapshots if vm in {"*", key[0]}), strays
        )

    def clear_listing(self) -> None:
        """Forget the cached backups, images and annotations."""
        self._snapshots, self._names, self._images, self._annotations = {}, {}, {}, {}

    def _inherited_takeover(self) -> Takeover:
        return NO_TAKEOVER

    def _reserved_names(self) -> Collection[tuple[str, str]]:
        return ()

    @property
    def vms(self) -> Collection[str]:
        """The UUIDs of the VMs with backups in the last listing."""
        return self._names.keys()

    def names_of(self, vm: str) -> Collection[str]:
        """Return the names of a VM's `cached_items`."""
        return self._names.get(vm, ())

    def has_backup_named(self, vm: str, name: str) -> bool:
        """Return whether the VM with this UUID had this name in a backup of the last listing."""
        (tag,) = encode_tags({"name": name})
        return any(tag in (self._snapshots[vm, made].tags or ()) for made in self.names_of(vm))

    def cached_items(self, vm: str) -> Sequence[Item]:
        """Return a VM's backups in the last listing and those added since, the oldest first."""
        return build_listing(self._item(vm, made) for made in self._names.get(vm, ())).items

    @contextmanager
    def shared_listing(self) -> Iterator[str]:
        """Check and list the repository for all backups that are added in the block.

        The context yields a description of the damage that the check has found, or "". The affected
        backups are recorded as damaged.

        restic reads all snapshots for each listing, so a listing for each VM would make a run
        quadratic. The repository is listed again after the block, and the caller must then call
        `confirm_new_backup` for each new backup.
        """
        problem = self.check_structure()
        self.shares_listing = True
        try:
            yield problem
        finally:
            self.shares_listing = False
        self.listing()

    def check_structure(self) -> str:
        """Check that all objects exist, list the repository, and record and describe the damage."""
        lock = partial(self._local.snapshots_lock, fcntl.LOCK_EX)
        self._objects = check_objects(self.name, lock)
        items = self.listing().items
        self._record_lost_objects()
        self._is_suspect = bool(self._objects.problem) or any(map(self._is_damaged, items))
        return self._objects.problem

    def _record_lost_objects(self) -> None:
        """Record the damage of the listed images and backups that the run's check has named."""
        for image in self._images.values():
            if image.id in self._objects.damaged:
                file = image_file(image.made, image.key)
                damage = Damage(backup=image.made, file=file, reason=LOST_OBJECT)
                self._record_damage(Item(vm=image.vm, made=image.made), [damage], image.key)
        for (vm, made), snapshot in self._snapshots.items():
            if snapshot.id in self._objects.damaged:
                file = f"restic snapshot {snapshot.id[:8]}"
                damage = Damage(backup=made, file=file, reason=LOST_OBJECT)
                self._record_damage(Item(vm=vm, made=made), [damage])

    def _remember_backup(self, key: tuple[str, str], snapshot: ResticSnapshot) -> None:
        self._snapshots[key] = snapshot
        self._names.setdefault(key[0], set()).add(key[1])

    def _remember(
        self, snapshot: ResticSnapshot, on_backup: Callable[[ResticSnapshot], None]
    ) -> None:
        """Cache a restic snapshot as an image or an annotation, or pass a backup to `on_backup`.

        Raises:
            KeyError, ValueError: Its tags are invalid.
        """
        tags = snapshot.tag_values
        if MOVED in tags:
            if not is_safe_name(tags[MOVED]):
                raise ValueError("invalid name")
            self.moved.setdefault(tags[MOVED], set()).add(tags.get("name", ""))
            return
        if TAKEOVER in tags and (owner := decode_owner(tags)):
            takeover = Takeover(numeric_tag(tags, TAKEOVER), owner)
            self.takeover = last_takeover((self.takeover, takeover))
        vm = next((tags[key] for key in OWNER_TAGS if key in tags), None)
        if vm is None:
            return
        if not (is_safe_name(vm) and is_backup_name(made := tags["made"])):
            raise ValueError("invalid name")
        if "vm" in tags:
            on_backup(snapshot)
        elif IMAGE not in tags:
            self._annotations.setdefault((vm, tags.get(KEY, made)), []).append(snapshot)
        else:
            self._images[tags[KEY]] = Image(
                id=snapshot.id,
                key=tags[KEY],
                vm=vm,
                made=made,
                sequence=numeric_tag(tags, "sequence"),
                base=decode_ref(tags["base"]) if "base" in tags else None,
                writer=decode_owner(tags),
                generation=numeric_tag(tags, "generation"),
            )

    def chains(self, backup: Backup | Item) -> dict[str, list[Layer]]:
        """Return the images of each disk of a backup, by the disk's UUID, from the last listing.

        The result is empty for a backup that is unreadable, is not listed, or contains its images.
        """
        snapshot = self._snapshots.get((backup.vm, backup.made))
        tops = (snapshot and snapshot.top_images) or {}
        return {vdi: resolve_chain(top, self._images) for vdi, top in tops.items()}

    def _layers(self, backup: Backup | Item) -> list[Layer]:
        return [layer for chain in self.chains(backup).values() for layer in chain]

    def _item(self, vm: str, made: str) -> Item:
        """Return the listing entry for a backup, from its cached snapshot and annotations."""
        snapshot = self._snapshots[vm, made]
        annotations = [
            annotation.tag_values for annotation in self._annotations.get((vm, made), ())
        ]
        backup, problem = None, ""
        try:
            backup = backup_from_tags(
                snapshot,
                made,
                [annotation for annotation in annotations if BOOT_TESTED in annotation],
            )
        except (KeyError, ValueError) as error:
            problem = (
                f"the restic snapshot {snapshot.id[:8]} in {self.name} has invalid tags: {error}"
            )
        return Item(
            vm=vm,
            made=made,
            sequence=numeric_tag(snapshot.tag_values, "sequence"),
            backup=backup,
            error=problem,
            is_pinned=self._last_annotation(PIN, vm, made).get("pinned") == "true",
            is_vm_deleted=self._last_annotation(VM_DELETED, vm, made).get("deleted") == "true",
            owner=self._owner_of(snapshot),
        )

    def _owner_of(self, snapshot: ResticSnapshot) -> Owner | None:
        """Return a backup's owner, or None if `identify_owners` has yet to read it."""
        tags = snapshot.tag_values
        writer = decode_owner(tags)
        if writer is None and (key := self._chain_key(snapshot)) in self._pools:
            writer = Owner(self._pools[key])
        return current_owner(writer, numeric_tag(tags, "generation"), self.takeover)

    def _chain_key(self, snapshot: ResticSnapshot) -> str:
        """Return the key of the full image below a backup's first disk, or else the snapshot's ID.

        Backups with the same key are from the same pool, because an incremental image needs the
        working snapshot of its base.
        """
        tops = snapshot.top_images
        return resolve_chain(tops[min(tops)], self._images)[-1].ref.key if tops else snapshot.id

    def identify_owners(self, vm: str = "*", *, timeout_s: float) -> bool:
        """Read the pools of the last listing's backups of version 0.2.0, and return if any is new.

        Only their descriptions name the pool. One description is downloaded for each chain, and the
        result is kept on this machine. No download starts after `timeout_s`. A backup whose
        description cannot be read stays without an owner.
        """
        deadline, count = time.monotonic() + timeout_s, len(self._pools)
        for backup_vm, made in self._snapshots if vm == "*" else product([vm], self.names_of(vm)):
            if time.monotonic() > deadline:
                break
            if self._owner_of(snapshot := self._snapshots[backup_vm, made]) is None:
                path = f"/{backup_vm}/{snapshot.tag_values['made']}/{DESCRIPTION}"
                with suppress(ResticFailed, ValueError, msgspec.DecodeError):
                    content = run_restic(self.name, "dump", "--no-lock", snapshot.id, path)
                    backup = msgspec.json.decode(content, type=Backup)
                    self._pools[self._chain_key(snapshot)] = backup.pool
        if is_changed := len(self._pools) > count:
            self._staging.initialize()
            write_pools(self.directory, self._pools)
        return is_changed

    def record_takeover(self, takeover: Takeover) -> None:
        """Store a takeover, which changes the owner of all existing backups and images."""
        tags = encode_tags({TAKEOVER: str(takeover.number)} | encode_owner(takeover.owner))
        with self.staging_store() as store:
            add_snapshot(self.name, store.directory, *snapshot_options(tags))

    def _last_annotation(self, kind: str, vm: str, subject: str) -> dict[str, str]:
        """Return the tags of the latest annotation of this kind, or an empty dictionary.

        `subject` is the name of a backup or the key of an image.
        """
        annotations = (
            annotation.tag_values
            for annotation in self._annotations.get((vm, subject), ())
            if kind in annotation.tag_values
        )
        return max(
            annotations, key=lambda x: (numeric_tag(x, "number"), x.get("pinned", "")), default={}
        )

    def _add_annotation(self, kind: str, backup: Backup | Item, **values: str) -> None:
        """Store `values` for a backup as the tags of a new, empty restic snapshot (an annotation).

        It supersedes the backup's earlier annotations of the same `kind`, such as PIN. Unlike a
        change of tags, this needs no exclusive lock on the repository. If `values` contains KEY, the
        annotation concerns that image of the backup.
        """
        subject = values.get(KEY, backup.made)
        number = numeric_tag(self._last_annotation(kind, backup.vm, subject), "number") + 1
        tags = encode_tags({kind: backup.vm, "made": backup.made, "number": str(number)} | values)
        with self.staging_store() as store:
            add_snapshot(self.name, store.directory, *snapshot_options(tags))
        self._annotations.setdefault((backup.vm, subject), []).append(ResticSnapshot("", tags))

    def pin(self, item: Item, *, is_pinned: bool) -> None:
        """Pin a backup, which protects it from deletion, or unpin it."""
        if item.is_pinned != is_pinned:
            self._add_annotation(PIN, item, pinned=str(is_pinned).lower())

    def mark_vm_deleted(self, item: Item, *, is_deleted: bool) -> None:
        """Record whether the VM was deleted after this backup."""
        self._add_annotation(VM_DELETED, item, deleted=str(is_deleted).lower())

    def damage(self, vm: str) -> list[Damage]:
        """Return the known damage of a VM's backups, according to the last listing."""
        items = (Item(vm=vm, made=made) for made in sorted(self._names.get(vm, ())))
        return group_damage((x.made, damage) for x in items for damage in self._damage_of(x))

    def _damage_of(self, backup: Backup | Item) -> list[Damage]:
        """Return the recorded damage of a backup and of its images, and its missing images."""
        own = self._last_annotation(DAMAGED, backup.vm, backup.made)
        found = [Damage(backup=backup.made, file=own.get("file", ""), reason=own.get("reason", ""))]
        for layer in self._layers(backup):
            recorded = self._last_annotation(DAMAGED, backup.vm, layer.ref.key).get("reason", "")
            found.append(_image_damage(layer.ref, recorded if layer.id else MISSING))
        return [damage for damage in found if damage.reason]

    def _record_damage(self, backup: Backup | Item, found: Sequence[Damage], key: str = "") -> None:
        """Record a backup as damaged, or as intact if `found` is empty, if that is a change.

        With `key`, the record concerns that image of the backup. Only the first entry of `found` is
        stored, and a failure to store it is ignored.
        """
        recorded = self._last_annotation(DAMAGED, backup.vm, key or backup.made)
        if bool(found) != bool(recorded.get("reason")):
            values = {KEY: key} if key else {}
            if found:
                values |= {"file": found[0].file, "reason": found[0].reason[:REASON_CHARACTERS_MAX]}
            # A full or read-only repository must not hide the result from the caller.
            with suppress(OperationError):
                self._add_annotation(DAMAGED, backup, **values)

    def _record_image(self, vm: str, ref: ImageRef, reason: str) -> None:
        """Record why an image is damaged, or that it is intact if `reason` is empty."""
        if ref.key in self._images:
            found = [_image_damage(ref, reason)] if reason else []
            self._record_damage(Item(vm=vm, made=ref.made), found, ref.key)

    def _report_image(self, index: set[str], backup: Backup, error: DamagedImage) -> list[Damage]:
        """Record an image that a read of `backup` has found damaged, and return the damage.

        `index` is the result of `index_files` before the read.

        Raises:
            BackupError: The backup was deleted, or a prune may have moved its data during the read.
        """
        with self._recording:  # The disks of a backup are read concurrently.
            items = self.listing(backup.vm).items
            if all(item.made != backup.made for item in items):
                raise BackupError(f"backup {backup.made} of {backup.name} has been deleted")
            if not index <= index_files(self.name):
                raise BackupError(f"{self.name} was pruned while {backup.name} was read. Try again")
            self._record_image(backup.vm, error.ref, error.reason)
            users = (x.made for x in items if any(y.ref == error.ref for y in self._layers(x)))
            damage = _image_damage(error.ref, error.reason)
            return group_damage((made, damage) for made in (backup.made, *users))

    def last_verified(self, items: Sequence[Item]) -> Item | None:
        """Return the newest of one VM's items that was verified and has no recorded damage."""
        verified = (x for x in reversed(items) if self._last_annotation(VERIFIED, x.vm, x.made))
        return next((x for x in verified if x.backup and not self._is_damaged(x)), None)

    def _is_damaged(self, item: Backup | Item) -> bool:
        return bool(self._damage_of(item))

    def _record_verified(self, backup: Backup) -> None:
        """Record that a backup is intact, ignoring errors.

        After an error, retention continues to retain the previously verified backup.
        """
        if not self._last_annotation(VERIFIED, backup.vm, backup.made):
            with suppress(OperationError):
                self._add_annotation(VERIFIED, backup)

    def check(self, mbit: int) -> str:
        """Verify all data in the repository with restic, and return its error message or "".

        `mbit` is the download rate limit in Mbit/s, or 0 for no limit. The check blocks no backup.
        Prunes on this machine are postponed for CHECK_START_S, and then delete only snapshots. A
        prune on another machine can cause a false error. After a success, the backups are
        remembered as intact for the next `scrub`.

        Raises:
            TargetBusy: A prune or another check is running on this machine.
            Stalled: The server does not respond.
        """
        # A backup that is added during the check may not be read.
        listed = set[tuple[str, str]]()
        with self._scrub_lock(_ALL_VMS), ExitStack() as start:
            start.enter_context(wait_for_lock(self._local.snapshots_lock))
            with suppress(OperationError):
                listed = {(item.vm, item.made) for item in self.listing().items}
            timer = Timer(CHECK_START_S, start.close)
            timer.start()
            try:
                check_error = self._run_check("--read-data", download_limit_option(mbit))
            finally:
                timer.cancel()
                timer.join()
        self._checked = set() if check_error else listed
        with suppress(OperationError):
            self.listing()  # For `scrub`. Backups may have been deleted during the check.
        return check_error

    def _scrub_lock(self, vm: str) -> AbstractContextManager[None]:
        self._local.initialize()
        return wait_for_lock(partial(self._local.scrub_lock, vm))

    def _run_check(self, *options: str) -> str:
        """Run `restic check` without a lock, and return its error message or "".

        The cache is emptied first, so that it cannot hide from later reads what the check finds.
        """
        try:
            discard_cache(self.name)
            run_restic(self.name, "check", "--no-lock", *options)
        except Stalled:
            raise  # Otherwise the caller would read each backup, and wait as long for each.
        except OperationError as error:
            return str(error)[: 5 * REASON_CHARACTERS_MAX]
        return ""

    def scrub(self, vm: str, *, mbit: int = 0, is_suspect: bool) -> list[Damage]:
        """Download and verify a VM's suspect backups, and return the damage.

        A backup is suspect if it is recorded as damaged. With `is_suspect`, all backups are. The
        newest backup that this scrub or the preceding `check` has found intact is recorded as
        verified. `mbit` is the download rate limit in Mbit/s, or 0 for no limit.

        The damage of each downloaded backup is recorded or cleared in the repository. An image that
        several backups share is downloaded once. Prunes on this machine skip the VM meanwhile.

        Raises:
            BackupError: A backup could not be downloaded, for a reason other than damage.
        """
        found: list[Damage] = []
        intact, reasons = None, dict[str, str]()
        backups = [item.backup for item in self.cached_items(vm) if item.backup]
        with self._scrub_lock(vm):
            if is_suspect or not backups or self.damage(vm):
                backups = self.backups(vm)
            for backup in backups:
                if is_suspect or self._is_damaged(backup):
                    found += (backup_damage := self._verify(backup, mbit, reasons))
                    intact = intact if backup_damage else backup
                elif (vm, backup.made) in self._checked:
                    intact = backup
        if intact and (vm, intact.made) in self._snapshots:
            self._record_verified(intact)
        return group_damage((made, damage) for damage in found for made in damage.affected)

    def _verify(
        self, backup: Backup, mbit: int = 0, reasons: dict[str, str] | None = None
    ) -> list[Damage]:
        """Download and verify one backup, record or clear its damage, and return the damage.

        `reasons` has the results for the images that need not be read again, by key, and is
        extended. The result is empty if the cached listing no longer has the backup.
        """
        if (backup.vm, backup.made) not in self._snapshots:
            return []
        layers, reasons = self._layers(backup), {} if reasons is None else reasons
        with self.staging_store() as store:
            found = self._fetch(backup, store, mbit) or ([] if layers else store.scrub(backup.vm))
        self._record_damage(backup, found)
        for layer in layers:
            if layer.ref.key not in reasons:
                # A concurrent prune may move data, so a failure is confirmed with the new index.
                verify = partial(verify_image, self.name, layer, mbit=mbit)
                reasons[layer.ref.key] = verify() and verify()
                self._record_image(backup.vm, layer.ref, reasons[layer.ref.key])
        damaged = (_image_damage(x.ref, reasons[x.ref.key]) for x in layers if reasons[x.ref.key])
        return [*found, *group_damage((backup.made, damage) for damage in damaged)]

    def _fetch(self, backup: Backup, store: Store, mbit: int = 0) -> list[Damage]:
        """Download a backup's store into an empty store, and return the damage that restic finds.

        Raises:
            BackupError: The failure has another cause, or the backup has been deleted.
        """
        snapshot = self._snapshots[backup.vm, backup.made]
        options = ("--no-lock", download_limit_option(mbit), "--target", str(store.directory))
        # A description is small, and a restore must stay possible inside the space reserve.
        paths, needed = (
            ((), 0) if snapshot.top_images else ((store.path(backup),), self.bytes_used(backup))
        )
        try:
            with claim_directory(store.claims_directory, *paths, needed=needed) as claim:
                run_restic(self.name, "restore", snapshot.id, *options, check=claim.check)
        except ResticFailed as error:
            is_listed = any(x.made == backup.made for x in self.listing(backup.vm).items)
            if error.is_transient or not is_listed:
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

    def verify_new_backup(self, backup: Backup) -> None:
        """Check that a new backup has all its images, and verify it if its predecessor is damaged.

        restic reuses damaged data in the repository instead of uploading it again. Inside
        `shared_listing`, the check of the images is left to that method's caller.

        Raises:
            DamagedBackup: The new backup is damaged.
        """
        if self.shares_listing and not self._follows_damage(backup):
            return
        self.listing(backup.vm)
        self._assert_undamaged(backup)
        if self._follows_damage(backup):
            self._read_back_own_data(backup)

    def confirm_new_backup(self, backup: Backup) -> None:
        """Check a backup that was added in `shared_listing`, after the end of that block.

        While the repository has any damage, the data that the backup has added is read back. restic
        shares data between VMs, so a clone can inherit the damage of its source's backups.

        Raises:
            DamagedBackup: The new backup is damaged.
        """
        self._assert_undamaged(backup)
        if self._is_suspect and not self._follows_damage(backup):
            self._read_back_own_data(backup)

    def _follows_damage(self, backup: Backup) -> bool:
        """Return whether the predecessor of a new backup is damaged."""
        before = [x for x in self.cached_items(backup.vm) if x.made != backup.made]
        return any(map(self._is_damaged, before[-1:]))

    def _read_back_own_data(self, backup: Backup) -> None:
        """Raise DamagedBackup if a new backup's description or own images are unreadable."""
        bases = {x.ref.key: "" for x in self._layers(backup) if x.ref.made != backup.made}
        if found := self._verify(backup, reasons=bases):
            raise DamagedBackup(backup.name, found, f"{self.name} is damaged. {REPAIR_ADVICE}")

    def _assert_undamaged(self, backup: Backup) -> None:
        """Raise DamagedBackup if the last listing shows a missing or damaged image of a new backup."""
        if found := group_damage((backup.made, damage) for damage in self._damage_of(backup)):
            raise DamagedBackup(backup.name, found, "Run the backup again")

    def backups(self, vm: str = "*") -> list[Backup]:
        """Return the readable backups of all VMs, or of one, with each VM's oldest first."""
        return self.listing(vm).backups

    def bytes_used(self, backup: Backup) -> int:
        """Return the size of a backup's own images in bytes, before restic's deduplication.

        The size comes from the cached listing. It is 0 if the backup is no longer listed.
        """
        snapshot = self._snapshots.get((backup.vm, backup.made))
        return numeric_tag(snapshot.tag_values, "stored", 1 << 63) if snapshot else 0

    def find_bases(self, last: Item, disks: Sequence[Disk]) -> tuple[dict[str, Base], list[Damage]]:
        """Return the latest image of each of `disks` by UUID, and the damage that affects them.

        `last` is the VM's last backup in the last listing. A damaged backup provides no images,
        and neither does one for which the run's check has not found all objects.
        """
        if damage := [x for x in self.damage(last.vm) if last.made in x.affected]:
            return {}, damage
        ids = {layer.id for layer in self._layers(last)}
        if not (self._objects.is_complete and ids.isdisjoint(self._objects.damaged)):
            return {}, []
        chains = self.chains(last)
        known = ((disk, chains[disk.vdi]) for disk in disks if disk.vdi in chains)
        return {x.vdi: Base(chain[0].ref, can_extend(chain, x)) for x, chain in known}, []

    def add_image(
        self,
        backup: Backup,
        disk: Disk,
        *,
        send: Callable[[Sink], None],
        previous: ImageRef | None,
        is_incremental: bool,
    ) -> ImageRef:
        """Upload the qcow2 export that `send` writes, and return the reference to the new image.

        `previous` is the disk's latest image, which becomes the base if `is_incremental`. `send` is
        called again if a prune has locked the repository.
        """
        base = previous if is_incremental else None
        values = {IMAGE: backup.vm, "made": backup.made, "sequence": str(backup.sequence)}
        values |= _writer_tags(backup) | ({"base": base.encode()} if base else {})

        def attempt() -> ImageRef:
            key = secrets.token_hex(16)
            options = snapshot_options(encode_tags(values | {KEY: key}))
            upload = upload_image(
                self.name,
                (*options, "--stdin-filename", image_file(backup.made, key)),
                send=send,
                backing=base.file if base else "",
                staging=self.directory,
                disk_size=disk.size,
            )
            left = base.increments_left - 1 if base else increments_after_full(disk, previous)
            return ImageRef(
                made=backup.made,
                key=key,
                length=upload.length,
                checksum=upload.checksum,
                size=upload.size,
                vdi_size=disk.size,
                snapshot=disk.snapshot,
                increments_left=left,
            )

        ref = retry_while_locked(self.name, attempt)
        # `upload` needs the chain. The snapshot's ID is unknown until the next listing.
        self._images[ref.key] = Image(
            id="", key=ref.key, vm=backup.vm, made=ref.made, sequence=backup.sequence, base=base
        )
        return ref

    def upload(self, store: Store, backup: Backup, images: Mapping[str, ImageRef]) -> None:
        """Publish `backup` by uploading a staging store that contains only its description.

        `images` has the result of `add_image` for each disk, by the disk's UUID.
        """
        chains = {vdi: resolve_chain(top, self._images) for vdi, top in images.items()}
        (store.directory / README_FILE).write_text(_restore_instructions(backup.vm, chains))
        values = {
            "vm": backup.vm,
            "made": backup.made,
            "sequence": str(backup.sequence),
            "task": backup.task,
            "offset": str(backup.utc_offset_s),
            "format": str(backup.format),
            "name": backup.name,
            "size": str(sum(disk.size for disk in backup.disks)),
            "stored": str(store.bytes_used(backup) + sum(x.length for x in images.values())),
        }
        values |= _writer_tags(backup) | disk_tags(backup)
        values |= {f"{DISK_PREFIX}{vdi}": top.encode() for vdi, top in images.items()}
        tags = encode_tags(values)
        add_snapshot(self.name, store.directory, *snapshot_options(tags))
        self._remember_backup((backup.vm, backup.made), ResticSnapshot("", tags))

    def with_local_backup(
        self, backup: Backup, use: Callable[[Store, Backup], T], *, force: bool = False
    ) -> T:
        """Open a backup as a staging store, call `use` with both, and return its result.

        The store's `checked_disk` reads the images from the repository. Damage and boot test
        results that `use` records are saved in the repository. With `force`, a backup with checksums
        is used even if restic could download only a part of its store. Prunes on this machine are
        postponed meanwhile.

        Raises:
            TargetBusy: A prune on this machine has not finished in time.
            DamagedBackup: The download has found damage, which is recorded in the repository.
            BackupError: The download failed, or does not contain a readable description of this
                backup.
        """
        snapshot = self._snapshots[backup.vm, backup.made]
        chains = self.chains(backup)
        with wait_for_lock(self._local.snapshots_lock), self.staging_store() as staged:
            record = partial(
                self._report_image, index_files(self.name) if chains else set(), backup
            )
            store = _RemoteStore(staged.directory, self.name, chains, record)
            if found := self._fetch(backup, store):
                self._record_damage(backup, found)
                if not (force and any(x.has_checksums for x in store.backups(backup.vm))):
                    raise DamagedBackup(
                        backup.name, found, "Choose another backup with --restore-point"
                    )
            fetched = store.listing(backup.vm).items
            if [item.made for item in fetched] != [snapshot.tag_values["made"]]:
                raise BackupError(
                    f"the restic snapshot {snapshot.id[:8]} in {self.name} does not contain the "
                    "expected backup"
                )
            description = fetched[0].require_description(force=force)
            try:
                return use(store, description)
            finally:
                if not chains and description.has_checksums and (found := store.damage(backup.vm)):
                    self._record_damage(backup, found)
                for current in store.backups(backup.vm):
                    if current != description:
                        self._record_boot_test(store, structs.replace(current, made=backup.made))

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
        tags = encode_tags({BOOT_TESTED: backup.vm, "made": backup.made} | values)
        add_snapshot(self.name, store.directory, *snapshot_options(tags), excluded=("*.qcow2",))

    def remove(
        self,
        backups: Sequence[Backup | Item],
        owner: Owner | None = None,
        *,
        safe_vms: Collection[str] = (),
    ) -> None:
        """Delete backups, and run restic's garbage collection to free the data that they used.

        The leftovers of killed processes in the staging directory are deleted too. The images that no
        remaining backup needs are deleted, including those of interrupted backups. If `backups` is
        empty and the last listing has no such image, the repository is not contacted. A remaining
        backup of each VM may first be downloaded, to verify that it is intact. Stale restic locks are
        removed before the deletion. During a `check`, the data is left for a later call to free.
        With `owner`, the backups and images of other owners are neither deleted nor relied on.
        `safe_vms` keep a verified backup in another repository, and need none here.

        Raises:
            TargetBusy: Another process has locked the repository, or reads it on this machine.
            IncompletePrune: The repository is damaged, or some backups are pinned, still needed or
                being scrubbed. The other backups were deleted.
        """
        self._local.initialize()
        self._clean_up_staging()
        if not backups and not self._unused_images(self._deletable_images(owner)):
            return
        names = {(backup.vm, backup.made) for backup in backups}
        problems = self._verify_survivors({x for x in names if x[0] not in safe_vms}, owner)
        with self._prune_lock():
            # A backup may have been pinned or taken over since the caller chose it.
            listed = self.listing(waits=False).owned_by(owner).items
            for busy in filter(self._local.is_being_scrubbed, sorted({x for x, _ in names})):
                text = f"backups of {busy} in {self.name} are being scrubbed: delete them later"
                problems.append(Problem(text=text, vm=busy, is_postponed=True))
            skipped = {problem.vm for problem in problems}
            items = [x for x in listed if (x.vm, x.made) in names and x.vm not in skipped]
            self._delete([(item.vm, item.made) for item in items if not item.is_pinned], owner)
        advice = "is pinned: run `vmpool backup unpin` first"
        problems += [Problem(text=f"{x.made} {advice}", vm=x.vm) for x in items if x.is_pinned]
        if problems:
            raise IncompletePrune(problems)

    def _clean_up_staging(self) -> None:
        with suppress(TargetBusy):
            self._staging.remove(())

    def _prune_lock(self) -> AbstractContextManager[object]:
        return self._local.snapshots_lock(fcntl.LOCK_EX)

    def stop_helper_vms(self) -> None:
        """Stop the store's helper VMs on this machine."""
        self._staging.stop_helper_vms()

    def _delete(self, backups: Sequence[tuple[str, str]], owner: Owner | None) -> None:
        """Delete the backups with these VM UUIDs and names, then the unused images and data."""
        deletable = self._deletable_images(owner)
        if not backups and not self._unused_images(deletable):
            return
        remove_stale_locks(self.name)
        self.fix_aliases({vm for vm, _ in backups})
        self._forget([self._snapshots[key].id for key in backups], backups)
        self.listing(waits=False)
        images = self._unused_images(deletable)
        self._forget([image.id for image in images], [(image.vm, image.key) for image in images])
        if not self._local.is_being_scrubbed(_ALL_VMS):
            run_restic(self.name, "prune", "--cleanup-cache", waits=False)

    def fix_aliases(self, vms: set[str]) -> None:
        """Record the aliases of these VMs' backups, which a deletion could otherwise change."""
        for (vm, made), snapshot in self._snapshots.items():
            is_alias = vm in vms and made != snapshot.tag_values["made"]
            if is_alias and not self._last_annotation(ALIAS, vm, made):
                self._add_annotation(ALIAS, Item(vm=vm, made=made), snapshot=snapshot.id)
                self.listing(waits=False)  # Deleting the annotation needs its ID.

    def _forget(self, snapshots: list[str], subjects: Sequence[tuple[str, str]]) -> None:
        """Delete restic snapshots by ID, and the annotations of `subjects`."""
        ids = [*snapshots, *(x.id for key in subjects for x in self._annotations.get(key, ()))]
        for start in range(0, len(ids), FORGOTTEN_AT_ONCE_MAX):
            batch = ids[start : start + FORGOTTEN_AT_ONCE_MAX]
            run_restic(self.name, "forget", *batch, waits=False)

    def _image_users(self) -> Iterator[ImageUser]:
        for snapshot in self._snapshots.values():
            tops, tags = snapshot.top_images, snapshot.tag_values
            yield ImageUser(
                vm=tags["vm"],
                sequence=numeric_tag(tags, "sequence"),
                tops=None if tops is None else (*tops.values(),),
                writer=decode_owner(tags),
            )

    def _deletable_images(self, owner: Owner | None) -> set[str]:
        """Return the keys of the last listing's images that `owner` may delete once they are unused.

        The images of running backups and of other owners are excluded. An image of version 0.2.0
        names no pool, and counts as the owner's if the owner has a backup of its VM.
        """
        unfinished = unfinished_images(self._images, self._image_users())
        unfinished -= abandoned_images(self._local.directory, unfinished, datetime.now(UTC))
        keys = self._images.keys() - unfinished
        if owner is None:
            return keys
        backup_owners = ((vm, self._owner_of(x)) for (vm, _), x in self._snapshots.items())
        own_vms = {vm for vm, other in backup_owners if other and not owner.conflicts_with(other)}

        def is_own(image: Image) -> bool:
            other = current_owner(image.writer, image.generation, self.takeover)
            return not owner.conflicts_with(other) if other else image.vm in own_vms

        return {key for key in keys if is_own(self._images[key])}

    def _unused_images(self, deletable: set[str]) -> list[Image]:
        """Return the images that may be deleted. An unreadable snapshot may need any image."""
        if self.strays:
            return []
        return unused_images(self._images, self._image_users(), deletable=deletable)

    def _verify_survivors(
        self, to_delete: set[tuple[str, str]], owner: Owner | None
    ) -> list[Problem]:
        """Check that deleting `to_delete` leaves an intact backup of each VM that retains any.

        A backup is read back only if no verified one remains, or if restic's structural check
        fails. In the second case, the VMs that exceed READ_BACK_BYTES_MAX lose no backup.

        Args:
            to_delete: The backups to delete, as (VM UUID, backup name).
            owner: The owner whose backups count, or None for all backups.

        """
        if not to_delete:
            return []
        survivors = {}
        for vm, items in self.listing(waits=False).owned_by(owner).by_vm().items():
            remaining = [x for x in items if (vm, x.made) not in to_delete]
            if remaining and any(x not in remaining and not self._is_damaged(x) for x in items):
                survivors[vm] = remaining
        return self.verify_remaining(survivors)

    def verify_remaining(self, survivors: Mapping[str, Sequence[Item]]) -> list[Problem]:
        """Check that one of each VM's listed items is intact. `survivors` has them by VM.

        Returns:
            A problem for each VM that may have no intact backup, and one for a failed check.
        """
        check_error = self._run_check() if survivors else ""
        problems = (
            [Problem(text=f"{check_error}. Run `vmpool backup scrub`")] if check_error else []
        )
        sizes = {vm: self.read_back_bytes(x) for vm, x in survivors.items() if check_error}
        unread = over_read_back_limit(sizes)
        for vm, remaining in survivors.items():
            try:
                if vm in unread:
                    raise BackupError("the repository must be repaired first")
                if check_error or not self.last_verified(remaining):
                    self._read_back_newest(remaining)
            except (OSError, OperationError) as error:
                text = f"no backup of {vm_name_of(remaining) or vm} in {self.name} was deleted"
                problems.append(Problem(text=f"{text}: {error}", vm=vm))
        return problems

    def read_back_bytes(self, items: Sequence[Item]) -> int:
        """Return the size of the download that verifies one of a VM's items."""
        for backup in self.undamaged(items)[-1:]:
            return sum(x.ref.length for x in self._layers(backup)) or self.bytes_used(backup)
        return 0

    def undamaged(self, items: Sequence[Backup | Item]) -> list[Backup]:
        """Return the descriptions of the items that are readable and have no recorded damage."""
        backups = (x.backup if isinstance(x, Item) else x for x in items)
        return [x for x in backups if x and not self._is_damaged(x)]

    def _read_back_newest(self, items: Sequence[Item]) -> None:
        """Download and verify the newest of one VM's items that has no recorded damage.

        The result is recorded in the repository.

        Raises:
            BackupError: There is no such backup, it is damaged, or it cannot be downloaded.
        """
        candidates = self.undamaged(items)
        if not candidates or (candidates[-1].vm, candidates[-1].made) not in self._snapshots:
            raise BackupError("no intact backup would remain. Make a new backup first")
        if found := self._verify(candidates[-1]):
            raise BackupError(f"{describe_damage(found)}. Run `vmpool backup scrub`")
        self._record_verified(candidates[-1])

    @contextmanager
    def staging_store(self) -> Iterator[Store]:
        """Yield an empty temporary store on this machine, and delete it afterwards."""
        self._staging.initialize()
        with self._staging.read_lock(), self._staging.scratch_directory() as directory:
            store = Store(directory)
            store.initialize(self.identity)
            yield store


def over_read_back_limit(sizes: Mapping[str, int]) -> set[str]:
    """Return the VMs to omit, so that the sizes of the others stay within READ_BACK_BYTES_MAX."""
    omitted, left = set(), READ_BACK_BYTES_MAX
    for vm, size in sizes.items():
        if size > left:
            omitted.add(vm)
        else:
            left -= size
    return omitted


def _writer_tags(backup: Backup) -> dict[str, str]:
    return encode_owner(backup.writer) | {"generation": str(backup.generation)}


def _image_damage(ref: ImageRef, reason: str) -> Damage:
    return Damage(backup=ref.made, file=ref.file, reason=reason[:REASON_CHARACTERS_MAX])


def _restore_instructions(vm: str, chains: Mapping[str, list[Layer]]) -> str:
    """Return the README of a backup, given the images of each disk by the disk's UUID."""
    # An annotation of an image has the same key, but lacks the tag IMAGE.
    download, commands = f"restic restore latest --target . --tag {IMAGE}={vm}", []
    for vdi, chain in chains.items():
        commands += [f"{download},{KEY}={x.ref.key}" for x in chain]
        commands.append(f"qemu-img convert -O raw {chain[0].ref.file} {vdi}.raw")
    return README + "".join(f"    {command}\n" for command in commands)
