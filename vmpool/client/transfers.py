"""Uploads and downloads the content of disks and VMs over HTTP.

A transfer has its own XenAPI task, whose error explains a failure. The leader may redirect a
transfer to the host that has the disk. Downloaded files are sparse, and get their final name only
when they are complete.
"""

import http.client
import io
import os
import select
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from threading import Event, Thread
from typing import Any, BinaryIO, Final, Protocol
from urllib.parse import urlencode, urlsplit

from shared.process.files import open_private, rename_durably
from shared.protocol.requests.transfer import UNKNOWN_BYTES, USER_AGENT
from shared.xenapi.compression import Compressor, create_compressor
from shared.xenapi.paths import HOST_TRANSFER_PATH
from vmpool.client.connections import TRANSFER_TIMEOUT_S
from vmpool.client.errors import (
    ApiError,
    ClientError,
    OperationError,
    Unreachable,
    is_leader_unavailable,
    wrap_os_error,
)
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import TransferCallback

IMPORT_PATH: Final = "/import_raw_vdi"
EXPORT_PATH: Final = "/export_raw_vdi"
TRANSFER_CHUNK_BYTES: Final = 1024 * 1024
BLOCK_BYTES: Final = 65_536
_ZEROES: Final = bytes(BLOCK_BYTES)
_CONTINUE, _OK, _FOUND = 100, 200, 302
# The wait for a task after its data has been transferred. The host only has to report to the
# leader.
TASK_RESULT_TIMEOUT_S: Final = 60.0
TASK_ERROR_TIMEOUT_S: Final = 5.0
# The time in which a leader reads the start of a URL's file, and takes over the import's task.
IMPORT_BEGIN_TIMEOUT_S: Final = 300.0
# How long an upload may continue to send after its receiver has closed the connection.
_PEER_CLOSED_GRACE_PERIOD_S: Final = 5.0
_POLL_INTERVAL_S: Final = 0.05
_ESTIMATE_INTERVAL_S: Final = 1.0
_PROGRESS_POLL_INTERVAL_S: Final = 30.0
# Distinguishes a full local disk from an interrupted connection.
_LOCAL_WRITE_ERROR: Final = "the downloaded data cannot be written to the local file"
_COMMON_HEADERS: Final = {"User-Agent": USER_AGENT}


class Source(Protocol):
    """A readable stream of data to upload."""

    def read(self, size: int, /) -> bytes | memoryview:
        """Return up to `size` bytes, or b"" at the end."""
        ...


class SupportsWrite(Protocol):
    """An output stream that is written sequentially."""

    def write(self, data: bytes | memoryview, /) -> object:
        """Write these bytes."""
        ...


class Sink(Protocol):
    """Receives a download in order, in blocks of 64 KiB. The last block may be shorter."""

    def write(self, data: bytes | memoryview, /) -> object:
        """Write a block. Its buffer is reused after the call."""
        ...

    def seek(self, offset: int, whence: int, /) -> object:
        """Skip a block of `offset` zero bytes. `whence` is always os.SEEK_CUR."""
        ...

    def truncate(self, size: int, /) -> object:
        """Finish the output, whose total length is `size` bytes."""
        ...


class StreamSink:
    """A `Sink` for a non-seekable stream, to which blocks of zeros are written explicitly."""

    def __init__(self, file: SupportsWrite) -> None:
        self._file = file

    def write(self, data: bytes | memoryview, /) -> None:
        """Write a block.

        Raises:
            OperationError: The write failed, for example on a closed pipe or a full disk.
        """
        try:
            self._file.write(data)
        except OSError as error:
            raise OperationError(f"the output cannot be written: {error.strerror}") from error

    def seek(self, offset: int, _whence: int, /) -> None:
        """Write a block of zeros."""
        self.write(_ZEROES[:offset])

    def truncate(self, _size: int, /) -> None:
        """Do nothing, because all data has already been written."""


class _CompressingWriter:
    """Compresses data and writes it to a file."""

    def __init__(self, file: SupportsWrite, compressor: Compressor) -> None:
        self._file, self._compressor = file, compressor

    def write(self, data: bytes | memoryview, /) -> None:
        self._file.write(self._compressor.compress(data))


@contextmanager
def compressing_sink(file: SupportsWrite, compression: str) -> Iterator[StreamSink]:
    """Yield a sink that compresses into `file`, and flush it if the block succeeds."""
    compressor = create_compressor(compression)
    yield StreamSink(_CompressingWriter(file, compressor))
    file.write(compressor.flush())


