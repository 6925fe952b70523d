"""A JetStream client that stores and reads messages and calls the management API.

- "No responders" and status 503 mean that the server is starting or electing a leader, and that
  nothing was stored, so the request is retried until the deadline. After any other missing response
  the outcome is unknown, and the caller must determine it.
- The end of a stream is read from the stream's leader. Any replica may respond to a batch read.
- A request can be lost without an error: NATS routes batch reads to a failed replica until its
  route times out, and drops requests to a stream that has no leader. Reads are therefore resent
  every `RESEND_INTERVAL_S` until a response begins.
- Never send Nats-Expected-Last-Msg-Id, because a mismatch blocks a replicated stream permanently.
"""

import asyncio
import base64
import contextlib
from collections.abc import AsyncGenerator, Sequence
from typing import Any, Final

import msgspec

from shared.messaging.bus import (
    BusUnavailable,
    MessageLost,
    OutgoingMessage,
    StoredMessage,
    WrongLastSequence,
)
from shared.messaging.link import Link, Message, StreamRefused, status_of

MESSAGE_ID: Final = "Nats-Msg-Id"
EXPECTED_LAST_SEQUENCE: Final = "Nats-Expected-Last-Sequence"
BATCH_ID: Final = "Nats-Batch-Id"
BATCH_SEQUENCE: Final = "Nats-Batch-Sequence"
BATCH_COMMIT: Final = "Nats-Batch-Commit"
PUBLISHES_MAX: Final = 1_000
# Yield to the event loop after sending this many messages, which takes about 1 ms.
SENDS_PER_YIELD: Final = 50
READ_BYTES_MAX: Final = 16 * 1024 * 1024
NOT_READY_RETRY_DELAY_S: Final = 0.05
RESEND_INTERVAL_S: Final = 0.25

NO_RESPONDERS: Final = "503"
END_OF_BATCH: Final = "204"
NOT_FOUND: Final = "404"
SERVICE_UNAVAILABLE: Final = 503
# 10071 names the actual last sequence, 10164 does not; both mean that another message was stored.
WRONG_LAST_SEQUENCE_CODES: Final = (10071, 10164)
NO_MESSAGE_FOUND: Final = 10037
# A message of an atomic batch was lost, or is a duplicate.
BROKEN_BATCH_CODES: Final = (10176, 10201)


