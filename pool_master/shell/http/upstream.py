"""A connection to another server of the pool, to which a client's bytes are forwarded.

TLS runs on a plain socket here. The event loop's TLS transport can discard unread data when the
peer closes the connection, so a slow client could lose the end of its download.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Final, Self, TypeVar
from urllib.parse import urlsplit

from shared.network.sockets import enable_keepalive

READ_BYTES_MAX: Final = 256 * 1024

T = TypeVar("T")


class Upstream:
    """A byte stream for one reading and one writing task. Failures are raised as OSError."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket, self._loop = connection, asyncio.get_running_loop()
        self._tls: ssl.SSLObject | None = None
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._write_lock = asyncio.Lock()

    @classmethod
    async def connect(cls, url: str, tls: ssl.SSLContext) -> Self:
        """Connect to the server of a URL with a port. `tls` verifies an HTTPS server."""
        parts, loop = urlsplit(url), asyncio.get_running_loop()
        found = await loop.getaddrinfo(parts.hostname, parts.port, type=socket.SOCK_STREAM)
        family, *_, address = min(found, key=lambda each: each[0])  # Masters prefer IPv4.
        self = cls(socket.socket(family))
        try:
            self._socket.setblocking(False)
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            enable_keepalive(self._socket)
            await loop.sock_connect(self._socket, address)
            if parts.scheme == "https":
                self._tls = tls.wrap_bio(
                    self._incoming, self._outgoing, server_hostname=parts.hostname
                )
                await self._complete(self._tls.do_handshake)
        except BaseException:
            self.close()
            raise
        return self

    async def read(self) -> bytes:
        """Return the server's next bytes, or b"" after an orderly end of the stream."""
        if self._tls is None:
            return await self._loop.sock_recv(self._socket, READ_BYTES_MAX)
        return await self._complete(partial(self._tls.read, READ_BYTES_MAX))

    async def write(self, data: bytes) -> None:
        """Send data, and wait until the kernel has accepted it."""
        if self._tls is None:
            self._outgoing.write(data)
        else:
            self._tls.write(data)
        await self._flush()

    def close(self) -> None:
        """Close the connection. No read or write may be in progress."""
        self._socket.close()

    async def _complete(self, operation: Callable[[], T]) -> T:
        while True:
            try:
                return operation()
            except ssl.SSLWantReadError:
                await self._flush()
                if not (data := await self._loop.sock_recv(self._socket, READ_BYTES_MAX)):
                    # The `ssl` module of Debian 12 would report this as an orderly end.
                    raise ConnectionResetError("the server has not shut TLS down") from None
                self._incoming.write(data)

    async def _flush(self) -> None:
        if self._outgoing.pending:
            async with self._write_lock:
                await self._loop.sock_sendall(self._socket, self._outgoing.read())
