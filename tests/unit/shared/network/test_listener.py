"""Connection limits at a port: which connections stay, and which are evicted."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass

import structlog

from shared.network.listener import ClientConnection, ConnectionLimits, LimitedListener
from tests.support.http import LOOPBACK, RawClient, raw

PLACES = ConnectionLimits(total_max=3, per_network_max=2, auth_timeout_s=None)


@dataclass
class Echo:
    """Lets in who says "ticket", answers him, and fails at "defect"."""

    places: ConnectionLimits = PLACES
    port: int = 0

    async def serve(self, visitor: ClientConnection) -> None:
        reader, writer = await visitor.open_streams(None)
        try:
            while line := await reader.readline():
                assert line != b"defect\n"
                visitor.mark_authenticated()
                writer.write(line)
        finally:
            writer.close()

    @asynccontextmanager
    async def open(self) -> AsyncIterator[AsyncExitStack]:
        gate = LimitedListener("test", self.places)
        async with gate.serving(LOOPBACK, 0, self.serve) as self.port, AsyncExitStack() as stack:
            yield stack
        assert len(gate) == 0


async def is_let_in(client: RawClient) -> bool:
    await client.send(b"ticket\n")
    return await client.reader.readline() == b"ticket\n"


async def test_only_unauthenticated_connections_are_evicted() -> None:
    echo = Echo()
    async with echo.open() as stack:

        async def come(own: str) -> RawClient:
            return await stack.enter_async_context(raw(echo.port, source_address=own))

        known = await come(LOOPBACK)
        assert await is_let_in(known)
        silent = [await come(LOOPBACK) for _ in range(10)]
        for each in silent[:-1]:
            assert await each.is_closed()
        other = await come("127.0.0.2")
        assert await is_let_in(other)
        another = await come("127.0.0.3")  # All places are taken, most of them by the first.
        assert await silent[-1].is_closed()
        assert await is_let_in(another)
        assert await (await come("127.0.0.4")).is_closed()
        assert await is_let_in(known)


async def test_an_unauthenticated_connection_times_out() -> None:
    echo = Echo(ConnectionLimits(total_max=3, per_network_max=3, auth_timeout_s=0.5))
    async with echo.open() as stack:
        known, silent = [await stack.enter_async_context(raw(echo.port)) for _ in range(2)]
        assert await is_let_in(known)
        assert await silent.is_closed()
        assert await is_let_in(known)


async def test_an_error_closes_only_the_affected_connection() -> None:
    echo = Echo()
    with structlog.testing.capture_logs() as logged:
        async with echo.open() as stack:
            known, bad = [await stack.enter_async_context(raw(echo.port)) for _ in range(2)]
            await bad.send(b"defect\n")
            assert await bad.is_closed()
            assert await is_let_in(known)
    assert [entry["about"] for entry in logged] == ["a connection to test"]
