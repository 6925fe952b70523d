"""Writes and recognises the entries that vmpool puts into `VM.blocked_operations`.

XenAPI stores only a free-form reason for each blocked operation. The reason also survives in
snapshots, and so outlives the pool's other state after a revert. It therefore begins with a
code that records who set the block, followed by a colon and a text that is only displayed. This
module is the only reader and writer of the code.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

# Key of stored data: do not reword.
_CONVERSION: Final = "CONVERSION"
# The fields of a `ConversionBlock`, a text, and the reason that the operation had before, if any.
_CONVERSION_REASON: Final = re.compile(
    rf"{_CONVERSION}/(\w+)/(\w+)/([\w-]*):[^|]*(?:\| (.*))?", re.DOTALL
)
_STARTS: Final = ("start", "start_on")
# A copy of a partly converted VM would not be blocked. Another pool would not revert it.
_COPIES: Final = ("clone", "copy", "snapshot", "export", "migrate_send")


# Key of stored data: do not reword.
class StartBlock(StrEnum):
    """The cause for which site replication blocks the start of a VM."""

    REPLICA = "SITE_REPLICA"
    HANDOVER = "SITE_HANDOVER"


def replica_block_reason(source: str) -> str:
    """Return the reason for a replica of a VM that runs in the pool named `source`."""
    return (
        f"{StartBlock.REPLICA}: {source} runs this VM; use `vmpool site failover` to start it in "
        "this pool"
    )


def handover_block_reason(destination: str) -> str:
    """Return the reason for a VM that is being handed over to the pool named `destination`."""
    return (
        f"{StartBlock.HANDOVER}: it moves to pool {destination}; run `vmpool site failover` there "
        "to complete the switchover"
    )


def decode_start_block(reason: str) -> StartBlock | None:
    """Read a value of `blocked_operations`. Return None unless site replication has set it."""
    code = reason.partition(":")[0]
    return next((block for block in StartBlock if block == code), None)


# Key of stored data: do not reword.
class ImportBlock(StrEnum):
    """The cause for which `vmpool vmware` blocks the start of a VM."""

    COPY = "VMWARE_COPY"
    ROLLBACK = "VMWARE_ROLLBACK"

    @property
    def entries(self) -> dict[str, str]:
        """The entries of `blocked_operations`."""
        text = "its import was rolled back, and the original may be running on VMware"
        if self is ImportBlock.COPY:
            text = "it is an unfinished copy of a VM on VMware; use `vmpool vmware cutover`"
        return dict.fromkeys((*_STARTS, "resume", "resume_on"), f"{self}: {text}")

    def is_in(self, blocked: Mapping[str, str]) -> bool:
        """Return whether this block prevents all starts, possibly below a conversion's block."""
        return self.removed_from(blocked).keys().isdisjoint(_STARTS) and all(
            x in with_conversion_block(blocked, None) for x in _STARTS
        )

    def removed_from(self, blocked: Mapping[str, str]) -> dict[str, str]:
        """Return `blocked_operations` without this block, and without that of a conversion."""
        others = with_conversion_block(blocked, None)
        return {key: x for key, x in others.items() if x.partition(":")[0] != self}


@dataclass(frozen=True, slots=True)
class ConversionBlock:
    """The state that an unfinished `vmpool vm convert` of release 0.3.0 has left.

    A revert to `snapshot` removes the block.

    Attributes:
        run: The ID of the command that owns the block.
        last_start: The digits of `VM_metrics.last_updated` before the conversion.
        snapshot: The UUID of the snapshot to revert to, or "" while the VM is unchanged.
    """

    run: str
    last_start: str
    snapshot: str = ""


def find_conversion_block(reasons: Iterable[str]) -> ConversionBlock | None:
    """Return the conversion's state in the values of `blocked_operations`, or None."""
    found = next(filter(None, map(_CONVERSION_REASON.fullmatch, reasons)), None)
    return None if found is None else ConversionBlock(*found.group(1, 2, 3))


def with_conversion_block(
    blocked: Mapping[str, str], block: ConversionBlock | None
) -> dict[str, str]:
    """Return `blocked_operations` with this block of a conversion, or with none. Others remain."""
    unwrapped = {
        key: found[4] if (found := _CONVERSION_REASON.fullmatch(reason)) else reason
        for key, reason in blocked.items()
    }
    others = {key: reason for key, reason in unwrapped.items() if reason is not None}
    if block is None:
        return others
    own = (
        f"{_CONVERSION}/{block.run}/{block.last_start}/{block.snapshot}: its conversion has not "
        "finished; if `vmpool vm convert` no longer runs, run it again"
    )
    operations = _STARTS + _COPIES if block.snapshot else _STARTS
    return others | {x: f"{own} | {others[x]}" if x in others else own for x in operations}
