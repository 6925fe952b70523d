"""A cache of the objects that users with scoped roles could see at each event token.

After a cache miss, for example after a leader change, the objects are computed from the past pool
state.
"""

from collections import OrderedDict
from typing import Final

from pool_master.core.api.guards.visibility import (
    VisibleObjects,
    grants_fingerprint,
    visible_objects,
)
from pool_master.core.rules.access.rights import Rights
from pool_master.shell.audit.queries import AuditLog
from pool_master.shell.log.writer import Writer
from shared.process.cache import evict_oldest
from shared.xenapi.errors import EventsLost, InvalidValue

ENTRIES_MAX: Final = 5_000
# The limit for all entries together. Most entries share their map of objects with others.
OBJECTS_MAX: Final = 2_000_000
# Used in a key instead of a sequence number, for a user's most recently computed entry.
_LATEST: Final = -1


class VisibilityCache:
    """Caches visible objects by the fingerprint of a user's grants and a sequence number."""

    def __init__(self, audit: AuditLog) -> None:
        self._audit = audit
        self._entries: OrderedDict[tuple[int, int], VisibleObjects] = OrderedDict()

    def current(self, rights: Rights) -> VisibleObjects:
        """Return the objects that the user can see in the current pool state."""
        key = grants_fingerprint(rights.user, rights.grants), _LATEST
        earlier = self._entries.pop(key, None)
        is_current = earlier is not None and earlier.sequence == rights.pool.sequence
        self._entries[key] = visible = (
            earlier if earlier and is_current else visible_objects(rights, earlier)
        )
        self._evict(is_new=earlier is None or earlier.classes is not visible.classes)
        return visible

    def remember(self, rights: Rights) -> None:
        """Cache the currently visible objects for the event token that the user is given."""
        key = grants_fingerprint(rights.user, rights.grants), rights.pool.sequence
        self._entries[key] = self.current(rights)
        self._entries.move_to_end(key)

    def _evict(self, *, is_new: bool) -> None:
        """Evict the oldest entries while the cache exceeds its limits.

        The objects are counted against OBJECTS_MAX only if `is_new`, meaning that a map of objects
        has been added.
        """
        evict_oldest(self._entries, ENTRIES_MAX)
        while is_new and len(self._entries) > 1 and self._object_count() > OBJECTS_MAX:
            evict_oldest(self._entries, (len(self._entries) + 1) // 2)

    def _object_count(self) -> int:
        """Return the number of cached objects, counting each shared map once."""
        return sum({id(x.classes): len(x.classes) for x in self._entries.values()}.values())

    async def at_sequence(self, rights: Rights, sequence: int, writer: Writer) -> VisibleObjects:
        """Return the objects that the user could see after the event with this sequence number.

        The result is empty if `sequence` is not positive, or is beyond the end of the event log.

        Raises:
            EventsLost: the pool state at that event is no longer available.
        """
        if not 0 < sequence <= writer.pool.sequence:
            return VisibleObjects(-1, {})
        if sequence == writer.pool.sequence:
            return self.current(rights)
        if cached := self._entries.get((grants_fingerprint(rights.user, rights.grants), sequence)):
            return cached
        try:
            position = await self._audit.position_of(str(sequence), writer)
        except InvalidValue as error:
            raise EventsLost() from error
        visible = await self._audit.past.query_at(
            position, lambda pool: visible_objects(Rights(pool, rights.user, rights.grants))
        )
        return VisibleObjects(sequence, visible.classes)
