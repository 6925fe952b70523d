"""Writes the file from which `vmpool pool restore` begins a pool anew."""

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


async def write_backup(
    copy: Path, target: Path, *, pool: str, master: str, files: Iterable[Path] = ()
) -> Manifest:
    """Write a backup for its owner alone, while that master goes on with its `copy` of the log; return what it holds.

    Raises:
        OSError, LogReplicaError: it cannot be written, or the log not be read.
    """
    with TemporaryDirectory(dir=target.parent, prefix=".backup-") as work:
        log = Path(work) / LOG
        records, events = await _copy_log(copy, log)
        made = datetime.now(UTC).isoformat(timespec="seconds")
        # Listed after the log was copied, so none is missing: a record leaves the log only when it is in the archive.
        old = sorted(copy.with_name(ARCHIVE).glob("*.zip"))
        # A backup with a damaged archive cannot be restored, and must not replace an earlier one.
        await asyncio.to_thread(Archive(copy.with_name(ARCHIVE)).check)
        manifest = Manifest(FORMAT, pool, master, made, records, events)
        await asyncio.to_thread(_write, Path(work) / "backup", manifest, [log, *old], files)
        (Path(work) / "backup").replace(target)
    return manifest


async def _copy_log(copy: Path, target: Path) -> tuple[int, int]:
    async with AsyncExitStack() as stack:
        replica = await LogReplica.open(copy)
        stack.push_async_callback(replica.close)
        await replica.copy_to(target)
        copied = await LogReplica.open(target)
        stack.push_async_callback(copied.close)
        last = await copied.tail()
    return (last.position, last.last_sequence) if last else (0, 0)


def _write(target: Path, manifest: Manifest, log: list[Path], files: Iterable[Path]) -> None:
    descriptor = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "wb") as output:
        with tarfile.open(fileobj=output, mode="w:gz", compresslevel=1) as archive:
            text = json.dumps(asdict(manifest), indent=1).encode()
            entry = tarfile.TarInfo(MANIFEST)
            entry.size, entry.mode = len(text), 0o600
            archive.addfile(entry, BytesIO(text))
            for path in files:
                archive.add(path, f"{FILES}{path}", recursive=False)
            copy, *old = log
            archive.add(copy, LOG)
            for path in old:
                archive.add(path, f"{ARCHIVE}/{path.name}")
        output.flush()
        os.fsync(output.fileno())
