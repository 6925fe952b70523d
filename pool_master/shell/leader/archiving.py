"""Moves old records of the event log from NATS to the masters' archives.

The log's stream would otherwise grow without limit. Archiving takes three steps:

1. Each master writes old records from its verified log replica to its own archive (savepoints.py),
   and announces the position that it has reached.
2. The leader records the position that all live masters have reached (`RecordsArchived`).
3. The leader removes the records up to that position from the stream.

Safety: each step starts only after the previous one is complete. Whichever step fails, every record
is still in the stream or in the archive of every master that was live. These are at least two,
unless the pool has only one master. A master that was down fetches the records from the others
(archived_records.py).

The stream denies purges, so the leader sets a maximum length for a moment, and notes that in the
stream's metadata. An offline server would get the limit late and remove too much, so nothing is
removed until all are online. A stream that starts later than `RecordsArchived` says has lost
records, and `vmpool log verify` reports that. The replica keeps its index of archived records, or
every search would scan the archive.
"""

import asyncio
from typing import Final

import structlog
from msgspec.structs import replace

from pool_master.core.log.events import RecordsArchived
from pool_master.core.log.hash_chain import ChainBreak, Tail, is_foreign, unseal, verify_next
from pool_master.shell.archive.segments import Archive
from pool_master.shell.election.registry import MasterRegistry
from pool_master.shell.log.replica import LogReplica, LogReplicaDamaged, LogReplicaError
from pool_master.shell.log.writer import Proposal, Writer
from shared.messaging.bus import Bus, BusUnavailable
from shared.messaging.topics import Topics
from shared.process.periodic_jobs import periodic
from shared.xenapi.errors import XenApiError

log = structlog.get_logger(__name__)

STEP_DELAY_S: Final = 0.5
# The size limits of an archive file, before compression.
FILE_RECORDS_MAX: Final = 10_000
FILE_BYTES_MAX: Final = 32 * 1024 * 1024


async def archive_old_records(
    replica: LogReplica, *, retained: int, file_records: int = FILE_RECORDS_MAX
) -> int:
    """Move a replica's old records to its archive, and return the last archived position.

    The newest `retained` records stay in the replica. A new file is started only if at least
    `file_records` older records are available.

    Raises:
        LogReplicaError: the replica or the archive is damaged, or the disk is full. No record is
            lost.
    """
    assert retained > 0
    last = await replica.tail()
    end = await replica.archive_end()
    tail = await asyncio.to_thread(_tail_of, replica.archive, end)
    while last is not None and last.position - retained >= end + file_records:
        records: list[bytes] = []
        size = 0
        while len(records) < file_records and size < FILE_BYTES_MAX:
            remaining = file_records - len(records)
            for record in await replica.records(after=tail.position, limit=remaining):
                verified = verify_next(tail, record.position, record.data)
                if isinstance(verified, ChainBreak):
                    raise LogReplicaDamaged(str(verified))
                tail = verified[0]
                records.append(record.data)
                size += len(record.data)
        try:
            await asyncio.to_thread(replica.archive.write, end + 1, records)
        except OSError as error:
            raise LogReplicaError(f"the archive cannot be written: {error}") from error
        end = tail.position
        log.info("archive.written", up_to=end)
    await replica.drop_archived(end)
    return end


def _tail_of(archive: Archive, end: int) -> Tail:
    """Return the tail of the history up to position `end`, which must be archived."""
    position = end
    while position:
        _, data = archive.read(after=position - 1, limit=1)[0]
        if not is_foreign(data):
            return Tail(position=end, head=unseal(data).head, foreign=end - position)
        position -= 1
    return Tail(position=end, foreign=end)


@periodic("announcement of the archive position", every_s=60.0, first_s=STEP_DELAY_S)
async def announce_archive(replica: LogReplica, registry: MasterRegistry) -> None:
    """Publish this master's last archived position in its entry of the master registry."""
    registry.me = replace(registry.me, archived=await replica.archive_end())


@periodic(
    "removal of archived records",
    every_s=60.0,
    first_s=5.0,
    expected=(BusUnavailable, XenApiError),
)
async def truncate_log(
    writer: Writer, bus: Bus, topics: Topics, registry: MasterRegistry
) -> float | None:
    """Take one step in deleting from the NATS stream the records that all live masters archived.

    A step either deletes records up to the archived position in the event log, or records a higher
    position there. Returns the seconds until the next step, or None if there was nothing to do.
    """
    recorded_end = writer.pool.record.archived_record
    # This also completes a removal that an earlier leader started.
    if recorded_end and await bus.discard(topics.log_stream, up_to=recorded_end):
        return STEP_DELAY_S
    if (end := registry.archived_position()) > recorded_end:
        context = writer.context(f"archived/{end}", "archiving")
        await writer.submit(Proposal.from_context(context, lambda _: [RecordsArchived(record=end)]))
        return STEP_DELAY_S
    return None
