"""Publishes each event as a JSON message on a NATS stream, exactly once and in order (I15).

Problem: subscribers must see every event once, although the leader can change, and although the
event stream, unlike the event log, can lose some or all of its messages with a server.

Mechanism: an event is published after it is in the log, with its sequence number as the message ID.
Publishing is debounced. A publisher that falls behind reads from the log instead of buffering in
memory. A new leader resumes after the last event in the stream.

Safety: each batch is published on the condition that the stream still ends where the publisher
expects. The stream's end is read again after a failure, and periodically. Events may therefore be
published late, but without gaps.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Sequence
from typing import Final

import msgspec
import structlog

from pool_master.core.log.events import RecordedEvent
from pool_master.core.state.pool import Pool
from pool_master.shell.audit.entries import audit_entry
from pool_master.shell.log.debounce import debounce
from pool_master.shell.log.follower import decode_events
from pool_master.shell.log.stream import EventLog, LogUnavailable
from pool_master.shell.log.writer import Commit, Writer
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

READ_BATCH_RECORDS: Final = 100
# A batch from the log ends with the record that reaches this number, because it is decoded in one step.
READ_BATCH_EVENTS_MAX: Final = 5_000
BUFFERED_RECORDS_MAX: Final = 1_000
# Encoding this many events blocks the event loop for 4 ms.
EVENTS_PER_YIELD: Final = 50
# nats-server syncs its disk six times per batch, regardless of its size, and accepts up to 1,000
# events in one.
BATCH_EVENTS_MAX: Final = 500
MESSAGE_BYTES_MAX: Final = 4 * 1024 * 1024
RETRY_DELAY_S: Final = 0.5
# How many of the log's last records are published if the stream does not show the last published
# event. If the stream was unavailable for a long time and then lost everything, this must reach
# back to before the outage.
REPUBLISH_RECORDS: Final = 2_000
RESYNC_INTERVAL_S: Final = 10.0
RESYNC_TIMEOUT_S: Final = 5.0


class EventPublisher:
    """Publishes the events of the log to subscribers during one leader's term."""

    def __init__(self, bus: Bus, topics: Topics, event_log: EventLog, writer: Writer) -> None:
        self._bus = bus
        self._topics = topics
        self._log = event_log
        self._writer = writer
        self._published_position = 0  # The position in the log up to which events are published.
        self._published_sequence = 0  # The last published event.
        self._stream_end: int | None = None
        self._resync_at = 0.0
        self._recent_commits: deque[Commit] = deque(maxlen=BUFFERED_RECORDS_MAX)
        self._has_new_commits = asyncio.Event()
        self._has_new_commits.set()
        writer.listeners.append(self._on_commit)

    def _on_commit(self, commit: Commit) -> None:
        self._recent_commits.append(commit)
        self._has_new_commits.set()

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
            except (BusUnavailable, LogUnavailable, WrongLastSequence) as error:
                log.warning(
                    "event_publisher.behind", published=self._published_position, why=str(error)
                )
                self._has_new_commits.set()
                self._resync_at = 0.0
                await asyncio.sleep(RETRY_DELAY_S)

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
        """Resume publishing after event `sequence`; if it is None, republish the latest records."""
        tail = self._writer.tail
        if sequence is None:
            self._published_position, self._published_sequence = (
                max(0, tail.position - REPUBLISH_RECORDS),
                0,
            )
        elif sequence != self._published_sequence:
            log.info("event_publisher.resumed", held=sequence, published=self._published_sequence)
            # Assumes at least one event per record. Foreign messages have none, and `_publish_new`
            # then goes back further.
            self._published_position = max(0, tail.position - (tail.next_sequence - 1 - sequence))
            self._published_sequence = sequence

    async def _publish_new(self) -> None:
        """Publish the events of all records up to the writer's tail."""
        while self._published_position < self._writer.tail.position:
            records = await self._read_unpublished()
            if not records:
                # The server that responded does not have the latest records yet.
                await asyncio.sleep(RETRY_DELAY_S)
                continue
            unpublished = [recorded for _, events in records for recorded in events]
            if (
                self._published_sequence
                and unpublished
                and unpublished[0].sequence > self._published_sequence + 1
            ):
                # There were foreign records, so the position was estimated too late in the log.
                self._published_position = max(0, self._published_position - READ_BATCH_RECORDS)
                continue
            await self._publish_all(unpublished)
            self._published_position = records[-1][0]

    async def _publish_all(self, events: Sequence[RecordedEvent]) -> None:
        """Publish those of `events` that are not yet published, in batches."""
        events = [recorded for recorded in events if recorded.sequence > self._published_sequence]
        for number in range(0, len(events), BATCH_EVENTS_MAX):
            batch = events[number : number + BATCH_EVENTS_MAX]
            messages = list[OutgoingMessage]()
            for count, recorded in enumerate(batch, 1):
                messages.append(self._message_for(recorded))
                if count % EVENTS_PER_YIELD == 0:
                    await asyncio.sleep(0)
            self._stream_end = await self._bus.publish_all(messages, after=self._stream_end)
            self._published_sequence = batch[-1].sequence

    async def _read_unpublished(self) -> list[tuple[int, Sequence[RecordedEvent]]]:
        """Return (position, events) of the next unpublished records, from memory or the log.

        Buffered commits that are already published are discarded. The result is empty if the
        responding server does not have the records yet.
        """
        while self._recent_commits and self._recent_commits[0].position <= self._published_position:
            self._recent_commits.popleft()
        if (
            self._recent_commits
            and self._recent_commits[0].position == self._published_position + 1
        ):
            commits = list(self._recent_commits)[:READ_BATCH_RECORDS]
            return [(commit.position, commit.events) for commit in commits]
        stored = await self._log.read(after=self._published_position, limit=READ_BATCH_RECORDS)
        records, count = list[tuple[int, Sequence[RecordedEvent]]](), 0
        for each in stored:
            records.append((each.sequence, decode_events(each.data)))
            if (count := count + len(records[-1][1])) >= READ_BATCH_EVENTS_MAX:
                break
        return records

    def _message_for(self, recorded: RecordedEvent) -> OutgoingMessage:
        """Return the NATS message for an event; an oversized event is sent without its details."""
        entry = audit_entry(recorded)
        object_class, uuid = _topic_object(self._writer.pool, entry["refs"].split())
        topic = self._topics.event(object_class, uuid, entry["type"])
        data = msgspec.json.encode(entry)
        if len(data) > MESSAGE_BYTES_MAX:
            # nats-server would reject the message. `event.get_log` returns the whole event.
            data = msgspec.json.encode(entry | {"detail": "{}", "text": "", "refs": ""})
        return OutgoingMessage(topic, data, str(recorded.sequence))


def _topic_object(pool: Pool, refs: Sequence[str]) -> tuple[str, str]:
    """Return the class and UUID of the first existing VM, host or task in `refs`, else the pool's."""
    for ref in refs:
        stamp = pool.stamps.get(ref)
        if stamp is not None and stamp.object_class in {"VM", "host", "task"}:
            return stamp.object_class, pool.tables[stamp.object_class][ref].uuid
    return "pool", pool.record.uuid
