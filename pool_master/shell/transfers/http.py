"""Serves PUT /import_raw_vdi and GET /export_raw_vdi, XenServer's disk transfers.

Query parameters:

- `vdi`: the disk's reference or UUID.
- `format`: the format of the content. With "tar", the disk is exported in pieces, as in an XVA.
  With "qcow2-delta", a qcow2 image takes the place of a VHD, and an import applies its changes.
- `task_id`: a task from `task.create`, which receives the progress and the result.
- `base`: an earlier snapshot. The export then contains only the changes since that snapshot.
- `base_name`: the UUID by which the receiver knows `base`, if that differs. This is the case if the
  snapshot's content was imported from the receiver.
- `part`: a byte range such as 0-1073741824. The image then contains only this range, for a disk
  that has received the preceding ranges in the same way. A large disk is sent in such parts.
- `compact`: with "true", the changes since `base` are a VHD with blocks as small as 64 KiB instead
  of 2 MiB. Other programs than vmpool may be unable to read it.

An empty PUT without a task changes nothing. Clients send it as a probe to find the right server.

Clients are redirected to the host that has the disk, which then streams the content. The leader
relays the content for clients that cannot be redirected. This includes imports whose client sends
the body without waiting for a response (that is, without `Expect: 100-continue`).
"""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final
from urllib.parse import quote

from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from pool_master.core.rules.access.replicator import IMPORT_DISK
from pool_master.core.state.pool import Pool
from pool_master.core.storage.transfers import DiskTransfer, decide_export, decide_import
from pool_master.shell.api.requester import task_of_request
from pool_master.shell.hosts.host_disk import CONCURRENT_REQUESTS_MAX, HostDisk
from pool_master.shell.http.forwarding import HostUrls
from pool_master.shell.http.peers import wait_for_disconnect
from pool_master.shell.http.responses import (
    CORS_HEADERS,
    LengthMissing,
    error_response,
    text_response,
)
from pool_master.shell.http.routes import XenServerRoute
from pool_master.shell.transfers.access import TransferAccess, TransferCaller
from pool_master.shell.transfers.redirects import (
    REDIRECT_BODY,
    DirectUpload,
    can_redirect,
    can_redirect_upload,
    error_or_redirect,
    is_probe,
    prepare_upload,
    redirect_response,
)
from pool_master.shell.transfers.relay import (
    ClientDisconnected,
    content_length,
    relay_upload,
    stream_body,
)
from shared.network.progress import BYTES_PER_S_MIN, ProgressBudget
from shared.network.sockets import estimate_drain_s
from shared.process.event_loop import loop_time
from shared.protocol.requests.transfer import CHUNK_BYTES_MAX, ZEROES
from shared.storage.disk_images import RAW
from shared.xenapi.chunks import CHUNKED, HEAD
from shared.xenapi.errors import (
    HostStillBooting,
    UuidInvalid,
    ValueNotSupported,
    VdiIoError,
    XenApiError,
)
from shared.xenapi.refs import NULL_TASK, NULL_VDI, REF_PREFIX, TaskRef, VdiRef
from shared.xenapi.wording import format_size

IMPORT_PATH: Final = "/import_raw_vdi"
EXPORT_PATH: Final = "/export_raw_vdi"
RECEIPT_POLL_INTERVAL_S: Final = 0.01
# The grace period for a client that reads too slowly (progress.py). It is long because the kernel
# accepts more data only after the client has read a large part of the socket buffer.
DOWNLOAD_GRACE_PERIOD_S: Final = 900.0
TAR: Final = "tar"
BYTE_RANGE: Final = re.compile(r"(\d{1,18})-(\d{1,18})", re.ASCII)


DownloadHandler = Callable[[TransferCaller, Request, "Download"], Awaitable[None]]


def transfer_routes(access: TransferAccess, send_tar: DownloadHandler) -> list[XenServerRoute]:
    """Return the routes for importing and exporting the content of a disk.

    Args:
        send_tar: the handler for exports in the tar format, which is in vms.py.
    """
    export = DownloadEndpoint(access, "http/get_export_raw_vdi", partial(_export, send_tar))
    return [
        XenServerRoute(
            IMPORT_PATH,
            UploadEndpoint(access, IMPORT_DISK, _import, error_or_redirect),
            methods=["PUT"],
        ),
        XenServerRoute(EXPORT_PATH, export, methods=["GET"]),
    ]


