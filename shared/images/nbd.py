"""Reads and writes disk images of any format through one qemu-nbd process per image.

This module implements the small client side of NBD's "fixed newstyle" protocol. Each image has one
connection in the event loop, which sends one request at a time. A thread that transfers the whole
image may open a second connection.
"""

import asyncio
import os
import signal
import socket
import struct
import subprocess
import tempfile
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, Final

from shared.images.formats.parts import DiskRange, FileRange, Part, Zeros
from shared.images.options import ImageOptions
from shared.images.qemu_img import format_arguments, pass_key, tool_environment
from shared.process.background import shield, start_process, wait_for_exit
from shared.process.threads import directories_of, in_sr_thread
from shared.untrusted.sandbox import start_sandboxed
from shared.xenapi.errors import SrBackendFailure

# Generous, because qemu-nbd runs with a low priority and the machine may be very busy.
START_TIMEOUT_S: Final = 120.0
STOP_TIMEOUT_S: Final = 30.0
_CONNECT_RETRY_DELAY_S: Final = 0.02
BUFFER_BYTES: Final = 1024 * 1024
_GREETING: Final = struct.Struct(">8s8sH")
_OPTION: Final = struct.Struct(">8sII")
_EXPORT: Final = struct.Struct(">QH")
_REQUEST: Final = struct.Struct(">IHHQQI")
_REPLY: Final = struct.Struct(">IIQ")
_CREDENTIALS: Final = struct.Struct("iII")
_MAGIC, _OPTION_MAGIC = b"NBDMAGIC", b"IHAVEOPT"
_REQUEST_MAGIC, _REPLY_MAGIC = 0x25609513, 0x67446698
_CLIENT_FLAGS: Final = 3  # fixed newstyle, without padding
_OPTION_EXPORT: Final = 1
_READ, _WRITE, _DISCONNECT, _FLUSH = range(4)
_WRITE_ZEROES: Final = 6
PIECE_BYTES: Final = 1024 * 1024
ZEROES: Final = bytes(PIECE_BYTES)
_BLOCK_BYTES: Final = 4096
# Makes glibc retain freed memory. Mapping and unmapping a buffer for each request would take longer
# than copying the data.
_MALLOC_ENVIRONMENT: Final = {
    "MALLOC_MMAP_THRESHOLD_": str(32 * BUFFER_BYTES),
    "MALLOC_TRIM_THRESHOLD_": str(256 * BUFFER_BYTES),
    "MALLOC_TOP_PAD_": str(16 * BUFFER_BYTES),
}
# The name of a socket directory is this prefix, followed by the PID of its creator.
_DIRECTORY_PREFIX: Final = "vmpool-nbd-"
# The number of a thread's requests in flight, so that qemu-nbd, this process and the client all
# stay busy.
_PIPELINE_DEPTH: Final = 4


class NbdImage:
    """An asyncio connection to qemu-nbd, at the socket `path`, for an image of `size` bytes."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, size: int, path: str
    ) -> None:
        self.size = size
        self.path = path
        self._reader = reader
        self._writer = writer
        self._lock = asyncio.Lock()

    @property
    def options(self) -> ImageOptions:
        """The options with which one of QEMU's tools opens the image through the same server."""
        server = {"driver": "nbd", "server.type": "unix", "server.path": self.path}
        return ImageOptions(options=server)

    async def read(self, offset: int, length: int) -> bytes:
        """Read `length` bytes at `offset`.

        Raises:
            OSError: The read has failed.
        """
        return await self._request(_READ, offset, length, reply_bytes=length)

    async def write(self, offset: int, data: bytes) -> None:
        """Write `data` at `offset`.

        Raises:
            OSError: The write has failed.
        """
        await self._request(_WRITE, offset, len(data), data=data)

    async def clear(self, offset: int, length: int) -> None:
        """Zero `length` bytes at `offset`, and release their space if the storage supports it.

        Raises:
            OSError: The write has failed.
        """
        await self._request(_WRITE_ZEROES, offset, length)

    async def flush(self) -> None:
        """Wait until all previous writes are durable."""
        await self._request(_FLUSH, 0, 0)

    async def _request(
        self, kind: int, offset: int, length: int, *, data: bytes = b"", reply_bytes: int = 0
    ) -> bytes:
        # Shielded from cancellation, because a partial request or reply would break the connection.
        return await shield(self._exchange(kind, offset, length, data, reply_bytes))

    async def _exchange(
        self, kind: int, offset: int, length: int, data: bytes, reply_bytes: int
    ) -> bytes:
        async with self._lock:
            self._send(_REQUEST.pack(_REQUEST_MAGIC, 0, kind, 0, offset, length))
            self._send(data)
            await self._writer.drain()
            try:
                magic, error, _ = _REPLY.unpack(await self._reader.readexactly(_REPLY.size))
                assert magic == _REPLY_MAGIC, "qemu-nbd replies to requests in order"
                if error:
                    raise OSError(error, os.strerror(error))
                return await self._reader.readexactly(reply_bytes)
            except EOFError as eof:
                raise BrokenPipeError("qemu-nbd has exited") from eof

    def _send(self, data: bytes) -> None:
        if self._writer.is_closing():  # uvloop would raise RuntimeError.
            raise BrokenPipeError("qemu-nbd has exited")
        self._writer.write(data)

    async def close(self) -> None:
        """Disconnect, which makes qemu-nbd close the image and exit."""
        async with self._lock:
            with suppress(OSError):
                self._send(_REQUEST.pack(_REQUEST_MAGIC, 0, _DISCONNECT, 0, 0, 0))
                self._writer.close()
                await self._writer.wait_closed()


