"""A pool backup restores the event log, including its archived records."""

import json
import tarfile
from dataclasses import replace
from pathlib import Path

import pytest

from pool_master.shell.archive.segments import Archive, ArchiveDamaged
from pool_master.shell.log.backup_file import write_backup
from pool_master.shell.log.backup_format import FIRST_FORMAT, FORMAT, MANIFEST
from pool_master.shell.log.replica import LogReplica
from vmpool.cli.pool.backup import _check_manifest, _open_backup, extract_log
from vmpool.client.errors import OperationError


async def test_the_log_and_its_archive_are_extracted_from_a_backup(tmp_path: Path) -> None:
    copy, folder, old = tmp_path / "log.sqlite", tmp_path / "new", tmp_path / "archive" / "1.zip"
    replica = await LogReplica.open(copy)
    old.parent.mkdir(exist_ok=True)
    old.write_bytes(b"old records")
    folder.mkdir()
    manifest = await write_backup(copy, tmp_path / "backup", pool="pool", master="n1")
    await replica.close()

    with tarfile.open(tmp_path / "backup") as archive:
        log = extract_log(archive, folder)

    assert (manifest.format, log.stat().st_size > 0) == (FORMAT, True)
    assert [x.read_bytes() for x in (folder / "archive").iterdir()] == [b"old records"]
    await _check_manifest(log, manifest)
    with pytest.raises(OperationError, match="the backup was changed"):
        await _check_manifest(log, replace(manifest, events=7))


async def test_a_damaged_archive_is_named_and_replaces_no_earlier_backup(tmp_path: Path) -> None:
    copy, target = tmp_path / "log.sqlite", tmp_path / "backup"
    await (await LogReplica.open(copy)).close()
    segment = Archive(tmp_path / "archive").write(1, [b"record"])
    await write_backup(copy, target, pool="pool", master="n1")
    earlier = target.read_bytes()
    segment.path.write_bytes(b"")
    with pytest.raises(ArchiveDamaged, match=segment.path.name):
        await write_backup(copy, target, pool="pool", master="n1")
    assert target.read_bytes() == earlier


def test_a_pool_backup_of_an_earlier_build_is_refused(tmp_path: Path) -> None:
    (tmp_path / MANIFEST).write_text(json.dumps({"format": FIRST_FORMAT - 1}))
    with tarfile.open(tmp_path / "backup", "w:gz") as archive:
        archive.add(tmp_path / MANIFEST, MANIFEST)
    with (
        pytest.raises(OperationError, match=r"before vmpool 0\.2\.0"),
        _open_backup(tmp_path / "backup"),
    ):
        pass
