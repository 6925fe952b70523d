"""A test bed for host agents on virtual time.

It consists of an in-memory message bus, simulated hosts, and a fake leader without an event log.
The leader makes no decisions: it grants leases, sends the test's commands, and records the reports.
"""

import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from typing import Any

import anyio

from host_agent.config import AgentConfig
from host_agent.shell.agent import Agent
from host_agent.shell.power import Power
from host_agent.shell.reports.storage_watch import GuestFiles
from host_agent.shell.simulated.actions import IGNORES_SHUTDOWN
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.hypervisor import Faults, SimulatedHypervisor
from host_agent.shell.simulated.hypervisor import no_faults as never_fails
from host_agent.shell.simulated.machine import SimulatedTimings
from host_agent.shell.simulated.storage import SimulatedStorage
from shared.messaging.bus import BusUnavailable
from shared.messaging.nats_bus import NatsBus
from shared.messaging.topics import Topics
from shared.protocol.codec import decode, encode
from shared.protocol.fencing_exemptions import UnboundGuests
from shared.protocol.messages import (
    CommandBatch,
    CommandFailed,
    CommandSucceeded,
    DomainConfig,
    HostAction,
    HostCommand,
    HostReport,
    LeaseGranted,
    LeaseRefused,
    LeaseRequest,
    MigrateDomain,
    ReportBatch,
    StartDomain,
)
from shared.protocol.migration import IncomingVmPermit
from shared.protocol.version import PROTOCOL_VERSION
from shared.settings.ha_timeout import PLANNED_RESTART_S
from vmpool.simulator.memory.broker import LinkFaults, MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus
from vmpool.simulator.memory.heartbeats import MemoryHeartbeatStore, SharedHeartbeats
from vmpool.simulator.memory.journal import MemoryJournalDisk, open_memory_journal
from vmpool.simulator.memory.peers import MemoryPeers, PeerNetwork
from vmpool.simulator.memory.stall import StorageStall
from vmpool.simulator.memory.watchdog import MemoryWatchdog

POOL = "lab"
VM = "11111111-1111-1111-1111-111111111111"
HOST = "aaaaaaaa-0000-0000-0000-000000000001"
LEASE_S = 6.0
FENCE_S = 3.0


def host_uuid(number: int) -> str:
    """Return the UUID of the host with this number, counted from 1."""
    return f"aaaaaaaa-0000-0000-0000-{number:012d}"


def domain(
    vm_uuid: str = VM, *, incarnation: int = 1, platform: dict[str, str] | None = None
) -> DomainConfig:
    """Return the configuration of a domain with one vCPU and 1 GiB of memory."""
    return DomainConfig(
        vm_uuid=vm_uuid,
        name_label="guest",
        incarnation=incarnation,
        memory_static_max=1 << 30,
        memory_target=1 << 30,
        vcpus_max=1,
        vcpus_at_startup=1,
        platform=platform or {},
    )


def command(
    command_id: str,
    action: HostAction,
    *,
    vm_uuid: str = VM,
    incarnation: int = 1,
    term: int = 1,
) -> HostCommand:
    """Return a command for an agent, by default about the first incarnation of `VM`."""
    return HostCommand(
        command_id=command_id,
        task=f"task of {command_id}",
        term=term,
        vm_uuid=vm_uuid,
        incarnation=incarnation,
        action=action,
    )


START = command("start", StartDomain(config=domain()))
SHUTDOWN_IGNORING_DOMAIN = domain(platform={IGNORES_SHUTDOWN: "true"})


