"""Writes and recognises the entries that site replication puts into `VM.blocked_operations`.

XenAPI stores only a free-form reason for each blocked operation. The reason also survives in
snapshots, and so outlives the pool's other state after a revert. It therefore begins with a
code that records who set the block, followed by a colon and a text that is only displayed. This
module is the only reader and writer of the code.
"""

from enum import StrEnum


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
    """Read a value of `blocked_operations`. Return None for a block that a user has set."""
    code = reason.partition(":")[0]
    return next((block for block in StartBlock if block == code), None)
