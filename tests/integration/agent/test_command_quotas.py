"""One user's commands delay neither the pool's restarts nor the commands of other users."""

import anyio
import pytest
from msgspec.structs import replace

from host_agent.shell.commands import vm_queues
from host_agent.shell.commands.start_slots import StartSlots
from host_agent.shell.simulated.machine import SimulatedTimings
from shared.limits.quotas import HOST_COMMANDS, POOL, Quota
from shared.protocol.messages import HostCommand, StartDomain
from tests.support import agents
from vmpool.simulator.world.virtual_time import virtual

FLOOD = 48
MEMORY = 4 << 20


def start(number: int, owner: str) -> HostCommand:
    uuid = f"00000000-0000-4000-8000-{number:012}"
    config = replace(agents.domain(uuid), memory_static_max=MEMORY, memory_target=MEMORY)
    command = agents.command(f"{owner}/{number}", StartDomain(config=config), vm_uuid=uuid)
    return replace(command, owner=owner)


@virtual
async def test_a_flood_of_starts_delays_neither_restarts_nor_other_users() -> None:
    async with agents.agent_test_bed() as pool:
        pool.timings = SimulatedTimings(start_s=10.0)
        async with pool.agent():
            await pool.leader.send(agents.HOST, *(start(x, "eve") for x in range(FLOOD)))
            await anyio.sleep(5.0)
            restarts = [start(100 + x, POOL) for x in range(8)]
            await pool.leader.send(agents.HOST, start(200, "bob"), *restarts)
            await anyio.sleep(20.0)
            assert {x.command_id for x in restarts} <= (await pool.leader.outcomes()).keys()
            await anyio.sleep(10.0)
            assert "bob/200" in await pool.leader.outcomes()
            await anyio.sleep(60.0)
            assert len(await pool.leader.outcomes()) == FLOOD + 9


@virtual
async def test_commands_above_the_quota_run_when_they_are_sent_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    quota = Quota(resource=HOST_COMMANDS.resource, total_max=9, per_user_max=2, reserved=1)
    monkeypatch.setattr(vm_queues, "HOST_COMMANDS", quota)
    commands = [*(start(x, "eve") for x in range(3)), start(3, "bob"), start(4, POOL)]
    async with agents.one_host() as pool:
        await pool.leader.send(agents.HOST, *commands)
        await anyio.sleep(10.0)
        assert set(await pool.leader.outcomes()) == {"eve/0", "eve/1", "bob/3", "/4"}
        await pool.leader.send(agents.HOST, commands[2])
        await pool.leader.outcome("eve/2")


@virtual
async def test_a_cancelled_wait_keeps_no_slot() -> None:
    slots = StartSlots(1)
    async with slots.slot("eve"):
        with anyio.move_on_after(1.0):
            async with slots.slot("bob"):
                pytest.fail("the only slot is in use")
    with anyio.fail_after(1.0):
        async with slots.slot("eve"):
            pass


@virtual
async def test_a_start_on_stalled_storage_takes_no_slot_from_other_srs() -> None:
    slots = StartSlots(1)
    with anyio.fail_after(1.0):
        async with slots.slot("eve", ["/stalled/a.raw"]), slots.slot("eve", ["/healthy/b.raw"]):
            pass
