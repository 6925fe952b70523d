"""Publishes each event as a JSON message on a NATS stream, exactly once and in order (I15).

Problem: subscribers must see every event once, although the leader can change, and although the
event stream, unlike the event log, can lose some or all of its messages with a server. A message
must also be the same, whenever and by whichever master it is published.

Mechanism: the publisher is a reader of the audit log. It publishes each complete entry, with its
sequence number as the message ID, on a subject that follows from the entry alone. Publishing is
debounced, and nothing is buffered. A new leader resumes after the last event in the stream.

Safety: each batch is published on the condition that the stream still ends where the publisher
expects. The stream's end is read again after a failure, and periodically. The publisher never reads
the pool's state, and waits while the audit index is unavailable. Events may therefore be published
late, but without gaps and with their names (docs/design/monitoring.md#consumers).
"""

import asyncio
import contextlib
import re
from collections.abc import Mapping
from typing import Final

import msgspec
import structlog

from pool_master.shell.audit.index import AuditIndexError
from pool_master.shell.audit.queries import AuditLog
from pool_master.shell.log.debounce import debounce
from pool_master.shell.log.replica import LogReplicaError
from pool_master.shell.log.writer import Writer
from shared.messaging.bus import (
    Bus,
    BusUnavailable,
    MessageLost,
    OutgoingMessage,
    StoredMessage,
    WrongLastSequence,
)
from shared.messaging.topics import Topics

log = structlog.get_logger(__name__)

# nats-server syncs its disk six times per batch, regardless of its size, and accepts up to 1,000
# events in one.
BATCH_EVENTS_MAX: Final = 500
MESSAGE_BYTES_MAX: Final = 4 * 1024 * 1024
RETRY_DELAY_S: Final = 0.5
# The delay while the audit index is being built, or the master's disk is full.
INDEX_RETRY_DELAY_S: Final = 5.0
# How many of the log's last events are published if the stream does not show the last published
# event. If the stream was unavailable for a long time and then lost everything, this must reach
# back to before the outage.
REPUBLISH_EVENTS: Final = 10_000
RESYNC_INTERVAL_S: Final = 10.0
RESYNC_TIMEOUT_S: Final = 5.0
# Replaces a class or UUID that is missing, or that cannot be part of a subject.
UNKNOWN_TOKEN: Final = "unknown"  # noqa: S105 - a part of a subject
_SUBJECT_TOKEN: Final = re.compile(r"[\w-]{1,64}", re.ASCII)


class EventPublisher:
    """Publishes the events of the log to subscribers during one leader's term.

    Attributes:
        rounds: how often it has caught up with the log. Even without new events, this increases
            every RESYNC_INTERVAL_S.
        problem: the error of the last attempt, or "".
    """

    def __init__(self, bus: Bus, topics: Topics, audit: AuditLog, writer: Writer) -> None:
        self.rounds, self.problem = 0, ""
        self._bus = bus
        self._topics = topics
        self._audit = audit
        self._writer = writer
        self._published_sequence = 0  # The last published event.
        self._stream_end: int | None = None
        self._resync_at = 0.0
        self._has_new_commits = asyncio.Event()
        self._has_new_commits.set()
        writer.listeners.append(lambda _commit: self._has_new_commits.set())

    async def run(self) -> None:
        """Publish events until cancelled."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RESYNC_INTERVAL_S):
                    await self._has_new_commits.wait()
            await debounce(self._has_new_commits)  # Operations have priority over subscribers.
            try:
                await self._resync()
                await self._publish_new()
                self.rounds, self.problem = self.rounds + 1, ""
            except (BusUnavailable, WrongLastSequence, OSError) as error:
                self.problem = str(error)
                log.warning(
                    "event_publisher.behind", published=self._published_sequence, why=str(error)
                )
                self._has_new_commits.set()
                self._resync_at = 0.0
                is_local = isinstance(error, AuditIndexError | LogReplicaError)
                await asyncio.sleep(INDEX_RETRY_DELAY_S if is_local else RETRY_DELAY_S)

    async def _resync(self) -> None:
        """If a resync is due, read the last event in the stream and resume after it."""
        now = asyncio.get_running_loop().time()
        if now < self._resync_at:
            return
        try:
            last = await self._bus.last(self._topics.event_stream, timeout_s=RESYNC_TIMEOUT_S)
        except MessageLost:
            last = None
        self._stream_end = None if last is None else last.sequence
        self._resume_after(self._last_published_sequence(last))
        self._resync_at = now + RESYNC_INTERVAL_S

    def _last_published_sequence(self, last: StoredMessage | None) -> int | None:
        """Return the sequence number of the last published event, or None if it is unknown.

        `last` is the last message in the event stream, if any. If it is beyond this writer's tail,
        the result is the tail's last event if a later leader published it. Otherwise the log was
        restored, and the result is None.
        """
        if last is None:
            return None
        last_event = msgspec.json.decode(last.data)
        sequence = int(last_event["sequence"])
        if sequence < self._writer.tail.next_sequence:
            return sequence
        # Either a later leader is already publishing, or the log was restored to an earlier state.
        is_from_successor = int(last_event["term"]) > self._writer.term
        return self._writer.tail.next_sequence - 1 if is_from_successor else None

    def _resume_after(self, sequence: int | None) -> None:
        """Resume publishing after event `sequence`; if it is None, republish the latest events."""
        if sequence is None:
            sequence = max(0, self._writer.tail.next_sequence - 1 - REPUBLISH_EVENTS)
        if sequence != self._published_sequence:
            log.info("event_publisher.resumed", held=sequence, published=self._published_sequence)
        self._published_sequence = sequence

    async def _publish_new(self) -> None:
        """Publish the events that are in the log now, in batches."""
        tail = self._writer.tail
        if self._published_sequence < tail.next_sequence - 1:
            await self._audit.wait_for_replica(tail.position)
        while self._published_sequence < tail.next_sequence - 1:
            entries = await self._audit.entries_after(self._published_sequence, BATCH_EVENTS_MAX)
            if not entries:
                raise LogReplicaError("the log replica lacks the latest records")
            messages = [message_for(entry, self._topics) for entry in entries]
            self._stream_end = await self._bus.publish_all(messages, after=self._stream_end)
            self._published_sequence = int(entries[-1]["sequence"])


def message_for(entry: Mapping[str, str], topics: Topics) -> OutgoingMessage:
    """Return the NATS message for an entry; an oversized one is sent without its details."""
    # Some UUIDs are chosen by a user, or read from a backup target.
    object_class, uuid = (
        entry[key] if _SUBJECT_TOKEN.fullmatch(entry[key]) else UNKNOWN_TOKEN
        for key in ("object_class", "object_uuid")
    )
    data = msgspec.json.encode(entry)
    if len(data) > MESSAGE_BYTES_MAX:
        # nats-server would reject the message. `event.get_log` returns the whole event.
        omitted = {"detail": "{}", "text": "", "refs": "", "truncated": "true"}
        data = msgspec.json.encode({**entry, **omitted})
    return OutgoingMessage(topics.event(object_class, uuid, entry["type"]), data, entry["sequence"])
