"""Encodes and sends large responses part by part.

Problem: the records of a large pool take a gigabyte as XML, and many seconds to encode. The leader
can afford neither the memory nor the pause.

Mechanism: a response is encoded in slices, and buffered up to BUFFERED_RESPONSE_BYTES_MAX. If it
ends before that, it is sent with its length, as XenServer does. The rest of a longer response is
computed only as fast as the client reads it, and is sent with chunked encoding.

Safety: a client that reads too slowly, or whose view is outdated, is disconnected. A response that
fails after its beginning has been sent lacks its last chunk, so it cannot seem complete.

See docs/design/event-log.md#large-reads.
"""

import asyncio
import time
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from operator import length_hint
from typing import Any, Final

import orjson
import structlog
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from pool_master.core.schema.streaming import Member, Part, Streamed, batches
from pool_master.core.state.cache import ViewOutdated
from pool_master.shell.http.bodies import (
    BUFFERED_BYTES_PER_OWNER_MAX,
    SMALL_BODY_BYTES,
    BufferAccount,
    RequestRejected,
)
from pool_master.shell.http.peers import wait_for_disconnect
from pool_master.shell.http.responses import make_response
from shared.limits.quotas import ServerBusy
from shared.network.progress import ProgressBudget
from shared.process.event_loop import loop_time
from shared.process.slices import Pacer

log = structlog.get_logger(__name__)

# The size of a part as JSON. Its redaction, the slowest treatment, takes up to 20 ms.
PART_BYTES_MAX: Final = 64 * 1024
BUFFERED_RESPONSE_BYTES_MAX: Final = 8 * 1024 * 1024
# A large response consists mostly of repeated field names. Fast compression reduces it to a tenth.
COMPRESSED_BYTES_MIN: Final = 100_000
# The simulator does not run this module, so a slice can be a duration here.
SLICE_S: Final = 0.005
SLICE_BYTES_MAX: Final = 256 * 1024
# A client must read at this average rate, and may pause for the grace period.
BYTES_PER_S_MIN: Final = 64 * 1024
GRACE_PERIOD_S: Final = 60.0
# Stands for a streamed value in the encoding of its surroundings.
PLACEHOLDER: Final = "vmpool/streamed"
_GZIP_FORMAT: Final = 31


def divide(value: Any) -> Any:
    """Return the value, as a streamed one if it is large, without any part above PART_BYTES_MAX.

    Only a single string can exceed that size.
    """
    if isinstance(value, Streamed):
        return Streamed(value.is_map, (x for part in value.parts for x in _divide_part(part)))
    if isinstance(value, dict | list | tuple) and _size_of(value) > PART_BYTES_MAX:
        return Streamed(isinstance(value, dict), _divide_part(value))
    return value


