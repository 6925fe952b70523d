"""The context of a command: who sent it, when, and under which id."""

import hashlib
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from pool_master.core.log.events import Actor
from shared.xenapi.refs import TaskRef, derive, derive_ref

# The rate of the pool's time while it is slightly ahead of the leader's clock. It never runs slower.
SLOWED: Final = 0.95


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """A command's context; plain values, so that the same command decided again gives the same result (I18).

    `now` is the pool's time, which follows the leader's clock (shell/log/pool_clock.py).
    `is_clock_compared` is False until a new leader has compared its clock with the other machines.
    `label` is the method as it was called, `Async.VM.start` for instance; it becomes the task's name.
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
        """The uuid of that task."""
        return derive(self.command_id, "task")

    @property
    def chance(self) -> float:
        """A pseudo-random number in [0, 1), derived from the command's id; placement uses it to spread load."""
        digest = hashlib.sha256(self.command_id.encode()).digest()
        return int.from_bytes(digest[:8], "big") / 2**64
