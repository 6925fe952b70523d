"""A master starts from its log replica, and uses a savepoint only if it is intact."""

import asyncio
from pathlib import Path
from typing import cast

import pytest
from structlog.testing import capture_logs

from pool_master.core.apply.record import apply_record
from pool_master.core.log.hash_chain import (
    FIRST_FORMAT,
    unseal,
)
from pool_master.core.state.pool import Pool
from pool_master.core.state.savepoint import SAVEPOINT_SCHEMA, encode_pool, open_savepoint
from pool_master.shell.archive.records import replica_record
from pool_master.shell.audit.past_state import PoolHistory
from pool_master.shell.leader.savepoints import prepare_update, savepoint_runner
from pool_master.shell.log import follower as follower_module
from pool_master.shell.log.follower import (
    Follower,
    HistoryBroken,
    assert_readable_format,
    decode_events,
)
from pool_master.shell.log.replica import LogReplica
from pool_master.shell.log.replica_verify import OTHER_VERSION, verify_derived_data
from pool_master.shell.log.restore import plan_restore, restore
from pool_master.shell.log.verify import Runbook, verify
from tests.integration.log.followers import (
    FLIP,
    an_example,
    change,
    copy_in,
    follow_and_save,
    records_of,
)
from tests.support.facts import VM
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords
from vmpool.simulator.memory.replica import MemoryLogReplica, MemoryReplicaDisk


async def load(folder: Path, records: list[bytes]) -> tuple[Follower, list[int]]:
    """Load; give the follower, and the positions of the savepoints that it did not believe."""
    async with copy_in(folder) as replica:
        follower = Follower(MemoryLog(MemoryRecords(records)), replica)
        with capture_logs() as told:
            await follower.load()
    return follower, [x["position"] for x in told if x["event"] == "follower.savepoint_ignored"]


@pytest.mark.parametrize(
    ("damage", "ignored"),
    [
        (f"{FLIP} WHERE position = (SELECT max(position) FROM savepoints)", 1),
        (FLIP, 2),
        (
            "UPDATE savepoints SET data = (SELECT data FROM savepoints ORDER BY position LIMIT 1)",
            1,
        ),
    ],
)
async def test_an_altered_savepoint_never_becomes_the_pools_state(
    tmp_path: Path, damage: str, ignored: int
) -> None:
    example = an_example()
    records = records_of(example)
    ends = (len(records) - 1, len(records))
    await follow_and_save(tmp_path, records, *ends)
    change(tmp_path, damage)

    follower, warned = await load(tmp_path, records)

    assert encode_pool(follower.pool) == encode_pool(example.pool)
    assert warned == sorted(ends, reverse=True)[:ignored]


async def test_past_states_are_correct_in_any_order_of_requests(
    tmp_path: Path,
) -> None:
    records = records_of(an_example())
    middle = len(records) // 2
    await follow_and_save(tmp_path, records, middle, len(records))
    async with copy_in(tmp_path) as replica:
        past = PoolHistory(replica)
        for position in (middle - 1, len(records), 1, middle, middle + 1, 2):
            then = Pool()
            for data in records[:position]:
                apply_record(then, decode_events(data))
            assert await past.query_at(position, encode_pool) == encode_pool(then)


async def test_a_past_state_starts_from_the_newest_savepoint_of_this_version(
    tmp_path: Path,
) -> None:
    example = an_example()
    records = records_of(example)
    await follow_and_save(tmp_path, records, len(records) - 1, len(records))
    change(
        tmp_path,
        "UPDATE savepoints SET schema = 3 WHERE position = (SELECT max(position) FROM savepoints)",
    )
    # A replay from the beginning would fail.
    change(tmp_path, "UPDATE records SET data = zeroblob(length(data)) WHERE position = 1")
    async with copy_in(tmp_path) as replica:
        past = await PoolHistory(replica).query_at(len(records), encode_pool)
    assert past == encode_pool(example.pool)