def upload(
    client: PoolClient,
    path: str,
    file: Source,
    on_progress: TransferCallback,
    *,
    size: int | None,
    **query: str,
) -> str:
    """Upload a stream from its current position to the URL `path`, and return the task's result.

    Args:
        size: The number of bytes to send, or None to send everything. In that case the content must
            mark its own end, as an XVA and XenServer's chunked format do.
        query: The URL parameters.

    Raises:
        ApiError: The pool rejected the upload, or its task failed.
        Unreachable: The connection was interrupted.
    """
    with _request(client, path, query) as (leader_connection, target, task):
        connection, is_forwarded = leader_connection, False
        announced = UNKNOWN_BYTES if size is None else size
        _begin_upload(connection, target, announced, Expect="100-continue")
        with _while_progressing(client, task, connection.sock):  # The host may empty the disk.
            redirect = _read_redirect(connection)
        if redirect:
            connection, host_target = _follow_redirect(client, redirect)
            # The interim response also consumes the API's TLS session tickets, which would look
            # like an early response.
            is_forwarded = host_target.startswith(f"{HOST_TRANSFER_PATH}/")
            headers = {"Expect": "100-continue"} if is_forwarded else {}
            _begin_upload(connection, host_target, announced, **headers)
            if is_forwarded:
                _read_redirect(connection)
        with closing(connection):
            _send_body(connection, file, on_progress, size=size)
            if size is None and redirect:
                # A half-close ends a forwarded connection, whose data may still be in transit.
                if is_forwarded and _poll_task(client, task, TASK_RESULT_TIMEOUT_S):
                    return _task_result(client, task)
                # Signal the end, or the host would wait for the rest of a truncated stream.
                # This bypasses the TLS socket's own `shutdown`.
                with suppress(OSError):
                    socket.socket.shutdown(connection.sock, socket.SHUT_WR)
            # The host responds only after it has written a staged image to the disk.
            with _while_progressing(client, task, connection.sock):
                _check_status(connection.getresponse())
        return _task_result(client, task)


@contextmanager
def _while_progressing(
    client: PoolClient, task: str, sock: socket.socket, on_poll: Callable[[], None] = lambda: None
) -> Iterator[None]:
    """Let the block wait for a response on `sock` for as long as the task makes progress.

    `on_poll` is called before each poll of the task.

    Raises:
        Unreachable: The task has failed, or has made no progress for TRANSFER_TIMEOUT_S.
    """
    has_ended, has_stalled, timeout_s = Event(), Event(), sock.gettimeout()

    def watch() -> None:
        try:
            _wait_for_stall(client, task, has_ended, on_poll)
        finally:
            if not has_ended.is_set():
                has_stalled.set()
                with suppress(OSError):
                    socket.socket.shutdown(sock, socket.SHUT_RDWR)

    watcher = Thread(target=watch, daemon=True)
    watcher.start()
    try:
        sock.settimeout(None)
        yield
    except (OSError, http.client.HTTPException) as error:
        if has_stalled.is_set():
            reason = "the import has stopped making progress. Check the host with `vmpool status`"
            raise Unreachable(reason) from error
        raise
    finally:
        has_ended.set()
        watcher.join()
        with suppress(OSError):  # A final response closes the socket.
            sock.settimeout(timeout_s)


def _wait_for_stall(
    client: PoolClient, task: str, has_ended: Event, on_poll: Callable[[], None]
) -> None:
    """Poll a task until it fails, its progress stops for TRANSFER_TIMEOUT_S, or the event is set."""
    progress, deadline = 0.0, time.monotonic() + TRANSFER_TIMEOUT_S
    while time.monotonic() < deadline and not has_ended.wait(_PROGRESS_POLL_INTERVAL_S):
        with suppress(ClientError):  # The host continues without a leader.
            on_poll()
            record = client.call("task.get_record", task)
            if record["error_info"] or record["status"] == "failure":
                return
            if float(record["progress"]) > progress:
                progress = float(record["progress"])
                deadline = time.monotonic() + TRANSFER_TIMEOUT_S


def request_download(client: PoolClient, path: str, **query: str) -> str:
    """Like `upload`, but the pool fetches the content from the `url` in `query`."""
    with _request(client, path, query) as (connection, target, task):
        connection.request("PUT", target)
        with _while_progressing(client, task, connection.sock, UrlRequest(client, task).check):
            _check_status(connection.getresponse())
        return _task_result(client, task)


