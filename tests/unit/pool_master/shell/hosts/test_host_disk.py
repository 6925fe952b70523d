"""A master's disk transfers with a host: keepalives, resumption and timeouts."""

import asyncio
import random
from collections.abc import AsyncIterator

import pytest

from pool_master.shell.hosts import host_disk
from pool_master.shell.hosts.host_disk import HostDisk, TransferBroken
from pool_master.shell.transfers.http import write_stream
from shared.protocol.codec import decode, encode
from shared.protocol.requests.transfer import (
    CHUNK_BYTES_MAX,
    OpenTransfer,
    TransferBytes,
    TransferEnded,
    TransferOpened,
    TransferRequest,
)
from shared.xenapi.refs import NULL_TASK
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus


async def test_an_import_of_only_zeros_sends_keepalives(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It ends a transfer of which it hears nothing."""
    heard = []

    async def answer(_: str, data: bytes) -> bytes:
        request: TransferRequest = decode(data, TransferRequest)  # type: ignore[arg-type]
        heard.append(request)
        is_begin = isinstance(request, OpenTransfer)
        return encode(TransferOpened(size=8) if is_begin else TransferBytes())

    broker = MemoryBroker(random.Random(0))
    await MemoryBus(broker, "host").serve("host", answer)
    disk = HostDisk(MemoryBus(broker, "master"), "host", "import", NULL_TASK)
    await disk.open(8)
    await disk.write(0, bytes(4))
    assert len(heard) == 1
    monkeypatch.setattr(host_disk, "KEEPALIVE_INTERVAL_S", 0.0)
    await disk.write(4, bytes(4))
    assert len(heard) == 2


async def test_a_transfer_resumes_when_its_host_is_reachable_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(host_disk, "RETRY_DELAY_S", 0.01)
    broker = MemoryBroker(random.Random(0))
    disk = HostDisk(MemoryBus(broker, "master"), "host", "export", NULL_TASK)
    reading = asyncio.create_task(disk.read(0, 4))
    await asyncio.wait({reading}, timeout=0.1)
    await MemoryBus(broker, "host").serve("host", lambda *_: encode(TransferBytes(data=b"data")))
    assert await reading == b"data"


async def test_timeouts_still_work_after_the_last_chunk_of_an_import_was_refused() -> None:
    """The host must then be told that the import has ended, for a limited time."""

    async def body() -> AsyncIterator[bytes]:
        yield b"x" * CHUNK_BYTES_MAX

    broker = MemoryBroker(random.Random(0))
    await MemoryBus(broker, "host").serve("host", lambda *_: encode(TransferEnded()))
    disk = HostDisk(MemoryBus(broker, "master"), "host", "import", NULL_TASK)
    with pytest.raises(TransferBroken):
        await write_stream(disk, body())
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await asyncio.Event().wait()
