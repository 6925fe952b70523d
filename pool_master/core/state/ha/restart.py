"""The record of a restart that high availability has scheduled for a VM."""

from datetime import datetime
from typing import Final

from msgspec import Struct

from pool_master.core.schema.restart_causes import HELD_BACK, RestartCause, describe_restart
from shared.protocol.codec import EPOCH
from shared.xenapi.refs import NULL_HOST, NULL_TASK, HostRef, TaskRef, VmRef

_GUEST_CAUSES: Final = (RestartCause.CRASH, RestartCause.CRASH_LOOP, RestartCause.RATE_LIMITED)


class Restart(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A scheduled restart, with the state that a new leader needs to continue it.

    Attributes:
        failed_host_name: the name of the host whose failure is the cause, if there is one.
        obstacle: the XenAPI error code that has kept every host from starting the VM, or "".
        due_at: when the restart was scheduled.
        host: the host that is reserved for the restart of a protected VM.
        attempts: the number of attempts.
        tried: the hosts on which a start has been attempted.
        tried_at: when the last attempt began, under `task`.
        is_abandoned: the attempts are exhausted. The record is retained so that the restart is not
            scheduled again automatically.
        is_unconditional: the VM starts regardless of its restart priority, because the pool itself
            stopped the guest or the VM's schedule requires the start.
        waits_until: if set, the time after which the restart ignores the start order and `needs`.
        is_locked: the last finished attempt was postponed because `locked_image` was locked.
        locked_since: the time of the first such attempt.
    """

    vm: VmRef
    cause: RestartCause
    failed_host_name: str = ""
    obstacle: str = ""
    due_at: datetime = EPOCH
    not_before: datetime = EPOCH
    host: HostRef = NULL_HOST
    attempts: int = 0
    tried: tuple[HostRef, ...] = ()
    tried_at: datetime = EPOCH
    task: TaskRef = NULL_TASK
    is_abandoned: bool = False
    is_unconditional: bool = False
    waits_until: datetime = EPOCH
    is_locked: bool = False
    locked_image: str = ""
    locked_since: datetime = EPOCH

    @property
    def reason(self) -> str:
        """The cause and the obstacle, for display."""
        return describe_restart(self.cause, self.failed_host_name, self.obstacle)

    @property
    def is_by_guest(self) -> bool:
        """Whether the guest itself caused the restart, by crashing or by stopping repeatedly."""
        return self.cause in _GUEST_CAUSES

    @property
    def is_held_back(self) -> bool:
        """Whether the obstacle is the memory reserve for protected VMs."""
        return self.obstacle == HELD_BACK

    @property
    def lock_wait(self) -> str:
        """A phrase that names the lock for which the restart waits; empty if there is none."""
        text = f"waiting for the storage to release the lock on {self.locked_image or 'its disk'}"
        return text if self.is_locked else ""