class UrlRequest:
    """Fails the task of an import from a URL if its request, which has just been sent, is lost.

    A leader takes the task over only when it has read the start of the file. If it fails earlier,
    the next leader knows nothing of the import. The pool refuses to let a client fail a task that it
    has taken over, and to begin an import under a failed task.

    Attributes:
        is_abandoned: Whether the task has ended without the pool having taken it over.
    """

    def __init__(self, client: PoolClient, task: str) -> None:
        self._client, self._task, self._session = client, task, client.session_ref
        self._deadline = time.monotonic() + IMPORT_BEGIN_TIMEOUT_S
        self._is_settled = self.is_abandoned = False

    def check(self) -> None:
        """Try to fail the task, once the client has logged in again or the time is up."""
        is_doubtful = self._client.session_ref != self._session or time.monotonic() > self._deadline
        if is_doubtful and self._client.session_ref and not self._is_settled:
            try:
                self._client.call("task.set_status", self._task, "failure")
            except ClientError as error:
                self._is_settled = not is_leader_unavailable(error)
            else:
                self._is_settled = self.is_abandoned = True


def _send_body(
    connection: http.client.HTTPConnection,
    file: Source,
    on_progress: TransferCallback,
    *,
    size: int | None,
) -> None:
    sent, announced = 0, UNKNOWN_BYTES if size is None else size
    with suppress(BrokenPipeError, ConnectionResetError), _ending_with_peer(connection.sock):
        # An early response is an error, so stop sending. If the size is unknown, a response always
        # comes early.
        while sent < announced and (size is None or not _has_response(connection)):
            if not (count := _send(connection, file, min(TRANSFER_CHUNK_BYTES, announced - sent))):
                break
            sent += count
            on_progress(sent, size or 0)


@contextmanager
def _ending_with_peer(sock: socket.socket) -> Iterator[None]:
    """Make a blocked send in the block fail once the peer has closed its side of the connection.

    A host that aborts an upload stops reading, and does not always reset the connection.
    """
    wakeup, stop = socket.socketpair()

    def watch() -> None:
        poll = select.poll()
        poll.register(sock, select.POLLRDHUP)
        poll.register(wakeup, select.POLLIN)
        poll.poll()
        poll.unregister(sock)
        if not poll.poll(_PEER_CLOSED_GRACE_PERIOD_S * 1_000):
            with suppress(OSError):
                socket.socket.shutdown(sock, socket.SHUT_WR)

    watcher = Thread(target=watch, daemon=True)
    watcher.start()
    try:
        yield
    finally:
        stop.close()
        watcher.join()
        wakeup.close()


def _send(connection: http.client.HTTPConnection, file: Source, length: int) -> int:
    """Send at most `length` bytes of a file, and return the count, which is 0 at its end."""
    is_plain = not isinstance(connection.sock, ssl.SSLSocket)
    if is_plain and isinstance(file, io.BufferedReader) and file.seekable():
        # sendfile avoids copying the data through user space.
        return connection.sock.sendfile(file, file.tell(), length)
    chunk = file.read(length)
    connection.send(chunk)
    return len(chunk)


def _begin_upload(
    connection: http.client.HTTPConnection, target: str, size: int, **headers: str
) -> None:
    connection.putrequest("PUT", target)
    connection.putheader("Content-Length", str(size))
    for name, value in (_COMMON_HEADERS | headers).items():
        connection.putheader(name, value)
    connection.endheaders()


def _read_redirect(connection: http.client.HTTPConnection) -> str:
    """Read the response to an upload's headers: a redirect URL, or "" to send the body here.

    Raises:
        ApiError: The pool rejected the upload.
    """
    head = bytearray()
    # http.client cannot return an interim response. Read byte by byte, to leave the final response
    # for it.
    while not head.endswith(b"\r\n\r\n"):
        byte = connection.sock.recv(1)
        if not byte:
            raise ConnectionResetError("the server has closed the connection")
        head += byte
    line, _, lines = bytes(head).partition(b"\r\n")
    status, headers = int(line.split()[1]), http.client.parse_headers(io.BytesIO(lines))
    if status == _CONTINUE:
        return ""
    if status == _FOUND:
        return str(headers["Location"])
    with connection.sock.makefile("rb") as rest:
        text = rest.read(int(headers.get("Content-Length", "0")))
    raise ApiError.from_http_body(text)


def _follow_redirect(client: PoolClient, url: str) -> tuple[http.client.HTTPConnection, str]:
    """Return a connection to the host in a redirect URL, and the request target."""
    parts = urlsplit(url)
    connection, prefix = client.host_connection(f"{parts.scheme}://{parts.netloc}")
    return connection, prefix + parts.path + (f"?{parts.query}" if parts.query else "")


