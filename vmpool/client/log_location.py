"""Locates a pool's event log and a master's log replica, and restores the log from replicas.

The location comes from a master's configuration file, which is either given explicitly or found
through a data directory.
"""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from vmpool.client.errors import OperationError, Unreachable
from vmpool.client.settings import CONFIG_FILE, data_directory, stored_config

if TYPE_CHECKING:
    from pool_master.shell.log.replica import LogReplica
    from pool_master.shell.log.restore import RestorePlan
    from pool_master.shell.log.stream import EventLog
    from shared.messaging.nats_bus import Credentials, NatsBus

STREAM_SETUP_TIMEOUT_S = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class LogLocation:
    """The NATS servers that store a pool's event log, and the log replica of one master.

    Attributes:
        name: The name of that master.
        config_file: The configuration file of that master.
        replica_path: The master's SQLite log replica.
        replicas: The replication factor of the JetStream streams.
        checkpoint_file: The master's file of signed checkpoints outside the machine, if it has one.
    """

    pool: str
    name: str
    config_file: Path
    nats_urls: tuple[str, ...]
    credentials: Credentials
    replica_path: Path
    replicas: int = 1
    checkpoint_file: Path | None = None


def locate_log(data: str, config: Path | None) -> LogLocation:
    """Return the log's location from the master's `config`, or else from the data directory.

    Args:
        data: The value of --data, or "" for the default data directory.

    Raises:
        OperationError: No master configuration was found, or it is invalid.
    """
    return (
        _location_from_config(config)
        if config is not None
        else _location_from_data_directory(data_directory(data))
    )


def _location_from_data_directory(directory: Path) -> LogLocation:
    # On a pool's machine, master.toml is in the same directory as vmpool.json.
    config = directory / stored_config(directory).get("master_config", "master.toml")
    if not config.exists():
        raise OperationError(
            f"cannot locate the event log from {directory / CONFIG_FILE}: specify the data directory "
            "with --data, or a master's configuration with --config"
        )
    return _location_from_config(config)


def _location_from_config(config: Path) -> LogLocation:
    from pool_master.config import load_config
    from shared.messaging.login import nats_credentials
    from shared.process.config import ConfigError

    try:
        master_config = load_config(config)
    except ConfigError as error:
        raise OperationError(str(error)) from error
    return LogLocation(
        pool=master_config.pool,
        name=master_config.name,
        config_file=config,
        nats_urls=master_config.nats_urls,
        credentials=nats_credentials(master_config),
        replica_path=Path(master_config.data_dir) / "log.sqlite",
        replicas=master_config.nats_replicas,
        checkpoint_file=Path(master_config.checkpoint_file)
        if master_config.checkpoint_file
        else None,
    )


@asynccontextmanager
async def log_connection(location: LogLocation, name: str) -> AsyncIterator[NatsBus]:
    """Yield a connection to the log's NATS servers, with `name` as the client name.

    Raises:
        Unreachable: NATS or the event log is unavailable, on connecting or within the block.
    """
    from pool_master.shell.log.stream import LogUnavailable
    from shared.messaging.bus import BusUnavailable
    from shared.messaging.nats_bus import connect

    try:
        bus = await connect(location.nats_urls, name=name, credentials=location.credentials)
        try:
            yield bus
        finally:
            await bus.close()
    except (BusUnavailable, LogUnavailable) as error:
        raise Unreachable(
            f"the event log does not respond at {', '.join(location.nats_urls)}: {error}"
        ) from error


@asynccontextmanager
async def restore_log(
    location: LogLocation, paths: list[Path], remedy: str, confirm: Any = lambda _plan: True
) -> AsyncIterator[tuple[RestorePlan, int, EventLog, LogReplica]]:
    """Append the records that the event log lacks from the log replicas at `paths`.

    Once the restore has begun, no master can start until the block has ended. If the block fails, a
    log that was empty before is emptied again.

    Args:
        remedy: The advice in the error message if a master is the leader.
        confirm: Is called with the restore plan. If it returns false, nothing is appended.

    Yields:
        The plan, the number of restored records, the event log, and the source replica.

    Raises:
        OperationError: A master is the leader, or the log cannot be restored from these replicas.
        Unreachable: NATS or the event log is unavailable.
    """
    from pool_master.shell.log.follower import HistoryBroken
    from pool_master.shell.log.replica import LogReplica, LogReplicaError
    from pool_master.shell.log.restore import (
        RestoreRefused,
        active_leader,
        plan_restore,
        restore,
        skip_archived_records,
    )
    from pool_master.shell.log.restore_guard import RestoreGuard
    from pool_master.shell.log.stream import JetStreamLog
    from pool_master.shell.log.write_ahead import replay_write_ahead
    from pool_master.shell.log.writer import Deposed
    from shared.messaging.nats_bus import NatsKeyValue
    from shared.messaging.streams import WrongStream
    from shared.messaging.topics import Topics

    topics = Topics(location.pool)
    try:
        async with AsyncExitStack() as stack:
            bus = await stack.enter_async_context(log_connection(location, "vmpool restore"))
            # Like a starting master, create any missing stream, empty.
            await bus.ensure_streams(topics, location.replicas, timeout_s=STREAM_SETUP_TIMEOUT_S)
            if leader := await active_leader(NatsKeyValue(bus, topics.leader_bucket, "leader")):
                raise OperationError(f"master {leader} is the leader: {remedy}")
            guard = RestoreGuard(bus, topics, location.replicas)
            await stack.enter_async_context(guard)
            replicas = []
            for path in paths:
                replicas.append(await LogReplica.open(path))
                stack.push_async_callback(replicas[-1].close)
            log = JetStreamLog(bus, topics)
            plan = await plan_restore(log, replicas)
            plan = await skip_archived_records(log, source := replicas[plan.source], plan)
            plan, count = replace(plan, is_resumed=guard.is_resumed), 0
            if confirm(plan):
                await guard.begin(log, after=plan.stream.position)
                count = await restore(log, source, plan)
                await replay_write_ahead(log, replicas, plan.replica)
            yield plan, count, log, source
    except LogReplicaError as error:
        raise OperationError(f"cannot read a log replica: {error}") from error
    except (RestoreRefused, WrongStream, HistoryBroken, Deposed) as error:
        raise OperationError(f"the event log cannot be restored: {error}") from error
