"""Implements the `Bus` and `KeyValue` port interfaces on a `MemoryBroker` (I23).

Every call crosses the client's link in both directions, and has a deadline on the event loop's
clock. A lost response raises `BusUnavailable`, as it does with NATS. On a good link, a request that
changes nothing at the broker is delayed only on the return path. A closed client counts as crashed,
and receives nothing.
"""

import asyncio
import contextlib
import contextvars
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from shared.messaging.bus import (
    MESSAGE_BYTES_MAX,
    BusUnavailable,
    Handler,
    OutgoingMessage,
    StoredMessage,
    WrongLastSequence,
)
from shared.messaging.link import assert_fits
from vmpool.simulator.memory.broker import (
    DIRECT_READ,
    LEADER_READ,
    MemoryBroker,
    Responder,
)

T = TypeVar("T")

# The deadline, the future for the response, and the subject.
_PendingRequest = tuple[float, asyncio.Future[Any], str]

API_TIMEOUT_S = 5.0


class MemoryService:
    """A subscription that `MemoryBus.serve` has created."""

    def __init__(self, bus: MemoryBus, subject: str, handler: Handler) -> None:
        self._bus = bus
        self._handler = handler
        self._pending_responses: set[asyncio.Future[bytes | None]] = set()
        self._responder = Responder(bus, subject, self._on_request)
        bus.broker.add_responder(self._responder)

    async def close(self) -> None:
        """Unsubscribe, and cancel the handlers that are still running."""
        self._bus.broker.remove_responders(lambda server: server is self._responder)
        self._bus.services = [x for x in self._bus.services if x is not self]
        responses = tuple(self._pending_responses)
        for response in responses:
            response.cancel()
        if responses:
            await asyncio.wait(responses)

    def _on_request(self, subject: str, data: bytes, reply: Callable[[bytes], None]) -> None:
        try:
            response = self._handler(subject, data)
        except Exception as error:  # noqa: BLE001 - recorded for the test
            self._bus.broker.internal_errors.append(error)
            return
        if isinstance(response, Awaitable):
            task = asyncio.ensure_future(response)
            self._pending_responses.add(task)
            task.add_done_callback(partial(self._on_handler_done, subject, reply))
        elif response is not None:
            self._bus.send_fast(subject, reply, response)

    def _on_handler_done(
        self, subject: str, reply: Callable[[bytes], None], task: asyncio.Future[bytes | None]
    ) -> None:
        self._pending_responses.discard(task)
        if task.cancelled():
            return
        if error := task.exception():
            self._bus.broker.internal_errors.append(error)
        elif (response := task.result()) is not None:
            self._bus.send_fast(subject, reply, response)


