"""Zero-copy I/O between files and client connections, with sendfile and splice.

TLS connections fall back to copying through a buffer, because the kernel does not encrypt.
"""

import fcntl
import os
import select
import socket
import ssl
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from shared.images.formats.parts import FileRange
from shared.images.nbd import PIECE_BYTES
from shared.network.sockets import estimate_drain_s, unacknowledged_bytes

# The longest time without progress while the peer is still reachable. It is long because either
# machine may be very busy, or the client may apply a rate limit.
STALL_TIMEOUT_S: Final = 900.0
# The niceness of threads that transfer data, so that guests and commands have priority.
NICENESS: Final = 10
# A piece that begins with this many zeros may consist entirely of zeros.
_PEEK_BYTES: Final = 512
_PREFETCH_BYTES: Final = 512 * 1024
_ACK_POLL_INTERVAL_S: Final = 0.002

# One lock per storage device, held by the stream that is reading from it.
_device_locks: defaultdict[int, threading.Lock] = defaultdict(threading.Lock)


class ClientGoneError(Exception):
    """The client has disconnected or stalled, or its transfer was stopped."""


def send(connection: socket.socket, data: memoryview | bytes) -> None:
    """Send all of `data`.

    Raises:
        ClientGoneError: The client has disconnected or stalled.
    """
    try:
        connection.sendall(data)
    except OSError as error:
        raise ClientGoneError from error


def await_receipt(connection: socket.socket, sent: int, started_at: float) -> None:
    """Wait until the peer has acknowledged all data, and the client has had time to read it.

    Args:
        sent: The size of the transfer in bytes.
        started_at: The `time.monotonic()` at which the transfer started. Both values are used to
            estimate the client's speed.

    Raises:
        ClientGoneError: The client has died or stalled.
    """
    _wait_until_acknowledged(connection)
    drain_s = estimate_drain_s(sent, time.monotonic() - started_at)
    poller = select.poll()
    # Poll only for errors. A client that dies with unread data resets the connection, whereas an
    # orderly close is not an error.
    poller.register(connection, 0)
    if poller.poll(drain_s * 1_000):
        raise ClientGoneError


def _wait_until_acknowledged(connection: socket.socket) -> None:
    previous, changed_at = -1, time.monotonic()
    while True:
        try:
            unacknowledged = unacknowledged_bytes(connection)
        except OSError as error:
            raise ClientGoneError from error
        if not unacknowledged:
            return
        if unacknowledged != previous:
            previous, changed_at = unacknowledged, time.monotonic()
        elif time.monotonic() - changed_at > STALL_TIMEOUT_S:
            raise ClientGoneError
        time.sleep(_ACK_POLL_INTERVAL_S)


def send_file(connection: socket.socket, file: int, part: FileRange, buffer: bytearray) -> None:
    """Send a range of a file, padded with zeros beyond the end of the file.

    `buffer` is used for TLS connections, and must be at least as long as the range.

    Raises:
        ClientGoneError: The client has disconnected or stalled.
        OSError: The file cannot be read.
    """
    _, start, length = part
    _prefetch(file, start, length)
    while length:
        if isinstance(connection, ssl.SSLSocket):
            view = memoryview(buffer)[:length]
            count = os.preadv(file, [view], start)
            send(connection, view[:count])
        else:
            sending = partial(os.sendfile, connection.fileno(), file, start, length)
            count = _call_when_ready(connection, select.POLLOUT, sending)
        if not count:
            send(connection, bytes(length))
            return
        start, length = start + count, length - count


def send_pipe(connection: socket.socket, pipe: int, buffer: bytearray) -> int:
    """Wait for data in a pipe, send up to `len(buffer)` bytes, and return their number.

    The result is 0 at the end of the pipe.

    Raises:
        ClientGoneError: The client has disconnected or stalled.
    """
    if isinstance(connection, ssl.SSLSocket):
        count = os.readv(pipe, [buffer])
        send(connection, memoryview(buffer)[:count])
        return count
    sending = partial(os.splice, pipe, connection.fileno(), len(buffer))
    return _call_when_ready(connection, select.POLLOUT, sending)