async def test_savepoints_of_an_older_version_are_skipped(tmp_path: Path) -> None:
    example = an_example()
    records = records_of(example)
    await follow_and_save(tmp_path, records, len(records))
    change(tmp_path, "UPDATE savepoints SET schema = 3, data = substr(data, 33)")

    follower, warned = await load(tmp_path, records)

    assert encode_pool(follower.pool) == encode_pool(example.pool)
    assert warned == []


async def test_a_master_reports_that_the_damage_is_in_its_replica(tmp_path: Path) -> None:
    records = records_of(an_example())
    await follow_and_save(tmp_path, records, len(records))
    change(tmp_path, "DELETE FROM savepoints")
    change(tmp_path, "UPDATE records SET data = zeroblob(length(data)) WHERE position = 2")

    with pytest.raises(HistoryBroken, match=r"replica is damaged: .*position 2.*copy-damaged\.md"):
        await load(tmp_path, records)


async def test_a_log_from_before_the_first_release_is_refused_and_stays_as_it_is(
    tmp_path: Path,
) -> None:
    records = records_of(an_example(), FIRST_FORMAT - 1)
    with pytest.raises(HistoryBroken, match=r"event log .* before vmpool 0\.2\.0"):
        await assert_readable_format(MemoryLog(MemoryRecords(records)))
    for start in ("with a new copy", "with its own copy"):
        with pytest.raises(HistoryBroken, match=r"^other format .*runbook/upgrade\.md$"):
            await load(tmp_path, records)
        async with copy_in(tmp_path) as replica:
            if start == "with a new copy":
                rows = [replica_record(n, unseal(data), data) for n, data in enumerate(records, 1)]
                await replica.append(rows, [])
            assert len(await replica.records(after=0, limit=100)) == len(records)
            (finding, *_) = (await verify(MemoryLog(MemoryRecords(records)), replica)).findings
            assert finding.runbook == Runbook.OTHER_FORMAT


async def test_foreign_records_are_copied_and_skipped_at_every_start(tmp_path: Path) -> None:
    example = an_example()
    records = records_of(example)
    records = [b"foreign", *records[:2], b"foreign", *records[2:], b"foreign"]
    await follow_and_save(tmp_path, records, 1, len(records) - 1, len(records))

    follower, warned = await load(tmp_path, records)

    assert encode_pool(follower.pool) == encode_pool(example.pool)
    assert warned == []
    assert follower.foreign.command_id == f"LOG_FOREIGN_RECORD/{len(records)}"
    async with copy_in(tmp_path) as replica:
        copied = await replica.records(after=0, limit=len(records))
        report = await verify(MemoryLog(MemoryRecords(records)), replica)
        assert await verify_derived_data(replica) == []
    assert [record.data for record in copied] == records
    assert report.is_intact
    assert report.foreign == 3


async def test_a_stream_is_restored_with_its_foreign_records(tmp_path: Path) -> None:
    """So that all that comes behind them has its place again."""
    records = [*records_of(an_example()), b"foreign"]
    await follow_and_save(tmp_path, records, len(records))
    stream = MemoryRecords(records[:2])
    async with copy_in(tmp_path) as replica:
        plan = await plan_restore(MemoryLog(stream), [replica])
        await restore(MemoryLog(stream), replica, plan)
    assert stream.records == records


async def test_another_process_saves_a_savepoint_that_the_master_starts_from(
    tmp_path: Path,
) -> None:
    records = records_of(an_example())
    async with copy_in(tmp_path) as replica:
        follower = Follower(MemoryLog(MemoryRecords(records)), replica)
        await follower.load()
        await follower.flush_batch()
        await savepoint_runner(tmp_path / "log.sqlite")()
        saved = await replica.latest_savepoint()
        assert saved is not None
        assert saved.position == follower.tail.position
        pool = open_savepoint(saved.data, follower.tail.hash)
        assert encode_pool(pool) == encode_pool(follower.pool)


