"""The status and the alerts of a log store while it is being scanned or repaired."""

import asyncio
import json
import random
import struct
import threading
from pathlib import Path

import pytest

from shared.messaging.bus import BusUnavailable
from shared.messaging.stores import StoreState, fetch_store_completeness, fetch_store_state
from shared.process.background import in_background
from tests.support.store_alerts import QueuedAlerts
from tests.unit.vmpool.machine.log_store.stores import TOPICS, Unrepairable
from vmpool.machine.log_store import monitor as store_keeper
from vmpool.machine.log_store.files import StoreScanner
from vmpool.machine.log_store.monitor import StoreMonitor
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus


class LongStore(StoreScanner):
    """One whose first reading takes until `is_read`; it is damaged."""

    is_read = threading.Event()

    def scan(self, *, is_urgent: bool = False) -> StoreState:
        self.is_read.wait()
        return StoreState(damage="a bit")


async def told_to_others(bus: MemoryBus) -> str:
    """What others hear of its damage, as soon as it answers."""
    while True:
        try:
            return (await fetch_store_state(bus, TOPICS, "n1", timeout_s=5.0)).damage
        except BusUnavailable:
            await asyncio.sleep(0.01)


async def test_no_damage_is_reported_during_the_first_scan_and_alerts_give_the_reason(
    tmp_path: Path,
) -> None:
    bus = MemoryBus(MemoryBroker(random.Random(1)), "n1")
    alerts = QueuedAlerts()
    files = LongStore(tmp_path, gapless=TOPICS.log_stream)
    keeper = StoreMonitor(
        "n1", files, bus, TOPICS, repair_method=Unrepairable(), pool_alerts=alerts
    )
    running = asyncio.create_task(keeper.run())
    try:
        async with asyncio.timeout(300.0):
            assert await told_to_others(bus) == ""
            files.is_read.set()
            assert "is damaged: a bit" in await alerts.next_text()
            assert "has not been repaired: no other is there" in await alerts.next_text()
            assert await told_to_others(bus) == "a bit"
    finally:
        files.is_read.set()
        running.cancel()
        await asyncio.wait({running})


async def test_a_nats_server_that_just_starts_is_not_damaged_and_is_asked_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_keeper, "SCAN_INTERVAL_S", 0.0)
    alerts = QueuedAlerts()
    bus, mending = MemoryBus(MemoryBroker(random.Random(1)), "n1"), Unrepairable()
    mending.silent = 3
    files = StoreScanner(tmp_path, gapless=TOPICS.log_stream)
    keeper = StoreMonitor("n1", files, bus, TOPICS, repair_method=mending, pool_alerts=alerts)
    async with in_background(keeper.run), asyncio.timeout(60.0):
        while mending.silent:  # noqa: ASYNC110 - nobody tells
            await asyncio.sleep(0.01)
        monkeypatch.setattr(files, "scan", lambda: StoreState(damage="a bit"))
        assert "is damaged: a bit" in await alerts.next_text()


async def test_a_store_is_complete_only_when_its_files_have_the_last_record(tmp_path: Path) -> None:
    """NATS calls the replica current throughout, and no scan ends."""
    bus, files = MemoryBus(MemoryBroker(random.Random(1)), "n1"), LongStore(tmp_path, gapless="")
    files.is_read = threading.Event()
    stream = {"config": {"name": TOPICS.log_stream}, "state": {"last_seq": 3}}
    cluster = {"leader": "n2", "replicas": [{"name": "n1", "current": True}]}
    listed = json.dumps({"streams": [stream | {"cluster": cluster}]}).encode()
    await bus.serve("$JS.API.STREAM.LIST", lambda *_: listed)
    blocks = tmp_path / "jetstream/account/streams" / TOPICS.log_stream / "msgs"
    blocks.mkdir(parents=True)
    monitor = StoreMonitor(
        "n1", files, bus, TOPICS, repair_method=Unrepairable(), pool_alerts=QueuedAlerts()
    )

    async def is_complete_with(block: str, *sequences: int) -> bool:
        records = (struct.pack("<IQQH8x", 30, each, 0, 0) for each in sequences)
        (blocks / block).write_bytes(b"".join(records))
        return (await fetch_store_completeness(bus, TOPICS, timeout_s=2.0))["n1"]

    async with in_background(monitor.run), asyncio.timeout(60.0):
        try:
            await told_to_others(bus)
            assert not await is_complete_with("9.blk", 1, 2)
            assert await is_complete_with("9.blk", 1, 2, 3)
            assert await is_complete_with("10.blk", 1 | 1 << 62), "a tombstone hides nothing"
        finally:
            files.is_read.set()
