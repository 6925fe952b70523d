"""The record of a restart that high availability has scheduled for a VM."""

from datetime import datetime
from enum import StrEnum
from typing import Final

from msgspec import Struct

from shared.protocol.codec import EPOCH
from shared.settings.definitions import START_AT
from shared.xenapi.errors import HaOperationWouldBreakFailoverPlan
from shared.xenapi.refs import NULL_HOST, NULL_TASK, HostRef, TaskRef, VmRef


class RestartCause(StrEnum):
    """Why the pool starts a VM without a user's request. `describe_restart` has the texts."""

    HOST_DEAD = "host_dead"
    HOST_POWER_FENCED = "host_power_fenced"
    HOST_SELF_FENCED = "host_self_fenced"
    HOST_WAS_DOWN = "host_was_down"
    STOPPED = "stopped"
    CRASH = "crash"
    CRASH_LOOP = "crash_loop"
    RATE_LIMITED = "rate_limited"
    SCHEDULE = "schedule"


# The obstacle of a restart that admission control holds back, and its text.
HELD_BACK: Final = HaOperationWouldBreakFailoverPlan.code
HELD_BACK_TEXT: Final = "the free memory is reserved for protected VMs, in case another host fails"
_GUEST_CAUSES: Final = (RestartCause.CRASH, RestartCause.CRASH_LOOP, RestartCause.RATE_LIMITED)
_CAUSE_TEXTS: Final = {
    RestartCause.HOST_DEAD: "{host} was declared dead",
    RestartCause.HOST_POWER_FENCED: "the pool has cut the power of {host}",
    RestartCause.HOST_SELF_FENCED: "its host self-fenced",
    RestartCause.HOST_WAS_DOWN: "its host was down",
    RestartCause.STOPPED: "it stopped unexpectedly",
    RestartCause.CRASH: "it crashed",
    RestartCause.CRASH_LOOP: "it crashed soon after its boot, so its restarts are delayed",
    RestartCause.RATE_LIMITED: "its guest stops so often that its restarts are rate-limited",
    RestartCause.SCHEDULE: f"its {START_AT.key} time has come",
}


def describe_restart(cause: RestartCause, failed_host_name: str, obstacle: str) -> str:
    """Return the reason for a restart as text. The arguments are the fields of `Restart`."""
    text = _CAUSE_TEXTS[cause].format(host=failed_host_name or "its host")
    if not obstacle:
        return text
    return (
        f"{text}; no host can start it yet: {HELD_BACK_TEXT if obstacle == HELD_BACK else obstacle}"
    )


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
