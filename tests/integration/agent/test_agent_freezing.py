"""A host without a lease freezes its guests.

Only a valid lease thaws them, and they never block a restart.
"""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
import pytest

from host_agent.core.control.storage_heartbeat import HeartbeatRecord
from host_agent.shell import agent
from host_agent.shell.lease.self_fencing import AGENT_TIMEOUT_S
from host_agent.shell.lease.share_heartbeats import ShareHeartbeats
from shared.protocol.codec import encode
from shared.protocol.messages import REPLACED, DomainChange, DomainChanged, GuestsThawed
from tests.support.agents import (
    HOST,
    LEASE_S,
    START,
    VM,
    AgentTestBed,
    agent_test_bed,
    bodies,
    host_uuid,
    pool_of,
    seconds_until_fenced,
)
from vmpool.simulator.memory.heartbeats import MemoryHeartbeatStore, SharedHeartbeats
from vmpool.simulator.memory.stall import StorageStall
from vmpool.simulator.world.virtual_time import virtual

pytestmark = pytest.mark.usefixtures("internal_errors")

GRACE_S = 30.0
TOLERATED_S = LEASE_S + GRACE_S


def cut_network(pool: AgentTestBed) -> None:
    pool.network.reaches = lambda *_: False
    pool.leader.is_silent = True


@asynccontextmanager
async def pool_with_frozen_guest() -> AsyncIterator[AgentTestBed]:
    """Three hosts in an outage of the whole network that has lasted for minutes."""
    async with pool_of(3) as pool:
        pool.leader.extra_s = GRACE_S
        await anyio.sleep(2.0)
        cut_network(pool)
        assert await seconds_until_fenced(pool, within_s=60.0) > GRACE_S
        await anyio.sleep(120.0)
        assert pool.frozen() == [VM]
        yield pool


async def assert_killed_without_running(pool: AgentTestBed, *, within_s: float = 5.0) -> None:
    with anyio.fail_after(within_s):
        while pool.frozen():  # noqa: ASYNC110 - virtual time
            await anyio.sleep(0.01)
    assert pool.running() == []


@virtual
async def test_a_guest_resumes_after_an_outage_of_the_whole_network() -> None:
    async with pool_with_frozen_guest() as pool:
        pool.leader.is_silent = False
        await anyio.sleep(5.0)

        assert pool.running() == [VM]
        reports = await pool.leader.reports()
        (thawed,) = bodies(reports, GuestsThawed)
        assert (thawed.vm_uuids, thawed.frozen_s) == ((VM,), pytest.approx(120.0, abs=3.0))
        assert bodies(reports, DomainChanged) == []


@virtual
async def test_a_guest_thaws_only_when_the_watchdog_has_the_new_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A watchdog that still acts on the expired deadline would kill the running guest."""
    async with pool_with_frozen_guest() as pool:
        with monkeypatch.context() as patch:
            patch.setattr(pool.watchdogs[1], "is_up_to_date", lambda: False)
            pool.leader.is_silent = False
            await anyio.sleep(5.0)
            assert pool.frozen() == [VM]

        await anyio.sleep(0.1)
        assert pool.running() == [VM]


@pytest.mark.parametrize(
    ("setting", "value"),
    [("host_epoch", 1), ("may_thaw", False)],
    ids=["declared dead", "restored pool"],
)
@virtual
async def test_a_lease_that_does_not_cover_a_frozen_guest_kills_it(
    setting: str, value: object
) -> None:
    async with pool_with_frozen_guest() as pool:
        setattr(pool.leader, setting, value)
        pool.leader.is_silent = False

        await assert_killed_without_running(pool)

        await anyio.sleep(5.0)
        (change,) = bodies(await pool.leader.reports(), DomainChanged)
        assert change.change is DomainChange.FENCED


@virtual
async def test_a_refusal_thaws_nothing_and_a_replaced_host_kills_its_guests() -> None:
    async with pool_with_frozen_guest() as pool:
        pool.leader.is_silent, pool.leader.refused = False, set(pool.leader.peers)
        await anyio.sleep(10.0)
        assert pool.frozen() == [VM]

        pool.leader.refusal = REPLACED
        await assert_killed_without_running(pool)

        await anyio.sleep(3.0)
        last = next(x for x in reversed(pool.leader.requests) if x.host == HOST)
        assert not last.has_frozen_guests


def let_peers_report(pool: AgentTestBed, channel: str) -> None:
    """Give the first host's peers leases, and let it hear of them only through this channel."""
    pool.leader.is_silent, pool.leader.refused = False, {HOST}
    pool.notes.is_available = channel == "storage"
    pool.network.reaches = lambda *_: channel == "network"


