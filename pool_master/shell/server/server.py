"""Starts and stops the HTTP server, on TCP (with or without TLS) and on Unix sockets.

A graceful shutdown closes idle connections, completes the requests in progress, and cancels those
that exceed a timeout. A Unix socket is accessible only to its owner from the moment it appears in
the file system.
"""

import asyncio
import contextlib
import os
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import structlog
import uvicorn
from starlette.types import ASGIApp

from pool_master.shell.http.forwarding import Forwarder
from pool_master.shell.process.tls import AdminCertificate
from pool_master.shell.server.app import LocalRootApp
from pool_master.shell.server.forwarding_protocol import ForwardingHttpProtocol
from pool_master.shell.server.handshakes import Handshakes
from pool_master.shell.server.protocol import (
    BoundedHttpProtocol,
    Connections,
    HttpLimits,
    is_active,
)
from shared.network.listener import BACKLOG, ClientConnection, ConnectionLimits, LimitedListener
from shared.tls.trust import wants_pool_certificate

CANCEL_TIMEOUT_S: Final = 1.0
# The time allowed to send the last bytes of the responses, and for clients to close their side.
CLOSE_TIMEOUT_S: Final = 2.0

log = structlog.get_logger()


@dataclass(frozen=True, slots=True, kw_only=True)
class TcpListener:
    """An address to listen on; port 0 selects a free port. Without `tls` it serves plain HTTP.

    `admin_certificate` is served instead of the certificate in `tls` to the clients that it suits.
    """

    host: str
    port: int = 0
    tls: ssl.SSLContext | None = None
    admin_certificate: AdminCertificate | None = None
    forwarder: Forwarder | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class UnixListener:
    """A Unix socket to listen on. Its clients are treated as this machine's root."""

    path: Path


