"""Admission control for every TCP port, so that a connection flood cannot lock out clients.

Without connection limits, one unauthenticated client could use up the file descriptors and memory
that all clients need. Every server therefore listens through a `LimitedListener` (I30).

A connection is unauthenticated until its handler accepts a ticket, a certificate or a request, and
it has little time to get there. When a limit is reached, a new connection evicts the oldest
unauthenticated one: from its own network if that network is at its limit, otherwise from the
network with the most connections. If none can be evicted, the new connection is closed.

Safety: an authenticated connection is never evicted, and an error in one handler affects only that
connection.
"""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from ipaddress import IPv6Address, ip_address, ip_network
from typing import Final

import structlog

from shared.process.internal_errors import InternalErrorHandler

BACKLOG: Final = 1_024
# Return to the event loop after accepting this many connections.
ACCEPT_BATCH_MAX: Final = 64
# The pause after accept() fails, typically because no file descriptors are left.
ACCEPT_RETRY_DELAY_S: Final = 1.0
WARNING_INTERVAL_S: Final = 60.0
# asyncio's default is one minute.
HANDSHAKE_TIMEOUT_S: Final = 10.0
STREAM_BYTES: Final = 65_536

log = structlog.get_logger(__name__)


def _always() -> bool:
    return True


def _never() -> bool:
    return False


