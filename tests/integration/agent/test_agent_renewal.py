"""A lease renewal waits neither for the journal nor for the hypervisor."""

import threading
from collections.abc import Callable

import anyio
import pytest

from host_agent.shell.agent import Agent
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from host_agent.shell.reports import storage_watch
from host_agent.shell.simulated.hypervisor import no_faults
from host_agent.shell.simulated.machine import SimulatedTimings
from shared.protocol.fencing_exemptions import UnboundGuests
from shared.protocol.messages import (
    CommandSucceeded,
    DestroyDomain,
    DomainChange,
    DomainChanged,
    StartDomain,
)
from tests.support.agents import (
    HOST,
    START,
    VM,
    AgentTestBed,
    agent_test_bed,
    bodies,
    command,
    domain,
    host_uuid,
)
from vmpool.simulator.world.virtual_time import virtual

pytestmark = pytest.mark.usefixtures("internal_errors")

SLOW_S = 120.0


async def assert_lease_stays_valid(agent: Agent, each_second: Callable[[], None]) -> None:
    for _ in range(60):
        each_second()
        await anyio.sleep(1.0)
        assert anyio.current_time() < agent.lease.guard.valid_until


def add_peer(pool: AgentTestBed) -> None:
    pool.leader.peers = {host_uuid(each): f"host{each}" for each in (1, 2)}


@virtual
async def test_a_stalled_journal_does_not_cost_the_lease() -> None:
    """Every grant has a new term and a new guest list, which the agent must store."""
    async with agent_test_bed() as pool, pool.agent(1) as agent:
        await anyio.sleep(2.0)
        pool.disks[1].flush_s = SLOW_S
        before = pool.leader.requests[-1]
        add_peer(pool)

        def change_grant() -> None:
            pool.leader.term += 1
            term = pool.leader.term
            pool.leader.unbound = UnboundGuests(version=(term, 1), vms=(f"vm{term}",))

        await assert_lease_stays_valid(agent, change_grant)

        # The leader must not rely on anything that a restarted agent would not know.
        last = pool.leader.requests[-1]
        assert (last.unbound_known, last.peers_known) == (before.unbound_known, before.peers_known)
        pool.disks[1].flush_s = 0.0
        await anyio.sleep(SLOW_S)
        assert pool.leader.requests[-1].unbound_known == (pool.leader.term, 1)
        assert pool.leader.requests[-1].peers_known != before.peers_known


@virtual
async def test_a_host_that_was_declared_dead_renews_while_its_kills_are_being_reported() -> None:
    async with agent_test_bed() as pool:
        add_peer(pool)
        pool.timings = SimulatedTimings(call_s=20.0)
        async with pool.agent(1) as agent:
            await anyio.sleep(25.0)
            await pool.leader.send(HOST, START)
            await pool.leader.outcome("start", within_s=300.0)
            pool.leader.host_epoch = 1
            await anyio.sleep(2.0)
            assert pool.running() == []
            assert not agent.lease.may_start()

            await assert_lease_stays_valid(agent, lambda: None)

            assert agent.lease.may_start()


def refuse_connections(point: str) -> Exception | None:
    return HypervisorUnavailable("it does not respond") if point == "open" else None


async def leave_a_guest(pool: AgentTestBed) -> None:
    """Start a guest with an agent that then dies, and make the hypervisor unavailable."""
    add_peer(pool)
    async with pool.agent(1):
        await pool.leader.send(HOST, START)
        await pool.leader.outcome("start")
    pool.faults = refuse_connections


@virtual
async def test_guests_keep_their_lease_if_an_agent_starts_without_its_hypervisor() -> None:
    async with agent_test_bed() as pool:
        await leave_a_guest(pool)
        async with pool.agent(1) as agent:
            await assert_lease_stays_valid(agent, lambda: None)
            assert pool.running() == [VM]

            pool.faults = no_faults
            await pool.leader.send(HOST, command("destroy", DestroyDomain()))
            assert isinstance(await pool.leader.outcome("destroy"), CommandSucceeded)


@virtual
async def test_an_agent_without_its_hypervisor_kills_guests_that_were_restarted() -> None:
    async with agent_test_bed() as pool:
        await leave_a_guest(pool)
        async with pool.agent(1):
            await anyio.sleep(2.0)
            assert pool.running() == [VM]

            pool.leader.host_epoch = 1
            await anyio.sleep(2.0)

            assert (pool.running(), pool.frozen()) == ([], [])


@virtual
async def test_a_host_without_guests_requests_no_lease_until_its_hypervisor_responds() -> None:
    """After a reboot, a lease would keep the pool from restarting the host's VMs elsewhere."""
    async with agent_test_bed() as pool:
        pool.faults = refuse_connections
        async with pool.agent(1):
            await anyio.sleep(SLOW_S)
            assert not pool.leader.requests

            pool.faults = no_faults
            await anyio.sleep(5.0)
            assert pool.leader.requests


@virtual
async def test_an_agent_without_its_hypervisor_reports_its_kills() -> None:
    async with agent_test_bed() as pool:
        await leave_a_guest(pool)
        async with pool.agent(1):
            await anyio.sleep(2.0)
            pool.leader.host_epoch = 1
            await anyio.sleep(5.0)

            (report,) = bodies(await pool.leader.reports(), DomainChanged)
            assert (report.change, report.observation.vm_uuid) == (DomainChange.FENCED, VM)


@virtual
async def test_after_the_watchdog_has_acted_an_agent_needs_its_hypervisor_for_a_lease() -> None:
    """The agent could not report the killed guest, so a lease would keep that guest down."""
    async with agent_test_bed() as pool:
        add_peer(pool)
        unbound = host_uuid(9)
        pool.leader.unbound = UnboundGuests(version=(1, 1), vms=(unbound,))
        async with pool.agent(1):
            start = command("unbound", StartDomain(config=domain(unbound)), vm_uuid=unbound)
            await pool.leader.send(HOST, START, start)
            await anyio.sleep(5.0)
        pool.faults = refuse_connections
        await anyio.sleep(SLOW_S)
        assert pool.running() == [unbound]
        pool.leader.requests.clear()

        async with pool.agent(1):
            await anyio.sleep(SLOW_S)
            assert not pool.leader.requests

            pool.faults = no_faults
            await anyio.sleep(5.0)
            assert pool.leader.requests


@virtual
async def test_an_agent_that_waits_for_its_hypervisor_can_be_stopped() -> None:
    async with agent_test_bed() as pool:
        pool.faults = refuse_connections
        async with pool.agent(1) as agent:
            await anyio.sleep(2.0)
            agent.stop()
            pool.faults = no_faults
            await anyio.sleep(SLOW_S)

            assert not pool.leader.requests


async def test_an_agent_without_its_hypervisor_watches_the_storage_of_its_guests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Self-fencing needs the result to kill frozen guests whose locks would block a restart."""
    monkeypatch.setattr(storage_watch, "PROBE_INTERVAL_S", 0.01)
    listed = threading.Event()

    def list_mounts() -> storage_watch.Mounts:
        listed.set()
        return {}

    async with agent_test_bed() as pool:
        await leave_a_guest(pool)
        pool.guest_files = storage_watch.GuestFiles(list_mounts, images=list, shared_mounts=list)
        async with pool.agent(1):
            assert await anyio.to_thread.run_sync(listed.wait, SLOW_S)
