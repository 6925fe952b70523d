"""Connects to local guests' consoles: VNC on Unix sockets, serial on pseudo-terminals.

Only root and QEMU's user can open them, so the pool controls who may access a guest. A guest that
was adopted while running may use a loopback port for VNC until it migrates, resumes or
restarts.
"""

import asyncio
import os
import stat
import tty
from typing import Final

from host_agent.shell.ports.consoles import ConsoleStream, no_console_error
from shared.protocol.messages import DomainObservation
from shared.protocol.requests.console import CHUNK_BYTES_MAX
from shared.xenapi.enums import ConsoleProtocol

CONNECT_TIMEOUT_S: Final = 5.0


class LocalConsoles:
    """Opens consoles at the addresses in a domain's observation."""

    async def open(
        self, observation: DomainObservation, protocol: ConsoleProtocol
    ) -> ConsoleStream:
        """Connect to the VNC or serial console of an active domain.

        Raises:
            OperationNotAllowed: the domain has no console with this protocol.
            OSError: the connection has failed or timed out.
        """
        if protocol is ConsoleProtocol.RFB and observation.console_rfb:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                return SocketConsole(*await _connect(observation.console_rfb))
        if protocol is ConsoleProtocol.VT100 and observation.console_vt100:
            return PtyConsole(observation.console_vt100)
        raise no_console_error(protocol)


async def _connect(address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to the path of a Unix socket, or to HOST:PORT.

    Raises:
        ConnectionRefusedError: the path is not a socket. A symlink is not followed.
    """
    if not address.startswith("/"):
        host, _, port = address.rpartition(":")
        return await asyncio.open_connection(host.strip("[]"), int(port), limit=CHUNK_BYTES_MAX)
    # QEMU owns the directory. With a symlink, it could connect a console user to libvirt as root.
    descriptor = os.open(address, os.O_PATH | os.O_NOFOLLOW)
    try:
        if not stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            raise ConnectionRefusedError(f"{address} is not a socket")
        path = f"/proc/self/fd/{descriptor}"
        return await asyncio.open_unix_connection(path, limit=CHUNK_BYTES_MAX)
    finally:
        os.close(descriptor)


class SocketConsole:
    """A console stream over a TCP or Unix socket, such as a connection to QEMU's VNC server."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def read(self) -> bytes:
        """Return the next chunk of console output, or b"" at the end of the stream."""
        return await self._reader.read(CHUNK_BYTES_MAX)

    async def write(self, data: bytes) -> None:
        """Send input to the console."""
        self._writer.write(data)
        await self._writer.drain()

    def close(self) -> None:
        """Close the connection immediately, discarding unsent data."""
        self._writer.transport.abort()


class PtyConsole:
    """A console stream on the pseudo-terminal of a guest's serial port."""

    def __init__(self, path: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._fd = os.open(path, os.O_RDWR | os.O_NOCTTY | os.O_NONBLOCK)
        # Otherwise the terminal would echo the guest's output back as its input.
        tty.setraw(self._fd)
        self._readable, self._writable = asyncio.Event(), asyncio.Event()

    async def read(self) -> bytes:
        """Return the next chunk of the guest's output, or b"" after `close`."""
        while self._fd >= 0:
            try:
                return os.read(self._fd, CHUNK_BYTES_MAX)
            except BlockingIOError:
                self._readable.clear()
                self._loop.add_reader(self._fd, self._on_readable)
                await self._readable.wait()
        return b""

    async def write(self, data: bytes) -> None:
        """Send input to the guest, waiting while the terminal's buffer is full.

        Raises:
            BrokenPipeError: the console has been closed.
        """
        while data:
            if self._fd < 0:
                raise BrokenPipeError("the console was closed")
            try:
                data = data[os.write(self._fd, data) :]
            except BlockingIOError:
                self._writable.clear()
                self._loop.add_writer(self._fd, self._on_writable)
                await self._writable.wait()

    def close(self) -> None:
        """Close the terminal, and wake pending reads and writes."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            self._loop.remove_reader(fd)
            self._loop.remove_writer(fd)
            os.close(fd)
        self._readable.set()
        self._writable.set()

    def _on_readable(self) -> None:
        self._loop.remove_reader(self._fd)
        self._readable.set()

    def _on_writable(self) -> None:
        self._loop.remove_writer(self._fd)
        self._writable.set()
