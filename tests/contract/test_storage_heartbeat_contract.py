"""The contract of `HeartbeatStore`, for files in a shared directory, a volume and memory."""

import os
import threading
import tracemalloc
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from uuid import uuid4

import anyio
import pytest

from host_agent.core.control.storage_heartbeat import HeartbeatRecord
from host_agent.shell.lease import storage_heartbeat
from host_agent.shell.lease.storage_heartbeat import (
    EXCHANGE_TIMEOUT_S,
    RECORD_BYTES_MAX,
    DirectoryHeartbeatStore,
    HeartbeatStore,
    VolumeHeartbeatStore,
)
from shared.protocol.codec import encode
from shared.protocol.requests.diagnostics import HeartbeatRead, ReadHeartbeat
from shared.protocol.sr_access import HEARTBEAT_VOLUME, HEARTBEAT_VOLUME_SIZE
from tests.support.thread_shortage import thread_shortage
from vmpool.simulator.memory import heartbeats as memory
from vmpool.simulator.memory.heartbeats import MemoryHeartbeatStore, SharedHeartbeats
from vmpool.simulator.memory.stall import StorageStall

StoreFactory = Callable[[str], HeartbeatStore]


def create_volume(devices: Path, sr_uuid: str = "1") -> Path:
    """Create a file that stands in for the active heartbeat volume of an SR."""
    volume = devices / f"vmpool-{sr_uuid}" / HEARTBEAT_VOLUME
    volume.parent.mkdir()
    volume.write_bytes(bytes(HEARTBEAT_VOLUME_SIZE))
    return volume