class FakeLeader:
    """A leader that grants leases, sends the test's commands, and records reports.

    It records lease requests in `requests` and report batches in `batches`. It refuses leases to
    the hosts in `refused`, and ignores all lease requests while `is_silent` is set. If `reply` is
    set, it is the encoded response to all lease requests.
    """

    def __init__(self, bus: MemoryBus | NatsBus) -> None:
        self.host_epoch = 0
        self.may_thaw = True
        self.is_restored = False
        self.dead_hosts: dict[str, int] = {}
        self.extra_s = 0.0
        self.unbound: UnboundGuests | None = None
        self.arrivals: tuple[IncomingVmPermit, ...] = ()
        self.bus = bus
        self.topics = Topics(POOL)
        self.term = 1
        self.is_silent = False
        self.peers: dict[str, str] = {}
        self.refused: set[str] = set()
        self.refusal = "no_authority"
        self.reply: bytes | None = None
        self.requests: list[LeaseRequest] = []
        self.batches: list[tuple[HostReport, ...]] = []
        # The latest time at which a host may consider the last granted lease valid, including its
        # grace period.
        self.granted_until = 0.0
        self.report_messages_received = 0

    async def serve(self) -> None:
        """Subscribe to lease requests and reports, and return immediately."""
        await self.bus.serve(self.topics.all_leases, self._grant)
        await self.bus.serve(self.topics.all_reports, self._receive_reports)

    async def _grant(self, _: str, data: bytes) -> bytes | None:
        request = decode(data, LeaseRequest)
        self.requests.append(request)
        if self.is_silent or self.reply:
            return self.reply
        if request.host in self.refused:
            refused = LeaseRefused(term=self.term, reason=self.refusal, protocol=PROTOCOL_VERSION)
            return encode(refused)
        granted = LeaseGranted(
            term=self.term,
            lease_s=LEASE_S,
            fence_s=FENCE_S,
            peers=dict(self.peers),
            host_epoch=self.host_epoch,
            may_thaw=self.may_thaw,
            is_restored=self.is_restored,
            dead_hosts=self.dead_hosts,
            # An agent that announces its restart gets the grace period for a planned restart.
            extra_s=self.extra_s or (PLANNED_RESTART_S if request.returns else 0.0),
            unbound=self.unbound,
            protocol=PROTOCOL_VERSION,
            arrivals=self.arrivals if request.arriving else (),
        )
        self.granted_until = anyio.current_time() + granted.lease_s + granted.extra_s
        return encode(granted)

    async def send(self, host: str, *commands: HostCommand) -> None:
        """Send commands to the host with this UUID, and wait until its agent acknowledges them."""
        await self.send_bytes(host, encode(CommandBatch(commands=commands)))

    async def send_bytes(self, host: str, data: bytes) -> None:
        """Send an encoded command batch to a host, retrying until its agent acknowledges it."""
        while True:
            try:
                await self.bus.request(self.topics.commands(host), data, timeout_s=1.0)
            except BusUnavailable:
                await anyio.sleep(0.1)
            else:
                return

    def _receive_reports(self, _: str, data: bytes) -> bytes:
        self.report_messages_received += 1
        reports = decode(data, ReportBatch).reports
        if reports not in self.batches:  # otherwise it is a retry after a lost response
            self.batches.append(reports)
        return b""

    async def reports(self) -> list[HostReport]:
        """Return all reports so far."""
        await anyio.sleep(0.001)
        return [report for batch in self.batches for report in batch]

    async def outcomes(self) -> dict[str, CommandSucceeded | CommandFailed]:
        """Return the latest outcome of each finished command, by command ID."""
        found: dict[str, CommandSucceeded | CommandFailed] = {}
        for report in await self.reports():
            if isinstance(report.body, CommandSucceeded | CommandFailed):
                found[report.body.command_id] = report.body
        return found

    async def outcome(
        self, command_id: str, *, within_s: float = 60.0
    ) -> CommandSucceeded | CommandFailed:
        """Wait for the outcome of a command. Raise TimeoutError after `within_s` seconds."""
        with anyio.fail_after(within_s):
            while True:
                found = await self.outcomes()
                if command_id in found:
                    return found[command_id]
                await anyio.sleep(0.05)


