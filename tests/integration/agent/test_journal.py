"""The contract of both command journals: order, durability, batched flushes, restarts."""

import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import aiosqlite
import anyio
import anyio.lowlevel
import pytest

from host_agent.core.control.journal_state import (
    CommandEnded,
    CommandStarted,
    GuestReleased,
    IncarnationSeen,
    ReportQueued,
    ReportsDelivered,
    TermSeen,
    ValueStored,
)
from host_agent.shell.ports.journal import Journal, JournalDamagedError, SqliteJournal, open_journal
from shared.protocol.messages import CommandProgressed, CommandSucceeded, HostReport
from tests.support.http import eventually
from vmpool.simulator.memory.journal import MemoryJournal, MemoryJournalDisk, open_memory_journal

Opener = Callable[[], Awaitable[Journal]]


@asynccontextmanager
async def opened(opener: Opener) -> AsyncIterator[Journal]:
    journal = await opener()
    try:
        yield journal
    finally:
        await journal.close()


@pytest.fixture(params=["sqlite", "memory"])
def opener(request: pytest.FixtureRequest, tmp_path: Path) -> Opener:
    """Provide a function that reopens the same journal."""
    disk = MemoryJournalDisk("disk", commands_max=5)

    async def sqlite() -> SqliteJournal:
        return await open_journal(tmp_path / "journal", commands_max=5, changes_max=20)

    async def memory() -> MemoryJournal:
        return await open_memory_journal(disk)

    return sqlite if request.param == "sqlite" else memory


def report(journal: Journal) -> ReportQueued:
    state = journal.state
    return ReportQueued(
        report=HostReport(
            host="h",
            journal=state.journal,
            epoch=state.epoch,
            sequence=state.last_sequence + 1,
            time_us=0,
            body=CommandProgressed(command_id="c", task="t", progress=0.5),
        )
    )


def ended(command_id: str) -> CommandEnded:
    return CommandEnded(
        outcome=CommandSucceeded(command_id=command_id, task="t", vm_uuid="v", incarnation=1)
    )


async def test_a_restart_keeps_the_journals_name_and_is_counted(opener: Opener) -> None:
    async with opened(opener) as journal:
        name, epoch = journal.state.journal, journal.state.epoch
    async with opened(opener) as journal:
        assert (journal.state.journal, journal.state.epoch) == (name, epoch + 1)


async def test_writes_survive_a_restart(opener: Opener) -> None:
    async with opened(opener) as journal:
        await journal.write(
            TermSeen(term=7),
            CommandStarted(command_id="begun"),
            GuestReleased(command_id="begun"),
            ended("done"),
            IncarnationSeen(vm_uuid="v", incarnation=3),
            ValueStored(name="n", value="x"),
            (first := report(journal)),
        )
        second = report(journal)
        await journal.write(second, ReportsDelivered(sequence=first.report.sequence))
    async with opened(opener) as journal:
        state = journal.state
        assert state.highest_term == 7
        assert state.incarnations == {"v": 3}
        assert state.lease_values == {"n": "x"}
        begun, done = state.entry("begun"), state.entry("done")
        assert begun is not None
        assert begun.outcome is None
        assert begun.was_guest_released
        assert done is not None
        assert done.outcome is not None
        assert list(state.undelivered) == [second.report.sequence]
        assert journal.durable_sequence >= second.report.sequence


async def test_numbers_are_never_given_twice_even_where_all_reports_were_delivered(
    opener: Opener,
) -> None:
    async with opened(opener) as journal:
        made = report(journal)
        for _ in range(30):
            made = report(journal)
            await journal.write(made)
            await journal.write(ReportsDelivered(sequence=made.report.sequence))
    async with opened(opener) as journal:
        # Even numbers that a power cut took off the journal's end are not given out again.
        assert report(journal).report.sequence > made.report.sequence + 1_000_000


async def test_old_commands_are_forgotten_but_no_incarnation_and_no_term(opener: Opener) -> None:
    async with opened(opener) as journal:
        for number in range(50):
            await journal.write(
                TermSeen(term=1),
                CommandStarted(command_id=f"c{number}"),
                IncarnationSeen(vm_uuid=f"v{number}", incarnation=number + 1),
            )
            await journal.write(ended(f"c{number}"))
    async with opened(opener) as journal:
        assert [*journal.state.ended] == [f"c{number}" for number in range(45, 50)]
        assert not journal.state.begun
        assert len(journal.state.incarnations) == 50


async def test_a_report_counts_as_durable_only_after_its_flush(opener: Opener) -> None:
    async with opened(opener) as journal:
        before = journal.durable_sequence
        journal.write_behind(report(journal))
        assert journal.state.last_sequence == before + 1
        assert journal.durable_sequence == before
        await journal.write()
        assert journal.durable_sequence == before + 1


async def test_many_writers_are_all_durable(opener: Opener) -> None:
    async with opened(opener) as journal, anyio.create_task_group() as tasks:
        for number in range(100):
            tasks.start_soon(journal.write, IncarnationSeen(vm_uuid=f"v{number}", incarnation=1))
    async with opened(opener) as journal:
        assert len(journal.state.incarnations) == 100


async def test_writers_that_wait_share_one_flush(tmp_path: Path) -> None:
    async with opened(
        lambda: open_journal(tmp_path / "j", commands_max=5, changes_max=1_000)
    ) as journal:
        assert isinstance(journal, SqliteJournal)
        before = journal.flushes
        async with anyio.create_task_group() as tasks:
            for number in range(100):
                change = IncarnationSeen(vm_uuid=f"v{number}", incarnation=1)
                tasks.start_soon(journal.write, change)
        assert journal.flushes - before <= 3


