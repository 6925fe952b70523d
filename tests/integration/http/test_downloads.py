"""A download from a host or through a master is incomplete if its client dies first."""

import asyncio
import socket
import threading
import time
from collections.abc import Iterator

import pytest
from starlette.requests import Request
from starlette.types import Receive, Scope, Send

from host_agent.shell.streams.zero_copy import ClientGoneError, await_receipt
from pool_master.shell.server.server import TcpListener, serve_http
from pool_master.shell.transfers.http import Download, serve_download
from shared.network import sockets
from shared.network.sockets import estimate_drain_s
from tests.support.http import LIMITS, LOOPBACK, eventually

PIECES = 8
PIECE = bytes(64 * 1024)


def test_only_sent_data_takes_time_to_read() -> None:
    assert estimate_drain_s(0, 1_000.0) == 0.0
    assert estimate_drain_s(1, 0.5) == 0.5
    assert estimate_drain_s(1, 10.0) == estimate_drain_s(1, 20.0)
    assert estimate_drain_s(1 << 40, 10_000.0) < 0.1


async def test_a_download_is_incomplete_if_the_client_dies_with_all_data_in_flight() -> None:
    """All fits into the server's side of the connection, so nothing is left to send."""
    done, ended = list[str](), asyncio.Event()

    async def answer(_request: Request, response: Download) -> None:
        await response.begin()
        for _ in range(PIECES):
            await response.send(PIECE)
        await response.wait_until_received()
        done.append("received")
        await response.end()

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        await serve_download(answer, scope, receive, send)
        ended.set()

    async with serve_http(app, [TcpListener(host=LOOPBACK)], LIMITS) as server:
        with socket.socket() as own:
            own.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            own.connect((LOOPBACK, server.port))
            reader, writer = await asyncio.open_connection(sock=own.dup(), limit=1024)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await reader.readexactly(100)
        writer.transport.abort()
        await asyncio.wait_for(ended.wait(), 60)
        assert done == []

        ended.clear()
        reader, writer = await asyncio.open_connection(LOOPBACK, server.port)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await reader.readexactly(PIECES * len(PIECE))
        await eventually(lambda: done)
        writer.close()


SENT = b"the end of a disk"
LONG_AGO = -60.0


@pytest.fixture
def connection() -> Iterator[tuple[socket.socket, socket.socket]]:
    """Both ends of one, of which the client's machine has everything."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        client = socket.create_connection(listening.getsockname())
        host, _ = listening.accept()
    with client, host:
        host.sendall(SENT)
        yield host, client


def test_a_download_is_incomplete_if_the_client_dies_with_unread_data(
    connection: tuple[socket.socket, socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sockets, "_DRAIN_S_MAX", 60.0)
    host, client = connection
    client.recv(1)
    dying = threading.Timer(0.1, client.close)
    dying.start()
    with pytest.raises(ClientGoneError):
        await_receipt(host, len(SENT), time.monotonic() + LONG_AGO)
    dying.join()


def test_a_client_that_has_read_everything_may_close_the_connection(
    connection: tuple[socket.socket, socket.socket],
) -> None:
    host, client = connection
    client.recv(len(SENT))
    client.close()
    await_receipt(host, len(SENT), time.monotonic())
