"""The real message bus when its nats-server is killed."""

import asyncio
import os
import signal
import socket
import ssl
import struct
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path

import pytest
from nats.aio.client import Client

from pool_master.shell.audit.publisher import BATCH_EVENTS_MAX
from shared.messaging import discard
from shared.messaging.bus import (
    MESSAGE_BYTES_MAX,
    BusUnavailable,
    MessageTooLarge,
    OutgoingMessage,
    WrongLastSequence,
    serve_until_cancelled,
)
from shared.messaging.jetstream import JetStream
from shared.messaging.nats_bus import (
    LOCAL_PING_INTERVAL_S,
    PING_INTERVAL_S,
    Credentials,
    NatsBus,
    UntrustedServers,
    connect,
    connect_in_background,
)
from shared.messaging.nkeys import Nkey
from shared.messaging.rate_limit import PoolHosts
from shared.messaging.streams import WrongStream
from shared.messaging.topics import Topics
from shared.process.background import in_background
from tests.support.http import eventually
from tests.support.nats import connect_with_long_timeouts, connected, frozen, running_nats
from vmpool.machine.config.certificate_authority import Authority, public_key_of
from vmpool.machine.config.machine_files import Identity

pytestmark = pytest.mark.nats

TOPICS = Topics("bus")
HOST = "11111111-0000-0000-0000-000000000000"
WAIT_S = 60.0
# asyncio waits 30 s for the end of a TLS connection.
LEFT_S_MAX = 20.0
# A socket that is closed so resets its connection.
RESET = struct.pack("ii", 1, 0)


async def test_a_message_that_its_headers_make_too_large_does_not_cost_the_connection(
    tmp_path: Path,
) -> None:
    """nats-py sends it, and nats-server closes the connection: of a leader that publishes events, say."""
    async with running_nats(tmp_path) as server, connected(server) as bus:
        await bus.ensure_streams(TOPICS)
        subject, headers = (
            TOPICS.event("VM", HOST, "e"),
            len("NATS/1.0\r\nNats-Msg-Id: id\r\n\r\n"),
        )
        with pytest.raises(MessageTooLarge):
            await bus.publish(subject, bytes(MESSAGE_BYTES_MAX - headers + 1), message_id="id")
        await bus.publish(subject, bytes(MESSAGE_BYTES_MAX - headers), message_id="id")


async def test_a_server_is_rarely_pinged_until_there_is_another_one(
    tmp_path: Path,
) -> None:
    async with running_nats(tmp_path) as server, connected(server) as bus:
        client = bus._client
        assert client.options["ping_interval"] == LOCAL_PING_INTERVAL_S
        await client._process_info({"connect_urls": ["192.0.2.1:4222"]})
        assert client.options["ping_interval"] == PING_INTERVAL_S


async def test_a_pending_request_fails_immediately_when_the_connection_is_lost(
    tmp_path: Path,
) -> None:
    async with (
        running_nats(tmp_path) as server,
        connected(server) as leader,
        connected(server) as agent,
    ):
        asked = asyncio.Event()

        async def never_answer(_subject: str, _data: bytes) -> None:
            asked.set()
            await asyncio.Event().wait()

        service = await leader.serve(TOPICS.all_leases, never_answer)
        loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as group:
            asking = group.create_task(failing_request(agent))
            await asked.wait()
            os.kill(server.pid, signal.SIGKILL)
            killed_at = loop.time()
            await asking
        assert loop.time() - killed_at < 30.0  # far below the request's own time
        await service.close()


async def failing_request(bus: NatsBus) -> None:
    with pytest.raises(BusUnavailable):
        await bus.request(TOPICS.lease(HOST), b"", timeout_s=600.0)


def certified(folder: Path, authority: Authority) -> str:
    """Return by which settings a nats-server shows a certificate of this authority."""
    identity = Identity.new()
    (folder / "cert").write_text(authority.sign(("127.0.0.1",), public_key_of(identity.tls)))
    (folder / "key").write_bytes(identity.tls)
    return f'tls {{ cert_file: "{folder}/cert", key_file: "{folder}/key" }}\n'


