"""HTTP(S) server for the disk transfers that the leader redirects to this host.

Each URL contains an unguessable ticket, and is valid for one request. Threads transfer the data, so
that clients and the agent's event loop never wait for each other.
"""

import asyncio
import os
import secrets
import socket
import ssl
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler
from typing import Any, Final

import structlog

from host_agent.shell.streams.fetching import fetch
from host_agent.shell.streams.stream import ImportStream, Stream, respond
from host_agent.shell.streams.zero_copy import NICENESS, STALL_TIMEOUT_S
from shared.limits.quotas import HOST_STREAMS, POOL, ServerBusy, SlotPool
from shared.network.listener import ClientConnection, ConnectionLimits, LimitedListener
from shared.network.sockets import enable_keepalive
from shared.tls.contexts import TlsSettings
from shared.xenapi.paths import handler_path

# All connections may come from one machine, such as a backup server. There are more connections
# than streams, so that a client that gets no slot still receives an error.
_CONNECTIONS_MAX: Final = HOST_STREAMS.total_max + 32
CONNECTION_LIMITS: Final = ConnectionLimits(
    total_max=_CONNECTIONS_MAX, per_network_max=_CONNECTIONS_MAX, auth_timeout_s=30.0
)

log = structlog.get_logger(__name__)


class StreamServer:
    """Serves each offered stream once. `url` is the base URL, or "" while not listening."""

    def __init__(self) -> None:
        self.url = ""
        self._client_context: ssl.SSLContext | None = None
        self._offered: dict[str, Stream] = {}
        self._slots = SlotPool(HOST_STREAMS)
        self._slots_lock = threading.Lock()

    def offer(self, stream: Stream, alias_target: str = "", *, owner: str = POOL) -> str:
        """Register a stream under a new single-use URL, and return that URL.

        Args:
            alias_target: Another request target (path and query) for the stream, or "".
            owner: The user whose quota the stream counts against.
        """
        ticket, stream.owner = secrets.token_urlsafe(24), owner
        self._offered[ticket] = stream
        if alias_target:
            self._offered[alias_target] = stream
        return f"{self.url}/{ticket}"

    def withdraw(self, stream: Stream) -> None:
        """Invalidate all URLs of a stream. A request that is already running continues."""
        for ticket in [each for each, offered in [*self._offered.items()] if offered is stream]:
            self._offered.pop(ticket, None)

    def take(self, *tickets: str) -> Stream | None:
        """Return the stream of the first known ticket, and invalidate all of the stream's URLs.

        A ticket is the secret part of a stream's URL, or its alias. The result is None if no ticket
        is known.
        """
        for ticket in tickets:
            if (stream := self._offered.pop(ticket, None)) is not None:
                self.withdraw(stream)
                return stream
        return None

    @contextmanager
    def slot(self, owner: str) -> Iterator[None]:
        """Hold one of the owner's stream slots during the block. This method is thread-safe.

        Raises:
            ServerBusy: The quota is exhausted.
        """
        with self._slots_lock:
            self._slots.acquire(owner)
        try:
            yield
        finally:
            with self._slots_lock:
                self._slots.release(owner)

    def fetch(self, stream: ImportStream, url: str, address: str = "") -> None:
        """Start downloading an import's content from another host's stream server at `url`.

        The download runs in a thread, which reports its outcome through `stream.on_end`. It
        connects to `address`, if that is set.
        """
        fetch(stream, url, self._client_context, address)

    @asynccontextmanager
    async def serve(
        self, host: str, port: int, *, advertised: str, tls: TlsSettings
    ) -> AsyncIterator[None]:
        """Listen for requests during the block. `advertised` is the host name in the URLs.

        If the port cannot be opened, `url` stays empty, and the leader relays the data.

        The server uses HTTPS if `tls` provides a server context, and reloads the certificate when
        it changes. `url` is set during the block. Afterwards, the connection handlers are
        cancelled.
        """
        context, self._client_context = tls.server_context(), tls.client_context()
        listener = LimitedListener("disks", CONNECTION_LIMITS)
        try:
            port = listener.listen(host, port, partial(self._accept, context))
        except OSError as error:
            log.warning("streams.not_served", port=port, why=str(error))
            yield
            return
        name = f"[{advertised}]" if ":" in advertised else advertised
        self.url = f"{'https' if context else 'http'}://{name}:{port}"
        reloader = asyncio.create_task(tls.reload_on_change(context)) if context else None
        try:
            yield
        finally:
            self.url = ""
            if reloader is not None:
                reloader.cancel()
            listener.close()
            await listener.cancel_handlers()

    async def _accept(self, context: ssl.SSLContext | None, client: ClientConnection) -> None:
        """Serve a connection in a new thread, and wait until that thread has finished.

        If no thread can be started, the connection is closed and OSError is raised.
        """
        loop, finished = asyncio.get_running_loop(), asyncio.Event()

        def serve() -> None:
            try:
                self._serve(client, context)
            finally:
                with suppress(RuntimeError):  # The event loop has been closed.
                    loop.call_soon_threadsafe(finished.set)

        try:
            threading.Thread(target=serve, daemon=True).start()
        except RuntimeError as error:  # The process cannot start more threads.
            client.connection.close()
            raise OSError(str(error)) from error
        await finished.wait()

    def _serve(self, client: ClientConnection, context: ssl.SSLContext | None) -> None:
        # On Linux, both settings apply only to this thread. The event loop, and thus commands to
        # guests, have priority and are not preempted by it.
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), NICENESS)
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        connection = client.connection
        try:
            connection.settimeout(STALL_TIMEOUT_S)
            enable_keepalive(connection)
            if context is not None:
                # wrap_socket detaches the descriptor from the original socket object.
                connection = client.connection = context.wrap_socket(
                    connection, server_side=True, do_handshake_on_connect=False
                )
                connection.do_handshake()
            _RequestHandler(connection, self, client.mark_authenticated)
            connection.shutdown(socket.SHUT_WR)
        except (OSError, ValueError) as error:
            log.info("streams.client_left", why=str(error))
        finally:
            with suppress(OSError):
                connection.close()


