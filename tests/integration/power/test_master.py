"""A master's files survive a power cut."""

import asyncio
import sqlite3
import tarfile
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from pool_master.shell.leader.archiving import archive_old_records
from pool_master.shell.log.backup_file import write_backup
from pool_master.shell.log.follower import Follower
from pool_master.shell.log.integrity.checkpoint_loop import append_line, signing_key
from pool_master.shell.log.integrity.checkpoints import CheckpointFile
from pool_master.shell.log.replica import LogReplica
from pool_master.shell.transfers.updates import _replace_files
from shared.tls.certificates import ensure_certificate
from tests.integration.log.followers import an_example, copy_in, follow_and_save, records_of
from tests.integration.power.cuts import (
    State,
    assert_durable,
    assert_files_durable,
    capture_metadata,
)
from tests.support.linux.power import PluggedDisk
from vmpool.cli.pool.backup import _install_replica, extract_log
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords

RECORDS = records_of(an_example())


async def follow(replica: LogReplica, records: list[bytes]) -> Follower:
    follower = Follower(MemoryLog(MemoryRecords(records)), replica)
    await follower.load()
    await follower.flush_batch()
    return follower


async def archive(replica: LogReplica) -> int:
    return await archive_old_records(replica, retained=1, file_records=len(RECORDS) // 2)


async def stored_records(directory: Path) -> list[bytes]:
    found: list[bytes] = []
    async with copy_in(directory) as replica:
        while records := await replica.records(after=len(found), limit=100):
            found += [record.data for record in records]
    return found


async def prepare_archived_log(directory: Path) -> None:
    async with copy_in(directory) as replica:
        await follow(replica, RECORDS)
        assert await archive(replica)


async def test_a_synced_replica_retains_its_records_and_savepoint(disk: PluggedDisk) -> None:
    directory = disk.mount_point / "master"
    async with copy_in(directory, is_synced=True) as replica:
        await (await follow(replica, RECORDS[:-1])).save_savepoint()
        await replica.write_ahead(len(RECORDS), RECORDS[-1])
        image = disk.capture()

    disk.restart(image)

    assert await stored_records(directory) == RECORDS[:-1]
    with closing(sqlite3.connect(directory / "log.sqlite")) as database:
        savepoints = database.execute("SELECT position FROM savepoints").fetchall()
    assert savepoints == [(len(RECORDS) - 1,)]
    async with copy_in(directory) as replica:
        assert await replica.write_ahead_records() == RECORDS[-1:]
        assert (await follow(replica, RECORDS)).pool.sequence == len(RECORDS)


async def test_an_unsynced_replica_catches_up_and_retains_its_archive(disk: PluggedDisk) -> None:
    """The stream drops archived records, even if the database has not flushed them."""
    directory = disk.mount_point / "master"
    await follow_and_save(directory, RECORDS, 2)
    async with copy_in(directory) as replica:
        await (await follow(replica, RECORDS)).save_savepoint()
        end = await archive(replica)
        images = (disk.capture(), capture_metadata(disk))

    for image in images:
        disk.restart(image)
        async with copy_in(directory) as replica:
            assert await replica.archive_end() == end > 0
            archived = await replica.archived_records(after=0, limit=end)
            assert [record.data for record in archived] == RECORDS[:end]
            assert (await follow(replica, RECORDS)).pool.sequence == len(RECORDS)
        assert await stored_records(directory) == RECORDS


@pytest.mark.nightly
def test_archiving_loses_no_record(disk: PluggedDisk) -> None:
    directory = disk.mount_point / "master"
    asyncio.run(follow_and_save(directory, RECORDS, len(RECORDS)))

    async def operate() -> None:
        async with copy_in(directory) as replica:
            await archive(replica)

    def read() -> State:
        assert asyncio.run(stored_records(directory)) == RECORDS
        return {path.name: path.read_bytes() for path in directory.glob("archive/*.zip")}

    assert_durable(disk, lambda: asyncio.run(operate()), read)


@pytest.mark.nightly
def test_a_pool_backup_replaces_the_earlier_one(disk: PluggedDisk, tmp_path: Path) -> None:
    asyncio.run(prepare_archived_log(tmp_path))
    file = disk.mount_point / "pool.backup"
    file.write_bytes(b"earlier")
    write = partial(write_backup, tmp_path / "log.sqlite", file, pool="pool", master="n1")

    assert_files_durable(disk, lambda: asyncio.run(write()), file.name)


@pytest.mark.nightly
def test_a_restored_replica_has_its_archive(disk: PluggedDisk, tmp_path: Path) -> None:
    asyncio.run(prepare_archived_log(tmp_path))
    asyncio.run(write_backup(tmp_path / "log.sqlite", tmp_path / "backup", pool="p", master="n1"))
    replica, staging = disk.mount_point / "log.sqlite", disk.mount_point / ".restore"
    staging.mkdir()

    def restore() -> None:
        with tarfile.open(tmp_path / "backup") as backup:
            _install_replica(extract_log(backup, staging), replica)

    def read() -> State:
        return {"records": replica.exists() and asyncio.run(stored_records(replica.parent))}

    assert_durable(disk, restore, read)


@pytest.mark.nightly
def test_generated_keys_survive(disk: PluggedDisk) -> None:
    assert_files_durable(disk, partial(signing_key, "", disk.mount_point))
    assert_files_durable(disk, partial(ensure_certificate, disk.mount_point / "tls", ["n1"]))


def test_checkpoints_survive(disk: PluggedDisk) -> None:
    own, external = disk.mount_point / "checkpoints", disk.mount_point / "external"
    file = CheckpointFile(own, lines_max=4)
    cuts = []
    for number in range(5):  # The last one thins the file.
        file.add(b"%d" % number)
        cuts.append((disk.capture(), own, own.read_bytes()))
    append_line(str(external), b"line")

    for image, path, content in [*cuts, (disk.capture(), external, b"line\n")]:
        disk.restart(image)
        assert path.read_bytes() == content


@pytest.mark.nightly
def test_uploaded_packages_survive(disk: PluggedDisk) -> None:
    staging = disk.mount_point / ".staging"
    staging.mkdir()
    (disk.mount_point / "old").write_bytes(b"old package")

    def upload() -> None:
        (staging / "new").write_bytes(b"new package")
        _replace_files(disk.mount_point, staging)

    def read() -> State:
        return {x.name: x.read_bytes() for x in disk.mount_point.iterdir() if x.is_file()}

    assert_durable(disk, upload, read)