class BlockingNbdClient:
    """A second, blocking and pipelined connection to an open image, for use in a thread.

    `path` is the socket path of the `NbdImage`, or of another local server. `timeout_s` limits each
    wait for that server. The export has `size` bytes.
    """

    def __init__(self, path: str, timeout_s: float | None = None) -> None:
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.settimeout(timeout_s)
        self._buffers = [bytearray(PIECE_BYTES) for _ in range(_PIPELINE_DEPTH)]
        self._lengths = [0] * _PIPELINE_DEPTH
        self._free = deque(range(_PIPELINE_DEPTH))
        self._completed: set[int] = set()
        try:
            self.socket.connect(path)
            self._receive_into(memoryview(bytearray(_GREETING.size)))
            flags = struct.pack(">I", _CLIENT_FLAGS)
            self.socket.sendall(flags + _OPTION.pack(_OPTION_MAGIC, _OPTION_EXPORT, 0))
            self._receive_into(memoryview(export := bytearray(_EXPORT.size)))
            self.size: int = _EXPORT.unpack(export)[0]
        except BaseException:
            self.socket.close()
            raise

    def read(self, parts: Iterable[Part | FileRange]) -> Iterator[memoryview | bytes | FileRange]:
        """Yield the content of the parts in order. A `FileRange` is passed through unread.

        Each yielded buffer is valid only until the next one is requested. Only `Zeros` parts may be
        longer than PIECE_BYTES.

        Raises:
            OSError: A read has failed.
        """
        waiting: deque[tuple[Part | FileRange, int]] = deque()
        for part in parts:
            buffer = -1
            if isinstance(part, DiskRange):
                buffer = self._free.popleft()
                self._send_request(_READ, buffer, part.start, part.length)
            waiting.append((part, buffer))
            while not self._free or len(waiting) > _PIPELINE_DEPTH:
                yield from self._content(*waiting.popleft())
        while waiting:
            yield from self._content(*waiting.popleft())

    def _content(
        self, part: Part | FileRange, buffer: int
    ) -> Iterator[memoryview | bytes | FileRange]:
        """Yield the content of one part, and free its read buffer afterwards."""
        match part:
            case DiskRange():
                self._wait_for_reply(buffer)
                yield memoryview(self._buffers[buffer])[: part.length]
                self._free.append(buffer)
            case Zeros(length=length):
                for start in range(0, length, PIECE_BYTES):
                    yield ZEROES if length - start >= PIECE_BYTES else bytes(length - start)
            case bytes() | FileRange():
                yield part

    def write(self, offset: int, data: memoryview) -> None:
        """Send a write of `data` at `offset`, without waiting for it. Call `finish` to wait.

        Raises:
            OSError: This write or an earlier one has failed.
        """
        self.begin_write(offset, len(data))
        self.socket.sendall(data)

    def begin_write(self, offset: int, length: int) -> int:
        """Send the header of a write request, and return the socket's file descriptor.

        The caller must then send exactly `length` bytes to that descriptor. They are written at
        `offset` once all of them have arrived.

        Raises:
            OSError: An earlier write has failed.
        """
        if not self._free:
            self._free.append(self._receive_reply())
        request = self._free.popleft()
        self._send_request(_WRITE, request, offset, length)
        return self.socket.fileno()

    def finish(self) -> None:
        """Wait until all writes have completed.

        Raises:
            OSError: A write has failed.
        """
        while len(self._free) < _PIPELINE_DEPTH:
            self._free.append(self._receive_reply())

    def close(self) -> None:
        """Close the socket without sending a disconnect request.

        The server could mistake that request for the remaining data of a partially sent write.
        """
        self.socket.close()

    def _send_request(self, kind: int, request: int, offset: int, length: int) -> None:
        self._lengths[request] = length if kind == _READ else 0
        self.socket.sendall(_REQUEST.pack(_REQUEST_MAGIC, 0, kind, request, offset, length))

    def _wait_for_reply(self, request: int) -> None:
        while request not in self._completed:
            self._completed.add(self._receive_reply())
        self._completed.remove(request)

    def _receive_reply(self) -> int:
        """Receive the next reply and return its request handle. Replies may be out of order.

        The data of a read is stored in the request's buffer.

        Raises:
            OSError: The request has failed, or qemu-nbd has exited.
        """
        head = bytearray(_REPLY.size)
        self._receive_into(memoryview(head))
        magic, error, request = _REPLY.unpack(head)
        assert magic == _REPLY_MAGIC, "qemu-nbd sends only simple replies"
        if error:
            raise OSError(error, os.strerror(error))
        self._receive_into(memoryview(self._buffers[request])[: self._lengths[request]])
        return int(request)

    def _receive_into(self, buffer: memoryview) -> None:
        while buffer:
            count = self.socket.recv_into(buffer, flags=socket.MSG_WAITALL)
            if not count:
                raise BrokenPipeError("qemu-nbd has exited")
            buffer = buffer[count:]


