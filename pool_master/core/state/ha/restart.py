"""The record of a restart that high availability has scheduled for a VM."""

from datetime import datetime
from typing import Final, NamedTuple, Self

from msgspec import Struct

from shared.protocol.codec import EPOCH
from shared.protocol.guest_limits import CRASH_LOOP, CRASHED, RATE_LIMITED
from shared.xenapi.refs import NULL_HOST, NULL_TASK, HostRef, TaskRef, VmRef

# Stored format: do not reword.
_OBSTACLE_SEPARATOR: Final = "; no host can start it yet: "
# The obstacle of a restart that admission control holds back.
# Stored format: do not reword.
HELD_BACK: Final = "the free memory is reserved for protected VMs, in case another host fails"


class RestartReason(NamedTuple):
    """The parts of `VmRestartScheduled.reason`, which the event log stores as one sentence.

    This class is the only reader of that sentence.

    Attributes:
        cause: why the VM is restarted.
        obstacle: why no host can start the VM yet, or "".
        is_by_guest: the guest itself caused the restart, by crashing or by stopping repeatedly.
        is_held_back: the obstacle is the memory reserve for protected VMs.
    """

    cause: str
    obstacle: str
    is_by_guest: bool
    is_held_back: bool

    @classmethod
    def decode(cls, text: str) -> Self:
        """Read the stored form: a cause, optionally followed by a separator and an obstacle."""
        cause, _, obstacle = text.partition(_OBSTACLE_SEPARATOR)
        return cls(
            cause, obstacle, cause.startswith((RATE_LIMITED, CRASHED)), obstacle == HELD_BACK
        )

    @property
    def is_crash_loop(self) -> bool:
        """Whether `actions_after_crash` restarts a guest that crashed soon after its boot."""
        return self.cause == CRASH_LOOP

    def encode_with(self, obstacle: str) -> str:
        """Return the stored form of this cause with a new obstacle."""
        return self.cause + _OBSTACLE_SEPARATOR + obstacle


class Restart(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A scheduled restart, with the state that a new leader needs to continue it.

    Attributes:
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
    reason: str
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
    def decoded_reason(self) -> RestartReason:
        """The parts of `reason`. Decisions use these, and `reason` is only displayed."""
        return RestartReason.decode(self.reason)

    @property
    def lock_wait(self) -> str:
        """A phrase that names the lock for which the restart waits; empty if there is none."""
        text = f"waiting for the storage to release the lock on {self.locked_image or 'its disk'}"
        return text if self.is_locked else ""
