"""Reads request bodies, and limits the memory used by large requests and responses.

A small body is accepted from any client. A larger one must begin with a credential, such as a
session reference or a ticket. A large body from an unauthenticated client is read and discarded,
because many clients do not read the response until they have sent the whole request.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from starlette.types import Message, Receive

from shared.limits.quotas import POOL
from shared.xenapi.wording import format_size

# A body up to this size needs no credential and is not counted. A login with an OIDC token takes up
# to 20 KB.
SMALL_BODY_BYTES: Final = 32 * 1024
# When the total, or the share of one user (or address, without a user), has reached its limit,
# further large requests and responses are rejected. A buffer can live for hours, while its call
# waits or until its client reads it.
BUFFERED_BYTES_MAX: Final = 256 * 1024 * 1024
BUFFERED_BYTES_PER_OWNER_MAX: Final = 128 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class BodyLimits:
    """The size limits for a request body.

    Attributes:
        bytes_max: the largest body that is accepted.
        discard_bytes_max: a larger body is read and discarded up to this size before the request is
            rejected.
    """

    bytes_max: int
    discard_bytes_max: int = 64 * 1024 * 1024


class RequestRejected(Exception):
    """An error that is sent as an HTTP status with plain text, and closes the connection."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


class UnauthenticatedLargeBody(Exception):
    """An unauthenticated client has sent a body larger than SMALL_BODY_BYTES."""


class BufferTotals:
    """The bytes of large requests and responses that a server buffers, in total and by owner.

    The owner is the user, or the client's address if the user is unknown.
    """

    def __init__(self) -> None:
        self.total = 0
        self.by_owner = Counter[str | None]()


class BufferAccount:
    """Counts the bytes that one connection buffers for its current request and response.

    The bytes count towards the server's totals until the client has received the response.
    """

    def __init__(self, totals: BufferTotals) -> None:
        self.address = ""
        self._totals = totals
        self.owner: str | None = None
        self.size = 0

    def charge_to(self, owner: str | None) -> None:
        """Set the owner whose limit applies to the current request; None means the address.

        This has no effect once bytes have been counted for the request.
        """
        if not self.size:
            self.owner = owner

    def grow(self, count: int) -> None:
        """Count `count` more buffered bytes.

        Raises:
            RequestRejected: the owner's limit or the server's limit has already been reached. The
                pool's own jobs are exempt from the server's limit.
        """
        totals = self._totals
        if self.owner is None:
            self.owner = f"address {self.address}"
        if totals.by_owner[self.owner] >= BUFFERED_BYTES_PER_OWNER_MAX:
            raise _buffer_limit_error(f"{BUFFERED_BYTES_PER_OWNER_MAX >> 20} MiB per user")
        if self.owner != POOL and totals.total >= BUFFERED_BYTES_MAX:
            raise _buffer_limit_error(f"{BUFFERED_BYTES_MAX >> 20} MiB for all users")
        self.size += count
        totals.total += count
        totals.by_owner[self.owner] += count

    def release(self) -> None:
        """Subtract this connection's bytes from the totals, and reset the owner."""
        totals, size, self.size = self._totals, self.size, 0
        totals.total -= size
        owner, self.owner = self.owner, None
        totals.by_owner[owner] -= size
        if not totals.by_owner[owner]:
            del totals.by_owner[owner]


def _buffer_limit_error(limit: str) -> RequestRejected:
    text = (
        f"Large requests and unread responses have reached the limit of {limit}. Try again later.\n"
    )
    return RequestRejected(503, text)


async def read_body(
    receive: Receive,
    account: BufferAccount,
    limits: BodyLimits,
    is_authenticated: Callable[[bytes], bool],
) -> bytes:
    """Read and return a request's body, and count a large one in `account`.

    A rejected body is still read and discarded, up to `limits.discard_bytes_max`, and `account` is
    released.

    Args:
        is_authenticated: is called with the beginning of a large body, and returns whether that
            contains a valid credential.

    Raises:
        RequestRejected: the body is too large or incomplete, or a buffer limit has been reached.
        UnauthenticatedLargeBody: the body is large, and `is_authenticated` has returned False.
    """
    chunks: list[bytes] = []
    size = 0
    rejection: Exception | None = None
    has_more = True
    while has_more and size <= limits.discard_bytes_max:
        message: Message = await receive()
        if message["type"] == "http.disconnect":
            raise RequestRejected(400, "The client has disconnected.\n")
        chunk: bytes = message.get("body", b"")
        has_more = message.get("more_body", False)
        size += len(chunk)
        if rejection is None and size <= limits.bytes_max:
            chunks.append(chunk)
            try:
                if size > SMALL_BODY_BYTES >= size - len(chunk):
                    _assert_authenticated(b"".join(chunks), is_authenticated)
                if size > SMALL_BODY_BYTES:
                    account.grow(len(chunk))
            except (RequestRejected, UnauthenticatedLargeBody) as error:
                rejection = error
        if rejection is not None or size > limits.bytes_max:
            chunks.clear()
            account.release()
    if size > limits.bytes_max:
        raise body_too_large_error(limits)
    if rejection is not None:
        raise rejection
    return b"".join(chunks)


def _assert_authenticated(beginning: bytes, is_authenticated: Callable[[bytes], bool]) -> None:
    if not is_authenticated(beginning):
        raise UnauthenticatedLargeBody


def body_too_large_error(limits: BodyLimits) -> RequestRejected:
    """Return the HTTP 413 error for a body that exceeds `limits.bytes_max`."""
    return RequestRejected(
        413, f"The request body exceeds the limit of {format_size(limits.bytes_max)}.\n"
    )
