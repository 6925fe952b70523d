"""A connection that has switched from HTTP to a raw byte stream, for consoles and forwarding.

Flow control limits the buffers. Reading from the client pauses while the input buffer is full, and
a write waits while the client is not receiving. A connection that does not close in time is
aborted.
"""

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

from uvicorn.protocols.http.flow_control import FlowControl

from shared.protocol.requests.console import CHUNK_BYTES_MAX

# The key in the ASGI scope of a request that may become a tunnel.
TUNNEL: Final = "vmpool.tunnel"
CLOSE_TIMEOUT_S: Final = 5.0


class ByteStream(Protocol):
    """A byte stream to and from a client, either raw or in WebSocket messages."""

    async def read(self) -> bytes:
        """Return the client's next bytes, or b"" at the end of the stream."""
        ...

    async def write(self, data: bytes) -> None:
        """Send data to the client, and wait while the send buffer is full.

        Raises:
            OSError: the client has disconnected.
        """
        ...

    def close(self) -> None:
        """Send the pending data, and close the connection."""
        ...


class Tunnel:
    """The connection of an HTTP request, which `begin` switches to a raw byte stream.

    `initial_data` has already arrived after the request's header. `begin` calls `on_begin` first.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        flow: FlowControl,
        initial_data: bytes,
        *,
        on_begin: Callable[[], None],
    ) -> None:
        self._transport = transport
        self._flow = flow
        self._on_begin = on_begin
        self._buffer = bytearray()
        self._readable = asyncio.Event()
        self.has_ended = False
        self.feed(initial_data)

    def begin(self, head: bytes) -> None:
        """Send `head` as the HTTP response, and switch to the byte stream."""
        self._on_begin()
        self._transport.write(head)

    async def read(self) -> bytes:
        """Return up to CHUNK_BYTES_MAX bytes from the client, or b"" at the end of the stream."""
        while not self._buffer and not self.has_ended:
            self._flow.resume_reading()
            self._readable.clear()
            await self._readable.wait()
        data = bytes(self._buffer[:CHUNK_BYTES_MAX])
        del self._buffer[:CHUNK_BYTES_MAX]
        return data

    def take_unread(self) -> bytes:
        """Remove and return all buffered bytes of the client."""
        data, self._buffer = bytes(self._buffer), bytearray()
        return data

    async def write(self, data: bytes) -> None:
        """Send data to the client, and wait while the send buffer is full.

        Raises:
            BrokenPipeError: the client has disconnected.
        """
        self.write_nowait(data)
        # The transport receives the bytes, and may ask for a pause, only at the end of this
        # iteration of the event loop.
        await asyncio.sleep(0)
        await self._flow.drain()

    def write_nowait(self, data: bytes) -> None:
        """Queue data for the client without waiting for flow control.

        Raises:
            BrokenPipeError: the client has disconnected.
        """
        if self.has_ended or self._transport.is_closing():
            raise BrokenPipeError("the client has disconnected")
        self._transport.write(data)

    def close(self) -> None:
        """Send the pending data and close the connection; abort it after CLOSE_TIMEOUT_S."""
        self._transport.close()
        asyncio.get_running_loop().call_later(CLOSE_TIMEOUT_S, self._transport.abort)

    # Called by the HTTP protocol

    def feed(self, data: bytes) -> None:
        """Buffer received bytes, and pause reading if the buffer is full."""
        self._buffer += data
        if len(self._buffer) >= CHUNK_BYTES_MAX:
            self._flow.pause_reading()
        self._readable.set()

    def end(self) -> None:
        """Record that the client has disconnected, and wake the reader."""
        self.has_ended = True
        self._readable.set()
