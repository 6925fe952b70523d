"""A flipped byte in the stream or the log replica is located, and repaired if possible."""

import sqlite3
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from pool_master.core.log.hash_chain import (
    unseal,
)
from pool_master.shell.archive.records import replica_record
from pool_master.shell.log.replica import LogReplica
from pool_master.shell.log.restore import plan_restore, restore
from pool_master.shell.log.stream import JetStreamLog, LogDamaged
from pool_master.shell.log.verify import VerifyReport, verify
from shared.messaging.bus import StoredMessage
from tests.integration.log.histories import (
    EVENTS_EACH,
    RECORDS,
    TOPICS,
    copy_all,
    history,
    open_replica,
)
from tests.support.nats import connected, running_nats
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords


def flip(file: Path, marker: bytes) -> None:
    content = bytearray(file.read_bytes())
    content[content.index(marker) + len(marker) + 5] ^= 1
    file.write_bytes(content)


def stream_file(folder: Path) -> Path:
    (file,) = folder.rglob(f"{TOPICS.log_stream}/msgs/1.blk")
    return file


@asynccontextmanager
async def open_log(folder: Path) -> AsyncIterator[JetStreamLog]:
    async with running_nats(folder) as server, connected(server) as bus:
        await bus.ensure_streams(TOPICS)
        yield JetStreamLog(bus, TOPICS)


async def write(folder: Path, *, is_copied: bool = True) -> None:
    async with open_log(folder) as log, open_replica(folder) as replica:
        for position, data in enumerate(history()):
            await log.append(data, expected_position=position)
        if is_copied:
            await copy_all(replica, history())


async def check(folder: Path) -> VerifyReport:
    async with open_log(folder) as log, open_replica(folder) as replica:
        return await verify(log, replica)


@pytest.mark.nats
async def test_an_intact_log_and_replica_verify(tmp_path: Path) -> None:
    await write(tmp_path)
    seen: list[int] = []
    async with open_log(tmp_path) as log, open_replica(tmp_path) as replica:
        report = await verify(log, replica, seen.append)
        without_copy = await verify(log, None)

    assert report.is_intact
    assert report.replica == report.stream
    assert report.stream.position == RECORDS
    assert report.stream.next_sequence == RECORDS * EVENTS_EACH + 1
    assert seen[-1] == RECORDS
    assert without_copy.is_intact
    assert without_copy.replica is None


@pytest.mark.nats
@pytest.mark.parametrize("position", [1, 10])
async def test_a_flipped_byte_in_the_stream_is_located_although_the_store_is_silent(
    tmp_path: Path, position: int
) -> None:
    await write(tmp_path)
    first_event = (position - 1) * EVENTS_EACH + 1
    flip(stream_file(tmp_path), f"event-{first_event:04}-".encode())
    report = await check(tmp_path)

    (finding,) = report.findings
    assert (finding.where, finding.position, finding.sequence) == ("stream", position, first_event)
    assert "position gap" in str(finding)
    assert report.replica is not None
    assert report.replica.position == RECORDS


@pytest.mark.nats
async def test_a_flipped_byte_in_the_last_record_is_not_mistaken_for_an_empty_log(
    tmp_path: Path,
) -> None:
    await write(tmp_path)
    flip(stream_file(tmp_path), f"event-{(RECORDS - 1) * EVENTS_EACH + 1:04}-".encode())
    async with open_log(tmp_path) as log, open_replica(tmp_path) as replica:
        with pytest.raises(LogDamaged):
            await log.last()
        report = await verify(log, replica)

    (finding,) = report.findings
    assert (finding.where, finding.position) == ("stream", RECORDS)
    assert "cannot read this one" in finding.error


@pytest.mark.nats
async def test_a_truncated_stream_is_detected_and_repaired_from_the_replica(
    tmp_path: Path,
) -> None:
    # given: a flipped byte, and no index any more, as after a kill: JetStream cuts the stream there
    await write(tmp_path)
    flip(stream_file(tmp_path), f"event-{9 * EVENTS_EACH + 1:04}-".encode())
    (stream_file(tmp_path).parent / "index.db").unlink()
    # when
    async with open_log(tmp_path) as log, open_replica(tmp_path) as replica:
        report = await verify(log, replica)
        added = await restore(log, replica, await plan_restore(log, [replica]))
        healed = await verify(log, replica)
    # then
    (finding,) = report.findings
    assert (finding.where, finding.position) == ("stream", 10)
    assert "lost records" in finding.error
    assert report.is_stream_short
    assert added == 11
    assert healed.is_intact
    assert healed.stream.position == RECORDS


