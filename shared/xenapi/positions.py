"""The position of an event, which a consumer stores to resume after that event.

A sequence number alone is ambiguous: every pool has an event 100, and a pool restore gives the
numbers after the backup to new events. Even the term repeats if a backup is restored twice. A
position therefore also contains the event's ID and time.

See docs/design/monitoring.md#consumers.
"""

import re
from collections.abc import Mapping
from typing import Final

_POSITION: Final = re.compile(r"([1-9][0-9]{0,17})/[0-9a-f-]{3,40}/[0-9T:.+-]{19,40}")


def position_of(entry: Mapping[str, str]) -> str:
    """Return the position of an entry of `event.get_log`, or of an event's NATS message."""
    return f"{entry['sequence']}/{entry['id']}/{entry['time']}"


def sequence_in(position: str) -> int | None:
    """Return the sequence number in a position, or None if the text is not a position."""
    found = _POSITION.fullmatch(position)
    return int(found[1]) if found else None
