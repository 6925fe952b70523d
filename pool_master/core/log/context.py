"""The context of a command: its sender, time and ID."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final, TypeVar

from pool_master.core.log.events import Actor
from shared.xenapi.refs import TaskRef, derive, derive_ref

# The rate of the pool's time while it is slightly ahead of the leader's clock. It never runs
# slower.
SLOWED_CLOCK_RATE: Final = 0.95

Item = TypeVar("Item")


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """The inputs of a decision other than the pool's state and the request.

    They are plain values, so that deciding the same command again gives the same result (I18).

    Attributes:
        command_id: the unique ID of the command. References of new objects are derived from it.
        now: the pool's time, which follows the leader's clock (shell/log/pool_clock.py).
        actor: the sender of the command.
        label: the method as it was called, such as `Async.VM.start`. It becomes the task's name.
        is_clock_compared: False until a new leader has compared its clock with the other machines.
    """

    command_id: str
    now: datetime
    actor: Actor
    label: str
    is_clock_compared: bool = True

    @property
    def task(self) -> TaskRef:
        """The reference of this command's task, if it needs one."""
        return TaskRef(derive_ref(self.command_id, "task"))

    @property
    def task_uuid(self) -> str:
        """The UUID of this command's task."""
        return derive(self.command_id, "task")

    @property
    def chance(self) -> float:
        """A pseudo-random number in [0, 1) derived from the command ID, used to spread load."""
        digest = hashlib.sha256(self.command_id.encode()).digest()
        return int.from_bytes(digest[:8], "big") / 2**64

    @property
    def chance_at_this_time(self) -> float:
        """Like `chance`, but for controllers, whose command ID repeats while the log is unchanged."""
        return replace(self, command_id=self.now.isoformat()).chance

    def sample(self, items: Sequence[Item], count: int) -> list[Item]:
        """Return at most `count` of the items, in their order. Each has the same chance over time."""
        first = int(len(items) * self.chance_at_this_time) if len(items) > count else 0
        return [*items[: max(0, min(first, first + count - len(items)))], *items[first:][:count]]
