"""Reading a real nats-server's log store from disk detects any modification."""

import os
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from shared.messaging.topics import Topics
from tests.support.nats import connected, running_nats
from vmpool.machine.log_store import files as store_files
from vmpool.machine.log_store.files import StoreScanner
from vmpool.machine.log_store.highway_hash import highway_hash

pytestmark = pytest.mark.nats

TOPICS = Topics("pool")
RECORDS = 20
STEP = 61


@pytest.fixture
async def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A store with some records, which is no longer written to."""
    monkeypatch.setattr(store_files, "RECHECK_DELAY_S", 0.0)
    async with running_nats(tmp_path) as server, connected(server) as bus:
        await bus.ensure_streams(TOPICS)
        for number in range(RECORDS):
            data = bytes(20 + number)  # all lengths of the last part that is hashed
            await bus.publish_expecting(TOPICS.log, data, last_sequence=number)
    return tmp_path / "nats"


def flipped(file: Path) -> Iterator[int]:
    """Change a bit here and there, and each time back again; give where."""
    data = file.read_bytes()
    for position in range(0, len(data), STEP if len(data) > STEP else 5):
        changed = bytearray(data)
        changed[position] ^= 1 << position % 8
        file.write_bytes(changed)
        yield position
    file.write_bytes(data)


def test_a_flipped_bit_is_found_before_and_after_the_first_scan(store: Path) -> None:
    known = StoreScanner(store, gapless=TOPICS.log_stream)
    state = known.scan(is_urgent=True)
    assert (state.damage, state.ends[TOPICS.log_stream]) == ("", RECORDS)
    (block,) = store.glob(f"jetstream/*/streams/{TOPICS.log_stream}/msgs/1.blk")
    for file in (block, *store.glob("jetstream/*/streams/*/meta.*")):
        for position in flipped(file):
            for files in (known, StoreScanner(store, gapless=TOPICS.log_stream)):
                found = files.scan(is_urgent=True)
                is_short = found.ends.get(TOPICS.log_stream, 0) < RECORDS
                assert found.damage or is_short, f"{file.name} at {position}"
    assert known.scan(is_urgent=True) == state


def test_the_end_of_a_stream_is_found_without_a_scan(store: Path) -> None:
    files = StoreScanner(store, gapless=TOPICS.log_stream)
    assert files.has_reached(TOPICS.log_stream, RECORDS)
    assert not files.has_reached(TOPICS.log_stream, RECORDS + 1)


def test_an_unmodified_file_is_read_again_if_that_is_urgent(store: Path) -> None:
    (block,) = store.glob(f"jetstream/*/streams/{TOPICS.log_stream}/msgs/1.blk")
    long_ago = block.stat().st_mtime - 3_600
    os.utime(block, (long_ago, long_ago))
    files = StoreScanner(store, gapless=TOPICS.log_stream)
    assert not files.scan().damage

    data = bytearray(block.read_bytes())
    data[len(data) // 2] ^= 1
    block.write_bytes(data)
    assert files.scan().damage

    # when: the disk itself has damaged it
    data[len(data) // 2] ^= 1
    block.write_bytes(data)
    os.utime(block, (long_ago, long_ago))
    assert not files.scan().damage
    data[len(data) // 2] ^= 1
    block.write_bytes(data)
    os.utime(block, (long_ago, long_ago))
    assert not files.scan().damage
    assert files.scan(is_urgent=True).damage


def test_only_what_has_changed_is_hashed_again(
    store: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_files, "CHUNK_BYTES", 300)  # three or four records
    hashed: list[bytes] = []

    def counted(key: bytes, data: bytes) -> bytes:
        hashed.append(data)
        return highway_hash(key, data)

    monkeypatch.setattr(store_files, "highway_hash", counted)
    files = StoreScanner(store, gapless=TOPICS.log_stream)
    files.scan(is_urgent=True)
    whole, halted_incarnation = len(hashed), RECORDS // 4
    (block,) = store.glob(f"jetstream/*/streams/{TOPICS.log_stream}/msgs/1.blk")

    for position in flipped(block):
        hashed.clear()
        found = files.scan(is_urgent=True)
        assert len(hashed) < whole - halted_incarnation, f"at {position}: {found}"


def test_records_that_a_repair_would_lose_are_not_read(store: Path) -> None:
    (block,) = store.glob(f"jetstream/*/streams/{TOPICS.log_stream}/msgs/1.blk")
    next(flipped(block))
    assert StoreScanner(store, gapless="").scan(is_urgent=True).damage
    files = StoreScanner(store, gapless="", expendable=TOPICS.log_stream)
    assert not files.scan(is_urgent=True).damage


def test_a_log_of_which_nats_server_just_removes_a_file_is_still_there(
    store: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder,) = store.glob(f"jetstream/*/streams/{TOPICS.log_stream}/msgs")
    (removed := folder / "0.blk").symlink_to("what is listed, and gone when it is read")
    # Only for this module: `subprocess` also sleeps, while it waits for `nats-server --version`.
    clock = SimpleNamespace(**vars(time) | {"sleep": lambda _: removed.unlink()})
    monkeypatch.setattr(store_files, "time", clock)
    state = StoreScanner(store, gapless=TOPICS.log_stream).scan()
    assert (state.damage, state.ends[TOPICS.log_stream]) == ("", RECORDS)


def test_truncated_records_are_missing_at_the_end_or_are_a_gap(store: Path) -> None:
    (block,) = store.glob(f"jetstream/*/streams/{TOPICS.log_stream}/msgs/1.blk")
    data = block.read_bytes()
    half = len(data) // 2
    block.write_bytes(data[:half])
    files = StoreScanner(store, gapless=TOPICS.log_stream)
    cut = files.scan(is_urgent=True)
    assert 0 < cut.ends[TOPICS.log_stream] < RECORDS
    assert not cut.damage  # nats-server leaves such an end when it is killed

    # when: it has gone on in the next file
    block.with_name("2.blk").write_bytes(b"")
    assert "is truncated in the record" in files.scan(is_urgent=True).damage