class JetStream:
    """A JetStream client on one connection."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._publishes = asyncio.Semaphore(PUBLISHES_MAX)
        # Whether `store_all` may use atomic batches, which the stream must allow.
        self.supports_batches = False

    async def store(
        self, subject: str, data: bytes, *, headers: dict[str, str] | None = None, timeout_s: float
    ) -> int:
        """Store a message, and return its sequence number.

        At most PUBLISHES_MAX calls are in flight, and further calls wait for a slot. The request is
        retried while no stream responds. For a duplicate message ID, the result is the sequence
        number of the earlier message.

        Raises:
            StreamRefused: The stream is full, or a condition in the headers does not hold.
            BusUnavailable: No acknowledgement arrived in time.
        """
        deadline = asyncio.get_running_loop().time() + timeout_s
        async with self._publish_slot(deadline):
            response = await self._request(subject, data, headers=headers, deadline=deadline)
        reply = msgspec.json.decode(response.data)
        if error := reply.get("error"):
            raise StreamRefused(subject, error)
        return int(reply["seq"])

    async def store_all(
        self, messages: Sequence[OutgoingMessage], *, after: int | None, timeout_s: float
    ) -> int:
        """Store messages consecutively after `after`, and return the last one's sequence number.

        If the stream supports atomic batches, all messages or none are stored, in one write to
        disk. Otherwise only the first and the last message are acknowledged, because an
        acknowledgement costs the server as much as a store. Each message is conditional on its
        predecessor being the stream's last, so the last acknowledgement confirms all of them.

        `messages` must not be empty. If `after` is None, they are appended wherever the stream
        ends.

        Raises:
            WrongLastSequence: The stream does not end at `after`, or some messages were lost.
            BusUnavailable: Not all messages were acknowledged in time.
        """
        deadline = asyncio.get_running_loop().time() + timeout_s
        if self.supports_batches and len(messages) > 1:
            return await self._store_batch(messages, after, deadline)
        first, *others = messages
        end = await self._store_after(after, first, deadline)
        for message in others[:-1]:
            await self._link.send(
                message.subject, message.data, headers=_append_headers(end, message)
            )
            end += 1
            await _yield_periodically(end)
        return await self._store_after(end, others[-1], deadline) if others else end

    async def _store_batch(
        self, messages: Sequence[OutgoingMessage], after: int | None, deadline: float
    ) -> int:
        batch = self._link.new_inbox()  # used only as a unique ID
        headers = [
            {**_append_headers(None, message), BATCH_ID: batch, BATCH_SEQUENCE: str(position)}
            for position, message in enumerate(messages, 1)
        ]
        headers[0] |= _append_headers(after, messages[0])
        headers[-1][BATCH_COMMIT] = "1"
        for index, message in enumerate(messages[:-1]):
            await self._link.send(message.subject, message.data, headers=headers[index])
            await _yield_periodically(index)
        last = messages[-1]
        remaining_s = deadline - asyncio.get_running_loop().time()
        try:
            return await self.store(
                last.subject, last.data, headers=headers[-1], timeout_s=remaining_s
            )
        except StreamRefused as refusal:
            is_conflict = refusal.code in (*WRONG_LAST_SEQUENCE_CODES, *BROKEN_BATCH_CODES)
            if after is not None and is_conflict:
                raise WrongLastSequence(after) from refusal
            raise

    async def _store_after(
        self, after: int | None, message: OutgoingMessage, deadline: float
    ) -> int:
        try:
            sequence = await self.store(
                message.subject,
                message.data,
                headers=_append_headers(after, message),
                timeout_s=deadline - asyncio.get_running_loop().time(),
            )
        except StreamRefused as refusal:
            if after is not None and refusal.code in WRONG_LAST_SEQUENCE_CODES:
                raise WrongLastSequence(after) from refusal
            raise
        if after is not None and sequence != after + 1:  # A duplicate, stored earlier.
            raise WrongLastSequence(after)
        return sequence

    async def store_expecting(
        self, subject: str, data: bytes, *, header: str, sequence: int, timeout_s: float
    ) -> int:
        """Store a message only if the last sequence number equals `sequence` (compare-and-set).

        `header` names the JetStream header with the condition. It selects whether the last sequence
        number of the whole stream or that of `subject` is compared.

        Returns:
            The sequence number of the new message.

        Raises:
            WrongLastSequence: The condition does not hold.
            BusUnavailable: No acknowledgement arrived in time.
        """
        try:
            return await self.store(
                subject, data, headers={header: str(sequence)}, timeout_s=timeout_s
            )
        except StreamRefused as refusal:
            if refusal.code in WRONG_LAST_SEQUENCE_CODES:
                raise WrongLastSequence(sequence) from refusal
            raise

    async def read(
        self, stream: str, *, after: int, limit: int, timeout_s: float
    ) -> list[StoredMessage]:
        """Return up to `limit` messages after the sequence number `after`, from any replica.

        This uses a batched direct get, which needs no consumer.

        The result has at most about READ_BYTES_MAX bytes, so a short list does not mean that the
        stream ends there.

        Raises:
            BusUnavailable: No response arrived in time, or it was incomplete.
        """
        query = msgspec.json.encode({"seq": after + 1, "batch": limit, "max_bytes": READ_BYTES_MAX})
        deadline = asyncio.get_running_loop().time() + timeout_s
        subject = f"$JS.API.DIRECT.GET.{stream}"
        while True:
            *messages, end = await self._link.request_many(
                subject, query, deadline=deadline, is_last=_has_status, resend_s=RESEND_INTERVAL_S
            )
            if status_of(end) != NO_RESPONDERS:
                break
            await _wait_before_retry(deadline, f"no stream responds on {subject}")
        if status_of(end) == NOT_FOUND and not messages:
            return []
        if status_of(end) != END_OF_BATCH:
            raise BusUnavailable(f"reading {stream} after {after}: {end.headers}")
        found = [_to_stored_message(message) for message in messages]
        last_sequence = int((end.headers or {}).get("Nats-Last-Sequence", 0))
        if found and found[-1].sequence != last_sequence:
            raise BusUnavailable(f"reading {stream} after {after}: the response is incomplete")
        return found

    async def last(self, stream: str, *, timeout_s: float) -> StoredMessage | None:
        """Return a stream's last message as its leader has it, or None if the stream is empty.

        nats-server 2.15 reports a damaged last message as missing, and may no longer count it.
        vmpool's streams remove messages oldest first, so a missing last message in a non-empty
        stream means damage.

        Raises:
            MessageLost: The stream counts the message but does not return it.
            BusUnavailable: No response arrived in time.
        """
        state = (await self.info(stream, timeout_s=timeout_s))["state"]
        last = state["last_seq"]
        if not state["messages"]:
            return None
        message = await self._get(
            stream, {"seq": last}, timeout_s=timeout_s, resend_s=RESEND_INTERVAL_S
        )
        if message is None:
            raise MessageLost(stream, last)
        return message

    async def last_on_subject(
        self, stream: str, subject: str, *, timeout_s: float, resend_s: float | None
    ) -> StoredMessage | None:
        """Return the last message on `subject` from the stream's leader, or None if there is none.

        `subject` may contain wildcards. With `resend_s`, an unanswered request is sent again at
        that interval.
        """
        query = {"last_by_subj": subject}
        return await self._get(stream, query, timeout_s=timeout_s, resend_s=resend_s)

    async def info(self, stream: str, *, timeout_s: float) -> dict[str, Any]:
        """Return the configuration and the state of a stream from the stream's leader.

        Raises:
            StreamRefused: The stream does not exist.
            BusUnavailable: No response arrived in time.
        """
        return await self.api(
            f"STREAM.INFO.{stream}", {}, timeout_s=timeout_s, resend_s=RESEND_INTERVAL_S
        )

    async def _get(
        self, stream: str, query: dict[str, Any], *, timeout_s: float, resend_s: float | None = None
    ) -> StoredMessage | None:
        try:
            reply = await self.api(
                f"STREAM.MSG.GET.{stream}", query, timeout_s=timeout_s, resend_s=resend_s
            )
        except StreamRefused as refusal:
            if refusal.code == NO_MESSAGE_FOUND:
                return None
            raise
        message = reply["message"]
        data = base64.b64decode(message.get("data", ""))
        return StoredMessage(message["seq"], message["subject"], data)

    async def api(
        self, name: str, body: dict[str, Any], *, timeout_s: float, resend_s: float | None = None
    ) -> dict[str, Any]:
        """Call the management API endpoint `$JS.API.<name>`, and return the decoded response.

        The call is retried while JetStream reports that it is unavailable. With `resend_s`, an
        unanswered request is also sent again at that interval, so pass it only for read-only calls.

        Raises:
            StreamRefused: The response is an error.
            BusUnavailable: No response arrived in time.
        """
        deadline = asyncio.get_running_loop().time() + timeout_s
        while True:
            response = await self._request(
                f"$JS.API.{name}", msgspec.json.encode(body), deadline=deadline, resend_s=resend_s
            )
            reply: dict[str, Any] = msgspec.json.decode(response.data)
            if not (error := reply.get("error")):
                return reply
            refusal = StreamRefused(name, error)
            if refusal.status != SERVICE_UNAVAILABLE:
                raise refusal
            await _wait_before_retry(deadline, str(refusal))

    async def _request(
        self,
        subject: str,
        data: bytes,
        *,
        headers: dict[str, str] | None = None,
        deadline: float,
        resend_s: float | None = None,
    ) -> Message:
        """Send a request and return the first response, retrying while there are no responders.

        `deadline` is in event loop time. With `resend_s`, an unanswered request is sent again at
        that interval.

        Raises:
            BusUnavailable: No response arrived before the deadline, or the connection was lost.
        """
        while True:
            responses = await self._link.request_many(
                subject,
                data,
                headers=headers,
                deadline=deadline,
                is_last=_any_response,
                resend_s=resend_s,
            )
            if status_of(responses[0]) != NO_RESPONDERS:
                return responses[0]
            await _wait_before_retry(deadline, f"no stream responds on {subject}")

    @contextlib.asynccontextmanager
    async def _publish_slot(self, deadline: float) -> AsyncGenerator[None]:
        if self._publishes.locked():
            try:
                async with asyncio.timeout_at(deadline):
                    await self._publishes.acquire()
            except TimeoutError as error:
                raise BusUnavailable(
                    "too many publishes are waiting for an acknowledgement"
                ) from error
        else:
            await self._publishes.acquire()  # does not wait, so it needs no time limit
        try:
            yield
        finally:
            self._publishes.release()


async def _yield_periodically(sent: int) -> None:
    if sent % SENDS_PER_YIELD == 0:
        await asyncio.sleep(0)


async def _wait_before_retry(deadline: float, reason: str) -> None:
    """Sleep before a retry, or raise BusUnavailable if that would pass the deadline."""
    if asyncio.get_running_loop().time() + NOT_READY_RETRY_DELAY_S > deadline:
        raise BusUnavailable(reason)
    await asyncio.sleep(NOT_READY_RETRY_DELAY_S)


def _append_headers(after: int | None, message: OutgoingMessage) -> dict[str, str]:
    """Return the headers that store a message directly after `after`, or at the end for None."""
    headers = {MESSAGE_ID: message.message_id}
    return headers if after is None else {**headers, EXPECTED_LAST_SEQUENCE: str(after)}


def _any_response(_: Message) -> bool:
    return True


def _has_status(response: Message) -> bool:
    return response.headers is not None and "Status" in response.headers


def _to_stored_message(message: Message) -> StoredMessage:
    headers = message.headers or {}
    return StoredMessage(int(headers["Nats-Sequence"]), headers["Nats-Subject"], message.data)
