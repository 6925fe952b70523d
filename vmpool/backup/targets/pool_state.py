"""Keeps pool backups in a backup store, encrypted and authenticated with the recovery key.

A pool backup contains the CA's key, but a pool-operator chooses the store and may control it. The
backups are therefore in a restic repository of their own, `pool.state/KEY_ID` below the store,
whose only password is the recovery key. Each backup is one snapshot with one file.

Safety:
- restic encrypts and authenticates all objects with keys that only the password unlocks. Whoever
  writes the store can delete backups, but can neither read, alter nor add one.
- A backup is returned only after restic has verified all of it.
- Plaintext is only in files without a name, which vanish with the process.
- Each snapshot is tagged with its owner (ownership.py), and retention selects by that tag.
"""

import hashlib
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from tempfile import TemporaryFile
from typing import IO, Final

import msgspec

from shared.backup.recovery_key import RecoveryKey
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from vmpool.backup.errors import BackupError, BackupNotFound, TargetBusy
from vmpool.backup.store.directory import Store
from vmpool.backup.targets.restic import (
    PASSWORD_VARIABLES,
    NoRepository,
    ResticFailed,
    open_restic,
    remove_stale_locks,
    retry_while_locked,
    run_restic,
)

# The dot distinguishes it from the directories of VMs and schedules.
DIRECTORY: Final = "pool.state"
FILE_NAME: Final = "pool.tar.gz"
RETENTION: Final = ("--keep-last=3", "--keep-daily=7", "--keep-weekly=4", "--keep-monthly=3")
BACKUPS_LISTED_MAX: Final = 20
CHUNK_BYTES: Final = 1 << 20
# The cache would hide damage from the verification.
_READ_OPTIONS: Final = ("--no-lock", "--no-cache")
_OVERRIDES: Final = (*PASSWORD_VARIABLES, "RESTIC_REPOSITORY_FILE", "RESTIC_KEY_HINT")


class StoredPoolBackup(msgspec.Struct, frozen=True):
    """A snapshot as restic lists it. `hostname` is the master's name, and the tag is the owner."""

    id: str
    time: datetime
    hostname: str = ""
    tags: tuple[str, ...] = ()

    @property
    def made(self) -> str:
        """The time in the format of restore points."""
        return f"{self.time.astimezone(UTC):{RESTORE_POINT_FORMAT}}"


