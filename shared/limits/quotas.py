"""Per-user quotas on the resources that all users share.

A limited resource, such as the leader's transfers, has a number of slots. With only a total limit,
one user could take all of them, and so stop other users and the pool's own backups.

Each resource therefore has a `Quota`, which grants a slot to a user only if

- the user holds fewer than `per_user_max`, and
- more unreserved slots are free than the user already holds. As the resource becomes scarce, the
  users who hold the most are refused first, so a few users together cannot exhaust it either.

The pool's own jobs are the owner `POOL`. They may use every free slot, including the reserved ones.
An owner is a user name, so all sessions, addresses and connections of a user count together.
"""

from collections import Counter
from collections.abc import Hashable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, TypeVar

from shared.xenapi.errors import OperationNotAllowed

K = TypeVar("K", bound=Hashable)

# The owner for the pool's jobs and for root on the leader's machine.
POOL: Final = ""


class ServerBusy(OperationNotAllowed):
    """A limited resource has no free slot for the caller. The request can be repeated later."""


def owner_of(user_name: str) -> str:
    """Return the name under which a user's quota is counted: case-folded, with single spaces.

    An empty user name gives "unnamed".
    """
    # LDAP directories accept a name in any case, and with additional spaces.
    return " ".join(user_name.casefold().split()) or "unnamed"


@dataclass(frozen=True, slots=True, kw_only=True)
class Quota:
    """The limits of one shared resource, counted in slots.

    Attributes:
        resource: A plural noun phrase for error messages.
        total_max: The number of slots for all owners together.
        per_user_max: The number of slots for one user. It does not apply to the owner POOL.
        reserved: The number of slots that only the pool's own jobs may take.
    """

    resource: str
    total_max: int
    per_user_max: int
    reserved: int

    def refusal(self, owner: str, *, held: int, total: int) -> ServerBusy | None:
        """Return the error that denies `owner` another slot, or None if the quota permits it.

        `total` slots are in use, `held` of them by this owner.

        Every owner is refused at `total_max`. A user is also refused at `per_user_max`, or when no
        more unreserved slots are free than the user already holds. These two rules do not apply to
        POOL.
        """
        if owner != POOL and held >= self.per_user_max:
            why = f"user {owner} has reached the limit of {self.per_user_max} per user"
        elif total >= self.total_max:
            why = f"the limit of {self.total_max} for all users is reached"
        elif owner != POOL and held >= self.total_max - self.reserved - total:
            why = (
                f"{total} of {self.total_max} are in use, {held} of them by user {owner}, and the"
                " rest is reserved for other users and the pool's own jobs"
            )
        else:
            return None
        return ServerBusy(f"too many {self.resource}: {why}. Close one, or try again later")

    def surplus(self, entries: Iterable[tuple[K, str]]) -> list[K]:
        """Return the entries to evict, for a resource that evicts old entries instead of refusing.

        Args:
            entries: each key with its owner, the oldest first.

        Returns:
            The oldest keys of each user above `per_user_max`. Above `total_max`, also the oldest
            keys of the owner who has the most, not counting the pool's reserved slots.
        """
        keys: dict[str, list[K]] = {}
        for key, owner in entries:
            keys.setdefault(owner, []).append(key)
        retained = {
            owner: len(owned_keys) if owner == POOL else min(len(owned_keys), self.per_user_max)
            for owner, owned_keys in keys.items()
        }
        for _ in range(sum(retained.values()) - self.total_max):
            retained[
                max(retained, key=lambda x: retained[x] - (self.reserved if x == POOL else 0))
            ] -= 1
        return [
            key
            for owner, owned_keys in keys.items()
            for key in owned_keys[: len(owned_keys) - retained[owner]]
        ]


class SlotPool:
    """The used slots of one resource. It is not thread-safe."""

    def __init__(self, quota: Quota) -> None:
        self._quota = quota
        self._held = Counter[str]()
        self._total = 0

    def __len__(self) -> int:
        return self._total

    def refusal(self, owner: str) -> ServerBusy | None:
        """Return the error that `acquire` would raise, or None."""
        return self._quota.refusal(owner, held=self._held[owner], total=self._total)

    def acquire(self, owner: str) -> None:
        """Take a slot.

        Raises:
            ServerBusy: the quota does not permit it.
        """
        if error := self.refusal(owner):
            raise error
        self._held[owner] += 1
        self._total += 1

    def release(self, owner: str) -> None:
        """Release a slot that the owner holds."""
        self._total -= 1
        self._held[owner] -= 1
        if not self._held[owner]:
            del self._held[owner]

    @contextmanager
    def slot(self, owner: str) -> Iterator[None]:
        """Hold a slot while the block runs.

        Raises:
            ServerBusy: the quota does not permit it.
        """
        self.acquire(owner)
        try:
            yield
        finally:
            self.release(owner)


# On the leader. Calls and event waits each hold a connection, so together they stay below the
# server's connection limit.
CALLS: Final = Quota(
    resource="concurrent calls", total_max=5_000, per_user_max=1_000, reserved=1_000
)
EVENT_WAITS: Final = Quota(
    resource="calls that wait for events", total_max=4_000, per_user_max=1_000, reserved=200
)
# Each holds up to about 15 MiB. A read above the limit waits for a slot.
LARGE_READS: Final = Quota(
    resource="concurrent large reads", total_max=32, per_user_max=6, reserved=4
)
# Password strength is checked in one thread, so a long queue would delay every new password.
PASSWORD_CHANGES: Final = Quota(
    resource="password changes", total_max=32, per_user_max=2, reserved=2
)
TRANSFERS: Final = Quota(
    resource="uploads and downloads", total_max=128, per_user_max=32, reserved=32
)
CONSOLES: Final = Quota(resource="open consoles", total_max=400, per_user_max=100, reserved=8)
# Both the leader and the host enforce this one.
HOST_CONSOLES: Final = Quota(
    resource="open consoles on this host", total_max=104, per_user_max=32, reserved=8
)

# On the leader, with eviction.
SESSIONS: Final = Quota(resource="sessions", total_max=5_000, per_user_max=500, reserved=500)
TICKETS: Final = Quota(resource="migration tickets", total_max=1_000, per_user_max=250, reserved=50)
FINISHED_TASKS: Final = Quota(
    resource="finished tasks", total_max=1_000, per_user_max=1_000, reserved=0
)

# On each host. A command above the limit is not refused: the leader sends it again later.
HOST_COMMANDS: Final = Quota(
    resource="commands on this host", total_max=9_000, per_user_max=2_000, reserved=1_000
)
HOST_STREAMS: Final = Quota(
    resource="uploads and downloads on this host", total_max=128, per_user_max=32, reserved=32
)
NBD_EXPORTS: Final = Quota(
    resource="NBD exports on this host", total_max=256, per_user_max=64, reserved=64
)
NBD_CONNECTIONS: Final = Quota(
    resource="NBD connections to this host", total_max=896, per_user_max=256, reserved=128
)
