"""The port interface of the event log, and its implementation on a JetStream stream.

Problem: a deposed leader must not be able to append, and a lost acknowledgement must neither lose
nor duplicate a record (I3).

Mechanism: a record's position is its sequence number in the stream, starting at 1. Each append is a
compare-and-set on the last position. If the acknowledgement is lost, the outcome is read from the
stream and never guessed.

Safety: the same bytes are resent only for the same position, so they cannot be stored twice.

vmpool never sends the header `Nats-Expected-Last-Msg-Id`, whose mismatch can block a stream
forever.
"""

import asyncio
from typing import Final, Protocol

import structlog

from shared.messaging.bus import Bus, BusUnavailable, MessageLost, StoredMessage, WrongLastSequence
from shared.messaging.topics import Topics
from shared.process.backoff import Backoff

# Outlasts the election of a new stream leader, which takes 5 to 8 s.
APPEND_TIMEOUT_S: Final = 12.0
# The timeout of one attempt. After a timeout, the stream is read before the next attempt.
ATTEMPT_TIMEOUT_S: Final = 3.0
READ_TIMEOUT_S: Final = 5.0
BACKOFF_INITIAL_S: Final = 0.05
BACKOFF_MAX_S: Final = 0.5
READ_RECORDS_MAX: Final = 1_000

log = structlog.get_logger(__name__)


class LogConflict(Exception):
    """The log does not end at the expected position: another master leads, or records were lost."""

    def __init__(self, expected_position: int) -> None:
        super().__init__(f"the event log no longer ends at position {expected_position}")


class LogUnavailable(OSError):
    """The event log did not respond in time.

    The outcome of an append is then unknown: the record may be stored already, or may be stored
    later.
    """


class LogDamaged(Exception):
    """The log store has lost the record at `position`.

    The log must be restored from a log replica before anything is appended.
    """

    def __init__(self, position: int) -> None:
        super().__init__(f"record {position} of the event log cannot be read")
        self.position = position


class EventLog(Protocol):
    """The event log: a sequence of log records that is appended to by compare-and-set."""

    async def append(self, data: bytes, *, expected_position: int) -> int:
        """Append a record if the log ends at `expected_position`.

        Returns:
            The record's position, once it is durable.

        Raises:
            LogConflict: the log does not end at that position, and the record was not stored.
            LogDamaged: the acknowledgement was lost, and the last record cannot be read.
            LogUnavailable: the outcome is unknown.
        """
        ...

    async def read(self, *, after: int, limit: int) -> list[StoredMessage]:
        """Return up to `limit` records after position `after`, in order; empty if there are none.

        The newest records may be missing, because any replica of the stream may respond, not only
        its leader. The caller must check the positions for gaps
        (`pool_master.core.log.hash_chain.verify_next`).

        Raises:
            LogUnavailable: the log did not respond in time.
        """
        ...

    async def last(self) -> StoredMessage | None:
        """Return the last record, or None if the log is empty.

        Raises:
            LogDamaged: the last record cannot be read.
            LogUnavailable: the log did not respond in time.
        """
        ...


