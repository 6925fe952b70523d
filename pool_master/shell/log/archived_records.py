"""Reads archived log records, which the stream no longer has, from the masters' log replicas.

Every master serves the records in its replica and archive. A master that is new or has been down
for a long time can therefore still follow the whole event log. It verifies each record as if it
came from the stream.
"""

from typing import Final

import structlog

from pool_master.shell.log.replica import LogReplica, LogReplicaError
from pool_master.shell.log.stream import EventLog, LogUnavailable
from shared.messaging.bus import Bus, BusUnavailable, StoredMessage, serve_until_cancelled
from shared.messaging.topics import Topics
from shared.protocol.codec import DecodeError, decode, encode

log = structlog.get_logger(__name__)

REQUEST_TIMEOUT_S: Final = 5.0
# A response must fit into one NATS message (1 MB by default). A single record always fits.
RESPONSE_BYTES_MAX: Final = 512 * 1024


class LogWithArchive:
    """An `EventLog` that fetches records from the masters if the stream no longer has them."""

    def __init__(self, stream: EventLog, bus: Bus, topics: Topics) -> None:
        self._stream = stream
        self._bus = bus
        self._subject = topics.old_records

    async def append(self, data: bytes, *, expected_position: int) -> int:
        """Append a record to the stream, as `EventLog.append` does."""
        return await self._stream.append(data, expected_position=expected_position)

    async def last(self) -> StoredMessage | None:
        """Return the stream's last record."""
        return await self._stream.last()

    async def read(self, *, after: int, limit: int) -> list[StoredMessage]:
        """Return up to `limit` records after position `after`, from the stream or from a master.

        If records are missing from the middle of the stream and no master responds, the result has
        a gap, which the caller must detect.

        Raises:
            LogUnavailable: the stream does not respond, or the records are archived and no master
                that has them responds.
        """
        found = await self._stream.read(after=after, limit=limit)
        if not found or found[0].sequence == after + 1:
            return found
        # Query the masters before checking where the stream begins, because its servers may have
        # deleted different numbers of old records.
        try:
            response = await self._bus.request(
                self._subject, encode((after, limit)), timeout_s=REQUEST_TIMEOUT_S
            )
            records = decode(response, list[bytes])
        except (BusUnavailable, DecodeError) as error:
            first = await self._stream.read(after=0, limit=1)
            if not first or first[0].sequence <= after + 1:
                return found  # A record in the middle is lost; the caller must see the gap.
            raise LogUnavailable(
                f"record {after + 1} is only in the masters' archives, and no master responds: "
                f"{error}"
            ) from error
        return [
            StoredMessage(position, self._subject, data)
            for position, data in enumerate(records, after + 1)
        ]


async def serve_old_records(bus: Bus, topics: Topics, replica: LogReplica) -> None:
    """Serve records from this master's log replica and archive to other masters, until cancelled."""

    async def handle_request(_subject: str, data: bytes) -> bytes | None:
        try:
            after, limit = decode(data, tuple[int, int])
            found = await _records_after(replica, after, limit)
        except (DecodeError, LogReplicaError) as error:
            log.warning("old_records.request_failed", why=str(error))
            return None
        # Without records, do not respond, so that a master that has them can.
        return encode(found) if found else None

    await serve_until_cancelled(
        bus, topics.old_records, handle_request, failure_event="old_records.not_served"
    )


async def _records_after(replica: LogReplica, after: int, limit: int) -> list[bytes]:
    """Return the consecutive records after position `after` that fit into one response."""
    records = await replica.records(after=after, limit=limit)
    if not records:  # The replica may be newer than the archive.
        records = await replica.archived_records(after=after, limit=limit)
    found: list[bytes] = []
    size = 0
    for position, record in enumerate(records, after + 1):
        size += len(record.data)
        if record.position != position or (found and size > RESPONSE_BYTES_MAX):
            break
        found.append(record.data)
    return found
