"""Serves /console: a guest's screen or serial console over the connection of an HTTP request.

CONNECT turns the connection into a raw byte stream, as XenCenter uses it; GET with a WebSocket upgrade carries the bytes in
binary messages, for browsers. `ref` or `uuid` name the console, or a VM for its first one. http/credentials.py says who the
caller is. Errors are HTTP answers with the XenAPI code in their text.
"""

import asyncio
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from dataclasses import dataclass
from typing import Any, Final, Protocol

import structlog
from starlette.requests import Request
from starlette.types import Receive, Scope, Send

from pool_master.shell.console.websocket import WebSocket
from pool_master.shell.http.credentials import HttpCredentials, credentials_of
from pool_master.shell.http.peers import Peer, peer_of
from pool_master.shell.http.responses import plain, refusal
from pool_master.shell.http.tunnel import TUNNEL, ByteStream, Tunnel
from shared.xenapi.errors import XenApiError

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsoleRequest(HttpCredentials):
    """The console that is asked for, and who asks."""

    ref: str = ""
    uuid: str = ""


class Guest(Protocol):
    """A guest's console: its output and input."""

    async def read(self) -> bytes:
        """Return the guest's next output; b"" is the end."""
        ...

    async def write(self, data: bytes) -> None:
        """Send input to the guest.

        Raises:
            OSError: the console has ended.
        """
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsoleSession:
    """An open console, and an event that is set when its session ends."""

    console: Guest
    session_ended: asyncio.Event


class ConsoleAccess(Protocol):
    """Decides who may open which console."""

    def opened(
        self, request: ConsoleRequest, peer: Peer
    ) -> AbstractAsyncContextManager[ConsoleSession]:
        """Return a context manager that opens the console and closes it at the end of the block.

        Raises:
            XenApiError: access is refused, or the console cannot be opened.
        """
        ...


# Without any data in either direction; a viewer's keepalive counts as data.
IDLE_S_MAX: Final = 3_600.0
CONNECTED: Final = b"HTTP/1.1 200 OK\r\nCache-Control: no-cache, no-store\r\n\r\n"


@dataclass(frozen=True, slots=True)
class ConsoleApp:
    """The ASGI application behind /console."""

    access: ConsoleAccess

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one request; returns when its console is closed."""
        request = Request(scope)
        tunnel: Tunnel | None = scope.get(TUNNEL)
        if tunnel is None:
            advice = plain("Ask by CONNECT, or offer a WebSocket.\n", status=426)
            advice.headers["Upgrade"] = "websocket"
            await advice(scope, receive, send)
            return
        has_begun = False
        try:
            async with self.access.opened(console_request_of(request), peer_of(scope)) as opened:
                client = _client(request, tunnel)
                has_begun = True
                await relay(client, opened)
        except XenApiError as error:
            assert not has_begun, "an open console only ever ends"
            await refusal(error)(scope, receive, send)


def console_request_of(request: Request) -> ConsoleRequest:
    """Return the parameters of a console request."""
    query, caller = request.query_params, credentials_of(request)
    return ConsoleRequest(
        ref=query.get("ref", ""),
        uuid=query.get("uuid", ""),
        session=caller.session,
        user=caller.user,
        password=caller.password,
    )


def _client(request: Request, tunnel: Tunnel) -> ByteStream:
    if request.method == "CONNECT":
        tunnel.begin(CONNECTED)
        return tunnel
    path = f"{request.url.path}?{request.url.query}"
    return WebSocket(tunnel, path, request.headers.items())


async def relay(client: ByteStream, opened: ConsoleSession) -> None:
    """Copy bytes in both directions until either side or the session ends, or no data has moved for IDLE_S_MAX."""
    loop = asyncio.get_running_loop()
    patience = asyncio.timeout(IDLE_S_MAX)

    async def to_guest() -> None:
        while data := await client.read():
            patience.reschedule(loop.time() + IDLE_S_MAX)
            await opened.console.write(data)

    async def from_guest() -> None:
        while data := await opened.console.read():
            patience.reschedule(loop.time() + IDLE_S_MAX)
            await client.write(data)

    async with AsyncExitStack() as stack:
        stack.callback(client.close)
        work = (to_guest(), from_guest(), opened.session_ended.wait())
        tasks = [asyncio.ensure_future(each) for each in work]
        stack.push_async_callback(_end, tasks)
        with suppress(TimeoutError):
            async with patience:
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)


async def _end(tasks: Sequence[asyncio.Task[Any]]) -> None:
    """Cancel all tasks; log unexpected errors, but not those of the connections."""
    for task in tasks:
        task.cancel()
    for ended in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(ended, Exception) and not isinstance(ended, OSError):
            log.error("console.defect", exc_info=ended)