class JetStreamLog:
    """The implementation of `EventLog` on the pool's JetStream stream."""

    def __init__(
        self, bus: Bus, topics: Topics, *, append_timeout_s: float = APPEND_TIMEOUT_S
    ) -> None:
        self._bus = bus
        self._subject = topics.log
        self._stream = topics.log_stream
        self._append_timeout_s = append_timeout_s

    async def append(self, data: bytes, *, expected_position: int) -> int:
        """Append a record by compare-and-set, and return its position.

        After a lost acknowledgement, checks whether the record was stored, and otherwise retries
        with backoff for up to `append_timeout_s`.

        Raises:
            LogConflict: the log does not end at `expected_position`, and the record was not stored.
            LogDamaged: the last record cannot be read.
            LogUnavailable: the retries timed out, and the outcome is unknown.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._append_timeout_s
        backoff = Backoff(initial_s=BACKOFF_INITIAL_S, max_s=BACKOFF_MAX_S)
        while True:
            try:
                return await self._try_append(data, expected_position, deadline)
            except BusUnavailable as error:
                if loop.time() + backoff.delay_s >= deadline:
                    raise LogUnavailable(f"after position {expected_position}: {error}") from error
                log.info("log.append_retried", after=expected_position, why=str(error))
            await asyncio.sleep(backoff.next_delay_s())

    async def read(self, *, after: int, limit: int) -> list[StoredMessage]:
        """Return up to `limit` records after position `after`, from any replica of the stream.

        One call returns at most READ_RECORDS_MAX records.

        Raises:
            LogUnavailable: the stream did not respond in time.
        """
        try:
            return await self._bus.read(
                self._stream,
                after=after,
                limit=min(limit, READ_RECORDS_MAX),
                timeout_s=READ_TIMEOUT_S,
            )
        except BusUnavailable as error:
            raise LogUnavailable(str(error)) from error

    async def last(self) -> StoredMessage | None:
        """Return the last record according to the stream's leader, or None if the log is empty.

        Raises:
            LogDamaged: the last record cannot be read.
            LogUnavailable: the stream did not respond in time.
        """
        try:
            return await self._bus.last(self._stream, timeout_s=READ_TIMEOUT_S)
        except MessageLost as error:
            raise LogDamaged(error.sequence) from error
        except BusUnavailable as error:
            raise LogUnavailable(str(error)) from error

    async def _try_append(self, data: bytes, expected_position: int, deadline: float) -> int:
        """Send the record once, and return its position.

        If the append is rejected or unacknowledged, it still succeeds if the same bytes are found
        at that position.

        Raises:
            LogConflict: another record is at its position, or the log ends before
                `expected_position`.
            BusUnavailable: the record is not visible in the log now, and may be sent again.
        """
        try:
            return await self._bus.publish_expecting(
                self._subject,
                data,
                last_sequence=expected_position,
                timeout_s=self._attempt_timeout_s(deadline),
            )
        except WrongLastSequence as error:
            # The compare-and-set also fails if an earlier attempt was stored and its
            # acknowledgement was lost.
            if await self._is_stored(data, expected_position, deadline):
                return expected_position + 1
            # A new leader of the stream may have the earlier attempt before the other servers do.
            raise BusUnavailable(
                "the append was rejected, but no later record is visible yet"
            ) from error
        except BusUnavailable:
            if await self._is_stored(data, expected_position, deadline):
                return expected_position + 1
            raise

    async def _is_stored(self, data: bytes, expected_position: int, deadline: float) -> bool:
        """Return whether `data` is stored after `expected_position`; False if the log ends there.

        Raises:
            LogConflict: another record is at that position, or the log ends before
                `expected_position`.
            LogDamaged: the last record cannot be read.
            BusUnavailable: the stream cannot be read now.
        """
        timeout_s = self._attempt_timeout_s(deadline)
        try:
            last = await self._bus.last(self._stream, timeout_s=timeout_s)
        except MessageLost as error:
            raise LogDamaged(error.sequence) from error
        end = last.sequence if last else 0
        if end < expected_position:
            raise LogConflict(expected_position)
        if last is None or end == expected_position:
            return False
        position = expected_position + 1
        if last.sequence == position:
            stored = last
        else:
            found = await self._bus.read(
                self._stream, after=expected_position, limit=1, timeout_s=timeout_s
            )
            if not found:
                # Any server may respond to a read, and this one may not have received the record
                # yet.
                raise BusUnavailable(f"record {position} exists, but cannot be read yet")
            if found[0].sequence != position:
                raise LogConflict(expected_position)
            stored = found[0]
        if stored.data != data:
            raise LogConflict(expected_position)
        return True

    @staticmethod
    def _attempt_timeout_s(deadline: float) -> float:
        left_s = deadline - asyncio.get_running_loop().time()
        return max(0.05, min(ATTEMPT_TIMEOUT_S, left_s))
