"""A whole pool in one process, with production masters and agents on simulated ports.

Everything above the port interfaces is production code, and the seed alone determines what happens.
Masters and agents are simulated processes (`vmpool.simulator.world.processes`) that can be killed,
paused and restarted. Disks, NATS, hypervisors and watchdogs survive them.
"""

import asyncio
import errno
import random
import uuid
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, Protocol, cast

import anyio
from starlette.types import ASGIApp

from host_agent.config import AgentConfig
from host_agent.shell.agent import Agent
from host_agent.shell.commands.marks import MarkRequests
from host_agent.shell.lease.cloned_host import report_clone
from host_agent.shell.ports.hypervisor import HostDescription, Hypervisor, HypervisorUnavailable
from host_agent.shell.ports.probes import Probe
from host_agent.shell.power import Power
from host_agent.shell.request_router import RequestHandler, RequestRouter
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from host_agent.shell.simulated.machine import SimulatedMachine, SimulatedTimings
from host_agent.shell.storage.ceph.session import CephHost
from pool_master.core.leases.lease import LeaseTimes
from pool_master.core.state.pool import Pool
from pool_master.shell.api.dispatch import Api
from pool_master.shell.api.shell_calls import ShellCalls
from pool_master.shell.audit.queries import AuditLog
from pool_master.shell.hosts.fencing import FINGERPRINT_KEY, Fencing
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.http.calls import Call, Failure, Success
from pool_master.shell.http.peers import LocalRoot, Remote
from pool_master.shell.leader.master import Master, MasterParts
from pool_master.shell.log.replica import LogReplica
from pool_master.shell.log.stream import JetStreamLog
from pool_master.shell.process.metrics import Metrics
from pool_master.shell.process.sources import Sources
from pool_master.shell.sessions.sessions import Sessions
from pool_master.shell.transfers.access import TransferAccess
from pool_master.shell.transfers.http import transfer_routes
from pool_master.shell.transfers.images import install_handlers
from pool_master.shell.transfers.seed_addresses import SeedReading
from pool_master.shell.transfers.vms import send_tar
from shared.hardware.host_conditions import HostCondition
from shared.messaging.bus import Bus
from shared.messaging.topics import Topics
from shared.protocol.codec import datetime_to_us
from shared.protocol.machine import Hardware, MachineIdentity
from shared.protocol.messages import LeaseRequest, StopMachine
from shared.protocol.requests.metrics import PortProbeResult, ProbePort
from shared.protocol.version import PROTOCOL_VERSION
from shared.xenapi.errors import SrBackendFailure, VmMigrateFailed, XenApiError
from shared.xenapi.refs import derive
from vmpool.simulator.memory.broker import LinkFaults
from vmpool.simulator.memory.bus import MemoryKeyValue
from vmpool.simulator.memory.ceph import MemoryCeph, MemoryRbdClients
from vmpool.simulator.memory.fence_device import MemoryFenceDevice
from vmpool.simulator.memory.full_disk import is_disk_full_error
from vmpool.simulator.memory.heartbeats import MemoryHeartbeatStore, SharedHeartbeats
from vmpool.simulator.memory.images import MemoryImages, MemoryStorage
from vmpool.simulator.memory.impairments import Impairments
from vmpool.simulator.memory.journal import MemoryJournalDisk, open_memory_journal
from vmpool.simulator.memory.libraries import MemoryLibraries, MemoryMounts
from vmpool.simulator.memory.peers import PeerNetwork
from vmpool.simulator.memory.received import MemoryReceivedFiles
from vmpool.simulator.memory.replica import LogOrigin, MemoryLogReplica, MemoryReplicaDisk
from vmpool.simulator.memory.san import Initiator, MemoryLun, MemorySan
from vmpool.simulator.memory.servers import NatsServer
from vmpool.simulator.memory.stall import StorageStall
from vmpool.simulator.memory.vtpms import MemoryVtpms
from vmpool.simulator.world.candidacy import COMPRESSED_TIMES, create_candidacy
from vmpool.simulator.world.ceph_hypervisor import CephHypervisor
from vmpool.simulator.world.daemon import SimulatedDaemon
from vmpool.simulator.world.direct_links import DirectLinks, MemoryStreamServer
from vmpool.simulator.world.disruptions import Disruption
from vmpool.simulator.world.guest_boots import GuestBoots
from vmpool.simulator.world.history import History
from vmpool.simulator.world.host_bus import HostBus
from vmpool.simulator.world.isolation import NoAlertChannels, send_to_no_pool
from vmpool.simulator.world.port import ConnectionDropped
from vmpool.simulator.world.ports import (
    Links,
    ProcessBus,
    ProcessPeers,
    WatchedStore,
    WorldBroker,
    WorldHypervisor,
    WorldWatchdog,
)
from vmpool.simulator.world.processes import WORLD, Process, SimulationLoop
from vmpool.simulator.world.san_guests import SanGuests
from vmpool.simulator.world.san_hypervisor import SanHypervisor
from vmpool.simulator.world.san_storage import StorageParts, assemble_storage

