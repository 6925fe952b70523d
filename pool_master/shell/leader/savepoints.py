"""Writes savepoints and archives old log records in a subprocess of the master.

Encoding 100,000 VMs takes seconds, which would block the master's event loop. The subprocess loads
the last savepoint from the log replica, and applies the records after it. While it runs, it needs
as much memory as the master's state.

`python -m pool_master.shell.leader.savepoints REPLICA RETAINED` writes one savepoint, and archives
all but the last RETAINED records. If RETAINED is 0, it archives nothing.

A version with a new savepoint schema must replay the whole log, which can take hours. The package
therefore runs `prepare_update` with the new version while the old master is still serving.
"""

import asyncio
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import structlog

from pool_master.core.state.savepoint import SAVEPOINT_SCHEMA
from pool_master.shell.leader.archiving import archive_old_records
from pool_master.shell.log.follower import Follower
from pool_master.shell.log.replica import LogReplica
from pool_master.shell.log.stream import LogUnavailable
from shared.messaging.bus import StoredMessage
from shared.process.own_python import PYTHON_COMMAND
from shared.process.programs import die_with_parent

SAVEPOINT_TIMEOUT_S: Final = 900.0
POLL_INTERVAL_S: Final = 0.5
# Lower priority than the master's.
NICE: Final = 10

log = structlog.get_logger(__name__)


class NoStream:
    """A stub for the log's stream, which the subprocess never accesses."""

    async def append(self, data: bytes, *, expected_position: int) -> int:
        """Raise LogUnavailable."""
        del data
        raise LogUnavailable(f"the savepoint process cannot append after {expected_position}")

    async def read(self, *, after: int, limit: int) -> list[StoredMessage]:
        """Raise LogUnavailable."""
        raise LogUnavailable(f"the savepoint process cannot read {limit} records after {after}")

    async def last(self) -> StoredMessage | None:
        """Raise LogUnavailable."""
        raise LogUnavailable("the savepoint process cannot read the stream")


async def save_savepoint(replica_path: Path, *, retained: int = 0) -> None:
    """Write a savepoint at the end of the log replica, and archive old records.

    The master may keep appending to the replica meanwhile. The last `retained` records are not
    archived; 0 disables archiving.
    """
    replica = await LogReplica.open(replica_path)
    try:
        follower = Follower(NoStream(), replica)
        await follower.load_replica(saves_progress=True, updates_index=True)
        await follower.save_savepoint()
        del follower
        if retained:
            await archive_old_records(replica, retained=retained)
    finally:
        await replica.close()


async def prepare_update(replica_path: Path) -> None:
    """Write a savepoint with this version's schema if the newest one has another schema.

    A master of another version may be running. An interrupted call loses about a minute of work.

    Raises:
        HistoryBroken, LogReplicaError: the log replica cannot be read or written.
    """
    if not await asyncio.to_thread(replica_path.exists):
        return
    replica = await LogReplica.open(replica_path)
    try:
        newest = await replica.latest_savepoint()
    finally:
        await replica.close()
    if newest is not None and newest.schema != SAVEPOINT_SCHEMA:
        log.info("savepoints.replaying_log", events=newest.sequence)
        del newest
        await save_savepoint(replica_path)


def savepoint_runner(replica_path: Path, *, retained: int = 0) -> Callable[[], Awaitable[None]]:
    """Return a function that runs `save_savepoint` in a subprocess, with a timeout.

    A failure or timeout of the subprocess is only logged.
    """
    argv = [*PYTHON_COMMAND, "-m", __name__, str(replica_path), str(retained)]

    async def save() -> None:
        # The event loop's subprocess API would fork, and copying a large master's page tables
        # blocks it for many milliseconds.
        process = await asyncio.to_thread(_spawn, argv)
        try:
            async with asyncio.timeout(SAVEPOINT_TIMEOUT_S):
                while process.poll() is None:  # noqa: ASYNC110 - Popen has no event to await
                    await asyncio.sleep(POLL_INTERVAL_S)
            if process.returncode:
                log.warning("savepoints.failed", code=process.returncode)
        except TimeoutError:
            log.warning("savepoints.too_slow", after_s=SAVEPOINT_TIMEOUT_S)
        finally:
            process.kill()
            process.wait()

    return save


def _spawn(argv: list[str]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(argv, stdin=subprocess.DEVNULL)  # noqa: S603 - runs this module


if __name__ == "__main__":
    die_with_parent()
    os.nice(NICE)
    asyncio.run(save_savepoint(Path(sys.argv[1]), retained=int(sys.argv[2])))
