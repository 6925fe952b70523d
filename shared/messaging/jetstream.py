"""JetStream's protocol: stores and reads messages, and calls the management API.

- "No responders" and status 503 mean that the server is starting or electing a leader, and that nothing was stored, so the
  request is repeated until the deadline. After any other missing answer the outcome is unknown, and the caller must find
  out.
- The end of a stream is read from the stream's leader; batch reads may be answered by any replica.
- A request can be lost without an error: NATS routes batch reads to a failed replica until its
  route times out, and drops requests to a stream that has no leader. Reads are therefore resent
  every `RESEND_INTERVAL_S` until a response begins.
- Never send Nats-Expected-Last-Msg-Id: a mismatch blocks a replicated stream permanently.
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
    Outgoing,
    StoredMessage,
    WrongLastSequence,
)
from shared.messaging.link import Link, Message, StreamRefused, status_of

MESSAGE_ID: Final = "Nats-Msg-Id"
EXPECTED_END: Final = "Nats-Expected-Last-Sequence"
BATCH_ID: Final = "Nats-Batch-Id"
BATCH_PLACE: Final = "Nats-Batch-Sequence"
BATCH_END: Final = "Nats-Batch-Commit"
PUBLISHES_MAX: Final = 1_000
# A program does nothing else while it sends so many messages: 1 ms.
SENT_AT_ONCE: Final = 50
READ_BYTES_MAX: Final = 16 * 1024 * 1024
NOT_READY_PAUSE_S: Final = 0.05
RESEND_INTERVAL_S: Final = 0.25

NO_RESPONDERS: Final = "503"
END_OF_BATCH: Final = "204"
NOT_FOUND: Final = "404"
NOT_NOW: Final = 503
# 10071 names the actual last sequence, 10164 does not; both mean that another message was stored.
WRONG_LAST_SEQUENCE_CODES: Final = (10071, 10164)
NO_MESSAGE_FOUND: Final = 10037
# Of an atomic batch: one of its messages was lost, or stored before.
BROKEN_BATCH_CODES: Final = (10176, 10201)


class JetStream:
    """Access to streams over one connection."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._publishes = asyncio.Semaphore(PUBLISHES_MAX)
        # Whether `store_all` may use atomic batches, which the stream must allow.
        self.has_batches = False

    async def store(
        self, subject: str, data: bytes, *, headers: dict[str, str] | None = None, timeout_s: float
    ) -> int:
        """Store a message, and return its sequence.

        Raises:
            StreamRefused: the stream is full, or a condition in the headers does not hold.
            BusUnavailable: no answer in time.
        """
        deadline = asyncio.get_running_loop().time() + timeout_s
        async with self._publish_slot(deadline):
            answer = await self._ask(subject, data, headers=headers, deadline=deadline)
        reply = msgspec.json.decode(answer.data)
        if error := reply.get("error"):
            raise StreamRefused(subject, error)
        return int(reply["seq"])

    async def store_all(
        self, messages: Sequence[Outgoing], *, after: int | None, timeout_s: float
    ) -> int:
        """Store several messages in one stream, each directly after the one before, and return the last one's sequence.

        In an atomic batch all are stored or none, and reach the disk together. Otherwise only the first and the last message
        are acknowledged, as that costs the server as much as storing: each is stored only if the one before it is the
        stream's last, so the last proves all.

        Raises:
            WrongLastSequence: the stream has a different end, or has lost some of them.
            BusUnavailable: not all were stored in time.
        """
        deadline = asyncio.get_running_loop().time() + timeout_s
        if self.has_batches and len(messages) > 1:
            return await self._store_batch(messages, after, deadline)
        first, *others = messages
        end = await self._store_behind(after, first, deadline)
        for message in others[:-1]:
            await self._link.send(message.subject, message.data, headers=_behind(end, message))
            end += 1
            await _let_others_run(end)
        return await self._store_behind(end, others[-1], deadline) if others else end

    async def _store_batch(
        self, messages: Sequence[Outgoing], after: int | None, deadline: float
    ) -> int:
        batch = self._link.new_inbox()  # only because it is unique
        headers = [
            {**_behind(None, message), BATCH_ID: batch, BATCH_PLACE: str(place)}
            for place, message in enumerate(messages, 1)
        ]
        headers[0] |= _behind(after, messages[0])
        headers[-1][BATCH_END] = "1"
        for place, message in enumerate(messages[:-1]):
            await self._link.send(message.subject, message.data, headers=headers[place])
            await _let_others_run(place)
        last = messages[-1]
        left_s = deadline - asyncio.get_running_loop().time()
        try:
            return await self.store(last.subject, last.data, headers=headers[-1], timeout_s=left_s)
        except StreamRefused as refusal:
            is_elsewhere = refusal.code in (*WRONG_LAST_SEQUENCE_CODES, *BROKEN_BATCH_CODES)
            if after is not None and is_elsewhere:
                raise WrongLastSequence(after) from refusal
            raise

    async def _store_behind(self, after: int | None, message: Outgoing, deadline: float) -> int:
        try:
            sequence = await self.store(
                message.subject,
                message.data,
                headers=_behind(after, message),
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
        """Store a message if the sequence to which `header` refers is `sequence`, and return the message's own.

        Raises:
            WrongLastSequence: it is a different one.
            BusUnavailable: no answer in time.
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
        """Return messages by a batched direct get, which needs no consumer and which any replica may answer.

        Raises:
            BusUnavailable: no answer in time, or an incomplete one.
        """
        query = msgspec.json.encode({"seq": after + 1, "batch": limit, "max_bytes": READ_BYTES_MAX})
        deadline = asyncio.get_running_loop().time() + timeout_s
        subject = f"$JS.API.DIRECT.GET.{stream}"
        while True:
            *messages, end = await self._link.ask_until(
                subject, query, deadline=deadline, is_last=_has_status, resend_s=RESEND_INTERVAL_S
            )
            if status_of(end) != NO_RESPONDERS:
                break
            await _pause(deadline, f"no stream answers on {subject}")
        if status_of(end) == NOT_FOUND and not messages:
            return []
        if status_of(end) != END_OF_BATCH:
            raise BusUnavailable(f"reading {stream} after {after}: {end.headers}")
        found = [_stored(message) for message in messages]
        last_sequence = int((end.headers or {}).get("Nats-Last-Sequence", 0))
        if found and found[-1].sequence != last_sequence:
            raise BusUnavailable(f"reading {stream} after {after}: the answer is not whole")
        return found

    async def last(self, stream: str, *, timeout_s: float) -> StoredMessage | None:
        """Return the last message from the stream's leader, None if there is none.

        nats-server 2.15 answers a request for a damaged last message as if there were none, and may no longer count it. Our
        streams lose their last message only after all others.

        Raises:
            MessageLost: the stream counts the message but does not return it.
            BusUnavailable: no answer in time.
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

    async def last_of(self, stream: str, subject: str, *, timeout_s: float) -> StoredMessage | None:
        """Return the last message on `subject` (wildcards allowed) from the stream's leader, None if there is none.

        The request is not resent: a standby polls the leader key, and must notice each outage of
        the stream, because the leader cannot renew the key during one.
        """
        return await self._get(stream, {"last_by_subj": subject}, timeout_s=timeout_s)

    async def info(self, stream: str, *, timeout_s: float) -> dict[str, Any]:
        """Return the configuration and the state of a stream from the stream's leader.

        Raises:
            StreamRefused: the stream does not exist.
            BusUnavailable: no answer in time.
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
        """Call the management API, and return its answer. Pass `resend_s` only for read-only calls.

        Raises:
            StreamRefused: the answer is an error.
            BusUnavailable: no answer in time.
        """
        deadline = asyncio.get_running_loop().time() + timeout_s
        while True:
            answer = await self._ask(
                f"$JS.API.{name}", msgspec.json.encode(body), deadline=deadline, resend_s=resend_s
            )
            reply: dict[str, Any] = msgspec.json.decode(answer.data)
            if not (error := reply.get("error")):
                return reply
            refusal = StreamRefused(name, error)
            if refusal.status != NOT_NOW:
                raise refusal
            await _pause(deadline, str(refusal))

    async def _ask(
        self,
        subject: str,
        data: bytes,
        *,
        headers: dict[str, str] | None = None,
        deadline: float,
        resend_s: float | None = None,
    ) -> Message:
        while True:
            answers = await self._link.ask_until(
                subject,
                data,
                headers=headers,
                deadline=deadline,
                is_last=_any_answer,
                resend_s=resend_s,
            )
            if status_of(answers[0]) != NO_RESPONDERS:
                return answers[0]
            await _pause(deadline, f"no stream answers on {subject}")

    @contextlib.asynccontextmanager
    async def _publish_slot(self, deadline: float) -> AsyncGenerator[None, None]:
        if self._publishes.locked():
            try:
                async with asyncio.timeout_at(deadline):
                    await self._publishes.acquire()
            except TimeoutError as error:
                raise BusUnavailable("too many publishes wait for their answer") from error
        else:
            await self._publishes.acquire()  # does not wait, so it needs no time limit
        try:
            yield
        finally:
            self._publishes.release()


async def _let_others_run(sent: int) -> None:
    if sent % SENT_AT_ONCE == 0:
        await asyncio.sleep(0)


async def _pause(deadline: float, why: str) -> None:
    if asyncio.get_running_loop().time() + NOT_READY_PAUSE_S > deadline:
        raise BusUnavailable(why)
    await asyncio.sleep(NOT_READY_PAUSE_S)


def _behind(after: int | None, message: Outgoing) -> dict[str, str]:
    headers = {MESSAGE_ID: message.message_id}
    return headers if after is None else {**headers, EXPECTED_END: str(after)}


def _any_answer(_: Message) -> bool:
    return True


def _has_status(answer: Message) -> bool:
    return answer.headers is not None and "Status" in answer.headers


def _stored(message: Message) -> StoredMessage:
    headers = message.headers or {}
    return StoredMessage(int(headers["Nats-Sequence"]), headers["Nats-Subject"], message.data)