POOL: Final = "simulated"
MIB: Final = 1 << 20
HOST_MEMORY: Final = 2_500 * MIB
# The time that a host keeps running after a shutdown command, and the time that it needs to boot.
SHUTDOWN_DELAY_S: Final = 1.0
REBOOT_DELAY_S: Final = 25.0
# The time until an agent that has exited to reset its command journal is restarted.
RESTART_DELAY_S: Final = 0.2
FENCE_AGENT_TIMEOUT_S: Final = 20.0
# The fraction of seeds in which hosts transfer disks directly to each other.
DIRECT_SHARE: Final = 0.75
# 2024-04-20T12:00:00Z
START_TIME: Final = datetime(2024, 4, 20, 12, tzinfo=UTC)


def host_uuid(number: int) -> str:
    return derive(f"simulated/{number}", "host")


@dataclass(slots=True)
class Host:
    """A simulated host with its hardware, its disk, and its agent's process, if any.

    `fault_at(point)` returns the exception to inject at a fault point, or None. If
    `description` is set, the host reports it instead of the hardware of `machine`. Its agents
    always find the `lasting_conditions`.
    """

    number: int
    name: str
    uuid: str
    disk: MemoryJournalDisk
    watchdog: WorldWatchdog
    fault_at: Callable[[str], Exception | None]
    storage_stall: StorageStall
    initiator: Initiator
    machine: SimulatedMachine = field(
        default_factory=lambda: SimulatedMachine(memory_total=HOST_MEMORY)
    )
    description: HostDescription | None = None
    daemon: SimulatedDaemon = field(default_factory=SimulatedDaemon)
    lasting_conditions: tuple[HostCondition, ...] = ()
    process: Process | None = None
    agent: Agent | None = None
    boots: int = 1
    booted_at: float = 0.0
    is_shutting_down: bool = False
    # Whether the machine has detected that its disk is a clone of another machine's.
    is_copy: bool = False

    @property
    def identity(self) -> MachineIdentity:
        """The machine identity that the agent presents. It changes with every boot."""
        return MachineIdentity(f"{self.name}/{self.boots}", Hardware(serial=self.name))


@dataclass(slots=True)
class MasterNode:
    """A simulated master with its disk, and its process, if any.

    `skew` is the offset of its wall clock, and `start_count` is the number of times it has started.
    """

    name: str
    disk: MemoryReplicaDisk
    skew: timedelta
    start_count: int = 0
    process: Process | None = None
    master: Master | None = None
    api: Api | None = None
    # The HTTP handlers for disk imports and exports, by path.
    routes: dict[str, ASGIApp] = field(default_factory=dict)

    @property
    def pool(self) -> Pool:
        assert self.master is not None
        return self.master._follower.pool

    @property
    def position(self) -> int:
        assert self.master is not None
        return self.master._follower.tail.position

    @property
    def leads(self) -> bool:
        return self.is_up and self.api is not None and self.api.leader.services is not None

    @property
    def is_up(self) -> bool:
        return self.process is not None and not self.process.is_dead


@dataclass(slots=True)
class Machine:
    """The host, master and nats-servers that share one power supply and one network cable.

    `outage` is set while the machine has no power, and `outages` has all power cuts so far.
    `release_locks` releases the disk locks that the storage has retained since the power cut.
    """

    name: str
    uuid: str
    host: Host | None
    master: MasterNode | None
    servers: tuple[NatsServer, ...]
    outage: Disruption | None = None
    outages: list[Disruption] = field(default_factory=list)
    release_locks: Callable[[], None] = lambda: None

    def disruption(self) -> Disruption:
        """Return a new record of a fault that disables the whole machine."""
        return Disruption(
            hosts=(self.host.name,) if self.host else (),
            masters=(self.master.name,) if self.master else (),
            servers=tuple(server.name for server in self.servers),
        )


