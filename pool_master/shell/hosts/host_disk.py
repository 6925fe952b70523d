"""The master's side of a disk transfer: reads or writes a host's disk over the message bus."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Collection
from contextlib import suppress
from typing import Final

from pool_master.core.state.task import Task
from shared.limits.quotas import POOL
from shared.messaging.bus import Bus, BusUnavailable
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.requests.transfer import (
    CHUNK_BYTES_MAX,
    CONNECT_TIMEOUT_S,
    EndTransfer,
    OpenTransfer,
    ReadTransfer,
    TransferBytes,
    TransferEnded,
    TransferOpened,
    TransferPending,
    TransferRequest,
    TransferResponse,
    WriteTransfer,
    is_zero,
)
from shared.xenapi.refs import TaskRef

REQUEST_TIMEOUT_S: Final = 30.0
# A request is resent after this time, because it is lost if the agent restarts after receiving it.
ATTEMPT_TIMEOUT_S: Final = 10.0
RETRY_DELAY_S: Final = 0.5
# The time without progress. It is long, because a host reports none while it maps a disk.
OPEN_TIMEOUT_S: Final = 4 * 3_600.0
# Longer than most bus outages. A host that misses the abort holds the disk until its idle timeout.
ABORT_TIMEOUT_S: Final = 10.0
# Enough to keep the network and the disk busy, without delaying the event log's messages on the
# same connection.
CONCURRENT_REQUESTS_MAX: Final = 4
# After this long without a request, zeros are sent too, because the host ends an idle transfer.
KEEPALIVE_INTERVAL_S: Final = CONNECT_TIMEOUT_S / 3


class TransferBroken(OSError):
    """The host has ended the transfer or does not respond. Its command's result has the reason."""