def _task_result(client: PoolClient, task: str) -> str:
    """Wait for the task of a completed transfer, and return its result.

    Raises:
        ApiError: The task failed.
        Unreachable: The task did not finish within TASK_RESULT_TIMEOUT_S.
    """
    record = _poll_task(client, task, TASK_RESULT_TIMEOUT_S)
    if record is None:
        raise Unreachable("all data was transferred, but the pool has not reported the result")
    return str(record["result"])


def _poll_task(client: PoolClient, task: str, timeout_s: float) -> dict[str, Any] | None:
    """Return a task's record once it is no longer pending, or None after the timeout.

    Raises:
        ApiError: The task failed.
    """
    deadline = time.monotonic() + timeout_s
    while (record := client.call("task.get_record", task))["status"] == "pending":
        if time.monotonic() > deadline:
            return None
        time.sleep(_POLL_INTERVAL_S)
    if record["error_info"]:
        raise ApiError(list(record["error_info"]))
    return dict(record)


def download(
    client: PoolClient, path: str, destination: Path, on_progress: TransferCallback, **query: str
) -> None:
    """Download the URL `path` to a sparse file, which appears only when it is complete.

    Raises:
        ApiError: The pool rejected the download, or its task failed.
        Unreachable: The connection was interrupted.
        OperationError: The file cannot be written.
    """
    with atomic_output(destination) as file:
        receive(client, path, file, on_progress, **query)


@contextmanager
def atomic_output(destination: Path) -> Iterator[BinaryIO]:
    """Yield a temporary ".part" file, and rename it to `destination` if the block succeeds.

    An existing `destination` is replaced, and the new file is flushed to disk. Only its owner can
    read it. If the block fails, the temporary file is deleted.

    Raises:
        OperationError: The file cannot be written.
    """
    temporary = destination.with_name(f"{destination.name}.part")
    try:
        with _open_for_writing(temporary) as file:
            yield file
        with wrap_os_error(f"{destination} cannot be written"):
            rename_durably(temporary, destination)
    finally:
        temporary.unlink(missing_ok=True)


def receive(
    client: PoolClient, path: str, sink: Sink, on_progress: TransferCallback, **query: str
) -> None:
    """Download the URL `path` into a sink, with a task that tracks the transfer.

    Raises:
        ApiError: The pool rejected the download, or its task failed.
        Unreachable: The connection was interrupted.
        OperationError: The sink cannot be written.
    """
    with _open_download(client, path, query) as (response, task):
        if "Content-Length" not in response.headers:
            on_progress = _with_size_estimate(client, task, on_progress)
        _receive(response, sink, on_progress)


def receive_without_task(client: PoolClient, path: str, sink: Sink, /, **query: str) -> str:
    """Download the URL `path` from the leader into a sink, without a task or redirects.

    Returns:
        The file name that the leader suggests, or "".

    Raises:
        ApiError: The pool rejected the download.
        Unreachable: The connection was interrupted.
        OperationError: The sink cannot be written.
    """
    connection, session = client.connection()
    with client.translate_errors(), closing(connection):
        connection.request("GET", f"{path}?{urlencode({**query, 'session_id': session})}")
        with closing(connection.getresponse()) as response:
            _check_status(response)
            _receive(response, sink, lambda _got, _size: None)
            return response.headers.get_filename("")


@contextmanager
def _open_download(
    client: PoolClient, path: str, query: dict[str, str]
) -> Iterator[tuple[http.client.HTTPResponse, str]]:
    """Send a GET request for the URL `path`, and yield the response and its task's reference.

    A redirect to a host is followed. After the block, this function waits for the task, and raises
    its error if it has failed.
    """
    with _request(client, path, query) as (leader_connection, target, task):
        connection = leader_connection
        connection.request("GET", target, headers=_COMMON_HEADERS)
        response = connection.getresponse()
        if response.status == _FOUND:
            connection, host_target = _follow_redirect(client, response.headers["Location"])
            connection.request("GET", host_target)
            response = connection.getresponse()
        # With "Connection: close", the response owns the socket, so close both.
        with closing(connection), closing(response):
            _check_status(response)
            yield response, task
        _task_result(client, task)


class _ExactReader:
    """Reads a download for a relay, and raises an error if it ends prematurely."""

    def __init__(self, response: http.client.HTTPResponse) -> None:
        self._response = response

    def read(self, size: int, /) -> bytes:
        """Return exactly `size` bytes. The upload never requests more than remain."""
        data = self._response.read(size)
        if len(data) < size:
            raise Unreachable("the connection to the host that sends the disk was interrupted")
        return data