@pytest.mark.nats
async def test_a_flipped_byte_in_the_replica_is_located(tmp_path: Path) -> None:
    await write(tmp_path)
    first_event = 6 * EVENTS_EACH + 1
    flip(tmp_path / "log.sqlite", f"event-{first_event:04}-".encode())
    report = await check(tmp_path)

    (finding,) = report.findings
    assert (finding.where, finding.position, finding.sequence) == ("copy", 7, first_event)
    assert "damaged" in finding.error


def change(sql: str) -> Callable[[Path], None]:
    def apply(folder: Path) -> None:
        with sqlite3.connect(folder / "log.sqlite") as connection:
            connection.execute(sql)
        connection.close()

    return apply


@pytest.mark.parametrize(
    ("damage", "position", "what"),
    [
        (change("DELETE FROM records WHERE position = 5"), 5, "position gap"),
        (change("UPDATE records SET term = 9 WHERE position = 5"), 5, "columns"),
        (change("UPDATE records SET hash = x'00' WHERE position = 5"), 5, "columns"),
        (change("UPDATE records SET data = x'00' WHERE position = 5"), 5, "damaged"),
        (
            change(
                "UPDATE records SET data = (SELECT data FROM records WHERE position = 4)"
                " WHERE position = 5"
            ),
            5,
            "sequence gap",
        ),
    ],
)
async def test_any_difference_of_the_replica_is_located(
    tmp_path: Path, damage: Callable[[Path], None], position: int, what: str
) -> None:
    log = MemoryLog(MemoryRecords(history()))
    async with open_replica(tmp_path) as replica:
        await copy_all(replica, history())
    damage(tmp_path)
    async with open_replica(tmp_path) as replica:
        report = await verify(log, replica)

    (finding,) = report.findings
    assert (finding.where, finding.position) == ("copy", position)
    assert what in finding.error


async def test_a_replica_of_another_history_is_located(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        await copy_all(replica, history(marker="other"))
        report = await verify(MemoryLog(MemoryRecords(history())), replica)

    (finding,) = report.findings
    assert (finding.where, finding.position) == ("copy", 1)
    assert "differs from the record in the stream" in finding.error


async def test_a_lagging_replica_verifies(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        await copy_all(replica, history(5))
        report = await verify(MemoryLog(MemoryRecords(history())), replica)

    assert report.is_intact
    assert report.replica is not None
    assert (report.replica.position, report.stream.position) == (5, RECORDS)


class GrowingLog(MemoryLog):
    """A log into which the pool writes just when its end has been read; the copy follows at once."""

    def __init__(self, records: list[bytes], replica: LogReplica, later: list[bytes]) -> None:
        super().__init__(MemoryRecords(records))
        self._all, self._replica, self._later = records, replica, later

    async def last(self) -> StoredMessage | None:
        last = await super().last()
        if self._later:
            self._all.append(self._later.pop(0))
            position = len(self._all)
            data = self._all[-1]
            await self._replica.append([replica_record(position, unseal(data), data)], [])
        return last


async def test_concurrent_writes_are_not_reported_as_lost_records(tmp_path: Path) -> None:
    records = history()
    async with open_replica(tmp_path) as replica:
        log = GrowingLog(records[:5], replica, records[5:10])
        await copy_all(replica, records[:5])
        report = await verify(log, replica)

    assert report.is_intact, report.summary
    assert report.stream.position >= 6


async def test_a_long_log_is_checked_in_batches(tmp_path: Path) -> None:
    log = MemoryLog(MemoryRecords(history(1_000)))
    async with open_replica(tmp_path) as replica:
        await copy_all(replica, history(1_000))
        report = await verify(log, replica)

    assert report.is_intact
    assert report.replica == report.stream