async def test_an_update_replays_the_log_before_the_master_restarts_and_can_be_resumed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    example, applied = an_example(), list[int]()
    records, apply = records_of(example), Follower._verify_and_apply
    await follow_and_save(tmp_path, records, len(records) - 2, len(records) - 1)
    change(tmp_path, f"UPDATE savepoints SET schema = {SAVEPOINT_SCHEMA - 1}")
    failures = [OSError("power failure")]

    def apply_or_fail(follower: Follower, position: int, data: bytes) -> object:
        if position == 3 and failures:
            raise failures.pop()
        applied.append(position)
        return apply(follower, position, data)

    async with copy_in(tmp_path) as replica:  # The old master follows the log to its end.
        old = Follower(MemoryLog(MemoryRecords(records)), replica)
        await old.load()
        await old.flush_all()
    monkeypatch.setattr(Follower, "_verify_and_apply", apply_or_fail)
    monkeypatch.setattr(follower_module, "READ_BATCH_RECORDS", 1)
    monkeypatch.setattr(follower_module, "PROGRESS_INTERVAL_EVENTS", 2)
    with pytest.raises(OSError, match="power failure"):
        await prepare_update(tmp_path / "log.sqlite")
    await prepare_update(tmp_path / "log.sqlite")
    await prepare_update(tmp_path / "log.sqlite")
    follower, _ = await load(tmp_path, records)

    assert applied == list(range(1, len(records) + 1)), "each record is replayed once"
    assert encode_pool(follower.pool) == encode_pool(example.pool)


@pytest.mark.parametrize("is_prepared", [False, True])
async def test_an_update_corrects_the_index_that_the_previous_version_has_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_prepared: bool
) -> None:
    records = records_of(an_example())
    monkeypatch.setattr(follower_module, "READ_BATCH_RECORDS", 1)
    monkeypatch.setattr(follower_module, "PROGRESS_INTERVAL_EVENTS", 2)

    async def follow_as_previous_version(end: int) -> None:
        with monkeypatch.context() as previous:
            previous.setattr(follower_module, "SAVEPOINT_SCHEMA", SAVEPOINT_SCHEMA - 1)
            previous.setattr(follower_module, "refs_of", lambda _: ["OpaqueRef:former-alert"])
            await follow_and_save(tmp_path, records, end)

    await follow_as_previous_version(len(records) - 2)
    change(tmp_path, f"DELETE FROM event_objects WHERE object_ref = '{VM}' OR sequence = 1")
    if is_prepared:
        await prepare_update(tmp_path / "log.sqlite")
    await follow_as_previous_version(len(records))
    async with copy_in(tmp_path) as replica:
        assert [x.error for x in await verify_derived_data(replica)] == [OTHER_VERSION]
    await load(tmp_path, records)

    async with copy_in(tmp_path) as replica:
        assert await verify_derived_data(replica) == []


async def test_a_start_without_an_update_leaves_a_changed_index_as_evidence(tmp_path: Path) -> None:
    records = records_of(an_example())
    await follow_and_save(tmp_path, records, len(records))
    change(tmp_path, "DELETE FROM savepoints")
    change(tmp_path, f"DELETE FROM event_objects WHERE object_ref = '{VM}'")
    await load(tmp_path, records)

    async with copy_in(tmp_path) as replica:
        assert [finding.where for finding in await verify_derived_data(replica)] == ["index"]


async def test_a_master_without_a_log_replica_needs_no_preparation(tmp_path: Path) -> None:
    await prepare_update(tmp_path / "log.sqlite")
    assert not await asyncio.to_thread((tmp_path / "log.sqlite").exists)


async def test_records_that_a_full_disk_refused_are_copied_later_although_the_caller_was_cancelled() -> (
    None
):
    records, disk = records_of(an_example()), MemoryReplicaDisk(flush_s=0.01)
    replica = cast("LogReplica", MemoryLogReplica(disk))
    follower = Follower(MemoryLog(MemoryRecords(records)), replica)
    await follower.load()
    disk.full_faults = 1
    copying = asyncio.create_task(follower.flush_batch())
    await asyncio.sleep(0)
    copying.cancel()
    with pytest.raises(asyncio.CancelledError):
        await copying

    disk.full_faults = 0
    await follower.flush_batch()
    assert len(disk.records) == len(records)