def _divide_part(part: Any) -> Iterator[Part]:
    if isinstance(part, Member):
        yield Member(part.key, divide(part.value))
        return
    size, is_map = _size_of(part), isinstance(part, dict)
    if size <= PART_BYTES_MAX:
        yield part
    elif len(part) > 1:
        count = max(1, len(part) * PART_BYTES_MAX // (2 * size))
        for keys in batches(part, count):
            yield from _divide_part({key: part[key] for key in keys} if is_map else keys)
    else:
        ((key, value),) = part.items() if is_map else (("", part[0]),)
        member = divide(value)
        yield Member(key, member) if isinstance(member, Streamed) else part


def _size_of(value: Any) -> int:
    """Return the approximate size of a value as JSON; 0 if it has a malformed string or number."""
    try:
        return len(orjson.dumps(value, default=_plain, option=orjson.OPT_NON_STR_KEYS))
    except TypeError:
        return 0


def _plain(value: object) -> object:
    return dict(value) if isinstance(value, Mapping) else None


@dataclass(frozen=True, slots=True)
class Syntax:
    """A wire format: the encoder for plain values, and the bytes around and between members."""

    encode: Callable[[Any], bytes]
    list_ends: tuple[bytes, bytes]
    map_ends: tuple[bytes, bytes]
    separator: bytes

    def encode_within(self, surroundings: bytes, value: Streamed) -> Iterator[bytes]:
        """Yield `surroundings` in pieces, with `value` in place of the first PLACEHOLDER."""
        before, _, after = surroundings.partition(self.encode(PLACEHOLDER))
        yield before
        yield from self._encode_streamed(value)
        yield after

    def _encode_streamed(self, value: Streamed) -> Iterator[bytes]:
        start, end = self.map_ends if value.is_map else self.list_ends
        separator = b""
        yield start
        for part in value.parts:
            if isinstance(part, Member):
                member = self.encode({part.key: PLACEHOLDER} if value.is_map else [PLACEHOLDER])
                # The last one, because the key may equal the placeholder.
                before, _, after = member.rpartition(self.encode(PLACEHOLDER))
                yield separator + before[len(start) :]
                yield from self._encode_streamed(part.value)
                yield after[: -len(end)]
            elif part:
                yield separator + self.encode(part)[len(start) : -len(end)]
            else:
                yield b""
                continue
            separator = self.separator
        yield end


def retry_error(error: ViewOutdated) -> ServerBusy:
    """Return the error for a client whose read has outlasted its view."""
    return ServerBusy(f"{error}. Try again")


@dataclass(frozen=True, slots=True)
class Pacers:
    """The turns for the buffered beginnings of responses, and for the rest of the long ones.

    They are separate, so that clients that read everything do not slow down the web UI.
    """

    beginning: Pacer = field(default_factory=Pacer)
    rest: Pacer = field(default_factory=Pacer)


async def sliced_response(
    request: Request,
    pieces: Iterator[bytes],
    content_type: str,
    *,
    pacers: Pacers,
    may_compress: bool = False,
) -> Response:
    """Return the response whose body consists of `pieces`, and count its buffer against the limits.

    Each piece must take at most a few milliseconds to compute. The response takes the remaining
    pieces while it is being sent.

    Raises:
        RequestRejected: too much data is already buffered for clients, or the response is too
            large for HTTP/1.0.
    """
    account: BufferAccount = request.scope["state"]["body"]
    can_chunk = request.scope["http_version"] != "1.0"
    owner = account.owner or account.address
    body = _Body(pieces, pacers.beginning.share_of(owner), may_compress=may_compress)
    buffered, size = deque[bytes](), 0
    while not (body.has_ended or (can_chunk and size >= BUFFERED_RESPONSE_BYTES_MAX)):
        buffered.append(await body.read())
        size += len(buffered[-1])
        if not can_chunk and account.size >= BUFFERED_BYTES_PER_OWNER_MAX:
            limit = BUFFERED_BYTES_PER_OWNER_MAX >> 20
            raise RequestRejected(505, f"A response above {limit} MiB requires HTTP/1.1.\n")
        if size > SMALL_BODY_BYTES:
            account.grow(len(buffered[-1]))
    if len(buffered) == 1 and body.has_ended:
        response = make_response(buffered[0], content_type)
    else:
        body.pacer = pacers.rest.share_of(owner)
        response = _LongResponse(buffered, body, content_type)
    if body.is_compressed:
        response.headers["Content-Encoding"] = "gzip"
    return response


class _Body:
    """Joins the pieces of a body to slices, and compresses a large body if that is allowed."""

    def __init__(self, pieces: Iterator[bytes], pacer: Pacer, *, may_compress: bool) -> None:
        self._pieces, self.pacer, self._may_compress = pieces, pacer, may_compress
        self._compressor: Any = None
        self._held = b""  # The beginning, until its size decides on the compression.
        self._is_first = True
        self.has_ended = False

    @property
    def is_compressed(self) -> bool:
        return self._compressor is not None

    async def read(self) -> bytes:
        """Wait for a turn, unless this is the first slice, and return the next slice's bytes."""
        if not self._is_first:
            await self.pacer.wait()
        self._is_first = False
        data, self._held = self._held + self._compute_slice(), b""
        if self._may_compress and self._compressor is None:
            if len(data) >= COMPRESSED_BYTES_MIN:
                self._compressor = zlib.compressobj(1, wbits=_GZIP_FORMAT)
            elif not self.has_ended:
                data, self._held = b"", data
        if self._compressor is not None:
            data = self._compressor.compress(data)
            data += self._compressor.flush() if self.has_ended else b""
        return data

    def _compute_slice(self) -> bytes:
        deadline, found, size = time.perf_counter() + SLICE_S, list[bytes](), 0
        for piece in self._pieces:
            found.append(piece)
            size += len(piece)
            if size >= SLICE_BYTES_MAX or time.perf_counter() >= deadline:
                self.has_ended = length_hint(self._pieces, 1) == 0
                break
        else:
            self.has_ended = True
        return b"".join(found)


class _LongResponse(Response):
    """Sends the buffered slices of a body, and then the rest as fast as the client reads it."""

    def __init__(self, buffered: deque[bytes], body: _Body, content_type: str) -> None:
        super().__init__(headers=make_response(b"", content_type).headers)
        del self.headers["Content-Length"]
        if body.has_ended:
            self.headers["Content-Length"] = str(sum(map(len, buffered)))
        self._buffered, self._rest = buffered, body

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        disconnected = asyncio.create_task(wait_for_disconnect(receive))
        try:
            await self._send_all(send, disconnected.done)
        except (TimeoutError, ViewOutdated) as error:
            log.warning("http.client_too_slow", client=scope.get("client"), why=repr(error))
            scope["state"]["abort"]()
            await disconnected  # Otherwise the server would log an unfinished response.
        finally:
            disconnected.cancel()

    async def _send_all(self, send: Send, is_disconnected: Callable[[], bool]) -> None:
        """Send the response, or raise TimeoutError if the client reads it too slowly."""
        budget = ProgressBudget(GRACE_PERIOD_S, bytes_per_s_min=BYTES_PER_S_MIN)
        async with asyncio.timeout(budget.remaining_s):
            await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
        has_more = True
        while has_more and not is_disconnected():
            data = self._buffered.popleft() if self._buffered else await self._rest.read()
            has_more = bool(self._buffered) or not self._rest.has_ended
            began = loop_time()
            async with asyncio.timeout(budget.remaining_s):
                await send({"type": "http.response.body", "body": data, "more_body": has_more})
            budget.record(len(data), waited_s=loop_time() - began)
            await asyncio.sleep(0)  # The transport writes, and learns whether it must pause.
