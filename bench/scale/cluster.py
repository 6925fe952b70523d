"""Runs the realistic pool on real masters and nats-servers, with lightweight agents.

The agents are the production code on the simulator's hypervisors, storage and journals. All of them
share one process, and each has its own TLS connection and NATS account. The masters start as
installed ones do: from a savepoint, with the whole event log in the log store and in their replicas.
"""

import asyncio
import gc
import json
import math
import multiprocessing
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Final

from bench.scale.guests import WorkingGuests
from bench.scale.pools import Size, replica_records, write_replica
from host_agent.shell.simulated.machine import SimulatedTimings
from pool_master.core.state.pool import Pool
from pool_master.core.state.savepoint import SAVEPOINT_SCHEMA, seal_savepoint
from pool_master.shell.archive.records import ReplicaRecord
from pool_master.shell.audit.index import INDEX_FILE, AuditIndex
from pool_master.shell.log.replica import Savepoint
from pool_master.shell.log.stream import JetStreamLog
from shared.messaging.nats_bus import connect
from shared.messaging.topics import Topics
from shared.process.logs import log_as_json
from shared.process.programs import die_with_parent
from shared.protocol.guest_networks import SECURITY_GROUPS
from tests.support.cluster import PASSWORD, POOL, USER, RunningCluster, probe_role
from tests.support.keys import AUTHORITY_FILE, authority, proxy_of
from tests.support.pool import WAIT_TIMEOUT_S, until
from tests.support.realistic_pool import PoolLog, realistic_log
from vmpool.simulator.runs.incident_world import restore_hosts
from vmpool.simulator.world.candidacy import INSTALLED_TIMES
from vmpool.simulator.world.cluster import Cluster, Host
from vmpool.simulator.world.processes import Process

LEASE_POLL_INTERVAL_S: Final = 0.05
# A child process inherits the pool's state and the shared counters.
FORK: Final = multiprocessing.get_context("fork")


class RealisticCluster(RunningCluster):
    """A cluster whose hosts' agents run in one process.

    Attributes:
        generated_records: The length of the event log before the masters start.
        leased_hosts: The number of hosts that have a lease now.
        missed_leases: How often a host's lease has expired, by the host's own clock.
        lease_left_s_min: The shortest remaining time that a lease has had. Callers may reset it.
    """

    def __init__(self, data: Path, size: Size, *, masters: int) -> None:
        super().__init__(data, masters=masters, hosts=size.hosts)
        self.size, self.generated_records = size, 0
        self.parts = {name: x for name, x in self.parts.items() if name not in self.host_uuids}
        self.leased_hosts, self.missed_leases = FORK.RawValue("i"), FORK.RawValue("i")
        self.lease_left_s_min = FORK.RawValue("d", math.inf)

    @property
    def server(self) -> str:
        """The URL of the leader."""
        return f"https://{self.addresses[self.wait_for_leader()]}"

    @property
    def leader_pid(self) -> int:
        return self.parts[self.wait_for_leader()].pid

    def has_leader(self) -> bool:
        """Return whether a master leads. Unlike `leader`, this works in a child process."""
        return any(probe_role(address) == "leader" for address in self.addresses.values())

    def log_in(self) -> str:
        """Return the reference of a new session."""
        with proxy_of(self.addresses[self.wait_for_leader()]) as proxy:
            return proxy.session.login_with_password(USER, PASSWORD)["Value"]

    def client_directory(self) -> Path:
        """Return a data directory with which the `vmpool` command reaches the leader."""
        config = {"server": self.server, "user": USER}
        config |= {"password_file": "password", "ca_file": AUTHORITY_FILE}
        (self.data / "password").write_text(PASSWORD)
        (self.data / AUTHORITY_FILE).write_text(authority().certificate)
        (self.data / "vmpool.json").write_text(json.dumps(config))
        return self.data


@contextmanager
def running_realistic_pool(data: Path, size: Size, *, masters: int) -> Iterator[RealisticCluster]:
    """Run the realistic pool during the block, which begins when every host has a lease."""
    began_s = time.monotonic()
    cluster = RealisticCluster(data, size, masters=masters)
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        try:
            log = realistic_log(list(cluster.host_uuids.values()), size.vms, now=datetime.now(UTC))
            for name, part in cluster.parts.items():
                if name not in cluster.addresses:
                    part.start()
            asyncio.run(_install_log(cluster, log))
            agents = stack.enter_context(child_process(_run_agents, cluster, log.pool))
            del log
            cluster.start_parts()
            until(
                lambda: cluster.leased_hosts.value == size.hosts or not agents.is_alive(),
                what="all hosts have a lease",
            )
            assert agents.is_alive(), "the agents have exited"
            cluster.wait_for_hosts()
            print(f"{size}: running after {time.monotonic() - began_s:.0f} s", flush=True)
            yield cluster
        except Exception:
            sys.stderr.write(cluster.logs())
            raise