class Upload(Request):
    """An HTTP request with a body, which can be redirected before its handler returns."""

    has_response = False

    async def redirect(self, url: str) -> None:
        """Send a redirect to `url` immediately, while the handler continues to run."""
        self.has_response = True
        await redirect_response(url)(self.scope, self.receive, self._send)


@dataclass(frozen=True, slots=True)
class UploadEndpoint:
    """An ASGI application that authorizes an upload and passes it to `handler`.

    Attributes:
        method: the name under which the request is authorized.
        handler: processes the upload. If it returns None, the response is an empty 200.
        on_error: builds the response for a XenAPI error.
    """

    access: TransferAccess
    method: str
    handler: Callable[[TransferCaller, Upload], Awaitable[Response | None]]
    on_error: Callable[[Request, XenApiError], Response] = lambda _request, error: error_response(
        error
    )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request."""
        request = Upload(scope, receive, self.access.host_urls.recording(send))
        try:
            async with self.access.authorize(request, self.method) as caller:
                response = await self.handler(caller, request) or text_response("")
        except XenApiError as error:
            response = self.on_error(request, error)
        except ClientDisconnected:
            return
        if not request.has_response:
            await response(scope, receive, send)


@dataclass(frozen=True, slots=True)
class DownloadEndpoint:
    """An ASGI application that authorizes a download and lets `handler` send the content.

    The last chunk is sent only after the handler has returned. A client that has received all data
    therefore finds its task already finished.

    Attributes:
        method: the name under which the request is authorized.
    """

    access: TransferAccess
    method: str
    handler: DownloadHandler

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request."""
        await serve_download(self._send, scope, receive, send)

    async def _send(self, request: Request, response: Download) -> None:
        async with self.access.authorize(request, self.method) as caller:
            response.before_start = caller.requester.record_disclosure
            response.record_redirect(self.access.host_urls)
            await self.handler(caller, request, response)
        if response.after_redirect is None:
            await response.end()


def parse_transfer(pool: Pool, request: Request, *, length: int = 0) -> DiskTransfer:
    """Return the disk transfer that the request's query parameters describe.

    Args:
        length: the size of the uploaded content in bytes, or 0 if it is unknown.

    Raises:
        UuidInvalid: no disk has the specified UUID.
        ValueNotSupported: `part` is not a valid byte range.
    """
    has_base = bool(request.query_params.get("base", ""))
    start, end = _parse_range(request.query_params.get("part", ""))
    return DiskTransfer(
        vdi=VdiRef(ref_from_query(pool, request, "VDI", "vdi")),
        content=request.query_params.get("format", RAW),
        length=length,
        task=task_of_request(request),
        base=VdiRef(ref_from_query(pool, request, "VDI", "base") if has_base else NULL_VDI),
        base_name=request.query_params.get("base_name", ""),
        start=start,
        end=end,
        is_compact=has_base and request.query_params.get("compact") == "true",
    )


def _parse_range(text: str) -> tuple[int, int]:
    """Parse a byte range of the form START-END. An empty text results in (0, 0)."""
    if not text:
        return 0, 0
    found = BYTE_RANGE.fullmatch(text)
    if found is None or int(found[1]) >= int(found[2]):
        raise ValueNotSupported("part", text, "expected a byte range such as 0-1073741824")
    return int(found[1]), int(found[2])


def ref_from_query(pool: Pool, request: Request, class_name: str, parameter: str) -> str:
    """Return the reference of the object in the query parameter `parameter` or `uuid`.

    The value may be a UUID, or a reference, which is returned without a check.

    Raises:
        UuidInvalid: no object of the class has this UUID.
    """
    query = request.query_params
    name = query.get(parameter, "") or query.get("uuid", "")
    found = name if name.startswith(REF_PREFIX) else pool.uuids.get((class_name, name))
    if found is None:
        raise UuidInvalid(class_name, name)
    return found


def require_delimited_body(request: Request, *, is_self_delimiting: bool = False) -> None:
    """Reject a request whose body would look complete even if it were truncated.

    The body needs a Content-Length, or chunked encoding with HTTP/1.1.

    Args:
        is_self_delimiting: the content marks its own end, so HTTP/1.0 needs no Content-Length.

    Raises:
        LengthMissing: the end of the body cannot be determined.
    """
    # HTTP/1.0 has no chunked encoding. The server adds it for a body that ends with the connection.
    is_chunked = "transfer-encoding" in request.headers
    has_end = is_chunked and (is_self_delimiting or request.scope["http_version"] != "1.0")
    if not has_end and "content-length" not in request.headers:
        raise LengthMissing("send a Content-Length header, or use chunked transfer encoding")


