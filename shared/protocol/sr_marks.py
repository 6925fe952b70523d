"""Marks: the facts that the pool also stores in SRs, because a restored event log may lack them.

A mark is a short name without content. The scan after a restore reads them
(docs/design/event-log.md#disks-after-a-restore).
"""

import re
from enum import StrEnum
from typing import Final

from msgspec import Struct

from shared.protocol.storage import StorageConfig

# A scan reports at most this many.
MARKS_MAX: Final = 20_000
# A mark is also a part of a file name, of an LVM tag and of a key in Ceph.
_MARK: Final = re.compile(r"[a-z]{1,16}\.[0-9a-f-]{36}")


# Key of stored data: do not reword.
class MarkKind(StrEnum):
    """The meaning of a mark."""

    IMPORT = "import"  # An import into the image has begun, and has not succeeded.
    DEPARTURE = "departure"  # The VM has begun to migrate to another pool.


def is_mark(text: str) -> bool:
    """Return whether the text has the form of a mark."""
    return _MARK.fullmatch(text) is not None


def image_mark(kind: MarkKind, location: str) -> str:
    """Return a mark of the image with this name."""
    return f"{kind}.{location.partition('.')[0]}"


def departure_mark(vm_ref: str) -> str:
    """Return the mark of a VM that leaves the pool. A VM that returns has another reference."""
    return f"{MarkKind.DEPARTURE}.{vm_ref.rpartition(':')[2]}"


class SetMark(Struct, frozen=True, kw_only=True, tag=True):
    """A request to store a mark in an SR, or to remove it. The response is a `MarkResult`."""

    storage: StorageConfig
    mark: str
    is_set: bool


class MarkResult(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The response to `SetMark`, with the reason for a failure, or ""."""

    error: str = ""