class HostDisk:
    """A client for one disk transfer on a host. Its requests raise TransferBroken if they fail.

    Attributes:
        topic: the topic on which the host receives the requests.
        name: the transfer's ID on the host.
        task: the task that the transfer belongs to.
        url: where a client can transfer the data directly; set by `open` if the host offers that.
        owner: the user whose quota the transfer counts against.
        is_handed_over: the transfer has been handed over to a client that uses `url`.
        find_task: returns the current record of a task, whose progress extends the wait in `open`.
    """

    def __init__(
        self,
        bus: Bus,
        topic: str,
        name: str,
        task: TaskRef,
        find_task: Callable[[TaskRef], Task | None] = lambda _: None,
    ) -> None:
        self._bus = bus
        self.topic = topic
        self.name = name
        self.task = task
        self.find_task = find_task
        self._written = 0
        self._hole_end = 0
        self._is_open = False
        self._last_request_at = 0.0
        self.url = ""
        self.owner = POOL
        self.is_handed_over = False

    async def open(
        self, length: int = 0, *, is_direct: bool = False, others: Collection[HostDisk] = ()
    ) -> int:
        """Wait until the host is ready, and return the size of the content in bytes.

        Args:
            length: for an import, the number of bytes that will be sent.
            is_direct: request a URL through which a client can transfer the data directly.
            others: transfers that wait for this one, and are kept open meanwhile. A host needs
                minutes to map or to empty a large disk.

        Raises:
            TimeoutError: the host has made no progress for OPEN_TIMEOUT_S.
        """
        request = OpenTransfer(
            transfer=self.name, length=length, is_direct=is_direct, owner=self.owner
        )
        progress = 0.0
        async with asyncio.timeout(OPEN_TIMEOUT_S) as timeout:
            while True:
                response = await self._request(request)
                if isinstance(response, TransferOpened):
                    self.url, self._is_open = response.url, True
                    return response.size
                assert isinstance(response, TransferPending), response
                if (task := self.find_task(self.task)) and task.progress > progress:
                    progress = task.progress
                    timeout.reschedule(asyncio.get_running_loop().time() + OPEN_TIMEOUT_S)
                for other in others:
                    await other.keep_open()

    async def keep_open(self) -> None:
        """Prevent the host from ending the open transfer as idle. Call this while not using it."""
        idle_s = asyncio.get_running_loop().time() - self._last_request_at
        if self._is_open and idle_s >= KEEPALIVE_INTERVAL_S:
            await self._request(OpenTransfer(transfer=self.name))

    async def read(self, offset: int, length: int) -> bytes:
        """Return `length` bytes from `offset`.

        A hole that the host reports is returned as zeros, and remembered so that `read_chunks` can
        skip it.
        """
        response = await self._request(
            ReadTransfer(transfer=self.name, offset=offset, length=length)
        )
        assert isinstance(response, TransferBytes), response
        if response.hole:
            self._hole_end = max(self._hole_end, offset + response.hole)
        return response.data or bytes(length)

    async def read_chunks(self, size: int, step: int) -> AsyncGenerator[tuple[int, bytes]]:
        """Yield (offset, data) for the first `size` bytes, in chunks of `step` bytes.

        Chunks are read ahead and yielded in order. Chunks within holes may be skipped, except for
        the last chunk.
        """
        last = (size - 1) // step * step
        offset, pending = 0, deque[tuple[int, asyncio.Task[bytes]]]()
        try:
            while True:
                while len(pending) < CONCURRENT_REQUESTS_MAX and offset <= last:
                    reading = self._read_range(offset, min(offset + step, size))
                    pending.append((offset, asyncio.create_task(reading)))
                    offset += step
                if not pending:
                    return
                chunk_offset, task = pending.popleft()
                yield chunk_offset, await task
                offset = max(offset, min(self._hole_end // step * step, last))
        finally:
            for _, task in pending:
                task.cancel()
            await asyncio.gather(*(task for _, task in pending), return_exceptions=True)

    async def _read_range(self, start: int, end: int) -> bytes:
        parts = range(start, end, CHUNK_BYTES_MAX)
        return b"".join([await self.read(x, min(CHUNK_BYTES_MAX, end - x)) for x in parts])

    async def write(self, offset: int, data: bytes) -> None:
        """Write `data` at `offset`.

        Zeros are skipped because the disk starts empty, unless a request is due as a keepalive.
        """
        self._written = max(self._written, offset + len(data))
        idle_s = asyncio.get_running_loop().time() - self._last_request_at
        if idle_s >= KEEPALIVE_INTERVAL_S or not is_zero(data):
            await self._request(WriteTransfer(transfer=self.name, offset=offset, data=data))

    async def end(self, *, is_complete: bool) -> None:
        """Complete or abort the transfer; the host then reports the result of its command.

        An abort is best effort, and raises no error.
        """
        if is_complete:
            await self._request(
                EndTransfer(transfer=self.name, is_complete=True, length=self._written)
            )
            return
        with suppress(TransferBroken, TimeoutError):
            async with asyncio.timeout(ABORT_TIMEOUT_S):
                await self._request(EndTransfer(transfer=self.name, is_complete=False))

    async def _request(self, request: TransferRequest) -> TransferResponse:
        self._last_request_at = asyncio.get_running_loop().time()
        return await send_transfer_request(self._bus, self.topic, request)


async def send_transfer_request(bus: Bus, topic: str, request: TransferRequest) -> TransferResponse:
    """Send a transfer request to a host, with retries, and return its response.

    Raises:
        TransferBroken: the host does not respond, or has ended the transfer.
    """
    try:
        data = await _request_with_retries(bus, topic, encode(request))
        response: TransferResponse = decode(data, TransferResponse)  # type: ignore[arg-type]
    except (BusUnavailable, DecodeError) as error:
        raise TransferBroken(str(error)) from error
    if isinstance(response, TransferEnded):
        raise TransferBroken("the host has ended the transfer")
    return response


async def _request_with_retries(bus: Bus, topic: str, request: bytes) -> bytes:
    """Return the response to `request`, retrying bus failures for up to REQUEST_TIMEOUT_S."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + REQUEST_TIMEOUT_S
    while True:
        try:
            timeout_s = min(ATTEMPT_TIMEOUT_S, deadline - loop.time())
            return await bus.request(topic, request, timeout_s=timeout_s)
        except BusUnavailable:
            if loop.time() + RETRY_DELAY_S >= deadline:
                raise
        await asyncio.sleep(RETRY_DELAY_S)
