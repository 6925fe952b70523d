"""Tracks foreign messages in the event log's stream until an alert has been raised for them.

A foreign message is one that no master wrote. The alert's command ID, which is in the log, contains
the last position that the alert covers. Every master therefore knows which messages have been
reported, and the next leader reports the rest.
"""

from collections.abc import Sequence
from typing import Final

from pool_master.core.log.events import RecordedEvent
from shared.alerts import catalog

# Further messages are not tracked, and are not counted in the alert.
TRACKED_MAX: Final = 1_000
SHOWN_BYTES_MAX: Final = 200


class ForeignRecords:
    """The foreign messages that no alert covers yet: the first bytes of each, by position."""

    def __init__(self) -> None:
        self._prefixes: dict[int, bytes] = {}

    def observe(self, position: int, data: bytes, events: Sequence[RecordedEvent]) -> None:
        """Track the message at `position` if it is foreign, which is the case without `events`.

        If the events include the alert, the messages that it covers are no longer tracked.
        """
        if not events:
            if len(self._prefixes) < TRACKED_MAX:
                self._prefixes[position] = data[:SHOWN_BYTES_MAX]
            return
        if not self._prefixes:
            return
        for recorded in events:
            name, _, alerted = recorded.command_id.partition("/")
            if name == catalog.LOG_FOREIGN_RECORD.name:
                self._prefixes = {x: y for x, y in self._prefixes.items() if x > int(alerted)}

    @property
    def command_id(self) -> str:
        """The command ID for the next alert, or "" if there is nothing to report."""
        return f"{catalog.LOG_FOREIGN_RECORD}/{max(self._prefixes)}" if self._prefixes else ""

    def __str__(self) -> str:
        """Return the number of messages, up to ten positions, and the start of the first message."""
        positions = ", ".join(map(str, list(self._prefixes)[:10]))
        first = next(iter(self._prefixes.values()))
        return f"{len(self._prefixes)} (record {positions}); the first begins with {first!r}"
