"""uvicorn's HTTP protocol with additional limits, so that no reverse proxy is needed.

- A connection is closed after a timeout if the client sends nothing, sends its header too slowly,
  or does not read its responses. The size of the header is limited.
- The headers and the body of a response are sent in one write.
- A graceful shutdown (drain) does not close a connection that is waiting for a response.
- A console request can turn its connection into a tunnel, which a drain closes.
- The body of an HTTP/1.0 PUT without a length ends when the connection closes, or when the
  application detects its end.

uvicorn's version is constrained, and a test names any internal that disappears.
"""

import asyncio
import re
from dataclasses import dataclass
from typing import Final, cast

import httptools
import uvicorn
from uvicorn.protocols.http.httptools_impl import (
    STATUS_LINE,
    HttpToolsProtocol,
    RequestResponseCycle,
)
from uvicorn.server import ServerState

from pool_master.shell.http.bodies import BufferAccount, BufferTotals
from pool_master.shell.http.peers import FORWARDED_CONNECTION
from pool_master.shell.http.tunnel import TUNNEL, Tunnel
from pool_master.shell.server.deduplication import ConnectionCalls, LostCalls
from shared.network.sockets import unacknowledged_bytes

CONSOLE_PATH: Final = "/console"
# Matches the complete header of an HTTP/1.0 PUT without a length. Clients send it in one write.
_PUT_WITHOUT_LENGTH: Final = re.compile(
    rb"PUT \S+ HTTP/1\.0\r\n(?:(?!content-length:|transfer-encoding:)[^\r\n]+\r\n)*\r\n",
    re.IGNORECASE,
)
_UPGRADE_HEADERS: Final = (b"connection", b"upgrade", b"http2-settings")
_FORWARDED_CONNECTION: Final = FORWARDED_CONNECTION.encode()
_REDIRECT_STATUS_LINE: Final = STATUS_LINE[302]
_HEADER_TOO_LARGE: Final = "The request's header is too large."


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpLimits:
    """The HTTP server's size limits, timeouts and connection limits."""

    body_bytes_max: int = 1024 * 1024
    # A body above body_bytes_max is still read up to this size and discarded: many clients read
    # only after they have written everything, and would see a connection reset instead of the
    # error.
    discard_bytes_max: int = 64 * 1024 * 1024
    header_bytes_max: int = 32 * 1024
    # Applies to the header and to the body separately.
    request_read_timeout_s: float = 30.0
    # The time allowed between requests. Clients keep connections open for their next call.
    idle_timeout_s: float = 300.0
    tls_handshake_timeout_s: float = 10.0
    drain_timeout_s: float = 20.0
    connections_max: int = 10_000
    # Keeps a single client from locking out all others.
    connections_per_network_max: int = 3_000