async def test_an_untrusted_server_is_reported_immediately(tmp_path: Path) -> None:
    """No further try would help; one that does not respond yet may do so later."""
    secured = certified(tmp_path, Authority.create("lab"))
    stranger = Credentials(tls=ssl.create_default_context(cadata=Authority.create("x").certificate))
    async with running_nats(tmp_path / "1", secured) as server:
        url = server.url.replace("nats:", "tls:")
        with pytest.raises(UntrustedServers, match="certificate verification failed: "):
            await connect([url], name="test", credentials=stranger, timeout_s=86_400.0)
        urls = [url, "tls://127.0.0.1:9"]
        with pytest.raises(BusUnavailable) as raised:
            await connect(urls, name="test", credentials=stranger, timeout_s=3.0)
        assert not isinstance(raised.value, UntrustedServers)


async def test_a_server_whose_machine_lost_its_power_is_left_within_seconds(tmp_path: Path) -> None:
    """Its kernel resets no connection, and no TLS shutdown is sent."""
    authority = Authority.create("lab")
    secured = certified(tmp_path, authority)
    who = Credentials(tls=ssl.create_default_context(cadata=authority.certificate))
    async with (
        running_nats(tmp_path / "1", secured) as one,
        running_nats(tmp_path / "2", secured) as other,
    ):
        urls = [server.url.replace("nats:", "tls:") for server in (one, other)]
        bus = await connect(urls, name="test", credentials=who, timeout_s=WAIT_S)
        reached = bus._client.connected_url
        assert reached is not None
        async with frozen((one if reached.port == one.port else other).pid):
            async with asyncio.timeout(LEFT_S_MAX):
                await eventually(lambda: bus._client.connected_url not in {None, reached})
        await bus.close()


async def test_a_service_answers_again_after_the_death_of_the_server(tmp_path: Path) -> None:
    async with (
        running_nats(tmp_path) as server,
        connected(server) as leader,
        connected(server) as agent,
    ):

        async def grant(_subject: str, _data: bytes) -> bytes:
            return b"granted"

        service = await leader.serve(TOPICS.all_leases, grant)
        os.kill(server.pid, signal.SIGKILL)
        answer = b""
        async with asyncio.timeout(WAIT_S):
            while answer != b"granted":
                try:
                    answer = await agent.request(TOPICS.lease(HOST), b"", timeout_s=0.5)
                except BusUnavailable:
                    await asyncio.sleep(0.02)
        await service.close()