@dataclass(slots=True, kw_only=True)
class FaultPoints:
    """The probability that a hypervisor or storage call fails, for each fault point."""

    chances: dict[str, float] = field(default_factory=dict)


class OnDeath(Protocol):
    """A callback for a host that is about to lose its agent or, unless `has_power`, its power."""

    def __call__(self, host: str, *, has_power: bool) -> None: ...


def _ignore_death(host: str, *, has_power: bool) -> None:
    del host, has_power


class Cluster:
    """A simulated pool of masters and hosts, with their network, storage and hypervisors.

    `named` lists the name and UUID of each host. If it is given, `hosts` is ignored.

    Attributes:
        machines: The machines of a real pool. If it is empty, hosts, masters and nats-servers lose
            their power separately.
        origin: The savepoint at which the event log begins, or None for a new pool.
        lock_times_s: How long each shared directory retains the disk locks of a failed host.
        connect_host: Opens the NATS connection of an agent's process.
        extra_handlers: Returns further handlers for the masters' requests to a host.
        savepoints: Stands in for the subprocess that saves savepoints. If it is None, the masters
            save them on their event loops.
    """

    savepoints: Callable[[], Awaitable[None]] | None = None
    extra_handlers: Callable[[Host], Sequence[RequestHandler]] | None = None

    def __init__(
        self,
        loop: SimulationLoop,
        seed: int,
        *,
        hosts: int = 3,
        masters: int = 2,
        named: tuple[tuple[str, str], ...] = (),
        lease_times: LeaseTimes = COMPRESSED_TIMES,
    ) -> None:
        self.loop, self.lease_times = loop, lease_times
        self.random = random.Random(f"cluster/{seed}")
        self.topics = Topics(POOL)
        self.broker = WorldBroker(random.Random(f"links/{seed}"))
        self.broker.ensure_streams(self.topics)
        self.links = Links(self.broker)
        self.store, self.vtpms = WatchedStore(), MemoryVtpms()
        self.storage: dict[str, bytes] = {}
        self.fabric = SimulatedFabric(self.store, disks=self.storage)
        self.fabric.locks.reaches_storage = self._reaches_storage
        self.san, self.ceph = MemorySan(self.storage), MemoryCeph(loop.time)
        self.san_guests = SanGuests(self.san, self.fabric, self.store)
        self.isolated_peers: list[str] = []
        # The (source, destination) pairs of hosts between which direct messages are lost.
        self.cut_paths: list[tuple[str, str]] = []
        self.impairments = defaultdict[str, Impairments](Impairments)
        # By host UUID. Empty unless `add_fence_devices` is called.
        self.fence_devices: dict[str, MemoryFenceDevice] = {}
        self.exited_on_full_disk: list[Process | None] = []
        self.network = PeerNetwork(delay_s=0.002, reaches=self._peers_reach)
        is_used = random.Random(f"direct links/{seed}").random() < DIRECT_SHARE
        self.direct_links = DirectLinks(self._peers_reach, is_used=is_used)
        self.heartbeats = SharedHeartbeats(random.Random(f"notes/{seed}"))
        self.beginning, self.hosts_skew = START_TIME, timedelta()
        self.internal_errors: list[str] = []
        self.disruptions: list[Disruption] = []
        self.password, self.history = "", History()
        self.fault_points, self.client_drops = FaultPoints(), 0.0
        self.on_fault_point: Callable[[str, str], None] = lambda _point, _host: None
        self.on_death: OnDeath = _ignore_death
        self.on_guest_action: Callable[[], None] = lambda: None
        self.machines: list[Machine] = []
        self.origin: LogOrigin | None = None
        self.lock_times_s: dict[str, float] = {}
        self.boots = GuestBoots(self.fabric, self._poll_guest_agents)
        self.timings = self._draw_timings(seed)
        self.connect_host: Callable[[Host, Process], Awaitable[Bus]] = self._connect_to_broker
        names = named or tuple((f"host{n}", host_uuid(n)) for n in range(1, hosts + 1))
        self.hosts = [self._create_host(number, *name) for number, name in enumerate(names, 1)]
        self.masters = [self._create_master(number) for number in range(1, masters + 1)]
        for name in [*(h.name for h in self.hosts), *(m.name for m in self.masters)]:
            self.broker.set_faults(LinkFaults(delay_s=(0.0005, 0.003)), client=name)

    def _draw_timings(self, seed: int) -> SimulatedTimings:
        return SimulatedTimings(
            call_s=self.random.choice((0.0, 0.005, 0.05)),
            start_s=self.random.choice((0.05, 0.5, 2.0)),
            shutdown_s=self.random.choice((0.2, 2.0, 6.0)),
            migrate_s=self.random.choice((0.3, 2.0, 6.0)),
            merge_s=random.Random(f"merges/{seed}").choice((1.0, 4.0, 10.0)),
        )

    def _reaches_storage(self, name: str) -> bool:
        """Return whether the host reaches shared storage, regardless of the management network.

        That requires that storage heartbeats are available, and that the host's storage is not
        stalled.
        """
        hosts = (host for host in self.hosts if host.name == name)
        return self.heartbeats.is_available and not any(
            host.storage_stall.is_active for host in hosts
        )

    def _peers_reach(self, source: str, destination: str) -> bool:
        if source in self.isolated_peers or destination in self.isolated_peers:
            return False
        return (source, destination) not in self.cut_paths

    def _create_host(self, number: int, name: str, uuid: str) -> Host:
        rng, stall = random.Random(f"{name}/{self.random.random()}"), StorageStall()
        return Host(
            number=number,
            name=name,
            uuid=uuid,
            disk=MemoryJournalDisk(f"journal{number}", flush_s=self.random.choice((0.0, 0.004))),
            watchdog=WorldWatchdog(SimulatedHypervisor(self.fabric, name)),
            fault_at=lambda point: self._fault_at(point, name, rng),
            storage_stall=stall,
            initiator=self.san.add_host(name, stall),
        )

    def _fault_at(self, point: str, host: str, rng: random.Random) -> Exception | None:
        probability = self.fault_points.chances.get(point, 0.0)
        if not probability or rng.random() >= probability:
            return None
        self.on_fault_point(point, host)
        if point in {"storage.read", "storage.write"}:
            return OSError(errno.ENOSPC, f"simulated at {point}")
        if point.startswith("storage."):
            return SrBackendFailure("", "", f"simulated at {point}")
        if point.startswith("migrate"):
            return VmMigrateFailed("", "", "", f"simulated at {point}")
        if point.endswith(".failed"):
            return XenApiError()
        return HypervisorUnavailable(f"simulated at {point}")

    def _create_master(self, number: int) -> MasterNode:
        return MasterNode(
            name=f"master{number}",
            disk=MemoryReplicaDisk(flush_s=self.random.choice((0.0, 0.003))),
            skew=timedelta(seconds=self.random.uniform(-2.0, 2.0)),
        )

    def machine(self, name: str) -> Machine:
        """Return the machine with this name, which must be in `machines`."""
        return next(machine for machine in self.machines if machine.name == name)

    def machine_of(self, node: Host | MasterNode) -> Machine | None:
        """Return the machine of a host or master, or None if it is not in `machines`."""
        return next((x for x in self.machines if node is x.host or node is x.master), None)

    def add_fence_devices(self, only: Collection[str] | None = None) -> None:
        """Give a fence device to every host, or to those whose UUID is in `only`.

        Call this before the masters start.
        """
        for host in (x for x in self.hosts if only is None or x.uuid in only):
            self.fence_devices[host.uuid] = MemoryFenceDevice(
                is_on=partial(self._has_power, host), switch=partial(self._switch_power, host)
            )

    def add_lun(self, scsi_id: str, *, has_reservations: bool = True) -> MemoryLun:
        """Add an empty LUN to the SAN. Call this before the checks are created."""
        if not self.san.luns:
            self.san_guests.start(self.loop)
        return self.san.add_lun(scsi_id, has_reservations=has_reservations)

    def _has_power(self, host: Host) -> bool:
        return self.store.has_power(host.name)

    def _switch_power(self, host: Host, is_on: bool) -> None:
        # The caller is a master's process, and the effect must outlive it.
        WORLD.copy().run(self.restore_power if is_on else self.cut_power, host)

    def _fencing(self, bus: ProcessBus) -> Fencing:
        key = MemoryKeyValue(bus, self.topics.leader_bucket, FINGERPRINT_KEY)
        return Fencing(
            self.fence_devices, key, wait_s_max=FENCE_AGENT_TIMEOUT_S, new_key=lambda: "key"
        )

    # --- processes

    def start_all(self) -> None:
        for master in self.masters:
            self.start_master(master)
        for host in self.hosts:
            self.start_agent(host)

    def start_master(self, node: MasterNode) -> None:
        """Start a new process for a master that is down, on the master's existing disk.

        Nothing happens while the master's machine has no power.
        """
        assert not node.is_up
        if (machine := self.machine_of(node)) is not None and machine.outage is not None:
            return
        node.start_count += 1
        process = node.process = Process(self.loop, node.name)
        bus = ProcessBus(self.broker, node.name, process)
        rng = random.Random(f"{node.name}/{node.start_count}/{self.random.random()}")
        sources = Sources(
            now=lambda: self.beginning + timedelta(seconds=self.loop.time()) + node.skew,
            new_id=lambda: str(uuid.UUID(int=rng.getrandbits(128), version=4)),
            compute=lambda function: asyncio.sleep(0, function()),
        )
        replica = cast("LogReplica", MemoryLogReplica(node.disk))
        sessions, metrics, audit = Sessions({}, sources=sources), Metrics(), AuditLog(replica)
        calls = ShellCalls(sessions, audit, HostQueries(bus, self.topics))
        node.api = Api(sessions, calls, sources=sources, metrics=metrics)
        candidacy = create_candidacy(
            bus, self.topics, node.name, node.start_count, self.lease_times
        )
        parts = MasterParts(
            name=node.name,
            address=node.name,
            url=f"http://{node.name}",
            pool_name=POOL,
            bus=bus,
            topics=self.topics,
            event_log=JetStreamLog(bus, self.topics),
            replica=replica,
            audit=audit,
            leadership=candidacy.leadership,
            master_registry=candidacy.master_registry,
            lease_times=self.lease_times,
            api=node.api,
            wall_clock_us=lambda: int(sources.now().timestamp() * 1_000_000),
            metrics=metrics,
            fencing=self._fencing(bus),
            sources=sources,
            alerts=NoAlertChannels(),
            send_to_pool=send_to_no_pool,
            savepoints=self.savepoints,
        )
        self._run_master(node, process, parts)

    def _run_master(self, node: MasterNode, process: Process, parts: MasterParts) -> None:
        api, bus, sources = parts.api, parts.bus, parts.sources
        access = TransferAccess(api, bus, self.topics, sources)
        api.installers, transfers = install_handlers(access), transfer_routes(access, send_tar)
        api.with_seeds = SeedReading(access)
        node.routes = {route.path: route.app for route in transfers}

        async def run() -> None:
            node.master = Master(parts)
            with parts.audit.feed.holding_open():
                await node.master.run()
            api.leader.close()

        self._supervise(process, run())

    def _hosts_time_us(self) -> int:
        now = self.beginning + timedelta(seconds=self.loop.time()) + self.hosts_skew
        return datetime_to_us(now)

    def start_agent(self, host: Host) -> None:
        """Start a new agent process on a host whose agent is down."""
        assert host.process is None or host.process.is_dead
        process = host.process = Process(self.loop, host.name)
        process.on_death.append(host.initiator.end_agent_tools)
        self._supervise(process, self._run_agent(host, process, self.hypervisor_of(host)))

    async def _connect_to_broker(self, host: Host, process: Process) -> Bus:
        return HostBus(self.broker, host.name, process, topics=self.topics, uuid=host.uuid)

    async def _run_agent(self, host: Host, process: Process, hypervisor: Hypervisor) -> None:
        config = AgentConfig(
            pool=self.topics.pool,
            nats_urls=("memory",),
            host_uuid=host.uuid,
            heartbeat_s=self.lease_times.heartbeat_s,
        )
        # Agents start at different times, so that they do not renew their leases at the same
        # moment.
        await asyncio.sleep(host.number * 0.37 % config.heartbeat_s)
        bus = await self.connect_host(host, process)
        if host.is_copy:
            request = LeaseRequest(
                host=host.uuid, machine=host.identity, is_copy=True, protocol=PROTOCOL_VERSION
            )
            await report_clone(bus, self.topics.lease(host.uuid), request)
        images, parts = self._create_storage(host, hypervisor)
        agent = host.agent = Agent(
            config,
            bus=bus,
            journal=await open_memory_journal(host.disk),
            hypervisor=hypervisor,
            storage=parts.storage,
            luns=parts.luns,
            daemon=host.daemon,
            coordinator=parts.coordinator,
            peers=ProcessPeers(self.network, host.name, process),
            watchdog=host.watchdog,
            wall_clock=self._hosts_time_us,
            images=images,
            files=MemoryReceivedFiles(images),
            libraries=MemoryLibraries(parts.storage, self.impairments[host.name]),
            shares=MemoryMounts(),
            heartbeat_store=MemoryHeartbeatStore(self.heartbeats, host.uuid, host.storage_stall),
            machine=host.identity,
            power=Power(
                stop=partial(self._stop_machine, host),
                is_stopping=partial(self._is_shutting_down, host),
            ),
        )
        agent.conditions.add(*map(_constant_probe, host.lasting_conditions))
        if self.direct_links.is_used:
            agent.transfers.streams = MemoryStreamServer(
                self.direct_links, process, agent.transfers
            )
        router = self._request_router(host, agent, MarkRequests(parts.storage))
        await bus.serve(self.topics.requests(host.uuid), router.dispatch)
        await agent.run()
        if agent.has_old_journal:
            host.disk.reset()
            self.loop.call_later(RESTART_DELAY_S, self._restart_agent, host, process, context=WORLD)

    def _create_storage(
        self, host: Host, hypervisor: Hypervisor
    ) -> tuple[MemoryImages, StorageParts]:
        def faults(point: str) -> Exception | None:
            return host.fault_at(f"storage.{point}")

        stall, initiator = host.storage_stall, host.initiator
        files = MemoryStorage(
            self.storage,
            host.name,
            faults=faults,
            stall=stall,
            impairments=self.impairments[host.name],
        )
        images = MemoryImages(self.storage, host.fault_at, stall=stall, initiator=initiator)
        clients = MemoryRbdClients(self.ceph, host.name, stall)
        ceph = CephHost(clients, hypervisor.inventory) if self.ceph.is_used else None
        return images, assemble_storage(initiator, files, faults, ceph)

    def _request_router(self, host: Host, agent: Agent, marks: MarkRequests) -> RequestRouter:
        async def probe_port(request: ProbePort) -> PortProbeResult:
            return self.boots.probe_port(host.name, request)

        vtpms = self.vtpms.stores[host.name].handle_request
        handlers = agent.transfers.handle, agent.supervisor.restart, probe_port, vtpms, marks.handle
        extra = self.extra_handlers(host) if self.extra_handlers else ()
        return RequestRouter(*handlers, *extra, may_answer=agent.lease.may_answer)

    def _poll_guest_agents(self, name: str) -> None:
        """Make a host query its guest agents now.

        A measured boot time already includes the real host's wait for its next periodic query.
        """
        host = next(host for host in self.hosts if host.name == name)

        async def poll(agent: Agent) -> None:
            with suppress(HypervisorUnavailable):
                async with anyio.create_task_group() as queries:
                    await agent._guests.poll_all(queries)

        if host.agent is not None and host.process is not None and not host.process.is_dead:
            host.process.spawn(poll(host.agent))

    def _restart_agent(self, host: Host, ended: Process) -> None:
        if host.process is ended and not self.fabric.is_dead(host.name):
            self.start_agent(host)

    def hypervisor_of(self, host: Host) -> Hypervisor:
        """Return a new connection to the host's simulated hypervisor."""
        create: Callable[..., Hypervisor] = WorldHypervisor
        if self.san.luns:
            create = partial(SanHypervisor, guests=self.san_guests, initiator=host.initiator)
        elif self.ceph.is_used:
            create = partial(CephHypervisor, ceph=self.ceph)
        return create(
            self.fabric,
            host.name,
            daemon=host.daemon,
            impairments=self.impairments,
            stall=host.storage_stall,
            timings=self.timings,
            machine=replace(host.machine, boot_id=str(host.boots)),
            faults=host.fault_at,
            description=host.description,
            boots=self.boots,
            vtpms=self.vtpms,
        )

    def _supervise(self, process: Process, main: Any) -> None:
        """Run the coroutine `main` in the process, and handle its exit.

        A normal exit marks the process as dead. A process that exits because its disk is full is
        restarted once there is space. Any other exception is recorded in `internal_errors`.
        """

        def on_exit(task: asyncio.Task[None]) -> None:
            if self.loop.is_over or process.is_dead:
                return
            error = None if task.cancelled() else task.exception()
            if error is not None and is_disk_full_error(error):
                process.kill()
                self.exited_on_full_disk.append(process)
                # There may be space again by now, because a master that cannot release its
                # leadership takes a long time to exit.
                nodes: list[MasterNode | Host] = [*self.masters, *self.hosts]
                # The process of a cloned machine belongs to none of these nodes.
                for node in [node for node in nodes if node.process is process]:
                    self.restart_after_full_disk(node)
            elif error is not None:
                self.internal_errors.append(f"{process.name} crashed with {error!r}")
            else:
                process.kill()

        process.spawn(main).add_done_callback(on_exit)

    def restart_after_full_disk(self, node: MasterNode | Host) -> None:
        """Restart a process that exited because its disk was full, if there is space now.

        The agent of a host that is off or shutting down is not restarted.
        """
        if node.disk.full_faults or node.process not in self.exited_on_full_disk:
            return
        self.exited_on_full_disk.remove(node.process)
        if not isinstance(node, Host):
            self.start_master(node)
        elif not node.is_shutting_down and not self.fabric.is_dead(node.name):
            self.start_agent(node)

    def kill_master(self, node: MasterNode, *, loses_records: int = 0) -> None:
        """Kill a master's process, and drop the last `loses_records` records of its log replica."""
        if node.process is not None:
            node.process.kill()
        if loses_records:
            node.disk.lose_last_records(loses_records)

    def kill_agent(self, host: Host) -> None:
        """Kill a host's agent. Its guests and its watchdog keep running."""
        self.on_death(host.name, has_power=True)
        if host.process is not None:
            host.process.kill()

    def cut_power(self, host: Host) -> None:
        """Cut a host's power, which stops its agent, guests and watchdog. Its disk survives.

        The master and the nats-servers of its machine stop too.
        """
        if (machine := self.machine_of(host)) is not None:
            self.power_off(machine)
        else:
            self._stop_host(host)

    def power_off(self, machine: Machine) -> None:
        """Cut the power of a whole machine, unless it is off."""
        if machine.outage is not None:
            return
        machine.outage = machine.disruption()
        machine.outage.began_at = self.loop.time()
        self.disruptions.append(machine.outage)
        machine.outages.append(machine.outage)
        if machine.host is not None:
            machine.release_locks = self.retain_locks(machine.host)
            self._stop_host(machine.host)
        if machine.master is not None:
            self.kill_master(machine.master)
        for server in machine.servers:
            self.broker.power_off_server(server)

    def power_on(self, machine: Machine) -> None:
        """Boot a whole machine, unless it is on. Its storage then releases its old disk locks."""
        if machine.outage is None:
            return
        machine.outage.ended_at, machine.outage = self.loop.time(), None
        machine.release_locks()
        for server in machine.servers:
            self.broker.power_on_server(server)
        if machine.master is not None:
            self.start_master(machine.master)
        if machine.host is not None:
            self._boot_host(machine.host)

    def retain_locks(self, host: Host) -> Callable[[], None]:
        """Retain the disk locks of a host's guests for `lock_times_s`, as its storage would.

        Returns:
            A function that releases the locks earlier.
        """
        locks = self.fabric.locks
        _, held = locks.locks_of(host.name)
        retained = {x: writes for x, writes in held.items() if self._lock_time_s(x)}
        locks.stale.append((host.name, retained))
        for disk in retained:
            self.loop.call_later(self._lock_time_s(disk), retained.pop, disk, None, context=WORLD)
        return retained.clear

    def _lock_time_s(self, disk_key: str) -> float:
        return self.lock_times_s.get(disk_key.rpartition("|")[0], 0.0)

    def _stop_host(self, host: Host) -> None:
        self.on_death(host.name, has_power=False)
        if host.process is not None:
            host.process.kill()
        host.watchdog.unplug()
        self.fabric.kill_host(host.name)
        host.initiator.power_off()
        self.network.handlers.pop(host.name, None)

    def copy_machine(self, host: Host, *, is_noticed: bool) -> Host:
        """Start and return a second machine with a clone of the host's disk.

        If `is_noticed`, the clone reports itself to the pool as a clone. It is not added to
        `hosts`.
        """
        copy = self._create_host(host.number, f"{host.name}-copy", host.uuid)
        # The clone's storage does not stall with the original's.
        copy.disk = deepcopy(host.disk, {id(host.disk.stall): StorageStall()})
        copy.is_copy = is_noticed
        self.start_agent(copy)
        return copy

    def shut_down(self, host: Host) -> None:
        """Start an orderly shutdown of a host, which powers off once its agent has exited."""
        process, host.is_shutting_down = host.process, True
        if process is not None and process.is_dead:
            self.cut_power(host)
        elif process is not None and host.agent is not None:
            process.on_death.append(lambda: self.cut_power(host))
            process.call(host.agent.stop)

    async def _is_shutting_down(self, host: Host) -> bool:
        return host.is_shutting_down

    async def _stop_machine(self, host: Host, command: StopMachine) -> None:
        """Schedule the shutdown or reboot that the pool commands, unless it is for another boot.

        The power is cut after SHUTDOWN_DELAY_S, unless the agent has died by then. A reboot
        restores it after another REBOOT_DELAY_S.
        """
        if command.boot_id != str(host.boots):
            return
        process = host.process

        def stop() -> None:
            if host.process is process and process is not None and not process.is_dead:
                self.cut_power(host)
                if command.reboots:
                    self.loop.call_later(
                        REBOOT_DELAY_S, self._boot_again, host, process, context=WORLD
                    )

        self.loop.call_later(SHUTDOWN_DELAY_S, stop, context=WORLD)

    def _boot_again(self, host: Host, stopped: Process) -> None:
        if host.process is stopped:  # The end of a fault may have restored the power already.
            self.restore_power(host)

    def restore_power(self, host: Host) -> None:
        """Boot a host that has no power, with a new boot ID, and start its machine's services."""
        if (machine := self.machine_of(host)) is not None:
            self.power_on(machine)
        else:
            self._boot_host(host)

    def _boot_host(self, host: Host) -> None:
        host.boots += 1
        host.daemon.forget_requests()
        host.booted_at = self.loop.time()
        host.is_shutting_down = False
        self.fabric.revive_host(host.name)
        self.start_agent(host)

    def record_leader_position(self, leader: str) -> None:
        """Record in the call history how far the named leader has applied the event log.

        Nothing is recorded if that master does not lead or is paused.
        """
        if len(self.history.known_at) >= self.broker.streams[self.topics.log_stream].last_sequence:
            return
        node = next((node for node in self.masters if node.name == leader), None)
        if node is not None and node.leads and node.process and not node.process.is_stopped:
            self.history.record_leader_position(node.position, self.loop.time())

    # --- clients

    @property
    def addresses(self) -> list[str]:
        """The addresses of all masters."""
        return [node.name for node in self.masters]

    @property
    def leader(self) -> MasterNode | None:
        return next((node for node in self.masters if node.leads), None)

    async def send_call(
        self, address: str, call: Call, *, timeout_s: float = 60.0
    ) -> Success | Failure:
        """Send one API call to a master over an unreliable connection, and record it.

        Raises:
            ConnectionDropped: the master is down or died during the call, the call timed out, or a
                fault dropped the response.
        """
        node = next((node for node in self.masters if node.name == address), None)
        await asyncio.sleep(self.random.uniform(0.0005, 0.003))
        if node is None or not node.is_up or node.api is None or node.process is None:
            raise ConnectionDropped(address)
        record = self.history.record_call(call, master=address, now=self.loop.time())
        response: asyncio.Future[Success | Failure] = self.loop.create_future()
        process, api = node.process, node.api
        is_remote = call.method.startswith("session.login") and call.parameters[0] == "token"
        peer = Remote(address="192.0.2.7") if is_remote else LocalRoot()

        async def serve() -> None:
            outcome = await api.call(call, peer)
            if not response.done():
                response.set_result(outcome)

        def drop() -> None:
            if not response.done():
                response.set_exception(ConnectionDropped(address))

        process.call(lambda: self.loop.create_task(serve()))
        process.on_death.append(drop)
        try:
            async with asyncio.timeout(timeout_s):
                outcome = await response
        except TimeoutError:
            raise ConnectionDropped(address) from None
        finally:
            process.on_death.remove(drop)
        if self.random.random() < self.client_drops:
            raise ConnectionDropped(address)
        self.history.record_response(record, outcome, now=self.loop.time())
        return outcome


def _constant_probe(condition: HostCondition) -> Probe:
    async def check() -> list[HostCondition]:
        return [condition]

    return Probe(name=" ".join(condition.key), dependency=condition.dependency, check=check)
