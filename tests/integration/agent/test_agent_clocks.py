"""The agent reports RTC offsets promptly, within a rate limit, and before a guest's end."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
from msgspec.structs import replace

from host_agent.shell.ports.notifier import Notifier
from host_agent.shell.simulated.clocks import SimulatedClocks
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from shared.protocol.messages import (
    DestroyDomain,
    DomainChanged,
    RestartDomain,
    RtcOffsetSeen,
    StartDomain,
)
from tests.support.agents import HOST, VM, AgentTestBed, agent_test_bed, bodies, command, domain
from vmpool.simulator.world.virtual_time import virtual


class SettableClocks(SimulatedClocks):
    """The clocks of a host whose only guest sets its RTC."""

    def __init__(self) -> None:
        self._seen: RtcOffsetSeen | None = None
        self._changed = Notifier()

    async def set(self, offset_s: int, *, then_wait_s: float = 1.0) -> None:
        self._seen = RtcOffsetSeen(vm_uuid=VM, incarnation=1, offset_s=offset_s)
        self._changed.notify()
        await anyio.sleep(then_wait_s)

    async def rtc_offset(self, vm_uuid: str) -> RtcOffsetSeen | None:
        return self._seen

    async def wait_for_rtc_changes(self) -> tuple[str, ...]:
        await self._changed.wait()
        return (VM,)


@asynccontextmanager
async def a_guest() -> AsyncIterator[tuple[AgentTestBed, SettableClocks]]:
    settable = SettableClocks()

    class WithClocks(SimulatedHypervisor):
        clocks: SimulatedClocks = settable

    async with agent_test_bed() as pool:
        pool.hypervisor = WithClocks
        async with pool.agent():
            await pool.leader.send(HOST, command("start", StartDomain(config=domain())))
            await pool.leader.outcome("start")
            yield pool, settable


async def offsets(pool: AgentTestBed) -> list[int]:
    return [seen.offset_s for seen in bodies(await pool.leader.reports(), RtcOffsetSeen)]


@virtual
async def test_an_offset_is_reported_immediately_and_its_repetitions_are_not() -> None:
    async with a_guest() as (pool, clocks):
        for offset_s in (83, 84, 82):
            await clocks.set(offset_s)
            assert await offsets(pool) == [83]


@virtual
async def test_a_guest_that_keeps_setting_its_rtc_is_limited_and_its_last_offset_arrives() -> None:
    async with a_guest() as (pool, clocks):
        for number in range(1, 101):
            await clocks.set(100 * number)
        assert len(await offsets(pool)) == 10
        await anyio.sleep(3_600.0)
        assert (await offsets(pool))[10:] == [10_000]


@virtual
async def test_a_postponed_offset_is_reported_before_the_guests_end() -> None:
    for is_commanded in (True, False):
        async with a_guest() as (pool, clocks):
            for number in range(1, 21):
                await clocks.set(100 * number)
            if is_commanded:
                await pool.leader.send(HOST, command("end", DestroyDomain()))
            else:
                pool.fabric.guest_power_off(VM)
            await anyio.sleep(5.0)
            reported = [report.body for report in await pool.leader.reports()]
            last = reported.index(RtcOffsetSeen(vm_uuid=VM, incarnation=1, offset_s=2_000))
            assert not any(isinstance(body, DomainChanged) for body in reported[:last])


@virtual
async def test_a_restarted_guest_has_the_offset_that_it_set_last() -> None:
    async with a_guest() as (pool, clocks):
        await clocks.set(7_200)
        restart = RestartDomain(config=replace(domain(), incarnation=2), clean=False, timeout_s=60)
        await pool.leader.send(HOST, command("restart", restart, incarnation=2))
        await pool.leader.outcome("restart")
        guest = pool.fabric.get("host1", VM)
        assert guest is not None
        assert guest.config.platform["timeoffset"] == "7200"