async def _import(caller: TransferCaller, request: Upload) -> Response | None:
    """Handle PUT /import_raw_vdi by redirecting the client or relaying its data.

    A probe, which has no body, is redirected to a host if possible, and otherwise imports nothing.
    Returns the host's response if the leader changes during a relay, and otherwise None.
    """
    require_delimited_body(request, is_self_delimiting=_is_chunked(request))
    if is_probe(request):
        upload = await _prepare_probed_upload(caller, request)
        if upload is not None and can_redirect_upload(caller.pool, request, upload.url):
            await request.redirect(upload.url)
            await _run_direct_import(caller, request, upload)
        return None
    disk = await _start_import(caller, request)
    if disk.is_handed_over and can_redirect_upload(caller.pool, request, disk.url):
        await request.redirect(disk.url)
        await caller.finish_redirected(disk)
    elif disk.is_handed_over:
        content, length = stream_body(request.receive), content_length(request)
        async with relay_upload(content, length, disk.url, caller.access.host_tls) as host_response:
            try:
                await caller.finish(disk)
            except HostStillBooting:
                # The leader has changed. The host continues the import, and its response has the
                # result.
                return await host_response
    return None


async def _start_import(caller: TransferCaller, request: Request) -> HostDisk:
    """Start the import, and return its disk.

    If the host offers a URL, the transfer is handed over to the host. Otherwise the body is written
    over the message bus, and the import is complete on return.
    """
    length = int(request.headers.get("content-length", "0"))
    is_chunked = _is_chunked(request)
    # The length of a chunked body can be larger or much smaller than the disk.
    transfer = parse_transfer(caller.pool, request, length=0 if is_chunked else length)
    async with caller.transfer(decide_import, transfer) as disk:
        await disk.open(length, is_direct=length > 0)
        if disk.url:
            disk.is_handed_over = True
            disk.url += f"?{CHUNKED}=true" if is_chunked else ""
        elif is_chunked:
            await _write_chunked(disk, stream_body(request.receive))
        else:
            await write_stream(disk, stream_body(request.receive))
    return disk


async def _prepare_probed_upload(caller: TransferCaller, request: Request) -> DirectUpload | None:
    """Register an upload of the requested disk's content with a host that can access the disk.

    `request` is a probe: it has no body, and only asks where to send the import. The result is None
    if the disk does not exist, or no host accepts the upload.
    """
    vdi = caller.pool.vdis.get(parse_transfer(caller.pool, request).vdi)
    return None if vdi is None else await prepare_upload(caller, vdi.config.SR, is_xva=False)


async def _run_direct_import(
    caller: TransferCaller, request: Request, upload: DirectUpload
) -> None:
    """Import the disk content that a redirected client uploads directly to a host.

    The task and the length come from the client's request to the host, not from `request`. Nothing
    is imported if that request is missing, empty or invalid. Errors go to the client through the
    host.
    """
    try:
        header = await upload.read_header()
        if header is None or not header.length or header.error:
            return
        transfer = parse_transfer(caller.pool, request, length=header.length)
        transfer = replace(transfer, task=TaskRef(header.task or NULL_TASK), host=upload.host)
        async with caller.transfer(decide_import, transfer) as disk:
            await disk.open(header.length)
            await upload.write_to({"": disk})
    except XenApiError as error:
        await upload.respond(error)
    else:
        await caller.finish_redirected(disk)


async def write_stream(disk: HostDisk, body: AsyncIterator[bytes], start: int = 0) -> int:
    """Write `body` to the disk from byte offset `start`, and return the end offset.

    Raises:
        TransferBroken: the host has ended the transfer or does not respond.
        ClientDisconnected: the body did not arrive completely.
    """
    write_slots = asyncio.Semaphore(CONCURRENT_REQUESTS_MAX)

    async def write(offset: int, data: bytes) -> None:
        await disk.write(offset, data)
        write_slots.release()

    try:
        async with asyncio.TaskGroup() as group:
            async for data in rechunk(body):
                await write_slots.acquire()
                group.create_task(write(start, data))
                start += len(data)
            # Wait for the writes here rather than at the group's exit. If a task fails during that
            # exit, Python 3.11 leaves the caller marked as cancelled, and its later timeouts no
            # longer raise TimeoutError.
            for _ in range(CONCURRENT_REQUESTS_MAX):
                await write_slots.acquire()
    except ExceptionGroup as errors:
        # The first error is the cause of the others.
        raise errors.exceptions[0] from None
    return start


