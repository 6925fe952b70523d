"""Console connections over HTTP: relaying, refusal, draining and limits."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest
from prometheus_client import CollectorRegistry
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.typing import Subprotocol

from pool_master.shell.console import http as console_http
from pool_master.shell.console.http import ConsoleApp, ConsoleRequest, ConsoleSession
from pool_master.shell.http.peers import LocalRoot, Peer
from pool_master.shell.server.app import make_app
from pool_master.shell.server.protocol import HttpLimits
from pool_master.shell.server.server import HttpServer, TcpListener, UnixListener, serve_http
from shared.protocol.requests.console import CHUNK_BYTES_MAX
from shared.xenapi.errors import CannotContactHost, SessionInvalid
from tests.support.http import (
    LIMITS,
    LOOPBACK,
    TIMEOUT_S,
    FakeApi,
    RawClient,
    eventually,
    post,
    raw,
    short_directory,
)

ASK = b"CONNECT /console?ref=a&session_id=s HTTP/1.0\r\nHost: x\r\n\r\n"


class EchoGuest:
    """Says what it is told; `flood` makes it talk without end."""

    def __init__(self) -> None:
        self.heard = bytearray()
        self.said = 0
        self.is_flooding = False
        self.has_ended = False
        self._words: asyncio.Queue[bytes] = asyncio.Queue()

    async def read(self) -> bytes:
        data = b"x" * CHUNK_BYTES_MAX if self.is_flooding else await self._words.get()
        self.said += len(data)
        return data

    async def write(self, data: bytes) -> None:
        self.heard += data
        self._words.put_nowait(data)

    def end(self) -> None:
        self._words.put_nowait(b"")


class FakeConsoleAccess:
    def __init__(self) -> None:
        self.guest = EchoGuest()
        self.session_ended = asyncio.Event()
        self.refusal: Exception | None = None
        self.requests: list[tuple[ConsoleRequest, Peer]] = []
        self.open = 0

    @contextlib.asynccontextmanager
    async def open_console(
        self, request: ConsoleRequest, peer: Peer
    ) -> AsyncIterator[ConsoleSession]:
        self.requests.append((request, peer))
        if self.refusal is not None:
            raise self.refusal
        self.open += 1
        try:
            yield ConsoleSession(console=self.guest, session_ended=self.session_ended)
        finally:
            self.open -= 1


@contextlib.asynccontextmanager
async def serving(
    limits: HttpLimits = LIMITS,
) -> AsyncIterator[tuple[HttpServer, FakeConsoleAccess]]:
    access = FakeConsoleAccess()
    app = make_app(FakeApi(), limits, registry=CollectorRegistry(), console=ConsoleApp(access))
    async with serve_http(app, [TcpListener(host=LOOPBACK)], limits) as server:
        yield server, access
    assert access.open == 0


async def connected(client: RawClient, ask: bytes = ASK) -> None:
    await client.send(ask)
    head = await client.reader.readuntil(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200 OK\r\n")


def url(server: HttpServer) -> str:
    return f"ws://{LOOPBACK}:{server.port}/console?ref=a&session_id=s"


async def test_after_connect_bytes_go_both_ways_as_they_are() -> None:
    async with serving() as (server, access), raw(server.port) as client:
        await connected(client)
        for words in (b"\x00\xff\r\n\r\n", b"GET / HTTP/1.1\r\n\r\n"):
            await client.send(words)
            assert await client.reader.readexactly(len(words)) == words
        access.guest.end()
        assert await client.is_closed()
        assert [request for request, _ in access.requests] == [ConsoleRequest(ref="a", session="s")]


async def test_bytes_sent_along_with_the_request_are_not_lost() -> None:
    async with serving() as (server, _access), raw(server.port) as client:
        await connected(client, ASK + b"early")
        assert await client.reader.readexactly(5) == b"early"


async def test_a_client_that_leaves_ends_its_console() -> None:
    async with serving() as (server, access), raw(server.port) as client:
        await connected(client)
        assert access.open == 1
        await client.close()
        await eventually(lambda: access.open == 0)
        await eventually(lambda: not server.connections.connections)


async def test_a_stopping_server_closes_consoles_immediately() -> None:
    async with serving() as (server, _access), raw(server.port) as client:
        await connected(client)
        async with asyncio.timeout(TIMEOUT_S):
            await server.drain()
        assert await client.is_closed()


async def test_a_session_that_ends_ends_its_console() -> None:
    async with serving() as (server, access), raw(server.port) as client:
        await connected(client)
        access.session_ended.set()
        assert await client.is_closed()


async def test_an_idle_console_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(console_http, "IDLE_TIMEOUT_S", 0.1)
    async with serving() as (server, _access), raw(server.port) as client:
        await connected(client)
        assert await client.is_closed()


async def test_a_guests_output_is_not_read_while_the_client_does_not_read() -> None:
    async with serving() as (server, access), raw(server.port) as client:
        access.guest.is_flooding = True
        await connected(client)
        before = -1
        while access.guest.said != before:
            before = access.guest.said
            await asyncio.sleep(0.2)
        # What the sockets of both ends hold, and a little more.
        assert access.guest.said < 32 * 1024 * 1024


async def test_input_before_admission_is_bounded() -> None:
    is_measured = asyncio.Event()

    class Hesitant(FakeConsoleAccess):
        @contextlib.asynccontextmanager
        async def open_console(
            self, request: ConsoleRequest, peer: Peer
        ) -> AsyncIterator[ConsoleSession]:
            await is_measured.wait()
            raise CannotContactHost("OpaqueRef:h")
            yield

    app = make_app(FakeApi(), LIMITS, registry=CollectorRegistry(), console=ConsoleApp(Hesitant()))
    async with (
        serve_http(app, [TcpListener(host=LOOPBACK)], LIMITS) as server,
        raw(server.port) as client,
    ):
        client.writer.write(ASK + b"x" * 50_000_000)
        # Fixed delay: a server without a limit would read the input in this time.
        await asyncio.sleep(0.5)
        unsent = client.writer.transport.get_write_buffer_size()
        is_measured.set()
        assert unsent > 30_000_000


async def test_a_refusal_is_an_answer_and_the_end_of_the_connection() -> None:
    async with serving() as (server, access):
        for refusal, status in (
            (SessionInvalid(""), 401),
            (SessionInvalid("s"), 401),
            (CannotContactHost("h"), 503),
        ):
            access.refusal = refusal
            async with raw(server.port) as client:
                await client.send(ASK + b"early")
                told, headers, body = await client.read_response()
                assert (told, headers["connection"]) == (status, "close")
                assert body.decode() == " ".join(refusal.description) + "\n"
                assert ("www-authenticate" in headers) == (refusal.description[1] == "")
                assert await client.is_closed()
            with pytest.raises(InvalidStatus) as refused:
                await connect(url(server))
            assert refused.value.response.status_code == status


async def test_an_internal_error_is_reported_as_such() -> None:
    async with serving() as (server, access), raw(server.port) as client:
        access.refusal = ValueError("a defect")
        await client.send(ASK)
        assert (await client.read_response())[0] == 500
        assert await client.is_closed()


@pytest.mark.parametrize(
    "headers", ["", "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: A\r\n"]
)
async def test_a_request_that_is_neither_connect_nor_websocket_gets_instructions(
    headers: str,
) -> None:
    async with serving() as (server, access), raw(server.port) as client:
        await client.send(f"GET /console?ref=a HTTP/1.1\r\nHost: x\r\n{headers}\r\n".encode())
        status, answered, _ = await client.read_response()
        assert (status, answered["upgrade"]) == (426, "websocket")
        # It was an ordinary request, and the connection takes another.
        await client.send(post("a"))
        assert (await client.read_response())[0] == 200
        assert access.requests == []


@pytest.mark.parametrize(
    "target", ["example.org:443", "/", "/consoles", "http://x/console?ref=a", "/console/?ref=a"]
)
async def test_connect_to_anything_else_is_no_proxy(target: str) -> None:
    async with serving() as (server, access), raw(server.port) as client:
        await client.send(f"CONNECT {target} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        assert (await client.read_response())[0] == 405
        assert await client.is_closed()
        assert access.requests == []


@pytest.mark.parametrize(
    "headers",
    [
        b"Authorization: Basic !!!",
        b"Authorization: Basic /w==",
        b"Authorization: Digest x",
        b"Cookie: session_id",
        b"Cookie: \xff\xfe=;;;",
        b"Origin: null",
    ],
)
async def test_malformed_credentials_count_as_missing(headers: bytes) -> None:
    async with serving() as (server, access), raw(server.port) as client:
        await connected(
            client, b"CONNECT /console?ref=a HTTP/1.1\r\nHost: x\r\n" + headers + b"\r\n\r\n"
        )
        assert [request for request, _ in access.requests] == [ConsoleRequest(ref="a")]


async def test_this_machines_root_needs_no_session() -> None:
    access = FakeConsoleAccess()
    app = make_app(FakeApi(), LIMITS, registry=CollectorRegistry(), console=ConsoleApp(access))
    with short_directory() as folder:
        async with serve_http(app, [UnixListener(path=folder / "s")], LIMITS):
            client = RawClient(*await asyncio.open_unix_connection(str(folder / "s")))
            await connected(client)
            await client.close()
    assert [peer for _, peer in access.requests] == [LocalRoot()]


async def test_a_websocket_carries_the_same_bytes() -> None:
    binary = [Subprotocol("binary")]
    async with (
        serving() as (server, access),
        connect(url(server), subprotocols=binary) as websocket,
    ):
        assert websocket.subprotocol == "binary"
        for words in (b"\x00\xff", b"y" * 300_000):
            await websocket.send(words)
            heard = b""
            while len(heard) < len(words):
                message = await websocket.recv()
                assert isinstance(message, bytes)
                heard += message
            assert heard == words
        await websocket.send("words")
        assert await websocket.recv() == b"words"
        await (await websocket.ping())
        access.guest.end()
        with pytest.raises(ConnectionClosed) as closed:
            await websocket.recv()
        assert closed.value.rcvd is not None
        assert closed.value.rcvd.code == 1000


async def test_a_websocket_that_breaks_the_protocol_is_closed() -> None:
    async with serving() as (server, access):
        async with connect(url(server)) as websocket:
            assert websocket.subprotocol is None
            await websocket.send(b"z" * 2_000_000)
            with pytest.raises(ConnectionClosed) as closed:
                await websocket.recv()
            assert closed.value.rcvd is not None
            assert closed.value.rcvd.code == 1009
        await eventually(lambda: access.open == 0)
        async with raw(server.port) as client:
            offer = b"Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
            await client.send(b"GET /console?ref=a HTTP/1.1\r\nHost: x\r\n" + offer)
            assert (await client.read_response())[0] == 400
            assert await client.is_closed()
