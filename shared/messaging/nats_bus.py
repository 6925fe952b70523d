"""The message bus implementation on NATS, based on nats-py.

Each of these rules follows from an observed failure:

- nats-py's publish and subscribe can lose a cancellation, so each use checks for one afterwards
  (`_cancellable`).
- A request waits on its own future with a timer, never in `wait_for` around the library. A lost
  connection fails the request immediately.
"""

import asyncio
import contextlib
import itertools
import logging
import random
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import nats.errors
import structlog
from nats.aio.client import Client
from nats.aio.subscription import Subscription as NatsSubscription

from shared.messaging import discard as nats_discard
from shared.messaging import streams as nats_streams
from shared.messaging.bus import BusUnavailable, Handler, OutgoingMessage, StoredMessage
from shared.messaging.jetstream import (
    EXPECTED_LAST_SEQUENCE,
    MESSAGE_ID,
    NO_RESPONDERS,
    RESEND_INTERVAL_S,
    JetStream,
)
from shared.messaging.link import Message, assert_fits, status_of
from shared.messaging.nkeys import Nkey, NotAnNkey
from shared.messaging.rate_limit import HOST_WILDCARD, LimitedSubscription, PoolHosts
from shared.messaging.reconnect import ReconnectingClient
from shared.messaging.server_change import LEASE_PATIENCE_S, STORE_PATIENCE_S, FailureStreak
from shared.messaging.service import Service
from shared.messaging.topics import Topics
from shared.process.text_files import read_text_file
from shared.tls.trust import explain_verification_error

PING_INTERVAL_S: Final = 0.5
# The connection is closed after this many unanswered pings. Packet loss is thus detected in 1 to
# 1.5 s, before other masters conclude that an isolated leader has failed.
PINGS_UNANSWERED_MAX: Final = 2
# The interval if the only server is on this machine, where no packets are lost and no failover is
# possible.
LOCAL_PING_INTERVAL_S: Final = 3.0
CONNECT_TIMEOUT_S: Final = 1
RECONNECT_DELAY_S: Final = 0.1
# For errors that nats-py does not retry, such as an unreadable key file.
OPEN_RETRY_DELAY_S: Final = 2.0
CLOSE_TIMEOUT_S: Final = 2
PONG_TIMEOUT_S: Final = 5
SEND_BUFFER_BYTES_MAX: Final = 16 * 1024 * 1024
PENDING_MESSAGES_MAX: Final = 1_000_000
PENDING_BYTES_MAX: Final = 256 * 1024 * 1024

log = structlog.get_logger(__name__)

# asyncio warns whenever a server closes a TLS connection that the library reads from.
logging.getLogger("asyncio").addFilter(lambda line: "eof_received()" not in line.getMessage())


@dataclass(frozen=True, slots=True, kw_only=True)
class Credentials:
    """NATS credentials. Empty fields are not used, and `tls` is for servers that require TLS."""

    user: str = ""
    password: str = field(default="", repr=False)
    token: str = field(default="", repr=False)
    nkey_seed_file: str = ""
    tls: ssl.SSLContext | None = None


class UntrustedServers(BusUnavailable):
    """The certificate of every server failed verification."""


async def connect(
    urls: Sequence[str],
    *,
    name: str,
    credentials: Credentials | None = None,
    timeout_s: float = 10.0,
) -> NatsBus:
    """Connect to one of `urls`. The connection then reconnects automatically and indefinitely.

    Raises:
        UntrustedServers: No server has a trusted certificate. This does not wait for the timeout.
        BusUnavailable: No server accepted the connection in time.
    """
    bus = NatsBus(ReconnectingClient())
    opening = asyncio.create_task(bus.open(urls, name, credentials or Credentials()))
    untrusted_waiter = asyncio.create_task(bus.untrusted.wait())
    try:
        await asyncio.wait(
            {opening, untrusted_waiter}, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
        )
        if is_open := opening.done():
            opening.result()
    except BaseException:
        await _cancel_and_wait(opening)
        await bus.close()
        raise
    finally:
        untrusted_waiter.cancel()
    if not is_open:
        await _cancel_and_wait(opening)
        await bus.close()
        failure = UntrustedServers if bus.untrusted.is_set() else BusUnavailable
        raise failure(f"no connection to {', '.join(urls)}: {bus.last_error}")
    return bus