class _RequestHandler(BaseHTTPRequestHandler):
    """Handles the single request of a connection."""

    protocol_version = "HTTP/1.1"

    def __init__(
        self,
        connection: socket.socket,
        streams: StreamServer,
        on_authenticated: Callable[[], object],
    ) -> None:
        self._streams = streams
        self._on_authenticated = on_authenticated
        server: Any = None  # Only the base class's unused methods need a server.
        super().__init__(connection, ("", 0), server)

    def do_GET(self) -> None:
        """Serve an export.

        The request uses up the URL's ticket. The status is 404 if the ticket is unknown or is not
        for an export, and 503 if the owner's stream quota is exhausted.
        """
        self._run_stream()

    def do_PUT(self) -> None:
        """Serve an import.

        The request uses up the URL's ticket. The status is 404 if the ticket is unknown or is not
        for an import, and 503 if the owner's stream quota is exhausted.
        """
        self._run_stream()

    def _run_stream(self) -> None:
        self.close_connection = True
        ticket = handler_path(self.path.partition("?")[0]).removeprefix("/")
        stream = self._streams.take(ticket, self.path)
        if stream is None or stream.method != self.command:
            self.send_error(404, "There is no transfer at this URL, or it has already started.")
            return
        with ExitStack() as stack:
            try:
                stack.enter_context(self._streams.slot(stream.owner))
            except ServerBusy as error:
                stream.refuse(error)
                respond(self, error)
                return
            self._on_authenticated()
            stream.run(self)

    def log_message(self, *_: object) -> None:
        """Log nothing, because the transfer's command reports the outcome."""
