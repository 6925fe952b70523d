"""The contract of a master's log replica, for SQLite and for the simulator's memory."""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from itertools import pairwise
from pathlib import Path
from typing import cast

import pytest

from pool_master.shell.log.replica import (
    OLD_SAVEPOINTS_MAX,
    AuditQuery,
    AuditRow,
    LogReplica,
    LogReplicaDamaged,
    Savepoint,
)
from tests.support.replicas import EVENTS_PER_RECORD, history, index_row
from vmpool.simulator.memory.replica import MemoryLogReplica, MemoryReplicaDisk

Opener = Callable[[], AbstractAsyncContextManager[LogReplica]]


@pytest.fixture(params=["sqlite", "memory"])
def opened(request: pytest.FixtureRequest, tmp_path: Path) -> Opener:
    disk = MemoryReplicaDisk()

    @asynccontextmanager
    async def sqlite() -> AsyncIterator[LogReplica]:
        replica = await LogReplica.open(tmp_path / "log.sqlite")
        try:
            yield replica
        finally:
            await replica.close()

    @asynccontextmanager
    async def memory() -> AsyncIterator[LogReplica]:
        yield cast("LogReplica", MemoryLogReplica(disk))

    return sqlite if request.param == "sqlite" else memory


def savepoint(position: int) -> Savepoint:
    return Savepoint(position=position, sequence=2 * position, schema=1, data=b"%d" % position)


async def test_an_empty_replica_has_nothing(opened: Opener) -> None:
    async with opened() as replica:
        assert await replica.tail() is None
        assert await replica.records(after=0, limit=10) == []
        assert await replica.latest_savepoint() is None
        assert await replica.find_events(AuditQuery()) == []


async def test_records_survive_reopening(opened: Opener) -> None:
    records = history(5)
    async with opened() as replica:
        await replica.append(records[:3], [])
        await replica.append(records[3:], [])
        await replica.append([], [])
    async with opened() as replica:
        assert await replica.tail() == records[-1]
        assert await replica.records(after=0, limit=100) == records
        assert await replica.records(after=1, limit=2) == records[1:3]
        assert await replica.records(after=-1, limit=1) == records[:1]


async def test_a_record_that_is_not_next_is_refused_and_nothing_is_added(opened: Opener) -> None:
    records = history(4)
    async with opened() as replica:
        await replica.append(records[:1], [])
        for wrong in ([records[2]], [records[1], records[3]], [records[0]]):
            with pytest.raises(AssertionError):
                await replica.append(wrong, [])
        assert await replica.records(after=0, limit=100) == records[:1]
        await replica.append(records[1:], [])


async def test_a_batch_is_atomic(opened: Opener) -> None:
    async with opened() as replica:
        with pytest.raises(LogReplicaDamaged):
            await replica.append(history(1), [index_row(1), index_row(1)])
        assert await replica.tail() is None
        assert await replica.find_events(AuditQuery()) == []
        await replica.append(history(1), [index_row(1)])


@pytest.mark.parametrize(
    ("query", "sequences"),
    [
        (AuditQuery(), [1, 2, 3, 4, 5, 6]),
        (AuditQuery(limit=2), [1, 2]),
        (AuditQuery(after_sequence=2, limit=2), [3, 4]),
        (AuditQuery(object_ref="host-1"), [3]),
        (AuditQuery(object_ref="nothing"), []),
        (AuditQuery(actor="alice"), [2, 4]),
        (AuditQuery(actor="alice", sequences=(5, 4, 1)), [4]),
        (AuditQuery(since_us=3_000, object_ref="vm-1", after_sequence=3), [4]),
        (AuditQuery(before_sequence=5, limit=2), [3, 4]),
        (AuditQuery(without_types=("VmHalted",)), [1, 2, 3, 4, 6]),
        (AuditQuery(object_ref="vm-1"), [1, 3, 4]),
        (AuditQuery(actor="alice", object_ref="vm-1"), [4]),
        (AuditQuery(event_type="VmHalted"), [5]),
        (AuditQuery(command_id="command-6"), [6]),
        (AuditQuery(since_us=3_000, until_us=5_000), [3, 4]),
    ],
)
async def test_audit_queries_find_their_events(
    opened: Opener, query: AuditQuery, sequences: list[int]
) -> None:
    rows = [
        index_row(1, "vm-1"),
        index_row(2, "vm-2", actor="alice"),
        index_row(3, "vm-1", "host-1", "vm-1"),
        index_row(4, "vm-1", actor="alice"),
        index_row(5, "vm-2", kind="VmHalted"),
        index_row(6),
    ]
    async with opened() as replica:
        await replica.append(history(3), rows)
        found = await replica.find_events(query)

    assert found == [AuditRow((n + 1) // EVENTS_PER_RECORD, n) for n in sequences]


async def test_the_last_savepoints_are_kept_and_a_few_old_ones(opened: Opener) -> None:
    held: list[int] = []
    async with opened() as replica:
        await replica.append(history(100), [])
        for position in range(1, 101):
            await replica.save_savepoint(savepoint(position))
        found = await replica.latest_savepoint()
        while found is not None:
            assert found == savepoint(found.position)
            held.append(found.position)
            found = await replica.latest_savepoint(before=found.position)

    assert held[:2] == [100, 99]
    assert 5 <= len(held[2:]) <= OLD_SAVEPOINTS_MAX
    assert all(later - sooner <= 20 for later, sooner in pairwise([*held, 0]))


async def test_truncating_drops_the_data_derived_from_the_records(opened: Opener) -> None:
    records = history(3)
    async with opened() as replica:
        await replica.append(records, [index_row(n, "vm-1") for n in range(1, 7)])
        for position in (1, 3):
            await replica.save_savepoint(savepoint(position))
        await replica.truncate_from(2)
        assert await replica.records(after=0, limit=10) == records[:1]
        assert [x.sequence for x in await replica.find_events(AuditQuery(object_ref="vm-1"))] == [
            1,
            2,
        ]
        left = await replica.latest_savepoint()
        assert left is not None
        assert left.position == 1
        await replica.append(records[1:], [index_row(n, "vm-1") for n in range(3, 7)])


async def test_a_savepoint_is_selected_by_position_and_schema(opened: Opener) -> None:
    other = Savepoint(position=3, sequence=6, schema=2, data=b"other")
    async with opened() as replica:
        for each in (savepoint(1), other):
            await replica.save_savepoint(each)
        await replica.save_savepoint(savepoint(2))
        assert await replica.latest_savepoint(after=2) == other
        assert await replica.latest_savepoint(schema=1) == savepoint(2)
        assert await replica.latest_savepoint(after=2, schema=1) is None