@dataclass(eq=False, slots=True)
class ClientConnection:
    """An accepted TCP connection and its authentication state.

    Attributes:
        connection: The accepted socket.
        network: The client's address or prefix, from `client_network`.
        is_authenticated: Returns whether the connection is currently exempt from eviction.
    """

    connection: socket.socket
    network: str
    is_authenticated: Callable[[], bool] = _never

    def mark_authenticated(self, as_long_as: Callable[[], bool] = _always) -> None:
        """Exempt the connection from eviction while `as_long_as` returns True. Thread-safe."""
        self.is_authenticated = as_long_as

    def shutdown(self) -> None:
        """Shut the socket down, so that its handler sees the end of the stream or an error."""
        with suppress(OSError):
            # Bypass SSLSocket.shutdown, after which the socket would continue unencrypted.
            socket.socket.shutdown(self.connection, socket.SHUT_RDWR)

    async def open_streams(
        self, tls: ssl.SSLContext | None, *, limit: int = STREAM_BYTES
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Wrap the socket in asyncio streams, after a TLS handshake if `tls` is given.

        `limit` is the buffer limit of the reader in bytes.

        Raises:
            OSError: The handshake failed or timed out.
        """
        loop, writers = asyncio.get_running_loop(), list[asyncio.StreamWriter]()
        reader = asyncio.StreamReader(limit=limit)
        protocol = asyncio.StreamReaderProtocol(reader, lambda _, writer: writers.append(writer))
        await loop.connect_accepted_socket(
            lambda: protocol,
            self.connection,
            ssl=tls,
            ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S if tls else None,
        )
        return reader, writers[0]


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectionLimits:
    """The connection limits of one listener.

    Attributes:
        total_max: The maximum number of connections.
        per_network_max: The maximum number from one client network (see `client_network`).
        auth_timeout_s: The time after which an unauthenticated connection is shut down, or None if
            the protocol handler enforces its own timeout.
    """

    total_max: int
    per_network_max: int
    auth_timeout_s: float | None


ConnectionHandler = Callable[[ClientConnection], Awaitable[None]]


class LimitedListener:
    """Accepts TCP connections within limits, and runs a handler task for each of them.

    One instance may listen on several addresses, which share the limits. `name` identifies the
    server in log messages.
    """

    def __init__(self, name: str, limits: ConnectionLimits) -> None:
        self._name = name
        self._limits = limits
        self._internal_errors = InternalErrorHandler()
        self._listening: list[socket.socket] = []
        self._clients: dict[str, dict[ClientConnection, None]] = {}
        self._handlers: set[asyncio.Task[None]] = set()
        self._warned_at = -WARNING_INTERVAL_S

    def __len__(self) -> int:
        """Return the number of connections that count towards the limits."""
        return sum(map(len, self._clients.values()))

    @asynccontextmanager
    async def serving(self, host: str, port: int, serve: ConnectionHandler) -> AsyncIterator[int]:
        """Listen while the block runs, calling `serve` for each connection; yield the port.

        Port 0 selects a free port. After the block, all listening sockets of this instance are
        closed and all handlers are cancelled.

        Raises:
            OSError: The address cannot be bound, for example because the port is in use.
        """
        port = self.listen(host, port, serve)
        try:
            yield port
        finally:
            self.close()
            await self.cancel_handlers()

    def listen(self, host: str, port: int, serve: ConnectionHandler) -> int:
        """Start accepting connections, calling `serve` for each one, and return the bound port.

        Port 0 selects a free port.

        Raises:
            OSError: The address cannot be bound, for example because the port is in use.
        """
        listening = _listening_socket(host, port)
        self._listening.append(listening)
        asyncio.get_running_loop().add_reader(listening, self._accept, listening, serve)
        return int(listening.getsockname()[1])

    def close(self) -> None:
        """Stop accepting connections. Established connections stay open."""
        loop = asyncio.get_running_loop()
        listening, self._listening = self._listening, []
        for each in listening:
            loop.remove_reader(each)
            each.close()

    async def cancel_handlers(self) -> None:
        """Cancel the handlers of all connections, and wait for them to finish."""
        for handler in self._handlers:
            handler.cancel()
        await asyncio.gather(*self._handlers, return_exceptions=True)

    def exempt_from_network_limit(self, client: ClientConnection) -> None:
        """Count a connection only towards the total limit from now on."""
        if client in self._clients.get(client.network, ()):
            self._release_slot(client)
            client.network += " (exempt)"
            self._clients.setdefault(client.network, {})[client] = None

    def _accept(self, listening: socket.socket, serve: ConnectionHandler) -> None:
        for _ in range(ACCEPT_BATCH_MAX):
            try:
                connection, address = listening.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                self._warn("listener.accept_failed", str(error))
                self._pause(listening, serve)
                return
            client = ClientConnection(connection, client_network(address[0]))
            if not self._free_slot_for(client.network):
                self._warn(
                    "listener.limit_reached",
                    f"connection limit reached; rejected a connection from {client.network}",
                )
                connection.close()
                continue
            connection.setblocking(False)
            self._clients.setdefault(client.network, {})[client] = None
            handler = asyncio.create_task(self._serve(client, serve))
            self._handlers.add(handler)
            handler.add_done_callback(self._handlers.discard)

    def _pause(self, listening: socket.socket, serve: ConnectionHandler) -> None:
        """Stop accepting on a socket, and resume after `ACCEPT_RETRY_DELAY_S` unless closed.

        A persistent accept() error would otherwise cause a busy loop.
        """
        loop = asyncio.get_running_loop()
        loop.remove_reader(listening)

        def resume() -> None:
            if listening in self._listening:
                loop.add_reader(listening, self._accept, listening, serve)

        loop.call_later(ACCEPT_RETRY_DELAY_S, resume)

    def _free_slot_for(self, network: str) -> bool:
        """Make room for a connection from the client `network`, and return whether there is room.

        If a limit is reached, the oldest unauthenticated connection is shut down: one of the same
        network for the per-network limit, otherwise one of the network with the most connections.

        The result is False if all candidates are authenticated.
        """
        same_network = self._clients.get(network, {})
        if len(same_network) >= self._limits.per_network_max:
            candidates = [same_network]
        elif len(self) >= self._limits.total_max:
            candidates = sorted(self._clients.values(), key=len, reverse=True)
        else:
            return True
        unauthenticated = (
            each for clients in candidates for each in clients if not each.is_authenticated()
        )
        if (oldest := next(unauthenticated, None)) is None:
            return False
        self._release_slot(oldest)
        oldest.shutdown()
        return True

    async def _serve(self, client: ClientConnection, serve: ConnectionHandler) -> None:
        timer, timeout_s = None, self._limits.auth_timeout_s
        if timeout_s is not None:
            timer = asyncio.get_running_loop().call_later(
                timeout_s, _shutdown_if_unauthenticated, client
            )
        try:
            with self._internal_errors.isolate(f"a connection to {self._name}"):
                try:
                    await serve(client)
                except (OSError, EOFError) as error:
                    why = str(error) or type(error).__name__
                    # Unauthenticated clients must not be able to flood the service log.
                    write_log = log.info if client.is_authenticated() else log.debug
                    write_log("listener.client_disconnected", port=self._name, why=why)
        finally:
            if timer is not None:
                timer.cancel()
            self._release_slot(client)

    def _release_slot(self, client: ClientConnection) -> None:
        same_network = self._clients.get(client.network, {})
        same_network.pop(client, None)
        if not same_network:
            self._clients.pop(client.network, None)

    def _warn(self, event: str, why: str) -> None:
        """Log a warning, at most once per `WARNING_INTERVAL_S`."""
        now = asyncio.get_running_loop().time()
        if now - self._warned_at >= WARNING_INTERVAL_S:
            self._warned_at = now
            log.warning(event, port=self._name, why=why)


def _shutdown_if_unauthenticated(client: ClientConnection) -> None:
    if not client.is_authenticated():
        client.shutdown()


def assert_port_free(host: str, port: int) -> None:
    """Check that a listening socket can be bound to the address.

    Raises:
        OSError: The address cannot be bound.
    """
    _listening_socket(host, port).close()


def _listening_socket(host: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    # The IPv6 wildcard address also accepts IPv4 connections.
    is_dual_stack = host == "::" and socket.has_dualstack_ipv6()
    bound = socket.create_server(
        (host, port), family=family, backlog=BACKLOG, dualstack_ipv6=is_dual_stack
    )
    # Accepted connections inherit this option. Without it, the last segment of a response may be
    # delayed by 40 ms.
    bound.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    bound.setblocking(False)
    return bound


def client_network(address: str) -> str:
    """Return the key for per-client limits: the IPv4 address, or the /64 prefix for IPv6.

    An IPv4-mapped address counts as IPv4. Text that is not an IP address is returned unchanged.
    """
    try:
        parsed = ip_address(address)
    except ValueError:
        return address
    if not isinstance(parsed, IPv6Address):
        return address
    return str(parsed.ipv4_mapped or ip_network((parsed, 64), strict=False))
