"""An event log that is restored from a backup is marked, and delays new operations."""

import asyncio
from pathlib import Path

import pytest

from pool_master.core.log.events import Actor, Event, HostConfirmedAfterRestore, RecordedEvent
from pool_master.shell.log import restore
from pool_master.shell.log.follower import Follower
from pool_master.shell.log.restore import mark_restored_from_backup
from pool_master.shell.log.writer import Proposal, Writer
from shared.messaging.bus import StoredMessage
from shared.xenapi.enums import VmOperation
from shared.xenapi.errors import HostStillBooting
from tests.integration.log.followers import an_example, copy_in, records_of
from tests.support.facts import ALICE, BEGINNING_US, HOST, HOST_2, MASTER, operation_accepted
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords


async def test_nothing_begins_on_a_backups_log_before_every_host_has_reported(
    tmp_path: Path,
) -> None:
    log = MemoryLog(MemoryRecords(records_of(an_example())))
    async with copy_in(tmp_path) as copy:
        follower = Follower(log, copy)
        await follower.load()
        await follower.flush_batch()
        before = follower.tail.term
        assert await mark_restored_from_backup(log, copy, lambda: BEGINNING_US) == 2
        follower = Follower(log, copy)
        await follower.load()
    assert follower.tail.term > before + 1_000_000
    term = follower.tail.term + 1
    writer = Writer(
        log, follower.pool, follower.tail, term=term, wall_clock_us=lambda: BEGINNING_US
    )
    writing = asyncio.create_task(writer.run())

    async def write(actor: Actor, *events: Event) -> list[RecordedEvent]:
        return await writer.submit(Proposal(lambda _: list(events), actor, "c1", "test"))

    with pytest.raises(HostStillBooting):
        await write(ALICE, operation_accepted(VmOperation.PAUSE))
    await write(
        MASTER, HostConfirmedAfterRestore(host=HOST), HostConfirmedAfterRestore(host=HOST_2)
    )
    assert await write(ALICE, operation_accepted(VmOperation.PAUSE))
    writing.cancel()


async def test_the_mark_waits_for_a_server_that_lacks_the_restored_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restore, "LOAD_RETRY_DELAY_S", 0)
    log = MemoryLog(MemoryRecords(records_of(an_example())))
    async with copy_in(tmp_path) as copy:
        await (follower := Follower(log, copy)).load()
        await follower.flush_batch()
        read, lags = log.read, [True, True]

        async def read_from_any_server(*, after: int, limit: int) -> list[StoredMessage]:
            return [] if lags and lags.pop() else await read(after=after, limit=limit)

        monkeypatch.setattr(log, "read", read_from_any_server)
        assert await mark_restored_from_backup(log, copy, lambda: BEGINNING_US) == 2


async def test_a_second_restore_of_a_backup_outranks_the_pool_of_the_first(tmp_path: Path) -> None:
    owners = set[str]()

    async def restore_at(now_us: int) -> tuple[int, int]:
        log = MemoryLog(MemoryRecords(records_of(an_example())))
        (directory := tmp_path / str(now_us)).mkdir()
        async with copy_in(directory) as copy:
            await (follower := Follower(log, copy)).load()
            await follower.flush_batch()
            await mark_restored_from_backup(log, copy, lambda: now_us)
            await (follower := Follower(log, copy)).load()
        owners.add(follower.pool.record.backup_owner)
        return follower.tail.term, min(vm.last_incarnation for vm in follower.pool.vms.values())

    first, second = await restore_at(BEGINNING_US), await restore_at(BEGINNING_US + 60_000_000)
    # Neither elections nor starts can have been this frequent in the minute between the two.
    assert all(later > earlier + 10_000 for earlier, later in zip(first, second, strict=True))
    assert len(owners - {""}) == 2, "the two pools own different VM backups"
