"""Repairs the log store of a pool's only nats-server from the local master's log replica.

With a single nats-server, there is no peer from which to resync a damaged store. In such a pool,
the leader writes each record to its own log replica before it appends the record to the event log.

The repair extends the hosts' grace period, makes the local master the leader, and stops both
services. It then verifies the log replica, moves the store aside, and restores the event log into
an empty store.

Safety:
- The log replica is complete, because the local master is the leader until the server stops, and no
  master can become the leader after that.
- The store is emptied only after the log replica has been verified to its end.
- The damaged store is deleted only after the event log has been restored.

The server is stopped for about ten seconds. If the leadership key is lost, the next leader must
assume that the hosts got the longer grace period, and declares no host dead for two minutes. The
stream of published events is kept even if it is damaged, because a repair would lose all but the
latest 10,000.

A master that has exited at a break in the chain is restarted, since the cause may be repaired.
"""

import asyncio
import shutil
import sqlite3
import time
from contextlib import closing
from pathlib import Path
from typing import Final

import structlog

from pool_master.core.leases.lease import LeaseTimes
from pool_master.shell.election.leadership import LeaderKey
from pool_master.shell.log.replica import LogReplica, LogReplicaError
from pool_master.shell.log.restore import RestoreRefused, check_replica_intact
from shared.messaging.nats_bus import NatsKeyValue
from shared.messaging.topics import Topics
from shared.process.files import rename_durably
from shared.protocol.codec import encode
from shared.settings.definitions import RESTARTS_UNTIL
from shared.settings.ha_timeout import PLANNED_RESTART_S
from vmpool.client.errors import ClientError
from vmpool.client.log_location import locate_log, log_connection, restore_log
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.settings import Target
from vmpool.machine.config.machine_files import AUTHORITY_S
from vmpool.machine.log_store.resync import QUARANTINE_DIRECTORY, RepairError, assert_free_space
from vmpool.machine.system.services import MASTER, NATS, ServiceControl

POLL_INTERVAL_S: Final = 0.5
# Every host renews its lease within this time.
PROPAGATION_DELAY_S: Final = 3.0
GRACE_EXTENSION_TIMEOUT_S: Final = 15.0
RESTART_WINDOW_S: Final = 60
RESPONSE_TIMEOUT_S: Final = 5.0

log = structlog.get_logger(__name__)


