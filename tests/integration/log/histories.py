"""Event logs with valid hash chains, and their log replicas."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from pool_master.core.log.hash_chain import UnsealedRecord, hash_of, seal, unseal
from pool_master.shell.archive.records import replica_record
from pool_master.shell.log.replica import LogReplica
from shared.messaging.topics import Topics

TOPICS = Topics("verify")
RECORDS = 20
EVENTS_EACH = 3


def history(count: int = RECORDS, *, marker: str = "event") -> list[bytes]:
    sealed: list[bytes] = []
    previous_hash = bytes(32)
    for position in range(1, count + 1):
        first_sequence = (position - 1) * EVENTS_EACH + 1
        events = [f"{marker}-{first_sequence + n:04}-" + "x" * 100 for n in range(EVENTS_EACH)]
        sealed.append(
            seal(
                UnsealedRecord(
                    term=1,
                    first_sequence=first_sequence,
                    previous_hash=previous_hash,
                    events=list(events),
                )
            )
        )
        previous_hash = hash_of(sealed[-1])
    return sealed


async def copy_all(replica: LogReplica, records: list[bytes]) -> None:
    """Have the records in the copy, as a master that follows the log leaves them."""
    copied = enumerate(records, start=1)
    await replica.append([replica_record(n, unseal(data), data) for n, data in copied], [])


@asynccontextmanager
async def open_replica(folder: Path) -> AsyncIterator[LogReplica]:
    replica = await LogReplica.open(folder / "log.sqlite")
    try:
        yield replica
    finally:
        await replica.close()
