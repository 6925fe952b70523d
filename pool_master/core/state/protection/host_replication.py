"""The states of a VM's replication to another host, and all transitions between them.

A `Replication` is in one of four states, and each state has only the data that is valid in it. A
transition is a method of the states that permit it. The decisions in protection/host_replication
choose the transition, and an event stores its result, so that a new leader can continue. The state
table is in docs/design/backups.md#replicas-on-another-host.

No transition forgets a snapshot or disk of an incomplete replica: such objects move to `unused`.
The exception is `rewound`.
No transition adds the last replica to `unused`, unless a newer one is complete or a user asks for
it (I25, I27).
"""

from datetime import datetime
from typing import Any, Self

from msgspec import Struct, field

from pool_master.core.state.with_changes import with_changes
from shared.protocol.codec import EPOCH
from shared.xenapi.errors import SrHasNoPbds, XenApiError
from shared.xenapi.refs import NULL_TASK, NULL_VM, SrRef, TaskRef, VdiRef, VmRef, is_null


class StepFailure(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The reason why the last step of a replication failed.

    Attributes:
        code: the XenAPI error code.
        text: the description for users.
        attempts: the number of failures that count for the backoff.
    """

    code: str
    text: str
    attempts: int = 0


class _Steps(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag_field="state"):
    """The data of all states, with which the controller runs one step at a time.

    Attributes:
        sr: the SR that receives the replicas.
        task: the operation of the current step.
        unused: the snapshots and disks that must be deleted.
        not_before: no step starts before this time.
    """

    sr: SrRef
    task: TaskRef = NULL_TASK
    unused: tuple[str, ...] = ()
    failure: StepFailure | None = None
    not_before: datetime = EPOCH

    @property
    def error(self) -> str:
        """The description of the last step's failure, or ""."""
        return self.failure.text if self.failure else ""

    @property
    def attempts(self) -> int:
        """The number of failures that count for the backoff."""
        return self.failure.attempts if self.failure else 0

    @property
    def leftover_refs(self) -> tuple[str, ...]:
        """The snapshots and disks of the incomplete replica, and those already awaiting deletion."""
        refs = (*self.unused, *self._incomplete_refs())
        return tuple(ref for ref in dict.fromkeys(refs) if not is_null(ref))

    def _incomplete_refs(self) -> tuple[str, ...]:
        return ()

    def step_started(self, task: TaskRef) -> Self:
        """Wait for the operation `task` before the next step."""
        return with_changes(self, task=task)

    def step_ended(self) -> Self:
        """Stop waiting for the last step's operation."""
        return with_changes(self, task=NULL_TASK)

    def step_failed(self, error: XenApiError, retry_at: datetime) -> Self:
        """Record a failure, and delay the next step until `retry_at`."""
        failure = StepFailure(
            code=error.wire_code, text=" ".join(error.description), attempts=self.attempts + 1
        )
        return with_changes(self, task=NULL_TASK, failure=failure, not_before=retry_at)

    def sr_unreachable(self, text: str) -> Self:
        """Record that no host can access the SR. No backoff applies."""
        failure = StepFailure(code=SrHasNoPbds.code, text=text, attempts=self.attempts)
        return with_changes(self, task=NULL_TASK, failure=failure)

    def recovered(self) -> Self:
        """Clear the failure."""
        return with_changes(self, failure=None)

    def unused_deleted(self, ref: str) -> Self:
        """Remove an object from `unused`."""
        return with_changes(self, unused=tuple(x for x in self.unused if x != ref))


class PendingDeletion(_Steps, frozen=True, kw_only=True, tag="deleting"):
    """The state of a snapshot that the controller deletes. `unused` includes the snapshot itself.

    Attributes:
        retained_until: the end of the snapshot's retention period, or EPOCH if it has none.
    """

    retained_until: datetime = EPOCH

    def with_retention(self, end: datetime) -> Self:
        """Move the end of the retention period."""
        return with_changes(self, retained_until=end)


class _Configured(_Steps, frozen=True, kw_only=True):
    """The data of a VM's states: its settings and its last replica.

    Attributes:
        every_s: the interval between the starts of two replicas; 0 for a single replica.
        loss_s_max: the RPO for automatic failover: how much older than the loss of the host the
            replica may be; 0 for no limit.
        is_anywhere: the pool chose `sr`, and chooses another when necessary.
        replica: the last complete replica. After a failover, it is the failed host's snapshot from
            the time of the last replica.
        snapshot_time: the point in time that `replica` represents. It is EPOCH if `replica` does
            not protect the VM's current disks, as after a failover.
        size: the space that `replica` takes (bytes).
    """

    every_s: int = 0
    loss_s_max: int = 0
    is_anywhere: bool = False
    replica: VmRef = NULL_VM
    snapshot_time: datetime = EPOCH
    size: int = 0

    def _base_refs(self) -> tuple[VmRef, ...]:
        return ()

    def without_replica(self) -> Self:
        """Forget the last replica, so that no later one replaces it.

        After a failover to a retained replica, that snapshot has data that exists nowhere else (I27).
        """
        return with_changes(self, replica=NULL_VM, snapshot_time=EPOCH)

    def stopped(self, *, keeps_replica: bool) -> StoppedReplication:
        """Stop replicating, and delete everything except the last replica if `keeps_replica`."""
        obsolete = self._base_refs() if keeps_replica else (self.replica, *self._base_refs())
        unused = (*self.leftover_refs, *(ref for ref in obsolete if ref != NULL_VM))
        # `task` stays, so that objects created by a running step are deleted only after it has ended.
        if not keeps_replica:
            return StoppedReplication(sr=self.sr, task=self.task, unused=unused)
        return _convert(self, StoppedReplication, unused=unused, failure=None, not_before=EPOCH)


class StoppedReplication(_Configured, frozen=True, kw_only=True, tag="stopped"):
    """A user has stopped the replication. Only `replica` is retained, if it is set."""

    def reconfigured(self, new: IdleReplication) -> IdleReplication:
        """Resume with the SR and settings of `new`. The first replica is a full copy."""
        return _convert(self, IdleReplication, unused=self.leftover_refs, **_settings_of(new))


class _Active(_Configured, frozen=True, kw_only=True):
    """The data of the states in which replicas are created.

    Attributes:
        ordered_at: when the replication was configured.
        started_at: when the latest copy began; EPOCH if the next one is due immediately.
        base: the snapshot that has the same content as `replica`.
        equal: maps each disk of `base` to the matching disk of `replica`.
        ahead: clones of the last replica's disks, from which the next replica is built.
        is_overdue: the last replica is too old to count in the failover plan.
    """

    ordered_at: datetime = EPOCH
    started_at: datetime = EPOCH
    base: VmRef = NULL_VM
    equal: dict[VdiRef, VdiRef] = field(default_factory=dict)
    ahead: dict[VdiRef, VdiRef] = field(default_factory=dict)
    is_overdue: bool = False

    def _incomplete_refs(self) -> tuple[str, ...]:
        return self.new_disks

    def _base_refs(self) -> tuple[VmRef, ...]:
        return (self.base,)

    def marked_overdue(self) -> Self:
        """Exclude the last replica from the failover plan until the next one is complete."""
        return with_changes(self, is_overdue=True)

    def vtpm_changed(self, now: datetime) -> Self:
        """Start the next replica immediately, because the VM has got another TPM or TPM state."""
        return with_changes(self, ordered_at=now)

    def redirected(self, sr: SrRef) -> IdleReplication:
        """Replicate to another SR, which immediately gets a full copy.

        The last replica is retained until the new one is complete.
        """
        return with_changes(self._restarted(), sr=sr, equal={}, failure=None, not_before=EPOCH)

    def rewound(self) -> IdleReplication:
        """Continue with a full copy after a pool restore, because the base may have changed.

        The disks of the incomplete replica are not deleted: the VM may have failed over to them.
        """
        is_copying = isinstance(self, CopyingReplication)
        unused = (*self.unused, *(x for x in self._incomplete_refs() if x not in self.new_disks))
        started_at = EPOCH if is_copying else self.started_at
        changes = {"equal": {}, "ahead": {}, "task": NULL_TASK, "started_at": started_at}
        return _convert(self, IdleReplication, unused=unused, **changes)

    @property
    def new_disks(self) -> tuple[VdiRef, ...]:
        """The disks of the next replica."""
        return tuple(self.ahead.values())

    def _restarted(self) -> IdleReplication:
        return _convert(
            self, IdleReplication, unused=self.leftover_refs, ahead={}, started_at=EPOCH
        )

    def failed_over(self, former_sr: SrRef, now: datetime) -> IdleReplication:
        """Reverse the direction after a failover: replicate to the SR that the VM has left.

        The base is in that SR. It takes the replica's place, so that the next replica replaces it.
        If the VM has failed over to an older replica, the last one remains until a user deletes it,
        because it holds newer data (I27).
        """
        return IdleReplication(
            sr=former_sr,
            replica=self.base,
            task=self.task,
            unused=self.leftover_refs,
            every_s=self.every_s,
            loss_s_max=self.loss_s_max,
            is_anywhere=self.is_anywhere,
            ordered_at=now,
            is_overdue=self.is_overdue,
        )


class IdleReplication(_Active, frozen=True, kw_only=True, tag="idle"):
    """The replication waits until the next replica is due."""

    def reconfigured(self, new: IdleReplication) -> IdleReplication:
        """Take the SR and settings of `new`, and start a replica immediately."""
        current = self if new.sr == self.sr else self.redirected(new.sr)
        return with_changes(current, started_at=EPOCH, **_settings_of(new))

    def precloned(self, disk: VdiRef, clone: VdiRef) -> Self:
        """Record the clone of a disk of the last replica."""
        return with_changes(self, ahead={**self.ahead, disk: clone})

    def copy_started(self, snapshot: VmRef, disks: int, now: datetime) -> CopyingReplication:
        """Start a replica of `snapshot`, which must be taken after `now` (I26)."""
        return _convert(self, CopyingReplication, snapshot=snapshot, disks=disks, started_at=now)

    def swapped(self, former_sr: SrRef, now: datetime) -> IdleReplication:
        """Reverse the direction after the VM has migrated to `sr`.

        The last replica and its base have the same content, so they swap roles.
        """
        return with_changes(
            self.redirected(former_sr),
            replica=self.base,
            base=self.replica,
            equal={copy: disk for disk, copy in self.equal.items()},
            ordered_at=now,
        )

    def displaced(self, sr: SrRef, now: datetime) -> IdleReplication:
        """Replicate to another SR, because the VM has moved to `self.sr` and cannot swap."""
        return with_changes(self.redirected(sr), ordered_at=now, snapshot_time=EPOCH)

    def with_common_base(self, base: VmRef, equal: dict[VdiRef, VdiRef]) -> Self:
        """Record a snapshot with the content of `replica`, so that the next copy is incremental."""
        return with_changes(self, base=base, equal=equal)


class CopyingReplication(_Active, frozen=True, kw_only=True, tag="copying"):
    """A replica is being created. The last replica counts until this one is complete (I25).

    Attributes:
        snapshot: the snapshot that is being copied.
        disks: the number of disks to copy.
        copies: maps the disks of `snapshot` to their copies.
        has_vtpm_copy: the replica's host has stored the local TPM state of `snapshot`.
    """

    snapshot: VmRef
    disks: int
    copies: dict[VdiRef, VdiRef] = field(default_factory=dict)
    has_vtpm_copy: bool = False

    def _incomplete_refs(self) -> tuple[str, ...]:
        return (self.snapshot, *self.new_disks)

    @property
    def new_disks(self) -> tuple[VdiRef, ...]:
        """The disks of the next replica."""
        return (*self.copies.values(), *self.ahead.values())

    def reconfigured(self, new: IdleReplication) -> ActiveReplication:
        """Take the SR and settings of `new`. The copy continues if the SR stays the same."""
        current = self if new.sr == self.sr else self.redirected(new.sr)
        return with_changes(current, **_settings_of(new))

    def disk_added(self, disk: VdiRef, copy: VdiRef) -> Self:
        """Record the destination of a disk, which is a new disk or one of `ahead`."""
        ahead = {key: clone for key, clone in self.ahead.items() if clone != copy}
        return with_changes(self, copies={**self.copies, disk: copy}, ahead=ahead)

    def disk_discarded(self, copy: VdiRef) -> Self:
        """Delete a destination whose import was interrupted."""
        copies = {disk: each for disk, each in self.copies.items() if each != copy}
        return with_changes(self, copies=copies, unused=(*self.unused, copy))

    def vtpm_copied(self) -> Self:
        """Record that the replica's host has stored the snapshot's TPM state."""
        return with_changes(self, has_vtpm_copy=True)

    def copy_abandoned(self) -> IdleReplication:
        """Delete the incomplete replica, and start another one immediately."""
        return self._restarted()

    def copy_completed(self, replica: VmRef, size: int) -> IdleReplication:
        """Make `replica` the last replica, and delete the previous one and its base."""
        previous = (ref for ref in (self.replica, self.base) if ref != NULL_VM)
        return _convert(
            self,
            IdleReplication,
            replica=replica,
            snapshot_time=self.started_at,
            size=size,
            base=self.snapshot,
            equal=self.copies,
            ahead={},
            unused=(*self.unused, *previous, *self.ahead.values()),
            failure=None,
            is_overdue=False,
        )


ActiveReplication = IdleReplication | CopyingReplication
# The states of a VM, as opposed to that of a snapshot.
ConfiguredReplication = IdleReplication | CopyingReplication | StoppedReplication
Replication = IdleReplication | CopyingReplication | StoppedReplication | PendingDeletion


def _convert[StateT: _Steps](old: _Steps, state: type[StateT], **changes: Any) -> StateT:
    """Return a record of another state, with `changes` and the fields that both states have."""
    common = {x: getattr(old, x) for x in state.__struct_fields__ if x in old.__struct_fields__}
    return state(**common | changes)


def _settings_of(new: IdleReplication) -> dict[str, Any]:
    """Return the fields that VM.replicate sets. It also ends the backoff of a failure."""
    names = ("sr", "every_s", "loss_s_max", "is_anywhere", "ordered_at")
    return {name: getattr(new, name) for name in names} | {"failure": None, "not_before": EPOCH}
