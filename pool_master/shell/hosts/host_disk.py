"""The content of a disk as the master moves it: requests over the message bus to the host that has begun the transfer."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Final

from shared.messaging.bus import Bus, BusUnavailable
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.quotas import POOL
from shared.protocol.transfer import (
    CHUNK_BYTES_MAX,
    FOLLOW_S_MAX,
    EndTransfer,
    OpenTransfer,
    ReadTransfer,
    TransferAnswer,
    TransferBytes,
    TransferEnded,
    TransferOpened,
    TransferPending,
    TransferRequest,
    WriteTransfer,
    is_zero,
)
from shared.xenapi.refs import TaskRef

ANSWER_S_MAX: Final = 30.0
# A request may be lost with the agent that had received it.
REPEAT_S: Final = 10.0
AGAIN_S: Final = 0.5
# A host converts a disk before it offers it in another format.
READY_S_MAX: Final = 4 * 3_600.0
# Longer than most interruptions of the bus: a host that is not told keeps the disk for itself for IDLE_S_MAX.
CLOSE_S_MAX: Final = 10.0
# Enough to keep network and disk busy at the same time, and little beside the log's messages on the same connection.
AT_ONCE_MAX: Final = 4
# After this time zeros are sent, too: the host ends a transfer without requests.
SILENT_S_MAX: Final = FOLLOW_S_MAX / 3


class TransferBroken(OSError):
    """The host has ended the transfer, or does not answer; its command says why."""


class HostDisk:
    """One transfer of a task; `name` identifies it to the host.

    `url` is where the host lets a client move the content itself, once it is open; `is_handed_over` that one does.
    """

    def __init__(self, bus: Bus, topic: str, name: str, task: TaskRef) -> None:
        self._bus = bus
        self.topic = topic
        self.name = name
        self.task = task
        self._written = 0
        self._hole_end = 0
        self._asked_at = 0.0
        self.url = ""
        self.owner = POOL
        self.is_handed_over = False

    async def open(self, length: int = 0, *, is_direct: bool = False) -> int:
        """Wait until the host is ready, and return the size of the content; `length` is what an import will bring."""
        request = OpenTransfer(
            transfer=self.name, length=length, is_direct=is_direct, owner=self.owner
        )
        async with asyncio.timeout(READY_S_MAX):
            while True:
                answer = await self._ask(request)
                if isinstance(answer, TransferOpened):
                    self.url = answer.url
                    return answer.size
                assert isinstance(answer, TransferPending), answer

    async def read(self, offset: int, length: int) -> bytes:
        """Return `length` bytes from `offset`."""
        answer = await self._ask(ReadTransfer(transfer=self.name, offset=offset, length=length))
        assert isinstance(answer, TransferBytes), answer
        if answer.hole:
            self._hole_end = max(self._hole_end, offset + answer.hole)
        return answer.data or bytes(length)

    async def contents(self, size: int, step: int) -> AsyncGenerator[tuple[int, bytes], None]:
        """Yield the places at multiples of `step` with what follows there, in order, reading ahead.

        Places in holes may be left out, except for the last one.
        """
        last = (size - 1) // step * step
        place, ahead = 0, deque[tuple[int, asyncio.Task[bytes]]]()
        try:
            while True:
                while len(ahead) < AT_ONCE_MAX and place <= last:
                    reading = self._read_all(place, min(place + step, size))
                    ahead.append((place, asyncio.create_task(reading)))
                    place += step
                if not ahead:
                    return
                begin, task = ahead.popleft()
                yield begin, await task
                place = max(place, min(self._hole_end // step * step, last))
        finally:
            for _, task in ahead:
                task.cancel()
            await asyncio.gather(*(task for _, task in ahead), return_exceptions=True)

    async def _read_all(self, start: int, end: int) -> bytes:
        parts = range(start, end, CHUNK_BYTES_MAX)
        return b"".join([await self.read(x, min(CHUNK_BYTES_MAX, end - x)) for x in parts])

    async def write(self, offset: int, data: bytes) -> None:
        """Write at `offset`; zeros are rarely sent, because the disk has been emptied."""
        self._written = max(self._written, offset + len(data))
        silent_s = asyncio.get_running_loop().time() - self._asked_at
        if silent_s >= SILENT_S_MAX or not is_zero(data):
            await self._ask(WriteTransfer(transfer=self.name, offset=offset, data=data))

    async def end(self, *, is_complete: bool) -> None:
        """End the transfer; the host then reports the result of its command."""
        if is_complete:
            await self._ask(EndTransfer(transfer=self.name, is_complete=True, length=self._written))
            return
        with suppress(TransferBroken, TimeoutError):
            async with asyncio.timeout(CLOSE_S_MAX):
                await self._ask(EndTransfer(transfer=self.name, is_complete=False))

    async def _ask(self, request: TransferRequest) -> TransferAnswer:
        self._asked_at = asyncio.get_running_loop().time()
        return await ask(self._bus, self.topic, request)


async def ask(bus: Bus, topic: str, request: TransferRequest) -> TransferAnswer:
    """Return a host's answer.

    Raises:
        TransferBroken: it does not answer, or has ended the transfer.
    """
    try:
        data = await _answer_to(bus, topic, encode(request))
        answer: TransferAnswer = decode(data, TransferAnswer)  # type: ignore[arg-type]
    except (BusUnavailable, DecodeError) as error:
        raise TransferBroken(str(error)) from error
    if isinstance(answer, TransferEnded):
        raise TransferBroken("the host has ended the transfer")
    return answer


async def _answer_to(bus: Bus, topic: str, request: bytes) -> bytes:
    """Return the answer; ask again while the bus, or the host's connection to it, is interrupted."""
    loop = asyncio.get_running_loop()
    ends_at = loop.time() + ANSWER_S_MAX
    while True:
        try:
            wait_s = min(REPEAT_S, ends_at - loop.time())
            return await bus.request(topic, request, timeout_s=wait_s)
        except BusUnavailable:
            if loop.time() + AGAIN_S >= ends_at:
                raise
        await asyncio.sleep(AGAIN_S)
