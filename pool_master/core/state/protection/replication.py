"""The settings and state of VM replication to another pool. See also host_replication.py."""

from datetime import datetime

from msgspec import Struct, field

from pool_master.core.state.protection.host_replication import ActiveReplication
from shared.protocol.codec import EPOCH


class SiteReplication(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The replication of a VM to another pool (the recovery site), run by the leader's machine.

    Fields that `IdleReplication` also has mean the same.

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


AnyReplication = ActiveReplication | SiteReplication


class HeldReplica(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The recovery site's state for a replica of another pool's VM, or for one of its snapshots.

    Each complete replica is such a snapshot.

    Attributes:
        source: the pool that runs the VM.
        copied: the UUID of the source snapshot that was copied last.
        snapshot_time: the time of that snapshot, by this pool's clock.
        number: orders the replicas of a VM.
        kept_until: a complete replica is not deleted before this time.
        holds: the resume point of each disk, by userdevice.
    """

    source: str = ""
    copied: str = ""
    snapshot_time: datetime = EPOCH
    number: int = 0
    kept_until: datetime = EPOCH
    holds: dict[str, str] = field(default_factory=dict)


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
