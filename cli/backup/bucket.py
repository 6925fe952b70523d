"""Backups on S3, or wherever else restic reaches: each is complete in itself, and any machine can go on with them.

A copy of restic's holds one backup, as a folder of `store.py` with nothing else in it. Its tags say of which VM it is, and
when it was made: so one question lists all. Whether it boots is said by a later copy, which has no images.

Rules: restic sends only what its repository lacks, but reads all of a disk. No copy needs another one, so none can be lost
with it. Its tags never change: restic does that only while nobody else has a lock, and that of a machine that has died is
void after half an hour. Here, a backup needs space only while it is being made or read.
"""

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

from cli.backup.copy import NoRepository, add_copy, restic
from cli.backup.description import Backup, Disk, Proof, unproven_of
from cli.backup.store import Busy, FolderWriter, Store
from cli.disks.contents import shown
from cli.engine.run import Mode
from client.errors import Failed
from client.output.render import Terminal
from client.pool_client import PoolClient
from shared.xenapi.vm_keys import MADE

T = TypeVar("T")

# restic calls whoever makes a copy by this name, as any master may.
HOST: Final = "vmpool"
# The tag of a copy that says whether a backup of this VM has booted.
TRIED: Final = "tried"


class _Copy(Struct, frozen=True):
    id: str
    tags: tuple[str, ...] = ()

    @property
    def said(self) -> dict[str, str]:
        """What its tags say."""
        pairs = (tag.partition("=") for tag in self.tags)
        return {key: unquote(value) for key, _, value in pairs}


class Bucket:
    """The backups in a repository of restic; what is read or made of them is below `folder` for that time."""

    def __init__(self, repository: str, folder: Path) -> None:
        self.name = repository
        self.identity = str(uuid.uuid5(uuid.NAMESPACE_URL, repository))
        self._here = Store(folder)
        self._copies: dict[tuple[str, str], _Copy] = {}
        self._trials: dict[tuple[str, str], list[_Copy]] = {}

    def assert_there(self) -> None:
        """Any machine reaches it; make the folder here that it needs meanwhile."""
        self._here.begin()

    def begin(self) -> None:
        """Make the repository, unless there is one.

        Raises:
            Failed: it cannot be reached, or its password is another one.
        """
        is_there = partial(restic, self.name, "cat", "config", "--no-lock")
        try:
            is_there()
        except NoRepository:
            try:
                restic(self.name, "init")
            except Failed:
                # Another process may have made it meanwhile.
                is_there()

    @contextmanager
    def adding(self) -> Iterator[None]:
        """Let this process alone add backups from here during the block."""
        self._here.begin()
        with self._here.adding():
            yield

    def checking(self) -> AbstractContextManager[None]:
        """Let this process alone check backups during the block."""
        self._here.begin()
        return self._here.checking()

    def reading(self) -> AbstractContextManager[None]:
        """What is read is a copy."""
        self._here.begin()
        return self._here.reading()

    def backups(self, vm: str = "*") -> list[Backup]:
        """Return the backups of all VMs, or of one, the oldest first: what `list` shows, but no devices.

        Raises:
            Failed: the repository cannot be read.
        """
        listed = restic(self.name, "snapshots", "--no-lock")
        copies = msgspec.json.decode(listed, type=list[_Copy] | None) or []
        self._copies, self._trials = {}, {}
        for each in copies:
            said = each.said
            if "vm" in said:
                self._copies[said["vm"], said["made"]] = each
            elif TRIED in said:
                self._trials.setdefault((said[TRIED], said["made"]), []).append(each)
        found = [
            _backup_in(copy.said, [trial.said for trial in self._trials.get(key, ())])
            for key, copy in self._copies.items()
        ]
        chosen = [backup for backup in found if vm in {"*", backup.vm}]
        return sorted(chosen, key=lambda backup: (backup.made, backup.name))

    def unproven(self) -> list[Backup]:
        """Return the last backup of each VM unless it has booted; first of those that were never tried, or longest ago."""
        return unproven_of(self.backups())

    def where(self, _backup: Backup) -> str:
        """Return where a backup is, for people."""
        return self.name

    def bytes_used(self, backup: Backup) -> int:
        """Return how much its images hold; equal parts of several are stored once."""
        return int(self._copies[backup.vm, backup.made].said["stored"])

    def writer(self, client: PoolClient, terminal: Terminal) -> "BucketWriter":
        """Return what writes the backup of one VM there."""
        return BucketWriter(client, terminal, self)

    def send(self, store: Store, backup: Backup, terminal: Terminal, *, mbit: int = 0) -> None:
        """Add the only backup of a store, at no more than so many megabits a second; 0: as fast as it goes."""
        said = {
            "vm": backup.vm,
            "made": backup.made,
            "name": backup.name,
            "size": str(sum(disk.size for disk in backup.disks)),
            "stored": str(store.bytes_used(backup)),
        }
        tags, kib = _tags(said), mbit * 1_000_000 // (8 * 1024)
        options = (*_options(tags), f"--limit-upload={kib}")
        with shown(terminal, f"Sending {backup.name} to {self.name}") as on_moved:
            add_copy(self.name, store.folder, *options, on_moved=on_moved)
        self._copies[backup.vm, backup.made] = _Copy("", tags)

    def using(self, backup: Backup, use: Callable[[Store, Backup], T]) -> T:
        """Return what `use` makes of a backup, which is fetched for that; keep what it notes of its proof."""
        copy = self._copies[backup.vm, backup.made]
        with self.staged() as store:
            restic(self.name, "restore", copy.id, "--no-lock", "--target", str(store.folder))
            (whole,) = store.backups(backup.vm)
            try:
                return use(store, whole)
            finally:
                (now,) = store.backups(backup.vm)
                if now != whole:
                    self._note(store, now)

    def _note(self, store: Store, backup: Backup) -> None:
        """Add a copy that says whether the backup has booted."""
        moments = {"booted": backup.proof and backup.proof.at, "failed": backup.failed}
        said = {key: f"{moment:{MADE}}" for key, moment in moments.items() if moment}
        tags = _tags({TRIED: backup.vm, "made": backup.made} | said)
        add_copy(self.name, store.folder, "--exclude", "*.qcow2", *_options(tags))

    def remove(self, backups: Sequence[Backup]) -> None:
        """Delete backups, and the space that only they need; also what processes that were killed have left here.

        Raises:
            Busy: somebody reads or writes there.
        """
        self._here.begin()
        with suppress(Busy):
            self._here.remove(())
        if backups:
            keys = [(backup.vm, backup.made) for backup in backups]
            trials = [trial.id for key in keys for trial in self._trials.get(key, ())]
            copies = [self._copies[key].id for key in keys]
            restic(self.name, "unlock")
            restic(self.name, "forget", "--prune", *copies, *trials, waits=False)

    @contextmanager
    def staged(self) -> Iterator[Store]:
        """Yield an empty store on this machine, which is gone afterwards."""
        with self.reading(), self._here.scratch() as folder:
            store = Store(folder)
            store.begin(self.identity)
            yield store