class MemoryBus:
    """A `shared.messaging.bus.Bus` on a `MemoryBroker`. Fault rules refer to it by `name`."""

    def __init__(self, broker: MemoryBroker, name: str) -> None:
        self.broker = broker
        self.name = name
        self.is_closed = False
        self.arrivals: contextvars.Context | None = None
        self.services: list[MemoryService] = []
        # Pending requests by timeout, in order, so that each timeout needs only one timer.
        self._waiting: dict[float, deque[_PendingRequest]] = {}
        broker.clients.append(self)

    async def close(self) -> None:
        """Close the connection. To other clients this looks like a crash."""
        self.is_closed = True
        if self in self.broker.clients:
            self.broker.clients.remove(self)
        for service in self.services:
            await service.close()

    async def request(self, subject: str, data: bytes, *, timeout_s: float) -> bytes:
        """Send a request to the responders of `subject`, and return the first response.

        Raises:
            BusUnavailable: there are no responders, or no response arrived within `timeout_s`.
        """
        assert_fits(data, None, MESSAGE_BYTES_MAX)
        response: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self.send_fast(subject, self._forward_request, response, subject, data)
        return await self._with_timeout(response, subject, timeout_s)

    def send_fast(self, subject: str, arrive: Callable[..., object], *args: object) -> None:
        """Send a message to the broker, where it calls `arrive(*args)`.

        If the uplink is good, the call is immediate, which saves a timer. The delivery to a client
        takes time anyway.
        """
        if self.broker.has_good_uplink(self, subject):
            arrive(*args)
        else:
            self.broker.send_to_broker(self, subject, arrive, *args)

    def _forward_request(self, response: asyncio.Future[bytes], subject: str, data: bytes) -> None:
        """Forward a request from the broker to all responders that the client can reach.

        `response` receives the first reply, or `BusUnavailable` if there are no responders.
        """
        self.broker.on_request_sent(subject, data)
        responders = self.broker.responders_of(self, subject)
        if not responders:
            error = BusUnavailable(f"no responders for {subject}")
            self.broker.send_to_client(self, subject, _fail, response, error)
        reply = partial(self.broker.send_to_client, self, subject, _resolve, response)
        for responder in responders:
            self.broker.send_to_client(
                responder.client, subject, responder.on_request, subject, data, reply
            )

    async def serve(self, subject: str, handler: Handler) -> MemoryService:
        """Respond to the requests on `subject` with `handler`.

        No response is sent if the handler returns None or raises. Its exceptions are added to the
        broker's `internal_errors`.
        """
        service = MemoryService(self, subject, handler)
        self.services.append(service)
        return service

    async def publish(
        self, subject: str, data: bytes, *, message_id: str = "", timeout_s: float = 5.0
    ) -> int:
        """Append a message to its stream, and return its sequence number.

        A non-empty `message_id` that was seen within the duplicate window is not stored again, and
        the result is the sequence number of the earlier message.
        """
        assert_fits(data, None, MESSAGE_BYTES_MAX)
        return await self.run_write(
            subject, lambda: self.broker.store(subject, data, message_id=message_id), timeout_s
        )

    async def publish_all(
        self, messages: Sequence[OutgoingMessage], *, after: int | None, timeout_s: float = 5.0
    ) -> int:
        """Append messages at consecutive positions, and return the last sequence number.

        Only the first and the last message are acknowledged.

        Raises:
            WrongLastSequence: the stream does not end at `after` (None means any position), or the
                messages were not stored consecutively.
            BusUnavailable: an acknowledgement did not arrive within `timeout_s`.
        """
        for message in messages:
            assert_fits(message.data, None, MESSAGE_BYTES_MAX)
        first, *others = messages
        end = await self._store_after(after, first, timeout_s)
        for message in others[:-1]:
            self.broker.send_to_broker(self, message.subject, self._store_without_ack, end, message)
            end += 1
        return await self._store_after(end, others[-1], timeout_s) if others else end

    async def _store_after(
        self, after: int | None, message: OutgoingMessage, timeout_s: float
    ) -> int:
        store = partial(self._store, after, message)
        sequence = await self.run_write(message.subject, store, timeout_s)
        if after is not None and sequence != after + 1:
            raise WrongLastSequence(after)
        return sequence

    def _store(self, after: int | None, message: OutgoingMessage) -> int:
        return self.broker.store(
            message.subject, message.data, message_id=message.message_id, expected=after
        )

    def _store_without_ack(self, after: int, message: OutgoingMessage) -> None:
        with contextlib.suppress(BusUnavailable, WrongLastSequence):
            self._store(after, message)

    async def publish_expecting(
        self, subject: str, data: bytes, *, last_sequence: int, timeout_s: float = 5.0
    ) -> int:
        """Append a message if the stream ends at `last_sequence`, and return its sequence number.

        Raises:
            WrongLastSequence: the stream ends at a different sequence number.
            BusUnavailable: no acknowledgement arrived, so the message may or may not be stored.
        """
        assert_fits(data, None, MESSAGE_BYTES_MAX)
        return await self.run_write(
            subject, lambda: self.broker.store(subject, data, expected=last_sequence), timeout_s
        )

    async def read(
        self, stream: str, *, after: int, limit: int, timeout_s: float = 5.0
    ) -> list[StoredMessage]:
        """Read up to `limit` messages after the sequence number `after`.

        This is a direct read, so the server may be behind the stream's leader.
        """
        read = partial(self.broker.read, stream, after, limit, self)
        return await self.run_read(DIRECT_READ + stream, read, timeout_s)

    async def last(self, stream: str, *, timeout_s: float = 5.0) -> StoredMessage | None:
        """Read the last message from the stream's leader. Return None if the stream is empty."""
        last = partial(self.broker.last, stream, self)
        return await self.run_read(LEADER_READ + stream, last, timeout_s)

    async def discard(self, stream: str, *, up_to: int) -> bool:
        """Delete the messages up to and including `up_to`. Return whether any of them remain."""
        discard = partial(self.broker.discard, stream, up_to)
        return await self.run_write(LEADER_READ + stream, discard, API_TIMEOUT_S)

    async def run_write(self, subject: str, compute: Callable[[], T], timeout_s: float) -> T:
        """Run `compute` at the broker, with a simulated round trip, and return its result.

        A faulty link may make it run twice or not at all.

        Raises:
            BusUnavailable: no response arrived within `timeout_s`.
        """
        response: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self.broker.send_to_broker(self, subject, self._compute, response, subject, compute)
        return await self._with_timeout(response, subject, timeout_s)

    async def run_read(self, subject: str, compute: Callable[[], T], timeout_s: float) -> T:
        """Run the read-only `compute` at the broker, skipping the uplink's delay if it is good.

        Raises:
            BusUnavailable: no response arrived within `timeout_s`.
        """
        response: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self.send_fast(subject, self._compute, response, subject, compute)
        return await self._with_timeout(response, subject, timeout_s)

    def _compute(self, response: asyncio.Future[T], subject: str, compute: Callable[[], T]) -> None:
        try:
            result = compute()
        except (BusUnavailable, WrongLastSequence) as error:
            self.broker.send_to_client(self, subject, _fail, response, error)
        else:
            self.broker.send_to_client(self, subject, _resolve, response, result)

    def _with_timeout(
        self, response: asyncio.Future[T], subject: str, timeout_s: float
    ) -> asyncio.Future[T]:
        """Arrange for the future to fail with `BusUnavailable` after the timeout, and return it."""
        loop = asyncio.get_running_loop()
        waiting = self._waiting.setdefault(timeout_s, deque())
        until = loop.time() + timeout_s
        if not waiting:
            loop.call_at(until, self._expire_requests, timeout_s, until)
        waiting.append((until, response, subject))
        return response

    def _expire_requests(self, timeout_s: float, now: float) -> None:
        waiting = self._waiting[timeout_s]
        while waiting and (waiting[0][0] <= now or waiting[0][1].done()):
            _, response, subject = waiting.popleft()
            _fail(response, BusUnavailable(f"request on {subject} timed out"))
        if waiting:
            until = waiting[0][0]
            asyncio.get_running_loop().call_at(until, self._expire_requests, timeout_s, until)