class AgentTestBed:
    """An in-memory pool with a fake leader. Hosts are numbered from 1."""

    def __init__(self) -> None:
        self.broker = MemoryBroker(random.Random(1))
        self.broker.ensure_streams(Topics(POOL))
        self.fabric = SimulatedFabric()
        self.storage: dict[str, bytes] = {}
        self.network = PeerNetwork()
        self.leader = FakeLeader(MemoryBus(self.broker, "leader"))
        self.disks: dict[int, MemoryJournalDisk] = {}
        self.watchdogs: dict[int, MemoryWatchdog] = {}
        self.timings = SimulatedTimings()
        self.faults: Faults = never_fails
        self.hypervisor: type[SimulatedHypervisor] = SimulatedHypervisor
        self.power = Power()
        self.guest_files: GuestFiles | None = None
        self.notes = SharedHeartbeats(random.Random(1))
        self.config = AgentConfig(pool=POOL, nats_urls=("memory",), host_uuid=host_uuid(1))

    def _fault_at(self, point: str) -> Exception | None:
        return self.faults(point)

    def running(self) -> list[str]:
        """Return the VM UUIDs of the running guests on all hosts."""
        return [guest.vm_uuid for guest in self.fabric.running_guests()]

    def frozen(self) -> list[str]:
        """Return the VM UUIDs of the first host's frozen guests."""
        return [x.config.vm_uuid for x in self.fabric.domains("host1") if x.is_frozen]

    @asynccontextmanager
    async def agent(self, number: int = 1) -> AsyncIterator[Agent]:
        """Run the agent of host `number` during the block, and kill it at the end.

        The unsynced tail of its command journal is lost. Its guests keep running.
        """
        name = f"host{number}"
        bus = MemoryBus(self.broker, name)
        disk = self.disks.setdefault(number, MemoryJournalDisk(f"journal{number}"))
        hypervisor = self.hypervisor(self.fabric, name, timings=self.timings, faults=self._fault_at)
        watchdog = self.watchdogs.setdefault(number, MemoryWatchdog(hypervisor))
        agent = Agent(
            replace(self.config, host_uuid=host_uuid(number)),
            bus=bus,
            journal=await open_memory_journal(disk),
            hypervisor=hypervisor,
            storage=SimulatedStorage(self.storage, name),
            peers=MemoryPeers(self.network, name),
            watchdog=watchdog,
            wall_clock=lambda: 0,
            power=self.power,
            guest_files=self.guest_files,
            heartbeat_store=MemoryHeartbeatStore(self.notes, host_uuid(number), StorageStall()),
        )
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(agent.run)
            try:
                yield agent
            finally:
                tasks.cancel_scope.cancel()
        await bus.close()

    def isolate(self, number: int) -> None:
        """Disconnect host `number` from the message bus in both directions."""
        faults = LinkFaults(is_cut_up=True, is_cut_down=True)
        self.broker.set_faults(faults, client=f"host{number}")

    def reconnect(self) -> None:
        """Clear all faults of the message bus."""
        self.broker.clear_faults()


@asynccontextmanager
async def agent_test_bed() -> AsyncIterator[AgentTestBed]:
    """Yield a test bed whose leader is serving requests. No agent is running yet."""
    pool = AgentTestBed()
    await pool.leader.serve()
    yield pool
    await pool.leader.bus.close()


@asynccontextmanager
async def one_host() -> AsyncIterator[AgentTestBed]:
    """Yield a test bed with the agent of host 1 running."""
    async with agent_test_bed() as pool, pool.agent():
        yield pool


@asynccontextmanager
async def two_hosts(*, migrate_s: float) -> AsyncIterator[AgentTestBed]:
    """Yield a test bed with two agents and a guest on host 1; migrations take `migrate_s`."""
    async with agent_test_bed() as pool:
        pool.timings = SimulatedTimings(migrate_s=migrate_s)
        async with pool.agent(1), pool.agent(2):
            await pool.leader.send(HOST, START)
            await pool.leader.outcome("start")
            yield pool


@asynccontextmanager
async def pool_of(count: int) -> AsyncIterator[AgentTestBed]:
    """Yield a test bed with `count` hosts that are each other's peers, and a guest on host 1."""
    async with agent_test_bed() as pool, AsyncExitStack() as agents:
        pool.leader.peers = {host_uuid(each): f"host{each}" for each in range(1, count + 1)}
        for number in range(1, count + 1):
            await agents.enter_async_context(pool.agent(number))
        await anyio.sleep(2.0)
        await pool.leader.send(HOST, START)
        await pool.leader.outcome("start")
        yield pool


async def seconds_until_fenced(pool: AgentTestBed, *, within_s: float = 30.0) -> float:
    """Wait until no guest is running, and return the elapsed time in seconds."""
    began = anyio.current_time()
    with anyio.fail_after(within_s):
        while True:
            if not pool.running():
                break
            await anyio.sleep(0.01)
    return anyio.current_time() - began


def bodies(reports: list[HostReport], kind: type) -> list[Any]:
    """Return the bodies of the reports that are of type `kind`."""
    return [report.body for report in reports if isinstance(report.body, kind)]


def migrate(number: int) -> MigrateDomain:
    """Return the action that migrates a guest to host `number`."""
    uri = f"simulated://host{number}"
    return MigrateDomain(destination_host=host_uuid(number), destination_uri=uri, migrate_uri=uri)
