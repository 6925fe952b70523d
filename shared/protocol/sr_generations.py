"""The messages with which hosts and the leader compare and advance the generations of SRs (I62).

A generation is stored in an SR as a stamp: a short text that the leader has signed. A host reads
only its number. pool_master/core/reconciler/generations.py describes the protocol.
"""

import re
from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from shared.protocol.storage import StorageConfig

# The host checks and advances generations.
GENERATIONS_CAPABILITY: Final = "sr-generations"
NUMBER_DIGITS: Final = 16
# A stamp is also a file name, an LVM tag and a key in Ceph.
_STAMP: Final = re.compile(rf"[0-9]{{{NUMBER_DIGITS}}}(\.[0-9a-z]{{1,32}}){{5}}")


def is_stamp(text: str) -> bool:
    """Return whether the text has the form of a stamp, of this pool or of another one."""
    return _STAMP.fullmatch(text) is not None


def generation_number(stamp: str) -> int:
    """Return the number of a stamp, or 0 if the text is none."""
    return int(stamp[:NUMBER_DIGITS]) if is_stamp(stamp) else 0


def latest_stamp(texts: Iterable[str]) -> str:
    """Return the stamp with the highest number among the texts, or ""."""
    return max(filter(is_stamp, texts), default="")


class ExpectedGeneration(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The generation that the event log has for an SR.

    Attributes:
        revision: Counts the SR's rollbacks and their ends, which outdate earlier readings.
        is_rolled_back: A host has found an older generation, so the SR must not be used.
        next_stamp: The stamp that the host must store in the SR now, or "".
    """

    storage: StorageConfig
    number: int = 0
    revision: int = 0
    is_rolled_back: bool = False
    next_stamp: str = ""


class GenerationReading(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stamp in an SR, or "". The other fields have the host's knowledge from before the read.

    Attributes:
        number, revision: Those of the `ExpectedGeneration`.
        earlier_stamp: The highest stamp that the agent has seen in the SR, or "".
    """

    stamp: str = ""
    number: int = 0
    revision: int = 0
    earlier_stamp: str = ""


class GenerationRequest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A host's request for the expected generations of SRs, which is also its way to report one.

    It concerns the SR `sr_uuid`, the SRs that the VM `stopped_vm` can write to, or else all SRs
    that the host has plugged.

    Attributes:
        is_changed: The host has changed the data in the SR, and needs a `next_stamp`.
        is_periodic: Nothing waits for the `reading`, so the leader may record it later.
    """

    sr_uuid: str = ""
    stopped_vm: str = ""
    reading: GenerationReading | None = None
    is_changed: bool = False
    is_periodic: bool = False


class GenerationResponse(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The leader's response to a `GenerationRequest`. A pool that verifies itself sends none."""

    srs: tuple[ExpectedGeneration, ...] = ()
