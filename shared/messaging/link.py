"""The interface between the JetStream modules and the connection, `shared.messaging.nats_bus`."""

from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from shared.messaging.bus import BusUnavailable, MessageTooLarge


class Message(Protocol):
    """A message as nats-py delivers it."""

    subject: str
    reply: str
    data: bytes
    headers: dict[str, str] | None


class Unsubscribable(Protocol):
    """A subscription."""

    async def unsubscribe(self) -> None:
        """End it."""
        ...


class Link(Protocol):
    """A connection that reconnects by itself."""

    @property
    def is_closed(self) -> bool:
        """Return whether the connection is closed permanently."""
        ...

    def new_inbox(self) -> str:
        """Return a new, unique subject for answers."""
        ...

    async def listen(
        self, subject: str, on_message: Callable[[Any], Awaitable[None]]
    ) -> Unsubscribable:
        """Subscribe, also across reconnections; `on_message` is awaited for one message after another."""
        ...

    async def send(
        self, subject: str, data: bytes, *, reply: str = "", headers: dict[str, str] | None = None
    ) -> None:
        """Send a message without a stream: at most once, without an answer."""
        ...

    async def ask_until(
        self,
        subject: str,
        data: bytes,
        *,
        headers: dict[str, str] | None = None,
        deadline: float,
        is_last: Callable[[Message], bool],
        resend_s: float | None = None,
    ) -> list[Message]:
        """Send a request, and return all answers up to the one for which `is_last` is true.

        `deadline` is in loop time. With `resend_s`, the request is sent again at that interval
        until a response begins, so it must be idempotent. Earlier attempts remain valid, and only
        the response that begins first is returned.
        """
        ...


class StreamRefused(BusUnavailable):
    """JetStream answered with an error; `code` is its err_code, `status` its HTTP-like status."""

    def __init__(self, what: str, error: dict[str, Any]) -> None:
        super().__init__(f"{what}: {error.get('description', error)}")
        self.code: int = error.get("err_code", 0)
        self.status: int = error.get("code", 0)


def status_of(message: Message) -> str:
    """Return the status header that the server sets on its own messages, "" for all others."""
    return (message.headers or {}).get("Status", "")


def assert_fits(data: bytes, headers: dict[str, str] | None, size_max: int) -> None:
    """Check a message's size as nats-server does, which counts the headers, and closes the connection of who exceeds it.

    Raises:
        MessageTooLarge: the server would not take it.
    """
    size = len(data)
    if headers:
        lines = ["NATS/1.0", *[f"{name}: {value}" for name, value in headers.items()], "", ""]
        size += len("\r\n".join(lines).encode())
    if size > size_max:
        raise MessageTooLarge(size, size_max)
