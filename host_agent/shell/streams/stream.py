"""Streams one disk between a client's connection and this host, in a dedicated thread."""

import io
import math
import os
import socket
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Final, Protocol, cast
from urllib.parse import parse_qs, urlsplit

from host_agent.shell.streams.zero_copy import (
    ClientGoneError,
    SplicePipe,
    await_receipt,
    discard,
    read_file,
    receive,
    send,
    send_file,
    should_splice,
)
from shared.images.chains import open_image
from shared.images.control import Space
from shared.images.formats.parts import FileRange, ImageLayout, Part, coalesce_parts
from shared.images.formats.stored import StoredData
from shared.images.nbd import PIECE_BYTES, ZEROES, BlockingNbdClient
from shared.limits.quotas import POOL, ServerBusy
from shared.network.progress import STORAGE_BYTES_PER_S_MIN
from shared.network.sockets import is_peer_alive
from shared.protocol.requests.transfer import UNKNOWN_BYTES
from shared.storage.disk_images import RAW, is_fixed_vhd
from shared.xenapi.chunks import CHUNKED, HEAD
from shared.xenapi.errors import VdiIoError, XenApiError
from shared.xenapi.wording import format_size

# Long, because the host converts an image after receiving it.
RESULT_TIMEOUT_S: Final = 4 * 3_600.0
# How long to discard the data that a client still sends after an early error response.
LINGER_TIMEOUT_S: Final = 5.0
# The size of an export's tail. Its second half is withheld until the command has finished.
_TAIL_BYTES: Final = 512
_HTTP_CONFLICT: Final = 409
_HTTP_SERVICE_UNAVAILABLE: Final = 503
# The longest time for which a thread may start writes after the event loop has last checked the
# lease. It limits how long an import continues if the event loop hangs.
WRITE_PERMIT_S: Final = 2.0
_PERMIT_POLL_INTERVAL_S: Final = 0.05
# The longest single sleep of a rate-limited stream, so that it notices when it is stopped.
_THROTTLE_SLEEP_S_MAX: Final = 0.5

TransferError = OSError | XenApiError | None


class Stream:
    """The base class of transfers that a thread performs on an HTTP connection.

    Attributes:
        transferred_bytes: The number of bytes transferred so far.
        owner: The user whose quota the stream counts against.
        on_end: Called in the thread with (error, is_complete): (None, True) on success, (error,
            False) on a failure, and (None, False) if the client is gone.
        result: The outcome of the command: an error, or None. The client gets the end of its
            response only after this is set, because it may then use the disk.
    """

    method = "GET"

    def __init__(self) -> None:
        self.transferred_bytes = 0
        self.owner = POOL
        self.on_end: Callable[[TransferError, bool], object] = lambda _problem, _is_complete: None
        self.result: Future[TransferError] = Future()
        self.is_stopped = False
        self._sockets: list[socket.socket] = []

    @property
    def has_client(self) -> bool:
        """Whether a client has connected, even if it has since disconnected."""
        return bool(self._sockets)

    @property
    def is_connected(self) -> bool:
        """Whether a client has connected, and its machine is still reachable."""
        return self.has_client and is_peer_alive(self._sockets[0])

    def run(self, request: BaseHTTPRequestHandler) -> None:
        """Perform the transfer for a request, and report the outcome through `on_end`.

        ClientGoneError, OSError and XenApiError become that outcome, and are not raised.
        """
        self._sockets.append(request.connection)
        try:
            self.transfer(request)
        except ClientGoneError:
            self.on_end(None, False)
        except (OSError, XenApiError) as error:
            self.on_end(error, False)
        else:
            self.on_end(None, True)

    def refuse(self, error: XenApiError) -> None:
        """Fail the transfer with `error`, without running it."""
        self.on_end(error, False)

    def transfer(self, request: BaseHTTPRequestHandler) -> None:
        """Transfer all data. Subclasses implement this method.

        Raises:
            ClientGoneError: The client did not receive or send all data.
            OSError, XenApiError: The transfer has failed on this host.
        """
        raise NotImplementedError

    def stop(self) -> None:
        """Abort the transfer by shutting down the sockets that its thread uses."""
        self.is_stopped = True
        for each in list(self._sockets):
            with suppress(OSError):
                # Bypass SSLSocket.shutdown, after which the connection would continue unencrypted.
                socket.socket.shutdown(each, socket.SHUT_RDWR)

    def open_image(self, path: str) -> BlockingNbdClient:
        """Connect to the qemu-nbd socket `path`, with a connection that `stop` shuts down."""
        image = BlockingNbdClient(path)
        self._sockets.append(image.socket)
        return image


