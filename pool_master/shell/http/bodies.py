"""Reads the bodies of requests. Of these, and of answers, a master holds no more at a time than it has memory for.

A small body is read whoever sends it. A larger one must begin with what only those know who are signed in, or have been
invited otherwise. What strangers send is discarded as it arrives: many clients hear no answer before they have written all.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from starlette.types import Message, Receive

from shared.protocol.quotas import POOL

# A login with a provider's token has 20 KB.
SMALL_BYTES: Final = 32 * 1024
# With so much in all, or of one user (else address), no larger body or answer is added. Each may last for hours: with a
# call that waits, or until its client reads it.
HELD_BYTES_MAX: Final = 512 * 1024 * 1024
HELD_OF_OWNER_BYTES_MAX: Final = 256 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class BodyLimits:
    """The largest body that is read (bytes), and up to which size a larger one is discarded before it is refused."""

    bytes_max: int
    discard_bytes_max: int = 64 * 1024 * 1024


class RequestRefused(Exception):
    """The request is answered with this HTTP status and plain text, and its connection closed."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


class NobodyKnown(Exception):
    """A large body from somebody who is not known."""


class HeldBodies:
    """How many bytes of large bodies and answers one server holds, by user, or else by client address."""

    def __init__(self) -> None:
        self.total = 0
        self.by_owner = Counter[str | None]()


class HeldBody:
    """What one connection holds of its present request, and of the answer until its client has received that."""

    def __init__(self, held: HeldBodies) -> None:
        self.address = ""
        self._all = held
        self._owner: str | None = None
        self.size = 0

    def charge_to(self, owner: str | None) -> None:
        """Count the present request against this owner's limit; with None, against the address's."""
        if not self.size:
            self._owner = owner

    def grow(self, count: int) -> None:
        """Hold so many bytes more.

        Raises:
            RequestRefused: there are too many already.
        """
        held = self._all
        if self._owner is None:
            self._owner = f"address {self.address}"
        if held.by_owner[self._owner] >= HELD_OF_OWNER_BYTES_MAX:
            raise _too_much_held(f"{HELD_OF_OWNER_BYTES_MAX >> 20} MiB per user")
        if self._owner != POOL and held.total >= HELD_BYTES_MAX:
            raise _too_much_held(f"{HELD_BYTES_MAX >> 20} MiB for all users")
        self.size += count
        held.total += count
        held.by_owner[self._owner] += count

    def release(self) -> None:
        """Forget all: the client has its answer."""
        held, size, self.size = self._all, self.size, 0
        held.total -= size
        owner, self._owner = self._owner, None
        held.by_owner[owner] -= size
        if not held.by_owner[owner]:
            del held.by_owner[owner]


def _too_much_held(limit: str) -> RequestRefused:
    text = (
        f"Large requests and unread responses have reached the limit of {limit}. Try again later.\n"
    )
    return RequestRefused(503, text)


async def whole_body(
    receive: Receive, held: HeldBody, limits: BodyLimits, is_known: Callable[[bytes], bool]
) -> bytes:
    """Return a request's body; `is_known` says by its beginning whether its sender may send a large one.

    Raises:
        RequestRefused: it is too large, or incomplete.
        NobodyKnown: it is large, and its sender unknown.
    """
    chunks: list[bytes] = []
    size = 0
    problem: Exception | None = None
    more = True
    while more and size <= limits.discard_bytes_max:
        message: Message = await receive()
        if message["type"] == "http.disconnect":
            raise RequestRefused(400, "The client left.\n")
        chunk: bytes = message.get("body", b"")
        more = message.get("more_body", False)
        size += len(chunk)
        if problem is None and size <= limits.bytes_max:
            chunks.append(chunk)
            try:
                if size > SMALL_BYTES >= size - len(chunk):
                    _check_sender(b"".join(chunks), is_known)
                if size > SMALL_BYTES:
                    held.grow(len(chunk))
            except (RequestRefused, NobodyKnown) as error:
                problem = error
        if problem is not None or size > limits.bytes_max:
            chunks.clear()
            held.release()
    if size > limits.bytes_max:
        raise too_large(limits)
    if problem is not None:
        raise problem
    return b"".join(chunks)


def _check_sender(beginning: bytes, is_known: Callable[[bytes], bool]) -> None:
    if not is_known(beginning):
        raise NobodyKnown


def too_large(limits: BodyLimits) -> RequestRefused:
    """Return the refusal of a body that is larger than these limits."""
    return RequestRefused(413, f"A request holds {limits.bytes_max} bytes at most.\n")
