"""Direct lease queries between hosts: the port interface and its TCP implementation.

core/control/lease.py describes the protocol. Each connection carries one request and one response,
each as one frame (a four-byte length, then msgpack). Frame sizes, connections and waits are
limited.

Safety: any failure counts as a missing response, which never extends a guest's life. With TLS, both
sides present their certificate from the pool's CA. Without TLS, the network between the hosts is
trusted.
"""

import asyncio
import contextlib
import sqlite3
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Final, Protocol

import structlog

from host_agent.core.control.lease import PeerRequest, PeerResponse
from shared.network.listener import ClientConnection, ConnectionLimits, LimitedListener
from shared.process.threads import suppress_thread_shortage
from shared.protocol.codec import DecodeError, decode, encode
from shared.tls.contexts import TlsSettings, peer_names

FRAME_BYTES_MAX: Final = 4_096
SERVE_TIMEOUT_S: Final = 2.0
# Hosts that share a machine, as in a lab, connect from one address.
CONNECTION_LIMITS: Final = ConnectionLimits(total_max=256, per_network_max=128, auth_timeout_s=5.0)

log = structlog.get_logger(__name__)

PeerRequestHandler = Callable[[PeerRequest], Awaitable[PeerResponse]]


class Peers(Protocol):
    """Sends lease queries to the pool's other hosts, and serves their queries."""

    @property
    def address(self) -> str:
        """The `host:port` address of this host's server, or "" while it is not running."""
        ...

    def serve(self, answer: PeerRequestHandler) -> AbstractAsyncContextManager[None]:
        """Return a context manager that serves the peers' requests by calling `answer`."""
        ...

    async def ask(
        self, address: str, question: PeerRequest, *, timeout_s: float
    ) -> PeerResponse | None:
        """Send a request to the peer at `address`. Return its response, or None on any failure."""
        ...


class TcpPeers:
    """Lease queries over TCP. Peers connect to `advertised_host`. Port 0 picks any free port."""

    def __init__(
        self, *, listen_host: str, port: int, advertised_host: str, tls: TlsSettings | None = None
    ) -> None:
        self._tls = tls or TlsSettings()
        self._client_tls = self._tls.mutual_context(ssl.Purpose.SERVER_AUTH)
        self._listen_host = listen_host
        self._port = port
        self._advertised_host = advertised_host
        self.address = ""
        # Returns the addresses of the pool's other hosts by UUID, or None before the first lease.
        self.others: Callable[[], Mapping[str, str] | None] = lambda: None

    @asynccontextmanager
    async def serve(self, answer: PeerRequestHandler) -> AsyncIterator[None]:
        """Serve the peers' requests by calling `answer`, until the context exits.

        Meanwhile, `address` is the advertised host and port. If TLS is configured, it is mutual,
        and changed certificates are reloaded.

        Raises:
            OSError: the port is in use.
        """
        server_tls = self._tls.mutual_context(ssl.Purpose.CLIENT_AUTH)
        serve = partial(self._serve_one, server_tls, answer)
        listener = LimitedListener("peer lease queries", CONNECTION_LIMITS)
        async with listener.serving(self._listen_host, self._port, serve) as port:
            self.address = f"{self._advertised_host}:{port}"
            tls_reloader = None
            if server_tls is not None and self._client_tls is not None:
                tls_reloader = asyncio.create_task(
                    self._tls.reload_on_change(server_tls, self._client_tls)
                )
            try:
                yield
            finally:
                if tls_reloader is not None:
                    tls_reloader.cancel()
                self.address = ""

    async def _serve_one(
        self, tls: ssl.SSLContext | None, answer: PeerRequestHandler, client: ClientConnection
    ) -> None:
        reader, writer = await client.open_streams(tls)
        if tls is not None:
            client.mark_authenticated()
        try:
            # A promise that cannot be written to the journal, for example on a full disk, is not
            # given.
            with contextlib.suppress(OSError, EOFError, DecodeError, sqlite3.Error):
                async with asyncio.timeout(SERVE_TIMEOUT_S):
                    request = decode(await _read_frame(reader), PeerRequest)
                    self._verify_requester(request, writer)
                    await _write_frame(writer, encode(await answer(request)))
        finally:
            writer.close()

    def _verify_requester(self, request: PeerRequest, writer: asyncio.StreamWriter) -> None:
        """Raise DecodeError if the client's certificate does not match the requester's address.

        A host that impersonates another could release promises on which the other's guests rely.
        Nothing is checked without a certificate, or if the requester's address is unknown.
        """
        shown = peer_names(writer)
        address = (self.others() or {}).get(request.asker, "").rpartition(":")[0].strip("[]")
        if shown and address and address not in shown:
            log.warning("peers.refused", asker=request.asker, shown=shown)
            raise DecodeError(f"{address} is not in the certificate")

    async def ask(
        self, address: str, question: PeerRequest, *, timeout_s: float
    ) -> PeerResponse | None:
        """Send a request to the peer at `address`. Return its response, or None on any failure."""
        host, _, port = address.rpartition(":")
        # A malformed address causes the last two errors. Resolving a name needs a thread.
        with (
            contextlib.suppress(OSError, EOFError, DecodeError, ValueError, OverflowError),
            suppress_thread_shortage(),
        ):
            async with asyncio.timeout(timeout_s):
                reader, writer = await asyncio.open_connection(
                    host.strip("[]"), int(port), ssl=self._client_tls
                )
                try:
                    await _write_frame(writer, encode(question))
                    return decode(await _read_frame(reader), PeerResponse)
                finally:
                    writer.close()
        return None


async def _read_frame(reader: asyncio.StreamReader) -> bytes:
    length = int.from_bytes(await reader.readexactly(4), "big")
    if length > FRAME_BYTES_MAX:
        raise DecodeError(f"the frame is too large: {length} bytes")
    return await reader.readexactly(length)


async def _write_frame(writer: asyncio.StreamWriter, data: bytes) -> None:
    writer.write(len(data).to_bytes(4, "big") + data)
    await writer.drain()