class ExportStream(Stream):
    """Sends a disk to a client, in the image format that `layout` describes.

    `path` is the socket of the qemu-nbd that has the disk open. Data that `stored` locates in one
    of the chain's `files` is read directly from that file. This is safe because the parts of those
    files that the disk shows do not change during the export.
    """

    def __init__(
        self,
        path: str,
        disk_size: int,
        layout: ImageLayout,
        stored: StoredData,
        files: tuple[str, ...],
    ) -> None:
        super().__init__()
        self._path = path
        self._disk_size = disk_size
        self.layout = layout
        self._stored = stored
        self._files = files
        self._withheld = b""

    def __reduce__(self) -> tuple[type[ExportStream], tuple[object, ...]]:
        """Pickle only the description of the content, so that another process can read it too."""
        arguments = (self._path, self._disk_size, self.layout, self._stored, self._files)
        return ExportStream, arguments

    def run(self, request: BaseHTTPRequestHandler) -> None:
        """Send the image, withholding its last bytes until the command has succeeded.

        The call blocks for up to RESULT_TIMEOUT_S until `result` is set. If the command has failed,
        the client's response stays incomplete.
        """
        super().run(request)
        if self._withheld and self.result.result(RESULT_TIMEOUT_S) is None:
            request.connection.sendall(self._withheld)

    def transfer(self, request: BaseHTTPRequestHandler) -> None:
        """Send the response headers and the image, except for its last bytes.

        The call returns once the client has had time to read the data. `run` sends the last bytes.
        """
        size = self.layout.size
        end = max(0, size - _TAIL_BYTES)
        parts = self._parts(0, end)
        buffer = bytearray(PIECE_BYTES)
        with self._open(self) as (image, files):
            request.send_response(200)
            request.send_header("Content-Type", "application/octet-stream")
            request.send_header("Content-Length", str(size))
            request.send_header("Connection", "close")
            request.end_headers()
            started_at = time.monotonic()
            for data in image.read(self._stored.locate(parts) if files else parts):
                if isinstance(data, FileRange):
                    send_file(request.connection, files[data.file], data, buffer)
                    self.transferred_bytes += data.length
                else:
                    send(request.connection, data)
                    self.transferred_bytes += len(data)
            tail = image.read(self._parts(end, size - end))
            last = b"".join(bytes(data) for data in tail if not isinstance(data, FileRange))
        # If the client has disconnected after the previous data, only another write provokes an
        # error.
        send(request.connection, last[: len(last) // 2])
        await_receipt(request.connection, size, started_at)
        self._withheld = last[len(last) // 2 :]

    def pieces(self, reader: Stream, offsets: Iterable[int]) -> Iterator[tuple[int, memoryview]]:
        """Yield (offset, data) for a piece of the image at each of the given offsets.

        A piece has PIECE_BYTES, or less at the end of the image, and is valid only until the next
        one is requested. Stopping the stream `reader` interrupts the reads. The offsets refer to
        the exported image format, not to the disk.

        Raises:
            OSError: The disk cannot be read.
        """
        requested = deque[tuple[int, int]]()

        def parts() -> Iterator[Part]:
            for offset in offsets:
                length = min(PIECE_BYTES, self.layout.size - offset)
                requested.append((offset, length))
                yield from self._parts(offset, length)

        buffer, filled = memoryview(bytearray(PIECE_BYTES)), 0
        with self._open(reader) as (image, files):
            for data in image.read(self._stored.locate(parts()) if files else parts()):
                if isinstance(data, FileRange):
                    rest = buffer[filled : filled + data.length]
                    read_file(files[data.file], data, rest)
                else:
                    rest = buffer[filled : filled + len(data)]
                    rest[:] = data
                filled += len(rest)
                if filled == requested[0][1]:
                    yield requested.popleft()[0], buffer[:filled]
                    filled = 0

    @contextmanager
    def _open(self, reader: Stream) -> Iterator[tuple[BlockingNbdClient, list[int]]]:
        """Yield an NBD connection to the disk, and the descriptors of its chain's files.

        The list is empty if one of the files no longer exists. The caller must then read everything
        through NBD.
        """
        with closing(reader.open_image(self._path)) as image, ExitStack() as opened:
            files: list[int] = []
            # If a file has been merged and deleted, only QEMU still has it open, so read through
            # NBD.
            with suppress(FileNotFoundError):
                files = [opened.enter_context(open_image(Path(x))).fileno() for x in self._files]
            yield image, files

    def _parts(self, start: int, length: int) -> Iterator[Part]:
        """Yield the parts that make up a byte range of the image, merged where adjacent."""
        return coalesce_parts(self.layout.parts(start, length), self._disk_size, PIECE_BYTES)


class ImportTarget(Protocol):
    """The disk or file to which an import writes."""

    def begin_write(self, offset: int, length: int) -> int:
        """Return a descriptor to which the caller must write the `length` bytes for `offset`."""
        ...

    def write(self, offset: int, data: memoryview) -> None:
        """Write `data` at `offset`. The write may complete later."""
        ...

    def finish(self) -> None:
        """Wait until all writes have completed."""
        ...

    def close(self) -> None:
        """Close the target."""
        ...


class FileTarget:
    """An import target that is an existing file.

    It opens its own descriptor, because the thread may briefly outlive the transfer.
    """

    def __init__(self, path: Path) -> None:
        self._file = path.open("r+b", buffering=0)

    def begin_write(self, offset: int, _length: int) -> int:
        """Seek to `offset`, and return the file's descriptor."""
        self._file.seek(offset)
        return self._file.fileno()

    def write(self, offset: int, data: memoryview) -> None:
        """Write `data` at `offset`, and raise OSError if the write is short."""
        if os.pwrite(self._file.fileno(), data, offset) < len(data):
            raise OSError("incomplete write to the staging file")

    def finish(self) -> None:
        """Do nothing, because writes to the file are synchronous."""

    def close(self) -> None:
        """Close the file."""
        self._file.close()


class WritingStream(Stream):
    """The base class of imports, which write only while `permit` is called periodically.

    The event loop calls `permit` after checking the host's lease, so writes stop if the lease is
    lost.
    """

    method = "PUT"

    def __init__(self) -> None:
        super().__init__()
        self._permitted_until = 0.0

    def permit(self, lease_left_s: float = math.inf) -> None:
        """Allow the thread to write for the next WRITE_PERMIT_S seconds, or `lease_left_s` if less.

        `lease_left_s` is the time until `LeaseGuard.writes_until`. A permit must not outlast it,
        because the leader may then declare the host dead and give the disk to another host.
        """
        self._permitted_until = time.monotonic() + min(WRITE_PERMIT_S, lease_left_s)

    def await_permission(self) -> None:
        """Block until the thread has a valid permit to write.

        Raises:
            ClientGoneError: The import was stopped while waiting.
        """
        while time.monotonic() > self._permitted_until:
            if self.is_stopped:
                raise ClientGoneError
            time.sleep(_PERMIT_POLL_INTERVAL_S)


class ImportStream(WritingStream):
    """Receives one disk or image file from a client, and writes it to a target.

    Attributes:
        open_target: Opens the target on behalf of the stream that writes to it.
        space: The import's space claim, which is checked before each write.
        bytes_per_s_max: The rate limit, or 0 for none.
        disk_bytes: The size of the disk that is emptied and written after a staged upload.

    The constructor's `size` is the disk's size in bytes if the data goes directly to the disk, and
    otherwise 0.
    """

    def __init__(
        self,
        open_target: Callable[[Stream], ImportTarget],
        size: int = 0,
        *,
        space: Space | None = None,
        image_format: str = RAW,
    ) -> None:
        super().__init__()
        self.open_target = open_target
        self.space = space
        self.bytes_per_s_max = 0
        self.disk_bytes = 0
        self._size = size
        self._image_format = image_format
        self._buffer = bytearray(PIECE_BYTES)
        self._buffered = b""
        self._started_at = 0.0

    def run(self, request: BaseHTTPRequestHandler) -> None:
        """Receive the content, and respond to the client when the command has finished.

        The call blocks until `result` is set, for up to RESULT_TIMEOUT_S plus the time to write the
        content and `disk_bytes`. The response is 200, or the command's error.
        """
        super().run(request)
        conversion_s = (self.transferred_bytes + self.disk_bytes) / STORAGE_BYTES_PER_S_MIN
        respond(request, self.result.result(RESULT_TIMEOUT_S + conversion_s))

    def transfer(self, request: BaseHTTPRequestHandler) -> None:
        """Write the request body to the target. The target is empty, so zeros may be skipped.

        With the query parameter `chunked`, the body is in XenServer's chunked format, whose headers
        give the offset of each chunk. Space is claimed first; see `expect`.
        """
        length = int(request.headers.get("Content-Length", "0"))
        self._buffered = _read_buffered_body(request)[:length] if length else b""
        is_chunked = CHUNKED in parse_qs(urlsplit(request.path).query)
        self.expect(length, self._buffered, is_chunked=is_chunked)
        with closing(self.open_target(self)) as target, closing(SplicePipe()) as pipe:
            if not is_chunked:
                self._write(request.connection, pipe, target, (0, length))
            while is_chunked and (chunk := self._next_chunk(request.connection, length)):
                self._write(request.connection, pipe, target, chunk)
            target.finish()

    def expect(self, length: int, head: bytes, *, is_chunked: bool = False) -> None:
        """Claim space for content of `length` bytes that starts with `head`, or raise SrFull.

        Nothing is claimed for a whole raw disk or a fixed VHD, because it may consist mostly of
        zeros, which are not written. `is_chunked` means that the content is in XenServer's chunked
        format. Nothing is claimed either if there is no `space`, or if `length` is UNKNOWN_BYTES or
        more.
        """
        if is_fixed_vhd(self._image_format, head):
            return
        is_estimate = not self._size or (is_chunked and length < self._size)
        if self.space is not None and is_estimate and length < UNKNOWN_BYTES:
            self.space.expect(length)

    def check_space(self) -> None:
        """Raise SrFull if the import's space claim has failed, so that it must stop writing."""
        if self.space is not None:
            self.space.check()

    def _next_chunk(self, connection: socket.socket, length: int) -> tuple[int, int] | None:
        """Read a header of XenServer's chunked format, and return (offset, length).

        The result is None for the final chunk. `length` is the size of the whole request body.

        Raises:
            VdiIoError: The chunk extends beyond the end of the disk.
            ClientGoneError: The body ends before the header or the chunk is complete.
        """
        head = bytearray(HEAD.size)
        if self.transferred_bytes + len(head) > length:
            raise ClientGoneError
        self._receive(connection, memoryview(head))
        offset, count = HEAD.unpack(head)
        if not count:
            return None
        if offset + count > self._size:
            raise VdiIoError(f"the content is larger than the disk: {format_size(self._size)}")
        if self.transferred_bytes + count > length:
            raise ClientGoneError
        return offset, count

    def _receive(self, connection: socket.socket, buffer: memoryview) -> None:
        buffered, self._buffered = self._buffered[: len(buffer)], self._buffered[len(buffer) :]
        buffer[: len(buffered)] = buffered
        receive(connection, buffer[len(buffered) :])
        self.transferred_bytes += len(buffer)

    def _write(
        self,
        connection: socket.socket,
        pipe: SplicePipe,
        target: ImportTarget,
        extent: tuple[int, int],
    ) -> None:
        """Write the next bytes from the client to the target at `extent`, as (offset, length).

        Pieces that contain only zeros are skipped. Each piece is subject to the rate limit, the
        space claim and the write permit.
        """
        offset, length = extent
        while length:
            self._throttle()
            self.check_space()
            count = min(PIECE_BYTES, length)
            self._write_piece(connection, pipe, target, (offset, count))
            offset, length = offset + count, length - count

    def _write_piece(
        self,
        connection: socket.socket,
        pipe: SplicePipe,
        target: ImportTarget,
        extent: tuple[int, int],
    ) -> None:
        offset, count = extent
        if not self._buffered and should_splice(connection):
            self._splice(connection, pipe, target.begin_write(offset, count), count)
        else:
            piece = memoryview(self._buffer)[:count]
            self._receive(connection, piece)
            self.await_permission()
            if not ZEROES.startswith(piece):
                target.write(offset, piece)

    def _throttle(self) -> None:
        """Sleep until the average rate is within `bytes_per_s_max`, if that limit is set."""
        self._started_at = self._started_at or time.monotonic()
        while self.bytes_per_s_max and not self.is_stopped:
            ahead_s = (
                self._started_at + self.transferred_bytes / self.bytes_per_s_max - time.monotonic()
            )
            if ahead_s <= 0:
                return
            time.sleep(min(ahead_s, _THROTTLE_SLEEP_S_MAX))

    def _splice(
        self, connection: socket.socket, pipe: SplicePipe, descriptor: int, length: int
    ) -> None:
        """Splice the next `length` bytes from the client to `descriptor`, without reading them."""
        left = length
        while left:
            count = pipe.fill(connection, left)
            self.await_permission()
            pipe.drain(descriptor, count)
            left -= count
        self.transferred_bytes += length


def respond(request: BaseHTTPRequestHandler, error: TransferError) -> None:
    """Send the HTTP response of an import: 200, or the error with 409 (503 if busy).

    After an error, the client's remaining data is discarded for up to LINGER_TIMEOUT_S.
    """
    text = ""
    if error is not None:
        words = error.description if isinstance(error, XenApiError) else [str(error)]
        text = " ".join(words) + "\n"
    status = _HTTP_SERVICE_UNAVAILABLE if isinstance(error, ServerBusy) else _HTTP_CONFLICT
    request.send_response(status if error else 200)
    request.send_header("Content-Type", "text/plain")
    request.send_header("Content-Length", str(len(text.encode())))
    request.send_header("Connection", "close")
    request.end_headers()
    request.wfile.write(text.encode())
    if error:
        discard(request.connection, LINGER_TIMEOUT_S)


def _read_buffered_body(request: BaseHTTPRequestHandler) -> bytes:
    """Consume and return the part of the body that was buffered with the headers.

    The rest of the body is still in the socket. If nothing is buffered, the call waits for the
    first data.
    """
    reader = cast("io.BufferedReader", request.rfile)
    try:
        return reader.read(len(reader.peek()))
    except OSError as error:
        raise ClientGoneError from error
