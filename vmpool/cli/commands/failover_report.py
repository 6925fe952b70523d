"""Builds the report of a past failover from a log replica, for `vmpool ha report`."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from pool_master.shell.audit.failover_report import Report, build_report, iso_time
from pool_master.shell.audit.failovers import past_failovers, replay_failover
from pool_master.shell.log.replica import LogReplica, LogReplicaError
from shared.protocol.codec import DecodeError
from vmpool.client.errors import NotFound, OperationError


@asynccontextmanager
async def _open_replica(path: Path) -> AsyncIterator[LogReplica]:
    """Open an existing log replica, and convert the errors of reading it to OperationError."""
    try:
        await asyncio.to_thread(path.stat)  # SQLite does not say why it cannot open a file.
        replica = await LogReplica.open_read_only(path)
        try:
            yield replica
        finally:
            await replica.close()
    except (LogReplicaError, DecodeError) as error:
        raise OperationError(
            f"cannot read the log replica {path}: {error}. Check it with `vmpool log verify`, or "
            "run this command on another master"
        ) from error
    except OSError as error:
        raise OperationError(
            f"cannot open the log replica {path}: {error.strerror}. Run this command as root on a "
            "machine with a master"
        ) from error


async def list_failovers(path: Path, until: dict[str, int], limit: int) -> list[Report]:
    """Return the ID, time and number of stopped VMs of the latest failovers, newest first."""
    listed: list[Report] = []
    async with _open_replica(path) as replica:
        async for failover in past_failovers(replica, **until):
            first = failover.first
            time_text = iso_time(first.time_us)
            listed.append({"id": first.sequence, "time": time_text, "vms": failover.stopped_vms})
            if len(listed) == limit:
                break
    return listed


async def load_report(path: Path, wanted: int, until: dict[str, int]) -> Report:
    """Return the report of the failover with this ID, or of the last one if it is 0."""
    async with _open_replica(path) as replica:
        found = past_failovers(replica, **({"until_sequence": wanted} if wanted else until))
        failover = await anext(found, None)
        if failover is not None and wanted in {0, failover.first.sequence}:
            return build_report(failover, *await replay_failover(replica, failover))
    if wanted:
        raise NotFound(f"no failover has the ID {wanted}: see `vmpool ha report --list`")
    period = " before that time" if any(until.values()) else ""
    raise NotFound(f"the event log has no failover{period}: no host has failed with running VMs")
