"""With a single nats-server, losing its disk loses or replaces no visible record."""

import asyncio
from pathlib import Path

import pytest

from pool_master.core.log import events as ev
from pool_master.shell.log.follower import Follower
from pool_master.shell.log.replica import LogReplica
from pool_master.shell.log.writer import Deposed, Proposal, Writer
from shared.xenapi.enums import VmOperation
from tests.integration.log.followers import an_example, copy_in, records_of
from tests.support.facts import ALICE, BEGINNING_US, operation_accepted
from vmpool.simulator.memory.log import NO_FAULT, CallOutcome, Fault, MemoryLog, MemoryRecords

ANSWERED = 3


async def lead(
    stream: MemoryRecords, replica: LogReplica, last: Fault, *, is_alone: bool = False
) -> None:
    """Write some records that are answered, and another one until this `last` fault ends the leader."""
    end = len(stream.records) + ANSWERED

    def outcome(operation: str) -> CallOutcome:
        is_last = operation == "append" and len(stream.records) == end
        return CallOutcome(fault=last) if is_last else NO_FAULT

    follower = Follower(MemoryLog(stream, outcome), replica)
    await follower.load()
    writer = Writer(
        MemoryLog(stream, outcome),
        follower.pool,
        follower.tail,
        term=follower.tail.term + 1,
        wall_clock_us=lambda: BEGINNING_US,
        has_authority=lambda: False,
        on_commit=follower.on_commit,
        write_ahead=replica.write_ahead,
        is_alone=lambda: is_alone,
    )
    writing = asyncio.create_task(writer.run())
    for number in range(ANSWERED):
        await writer.submit(_proposal(number))
    writer.enqueue(_proposal(ANSWERED))
    with pytest.raises(Deposed):
        await writing


def _proposal(number: int) -> Proposal:
    def decide(_pool: object) -> list[ev.Event]:
        return [operation_accepted(VmOperation.PAUSE)]

    return Proposal(decide, ALICE, f"c{number}", "test")


@pytest.mark.parametrize("is_alone", [False, True])
@pytest.mark.parametrize("lost", range(1, ANSWERED + 2))
async def test_records_that_the_only_server_loses_are_restored_before_any_master_leads(
    tmp_path: Path, lost: int, is_alone: bool
) -> None:
    stream = MemoryRecords(records_of(an_example()))
    async with copy_in(tmp_path) as replica:
        await lead(stream, replica, Fault.LOST_RESPONSE, is_alone=is_alone)
        seen = list(stream.records)  # the last one by others only: nobody was answered
        del stream.records[-lost:]
        follower = Follower(MemoryLog(stream), replica)
        await follower.load()
    assert stream.records == seen
    assert follower.tail.position == len(seen)


async def test_a_lost_tail_of_the_stream_is_restored_from_the_replica(tmp_path: Path) -> None:
    stream = MemoryRecords(records_of(an_example()))
    async with copy_in(tmp_path, is_synced=True) as replica:
        follower = Follower(MemoryLog(stream), replica)
        await follower.load()
        await follower.flush_batch()
        await lead(stream, replica, Fault.LOST_RESPONSE)
        seen = list(stream.records)
        del stream.records[3:]
        await Follower(MemoryLog(stream), replica).load()
    assert stream.records == seen


async def test_a_record_that_never_reached_the_log_does_not_replace_an_existing_one(
    tmp_path: Path,
) -> None:
    stream = MemoryRecords(records_of(an_example()))
    async with copy_in(tmp_path / "a") as replica, copy_in(tmp_path / "b") as other:
        await lead(stream, replica, Fault.LOST_REQUEST)
        await lead(stream, other, Fault.LOST_REQUEST)
        written = list(stream.records)
        follower = Follower(MemoryLog(stream), replica)
        await follower.load()
        await follower.flush_batch()
        assert await replica.write_ahead_records() == []
    assert stream.records == written


async def test_a_lone_master_responds_when_the_log_and_its_replica_have_the_record(
    tmp_path: Path,
) -> None:
    stream = MemoryRecords(records_of(an_example()))
    is_in_log, is_copied = asyncio.Event(), asyncio.Event()

    class Log(MemoryLog):
        async def append(self, data: bytes, *, expected_position: int) -> int:
            position = await super().append(data, expected_position=expected_position)
            is_in_log.set()
            return position

    async with copy_in(tmp_path) as replica:

        async def write_ahead(first_sequence: int, data: bytes) -> None:
            await is_copied.wait()
            await replica.write_ahead(first_sequence, data)

        follower = Follower(MemoryLog(stream), replica)
        await follower.load()
        end = len(stream.records)
        writer = Writer(
            Log(stream),
            follower.pool,
            follower.tail,
            term=follower.tail.term + 1,
            wall_clock_us=lambda: BEGINNING_US,
            write_ahead=write_ahead,
            is_alone=lambda: True,
        )
        writing = asyncio.create_task(writer.run())
        answer = writer.enqueue(_proposal(0))
        await is_in_log.wait()
        await asyncio.sleep(0)
        assert not answer.done()
        assert writer.tail.position == end
        is_copied.set()
        await answer
        assert await replica.write_ahead_records() == stream.records[end:]
        writing.cancel()
        await asyncio.wait([writing])


async def test_a_master_that_is_not_alone_has_the_record_before_others_can_see_it(
    tmp_path: Path,
) -> None:
    stream = MemoryRecords(records_of(an_example()))
    async with copy_in(tmp_path) as replica:
        seen_first = []

        async def write_ahead(first_sequence: int, data: bytes) -> None:
            for _ in range(10):  # Whoever does not wait would append meanwhile.
                await asyncio.sleep(0)
            seen_first.append(data in stream.records)
            await replica.write_ahead(first_sequence, data)

        follower = Follower(MemoryLog(stream), replica)
        await follower.load()
        writer = Writer(
            MemoryLog(stream),
            follower.pool,
            follower.tail,
            term=follower.tail.term + 1,
            wall_clock_us=lambda: BEGINNING_US,
            write_ahead=write_ahead,
            is_alone=lambda: False,
        )
        writing = asyncio.create_task(writer.run())
        await writer.submit(_proposal(0))
        writing.cancel()
        await asyncio.wait([writing])
    assert seen_first == [False]
