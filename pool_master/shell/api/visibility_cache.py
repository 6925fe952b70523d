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
from pool_master.shell.api.large_reads import Read
from pool_master.shell.audit.queries import AuditLog
from pool_master.shell.log.writer import Writer
from shared.limits.quotas import ServerBusy
from shared.process.cache import evict_oldest
from shared.process.slices import Pacer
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

    async def current(self, rights: Rights, pacer: Pacer) -> VisibleObjects:
        """Return the objects that the user can see in `rights.pool`, a view that was just opened."""
        key = grants_fingerprint(rights.user, rights.grants), _LATEST
        visible = earlier = self._entries.get(key)
        if visible is None or visible.sequence != rights.pool.sequence:
            visible = await pacer.run(visible_objects(rights, earlier))
        self._entries[key] = visible
        self._entries.move_to_end(key)
        self._evict(is_new=earlier is None or earlier.classes is not visible.classes)
        return visible

    def remember(self, rights: Rights, visible: VisibleObjects) -> None:
        """Cache the visible objects for the event token that the user is given."""
        key = grants_fingerprint(rights.user, rights.grants), visible.sequence
        self._entries[key] = visible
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

    async def at_sequence(
        self, rights: Rights, sequence: int, *, writer: Writer, read: Read
    ) -> VisibleObjects:
        """Return the objects that the user could see after the event with this sequence number.

        The result is empty if `sequence` is not positive, or is beyond the end of the event log.

        Raises:
            EventsLost: the pool state at that event is not available.
        """
        if not 0 < sequence <= writer.pool.sequence:
            return VisibleObjects(-1, {})
        if cached := self._entries.get((grants_fingerprint(rights.user, rights.grants), sequence)):
            return cached
        async with read.brief_view(writer.pool) as view:
            if sequence == view.sequence:
                return await self.current(Rights(view, rights.user, rights.grants), read.pacer)
        try:
            position = await self._audit.position_of(str(sequence), writer)
            state = self._audit.past.state_at(position, current=writer.pool, is_optional=True)
            async with state as past:
                steps = visible_objects(Rights(past, rights.user, rights.grants))
                visible = VisibleObjects(sequence, (await read.pacer.run(steps)).classes)
        except (InvalidValue, ServerBusy) as error:
            # Another user's slow read or long replay can occupy the past state for hours.
            raise EventsLost() from error
        self.remember(rights, visible)
        self._evict(is_new=True)
        return visible
