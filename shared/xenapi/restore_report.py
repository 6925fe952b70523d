"""The kinds of entry in the result of pool.get_restore_report."""

from enum import StrEnum
from typing import Final

# Of each kind. The leader derives all entries in one step of its event loop.
ENTRIES_MAX: Final = 500


class EntryKind(StrEnum):
    """The section of a restore report to which an entry belongs."""

    CAUSE = "cause"  # an active alert about a rewound event log
    WAITING = "waiting"  # the pool is still working on it
    DECISION = "decision"  # blocked until a person acts
    SECURITY = "security"  # an active alert about a lost secret or undone revocations
    ADOPTED = "adopted"
    LEFTOVER = "leftover"  # harmless, but takes space or is of no use