@dataclass(frozen=True, slots=True)
class PoolBackups:
    """The pool backups that `key` protects in the store with the name `store`."""

    store: str
    key: RecoveryKey

    @property
    def repository(self) -> str:
        """The name of the restic repository."""
        return f"{self.store.rstrip('/')}/{DIRECTORY}/{self.key.id}"

    def add(self, archive: IO[bytes], *, owner: str, master: str) -> None:
        """Store the content of a file as a new backup, and verify it by reading it back.

        Raises:
            BackupError: The backup cannot be written or read.
        """
        with self._password():
            try:
                try:
                    run_restic(self.repository, "cat", "config", *_READ_OPTIONS)
                except NoRepository:
                    run_restic(self.repository, "init", "--no-cache")
                upload = partial(self._upload, archive, "--tag", owner, "--host", master)
                stored = _digest(self._read(retry_while_locked(self.repository, upload)))
            except ResticFailed as error:
                raise BackupError(
                    f"{error}. If {self.repository} is damaged, move it away, and run "
                    "`vmpool pool backup`"
                ) from error
        archive.seek(0)
        if stored != _digest(iter(partial(archive.read, CHUNK_BYTES), b"")):
            raise BackupError(f"the pool backup in {self.repository} differs from the original")

    def prune(self, owner: str) -> None:
        """Delete the expired backups of `owner`, unless another process is using the repository."""
        options = ("--no-cache", "--prune", "--tag", owner, "--group-by=tags", *RETENTION)
        with self._password(), suppress(TargetBusy):
            remove_stale_locks(self.repository)
            run_restic(self.repository, "forget", *options, waits=False)

    def backups(self) -> list[StoredPoolBackup]:
        """Return the backups of all owners, oldest first.

        Raises:
            BackupError: The store has no repository for this key, or it is damaged.
        """
        warnings = list[str]()
        try:
            with self._password():
                # This command fails quickly if the server does not respond.
                run_restic(self.repository, "cat", "config", *_READ_OPTIONS)
                listed = run_restic(
                    self.repository, "snapshots", *_READ_OPTIONS, on_warning=warnings.append
                )
        except NoRepository as error:
            raise BackupNotFound(
                f"{self.store} has no pool backup for this recovery key, or cannot be read. Check "
                f"the key, and try the earlier ones ({error})"
            ) from error
        if any(warnings):
            raise BackupError(
                f"{self.repository} was not read completely: {warnings[0]}. If a file in "
                "`snapshots` is damaged, move it away to use the other backups"
            )
        found = msgspec.json.decode(listed, type=list[StoredPoolBackup] | None)
        return sorted(found or [], key=lambda each: each.time)

    def select(self, time_prefix: str) -> StoredPoolBackup:
        """Return the latest backup whose timestamp starts with `time_prefix`.

        Raises:
            BackupError: There is none, or several pools have such a backup.
        """
        found = self.backups()
        latest = {each.tags: each for each in found if each.made.startswith(time_prefix)}
        if len(latest) > 1:
            raise BackupError(
                f"{self.store} has the pool backups of several pools, for example of a restored "
                f"one. Choose one with --restore-point. Their latest are {_name([*latest.values()])}"
            )
        if not latest:
            raise BackupNotFound(
                f"{self.store} has no such pool backup. It has: {_name(found) or 'none'}"
            )
        return next(iter(latest.values()))

    @contextmanager
    def open(self, backup: StoredPoolBackup) -> Iterator[IO[bytes]]:
        """Yield a file without a name that has the complete and verified content of a backup.

        Raises:
            BackupError: The backup is damaged or altered.
        """
        with TemporaryFile() as archive:
            try:
                with self._password():
                    archive.writelines(self._read(backup.id))
            except ResticFailed as error:
                raise BackupError(
                    f"the pool backup {backup.made} is damaged or was altered ({error}). Choose "
                    f"another with --restore-point: {_name(self.backups())}"
                ) from error
            archive.seek(0)
            yield archive

    def _upload(self, archive: IO[bytes], *options: str) -> str:
        """Create a snapshot of the file, and return its ID.

        restic reads the file itself. With a pipe, it would store a truncated backup if this process
        were killed.
        """
        archive.flush()
        os.lseek(archive.fileno(), 0, os.SEEK_SET)
        options += ("--no-cache", "--stdin", "--stdin-filename", FILE_NAME)
        with open_restic(self.repository, "backup", *options, source=archive) as restic:
            summary = restic.read_output().splitlines()[-1]
        return str(msgspec.json.decode(summary)["snapshot_id"])

    def _read(self, snapshot: str) -> Iterator[bytes]:
        """Yield the content of a backup, which is authentic only if no exception follows."""
        with open_restic(self.repository, "dump", *_READ_OPTIONS, snapshot, FILE_NAME) as restic:
            yield from iter(partial(restic.read, CHUNK_BYTES), b"")
            restic.finish()

    @contextmanager
    def _password(self) -> Iterator[None]:
        """Make restic use the recovery key during the block, instead of any other password."""
        saved = {name: os.environ.pop(name) for name in _OVERRIDES if name in os.environ}
        os.environ[PASSWORD_VARIABLES[0]] = self.key.secret
        try:
            yield
        finally:
            del os.environ[PASSWORD_VARIABLES[0]]
            os.environ.update(saved)


def has_pool_backups(store: Store, key_id: str) -> bool:
    """Return whether a directory has any pool backup for the recovery key with this ID."""
    return any((store.directory / DIRECTORY / key_id).glob("snapshots/*"))


def _digest(chunks: Iterable[bytes]) -> bytes:
    digest = hashlib.sha256()
    for chunk in chunks:
        digest.update(chunk)
    return digest.digest()


def _name(backups: list[StoredPoolBackup]) -> str:
    return ", ".join(f"{x.made} (by {x.hostname})" for x in backups[-BACKUPS_LISTED_MAX:])