class BucketWriter(FolderWriter):
    """Writes the backup of one VM to a store on this machine, whole, and sends that."""

    mode = Mode.FULL

    def __init__(self, client: PoolClient, terminal: Terminal, bucket: Bucket) -> None:
        super().__init__(client, bucket.identity, bucket.staged())
        self._terminal, self._bucket = terminal, bucket

    def complete(self) -> Backup:
        """Send that store."""
        backup = super().complete()
        self._bucket.send(self._store, backup, self._terminal, mbit=self.rate_limit.mbit)
        return backup


def _tags(said: dict[str, str]) -> tuple[str, ...]:
    # Commas separate tags.
    return tuple(f"{key}={quote(value, safe=' ')}" for key, value in said.items())


def _options(tags: tuple[str, ...]) -> list[str]:
    return ["--host", HOST, *(word for tag in tags for word in ("--tag", tag))]


def _backup_in(said: dict[str, str], trials: list[dict[str, str]]) -> Backup:
    """Return the backup that a copy's tags describe, with how the last trial to boot it has ended."""
    moments = [
        {
            key: datetime.strptime(trial[key], MADE).replace(tzinfo=UTC)
            for key in ("booted", "failed")
            if key in trial
        }
        for trial in trials
    ]
    last = max(moments, key=lambda each: max(each.values()), default={})
    return Backup(
        vm=said["vm"],
        name=said["name"],
        made=said["made"],
        record={},
        disks=(Disk(vdi="all", name="", size=int(said["size"]), snapshot=""),),
        proof=Proof(at=last["booted"], sign="") if "booted" in last else None,
        failed=last.get("failed"),
    )
