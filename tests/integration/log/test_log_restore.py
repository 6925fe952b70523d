"""A log replica restores a lost or truncated stream, and never forks the history."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from pool_master.shell.election.leadership import LeaderKey, Leadership
from pool_master.shell.election.witnesses import Witnesses
from pool_master.shell.log import follower
from pool_master.shell.log.follower import RESTORE_COMMAND, Follower, HistoryBroken
from pool_master.shell.log.replica import LogReplica
from pool_master.shell.log.restore import RestoreRefused, active_leader, plan_restore, restore
from pool_master.shell.log.restore_guard import (
    RestoreGuard,
    restore_marker_key,
    wait_for_complete_log,
)
from pool_master.shell.log.stream import JetStreamLog
from pool_master.shell.log.verify import verify
from shared.messaging.jetstream import JetStream
from shared.messaging.nats_bus import NatsBus, NatsKeyValue
from tests.integration.log.histories import RECORDS, TOPICS, copy_all, history
from tests.support.nats import RESPONSE_TIMEOUT_S, connected, running_nats
from tests.support.pool import WAIT_TIMEOUT_S
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords
from vmpool.simulator.world.candidacy import COMPRESSED_TIMES


@asynccontextmanager
async def messaging(folder: Path) -> AsyncIterator[tuple[NatsBus, JetStreamLog]]:
    async with running_nats(folder) as server, connected(server) as bus:
        await bus.ensure_streams(TOPICS)
        yield bus, JetStreamLog(bus, TOPICS)


@asynccontextmanager
async def copy_of(folder: Path, records: list[bytes]) -> AsyncIterator[LogReplica]:
    replica = await LogReplica.open(folder / "log.sqlite")
    try:
        await copy_all(replica, records)
        yield replica
    finally:
        await replica.close()


async def lose(bus: NatsBus) -> None:
    """Delete the stream, and recreate it as a starting master does."""
    await JetStream(bus).api(f"STREAM.DELETE.{TOPICS.log_stream}", {}, timeout_s=RESPONSE_TIMEOUT_S)
    await bus.ensure_streams(TOPICS)


async def write(log: JetStreamLog, records: list[bytes]) -> None:
    for position, data in enumerate(records):
        await log.append(data, expected_position=position)


@pytest.mark.nats
@pytest.mark.parametrize("left", [0, 1, RECORDS - 1])
async def test_a_lost_or_truncated_stream_is_restored(
    tmp_path: Path, left: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follower, "STALE_LEADER_TIMEOUT_S", 0.0)  # There is one server.
    records = history()
    async with messaging(tmp_path) as (bus, log), copy_of(tmp_path, records) as copy:
        await write(log, records)
        await lose(bus)
        await write(log, records[:left])

        with pytest.raises(HistoryBroken, match=RESTORE_COMMAND):
            await Follower(log, copy).load()
        plan = await plan_restore(log, [copy])
        told: list[int] = []
        count = await restore(log, copy, plan, told.append)
        after = await verify(log, copy)
        again = await plan_restore(log, [copy])

    assert plan.missing == count == RECORDS - left
    assert told == list(range(left + 1, RECORDS + 1))
    assert after.is_intact
    assert after.replica == after.stream
    assert again.missing == 0


@pytest.mark.nats
@pytest.mark.parametrize("foreign", [1, RECORDS - 1])
async def test_a_stream_with_another_history_is_left_alone(tmp_path: Path, foreign: int) -> None:
    async with messaging(tmp_path) as (_, log), copy_of(tmp_path, history()) as copy:
        await write(log, history(foreign, marker="other"))
        with pytest.raises(RestoreRefused, match="contradicts the stream"):
            await plan_restore(log, [copy])
        last = await log.last()

    assert last is not None
    assert last.sequence == foreign


@pytest.mark.nats
async def test_a_concurrent_write_aborts_the_restore(tmp_path: Path) -> None:
    async with messaging(tmp_path) as (_, log), copy_of(tmp_path, history()) as copy:
        plan = await plan_restore(log, [copy])
        await write(log, history(1, marker="other"))
        with pytest.raises(RestoreRefused, match="another process is writing"):
            await restore(log, copy, plan)


@pytest.mark.nats
async def test_only_a_leader_that_renews_its_lease_is_detected(tmp_path: Path) -> None:
    async with messaging(tmp_path) as (bus, _):
        key = NatsKeyValue(bus, TOPICS.leader_bucket, "leader")
        probe = NatsKeyValue(bus, TOPICS.leader_bucket, "probe")
        me = LeaderKey(master="m1", address="", process="boot/1/1")
        assert await active_leader(key) == ""
        leadership = Leadership(
            key,
            probe,
            me,
            times=COMPRESSED_TIMES,
            witnesses=Witnesses(bus, TOPICS, me.master, live_masters=list),
        )
        await leadership.campaign()
        renewing = asyncio.create_task(leadership.maintain())
        assert await active_leader(key) == "m1"
        renewing.cancel()
        assert await active_leader(key) == ""
        assert await active_leader(key) == ""


async def fail_to_restore(bus: NatsBus, log: JetStreamLog) -> None:
    async with RestoreGuard(bus, TOPICS, 1) as restoration:
        await restoration.begin(log)
        await write(log, history(2))
        raise RestoreRefused


@pytest.mark.nats
async def test_no_master_begins_before_the_lost_log_is_restored(tmp_path: Path) -> None:
    async with messaging(tmp_path) as (bus, log):
        key = restore_marker_key(bus, TOPICS)
        beginning = asyncio.create_task(wait_for_complete_log(log, key, is_expected=True))
        # given: a restoration that fails
        with pytest.raises(RestoreRefused):
            await fail_to_restore(bus, log)
        assert await log.last() is None, "it was undone"
        # and: one that is killed
        killed = await RestoreGuard(bus, TOPICS, 1).__aenter__()
        await killed.begin(log)
        await write(log, history(2, marker="other"))
        # when: it is done again
        async with RestoreGuard(bus, TOPICS, 1) as restoration:
            await restoration.begin(log)
            await write(log, history())
            assert not beginning.done()
        # then
        await asyncio.wait_for(beginning, WAIT_TIMEOUT_S)
        last = await log.last()
    assert last is not None
    assert last.sequence == RECORDS


async def test_a_stream_that_is_longer_than_the_replica_is_not_touched(tmp_path: Path) -> None:
    log = MemoryLog(MemoryRecords(history()))
    async with copy_of(tmp_path, history(5)) as copy:
        with pytest.raises(RestoreRefused, match="nothing to restore"):
            await plan_restore(log, [copy])


async def test_the_longest_of_several_replicas_of_one_history_is_used(tmp_path: Path) -> None:
    log = MemoryLog(MemoryRecords(history(3)))
    async with (
        copy_of(tmp_path / "a", history(5)) as short,
        copy_of(tmp_path / "b", history()) as whole,
        copy_of(tmp_path / "c", []) as empty,
    ):
        plan = await plan_restore(log, [short, whole, empty])
        assert (plan.source, plan.missing) == (1, RECORDS - 3)
        assert await restore(log, whole, plan) == RECORDS - 3


async def test_replicas_that_differ_are_refused_although_each_continues_the_stream(
    tmp_path: Path,
) -> None:
    first, second = history(), history(marker="other")
    async with copy_of(tmp_path / "a", first) as one, copy_of(tmp_path / "b", second[:9]) as other:
        with pytest.raises(RestoreRefused, match="differ at record 9"):
            await plan_restore(MemoryLog(MemoryRecords([])), [one, other])


async def test_an_intact_replica_is_never_rebuilt_from_a_stream_that_differs(
    tmp_path: Path,
) -> None:
    async with copy_of(tmp_path, history(5)) as copy:
        log = MemoryLog(MemoryRecords(history(9, marker="other")))
        with pytest.raises(HistoryBroken, match="the replica's record is intact"):
            await Follower(log, copy).load()
        kept = await copy.tail()

    assert kept is not None
    assert kept.position == 5