@pytest.mark.parametrize("channel", ["storage", "network"])
@virtual
async def test_a_frozen_guest_is_killed_when_peers_have_held_leases_for_the_timeout(
    channel: str,
) -> None:
    async with pool_with_frozen_guest() as pool:
        let_peers_report(pool, channel)
        await anyio.sleep(TOLERATED_S - 1.0)
        assert pool.frozen() == [VM]

        await assert_killed_without_running(pool, within_s=8.0)


@pytest.mark.parametrize("channel", ["storage", "network"])
@virtual
async def test_a_frozen_guest_is_killed_when_a_peer_reports_that_its_host_is_declared_dead(
    channel: str,
) -> None:
    async with pool_with_frozen_guest() as pool:
        pool.leader.dead_hosts = {HOST: 1}
        let_peers_report(pool, channel)

        await assert_killed_without_running(pool, within_s=8.0)


@asynccontextmanager
async def pool_whose_agent_left_a_frozen_guest() -> AsyncIterator[AgentTestBed]:
    async with agent_test_bed() as pool:
        pool.leader.peers = {host_uuid(each): f"host{each}" for each in (1, 2)}
        async with pool.agent(1):
            await anyio.sleep(2.0)
            await pool.leader.send(HOST, START)
            await pool.leader.outcome("start")
            cut_network(pool)
            await anyio.sleep(100.0)
        assert pool.frozen() == [VM]
        yield pool


@virtual
async def test_the_watchdog_kills_frozen_guests_of_an_agent_that_does_not_return() -> None:
    async with pool_whose_agent_left_a_frozen_guest() as pool:
        await assert_killed_without_running(pool, within_s=AGENT_TIMEOUT_S + 1.0)


@virtual
async def test_a_restarted_agent_resumes_the_frozen_guests() -> None:
    async with pool_whose_agent_left_a_frozen_guest() as pool, pool.agent(1):
        await anyio.sleep(100.0)
        assert pool.frozen() == [VM]
        pool.leader.is_silent = False
        await anyio.sleep(3.0)
        assert pool.running() == [VM]


@virtual
async def test_an_agent_that_has_lost_its_journal_kills_the_frozen_guests() -> None:
    async with pool_whose_agent_left_a_frozen_guest() as pool:
        pool.disks[1].reset()
        pool.leader.is_silent = False
        async with pool.agent(1):
            await assert_killed_without_running(pool)


@pytest.fixture
def second_share(monkeypatch: pytest.MonkeyPatch) -> SharedHeartbeats:
    """Put all guests on an NFS share that always responds, and return the heartbeats there."""
    shared = SharedHeartbeats(random.Random(1), is_available=True)

    def heartbeats(_mounts: object) -> ShareHeartbeats:
        return ShareHeartbeats(
            lambda: ["/second"], lambda _, host: MemoryHeartbeatStore(shared, host, StorageStall())
        )

    monkeypatch.setattr(agent, "ShareHeartbeats", heartbeats)
    monkeypatch.setattr(
        agent.Agent,
        "_responding_shared_storage",
        lambda _, vms: {vm: {"/second": -1e9} for vm in vms},
    )
    return shared


@pytest.mark.usefixtures("second_share")
@virtual
async def test_a_guest_on_a_second_share_is_frozen_and_resumes() -> None:
    async with pool_with_frozen_guest() as pool:
        pool.leader.is_silent = False
        await anyio.sleep(5.0)
        assert pool.running() == [VM]


@pytest.mark.usefixtures("second_share")
@pytest.mark.parametrize("is_declared_dead", [True, False])
@virtual
async def test_a_frozen_guest_is_killed_when_the_second_share_shows_a_failover(
    *, is_declared_dead: bool
) -> None:
    async with pool_with_frozen_guest() as pool:
        pool.leader.dead_hosts = {HOST: 1} if is_declared_dead else {}
        let_peers_report(pool, "neither")

        within_s = 12.0 if is_declared_dead else TOLERATED_S + 15.0
        await assert_killed_without_running(pool, within_s=within_s)


@virtual
async def test_a_frozen_guest_is_killed_if_its_share_responds_but_takes_no_heartbeat(
    second_share: SharedHeartbeats,
) -> None:
    async with pool_with_frozen_guest() as pool:
        second_share.is_available = False
        await assert_killed_without_running(pool, within_s=TOLERATED_S + 5.0)


@virtual
async def test_a_forged_heartbeat_on_a_second_share_stops_no_running_guest(
    second_share: SharedHeartbeats,
) -> None:
    async with pool_of(3) as pool:
        pool.leader.extra_s = GRACE_S
        await anyio.sleep(2.0)
        cut_network(pool)
        for count in range(int(GRACE_S / 2)):
            forged = HeartbeatRecord(question=f"forged/{count}", dead_hosts={HOST: 99})
            second_share.written[host_uuid(2)] = [encode(forged)]
            await anyio.sleep(1.0)
        assert pool.running() == [VM]