async def test_a_cancelled_writer_loses_no_changes(tmp_path: Path) -> None:
    def opener() -> Awaitable[Journal]:
        return open_journal(tmp_path / "j", commands_max=5, changes_max=25)

    async with opened(opener) as journal:
        for number in range(20):
            await journal.write(IncarnationSeen(vm_uuid=f"old{number}", incarnation=1))
        async with anyio.create_task_group() as tasks:
            # This flush exceeds the limit, so it deletes everything and then rewrites it.
            many = (IncarnationSeen(vm_uuid=f"v{number}", incarnation=1) for number in range(20))
            tasks.start_soon(journal.write, *many)
            await anyio.lowlevel.checkpoint()
            await anyio.lowlevel.checkpoint()
            tasks.cancel_scope.cancel()
        await journal.write(TermSeen(term=1))
    async with opened(opener) as journal:
        assert len(journal.state.incarnations) == 40


async def test_the_file_stays_small(tmp_path: Path) -> None:
    path = tmp_path / "j"
    async with opened(lambda: open_journal(path, commands_max=5, changes_max=20)) as journal:
        for number in range(500):
            await journal.write(ended(f"c{number}"))
    async with (
        aiosqlite.connect(path) as connection,
        connection.execute("SELECT count(*) FROM changes") as rows,
    ):
        row = await rows.fetchone()
        assert row is not None
        assert row[0] <= 21


async def test_an_agent_that_dies_loses_only_what_was_not_flushed() -> None:
    disk = MemoryJournalDisk("disk")
    journal = await open_memory_journal(disk)
    await journal.write(TermSeen(term=3))
    journal.write_behind(TermSeen(term=9))
    again = await open_memory_journal(disk)
    assert again.state.highest_term == 3


async def test_a_damaged_journal_is_refused_not_guessed_at(tmp_path: Path) -> None:
    path = tmp_path / "j"
    path.write_bytes(b"this is not a journal" * 1_000)
    with pytest.raises(JournalDamagedError, match="cannot be read"):
        await open_journal(path, commands_max=5, changes_max=20)


@pytest.mark.parametrize(("version", "error"), [(99, "newer"), (1, "before vmpool 0.2.0")])
async def test_a_journal_of_another_version_is_refused_untouched(
    tmp_path: Path, version: int, error: str
) -> None:
    path = tmp_path / "j"
    async with aiosqlite.connect(path) as connection:
        await connection.execute(f"PRAGMA user_version = {version}")
    before = path.read_bytes()
    with pytest.raises(JournalDamagedError, match=error):
        await open_journal(path, commands_max=5, changes_max=20)
    assert path.read_bytes() == before


async def test_a_full_disk_leaves_no_hole_and_keeps_no_thread(tmp_path: Path) -> None:
    """A leftover thread would keep the agent's process from exiting, so it would not restart."""
    threads = set(threading.enumerate())
    journal = await open_journal(tmp_path / "journal", commands_max=5, changes_max=20)
    await journal._connection.execute("PRAGMA max_page_count = 20")
    large = ValueStored(name="large", value="x" * 1_000_000)
    for change in (large, ValueStored(name="small", value="later")):
        journal.write_behind(change)
        with pytest.raises(aiosqlite.OperationalError, match="full"):
            await journal.flush()
    await journal.close()
    with anyio.fail_after(60.0):
        while set(threading.enumerate()) - threads:  # noqa: ASYNC110 - a thread rings no bell as it ends
            await anyio.sleep(0.01)
    again = await open_journal(tmp_path / "journal", commands_max=5, changes_max=20)
    assert again.state.lease_values == {}
    await again.close()


@pytest.mark.parametrize("changes", [1, 150], ids=["one statement", "compaction"])
@pytest.mark.parametrize(
    ("fault", "repair"),
    [("max_page_count = 20", "max_page_count = 1000"), ("query_only = 1", "query_only = 0")],
    ids=["full", "read-only"],
)
async def test_a_write_waits_until_the_disk_accepts_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, changes: int, *, fault: str, repair: str
) -> None:
    monkeypatch.setattr("host_agent.shell.ports.journal.FULL_DISK_RETRY_DELAY_S", 0.0)
    opener = partial(open_journal, tmp_path / "journal", commands_max=5, changes_max=20)
    journal, values = await opener(), {str(x): "x" * (300_000 // changes) for x in range(changes)}
    await journal._connection.execute(f"PRAGMA {fault}")
    stored = (ValueStored(name=name, value=value) for name, value in values.items())
    async with AsyncExitStack() as stack:
        stack.push_async_callback(journal.close)
        tasks = await stack.enter_async_context(anyio.create_task_group())
        tasks.start_soon(partial(journal.write, *stored, report(journal)))
        await eventually(lambda: journal._is_disk_full)
        assert journal.durable_sequence < journal.state.last_sequence
        await journal._connection.execute(f"PRAGMA {repair}")
    assert journal.durable_sequence == journal.state.last_sequence
    async with opened(opener) as again:
        assert again.state.lease_values == values


async def test_a_sync_includes_changes_that_are_not_flushed(opener: Opener) -> None:
    async with opened(opener) as journal:
        journal.write_behind(report(journal))
        await journal.sync()
        assert journal.durable_sequence == journal.state.last_sequence


async def test_a_sync_reaches_the_file_that_has_the_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[bytes] = []
    async with opened(
        lambda: open_journal(tmp_path / "j", commands_max=5, changes_max=20)
    ) as journal:
        monkeypatch.setattr(
            os, "fsync", lambda descriptor: synced.append(os.read(descriptor, 1 << 20))
        )
        journal.write_behind(ValueStored(name="promises", value="to a peer"))
        await journal.sync()
    assert b"to a peer" in b"".join(synced)
