"""The settings and state of VM replication, to another host or to another pool."""

from datetime import datetime

from msgspec import Struct, field

from shared.protocol.codec import EPOCH
from shared.xenapi.refs import NULL_TASK, NULL_VM, SrRef, TaskRef, VdiRef, VmRef, is_null


class Replication(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The replication of a VM to another host, with the state that a new leader needs to continue.

    After a failover, the direction reverses. `replica` is then the failed host's snapshot from the
    time of the last replica, and `snapshot_time` is EPOCH, because it does not reflect the VM's
    current disks.

    Attributes:
        sr: the SR that receives the replicas.
        every_s: the interval between the starts of two replicas; 0 for a single replica.
        loss_s_max: the RPO for automatic failover: how much older than the loss of the host the
            replica may be; 0 for no limit.
        ordered_at: when the replication was configured.
        replica: the last complete replica.
        base: the snapshot that has the same content as `replica`.
        equal: maps each disk of `base` to the matching disk of `replica`.
        snapshot_time: the point in time that `replica` represents.
        size: the space that `replica` takes (bytes).
        snapshot: the snapshot that is being copied, or null.
        started_at: when that copy began.
        disks: the number of disks to copy.
        copies: maps the disks of `snapshot` to their copies.
        task: the operation of the current step.
        unused: the snapshots and disks that must be deleted.
        error: why the last step failed.
        attempts: the number of failed attempts. The next one waits until `not_before`.
        is_overdue: the last replica is too old to count in the failover plan.
        is_ending: the replication was stopped. Only `replica` is retained, if it is set.
        is_anywhere: the pool chose `sr`, and chooses another when necessary.
        ahead: clones of the last replica's disks, from which the next replica is built.
    """

    sr: SrRef
    every_s: int = 0
    loss_s_max: int = 0
    ordered_at: datetime = EPOCH
    replica: VmRef = NULL_VM
    base: VmRef = NULL_VM
    equal: dict[VdiRef, VdiRef] = field(default_factory=dict)
    snapshot_time: datetime = EPOCH
    size: int = 0
    snapshot: VmRef = NULL_VM
    started_at: datetime = EPOCH
    disks: int = 0
    copies: dict[VdiRef, VdiRef] = field(default_factory=dict)
    task: TaskRef = NULL_TASK
    unused: tuple[str, ...] = ()
    error: str = ""
    attempts: int = 0
    not_before: datetime = EPOCH
    is_overdue: bool = False
    is_ending: bool = False
    is_anywhere: bool = False
    ahead: dict[VdiRef, VdiRef] = field(default_factory=dict)

    @property
    def is_copying(self) -> bool:
        """Whether a replica is being created."""
        return self.snapshot != NULL_VM

    @property
    def error_code(self) -> str:
        """The first word of `error`, which is the XenAPI error code if a step has raised one."""
        return self.error.partition(" ")[0]

    @property
    def leftover_refs(self) -> tuple[str, ...]:
        """The snapshots and disks of the incomplete replica, and those already awaiting deletion."""
        refs = (*self.unused, self.snapshot, *self.copies.values(), *self.ahead.values())
        return tuple(ref for ref in dict.fromkeys(refs) if not is_null(ref))

    def with_target_sr(self, sr: SrRef) -> "Replication":
        """Return the replication redirected to another SR, which immediately gets a full copy.

        The last replica is retained until the new one is complete.
        """
        return Replication(
            sr=sr,
            every_s=self.every_s,
            loss_s_max=self.loss_s_max,
            ordered_at=self.ordered_at,
            replica=self.replica,
            base=self.base,
            snapshot_time=self.snapshot_time,
            size=self.size,
            unused=self.leftover_refs,
            task=self.task,
            is_overdue=self.is_overdue,
            is_anywhere=self.is_anywhere,
        )


class SiteReplication(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The replication of a VM to another pool (the recovery site), run by the leader's machine.

    Fields that `Replication` also has mean the same.

    Attributes:
        pool: the name of the recovery site.
        keep: the retention: the number of latest replicas, then the numbers of days, weeks and
            months whose last replica is retained.
        takes_over: a VM that the other pool has run itself may be turned into a replica. It is
            cleared when a replica is complete.
        progress: the progress of a long-running transfer, as text.
        halted_incarnation: the VM's last incarnation if it was Halted during the last copy;
            otherwise -1.
        handover_until: the other pool waits for a switchover of the VM. By this time it has either
            repeated its request or abandoned it.
        is_running_remotely: the other pool already runs the VM.
    """

    pool: str
    every_s: int = 0
    keep: tuple[int, ...] = (1,)
    takes_over: bool = False
    ordered_at: datetime = EPOCH
    snapshot_time: datetime = EPOCH
    size: int = 0
    error: str = ""
    progress: str = ""
    halted_incarnation: int = -1
    attempts: int = 0
    not_before: datetime = EPOCH
    is_overdue: bool = False
    handover_until: datetime = EPOCH
    is_running_remotely: bool = False


AnyReplication = Replication | SiteReplication


class FailoverRequest(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A pool-operator's request for a failover or test failover of a replica.

    Attributes:
        id: the ID from which the reference of the failover's task is derived.
        action: one of the actions in shared/xenapi/jobs.py.
        restore_point: a prefix of the time of the replica to use; empty for the newest replica.
    """

    id: str
    action: str
    restore_point: str = ""
    requested_at: datetime = EPOCH
