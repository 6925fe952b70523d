"""The state of an import or export while its data is being transferred."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from host_agent.shell.ports.notifier import Notifier
from host_agent.shell.streams.stream import ImportStream, Stream
from shared.images.control import CommandControl
from shared.network.progress import ProgressBudget
from shared.process.threads import in_sr_thread
from shared.xenapi.errors import XenApiError


class Content(Protocol):
    """The disk or staging file that a transfer reads or writes."""

    async def read(self, offset: int, length: int) -> bytes:
        """Read `length` bytes at `offset`."""
        ...

    async def write(self, offset: int, data: bytes) -> None:
        """Write `data` at `offset`."""
        ...


@dataclass(slots=True)
class Transfer:
    """An open import or export, carried by its stream or relayed in chunks by the master.

    Attributes:
        size: The content's size in bytes, or 0 for an image, which has no fixed size.
        check: Raises if the disk must no longer be accessed, or returns the newest master's term.
        length: The total number of bytes to transfer, or 0 if it is not known.
        hole: Returns how many bytes from an offset on are known to be zeros.
        transferred_bytes: The number of bytes transferred so far.
        last_active_at: The event loop time of the last activity.
    """

    content: Content
    size: int
    control: CommandControl
    check: Callable[[], int]
    stream: Stream
    length: int = 0
    hole: Callable[[int], int] = lambda _offset: 0
    transferred_bytes: int = 0
    last_active_at: float = 0.0
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    # The number of the master's requests that are being handled.
    active_requests: int = 0
    request_finished: Notifier = field(default_factory=Notifier)
    is_complete: bool = False
    error: OSError | XenApiError | None = None

    async def check_space(self, offset: int, data: bytes) -> None:
        """Check the space claim before a relayed write, and raise SrFull if it fails.

        Before the first write, the call also claims space for the content (`ImportStream.expect`).
        It does nothing if the transfer has no space claim.
        """
        if isinstance(self.stream, ImportStream) and self.stream.space is not None:
            if not self.transferred_bytes:
                head = b"\0" if offset else data  # The master does not relay zeros.
                await in_sr_thread(
                    self.stream.space.directory, self.stream.expect, self.length, head
                )
            await in_sr_thread(self.stream.space.directory, self.stream.check_space)


class StreamProgress:
    """Enforces a minimum transfer rate on a stream, from the time its client connects."""

    def __init__(self, grace_period_s: float) -> None:
        self._budget = ProgressBudget(grace_period_s)
        self._transferred_bytes = 0
        self._checked_at: float | None = None

    def is_sufficient(self, stream: Stream, now: float) -> bool:
        """Record the progress since the last call, and return whether the transfer may continue.

        The result is always True until a client has connected.
        """
        if not stream.has_client:
            return True
        transferred, waited_s = (
            stream.transferred_bytes,
            0.0 if self._checked_at is None else now - self._checked_at,
        )
        self._budget.record(transferred - self._transferred_bytes, waited_s=waited_s)
        self._transferred_bytes, self._checked_at = transferred, now
        return self._budget.remaining_s >= 0