def _is_chunked(request: Request) -> bool:
    """Return whether an import uses XenServer's chunked format, which omits empty ranges.

    Raises:
        ValueNotSupported: the chunked format is requested for content that is not raw.
    """
    content = request.query_params.get("format", RAW)
    if CHUNKED in request.query_params and content != RAW:
        raise ValueNotSupported("format", content, f"a {CHUNKED} import must have the format {RAW}")
    return CHUNKED in request.query_params


async def _write_chunked(disk: HostDisk, body: AsyncIterator[bytes]) -> None:
    """Write a body in XenServer's chunked format, which a chunk of length 0 terminates.

    Raises:
        VdiIoError: the body ends before that chunk.
    """
    buffer = bytearray()

    async def read(size: int) -> bytes:
        while len(buffer) < size:
            if (data := await anext(body, None)) is None:
                raise VdiIoError("the uploaded content is truncated")
            buffer.extend(data)
        result = bytes(buffer[:size])
        del buffer[:size]
        return result

    while (head := HEAD.unpack(await read(HEAD.size)))[1]:
        offset, remaining = head
        while remaining:
            piece = await read(min(remaining, CHUNK_BYTES_MAX))
            await disk.write(offset, piece)
            offset, remaining = offset + len(piece), remaining - len(piece)


async def rechunk(body: AsyncIterator[bytes], size: int = CHUNK_BYTES_MAX) -> AsyncIterator[bytes]:
    """Yield the bytes of `body` in chunks of `size`. The last chunk may be shorter."""
    buffer = bytearray()
    async for data in body:
        buffer += data
        while len(buffer) >= size:
            yield bytes(buffer[:size])
            del buffer[:size]
    if buffer:
        yield bytes(buffer)


async def _export(
    send_tar: DownloadHandler, caller: TransferCaller, request: Request, response: Download
) -> None:
    """Handle GET /export_raw_vdi by redirecting the client or streaming the disk.

    A request with `format=tar` is passed to `send_tar`.
    """
    caller.requester.targets = (ref_from_query(caller.pool, request, "VDI", "vdi"),)
    if request.query_params.get("format") == TAR:
        await send_tar(caller, request, response)
        return
    async with caller.transfer(decide_export, parse_transfer(caller.pool, request)) as disk:
        size = await disk.open(is_direct=True)
        if can_redirect(caller.pool, request, disk.url):
            disk.is_handed_over = True
            await response.redirect(disk.url, partial(caller.finish_redirected, disk))
            return
        await response.begin(size, name=request.query_params.get("filename", ""))
        async with aclosing(disk.read_chunks(size, CHUNK_BYTES_MAX)) as contents:
            sent_bytes = 0
            async for offset, piece in contents:
                for hole in range(sent_bytes, offset, CHUNK_BYTES_MAX):
                    await response.send(ZEROES[: offset - hole])
                    await disk.keep_open()
                await response.send(piece)
                sent_bytes = offset + len(piece)
        await response.wait_until_received()