async def test_serve_returns_only_after_a_round_trip_that_follows_its_subscription() -> None:
    """The library sends a ping at once and what was said before it a moment later: one pong proves nothing."""
    heard: list[str] = []
    has_ended = asyncio.Event()

    async def pretend(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b'INFO {"version": "2.11.0", "max_payload": 1048576}\r\n')
        while line := await reader.readline():
            heard.append(line.decode().split(" ")[0].strip())
            if heard[-1] == "PING":
                writer.write(b"PONG\r\n")
        writer.close()
        await writer.wait_closed()
        has_ended.set()

    async with await asyncio.start_server(pretend, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        bus = await connect_with_long_timeouts([f"nats://127.0.0.1:{port}"], "test")
        async with asyncio.timeout(WAIT_S):
            while "SUB" not in heard:  # noqa: ASYNC110 - of its inbox
                await asyncio.sleep(0)
        heard.clear()
        await bus.serve(TOPICS.all_leases, lambda _, data: data)
        await bus.close()
        await has_ended.wait()

    assert "PING" in heard[heard.index("SUB") :]


async def test_a_handler_that_fails_does_not_end_its_service(tmp_path: Path) -> None:
    async with running_nats(tmp_path) as server, connected(server) as bus:

        async def fail_on_bad(_subject: str, data: bytes) -> bytes:
            assert data != b"bad"
            return b"good"

        service = await bus.serve(TOPICS.all_leases, fail_on_bad)
        with pytest.raises(BusUnavailable):
            await bus.request(TOPICS.lease(HOST), b"bad", timeout_s=0.3)
        assert await bus.request(TOPICS.lease(HOST), b"", timeout_s=WAIT_S) == b"good"
        await service.close()


async def test_a_cancelled_publish_is_cancelled(tmp_path: Path) -> None:
    async with running_nats(tmp_path) as server, connected(server) as bus:
        await bus.ensure_streams(TOPICS)
        for _ in range(200):
            publishing = asyncio.ensure_future(bus.publish(TOPICS.event("VM", HOST, "e"), b"x"))
            await asyncio.sleep(0)
            publishing.cancel()
            await asyncio.wait([publishing])
            assert publishing.cancelled()


async def test_a_message_that_was_reported_as_failed_is_not_sent_later(tmp_path: Path) -> None:
    async with running_nats(tmp_path) as server, connected(server) as bus:
        await bus.ensure_streams(TOPICS)
    with pytest.raises(BusUnavailable):
        await bus.publish(TOPICS.log, b"late", timeout_s=0.2)
    async with running_nats(tmp_path) as server, connected(server) as bus:
        assert await bus.last(TOPICS.log_stream) is None


async def test_a_connection_that_breaks_while_connecting_is_retried() -> None:
    """nats-py gives up where it then has something to send, such as the subscription of a service that begins."""
    attempts = 0

    async def echo(_subject: str, data: bytes) -> bytes:
        return data

    async with AsyncExitStack() as stack:

        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            nonlocal attempts
            attempts += 1
            writer.write(b'INFO {"max_payload":1000}\r\n')
            await reader.readuntil(b"PING\r\n")
            if attempts == 1:
                await bus.send("any", b"")
                connection = writer.get_extra_info("socket")
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
                writer.transport.abort()
                return
            with suppress(asyncio.IncompleteReadError):
                while True:
                    writer.write(b"PONG\r\n")
                    await reader.readuntil(b"PING\r\n")
            writer.close()

        server = await stack.enter_async_context(await asyncio.start_server(answer, "127.0.0.1", 0))
        url = f"nats://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        bus = await stack.enter_async_context(
            connect_in_background([url], name="test", credentials=Credentials())
        )
        async with asyncio.timeout(WAIT_S):
            while True:
                await asyncio.sleep(0.01)
                with suppress(BusUnavailable):
                    await bus.serve("any", echo)
                    break
            while attempts < 2:  # noqa: ASYNC110 - the server counts them
                await asyncio.sleep(0.01)


async def test_a_service_registered_before_the_first_connection_survives_its_failure() -> None:
    """The library drops all subscriptions then.

    That used to leave a machine unreachable if its nats-server was just starting.
    """
    attempts, is_served = 0, asyncio.Event()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal attempts
        attempts += 1
        writer.write(b'INFO {"max_payload":1000}\r\n')
        if attempts == 1:
            for _ in range(100):  # Whoever serves too early has begun by now.
                await asyncio.sleep(0)
            connection = writer.get_extra_info("socket")
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
            writer.transport.abort()
            return
        while line := await reader.readline():
            if line.startswith(b"PING"):
                writer.write(b"PONG\r\n")
            if line.startswith(b"SUB any "):
                is_served.set()
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        url = f"nats://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with connect_in_background([url], name="test", credentials=Credentials()) as bus:
            serve = partial(
                serve_until_cancelled, bus, "any", lambda _, data: data, failure_event="x"
            )
            async with in_background(serve), asyncio.timeout(WAIT_S):
                await is_served.wait()


async def test_a_service_works_again_after_a_server_error() -> None:
    subscribed = asyncio.Queue[int]()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b'INFO {"max_payload":1000}\r\n')
        while line := await reader.readline():
            if line.startswith(b"PING"):
                writer.write(b"PONG\r\n")
            if line.startswith(b"SUB any "):
                subscribed.put_nowait(1)
                if subscribed.qsize() == 1:
                    writer.write(b"-ERR 'Authentication Timeout'\r\n")
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        url = f"nats://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with connect_in_background([url], name="test", credentials=Credentials()) as bus:
            serve = partial(
                serve_until_cancelled, bus, "any", lambda _, data: data, failure_event="x"
            )
            async with in_background(serve), asyncio.timeout(WAIT_S):
                while subscribed.qsize() < 2:  # noqa: ASYNC110 - the server counts them
                    await asyncio.sleep(0.01)