class ReplicaRestore:
    """Repairs the store below `directory` from the log replica of the local master.

    `name` is the master's name, and `config` is the path of its master.toml.
    """

    def __init__(
        self,
        name: str,
        directory: Path,
        config: Path,
        *,
        services: ServiceControl,
        pool: Target,
        is_only_master: bool,
    ) -> None:
        self._name = name
        self._store = directory / "jetstream"
        self._quarantine = directory / QUARANTINE_DIRECTORY
        self._location = locate_log("", config)
        self._services = services
        self._pool = pool
        self._is_only_master = is_only_master
        # With several masters, stop the server first. Otherwise another master could become the
        # leader and write records that the local log replica lacks. A single master is stopped
        # first, because it shuts down faster while the server is running.
        self._stop_order = (MASTER, NATS) if is_only_master else (NATS, MASTER)

    async def expected_end(self) -> int:
        """Return the position of the last record in the master's log replica; 0 if unknown."""
        return await asyncio.to_thread(last_replica_position, self._location.replica_path)

    async def repair(self) -> None:
        """Empty the store, and return when the event log has been restored.

        The hosts' grace period is extended, the local master is made the leader, and the master and
        nats-server are stopped and started again. If a repair has already begun, it is only
        completed.

        Raises:
            RepairError: a precondition is not met, and the store is unchanged; or the restore
                failed.
        """
        if not self._quarantine.exists():
            await asyncio.to_thread(assert_free_space, self._store)
            await asyncio.to_thread(self._prepare)
            self._quarantine.mkdir()
            try:
                for service in self._stop_order:
                    await self._services.stop(service)
                await self._verify_log_replica()
                rename_durably(self._store, self._quarantine / self._store.name)
            except RepairError, OSError:
                await self.finish()
                raise
        await self.finish()

    async def finish(self) -> None:
        """Complete a started repair, even from an earlier process, and restart the services.

        The damaged store is deleted after the restore. Nothing is done if no repair was started.

        Raises:
            RepairError: the event log could not be restored. The master is not started then.
        """
        if not self._quarantine.exists():
            return
        await self._services.start_again(NATS)
        if (self._quarantine / self._store.name).exists():
            try:
                await self._restore()
            except ClientError as error:
                raise RepairError(
                    f"it was emptied, and the event log has not been restored yet: {error}"
                ) from error
        await asyncio.to_thread(shutil.rmtree, self._quarantine)
        await self._services.start_again(MASTER)

    def _prepare(self) -> None:
        """Extend the hosts' grace period, and make this machine's master the leader.

        In a pool with one master, only the grace period is extended, and a failure is only logged.

        Raises:
            RepairError: another master may have been the last leader, and may have more records.
        """
        try:
            with open_client(self._pool, response_timeout_s=RESPONSE_TIMEOUT_S) as client:
                _extend_grace_period(client)
            if not self._is_only_master:
                with open_client(self._pool) as client:
                    client.call("pool.step_down_master", self._name, True)
        except ClientError as error:
            if not self._is_only_master:
                raise RepairError(
                    f"its master must become the leader first, which failed: {error}"
                ) from error
            log.warning("store.no_leader", why=str(error))

    async def _verify_log_replica(self) -> None:
        try:
            replica = await LogReplica.open(self._location.replica_path)
            try:
                await check_replica_intact(replica)
            finally:
                await replica.close()
        except (LogReplicaError, RestoreRefused) as error:
            raise RepairError(
                f"the master's log replica, which the repair needs, is damaged as well: {error}"
            ) from error

    async def _restore(self) -> None:
        location, topics = self._location, Topics(self._location.pool)
        async with (
            restore_log(location, [location.replica_path], "stop it first"),
            log_connection(location, "vmpool-machine") as bus,
        ):
            # Recreate the leader key. Without it, the next leader would not know how long hosts may
            # keep their guests.
            before = LeaderKey(
                master=self._name,
                address="",
                process="",
                released=True,
                grants_s=AUTHORITY_S,
                grace_s=AUTHORITY_S + LeaseTimes().dead_after_s(PLANNED_RESTART_S),
            )
            key = NatsKeyValue(bus, topics.leader_bucket, "leader")
            entry = await key.get(timeout_s=RESPONSE_TIMEOUT_S)
            revision = entry[0] if entry else 0
            await key.put(encode(before), revision=revision, timeout_s=RESPONSE_TIMEOUT_S)


def _extend_grace_period(client: PoolClient) -> None:
    """If high availability is enabled, extend the grace period and wait until hosts have it.

    A timeout is only logged.
    """
    ((pool, record),) = client.call("pool.get_all_records").items()
    if not record["ha_enabled"]:
        return
    until = str(int(time.time()) + RESTART_WINDOW_S)
    client.set_other_config_key("pool", pool, RESTARTS_UNTIL.key, until)
    deadline = time.monotonic() + GRACE_EXTENSION_TIMEOUT_S
    while time.monotonic() < deadline:
        masters = client.call("pool.get_masters").values()
        if any(float(each["extra_s"] or 0) >= PLANNED_RESTART_S for each in masters):
            time.sleep(PROPAGATION_DELAY_S)
            return
        time.sleep(POLL_INTERVAL_S)
    log.warning("store.grace_period_not_extended")


def last_replica_position(replica: Path) -> int:
    """Return the position of the last record in a log replica; 0 if it is empty or unreadable."""
    try:
        with closing(sqlite3.connect(f"file:{replica}?mode=ro", uri=True)) as connection:
            return connection.execute("SELECT max(position) FROM records").fetchone()[0] or 0
    except sqlite3.Error as error:
        log.info("store.log_replica_unreadable", why=str(error))
        return 0