@contextlib.asynccontextmanager
async def connect_in_background(
    urls: Sequence[str],
    *,
    name: str,
    credentials: Credentials,
    ping_interval_s: float = PING_INTERVAL_S,
) -> AsyncIterator[NatsBus]:
    """Yield a bus immediately, connect it in the background, and close it after the block.

    Until a server accepts the connection, requests wait and then time out. A caller that need not
    detect a lost connection quickly can pass a longer `ping_interval_s`.
    """
    bus = NatsBus(ReconnectingClient())

    async def open_with_retries() -> None:
        while True:
            try:
                return await bus.open(urls, name, credentials, ping_interval_s)
            except (BusUnavailable, OSError) as error:
                log.error("nats.not_connected", why=str(error))  # noqa: TRY400 - not a bug
            await asyncio.sleep(OPEN_RETRY_DELAY_S)

    opening = asyncio.create_task(open_with_retries(), name="connecting to NATS")
    opening.add_done_callback(_log_failure)
    try:
        yield bus
    finally:
        await _cancel_and_wait(opening)
        await bus.close()


def _log_failure(opening: asyncio.Task[None]) -> None:
    if not opening.cancelled() and (error := opening.exception()) is not None:
        log.error("nats.not_connected", why=str(error))


class NatsBus:
    """The `Bus` implementation over one NATS connection. Create it with `connect`."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._inbox = ""
        self._requests: dict[str, _PendingRequest] = {}
        self._request_count = 0
        self._up = asyncio.Event()
        self._streams = JetStream(self)
        self.last_error: str = "no response"
        # Set once no server's certificate is trusted.
        self.untrusted = asyncio.Event()
        self._untrusted_count = 0
        # Set on masters, to enable the per-host rate limit.
        self.hosts: PoolHosts | None = None
        # Set on hosts: by the subject of lease requests, whether a response is from a working leader.
        self.lease_checks: dict[str, Callable[[bytes], bool]] = {}
        self.store_failures = FailureStreak(STORE_PATIENCE_S, self._change_server)
        self._lease_failures = FailureStreak(LEASE_PATIENCE_S, self._change_server)

    # --- the Bus port -------------------------------------------------------------------------

    async def request(self, subject: str, data: bytes, *, timeout_s: float) -> bytes:
        """Send a request to the service on `subject`, and return its response.

        Raises:
            BusUnavailable: No service listens on `subject`, the connection was lost, or no response
                arrived in time.
        """
        response, check = self._request(subject, data, timeout_s), self.lease_checks.get(subject)
        return await (self._lease_failures.observe(response, check) if check else response)

    async def _request(self, subject: str, data: bytes, timeout_s: float) -> bytes:
        deadline = asyncio.get_running_loop().time() + timeout_s
        responses = await self.request_many(
            subject, data, deadline=deadline, is_last=lambda _: True
        )
        if status_of(responses[0]) == NO_RESPONDERS:
            raise BusUnavailable(f"no responders on {subject}")
        return responses[0].data

    async def serve(self, subject: str, handler: Handler) -> Service:
        """Respond to requests on `subject` with `handler`, until the returned service is closed.

        The number of concurrent handlers is limited. If `hosts` is set and the subject has a host
        wildcard, each host's requests are also rate-limited.

        The call returns once the server has the subscription. If it fails or is cancelled, it
        unsubscribes again.

        Raises:
            BusUnavailable: The bus is not connected, or the server did not confirm in time.
        """
        if not self._inbox:
            # nats-py drops all existing subscriptions if the first connection attempt breaks.
            await self._wait_until_connected(asyncio.get_running_loop().time() + PONG_TIMEOUT_S)
        service = Service(handler, self.send)
        try:
            if self.hosts is not None and HOST_WILDCARD in subject:
                limited = LimitedSubscription(self._client, subject, service.on_request, self.hosts)
                service.subscription = limited
                with _cancellable():
                    await limited.subscribe()
            else:
                service.subscription = await self.listen(subject, service.on_request)
            await self._flush()
        except BaseException:
            with _cancellable():
                await service.close()
            raise
        return service

    async def _flush(self) -> None:
        """Wait until the server has read everything sent so far. This needs no publish permission.

        Raises:
            BusUnavailable: The server did not respond to a ping in time, or the connection is
                closed.
        """
        try:
            with _cancellable():
                # nats-py writes a ping ahead of its buffered data, so only the second one follows
                # that data.
                await self._client.flush(PONG_TIMEOUT_S)
                await self._client.flush(PONG_TIMEOUT_S)
        except (nats.errors.Error, OSError) as error:
            raise BusUnavailable(f"no pong: {error!r}") from error

    async def publish(
        self, subject: str, data: bytes, *, message_id: str = "", timeout_s: float = 5.0
    ) -> int:
        """Store a message and return its sequence number. Concurrent callers share the connection.

        The stream ignores a duplicate `message_id`; "" disables this check. `Bus.publish` lists the
        errors.
        """
        headers = {MESSAGE_ID: message_id} if message_id else None
        return await self._streams.store(subject, data, headers=headers, timeout_s=timeout_s)

    async def publish_all(
        self, messages: Sequence[OutgoingMessage], *, after: int | None, timeout_s: float = 5.0
    ) -> int:
        """Store messages consecutively in one stream, and return the last one's sequence number.

        The stream must end at the sequence number `after`; None appends unconditionally.
        `Bus.publish_all` lists the errors.
        """
        return await self._streams.store_all(messages, after=after, timeout_s=timeout_s)

    async def publish_expecting(
        self, subject: str, data: bytes, *, last_sequence: int, timeout_s: float = 5.0
    ) -> int:
        """Store a message only if the stream's last sequence is `last_sequence`.

        Return the new message's sequence number. `Bus.publish_expecting` lists the errors.
        """
        return await self._streams.store_expecting(
            subject,
            data,
            header=EXPECTED_LAST_SEQUENCE,
            sequence=last_sequence,
            timeout_s=timeout_s,
        )

    async def read(
        self, stream: str, *, after: int, limit: int, timeout_s: float = 5.0
    ) -> list[StoredMessage]:
        """Return up to `limit` messages with sequence numbers above `after`, from any replica.

        The result is also limited in bytes, so a short list does not mean that the stream ends
        there.

        Raises:
            BusUnavailable: No response arrived in time, or it was incomplete.
        """
        return await self._streams.read(stream, after=after, limit=limit, timeout_s=timeout_s)

    async def last(self, stream: str, *, timeout_s: float = 5.0) -> StoredMessage | None:
        """Return a stream's last message as its leader has it, or None if it is empty.

        `Bus.last` lists the errors.
        """
        return await self._streams.last(stream, timeout_s=timeout_s)

    async def discard(self, stream: str, *, up_to: int) -> bool:
        """Remove a batch of a stream's oldest messages, and return whether more can be removed.

        No message after the sequence number `up_to` is removed.

        While a replica of the stream is unreachable or behind, nothing is removed and the result is
        False.
        """
        return await nats_discard.discard(self._streams, stream, up_to=up_to)

    # --- startup and shutdown

    async def ensure_streams(
        self, topics: Topics, replicas: int = 1, *, timeout_s: float = 10.0
    ) -> None:
        """Create the pool's streams and leader bucket if missing, and check their settings.

        This also lifts a limit that an interrupted `discard` has left, and lets `publish_all` use
        atomic batches if the events stream allows them.

        Raises:
            WrongStream: An existing stream has an unsafe setting, which the message names.
            BusUnavailable: No response arrived in time.
        """
        self._streams.supports_batches = await nats_streams.ensure_streams(
            self._streams, topics, replicas=replicas, timeout_s=timeout_s
        )

    async def begin_log_after(self, topics: Topics, position: int, replicas: int = 1) -> None:
        """Recreate the empty event log stream so that its first record has `position` + 1.

        Raises:
            WrongStream: The stream is not empty.
            BusUnavailable: No response arrived in time.
        """
        await nats_streams.begin_log_after(self._streams, topics, position, replicas=replicas)

    async def delete_log(self, topics: Topics) -> None:
        """Delete the event log stream. The caller must have a copy of all its records.

        Raises:
            BusUnavailable: No response arrived in time.
        """
        await self._streams.api(
            f"STREAM.DELETE.{topics.log_stream}", {}, timeout_s=nats_streams.API_TIMEOUT_S
        )

    async def open(
        self,
        urls: Sequence[str],
        name: str,
        credentials: Credentials,
        ping_interval_s: float = PING_INTERVAL_S,
    ) -> None:
        """Establish the first connection, retrying until it succeeds or is cancelled.

        Then subscribe to the reply inbox, and mark the connection as up. If the only server is on
        this machine, the ping interval is raised to at least LOCAL_PING_INTERVAL_S.
        """
        await self._connect(urls, name, credentials, ping_interval_s)
        if len(self._client.servers) == 1 and self._is_server_local():
            self._client.options["ping_interval"] = max(ping_interval_s, LOCAL_PING_INTERVAL_S)
        self._inbox = f"{self.new_inbox()}."
        await self.listen(f"{self._inbox}*", self._on_reply)
        self._up.set()

    async def _connect(
        self, urls: Sequence[str], name: str, credentials: Credentials, ping_interval_s: float
    ) -> None:
        await self._client.connect(
            # Shuffled here, because the library would shuffle again and might first retry the
            # server that was just lost.
            random.sample(urls, len(urls)),
            dont_randomize=True,
            name=name,
            user=credentials.user or None,
            password=credentials.password or None,
            token=credentials.token or None,
            signature_cb=self._signer(credentials),
            tls=credentials.tls,
            max_reconnect_attempts=-1,
            reconnect_time_wait=RECONNECT_DELAY_S,  # type: ignore[arg-type]  # it only sleeps
            connect_timeout=CONNECT_TIMEOUT_S,
            ping_interval=ping_interval_s,  # type: ignore[arg-type]  # it only sleeps
            discovered_server_cb=partial(self._on_server_discovered, ping_interval_s),
            max_outstanding_pings=PINGS_UNANSWERED_MAX,
            pending_size=SEND_BUFFER_BYTES_MAX,
            disconnected_cb=self._on_down,
            reconnected_cb=self._on_up,
            error_cb=self._on_error,
            closed_cb=self._on_closed,
        )

    def server_addresses(self) -> list[str]:
        """Return HOST:PORT of the configured servers, and of those that the cluster announced."""
        return sorted({url.netloc.rpartition("@")[2] for url in self._client.servers})

    def _is_server_local(self) -> bool:
        """Return whether both ends of the connection have the same IP address."""
        connection = self._client._transport._io_writer  # type: ignore[union-attr]
        ends = (connection.get_extra_info(name) for name in ("sockname", "peername"))
        local, remote = (end and end[0] for end in ends)
        return bool(local == remote)

    async def _on_server_discovered(self, ping_interval_s: float) -> None:
        self._client.options["ping_interval"] = ping_interval_s

    def _signer(self, credentials: Credentials) -> Callable[[str], bytes] | None:
        """Return a callback that signs the server's nonce with the nkey, or None without an nkey.

        The public key is also set on the client.

        Raises:
            BusUnavailable: The seed file does not contain a valid nkey.
        """
        if not credentials.nkey_seed_file:
            return None
        try:
            key = Nkey.from_seed(read_text_file(Path(credentials.nkey_seed_file)).strip())
        except NotAnNkey as error:
            raise BusUnavailable(f"{credentials.nkey_seed_file}: {error}") from error
        # nats-py sets this only if it reads the seed itself, which needs an additional package.
        self._client._public_nkey = key.public
        return lambda challenge: key.sign(challenge.encode())

    async def close(self) -> None:
        """Close the connection. Pending requests fail with BusUnavailable.

        A graceful close is abandoned after CLOSE_TIMEOUT_S. A reconnection in progress is
        cancelled.
        """
        self._up.clear()
        # Close in a separate task. nats-py may await a task that it has cancelled, which would
        # cancel the caller.
        closing = asyncio.create_task(self._client.close())
        try:
            await asyncio.wait({closing}, timeout=CLOSE_TIMEOUT_S)
        finally:
            await _cancel_and_wait(closing)
        # The process waits for all tasks when it exits, so this one must end too.
        if reconnecting := self._client._reconnection_task:
            await _cancel_and_wait(reconnecting)
        await self._on_closed()

    # --- the Link interface for the JetStream modules -------------------------------------------

    @property
    def is_closed(self) -> bool:
        """Return whether the connection is closed permanently."""
        return self._client.is_closed

    def new_inbox(self) -> str:
        """Return a new, unique reply subject."""
        return self._client.new_inbox()

    async def listen(
        self, subject: str, on_message: Callable[[Any], Awaitable[None]]
    ) -> NatsSubscription:
        """Subscribe to `subject`. `on_message` is awaited sequentially.

        Raises:
            BusUnavailable: The client cannot subscribe, for example because it is closed.
        """
        try:
            with _cancellable():
                return await self._client.subscribe(
                    subject,
                    cb=on_message,
                    pending_msgs_limit=PENDING_MESSAGES_MAX,
                    pending_bytes_limit=PENDING_BYTES_MAX,
                )
        except nats.errors.Error as error:
            raise BusUnavailable(f"cannot subscribe to {subject}: {error!r}") from error

    async def send(
        self, subject: str, data: bytes, *, reply: str = "", headers: dict[str, str] | None = None
    ) -> None:
        """Publish a core NATS message, which is delivered at most once and not acknowledged.

        Raises:
            MessageTooLarge: The message exceeds the server's size limit.
            BusUnavailable: The connection is closed, or its send buffer is full.
        """
        assert_fits(data, headers, self._client.max_payload)
        try:
            with _cancellable():
                await self._client.publish(subject, data, reply=reply, headers=headers)
        except (nats.errors.Error, OSError) as error:
            raise BusUnavailable(f"cannot send on {subject}: {error!r}") from error

    async def request_many(
        self,
        subject: str,
        data: bytes,
        *,
        headers: dict[str, str] | None = None,
        deadline: float,
        is_last: Callable[[Message], bool],
        resend_s: float | None = None,
    ) -> list[Message]:
        """Send a request, and return all replies up to the first one for which `is_last` is true.

        With `resend_s`, the request is sent again at that interval until a response begins.

        If the connection is down, the call first waits for it until `deadline`.

        Raises:
            BusUnavailable: `deadline` (event loop time) has passed, or the connection was lost.
        """
        await self._wait_until_connected(deadline)
        self._request_count += 1
        token = str(self._request_count)
        request = self._requests[token] = _PendingRequest(is_last)
        loop = asyncio.get_running_loop()
        timer = loop.call_at(
            deadline, request.fail, f"timed out waiting for a response on {subject}"
        )
        try:
            for attempt in itertools.count():  # The timer ends the loop at the deadline.
                inbox = f"{self._inbox}{token}-{attempt}"
                await self.send(subject, data, reply=inbox, headers=headers)
                if resend_s is None:
                    break
                await asyncio.wait({request.done}, timeout=resend_s)
                if request.replies or request.done.done():
                    break
            await request.done
        finally:
            timer.cancel()
            del self._requests[token]
            request.drop()
        return request.replies

    # --- internal ---------------------------------------------------------------------------------

    async def _wait_until_connected(self, deadline: float) -> None:
        if self._up.is_set():
            return
        if self.is_closed:
            raise BusUnavailable("the connection was closed")
        try:
            async with asyncio.timeout_at(deadline):
                await self._up.wait()
        except TimeoutError as error:
            raise BusUnavailable(f"not connected: {self.last_error}") from error

    async def _on_reply(self, reply: Message) -> None:
        token, _, _attempt = reply.subject[len(self._inbox) :].partition("-")
        request = self._requests.get(token)
        if request is not None:  # Otherwise the reply is too late.
            request.add_reply(reply)

    async def _change_server(self) -> None:
        if self._up.is_set() and len(self.server_addresses()) > 1:
            self.last_error = "requests through this server go unanswered"
            await self._client.force_reconnect()

    async def _on_up(self) -> None:
        log.info("bus.reconnected")
        self._lease_failures.end()
        self.store_failures.end()
        self._up.set()

    async def _on_down(self) -> None:
        if self._up.is_set():
            log.warning("bus.disconnected", error=self.last_error)
        self._up.clear()
        self._fail_pending_requests("the connection was lost")

    async def _on_closed(self) -> None:
        self._up.clear()
        self._fail_pending_requests("the connection was closed")

    async def _on_error(self, error: Exception) -> None:
        # A server that rejects the credentials reports that and then resets the connection; keep
        # the first error.
        is_echo = isinstance(error, ConnectionResetError) and "Authorization" in self.last_error
        if not is_echo:
            self.last_error = repr(error)
            # The library tries the servers in turn.
            self._untrusted_count += 1
            if isinstance(error, ssl.SSLCertVerificationError):
                self.last_error = explain_verification_error(error)
            else:
                self._untrusted_count = 0
            if self._untrusted_count >= len(self._client.servers):
                self.untrusted.set()
        if isinstance(error, nats.errors.SlowConsumerError):
            # Replies were dropped, and an incomplete batch must not look like lost messages in the
            # stream.
            self._fail_pending_requests("replies were dropped because they arrived too fast")
        if self._up.is_set():
            log.warning("bus.error", error=self.last_error)

    def _fail_pending_requests(self, why: str) -> None:
        for request in self._requests.values():
            request.fail(why)


class NatsKeyValue:
    """The `KeyValue` implementation: one key of a KV bucket without a TTL.

    Reads always go to the stream's leader. NATS drops a request while the stream has no leader, as
    just after its creation, so an unanswered read is sent again.

    The election turns `resends_reads` off. A standby master that polls the leader key must notice
    each outage of the stream, during which the leader cannot renew the key.
    """

    def __init__(self, bus: NatsBus, bucket: str, key: str, *, resends_reads: bool = True) -> None:
        self._resend_s = RESEND_INTERVAL_S if resends_reads else None
        self._streams, self._failures = JetStream(bus), bus.store_failures
        self._stream = f"KV_{bucket}"
        self._subject = f"$KV.{bucket}.{key}"

    async def get(self, *, timeout_s: float) -> tuple[int, bytes] | None:
        """Return (revision, value), None if the key was never written."""
        message = await self._failures.observe(
            self._streams.last_on_subject(
                self._stream, self._subject, timeout_s=timeout_s, resend_s=self._resend_s
            )
        )
        return (message.sequence, message.data) if message is not None else None

    async def put(self, value: bytes, *, revision: int, timeout_s: float) -> int:
        """Write if the key's revision is still `revision`, and return the new revision.

        Revision 0 means that the key was never written. `KeyValue.put` lists the errors.
        """
        request = self._streams.store_expecting(
            self._subject,
            value,
            header="Nats-Expected-Last-Subject-Sequence",
            sequence=revision,
            timeout_s=timeout_s,
        )
        return await self._failures.observe(request)


class _PendingRequest:
    """A request in flight, and the replies received so far."""

    __slots__ = ("done", "is_last", "replies")

    def __init__(self, is_last: Callable[[Message], bool]) -> None:
        self.replies: list[Message] = []
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.is_last = is_last

    def add_reply(self, reply: Message) -> None:
        if self.replies and reply.subject != self.replies[0].subject:
            return  # This message responds to another attempt.
        self.replies.append(reply)
        if self.is_last(reply) and not self.done.done():
            self.done.set_result(None)

    def fail(self, why: str) -> None:
        if not self.done.done():
            self.done.set_exception(BusUnavailable(why))

    def drop(self) -> None:
        if not self.done.cancel() and not self.done.cancelled():
            self.done.exception()  # Retrieved, so that asyncio does not log it if the sender was cancelled.


async def _cancel_and_wait(task: asyncio.Task[None]) -> None:
    """Cancel a task repeatedly until it ends, because nats-py can lose a cancellation.

    An exception of the task is discarded.
    """
    while not task.done():
        task.cancel()
        await asyncio.wait({task}, timeout=RECONNECT_DELAY_S)
    if not task.cancelled():
        task.exception()  # Otherwise asyncio logs it.


@contextlib.contextmanager
def _cancellable() -> Iterator[None]:
    """Raise CancelledError after the block if nats-py swallowed a cancellation inside it."""
    task = asyncio.current_task()
    assert task is not None
    before = task.cancelling()
    try:
        yield
    finally:
        if task.cancelling() > before:
            raise asyncio.CancelledError
