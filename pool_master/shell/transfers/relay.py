"""Relays imports to a host for clients that cannot be redirected there.

The host handles a relayed import like a direct one. If the client disconnects or this master's
process exits, the connection to the host closes too, so the host detects the interruption.
"""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final
from urllib.parse import urlsplit

import structlog
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive

from pool_master.shell.http.responses import error_response, text_response
from shared.network.progress import UPLOAD_BYTES_PER_S_MIN, ProgressBudget
from shared.process.event_loop import loop_time
from shared.protocol.requests.transfer import UNKNOWN_BYTES
from shared.xenapi.errors import VdiIoError

# The grace period for a client that sends too slowly (progress.py).
UPLOAD_GRACE_PERIOD_S: Final = 60.0
_CONNECT_TIMEOUT_S: Final = 10.0
# After each write, relays pause for this multiple of the time that the write took.
_PAUSE_FACTOR: Final = 16
_write_lock: Final = asyncio.Lock()

log = structlog.get_logger(__name__)


class ClientDisconnected(Exception):
    """The client has disconnected, or sends too slowly."""


async def stream_body(receive: Receive) -> AsyncIterator[bytes]:
    """Yield the chunks of a request's body as they arrive.

    Raises:
        ClientDisconnected: the client disconnected or stalled before the end of the body.
    """
    has_more = True
    budget = ProgressBudget(UPLOAD_GRACE_PERIOD_S, bytes_per_s_min=UPLOAD_BYTES_PER_S_MIN)
    while has_more:
        started_at = loop_time()
        try:
            async with asyncio.timeout(budget.remaining_s):
                message = await receive()
        except TimeoutError as error:
            raise ClientDisconnected from error
        if message["type"] == "http.disconnect":
            raise ClientDisconnected
        body = message.get("body", b"")
        budget.record(len(body), waited_s=loop_time() - started_at)
        yield body
        has_more = message.get("more_body", False)


@asynccontextmanager
async def relay_upload(
    content: AsyncIterator[bytes], length: int, url: str, host_tls: ssl.SSLContext | None
) -> AsyncIterator[asyncio.Task[Response]]:
    """Upload `content` to a host's `url` in the background while the block runs.

    The block should wait for the result of the import, because the upload is cancelled at its end.

    Yields:
        The task that returns the host's response.

    Raises:
        XenApiError: reading `content` failed.
    """
    sending = asyncio.create_task(_relay(content, length, url, host_tls))
    try:
        yield sending
    finally:
        sending.cancel()
        await asyncio.wait((sending,))
        if not sending.cancelled():
            sending.result()


def content_length(request: Request) -> int:
    """Return the request's Content-Length, or the huge UNKNOWN_BYTES if it has none."""
    return int(request.headers.get("content-length", UNKNOWN_BYTES))


async def _relay(
    content: AsyncIterator[bytes], length: int, url: str, host_tls: ssl.SSLContext | None
) -> Response:
    """PUT `content` to `url`, and return the host's response.

    A connection error or a client's disconnect is logged, and returned as an error response.
    """
    parts = urlsplit(url)
    target = f"{parts.path}?{parts.query}"
    try:
        async with asyncio.timeout(_CONNECT_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(
                parts.hostname, parts.port, ssl=host_tls if parts.scheme == "https" else None
            )
    except OSError as error:
        log.warning("relay.connection_failed", host=parts.netloc, why=str(error))
        return _interrupted_response()
    try:
        head = f"PUT {target} HTTP/1.1\r\nHost: {parts.netloc}\r\nContent-Length: {length}\r\n\r\n"
        writer.write(head.encode())
        async for data in content:
            await _write_throttled(writer, data)
        # The host closes the connection when the import has ended.
        return _parse_response(await reader.read())
    except (OSError, ClientDisconnected) as error:
        log.info("relay.interrupted", host=parts.netloc, why=repr(error))
        return _interrupted_response()
    finally:
        writer.transport.abort()


def _interrupted_response() -> Response:
    return error_response(VdiIoError("the transfer was interrupted"))


def _parse_response(data: bytes) -> Response:
    """Convert a host's raw HTTP response into a response with the same status and text."""
    head, _, text = data.partition(b"\r\n\r\n")
    _, status, *_ = [*head.split(maxsplit=2), b"", b""]
    return (
        text_response(text.decode(errors="replace"), status=int(status))
        if status
        else _interrupted_response()
    )


async def _write_throttled(writer: asyncio.StreamWriter, data: bytes) -> None:
    """Write `data`, then pause so that most of the CPU time remains for API calls.

    All relays share one lock, so the rate limit applies to their sum.
    """
    loop = asyncio.get_running_loop()
    async with _write_lock:
        started_at = loop.time()
        writer.write(data)
        await asyncio.sleep(_PAUSE_FACTOR * (loop.time() - started_at))
    await writer.drain()
