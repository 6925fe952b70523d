"""The agent reports which part of a resize it has plugged in, and what the guest uses."""

from msgspec.structs import replace

from host_agent.core.domains.hotplug import OnlineResources
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from shared.protocol.messages import CommandSucceeded, GrowDomain, StartDomain
from tests.support.agents import HOST, START, agent_test_bed, command
from vmpool.simulator.world.virtual_time import virtual


class IgnoresNewVcpus(SimulatedHypervisor):
    async def bring_online(self, vm_uuid: str, incarnation: int) -> OnlineResources:
        return OnlineResources(vcpus=1)


@virtual
async def test_missing_headroom_and_unused_vcpus_are_reported() -> None:
    assert isinstance(START.action, StartDomain)
    start = StartDomain(config=replace(START.action.config, vcpus_limit=16))
    async with agent_test_bed() as pool:
        pool.hypervisor = IgnoresNewVcpus
        async with pool.agent():
            await pool.leader.send(HOST, replace(START, action=start))
            await pool.leader.send(HOST, command("grow", GrowDomain(memory=4 << 30, vcpus=4)))
            outcome = await pool.leader.outcome("grow")

    assert isinstance(outcome, CommandSucceeded)
    assert outcome.observation is not None
    assert outcome.observation.vcpus == 4
    assert "without slots for more memory" in outcome.remark
    assert "uses only 1 of its 4 VCPUs" in outcome.remark
