"""Describes the working snapshots of backups and of replication to other pools.

A job requests a working snapshot by calling `VM.snapshot` with a reserved name, which is the only
form that every version of the master accepts. If the caller is trusted, the master copies that name
into `VM.job`, which users cannot write (I36):

    backup for store STORE_UUID [, which is being made] [, which is being deleted]
    for the replica in pool POOL [, which is being made] [, which is being deleted]

This module is the only reader and writer of that text. All other code uses `WorkingSnapshot`.
"""

import re
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final, Self

from shared.limits.names import is_uuid

# Stored format: do not reword.
_BACKUP_PREFIX: Final = "backup for store "
# Stored format: do not reword.
_SITE_PREFIX: Final = "for the replica in pool "
# Stored format: do not reword.
_INCOMPLETE_SUFFIX: Final = ", which is being made"
# Stored format: do not reword.
_DELETING_SUFFIX: Final = ", which is being deleted"
_PATTERN: Final = re.compile(
    rf"({_BACKUP_PREFIX}|{_SITE_PREFIX})([\w.-]+)({_INCOMPLETE_SUFFIX})?({_DELETING_SUFFIX})?"
)


class SnapshotPurpose(StrEnum):
    """The kind of job that uses a working snapshot."""

    BACKUP = "backup"
    SITE_REPLICATION = "site_replication"


@dataclass(frozen=True, slots=True)
class WorkingSnapshot:
    """The owner and the state of a working snapshot.

    Attributes:
        purpose: The kind of job that uses the snapshot.
        target: The UUID of the backup store, or the name of the other pool.
        is_incomplete: A resumable transfer of the snapshot has not finished.
        is_deleting: The pool is deleting the snapshot, so some of its disks may be missing.
    """

    purpose: SnapshotPurpose
    target: str
    is_incomplete: bool = False
    is_deleting: bool = False

    @classmethod
    def decode(cls, text: str) -> Self | None:
        """Read the stored form, usually from `VM.job`. Return None for any other text."""
        if (match := _PATTERN.fullmatch(text)) is None:
            return None
        prefix, target, incomplete, deleting = match.groups()
        purpose = (
            SnapshotPurpose.BACKUP if prefix == _BACKUP_PREFIX else SnapshotPurpose.SITE_REPLICATION
        )
        if purpose is SnapshotPurpose.BACKUP and not is_uuid(target):
            return None
        return cls(purpose, target, is_incomplete=bool(incomplete), is_deleting=bool(deleting))

    def encode(self) -> str:
        """Return the stored form, which is both the snapshot's name and its `VM.job`."""
        prefix = _BACKUP_PREFIX if self.purpose is SnapshotPurpose.BACKUP else _SITE_PREFIX
        incomplete = _INCOMPLETE_SUFFIX if self.is_incomplete else ""
        return prefix + self.target + incomplete + (_DELETING_SUFFIX if self.is_deleting else "")

    def as_incomplete(self) -> Self:
        """Return the state of this target's snapshot during a resumable transfer."""
        return replace(self, is_incomplete=True)

    def as_complete(self) -> Self:
        """Return the state after the transfer has finished."""
        return replace(self, is_incomplete=False)

    def as_deleting(self) -> Self:
        """Return the state after the pool has begun to delete the snapshot."""
        return replace(self, is_deleting=True)