@pytest.fixture(params=["directory", "volume", "memory"])
def store_of(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> StoreFactory:
    monkeypatch.setattr(memory, "STALE_SHARE", 0.0)
    monkeypatch.setattr(memory, "LATENCIES_S", (0.002,))  # These tests run in real time.
    if request.param == "memory":
        return partial(
            MemoryHeartbeatStore,
            SharedHeartbeats(Random(1), is_available=True),
            stall=StorageStall(),
        )
    if request.param == "volume":
        create_volume(tmp_path)
        return partial(VolumeHeartbeatStore, tmp_path)
    return partial(DirectoryHeartbeatStore, tmp_path / "hosts")


async def test_a_host_reads_the_latest_heartbeat_of_each_peer(store_of: StoreFactory) -> None:
    a, b = store_of("a"), store_of("b")
    assert await a.exchange(b"first of a", ["b", "c"]) == {}
    assert await b.exchange(b"first of b", ["a", "c"]) == {"a": b"first of a"}
    assert await a.exchange(b"2 of a", ["b", "c"]) == {"b": b"first of b"}
    assert await b.exchange(b"2 of b", ["a", "c"]) == {"a": b"2 of a"}


async def test_a_damaged_or_incomplete_heartbeat_counts_as_missing(tmp_path: Path) -> None:
    a, b = (
        DirectoryHeartbeatStore(tmp_path / "hosts", "a"),
        DirectoryHeartbeatStore(tmp_path / "hosts", "b"),
    )
    await a.exchange(b"of a", [])
    file = tmp_path / "hosts/a"
    intact = file.read_bytes()
    for broken in (b"", intact[:9], intact.replace(b"of a", b"of x")):
        file.write_bytes(broken)
        assert await b.exchange(b"of b", ["a"]) == {}


async def test_a_huge_heartbeat_file_is_not_read_into_memory(tmp_path: Path) -> None:
    await DirectoryHeartbeatStore(tmp_path, "a").exchange(b"of a", [])
    os.truncate(tmp_path / "a", 64 << 20)
    tracemalloc.start()
    try:
        found = await DirectoryHeartbeatStore(tmp_path, "b").exchange(b"of b", ["a"])
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert found == {"a": b"of a"}
    assert peak_bytes < 16 << 20


def exists(directory: Path) -> bool:
    return directory.exists()


async def test_nothing_is_written_if_the_storage_is_not_mounted(tmp_path: Path) -> None:
    store = DirectoryHeartbeatStore(tmp_path / "storage/hosts", "a")
    assert await store.exchange(b"of a", ["b"]) == {}
    assert not exists(tmp_path / "storage")


async def test_all_hosts_of_a_large_pool_find_a_slot(store_of: StoreFactory) -> None:
    hosts = [f"host{number}" for number in range(70)]
    for host in hosts:
        await store_of(host).exchange(host.encode(), [])
    assert await store_of("a").exchange(b"of a", hosts) == {x: x.encode() for x in hosts}


def copy_first_slot(source: Path, target: Path) -> None:
    with target.open("r+b") as file:
        file.write(source.read_bytes()[:RECORD_BYTES_MAX])


async def test_two_hosts_that_take_the_same_slot_separate(tmp_path: Path) -> None:
    (tmp_path / "late").mkdir()
    volume, late = create_volume(tmp_path), create_volume(tmp_path / "late")
    a, b = VolumeHeartbeatStore(tmp_path, "a"), VolumeHeartbeatStore(tmp_path, "b")
    await a.exchange(b"1 of a", [])
    await VolumeHeartbeatStore(tmp_path / "late", "b").exchange(b"1 of b", [])
    copy_first_slot(late, volume)
    assert await a.exchange(b"2 of a", ["b"]) == {"b": b"1 of b"}
    assert await b.exchange(b"2 of b", ["a"]) == {"a": b"2 of a"}


async def test_a_host_without_a_heartbeat_volume_reads_nothing(tmp_path: Path) -> None:
    assert await VolumeHeartbeatStore(tmp_path, "a").exchange(b"of a", ["b"]) == {}


@pytest.mark.parametrize("is_volume", [False, True])
async def test_an_inspection_reads_a_peers_heartbeat_and_writes_nothing(
    tmp_path: Path, is_volume: bool
) -> None:
    kind, peer = VolumeHeartbeatStore if is_volume else DirectoryHeartbeatStore, str(uuid4())
    inspect = partial(kind(tmp_path, "a").inspect, ReadHeartbeat(host_uuid=peer))
    assert await inspect() == HeartbeatRead(has_storage=not is_volume)
    if is_volume:
        create_volume(tmp_path)
    for question in ("1", "2"):
        assert (
            await kind(tmp_path, peer).exchange(encode(HeartbeatRecord(question=question)), ["a"])
            == {}
        )
        assert await inspect() == HeartbeatRead(heartbeat_id=question)


async def test_a_host_whose_writes_are_fenced_still_reads_the_volume_of_the_lowest_sr(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> int:
        raise OSError("reservation conflict")

    create_volume(tmp_path, "1")
    await VolumeHeartbeatStore(tmp_path, "b").exchange(b"of b", [])
    create_volume(tmp_path, "2")
    monkeypatch.setattr(os, "pwrite", refuse)
    assert await VolumeHeartbeatStore(tmp_path, "a").exchange(b"of a", ["a", "b"]) == {"b": b"of b"}


async def test_hosts_find_a_slot_on_a_volume_that_former_hosts_have_filled(tmp_path: Path) -> None:
    volume = create_volume(tmp_path)
    await VolumeHeartbeatStore(tmp_path, "former").exchange(b"old", [])
    volume.write_bytes(
        volume.read_bytes()[:RECORD_BYTES_MAX] * (HEARTBEAT_VOLUME_SIZE // RECORD_BYTES_MAX)
    )
    for host in ("a", "b", "former"):
        await VolumeHeartbeatStore(tmp_path, host).exchange(b"new", [])
    found = await VolumeHeartbeatStore(tmp_path, "a").exchange(b"new", ["a", "b", "former"])
    assert found == dict.fromkeys(("a", "b", "former"), b"new")


async def test_hung_storage_blocks_one_exchange_and_no_inspection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer, store, resumed = str(uuid4()), DirectoryHeartbeatStore(tmp_path, "a"), threading.Event()
    for host in (peer, "no-uuid"):
        await DirectoryHeartbeatStore(tmp_path, host).exchange(
            encode(HeartbeatRecord(question="1")), []
        )
    monkeypatch.setattr(os, "fsync", lambda _: resumed.wait(20.0))
    try:
        assert await store.exchange(b"hangs", [peer]) == {}
        with anyio.fail_after(EXCHANGE_TIMEOUT_S / 2):
            assert await store.exchange(b"is skipped", [peer]) == {}
        assert await store.inspect(ReadHeartbeat(host_uuid=peer)) == HeartbeatRead(heartbeat_id="1")
        assert await store.inspect(ReadHeartbeat(host_uuid="no-uuid")) == HeartbeatRead()
    finally:
        resumed.set()


async def test_hung_storage_blocks_one_inspection_and_an_error_counts_as_no_record(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    request, resumed = ReadHeartbeat(host_uuid=str(uuid4())), threading.Event()
    (tmp_path / request.host_uuid).mkdir()
    assert await DirectoryHeartbeatStore(tmp_path, "a").inspect(request) == HeartbeatRead()
    store = DirectoryHeartbeatStore(tmp_path, "a")
    monkeypatch.setattr(store, "_read", lambda _: resumed.wait(60.0))
    try:
        for timeout_s in (0.05, 60.0):
            monkeypatch.setattr(storage_heartbeat, "EXCHANGE_TIMEOUT_S", timeout_s)
            with anyio.fail_after(20.0):
                assert await store.inspect(request) == HeartbeatRead()
    finally:
        resumed.set()


async def test_only_the_used_part_of_a_volume_is_read(tmp_path: Path) -> None:
    volume = create_volume(tmp_path)
    await VolumeHeartbeatStore(tmp_path, "b").exchange(b"of b", [])
    data = volume.read_bytes()
    volume.write_bytes(data[RECORD_BYTES_MAX:] + data[:RECORD_BYTES_MAX])
    assert await VolumeHeartbeatStore(tmp_path, "a").exchange(b"of a", ["b"]) == {}


async def test_a_thread_shortage_counts_as_no_record_while_it_lasts(tmp_path: Path) -> None:
    await DirectoryHeartbeatStore(tmp_path, "b").exchange(b"of b", [])
    store = DirectoryHeartbeatStore(tmp_path, "a")
    with thread_shortage():
        assert await store.exchange(b"of a", ["b"]) == {}
    assert await store.exchange(b"of a", ["b"]) == {"b": b"of b"}
