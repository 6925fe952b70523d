"""Copies an example pool's records into a log replica, follows it, and damages it."""

import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from pool_master.core.log.codec import event_to_plain
from pool_master.core.log.hash_chain import GENESIS_HASH, LOG_FORMAT, UnsealedRecord, hash_of, seal
from pool_master.shell.log.follower import Follower
from pool_master.shell.log.replica import LogReplica
from tests.support.facts import a_pool, running
from tests.support.spec import Example, given
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords

# "web" becomes "wec": bytes that decode as well as before, and say another thing.
FLIP = "UPDATE savepoints SET data = CAST(replace(data, x'776562', x'776563') AS BLOB)"


def an_example() -> Example:
    return given(*a_pool(2), *running(name_label="web"))


def records_of(example: Example, log_format: int = LOG_FORMAT) -> list[bytes]:
    """Return a log with a record for each event."""
    sealed: list[bytes] = []
    for recorded in example.log:
        record = UnsealedRecord(
            term=recorded.term,
            first_sequence=recorded.sequence,
            previous_hash=hash_of(sealed[-1]) if sealed else GENESIS_HASH,
            events=[event_to_plain(recorded)],
            schema_version=log_format,
        )
        sealed.append(seal(record))
    return sealed


@asynccontextmanager
async def copy_in(folder: Path, *, is_synced: bool = False) -> AsyncIterator[LogReplica]:
    replica = await LogReplica.open(folder / "log.sqlite", is_synced=is_synced)
    try:
        yield replica
    finally:
        await replica.close()


async def follow_and_save(folder: Path, records: list[bytes], *ends: int) -> None:
    """Follow the log up to each of these ends, and save a savepoint there."""
    async with copy_in(folder) as replica:
        for end in ends:
            follower = Follower(MemoryLog(MemoryRecords(records[:end])), replica)
            await follower.load()
            await follower.save_savepoint()


def change(folder: Path, sql: str) -> None:
    with sqlite3.connect(folder / "log.sqlite") as connection:
        changed = connection.execute(sql).rowcount
    connection.close()
    assert changed > 0