def read_file(file: int, part: FileRange, buffer: memoryview) -> None:
    """Fill `buffer` with a file range of the same length, padded with zeros beyond the end.

    Raises:
        OSError: The file cannot be read.
    """
    _, start, length = part
    _prefetch(file, start, length)
    while buffer:
        count = os.preadv(file, [buffer], start)
        if not count:
            buffer[:] = bytes(len(buffer))
        start, buffer = start + count, buffer[count:] if count else buffer[:0]


def _prefetch(file: int, start: int, length: int) -> None:
    """Load a file range into the page cache in small steps, one stream per device at a time.

    Otherwise the kernel reads megabytes ahead for each client. A small flush to the same device,
    such as the event log's for each API call, would queue behind all of those reads.
    """
    status = os.fstat(file)
    for offset in range(start, start + length, _PREFETCH_BYTES):
        with _device_locks[status.st_rdev or status.st_dev]:
            os.posix_fadvise(file, offset, _PREFETCH_BYTES, os.POSIX_FADV_WILLNEED)
            os.pread(file, 1, min(offset + _PREFETCH_BYTES, start + length) - 1)


def receive(connection: socket.socket, buffer: memoryview) -> None:
    """Fill `buffer` completely with data from the client.

    Raises:
        ClientGoneError: The client has disconnected or stalled before sending enough.
    """
    try:
        while buffer:
            count = connection.recv_into(buffer)
            if not count:
                raise ClientGoneError
            buffer = buffer[count:]
    except OSError as error:
        raise ClientGoneError from error


def discard(connection: socket.socket, seconds: float) -> None:
    """Read and discard the client's remaining data, for at most `seconds`.

    If a connection is closed with unread data, the client may get a reset instead of the response.
    """
    buffer, deadline = bytearray(PIECE_BYTES), time.monotonic() + seconds
    with suppress(OSError):
        while (left_s := deadline - time.monotonic()) > 0:
            connection.settimeout(left_s)
            if not connection.recv_into(buffer):
                return


def should_splice(connection: socket.socket) -> bool:
    """Return whether the client's next data should be spliced instead of read into a buffer.

    That is the case if the connection is unencrypted, and the data does not begin with zeros.

    Raises:
        ClientGoneError: The connection has failed or timed out.
    """
    if isinstance(connection, ssl.SSLSocket):
        return False
    try:
        head = connection.recv(_PEEK_BYTES, socket.MSG_PEEK)
    except OSError as error:
        raise ClientGoneError from error
    return head != bytes(len(head))


class SplicePipe:
    """A kernel pipe that splices data from a client's socket to a file descriptor."""

    def __init__(self) -> None:
        self._read_end, self._write_end = os.pipe()
        with suppress(PermissionError):  # An unprivileged user has a limit for all pipes.
            fcntl.fcntl(self._write_end, fcntl.F_SETPIPE_SZ, PIECE_BYTES)

    def fill(self, connection: socket.socket, length: int) -> int:
        """Splice up to `length` bytes from the client into the pipe, and return their number.

        The caller must `drain` all of them before the next call.

        Raises:
            ClientGoneError: The client has disconnected or stalled.
        """
        splice = partial(os.splice, connection.fileno(), self._write_end, length)
        count = _call_when_ready(connection, select.POLLIN, splice)
        if not count:
            raise ClientGoneError
        return count

    def drain(self, target: int, length: int) -> None:
        """Splice `length` bytes from the pipe to the file descriptor `target`.

        Raises:
            OSError: The write has failed.
        """
        while length:
            length -= os.splice(self._read_end, target, length)

    def close(self) -> None:
        """Close both ends of the pipe."""
        os.close(self._write_end)
        os.close(self._read_end)


def _call_when_ready(connection: socket.socket, event: int, action: Callable[[], int]) -> int:
    """Return the result of a non-blocking system call, polling for `event` while it would block.

    Raises:
        ClientGoneError: The client has disconnected, or has stalled for STALL_TIMEOUT_S.
    """
    poller = select.poll()
    poller.register(connection, event)
    while True:
        try:
            return action()
        except BlockingIOError:
            if not poller.poll(STALL_TIMEOUT_S * 1_000):
                raise ClientGoneError from None
        except ConnectionError as error:
            raise ClientGoneError from error
