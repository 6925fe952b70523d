"""The message bus interface that the master and the agent use.

`shared.messaging.nats_bus` implements it with NATS, and the simulator implements it in memory. Both
pass the same contract tests.

Every call has a timeout, and raises BusUnavailable if no response arrives in time. MessageTooLarge
is raised for a message that the server would reject. Publishing to a stream returns only after the
message is stored.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import structlog

from shared.xenapi.wording import format_sizes

SUBSCRIBE_RETRY_DELAY_S: Final = 1.0
# The max_payload of a pool's nats-servers. It includes the message headers.
MESSAGE_BYTES_MAX: Final = 8 * 1024 * 1024

log = structlog.get_logger(__name__)


class BusUnavailable(OSError):
    """The bus did not respond in time or is unusable. The message may still have been delivered."""


class MessageTooLarge(Exception):
    """A message exceeds the server's size limit. It was not sent, and a retry cannot succeed."""

    def __init__(self, size: int, size_max: int) -> None:
        actual, limit = format_sizes(size, size_max)
        super().__init__(f"a message of {actual} exceeds the limit of {limit}")
        self.size = size
        self.size_max = size_max


class WrongLastSequence(Exception):
    """The stream's last sequence is not the expected one, because another message was stored."""

    def __init__(self, expected: int) -> None:
        super().__init__(f"the stream's last sequence is not {expected}")


class MessageLost(Exception):
    """A stream counts a message but cannot return it, because its store is damaged."""

    def __init__(self, stream: str, sequence: int) -> None:
        super().__init__(f"stream {stream} has lost its message {sequence}")
        self.sequence = sequence


@dataclass(frozen=True, slots=True)
class StoredMessage:
    """A message in a stream."""

    sequence: int
    subject: str
    data: bytes


@dataclass(frozen=True, slots=True)
class OutgoingMessage:
    """A message to store in a stream. The stream ignores a duplicate `message_id`."""

    subject: str
    data: bytes
    message_id: str


# Takes the subject and the data, and returns the response or an awaitable of it. None sends no
# response.
Handler = Callable[[str, bytes], Awaitable[bytes | None] | bytes | None]


class Bus(Protocol):
    """A connection to the message bus."""

    async def request(self, subject: str, data: bytes, *, timeout_s: float) -> bytes:
        """Send a request to the service on `subject`, and return its response. No stream is used.

        Raises:
            BusUnavailable: No response arrived in time.
        """
        ...

    async def serve(self, subject: str, handler: Handler) -> Subscription:
        """Respond to requests on `subject` with the result of `handler(subject, data)`.

        `subject` may contain wildcards. If the handler returns None, no response is sent.
        """
        ...

    async def publish(
        self, subject: str, data: bytes, *, message_id: str = "", timeout_s: float = 5.0
    ) -> int:
        """Store a message in the stream for `subject`, and return its sequence number.

        A `message_id` that the stream has received within the last two minutes is not stored again.

        Raises:
            BusUnavailable: No acknowledgement arrived in time.
        """
        ...

    async def publish_all(
        self, messages: Sequence[OutgoingMessage], *, after: int | None, timeout_s: float = 5.0
    ) -> int:
        """Store messages consecutively in one stream, and return the last one's sequence number.

        The first message must directly follow the sequence number `after`; None appends
        unconditionally. After a failure, the stream has a prefix of the messages, so there are no
        gaps.

        Raises:
            WrongLastSequence: The stream does not end at `after`, or a message is a duplicate or
                was lost.
            BusUnavailable: Not all messages were acknowledged in time. The end of the stream shows
                which ones were stored.
        """
        ...

    async def publish_expecting(
        self, subject: str, data: bytes, *, last_sequence: int, timeout_s: float = 5.0
    ) -> int:
        """Store a message only if the stream ends at `last_sequence` (compare-and-set).

        Returns:
            The sequence number of the new message.

        Raises:
            WrongLastSequence: The stream ends at a different sequence number. Nothing was stored.
            BusUnavailable: No acknowledgement arrived in time. Read the stream's end to learn the
                outcome.
        """
        ...

    async def read(
        self, stream: str, *, after: int, limit: int, timeout_s: float = 5.0
    ) -> list[StoredMessage]:
        """Return up to `limit` messages with sequence numbers above `after`, in order.

        Lost messages appear as gaps in the sequence numbers, for which the caller must check.
        """
        ...

    async def last(self, stream: str, *, timeout_s: float = 5.0) -> StoredMessage | None:
        """Return a stream's last message as its leader has it, or None if the stream is empty.

        Raises:
            MessageLost: The last message cannot be read.
            BusUnavailable: No response arrived in time.
        """
        ...

    async def discard(self, stream: str, *, up_to: int) -> bool:
        """Remove a batch of a stream's oldest messages; return whether more can be removed.

        This works on streams that deny purging. No message after the sequence number `up_to` is
        removed, and some before it may be retained. `up_to` must not be the last message.

        Raises:
            BusUnavailable: No response arrived in time. Some messages may have been removed.
        """
        ...


class Subscription(Protocol):
    """The handle of an active `Bus.serve`."""

    async def close(self) -> None:
        """Stop responding to requests."""
        ...


class KeyValue(Protocol):
    """A single key with compare-and-set on its revision, as used for leader election."""

    async def get(self, *, timeout_s: float) -> tuple[int, bytes] | None:
        """Return (revision, value), None if the key was never written."""
        ...

    async def put(self, value: bytes, *, revision: int, timeout_s: float) -> int:
        """Write the key if its revision is still `revision`, and return the new revision.

        Revision 0 means that the key was never written.

        Raises:
            WrongLastSequence: The key has another revision.
            BusUnavailable: No response arrived in time. Read the key to learn the outcome.
        """
        ...


async def serve_until_cancelled(
    bus: Bus, subject: str, handler: Handler, *, failure_event: str
) -> None:
    """Respond to requests as `Bus.serve` does, until cancelled.

    A failed subscription is retried, and each failure is logged as `failure_event`.
    """
    while True:
        try:
            subscription = await bus.serve(subject, handler)
        except BusUnavailable as error:
            log.warning(failure_event, why=str(error))
            await asyncio.sleep(SUBSCRIBE_RETRY_DELAY_S)
            continue
        try:
            await asyncio.Event().wait()
        finally:
            await subscription.close()
