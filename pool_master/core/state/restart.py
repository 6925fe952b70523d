"""The record of a restart that high availability has scheduled for a VM."""

from datetime import datetime

from msgspec import Struct

from shared.protocol.codec import EPOCH
from shared.xenapi.refs import NULL_HOST, NULL_TASK, HostRef, TaskRef, VmRef


class Restart(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A scheduled restart, with all that a new leader needs to continue it.

    `host` is reserved for it, if it is protected; `tried` are the hosts on which it has failed since `tried_at`, `tries`
    is the number of attempts. `is_owed`: the pool itself had ended the guest, or its schedule says so: it starts whatever
    its priority. A record with `is_given_up` is kept, so that the restart is not scheduled again automatically.
    After `waits_until`, if that is set, the restart ignores the start order and `needs`.
    `is_locked`: the last finished attempt was postponed because `locked_image` was locked. `locked_since` is the time of
    the first such attempt.
    """

    vm: VmRef
    reason: str
    due_at: datetime = EPOCH
    not_before: datetime = EPOCH
    host: HostRef = NULL_HOST
    tries: int = 0
    tried: tuple[HostRef, ...] = ()
    tried_at: datetime = EPOCH
    task: TaskRef = NULL_TASK
    is_given_up: bool = False
    is_owed: bool = False
    waits_until: datetime = EPOCH
    is_locked: bool = False
    locked_image: str = ""
    locked_since: datetime = EPOCH

    @property
    def lock_wait(self) -> str:
        """A phrase that names the lock for which the restart waits; empty if there is none."""
        text = f"waiting for the storage to release the lock on {self.locked_image or 'its disk'}"
        return text if self.is_locked else ""
