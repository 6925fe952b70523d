"""The owners of the backups in a store, which several pools and schedules may share.

Retention deletes backups without asking. It must not delete or count the backups of another pool
or schedule, although the names of schedules and even the UUIDs of VMs can be equal in two pools.

Each backup therefore records its writer: the pool's ID and the schedule's name. The ID is the pool's
UUID, until a restore of the pool replaces it, because the original may still run. The writer owns
the backup until a user takes the store over. A takeover is one record in the store. Takeovers are
numbered, and each backup also records the number of the last takeover before it, its *generation*.
The last takeover owns the backups of all earlier generations.

Safety:
- No clock is involved, and a takeover changes no backup.
- A takeover is in the store, so the former owner sees it too. A backup that the former owner writes
  afterwards is its own.
- Retention does not delete a backup whose owner is unknown.

See docs/design/backups.md#owners.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from shared.backup.restore_points import SEQUENCE_MAX

TAKEOVER_ADVICE: Final = (
    "If their owner no longer uses the store, take them over with `vmpool backup take-over`"
)


@dataclass(frozen=True, slots=True)
class Owner:
    """A pool, by its ID as an owner, and one of its backup schedules, by name.

    `schedule` is None for a command with --to or --from, and in the backups of version 0.2.0.
    """

    pool: str
    schedule: str | None = None

    def conflicts_with(self, other: Owner | None) -> bool:
        """Return whether `other` is known to be another pool, or another schedule of this pool."""
        return other is not None and (
            self.pool != other.pool or len({self.schedule, other.schedule} - {None}) > 1
        )


# The reader of a store who has no pool. All backups are foreign to it.
NO_OWNER: Final = Owner("nobody")


@dataclass(frozen=True, slots=True)
class Takeover:
    """The record that `owner` owns all backups whose generation is less than `number`."""

    number: int
    owner: Owner


# The state of a store that was never taken over.
NO_TAKEOVER: Final = Takeover(0, Owner(""))


def last_takeover(takeovers: Iterable[Takeover]) -> Takeover:
    """Return the takeover that applies. All readers choose the same one of two concurrent ones."""
    return max(takeovers, key=lambda x: (x.number, repr(x.owner)), default=NO_TAKEOVER)


def next_takeover(owner: Owner, last: Takeover, generations: Iterable[int]) -> Takeover:
    """Return a takeover of all backups, whose `generations` exceed `last` if a record was lost."""
    return Takeover(min(max([last.number, *generations]) + 1, SEQUENCE_MAX), owner)


def current_owner(writer: Owner | None, generation: int, takeover: Takeover) -> Owner | None:
    """Return the owner of a backup or an image after the store's last takeover; None if unknown."""
    return takeover.owner if generation < takeover.number else writer
