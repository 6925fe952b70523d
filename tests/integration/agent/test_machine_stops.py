"""When a machine shuts down, its agent first has the host evacuated, if it can."""

import anyio

from host_agent.shell.agent import STOP_REPORT_INTERVAL_S
from host_agent.shell.power import Power
from shared.protocol.messages import CommandSucceeded, MachineStopping, StopMachine
from tests.support.agents import HOST, START, AgentTestBed, agent_test_bed, bodies, command
from vmpool.simulator.world.virtual_time import virtual

OFF = command("off", StopMachine(reboots=False, boot_id=""), vm_uuid=HOST)


async def lives(pool: AgentTestBed) -> bool:
    """Whether the agent still asks for leases."""
    before = len(pool.leader.requests)
    await anyio.sleep(5.0)
    return len(pool.leader.requests) > before


def power(stops: list[StopMachine], *, is_stopping: bool) -> Power:
    async def stop(wanted: StopMachine) -> None:
        stops.append(wanted)

    async def stopping() -> bool:
        return is_stopping

    return Power(stop=stop, is_stopping=stopping)


@virtual
async def test_the_agent_exits_once_the_pool_has_evacuated_the_host() -> None:
    stops: list[StopMachine] = []
    async with agent_test_bed() as pool:
        pool.power = power(stops, is_stopping=True)
        async with pool.agent() as agent:
            await pool.leader.send(HOST, START)
            await pool.leader.outcome("start")
            agent.stop()
            await anyio.sleep(STOP_REPORT_INTERVAL_S + 1)
            assert len(bodies(await pool.leader.reports(), MachineStopping)) == 2
            assert await lives(pool)
            await pool.leader.send(HOST, OFF)
            await anyio.sleep(1.0)
            assert not await lives(pool)
    assert stops == []  # Its system does that already.


@virtual
async def test_the_agent_exits_without_evacuation_if_unheard_or_only_it_is_restarted() -> None:
    async with agent_test_bed() as pool:
        pool.power = power([], is_stopping=True)
        async with pool.agent() as agent:
            await anyio.sleep(3.0)
            agent.stop()
            assert await lives(pool)
            pool.leader.is_silent = True
            await anyio.sleep(60.0)
            assert not await lives(pool)
    async with agent_test_bed() as pool, pool.agent() as agent:
        pool.leader.extra_s = 120.0
        agent.stop()
        await anyio.sleep(1.0)
        assert not await lives(pool)


@virtual
async def test_an_evacuation_outlasts_a_short_outage_of_the_leader_but_not_a_long_one() -> None:
    async with agent_test_bed() as pool:
        pool.power, pool.leader.extra_s = power([], is_stopping=True), 60.0
        async with pool.agent() as agent:
            await pool.leader.send(HOST, START)
            await pool.leader.outcome("start")
            agent.stop()
            pool.leader.is_silent = True
            await anyio.sleep(25.0)
            pool.leader.is_silent = False
            assert await lives(pool)
            pool.leader.is_silent = True
            await anyio.sleep(60.0)
            assert not await lives(pool)


@virtual
async def test_a_host_that_is_told_to_stop_does() -> None:
    stops: list[StopMachine] = []
    async with agent_test_bed() as pool:
        pool.power = power(stops, is_stopping=False)
        async with pool.agent():
            await pool.leader.send(HOST, OFF)
            assert isinstance(await pool.leader.outcome("off"), CommandSucceeded)
    assert stops == [OFF.action]