def _resolve[T](response: asyncio.Future[T], value: T) -> None:
    if not response.done():
        response.set_result(value)


def _fail[T](response: asyncio.Future[T], error: Exception) -> None:
    if not response.done():
        response.set_exception(error)


class MemoryKeyValue:
    """A `shared.messaging.bus.KeyValue` for one key of a bucket on the broker."""

    def __init__(self, bus: MemoryBus, bucket: str, key: str) -> None:
        self._bus = bus
        self._bucket = bucket
        self._key = key

    async def get(self, *, timeout_s: float) -> tuple[int, bytes] | None:
        """Return (revision, value), or None if the key was never written."""
        bucket_key = (self._bucket, self._key)
        # Simulate the delay in both directions, because milliseconds decide elections.
        get = partial(self._bus.broker.get, bucket_key, self._bus)
        return await self._bus.run_write(LEADER_READ + self._bucket, get, timeout_s)

    async def put(self, value: bytes, *, revision: int, timeout_s: float) -> int:
        """Write the value if the key's revision is still `revision`, and return the new revision.

        The revision of a key that was never written is 0.

        Raises:
            WrongLastSequence: the key has a different revision.
            BusUnavailable: no response arrived, so the value may or may not be stored.
        """
        return await self._bus.run_write(
            self._bucket,
            lambda: self._bus.broker.put((self._bucket, self._key), value, revision=revision),
            timeout_s,
        )
