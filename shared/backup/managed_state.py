"""The state that the pool keeps for backups and site replication (I36).

The master stores these values in fields of VMs, disks and networks that no setter can write, and
the jobs read them from the API. XenAPI has no nested records, so each value is sent as a map of
strings, which is empty for an object without that state.

`VM.get_resume_points` keeps the frequent changes of resume points out of the VM's record.

See docs/design/backups.md#the-engine.
"""

from collections.abc import Mapping
from datetime import datetime
from enum import StrEnum

import msgspec
from msgspec import Struct

from shared.protocol.codec import EPOCH
from shared.xenapi.enums import JobPurpose, SnapshotPurpose, SnapshotState
from shared.xenapi.refs import derive


class OwningJob(Struct, frozen=True, gc=False):
    """The job that has created a VM, disk or network, and whose cleanup deletes it.

    Attributes:
        purpose: The kind of job.
        id: The UUID of the backup store, replica or host under test, of the disk that is
            converted, or of the job's task.
    """

    purpose: JobPurpose
    id: str


def recovery_job(vm: str) -> OwningJob:
    """Return the job of `restore --all` that owns the incomplete objects of the VM with this UUID."""
    return OwningJob(JobPurpose.RESTORE, derive(vm, "recovery"))


def is_staging(job: OwningJob | None) -> bool:
    """Return whether an object with this `job` holds the data of a restore in place."""
    return job is not None and job.purpose is JobPurpose.STAGING


class StagedRestore(Struct, frozen=True, kw_only=True, gc=False):
    """The restore in place whose data a staging VM holds. Lists are comma-separated.

    Attributes:
        VM: The reference of the VM that is restored.
        devices: The requested device numbers; empty for all disks, with the firmware's state.
        disks: The references of the staged disks.
        replaces: The VM's disk for each of them, or a null reference if the VM no longer has it.
        expires: The time at which the pool deletes the staging VM.
    """

    VM: str
    restore_point: str
    devices: str
    disks: str
    replaces: str
    expires: datetime


class RestoreEntry(StrEnum):
    """The kinds of entry in the preview of a restore in place."""

    REPLACED = "replaced"
    ADDED = "added"
    SKIPPED = "skipped"
    FIRMWARE = "firmware"
    WRITES = "writes"


class WorkingSnapshot(Struct, frozen=True, gc=False):
    """The owner and the state of a snapshot from which a backup or a replica is copied.

    Attributes:
        purpose: The kind of job that uses the snapshot.
        target: The UUID of the backup store, or the name of the other pool.
    """

    purpose: SnapshotPurpose
    target: str
    state: SnapshotState = SnapshotState.COMPLETE

    def in_state(self, state: SnapshotState) -> WorkingSnapshot:
        """Return the value for a snapshot of the same target in another state."""
        return WorkingSnapshot(self.purpose, self.target, state)


class HeldReplica(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The recovery site's state for a replica of another pool's VM, or for one of its snapshots.

    Each complete replica is such a snapshot.

    Attributes:
        source: The pool that runs the VM.
        copied: The UUID of the source snapshot that was copied last. A snapshot that was taken in
            this pool before a hand-over has its own UUID here.
        snapshot_time: The time of that snapshot, by this pool's clock (UTC, whole seconds).
        number: Orders the replicas of a VM, because the clocks of the pools differ.
        kept_until: A complete replica is not deleted before this time.
    """

    source: str = ""
    copied: str = ""
    snapshot_time: datetime = EPOCH
    number: int = 0
    kept_until: datetime = EPOCH


def encode_state(state: Struct | None) -> dict[str, str]:
    """Return a value as the map of strings that the API sends; an empty map for None."""
    return {} if state is None else {k: str(x) for k, x in msgspec.to_builtins(state).items()}


def decode_state[State: Struct](fields: Mapping[str, str], state_type: type[State]) -> State | None:
    """Return the value that the API has sent as a map of strings; None for an empty map.

    Raises:
        msgspec.ValidationError: A member is missing or invalid.
    """
    return msgspec.convert(fields, state_type, strict=False) if fields else None
