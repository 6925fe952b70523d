"""Writes and recognises the entries that site replication puts into `VM.blocked_operations`.

XenAPI stores only a free-form reason for each blocked operation. The reason also survives in
snapshots, and so outlives the pool's other state after a revert. Its beginning is therefore the only
record of who set the block. This module is the only reader and writer of that text.
"""

from enum import Enum, auto
from typing import Final

# Stored format: do not reword.
_REPLICA_PREFIX: Final = "a replica: "
# Stored format: do not reword.
_HANDOVER_PREFIX: Final = "it moves to pool "


class StartBlock(Enum):
    """The cause for which site replication blocks the start of a VM."""

    REPLICA = auto()
    HANDOVER = auto()


def replica_block_reason(source: str) -> str:
    """Return the reason for a replica of a VM that runs in the pool named `source`."""
    return (
        f"{_REPLICA_PREFIX}{source} runs this VM; use `vmpool site failover` to start it in this "
        "pool"
    )


def handover_block_reason(destination: str) -> str:
    """Return the reason for a VM that is being handed over to the pool named `destination`."""
    return (
        f"{_HANDOVER_PREFIX}{destination}; run `vmpool site failover` there to complete the "
        "switchover"
    )


def decode_start_block(reason: str) -> StartBlock | None:
    """Read a value of `blocked_operations`. Return None for a block that a user has set."""
    if reason.startswith(_REPLICA_PREFIX):
        return StartBlock.REPLICA
    return StartBlock.HANDOVER if reason.startswith(_HANDOVER_PREFIX) else None