async def retry_during_merges[T](layers: Sequence[str], read: Callable[[], Awaitable[T]]) -> T:
    """Return the result of `read`, retrying up to once for each backing file in `layers`.

    The backing files may be merged and deleted, one after another, while `read` opens them. Only
    SrBackendFailure and FileNotFoundError cause a retry.
    """
    for _ in layers:
        with suppress(SrBackendFailure, FileNotFoundError):
            return await read()
    return await read()


def remove_stale_socket_directories() -> None:
    """End the servers that killed agents have left behind, and remove their empty directories.

    qemu-nbd removes its own socket when it exits. A later call then removes the directory.
    """
    try:
        parent = Path(tempfile.gettempdir())
    except FileNotFoundError:  # No candidate accepts a write, as on a full disk.
        return
    for directory in parent.glob(f"{_DIRECTORY_PREFIX}*"):
        creator_pid = directory.name.removeprefix(_DIRECTORY_PREFIX).partition("-")[0]
        if _has_died(creator_pid):
            with suppress(OSError):  # It has already exited. Otherwise the next agent retries.
                _terminate_server(directory)
            with suppress(OSError):  # It is not empty, or belongs to another user.
                directory.rmdir()


def _has_died(pid: str) -> bool:
    """Return whether a process is gone, or remains only because its exit waits for storage."""
    try:
        return b"\nState:\tZ" in Path("/proc", pid, "status").read_bytes()
    except OSError as error:
        return isinstance(error, FileNotFoundError | ProcessLookupError)


def _terminate_server(directory: Path) -> None:
    """Send SIGTERM to the qemu-nbd that listens in a socket directory of this user.

    The kernel sends that signal when the agent dies, but qemu-nbd ignores it during its start. The
    server would then wait for its first client indefinitely, and keep the image locked.

    Raises:
        OSError: No server listens there.
    """
    if directory.lstat().st_uid != os.geteuid():
        return
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        probe.connect(str(directory / "socket"))
        credentials = probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid, _uid, _gid = _CREDENTIALS.unpack(credentials)
    # In another PID namespace, the directory's name says nothing about the server's agent.
    is_local = Path(f"/proc/{pid}/ns/pid").readlink() == Path("/proc/self/ns/pid").readlink()
    if is_local and Path(f"/proc/{pid}/comm").read_text() == "qemu-nbd\n":
        os.kill(pid, signal.SIGTERM)


@asynccontextmanager
async def open_nbd_image(options: ImageOptions, *, writes: bool) -> AsyncIterator[NbdImage]:
    """Open an image through qemu-nbd for the duration of the block.

    Without `writes`, the image is read-only and may also be open elsewhere.

    Raises:
        SrBackendFailure: The image cannot be opened.
    """
    async with serve_image(options, _handshake, writes=writes) as image:
        try:
            if writes and options.record_writer is not None:
                await options.record_writer()
            yield image
        finally:
            await image.close()