class Download:
    """A streamed HTTP response that is aborted if the client reads too slowly.

    The last chunk is withheld until `end`, because a client that has all data may disconnect before
    the transfer has been finished.

    Args:
        unacknowledged: returns the number of sent bytes that the client's machine has not received.

    Attributes:
        is_stalled: the download was aborted because the client read too slowly.
        has_started: the response header has been sent.
        before_start: called before the response header is sent. Its error prevents the response.
        after_redirect: called after a redirect, even if the client has closed the connection.
    """

    def __init__(self, send: Send, unacknowledged: Callable[[], int] = int) -> None:
        self._send = send
        self._unacknowledged = unacknowledged
        self._last = b""
        self._budget = ProgressBudget(DOWNLOAD_GRACE_PERIOD_S)
        self.is_stalled = False
        self._sent, self._started_at = 0, 0.0
        self.has_started = False
        self.before_start: Callable[[], Awaitable[None]] | None = None
        self.after_redirect: Callable[[], Awaitable[None]] | None = None

    async def begin(self, size: int | None = None, *, name: str = "") -> None:
        """Send the response header.

        Args:
            size: the Content-Length, if it is known.
            name: the file name under which browsers save the body, if any.
        """
        headers = [(b"content-type", b"application/octet-stream")]
        if size is not None:
            headers.append((b"content-length", b"%d" % size))
        if name:
            disposition = f"attachment; filename*=UTF-8''{quote(name, safe='')}"
            headers.append((b"content-disposition", disposition.encode()))
        headers += [(key.lower().encode(), value.encode()) for key, value in CORS_HEADERS.items()]
        await self._start(200, headers)

    def record_redirect(self, urls: HostUrls) -> None:
        """Make a later redirect known to `urls`."""
        self._send = urls.recording(self._send)

    async def redirect(self, url: str, after_redirect: Callable[[], Awaitable[None]]) -> None:
        """Redirect the client to `url`, and register `after_redirect` to be called later."""
        headers = [(b"location", url.encode()), (b"content-length", b"%d" % len(REDIRECT_BODY))]
        await self._start(302, headers)
        self.after_redirect = after_redirect
        await self._send({"type": "http.response.body", "body": REDIRECT_BODY.encode()})

    async def _start(self, status: int, headers: list[tuple[bytes, bytes]]) -> None:
        if self.before_start is not None:
            await self.before_start()
        self.has_started = True
        await self._send({"type": "http.response.start", "status": status, "headers": headers})

    async def send(self, piece: bytes) -> None:
        """Withhold `piece`, and send the previous chunk. Blocks while the client is not reading.

        Raises:
            VdiIoError: the client reads too slowly.
        """
        last, self._last = self._last, piece
        if last:
            self._started_at = self._started_at or asyncio.get_running_loop().time()
            self._sent += len(last)
            async with self._client_timeout(len(last)):
                await self._send({"type": "http.response.body", "body": last, "more_body": True})
            # The transport receives the bytes, and may ask for a pause, only at the end of this
            # iteration of the event loop.
            await asyncio.sleep(0)

    async def wait_until_received(self) -> None:
        """Wait until the client has received everything except the withheld last chunk.

        Otherwise the transfer would count as successful if the client died with data still in
        flight. The method then sleeps for the estimated time that the client needs to read its own
        socket buffer.

        Raises:
            VdiIoError: the client reads too slowly.
        """
        async with self._client_timeout(self._unacknowledged()):
            while self._unacknowledged():  # noqa: ASYNC110 - the kernel has no notification
                await asyncio.sleep(RECEIPT_POLL_INTERVAL_S)
        await asyncio.sleep(
            estimate_drain_s(self._sent, asyncio.get_running_loop().time() - self._started_at)
        )

    async def end(self) -> None:
        """Send the withheld last chunk, which completes the response."""
        async with self._client_timeout(len(self._last)):
            await self._send({"type": "http.response.body", "body": self._last})

    @asynccontextmanager
    async def _client_timeout(self, byte_count: int) -> AsyncIterator[None]:
        """Apply a timeout to a block that waits for the client to read `byte_count` bytes.

        Raises:
            VdiIoError: the client reads too slowly.
        """
        started_at = loop_time()
        try:
            async with asyncio.timeout(self._budget.remaining_s + byte_count / BYTES_PER_S_MIN):
                yield
        except TimeoutError as error:
            self.is_stalled = True
            reason = f"the client read less than {format_size(BYTES_PER_S_MIN)} per second"
            raise VdiIoError(f"the download was aborted: {reason}") from error
        self._budget.record(byte_count, waited_s=loop_time() - started_at)


async def serve_download(
    handler: Callable[[Request, Download], Coroutine[Any, Any, None]],
    scope: Scope,
    receive: Receive,
    send: Send,
) -> None:
    """Serve a request with a download handler, which is cancelled if the client leaves.

    If the handler has redirected the client, the download's `after_redirect` is then awaited.

    A XenAPI error becomes an error response, or a redirect to the leader, if no header has been
    sent yet. Other errors propagate. The connection of a stalled client is aborted.
    """
    response = Download(send, scope.get("state", {}).get("unreceived", int))
    handling = asyncio.ensure_future(handler(Request(scope), response))
    disconnect = asyncio.ensure_future(wait_for_disconnect(receive))
    try:
        await asyncio.wait((handling, disconnect), return_when=asyncio.FIRST_COMPLETED)
    finally:
        handling.cancel()
        disconnect.cancel()
        await asyncio.gather(handling, disconnect, return_exceptions=True)
    if response.after_redirect is not None:
        await response.after_redirect()
    if handling.cancelled() or (error := handling.exception()) is None:
        return
    if response.is_stalled and (abort := scope.get("state", {}).get("abort")):
        abort()  # An orderly close would wait for the client to read the rest.
    if not isinstance(error, XenApiError) or response.has_started:
        # The server then closes the connection, so the client sees an incomplete response.
        raise error
    await error_or_redirect(Request(scope), error)(scope, receive, send)
