"""Monitors, repairs and damages the log stores of a pool's nats-servers.

Monitoring and repair use the same code as `vmpool-machine` on installed machines.
"""

import asyncio
import random
import subprocess
import threading
from collections.abc import Callable
from contextlib import AsyncExitStack

from bench.faults.machines import number_of
from bench.faults.store_damage import DAMAGES, TOPICS
from shared.messaging.nats_bus import NatsKeyValue, connect_in_background
from shared.messaging.stores import REPAIR_KEY
from tests.support.cluster import HOST, PASSWORD, USER, RunningCluster
from vmpool.client.settings import Target
from vmpool.machine.config.machine_files import CA_FILE
from vmpool.machine.log_store.files import StoreScanner
from vmpool.machine.log_store.local_store import MachineAlerts
from vmpool.machine.log_store.monitor import RepairMethod, StoreMonitor
from vmpool.machine.log_store.restore import ReplicaRestore, last_replica_position
from vmpool.machine.log_store.resync import QUARANTINE_DIRECTORY, PeerResync
from vmpool.machine.system.services import MASTER, NATS


class LogStores:
    """The log stores of a pool's nats-servers, with a StoreMonitor for each.

    `down` holds the names of the processes that the pool's supervisor must not restart. The lock
    `supervision` is held while a process is started or stopped. Both are shared with the
    supervisor.
    """

    def __init__(
        self, cluster: RunningCluster, down: set[str], supervision: threading.Lock, seed: str
    ) -> None:
        self._cluster = cluster
        self._down = down
        self._supervision = supervision
        self._rng = random.Random(f"{seed}/stores")
        # Processes that a monitor has stopped, and will restart after the repair.
        self._stopped_for_repair: set[str] = set()
        self._servers = [name for name in cluster.parts if name.startswith("nats")]
        self._scanners = {
            name: StoreScanner(cluster.state(name), gapless=TOPICS.log_stream)
            for name in self._servers
        }

    async def monitor(self) -> None:
        """Monitor and repair all log stores until cancelled."""
        async with asyncio.TaskGroup() as group:
            for name in self._servers:
                group.create_task(self._monitor_one(number_of(name)), name=f"{name}'s store")

    async def _monitor_one(self, number: int) -> None:
        cluster, server, master = self._cluster, f"nats{number}", f"master{number}"
        directory, name = cluster.state(server), f"{HOST}{number}"
        target = Target(
            servers=tuple(f"https://{address}" for address in cluster.addresses.values()),
            user=USER,
            password=PASSWORD,
            ca_file=str(cluster.data / name / CA_FILE),
            is_insecure=False,
        )

        async with AsyncExitStack() as stack:
            bus = await stack.enter_async_context(
                connect_in_background(
                    cluster.nats_urls, name=name, credentials=cluster.nats_login(master)
                )
            )
            repair_method: RepairMethod
            if len(self._servers) == 1:
                repair_method = ReplicaRestore(
                    master,
                    directory,
                    cluster.config(master),
                    services=_Services(self, number),
                    pool=target,
                    is_only_master=True,
                )
            else:
                repair_method = PeerResync(
                    name,
                    directory,
                    bus,
                    TOPICS,
                    NatsKeyValue(bus, TOPICS.leader_bucket, REPAIR_KEY),
                    services=_Services(self, number),
                    masters=[f"{HOST}{number_of(each)}" for each in self._servers],
                    scan=lambda: self._scanners[server].scan(is_urgent=True),
                )
            scanner = self._scanners[server]
            await StoreMonitor(
                name,
                scanner,
                bus,
                TOPICS,
                repair_method=repair_method,
                pool_alerts=MachineAlerts(lambda: target, name),
            ).run()

    def damage(self, server: str, how: str) -> Callable[[], object]:
        """Damage a server's log store, and return a function that restarts the server.

        `how` is a key of DAMAGES; some kinds kill the server first. The returned function starts
        nothing if the server is running, or has been stopped for a repair.
        """
        kind = DAMAGES[how]
        if kind.kills_server:
            self._down.add(server)
            self._cluster.parts[server].kill()
        store = self._cluster.state(server) / "jetstream"
        paths = sorted(store.glob(kind.files)) if kind.files else [store]
        if paths:
            kind.apply(self._rng.choice(paths), self._rng)
        return lambda: None if server in self._stopped_for_repair else self.start(server)

    def start(self, part: str) -> None:
        """Start a process unless it is running, and return it to the supervisor's control."""
        self._stopped_for_repair.discard(part)
        if not self._cluster.parts[part].is_running:
            self._cluster.parts[part].start()
        self._down.discard(part)

    def stop(self, part: str) -> None:
        """Stop a process, and keep the supervisor from restarting it until `start` is called."""
        self._stopped_for_repair.add(part)
        self._down.add(part)
        if self._cluster.parts[part].is_running:
            try:
                self._cluster.parts[part].stop()
            except subprocess.TimeoutExpired:
                self._cluster.parts[part].kill()  # as systemd does

    def run_locked(self, action: Callable[[str], None], part: str) -> None:
        """Call `action(part)`, which is `start` or `stop`, with the supervision lock held."""
        with self._supervision:
            action(part)

    def are_intact(self) -> bool:
        """Return whether all log stores are undamaged, complete, and not under repair.

        A store is complete if it reaches the end of the longest log replica.
        """
        replicas = [self._cluster.state(name) / "log.sqlite" for name in self._cluster.addresses]
        end = max(last_replica_position(replica) for replica in replicas)
        return all(self._is_intact(server, end) for server in self._servers)

    def _is_intact(self, server: str, end: int) -> bool:
        scan = self._scanners[server].scan(is_urgent=True)
        is_complete = scan.ends.get(TOPICS.log_stream, 0) >= end
        return (
            is_complete
            and not scan.damage
            and not (self._cluster.state(server) / QUARANTINE_DIRECTORY).exists()
        )


class _Services:
    """Stops and starts the nats-server and the master of one machine for a repair."""

    def __init__(self, stores: LogStores, number: int) -> None:
        self._stores = stores
        self._parts = {NATS: f"nats{number}", MASTER: f"master{number}"}

    async def stop(self, name: str) -> None:
        await asyncio.to_thread(self._stores.run_locked, self._stores.stop, self._parts[name])

    async def start_again(self, name: str) -> None:
        await asyncio.to_thread(self._stores.run_locked, self._stores.start, self._parts[name])
