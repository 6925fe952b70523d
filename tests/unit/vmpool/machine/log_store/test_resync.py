"""A log store is emptied only while the other servers certainly have all records."""

import json
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import pytest

from shared.messaging.stores import REPAIR_KEY, StoreState
from shared.messaging.topics import Topics
from vmpool.machine.log_store import resync as store_refill
from vmpool.machine.log_store.resync import PeerResync, RepairError
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus, MemoryKeyValue

TOPICS = Topics("sim")
LOG = TOPICS.log_stream
WHOLE = StoreState(ends={LOG: 9, "_meta_": 4})
NAMES = ("n1", "n2", "n3")


@dataclass
class World:
    """Three servers, of which n1 is to be repaired; NATS calls all of them complete."""

    folder: Path
    others: dict[str, StoreState] = field(default_factory=lambda: {"n2": WHOLE, "n3": WHOLE})
    done: list[str] = field(default_factory=list)
    own: StoreState = WHOLE
    on_start: Callable[[], None] = lambda: None

    def __post_init__(self) -> None:
        broker = MemoryBroker(random.Random(1))
        broker.ensure_streams(TOPICS)
        self.bus = MemoryBus(broker, "n1")
        self.key = MemoryKeyValue(self.bus, TOPICS.leader_bucket, REPAIR_KEY)
        self.store = self.folder / "jetstream"
        self.store.mkdir()
        (self.store / "damaged file").touch()

    async def refill(self) -> PeerResync:
        await self.bus.serve("$JS.API.STREAM.LIST", lambda *_: self.listed())
        for name in self.others:
            await self.bus.serve(TOPICS.store(name), self.answer(name))
        return PeerResync(
            "n1",
            self.folder,
            self.bus,
            TOPICS,
            self.key,
            services=self,
            masters=NAMES,
            scan=lambda: self.own,
        )

    def answer(self, name: str) -> Callable[[str, bytes], bytes]:
        return lambda *_: msgspec.msgpack.encode(self.others[name])

    def listed(self) -> bytes:
        replicas = [{"name": name, "current": True} for name in NAMES[:2]]
        stream = {
            "config": {"name": LOG},
            "state": {"last_seq": 9},
            "cluster": {"leader": "n3", "replicas": replicas},
        }
        return json.dumps({"streams": [stream]}).encode()

    async def stop(self, name: str) -> None:
        self.done.append(f"stop {name}")

    async def start_again(self, name: str) -> None:
        if self.done and self.done[-1] != f"start {name}":
            self.done.append(f"start {name}")
            self.on_start()

    async def turn(self) -> bytes:
        held = await self.key.get(timeout_s=1.0)
        return held[1] if held else b""


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> World:
    monkeypatch.setattr(store_refill, "POLL_INTERVAL_S", 0.01)
    return World(tmp_path)


async def test_a_store_is_emptied_only_while_its_server_is_stopped_and_its_peers_are_in_sync(
    world: World,
) -> None:
    await (await world.refill()).repair()
    assert world.done == ["stop vmpool-nats", "start vmpool-nats"]
    assert not world.store.exists()
    assert not (world.folder / store_refill.QUARANTINE_DIRECTORY).exists()
    assert await world.turn() == b""


async def test_nothing_is_stopped_while_another_one_is_damaged(world: World) -> None:
    world.others["n3"] = StoreState(damage="a bit")
    with pytest.raises(RepairError, match="n3 is damaged, too"):
        await (await world.refill()).repair()
    assert world.done == []


async def test_only_one_store_is_repaired_at_a_time(world: World) -> None:
    await world.key.put(b"n2", revision=0, timeout_s=1.0)
    with pytest.raises(RepairError, match="n2 is being repaired"):
        await (await world.refill()).repair()
    assert world.done == []


@pytest.mark.parametrize("ends", [{LOG: 8, "_meta_": 4}, {LOG: 9, "_meta_": 3}])
async def test_the_store_is_unchanged_if_a_peer_lacks_records(
    world: World, monkeypatch: pytest.MonkeyPatch, ends: dict[str, int]
) -> None:
    monkeypatch.setattr(store_refill, "PEER_SYNC_TIMEOUT_S", 0.3)
    world.others["n2"] = StoreState(ends=ends)
    with pytest.raises(RepairError):
        await (await world.refill()).repair()
    assert world.done == ["stop vmpool-nats", "start vmpool-nats"]
    assert (world.store / "damaged file").exists()
    assert await world.turn() == b""


async def test_a_resync_is_complete_only_when_the_files_confirm_it(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.own = StoreState(ends={LOG: 8})
    refill = await world.refill()
    with monkeypatch.context() as hurry:
        hurry.setattr(store_refill, "RESYNC_TIMEOUT_S", 1.0)
        with pytest.raises(RepairError, match="records are still missing"):
            await refill.repair()
    assert await world.turn() == b"n1"  # nobody else begins

    # when: later, or after a restart
    world.own = WHOLE
    await refill.finish()
    assert await world.turn() == b""


async def test_a_peer_that_is_damaged_during_a_resync_waits_for_its_end(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_refill, "RESYNC_TIMEOUT_S", 10.0)
    world.on_start = lambda: world.others.update(n3=StoreState(damage="a bit"))
    await (await world.refill()).repair()
    assert await world.turn() == b""
