"""A burst of connections or requests is spread over several iterations of the event loop."""

import asyncio
import itertools
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Sized
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Final

import pytest
from prometheus_client import CollectorRegistry

from pool_master.shell.process.tls import server_context
from pool_master.shell.server import handshakes
from pool_master.shell.server.app import REQUESTS_PER_ITERATION, make_app
from pool_master.shell.server.server import HttpServer, TcpListener, serve_http
from shared.tls.certificates import ensure_certificate
from tests.support.http import LIMITS, LOOPBACK, TIMEOUT_S, FakeApi, eventually, post, serving

CLIENTS: Final = 3 * REQUESTS_PER_ITERATION


def client_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def client_hello() -> bytes:
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        client_context().wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    return outgoing.read()


def connect_all(port: int, stack: ExitStack) -> list[socket.socket]:
    return [stack.enter_context(socket.create_connection((LOOPBACK, port))) for _ in range(CLIENTS)]


def send_all(clients: list[socket.socket], data: bytes) -> None:
    for client in clients:
        client.sendall(data)


async def largest_growth(items: Sized, is_done: Callable[[], bool]) -> int:
    """Return the most items that are added in one iteration of the loop."""
    sizes = [len(items)]
    async with asyncio.timeout(TIMEOUT_S):
        while not is_done():
            await asyncio.sleep(0)
            sizes.append(len(items))
    return max(after - before for before, after in itertools.pairwise(sizes))


@asynccontextmanager
async def serving_tls(directory: Path) -> AsyncIterator[tuple[HttpServer, list[object]]]:
    """Yield a server, and a list with one item for each ClientHello that it has processed."""
    tls, hellos = server_context(ensure_certificate(directory, ["x"])), list[object]()
    tls.sni_callback = lambda _connection, name, _context: hellos.append(name)
    app = make_app(FakeApi(), LIMITS, registry=CollectorRegistry())
    async with serve_http(app, [TcpListener(host=LOOPBACK, tls=tls)], LIMITS) as server:
        yield server, hellos


async def test_requests_that_arrive_together_take_turns() -> None:
    api = FakeApi()
    async with serving(api) as server:
        with ExitStack() as stack:
            clients = connect_all(server.port, stack)
            await eventually(lambda: len(server.connections.connections) == CLIENTS)
            send_all(clients, post("VM.get_all"))
            growth = await largest_growth(api.calls, lambda: len(api.calls) == CLIENTS)
    assert growth <= REQUESTS_PER_ITERATION


async def test_handshakes_take_turns_and_silent_clients_take_none(tmp_path: Path) -> None:
    async with serving_tls(tmp_path) as (server, hellos):
        with ExitStack() as stack:
            connect_all(server.port, stack)
            send_all(connect_all(server.port, stack), client_hello())
            assert await largest_growth(hellos, lambda: len(hellos) == CLIENTS) == 1


async def test_handshakes_that_were_held_back_fail_beyond_a_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Each step of a handshake takes a quarter of the limit.
    clock = SimpleNamespace(thread_time=itertools.count().__next__)
    monkeypatch.setattr(handshakes, "time", clock)
    monkeypatch.setattr(handshakes, "CPU_S_MAX", 4)
    hello = client_hello()
    async with serving_tls(tmp_path) as (server, hellos):
        with ExitStack() as stack:
            clients = connect_all(server.port, stack)
            send_all(clients, hello[:1])
            for _ in range(4 * CLIENTS):
                await asyncio.sleep(0)
            send_all(clients, hello[1:])
            assert await largest_growth(hellos, lambda: len(hellos) > 0) <= 4
        _, writer = await asyncio.open_connection(LOOPBACK, server.port, ssl=client_context())
        writer.close()
        await writer.wait_closed()