@contextmanager
def child_process(function: Callable[..., object], *arguments: object) -> Iterator[BaseProcess]:
    """Run a function in a forked process, and kill that at the end of the block.

    Raises:
        AssertionError: the process has exited unexpectedly.
    """

    def run() -> None:
        die_with_parent()
        gc.freeze()  # A collection would scan, and so copy, all inherited objects.
        function(*arguments)

    process = FORK.Process(target=run)
    process.start()
    try:
        yield process
        assert process.is_alive(), f"{function.__name__} has ended early"
    finally:
        process.kill()
        process.join()


async def _install_log(cluster: RealisticCluster, log: PoolLog) -> None:
    """Append the log to the log store, and give each master a replica and an audit index."""
    records = replica_records(log)
    cluster.generated_records = len(records)
    bus, topics = await cluster.nats_of("master1"), Topics(POOL)
    try:
        await bus.ensure_streams(topics, len(cluster.addresses))
        event_log = JetStreamLog(bus, topics)
        for record in records:
            await event_log.append(record.data, expected_position=record.position - 1)
    finally:
        await bus.close()
    savepoint = Savepoint(
        position=len(records),
        sequence=log.pool.sequence,
        schema=SAVEPOINT_SCHEMA,
        data=seal_savepoint(log.pool, records[-1].hash),
    )
    _write_audit_index(cluster.data / INDEX_FILE, records)
    for master in cluster.addresses:
        cluster.state(master).mkdir(parents=True, exist_ok=True)
        shutil.copy(cluster.data / INDEX_FILE, cluster.state(master))
        await write_replica(cluster.state(master) / "log.sqlite", records, savepoint)


def _write_audit_index(path: Path, records: list[ReplicaRecord]) -> None:
    with closing(AuditIndex(path)) as index:
        index.add([(record.position, record.data) for record in records])


class _RealTimeLoop(asyncio.SelectorEventLoop):
    """An ordinary event loop for simulated processes, which cannot be paused or killed on it."""

    def __init__(self) -> None:
        super().__init__()
        self.processes: list[Process] = []
        self.is_over = False


def _run_agents(cluster: RealisticCluster, pool: Pool) -> None:
    sys.stdout = sys.stderr = (cluster.data / "logs" / "agents.log").open("w", buffering=1)
    log_as_json()
    with asyncio.Runner(loop_factory=_RealTimeLoop) as runner:
        runner.run(_serve_hosts(cluster, pool))


async def _serve_hosts(cluster: RealisticCluster, pool: Pool) -> None:
    async def connect_host(host: Host, _process: Process):
        urls, login = cluster.nats_urls, cluster.nats_login(host.name)
        return await connect(urls, name=host.name, credentials=login, timeout_s=WAIT_TIMEOUT_S)

    loop, named = asyncio.get_running_loop(), tuple(cluster.host_uuids.items())
    world = Cluster(loop, 1, named=named, masters=0, lease_times=INSTALLED_TIMES)
    world.topics, world.connect_host = Topics(POOL), connect_host
    world.beginning = datetime.now(UTC) - timedelta(seconds=loop.time())
    world.timings, world.heartbeats.is_available = SimulatedTimings(), True
    restore_hosts(world, pool)
    for host in world.hosts:  # Only the agent's program adds this to a simulated host.
        assert host.description is not None
        capabilities = (*host.description.capabilities, SECURITY_GROUPS)
        host.description = replace(host.description, capabilities=capabilities)
    guests = WorkingGuests(world, pool)
    gc.freeze()
    # Without a leader, the hosts would freeze their guests while the masters load the state.
    await asyncio.to_thread(until, cluster.has_leader, what="a leader is elected")
    world.start_all()
    await asyncio.gather(guests.run(), _watch_leases(cluster, world))


async def _watch_leases(cluster: RealisticCluster, world: Cluster) -> None:
    """Update the cluster's lease counters, until an agent crashes."""
    leased = set[str]()
    while not world.internal_errors:
        await asyncio.sleep(LEASE_POLL_INTERVAL_S)
        for host in (host for host in world.hosts if host.agent):
            left_s = host.agent.lease.guard.valid_until - world.loop.time()
            if host.name in leased:
                cluster.lease_left_s_min.value = min(cluster.lease_left_s_min.value, left_s)
                cluster.missed_leases.value += left_s <= 0
            (leased.add if left_s > 0 else leased.discard)(host.name)
        cluster.leased_hosts.value = len(leased)
    raise AssertionError(world.internal_errors)


def process_cpu_s(pid: int) -> float:
    """Return the total CPU time of a process's threads, in seconds."""
    threads = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9


def memory_bytes(pid: int, field: str = "VmRSS") -> int:
    """Return a process's resident memory, or with "VmHWM" its peak."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition(f"{field}:")[2].split()[0]) << 10


def cpu_percent(pid: int, duration_s: float) -> float:
    """Wait for `duration_s`, and return a process's CPU usage meanwhile, in percent of a core."""
    before_s = process_cpu_s(pid)
    time.sleep(duration_s)
    return 100 * (process_cpu_s(pid) - before_s) / duration_s