class HttpServer:
    """An HTTP server with any number of TCP and Unix socket listeners.

    `ports` has the ports of the TCP listeners, in the order of the calls to `listen`.
    """

    def __init__(self, limits: HttpLimits) -> None:
        self.ports: list[int] = []
        self.connections = Connections(limits)
        self._limits = limits
        connection_limits = ConnectionLimits(
            total_max=limits.connections_max,
            per_network_max=limits.connections_per_network_max,
            auth_timeout_s=None,
        )
        self._listener = LimitedListener("HTTP", connection_limits)
        self._handshakes = Handshakes()
        self._servers: list[asyncio.Server] = []
        self._unix_paths: list[Path] = []

    @property
    def port(self) -> int:
        """The first TCP listener's port."""
        return self.ports[0]

    async def listen(self, app: ASGIApp, listener: TcpListener | UnixListener) -> None:
        """Start serving `app` on one TCP address or Unix socket."""
        loop = asyncio.get_running_loop()
        match listener:
            case TcpListener(host=host, port=port, tls=tls):
                if tls:
                    self._handshakes.limit(tls)
                if listener.admin_certificate:
                    self._handshakes.limit(listener.admin_certificate.selecting_context)
                serve = partial(
                    self._serve, self.protocol_factory(app, listener.forwarder), listener
                )
                self.ports.append(self._listener.listen(host, port, serve))
            case UnixListener(path=path):
                bound = _bind_unix(path)
                self._unix_paths.append(path)
                self._servers.append(
                    await loop.create_unix_server(
                        self.protocol_factory(LocalRootApp(app)),
                        sock=bound,
                        backlog=BACKLOG,
                    )
                )

    async def _serve(
        self,
        protocol_factory: Callable[[], BoundedHttpProtocol],
        listener: TcpListener,
        client: ClientConnection,
    ) -> None:
        """Serve an accepted TCP connection, including its TLS handshake, until it closes."""
        tls, timeout_s = listener.tls, self._limits.tls_handshake_timeout_s
        if tls:
            try:
                await self._handshakes.wait_for_turn(client.connection, timeout_s)
                if listener.admin_certificate and not wants_pool_certificate(client.connection):
                    tls = listener.admin_certificate.selecting_context
            except BaseException:
                client.connection.close()  # No transport owns it yet.
                raise
        protocol = protocol_factory()
        await asyncio.get_running_loop().connect_accepted_socket(
            lambda: protocol,
            client.connection,
            ssl=tls,
            ssl_handshake_timeout=timeout_s if tls else None,
        )
        client.mark_authenticated(as_long_as=partial(is_active, protocol))
        if isinstance(protocol, ForwardingHttpProtocol):
            # The other server limits forwarded connections, because it can evict the idle ones.
            protocol.on_forwarded = partial(self._listener.exempt_from_network_limit, client)
        await protocol.ended.wait()

    def protocol_factory(
        self, app: ASGIApp, forwarder: Forwarder | None = None
    ) -> Callable[[], BoundedHttpProtocol]:
        """Return the factory of the protocol objects for connections to `app`."""
        config = uvicorn.Config(
            app,
            interface="asgi3",
            http=BoundedHttpProtocol,
            ws="none",
            lifespan="off",
            log_config=None,
            access_log=False,
            proxy_headers=False,
            server_header=False,
            date_header=False,
        )
        config.load()
        if forwarder is not None:
            return partial(ForwardingHttpProtocol, config, self.connections, forwarder)
        return partial(BoundedHttpProtocol, config, self.connections)

    async def drain(self) -> None:
        """Stop listening, finish the running requests, and close all connections.

        Long polls end immediately. Requests that still run after `drain_timeout_s` are cancelled.
        The files of the Unix sockets are deleted.
        """
        self._listener.close()
        for server in self._servers:
            server.close()
        for path in self._unix_paths:
            path.unlink(missing_ok=True)
        self.connections.draining.set()
        for connection in list(self.connections.connections):
            connection.shutdown()
        try:
            async with asyncio.timeout(self._limits.drain_timeout_s):
                # A call continues after its client has disconnected.
                while self.connections.tasks:
                    await asyncio.wait(self.connections.tasks)
        except TimeoutError:
            log.warning("http.drain_aborted", requests=len(self.connections.tasks))
            await self._cancel_requests()
        await self._close_connections()
        await self._listener.cancel_handlers()

    async def _close_connections(self) -> None:
        """Wait up to CLOSE_TIMEOUT_S for the connections to close, and abort the rest.

        A client that keeps a connection for a later call does not read from it, and so never
        completes the TLS shutdown.
        """
        if not self.connections.connections:
            return
        self.connections.empty.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await self.connections.empty.wait()
        self._abort()

    async def _cancel_requests(self) -> None:
        """Cancel all running requests, abort their connections, and wait for them to end."""
        for task in self.connections.tasks:
            task.cancel()
        if self.connections.tasks:
            # Give the cancelled requests time to respond to their clients.
            await asyncio.wait(self.connections.tasks, timeout=CANCEL_TIMEOUT_S)
        self._abort()
        if self.connections.tasks:
            await asyncio.wait(self.connections.tasks)

    def _abort(self) -> None:
        for connection in list(self.connections.connections):
            connection.transport.abort()


@contextlib.asynccontextmanager
async def serve_http(
    app: ASGIApp, listeners: Sequence[TcpListener | UnixListener], limits: HttpLimits
) -> AsyncIterator[HttpServer]:
    """Serve `app` on all `listeners` during the block, and then shut down gracefully."""
    server = HttpServer(limits)
    try:
        for listener in listeners:
            await server.listen(app, listener)
        yield server
    finally:
        await server.drain()


def _bind_unix(path: Path) -> socket.socket:
    """Return a listening, non-blocking Unix socket at `path`, with mode 0600.

    It is bound under a temporary name, so that it appears at `path` only with its final
    permissions. Missing directories are created, and a stale socket is replaced.

    Raises:
        OSError: `path` exists and is not a socket, or another process is listening on it.
    """
    if path.exists() and not path.is_socket():
        raise FileExistsError(f"{path} exists and is not a socket")
    if path.is_socket() and _accepts_connections(path):
        raise OSError(f"{path} is served by another process")
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary_path = path.with_name(path.name + ".new")
    temporary_path.unlink(missing_ok=True)
    bound = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    bound.bind(str(temporary_path))
    os.chmod(temporary_path, 0o600)
    bound.listen(BACKLOG)
    temporary_path.rename(path)
    bound.setblocking(False)
    return bound


def _accepts_connections(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        return probe.connect_ex(str(path)) == 0