async def test_a_background_connection_is_retried_until_its_key_is_readable(tmp_path: Path) -> None:
    is_connected, seed = asyncio.Event(), tmp_path / "seed"

    async def answer(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        is_connected.set()
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        url = f"nats://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        credentials = Credentials(nkey_seed_file=str(seed))
        async with connect_in_background([url], name="test", credentials=credentials):
            await asyncio.sleep(0)  # The first attempt fails.
            seed.write_text(Nkey.generate().seed)
            async with asyncio.timeout(LEFT_S_MAX):
                await is_connected.wait()


async def test_a_missing_server_is_reported_in_time() -> None:
    with pytest.raises(BusUnavailable, match="no connection"):
        await connect(["nats://127.0.0.1:9"], name="test", timeout_s=0.5)


async def test_events_are_bounded_and_the_log_is_not(tmp_path: Path) -> None:
    async with running_nats(tmp_path) as server, connected(server) as bus:
        await bus.ensure_streams(TOPICS)
        configs = {
            name: (await JetStream(bus).api(f"STREAM.INFO.{name}", {}, timeout_s=WAIT_S))["config"]
            for name in (
                TOPICS.log_stream,
                TOPICS.event_stream,
            )
        }
    log, event = configs.values()
    assert (log["max_bytes"], log["max_msgs"], log["max_age"]) == (-1, -1, 0)
    assert log["deny_delete"]
    assert log["deny_purge"]
    assert event["discard"] == "old"
    assert event["max_bytes"] > 0
    assert event["max_age"] > 0


async def test_where_a_stream_takes_batches_all_messages_are_stored_or_none(
    tmp_path: Path,
) -> None:
    """As the stream of events does in a cluster."""
    subject = TOPICS.event("VM", HOST, "e")

    def told(*numbers: int) -> list[OutgoingMessage]:
        return [OutgoingMessage(subject, b"%d" % number, f"id {number}") for number in numbers]

    async with running_nats(tmp_path) as server, connected(server) as bus:
        name, topics = TOPICS.event_stream, [TOPICS.all_events]
        config = {"name": name, "subjects": topics, "allow_atomic": True, "allow_direct": True}
        await JetStream(bus).api(f"STREAM.CREATE.{name}", config, timeout_s=WAIT_S)
        await bus.ensure_streams(TOPICS)
        assert await bus.publish_all(told(3, 5), after=0) == 2
        for numbers, after in (((4, 5, 6), 2), ((6, 7), 1), ((6,), 1)):
            with pytest.raises(WrongLastSequence):
                await bus.publish_all(told(*numbers), after=after)
        assert await bus.publish_all(told(4), after=2) == 3
        assert await bus.publish_all(told(6, 7), after=None) == 5
        many = range(8, 8 + BATCH_EVENTS_MAX)
        assert await bus.publish_all(told(*many), after=5) == 5 + len(many)
        stored = await bus.read(name, after=0, limit=1_000)

    assert [int(message.data) for message in stored] == [3, 5, 4, 6, 7, *many]


@pytest.mark.parametrize(
    ("setting", "value"),
    [("storage", "memory"), ("deny_delete", False), ("max_msgs", 5), ("persist_mode", "async")],
)
async def test_a_log_that_would_break_a_promise_is_refused(
    tmp_path: Path, setting: str, value: object
) -> None:
    good = {
        "name": TOPICS.log_stream,
        "subjects": [TOPICS.log],
        "storage": "file",
        "deny_delete": True,
        "deny_purge": True,
        "allow_direct": True,
        "num_replicas": 1,
    }
    async with running_nats(tmp_path) as server, connected(server) as bus:
        streams = JetStream(bus)
        name = f"STREAM.CREATE.{TOPICS.log_stream}"
        await streams.api(name, {**good, setting: value}, timeout_s=WAIT_S)
        with pytest.raises(WrongStream, match=setting):
            await bus.ensure_streams(TOPICS)


async def test_a_log_whose_old_records_were_being_removed_loses_no_more(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(discard, "SPARE_MESSAGES", 0)

    async def dies(*_: object) -> None:
        """Stand for a master that is killed before it takes the limit back."""
        raise BusUnavailable

    async with running_nats(tmp_path) as server, connected(server) as bus:
        await bus.ensure_streams(TOPICS)
        for number in range(5):
            await bus.publish_expecting(TOPICS.log, b"", last_sequence=number)
        with monkeypatch.context() as patch:
            patch.setattr(discard, "end_discarding", dies)
            with pytest.raises(BusUnavailable):
                await bus.discard(TOPICS.log_stream, up_to=2)
        await bus.ensure_streams(TOPICS)
        await bus.publish_expecting(TOPICS.log, b"", last_sequence=5)
        left = await bus.read(TOPICS.log_stream, after=0, limit=10)
    assert [message.sequence for message in left] == [3, 4, 5, 6]


async def test_the_log_keeps_what_it_acknowledged_when_the_server_is_killed(tmp_path: Path) -> None:
    async with running_nats(tmp_path) as server, connected(server) as bus:
        await bus.ensure_streams(TOPICS)
        acknowledged = 0
        for _ in range(5):
            async with asyncio.timeout(WAIT_S), asyncio.TaskGroup() as group:
                killing = group.create_task(kill_soon(server.pid))
                while not killing.done():
                    with suppress(BusUnavailable):
                        acknowledged = await bus.publish_expecting(
                            TOPICS.log, b"%d" % acknowledged, last_sequence=acknowledged
                        )
            last = await last_surely(bus)
            # One more may have landed, with its answer lost.
            assert last in {acknowledged, acknowledged + 1}
            acknowledged = last


async def kill_soon(pid: int) -> None:
    await asyncio.sleep(0.05)
    os.kill(pid, signal.SIGKILL)


async def last_surely(bus: NatsBus) -> int:
    while True:
        try:
            last = await bus.last(TOPICS.log_stream)
        except BusUnavailable:
            continue
        return last.sequence if last is not None else 0


async def test_a_closed_connection_does_not_try_again_where_the_library_loses_a_cancellation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An agent that was stopped while it connected ended only by force, 20 s later; its guests had 15 s."""
    tries: list[str] = []
    is_trying = asyncio.Event()

    async def lose_the_first(_client: Client, server: object) -> None:
        tries.append(str(server))
        is_trying.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            if len(tries) > 1:
                raise
            raise ConnectionRefusedError from None

    async with running_nats(tmp_path) as server:
        bus = await connect_with_long_timeouts([server.url], "test")
        monkeypatch.setattr(Client, "_connect_to_server", lose_the_first)
    await is_trying.wait()
    await bus.close()
    async with asyncio.timeout(WAIT_S):
        others = asyncio.all_tasks() - {asyncio.current_task()}
        await asyncio.gather(*others, return_exceptions=True)


async def test_closing_a_lost_connection_does_not_cancel_the_caller(tmp_path: Path) -> None:
    """The library had stopped waiting for the socket to close, and cancelled the next waiter."""
    async with running_nats(tmp_path) as server:
        bus = await connect_with_long_timeouts([server.url], "test")
        assert bus._client._transport is not None
        ended = asyncio.create_task(bus._client._transport.wait_closed())  # type: ignore[no-untyped-call]
        await asyncio.sleep(0)
        ended.cancel()
        await bus.close()


@pytest.mark.parametrize("hosts", [None, PoolHosts(lambda: [HOST])], ids=["plain", "limited"])
async def test_a_service_whose_start_was_cancelled_never_responds(
    tmp_path: Path, hosts: PoolHosts | None
) -> None:
    """Otherwise a master would handle lease requests with the state of an earlier term."""
    async with running_nats(tmp_path) as server, connected(server) as bus:
        bus.hosts = hosts
        starting = asyncio.create_task(bus.serve(TOPICS.all_leases, lambda _, data: data))
        await asyncio.sleep(0)  # It now waits for the server's confirmation.
        starting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await starting
        with pytest.raises(BusUnavailable, match="no responders"):
            await bus.request(TOPICS.all_leases.replace("*", HOST), b"lease", timeout_s=WAIT_S)
