"""Signed checkpoints detect a replaced history, even if its hash chain is valid."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec
import pytest

from pool_master.shell.log.integrity.checkpoint_loop import (
    CheckpointDestinations,
    CheckpointLoop,
    collect_checkpoints,
    signing_key,
)
from pool_master.shell.log.integrity.checkpoints import (
    CHECKPOINTS,
    CheckpointFile,
    parse_checkpoints,
)
from pool_master.shell.log.verify import Runbook, VerifyReport, verify
from shared.messaging.nkeys import Nkey
from shared.process.periodic_jobs import PeriodicJobs
from tests.integration.log.checkpoints import KEY, RECORDS, archive, checkpoint
from tests.integration.log.histories import EVENTS_EACH, TOPICS, copy_all, history, open_replica
from tests.support.nats import connected, running_nats
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords


async def verified(records: list[bytes]) -> VerifyReport:
    signed_before = [checkpoint(record) for record in (5, 10, 15)]
    return await verify(MemoryLog(MemoryRecords(records)), None, checkpoints=signed_before)


async def test_an_unchanged_history_matches_its_checkpoints() -> None:
    report = await verified(RECORDS)

    assert report.is_intact, report.summary
    assert (report.confirmed, report.last_confirmed) == (3, checkpoint(15))


async def test_a_history_that_was_replaced_as_a_whole_is_found() -> None:
    report = await verified(history(marker="other"))

    (finding,) = report.findings
    assert (finding.position, finding.sequence) == (5, 5 * EVENTS_EACH)
    assert "history was replaced" in finding.error
    assert f"master1 on 2026-12-01 12:00:00 UTC (key {KEY.public})" in finding.error
    assert report.runbook is Runbook.HISTORY_REPLACED


async def test_records_that_were_removed_from_the_end_are_found() -> None:
    report = await verified(RECORDS[:12])

    (finding,) = report.findings
    assert finding.position == 15
    assert "the log ends at record 12" in finding.error
    assert "up to record 10, the history matches the checkpoint signed" in finding.error


def test_a_checkpoint_that_its_key_has_not_signed_is_invalid() -> None:
    true = checkpoint(5)
    lines = [
        true,
        msgspec.structs.replace(true, hash="00"),
        msgspec.structs.replace(true, key=Nkey.generate().public),
        msgspec.structs.replace(true, key="nobody"),
        msgspec.structs.replace(true, signature="ü"),
    ]
    encoded = [*(msgspec.json.encode(line) for line in lines), b"{", b"", b"\xff"]

    read = parse_checkpoints(encoded, TOPICS.pool)

    assert (read.checkpoints, read.ignored) == ((true,), 6)
    assert parse_checkpoints(encoded[:1], "another pool").checkpoints == ()


def test_a_file_of_checkpoints_keeps_the_newest_and_a_part_of_the_old(tmp_path: Path) -> None:
    for number in range(25):  # one after another, as after restarts of the master
        CheckpointFile(tmp_path / "c", lines_max=8).add(b"%d" % number)

    kept = [int(line) for line in CheckpointFile(tmp_path / "c").lines()]
    assert len(kept) <= 8
    assert kept == sorted(kept)
    assert kept[-1] == 24
    assert kept[0] < 25 - 8


@pytest.mark.nats
async def test_other_masters_and_external_locations_get_a_masters_checkpoints(
    tmp_path: Path,
) -> None:
    outside = tmp_path / "outside"
    async with AsyncExitStack() as stack:
        url, posted = stack.enter_context(archive())
        server = await stack.enter_async_context(running_nats(tmp_path / "nats"))
        masters = []
        for name in ("master1", "master2"):
            folder = tmp_path / name
            replica = await stack.enter_async_context(open_replica(folder))
            await copy_all(replica, RECORDS)
            bus = await stack.enter_async_context(connected(server))
            places = CheckpointDestinations(directory=folder, file=str(outside), url=url)
            key = signing_key("", folder)
            assert signing_key("", folder).public == key.public
            masters.append(
                CheckpointLoop(name, key, replica, bus=bus, topics=TOPICS, destinations=places)
            )
            await stack.enter_async_context(
                masters[-1].run_in_background(PeriodicJobs(), period_s=3_600)
            )
        bus = await stack.enter_async_context(connected(server))
        while not masters[1].stored_checkpoints().checkpoints:
            masters[0]._last_record = 0  # as if there were news, until the other one listens
            await masters[0].create_checkpoint()
        (first, *_) = masters[1].stored_checkpoints().checkpoints
        (tmp_path / "master1" / CHECKPOINTS).unlink()
        async with asyncio.timeout(60.0):
            found = await collect_checkpoints(bus, TOPICS, wait_s=0.2)
            while first not in found.checkpoints:
                found = await collect_checkpoints(bus, TOPICS, wait_s=0.2)

    assert (first.master, first.record) == ("master1", len(RECORDS))
    assert outside.read_bytes().splitlines() == posted
    assert first in parse_checkpoints(posted, TOPICS.pool).checkpoints