def relay(
    source: tuple[PoolClient, str, dict[str, str]],
    target: tuple[PoolClient, str, dict[str, str]],
    on_progress: TransferCallback,
) -> int:
    """Stream a download from one pool into an upload to another, and return its size in bytes.

    The download must have a Content-Length.

    Args:
        source: The client, URL path and URL parameters of the download.
        target: The same for the upload.

    Raises:
        ApiError: Either pool rejected its transfer.
        Unreachable: A connection was interrupted.
    """
    source_client, path, query = source
    client, target_path, target_query = target
    with _open_download(source_client, path, query) as (response, _):
        size = int(response.headers["Content-Length"])
        upload(client, target_path, _ExactReader(response), on_progress, size=size, **target_query)
    return size


def _with_size_estimate(
    client: PoolClient, task: str, on_progress: TransferCallback
) -> TransferCallback:
    """Wrap a progress callback so that it estimates the total size from the task's progress."""
    next_poll_at, size = 0.0, 0

    def report(received: int, _unknown: int) -> None:
        nonlocal next_poll_at, size
        if time.monotonic() >= next_poll_at:
            next_poll_at = float("inf")
            # The host keeps sending without a leader. After an error, stop polling.
            with suppress(ClientError):
                fraction = float(client.call("task.get_progress", task))
                size = int(received / fraction) if fraction else 0
                next_poll_at = time.monotonic() + _ESTIMATE_INTERVAL_S
        on_progress(received, max(size, received) if size else 0)

    return report


@contextmanager
def _open_for_writing(path: Path) -> Iterator[BinaryIO]:
    """Create a private file, and convert OSErrors but connection errors to `OperationError`."""
    try:
        path.unlink(missing_ok=True)  # Other users may have a leftover open.
        with open(path, "xb", opener=open_private) as file:
            yield file
    except http.client.HTTPException:
        raise
    except ConnectionError, TimeoutError:
        raise
    except OSError as error:
        raise OperationError(f"{path} cannot be written: {error.strerror}") from error


def _receive(response: http.client.HTTPResponse, file: Sink, on_progress: TransferCallback) -> None:
    """Copy a response body to a sink, seeking over blocks of zeros, and finish the sink.

    Raises:
        ConnectionResetError: The body is shorter than its Content-Length.
        OperationError: The sink cannot be written.
    """
    size, received = int(response.headers.get("Content-Length", "0")), 0
    buffer = memoryview(bytearray(TRANSFER_CHUNK_BYTES))
    while count := response.readinto(buffer):
        with wrap_os_error(_LOCAL_WRITE_ERROR):
            for start in range(0, count, BLOCK_BYTES):
                block = buffer[start : min(start + BLOCK_BYTES, count)]
                if _ZEROES.startswith(block):
                    file.seek(len(block), os.SEEK_CUR)
                else:
                    file.write(block)
        received += count
        on_progress(received, size)
    if size and received < size:
        raise ConnectionResetError(f"only {received} of {size} bytes arrived")
    with wrap_os_error(_LOCAL_WRITE_ERROR):
        file.truncate(received)


_TASK_LABELS: Final = {
    "/import": "Import VMs",
    "/export": "Export a VM",
    "/import_file": "Import a file",
    "/import_raw_vdi": "Import a disk",
    "/export_raw_vdi": "Export a disk",
}


@contextmanager
def _request(
    client: PoolClient, path: str, query: dict[str, str]
) -> Iterator[tuple[http.client.HTTPConnection, str, str]]:
    """Yield a connection, the request target with its query, and a new task for a transfer.

    If the transfer fails and the task has an error, that error is raised instead. The task is
    destroyed afterwards. Ctrl-C cancels the task, and connection errors are converted to
    `Unreachable`.
    """
    task = str(client.call("task.create", _TASK_LABELS.get(path, "Transfer data"), ""))
    connection, session = client.connection()
    try:
        parameters = {**query, "session_id": session, "task_id": task}
        with client.translate_errors():
            yield connection, f"{path}?{urlencode(parameters)}", task
    except KeyboardInterrupt:
        with suppress(ClientError):
            client.call("task.cancel", task)
        raise
    except Unreachable, ApiError:
        # The host reports a failure to the client before it reports to the leader.
        with suppress(Unreachable):
            _poll_task(client, task, TASK_ERROR_TIMEOUT_S)
        raise
    finally:
        connection.close()
        with suppress(ClientError):
            client.call("task.destroy", task)


def _has_response(connection: http.client.HTTPConnection) -> bool:
    readable, _, _ = select.select([connection.sock], [], [], 0)
    return bool(readable)


def _check_status(response: http.client.HTTPResponse) -> None:
    """Raise the XenAPI error in a response's body, unless the status is 200."""
    if response.status != _OK:
        raise ApiError.from_http_body(response.read())