@asynccontextmanager
async def serve_image[T](
    options: ImageOptions, connect: Callable[[str], Awaitable[T]], *, writes: bool, name: str = ""
) -> AsyncIterator[T]:
    """Run qemu-nbd for an image during the block, and yield a connection to it.

    The block must close the connection, which makes qemu-nbd exit.

    qemu-nbd runs in a sandbox, and accepts two connections on a temporary Unix socket. A writable
    export releases the space of zeroed ranges, and bypasses the page cache where possible.

    Args:
        connect: Connects to the given socket path. It is retried until qemu-nbd is ready.
        writes: Whether the export is writable.
        name: The NBD export name.

    Raises:
        SrBackendFailure: The image cannot be opened.
        TimeoutError: qemu-nbd has not exited within STOP_TIMEOUT_S after the block. It is killed.
    """
    extra_options = {"discard": "unmap", "detect-zeroes": "unmap"} if writes else {}
    sr = directories_of(options.files)
    if writes and await in_sr_thread(sr, _can_bypass_cache, options):
        extra_options["cache.direct"] = "on"
    with (
        tempfile.TemporaryDirectory(prefix=f"{_DIRECTORY_PREFIX}{os.getpid()}-") as directory,
        tempfile.TemporaryFile() as stderr,
        pass_key(options.key) as (key_arguments, key_fds),
    ):
        path = f"{directory}/socket"
        argv = (
            "qemu-nbd",
            *key_arguments,
            *(() if writes else ("--read-only",)),
            f"--socket={path}",
            "--shared=2",
            f"--export-name={name}",
            *format_arguments(
                ("--image-opts", ImageOptions(options={**options.options, **extra_options}))
            ),
        )
        start = partial(
            start_sandboxed,
            argv,
            options.files,
            stdout=subprocess.DEVNULL,
            stderr=stderr,
            pass_fds=key_fds,
            env=tool_environment() | _MALLOC_ENVIRONMENT,
        )
        process = await start_process(start, sr)
        try:
            connection = await _connect_when_ready(process, stderr, partial(connect, path))
            try:
                yield connection
            finally:
                # Wait for a clean exit, even after a failure. If qemu-nbd were killed, it would not
                # write the image's tables, and the image would leak clusters.
                async with asyncio.timeout(STOP_TIMEOUT_S):
                    await wait_for_exit(process)
        finally:
            if process.returncode is None:
                process.kill()
                await wait_for_exit(process)


def _can_bypass_cache(options: ImageOptions) -> bool:
    """Return whether the image is a file that can be written with O_DIRECT.

    Most of an import then reaches the disk before the final flush, and the import does not evict
    the guests' data from the page cache. The result is False for a raw file whose size is not a
    multiple of 4 KiB.
    """
    path = options.options.get("file.filename", "")
    try:
        file = os.open(path, os.O_RDONLY | os.O_DIRECT)
    except OSError:  # Some file systems do not support O_DIRECT.
        return False
    try:
        # QEMU rejects raw files whose size is not a multiple of the block size.
        return options.options["driver"] != "raw" or os.fstat(file).st_size % _BLOCK_BYTES == 0
    finally:
        os.close(file)


async def _connect_when_ready[T](
    process: subprocess.Popen[bytes], stderr: IO[bytes], connect: Callable[[], Awaitable[T]]
) -> T:
    """Retry `connect` until qemu-nbd has opened the image, has exited or has timed out.

    qemu-nbd listens before it opens the image, so it may accept a connection and then exit.

    Raises:
        SrBackendFailure: qemu-nbd has exited, or has not opened the image within START_TIMEOUT_S.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(START_TIMEOUT_S):
            while process.poll() is None:
                with suppress(FileNotFoundError, ConnectionError, EOFError):
                    return await connect()
                await asyncio.sleep(_CONNECT_RETRY_DELAY_S)
    if process.returncode is None:
        raise SrBackendFailure(
            "", "", f"qemu-nbd has not opened the image within {START_TIMEOUT_S:.0f} s"
        )
    stderr.seek(0)
    text = stderr.read().decode(errors="replace").strip()
    raise SrBackendFailure(str(process.returncode), "", text[-500:])


async def _handshake(path: str) -> NbdImage:
    """Connect to the socket `path`, and select the default export."""
    reader, writer = await asyncio.open_unix_connection(path, limit=BUFFER_BYTES)
    try:
        magic, option, _flags = _GREETING.unpack(await reader.readexactly(_GREETING.size))
        assert (magic, option) == (_MAGIC, _OPTION_MAGIC), "qemu-nbd speaks newstyle"
        flags = struct.pack(">I", _CLIENT_FLAGS)
        writer.write(flags + _OPTION.pack(_OPTION_MAGIC, _OPTION_EXPORT, 0))
        size, _flags = _EXPORT.unpack(await reader.readexactly(_EXPORT.size))
    except BaseException:
        writer.close()
        raise
    return NbdImage(reader, writer, size, path)
