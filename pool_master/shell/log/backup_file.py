"""Writes a pool backup, from which `vmpool pool restore` recreates the pool."""

import asyncio
import json
import os
import tarfile
from collections.abc import Iterable
from contextlib import AsyncExitStack
from dataclasses import asdict
from datetime import UTC, datetime
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO

from pool_master.shell.archive.segments import Archive
from pool_master.shell.log.backup_format import (
    ARCHIVE,
    FILES,
    FORMAT,
    LOG,
    MANIFEST,
    Manifest,
)
from pool_master.shell.log.replica import LogReplica
from shared.process.files import rename_durably


async def write_backup(
    replica_path: Path, target: Path, *, pool: str, master: str, files: Iterable[Path] = ()
) -> Manifest:
    """Write a pool backup to `target` atomically, with mode 0600, and return its manifest.

    The master may continue to write to its log replica during the backup.

    Args:
        replica_path: the path of the master's log replica.
        target: the backup file to create or replace.
        pool: the pool's name, for the manifest.
        master: the master's name, for the manifest.
        files: additional files to include, such as configuration and keys.

    Raises:
        OSError, LogReplicaError: the backup cannot be written, or the replica or its archive cannot
            be read.
    """
    with TemporaryDirectory(dir=target.parent, prefix=".backup-") as work_dir:
        draft = Path(work_dir) / "backup"
        with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as output:
            manifest = await write_archive(
                replica_path, output, Path(work_dir), pool=pool, master=master, files=files
            )
        await asyncio.to_thread(rename_durably, draft, target)
    return manifest


async def write_archive(
    replica_path: Path,
    output: IO[bytes],
    work_dir: Path,
    *,
    pool: str,
    master: str,
    files: Iterable[Path],
) -> Manifest:
    """Like `write_backup`, but write to an open file. `work_dir` receives a copy of the replica."""
    log = work_dir / LOG
    records, events = await _copy_replica(replica_path, log)
    created = datetime.now(UTC).isoformat(timespec="seconds")
    # List the segments after copying the replica, so that no record is missed: a record leaves the
    # replica only once it is archived.
    segments = sorted(replica_path.with_name(ARCHIVE).glob("*.zip"))
    # A backup with a damaged archive cannot be restored, and must not replace an earlier one.
    await asyncio.to_thread(Archive(replica_path.with_name(ARCHIVE)).check)
    manifest = Manifest(FORMAT, pool, master, created, records, events)
    await asyncio.to_thread(_write_tar, output, manifest, [log, *segments], files)
    return manifest


async def _copy_replica(replica_path: Path, target: Path) -> tuple[int, int]:
    """Copy the log replica to `target`; return its last position and event sequence number.

    Both are 0 for an empty replica.
    """
    async with AsyncExitStack() as stack:
        replica = await LogReplica.open(replica_path)
        stack.push_async_callback(replica.close)
        await replica.copy_to(target)
        copied = await LogReplica.open(target)
        stack.push_async_callback(copied.close)
        last = await copied.tail()
    return (last.position, last.last_sequence) if last else (0, 0)


def _write_tar(
    output: IO[bytes], manifest: Manifest, log: list[Path], files: Iterable[Path]
) -> None:
    """Write the backup. `log` is the replica's database followed by the archive segments."""
    with tarfile.open(fileobj=output, mode="w:gz", compresslevel=1) as archive:
        text = json.dumps(asdict(manifest), indent=1).encode()
        entry = tarfile.TarInfo(MANIFEST)
        entry.size, entry.mode = len(text), 0o600
        archive.addfile(entry, BytesIO(text))
        for path in files:
            archive.add(path, f"{FILES}{path}", recursive=False)
        database, *segments = log
        archive.add(database, LOG)
        for path in segments:
            archive.add(path, f"{ARCHIVE}/{path.name}")