class OneWriteTransport(asyncio.Transport):
    """A transport that combines all writes of one event loop iteration into one write."""

    def __init__(self, transport: asyncio.Transport, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self._transport = transport
        self._loop = loop
        self._pending: list[bytes | bytearray | memoryview] = []

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send `data` at the end of this iteration of the event loop.

        In a 302 response, the header name `location` is capitalized.
        """
        if not data:
            # Since Python 3.12, asyncio would retry an empty write forever and never close the
            # connection.
            return
        if not self._pending:
            self._loop.call_soon(self.flush)
        if data[: len(_REDIRECT_STATUS_LINE)] == _REDIRECT_STATUS_LINE:
            # XCP-ng Center recognizes this header only with a capital letter.
            data = bytes(data).replace(b"\r\nlocation: ", b"\r\nLocation: ", 1)
        self._pending.append(data)

    def flush(self) -> None:
        """Send pending data, or discard it if the connection is closing."""
        pending, self._pending = self._pending, []
        if pending and not self._transport.is_closing():
            self._transport.writelines(pending)

    def close(self) -> None:
        """Send pending data, then close."""
        self.flush()
        self._transport.close()

    def abort(self) -> None:
        """Close immediately and discard pending data."""
        self._pending.clear()
        self._transport.abort()

    def is_closing(self) -> bool:
        """Return whether the connection is closed or closing."""
        return self._transport.is_closing()

    def get_extra_info(self, name: str, default: object = None) -> object:
        """Return information about the underlying connection."""
        return self._transport.get_extra_info(name, default)

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes in the underlying transport's write buffer."""
        return self._transport.get_write_buffer_size()

    def pause_reading(self) -> None:
        """Stop reading from the client."""
        self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Continue reading from the client."""
        self._transport.resume_reading()


class Connections(ServerState):
    """The state that all connections of a server share, across all its listeners.

    Attributes:
        draining: is set when the graceful shutdown begins.
        empty: is set when the last connection closes.
        bodies: the total size of the large requests and responses that are buffered.
    """

    def __init__(self, limits: HttpLimits) -> None:
        super().__init__()
        self.limits = limits
        self.draining = asyncio.Event()
        self.empty = asyncio.Event()
        self.lost_calls = LostCalls()
        self.bodies = BufferTotals()


class HeaderTooLargeError(Exception):
    """The header is larger than `header_bytes_max`."""


class BoundedHttpProtocol(HttpToolsProtocol):
    """One HTTP connection, with the timeouts and size limits of `HttpLimits`."""

    def __init__(self, config: uvicorn.Config, connections: Connections) -> None:
        self._calls: Final = ConnectionCalls(connections.lost_calls)
        self._body: Final = BufferAccount(connections.bodies)
        state = {
            "draining": connections.draining,
            "calls": self._calls,
            "body": self._body,
            "unreceived": self._undelivered_bytes,
            "abort": self._abort,
        }
        super().__init__(config, connections, state)
        self._shared_state: Final = connections
        self._limits: Final = connections.limits
        self._is_reading_header = False
        self._header_bytes = 0
        self._fed_bytes = 0
        self._header_timer: asyncio.TimerHandle | None = None
        self._unsent_bytes = 0
        self._tunnel: Tunnel | None = None
        self._is_body_unbounded = False
        self.ended: Final = asyncio.Event()
        self.timeout_keep_alive: float = connections.limits.idle_timeout_s  # type: ignore[assignment]

    def _abort(self) -> None:
        self.transport.abort()

    def _undelivered_bytes(self) -> int:
        """Return how many written bytes the client has not acknowledged; 1 if the socket is closed."""
        try:
            in_flight = unacknowledged_bytes(self.transport.get_extra_info("socket"))
        except OSError, ValueError:
            return 1
        return int(self.transport.get_write_buffer_size()) + in_flight

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Accept the connection, unless the server is stopping."""
        # Not asserted, because uvloop's transports do not inherit from asyncio's.
        stream = cast("asyncio.Transport", transport)
        super().connection_made(OneWriteTransport(stream, self.loop))
        self._body.address = self.client[0] if self.client else ""
        if self._shared_state.draining.is_set():
            self.transport.close()
        else:
            self._restart_idle_timer()

    def connection_lost(self, exc: Exception | None) -> None:
        """Release the closed connection's timers, buffer account and tunnel.

        Its last state-changing call is remembered if the client may retry it.
        """
        self.ended.set()
        self._stop_header_timer()
        self._body.release()
        self._calls.end(self.loop.time(), was_answered=self._is_idle())
        super().connection_lost(exc)
        if self._tunnel is not None:
            self._tunnel.end()
        self._unset_keepalive_if_required()
        if not self.connections:
            self._shared_state.empty.set()

    def on_response_complete(self) -> None:
        """Release the buffer account unless writing is paused, and start the next request."""
        if self._body.size:
            cast("OneWriteTransport", self.transport).flush()
            if not self.flow.write_paused:
                self._body.release()
        super().on_response_complete()

    def resume_writing(self) -> None:
        """Resume writing, and release the buffer account if the response is complete."""
        super().resume_writing()
        if self._is_idle():
            self._body.release()

    # Idle and slow clients

    def _restart_idle_timer(self) -> None:
        self._unset_keepalive_if_required()
        self.timeout_keep_alive_task = self.loop.call_later(
            self.timeout_keep_alive, self.timeout_keep_alive_handler
        )

    def timeout_keep_alive_handler(self) -> None:
        """Close an idle connection, unless its client is still making progress on a response.

        If the client has stopped reading a response, the connection is aborted.
        """
        unsent = self.transport.get_write_buffer_size()
        if unsent == 0:
            super().timeout_keep_alive_handler()
        elif unsent == self._unsent_bytes:
            # The client has received nothing for a whole period, so an orderly close would never
            # finish.
            self.transport.abort()
        else:
            self._unsent_bytes = unsent
            self._restart_idle_timer()

    def _on_header_timeout(self) -> None:
        self._reject(408, "The request's header took too long.")

    def _stop_header_timer(self) -> None:
        if self._header_timer is not None:
            self._header_timer.cancel()
            self._header_timer = None

    def _reject(self, status: int, text: str) -> None:
        """Send a plain-text error response, and close the connection."""
        self._stop_header_timer()
        body = text.encode()
        self.transport.write(
            STATUS_LINE[status]
            + b"content-type: text/plain\r\nconnection: close\r\n"
            + b"content-length: %d\r\n\r\n" % len(body)
            + body
        )
        self.transport.close()

    # Data and callbacks of the parser

    def data_received(self, data: bytes) -> None:  # type: ignore[override]
        """Pass received data to the HTTP parser, or to the connection's tunnel if it has one.

        A malformed request is rejected with status 400, and an oversized header with 431.
        """
        if self.transport.is_closing():
            return
        if self._tunnel is not None:
            self._tunnel.feed(data)
            return
        self._unset_keepalive_if_required()
        data = self._add_chunked_framing(data)
        is_body_pending = not (self._is_reading_header or self._is_idle())
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            self._handle_upgrade_request(data[upgrade.args[0] :])
        except httptools.HttpParserError as error:
            self._reject_malformed(error)
        if self.transport.is_closing():
            return
        if self._is_reading_header and not is_body_pending:
            # The parser does not report an unfinished line, so its bytes are counted here.
            self._fed_bytes += len(data)
            if self._fed_bytes > self._limits.header_bytes_max:
                self._reject(431, _HEADER_TOO_LARGE)
        elif self.timeout_keep_alive_task is None and self._is_idle():
            # Empty lines between requests do not begin one.
            self._restart_idle_timer()

    def _add_chunked_framing(self, data: bytes) -> bytes:
        """Convert an HTTP/1.0 PUT without a length to chunked encoding; pass other data through.

        The parser would otherwise treat the body as empty.
        """
        if self._is_body_unbounded:
            return _chunk(data)
        if not (
            self._is_idle()
            and data.startswith(b"PUT ")
            and (head := _PUT_WITHOUT_LENGTH.match(data))
        ):
            return data
        self._is_body_unbounded = True
        begin = head[0].removesuffix(b"\r\n") + b"Transfer-Encoding: chunked\r\n\r\n"
        return begin + _chunk(data[head.end() :])

    def eof_received(self) -> bool:  # type: ignore[override]
        """Handle the client's EOF, and return whether the connection stays open.

        EOF ends the body of a PUT without a length, and the connection then stays open for the
        response.
        """
        if self._is_body_unbounded and not self.transport.is_closing():
            self.parser.feed_data(b"0\r\n\r\n")
        return self._is_body_unbounded

    def _handle_upgrade_request(self, rest: bytes) -> None:
        """Handle a CONNECT or Upgrade request, after whose header the parser has stopped.

        A console request gets a tunnel, and any other CONNECT is rejected. All other requests are
        parsed again without the upgrade headers, because their body would be lost otherwise. Java's
        HTTP client always sends these headers.

        `rest` is the data after the header.
        """
        method = self.parser.get_method()
        if self._is_idle() and self._is_console_request(method):
            self._offer_tunnel(rest)
            return
        if method == b"CONNECT":
            self._reject(405, "This server is not a proxy.")
            return
        head = [method + b" " + self.url + b" HTTP/1.1"]
        head += [b"%s: %s" % (k, v) for k, v in self.headers if k not in _UPGRADE_HEADERS]
        self.parser = httptools.HttpRequestParser(self)
        self.data_received(b"\r\n".join([*head, b"", rest]))

    def _is_console_request(self, method: bytes) -> bool:
        path = self.url.partition(b"?")[0].decode("latin-1")
        wants_websocket = method == b"GET" and self._get_upgrade() == b"websocket"
        return path == CONSOLE_PATH and (method == b"CONNECT" or wants_websocket)

    def _offer_tunnel(self, rest: bytes) -> None:
        """Pass a console request to the application, with the connection as a `Tunnel`.

        The connection carries no further HTTP requests.
        """
        tunnel = Tunnel(self.transport, self.flow, rest, on_begin=self._leave_http)
        self.scope[TUNNEL] = tunnel  # type: ignore[typeddict-unknown-key]
        try:
            self._start_request()
        except httptools.HttpParserError as error:
            self._reject_malformed(error)
            return
        self._tunnel = tunnel
        self.cycle.keep_alive = False
        super().on_message_complete()

    def _leave_http(self) -> None:
        """Mark the response as complete, so that no more HTTP is sent and a drain closes it."""
        self.cycle.response_started = self.cycle.response_complete = True

    def _is_tunnel_active(self) -> bool:
        return True

    def _restart_parser(self) -> None:
        """Discard the request whose header has just been parsed."""
        self.parser = httptools.HttpRequestParser(self)
        self._is_reading_header = self._is_body_unbounded = False
        self._stop_header_timer()

    def _is_idle(self) -> bool:
        """Return whether no request is waiting for its response."""
        cycle: RequestResponseCycle | None = self.cycle
        return cycle is None or cycle.response_complete

    def on_message_begin(self) -> None:
        """Reset the header's byte counts, and start its timeout."""
        super().on_message_begin()
        self._is_reading_header = True
        self._header_bytes = 0
        self._fed_bytes = 0
        self._unsent_bytes = 0
        self._header_timer = self.loop.call_later(
            self._limits.request_read_timeout_s, self._on_header_timeout
        )

    def on_url(self, url: bytes) -> None:
        """Receive a part of the request's URL, and count it toward the header size limit."""
        self._count_header(len(url))
        super().on_url(url)

    def on_header(self, name: bytes, value: bytes) -> None:
        """Receive a header or trailer, and count it toward the header size limit."""
        self._count_header(len(name) + len(value))
        super().on_header(name, value)
        if self.headers[-1][0] == _FORWARDED_CONNECTION:
            for state in (self.app_state, self.scope["state"]):
                state.setdefault(FORWARDED_CONNECTION, value.decode("latin-1"))

    def _count_header(self, size: int) -> None:
        self._header_bytes += size
        if self._header_bytes > self._limits.header_bytes_max:
            # The parser then stops with an error of its own.
            raise HeaderTooLargeError(_HEADER_TOO_LARGE)

    def _reject_malformed(self, error: httptools.HttpParserError) -> None:
        if self._header_bytes > self._limits.header_bytes_max:
            self._reject(431, _HEADER_TOO_LARGE)
        else:
            self._reject(400, f"Not a valid HTTP request: {error}")

    def on_headers_complete(self) -> None:
        """Cancel the header timeout, and pass the request on unless it asks for an upgrade."""
        self._is_reading_header = False
        self._stop_header_timer()
        if not self.parser.should_upgrade():
            if not self._is_announcement():
                self._calls.begin_request()
            self._start_request()

    def _start_request(self) -> None:
        """Pass the request to the application, also without the Host header that uvicorn demands.

        Scripts write the request for a console or a transfer by hand, and often omit it.
        """
        lacks_host = all(name != b"host" for name, _ in self.headers)
        if lacks_host:
            self.headers.append((b"host", b""))
        super().on_headers_complete()
        if lacks_host:
            self.headers.pop()

    def _is_announcement(self) -> bool:
        """Return whether a forwarding machine has sent this request ahead of its client's first."""
        cycle: RequestResponseCycle | None = self.cycle
        is_forwarded = FORWARDED_CONNECTION in self.app_state
        return cycle is None and is_forwarded and self.parser.get_method() == b"HEAD"

    def on_message_complete(self) -> None:
        """Mark the request's body as complete, unless the request asks for a protocol upgrade."""
        if not self.parser.should_upgrade():
            super().on_message_complete()


def is_active(connection: BoundedHttpProtocol) -> bool:
    """Return whether a connection is in use, so that the connection limit must not evict it.

    That is the case for a tunnel, and for a complete request or a PUT whose response has not been
    sent completely.
    """
    if connection._is_idle():
        if connection._tunnel is not None:
            return connection._is_tunnel_active()
        return connection.transport.get_write_buffer_size() > 0
    # Any client can start to send a call, so an incomplete one does not count. A PUT in progress is
    # authorized, or it would have been rejected already.
    return not connection.cycle.more_body or connection.parser.get_method() == b"PUT"


def _chunk(data: bytes) -> bytes:
    """Encode data as one chunk of chunked transfer encoding; b"" stays empty."""
    return b"%x\r\n%s\r\n" % (len(data), data) if data else b""
