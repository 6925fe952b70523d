"""Sending a replica's disk from one host to another."""

import asyncio
import random

from pool_master.core.log import events as ev
from pool_master.core.log.hash_chain import Tail
from pool_master.core.storage.transfers import DiskTransfer, decide_export, decide_import
from pool_master.shell.leader.replica_transfers import ReplicaTransfers
from pool_master.shell.log.changes import ChangeNotifier
from pool_master.shell.log.writer import Writer
from shared.messaging.topics import Topics
from shared.protocol.codec import decode, encode
from shared.protocol.requests.transfer import (
    OPEN_WAIT_S,
    EndTransfer,
    OpenTransfer,
    TransferBytes,
    TransferEnded,
    TransferOpened,
    TransferPending,
    TransferRequest,
    TransferResponse,
)
from shared.xenapi.refs import SrRef, derive_ref
from tests.support.facts import BEGINNING_US, a_pool, host_uuid
from tests.support.spec import given
from tests.support.storage import OTHER_VDI, VDI, an_sr, vdi_created
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords
from vmpool.simulator.world.virtual_time import virtual

THERE = SrRef(derive_ref("there", "SR"))
TOPICS = Topics("pool")


@virtual
async def test_a_host_is_not_kept_waiting_for_a_disk_that_the_other_cannot_send() -> None:
    example = given(*a_pool(2), *an_sr(1), *an_sr(2, sr=THERE))
    example.and_given(vdi_created(), vdi_created(OTHER_VDI, sr=THERE))
    sending, receiving = example.next_context("send"), example.next_context("receive")
    example.record(decide_export(example.pool, DiskTransfer(vdi=VDI), sending))
    wanted = DiskTransfer(vdi=OTHER_VDI, sender=sending.task)
    example.record(decide_import(example.pool, wanted, receiving))

    ended = asyncio.Event()

    async def send(_: str, data: bytes) -> bytes:
        if not isinstance(decode(data, TransferRequest), OpenTransfer):  # type: ignore[arg-type]
            return encode(TransferEnded())
        await asyncio.sleep(OPEN_WAIT_S)
        return encode(TransferPending())

    async def receive(_: str, data: bytes) -> bytes:
        request: TransferRequest = decode(data, TransferRequest)  # type: ignore[arg-type]
        answer: TransferResponse = TransferPending()
        if isinstance(request, OpenTransfer):
            answer = TransferOpened()
        if isinstance(request, EndTransfer):
            ended.set()
            answer = TransferBytes()
        return encode(answer)

    broker, changes = MemoryBroker(random.Random(0)), ChangeNotifier()
    await MemoryBus(broker, "1").serve(TOPICS.requests(host_uuid(1)), send)
    await MemoryBus(broker, "2").serve(TOPICS.requests(host_uuid(2)), receive)
    log = MemoryLog(MemoryRecords())
    writer = Writer(log, example.pool, Tail(), term=1, wall_clock_us=lambda: BEGINNING_US)
    copies = ReplicaTransfers(writer, changes, MemoryBus(broker, "master"), TOPICS)
    running = asyncio.create_task(copies.run())
    await asyncio.sleep(2 * OPEN_WAIT_S)
    example.and_given(ev.TaskFailed(task=sending.task, error_info=("VDI_IO_ERROR", "")))
    changes.wake(sending.task)
    async with asyncio.timeout(OPEN_WAIT_S):
        await ended.wait()
    running.cancel()
