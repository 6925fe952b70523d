"""Guest metrics without a guest agent, and the hypervisor's counters for a guest."""

import asyncio

import pytest

from tests.contract.hypervisors import ALL, WAIT_S_MAX, config, running_hypervisor


@pytest.mark.parametrize("kind", ALL)
async def test_a_guest_without_an_agent_reports_nothing(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config(1)
        await hypervisor.start(guest, paused=False)

        assert await hypervisor.query_guest_agent(guest.vm_uuid, 1) is None
        assert await hypervisor.query_guest_agent(guest.vm_uuid, 2) is None
        assert await hypervisor.query_filesystems(guest.vm_uuid, 1) is None
        assert await hypervisor.query_filesystems(config().vm_uuid, 1) is None
        assert await hypervisor.query_guest_agent(config().vm_uuid, 1) is None


@pytest.mark.parametrize("kind", ALL)
async def test_a_guests_vcpu_time_only_increases(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config(1, vcpus_max=2, vcpus_at_startup=2, platform={"vmpool-is-busy": "true"})
        await hypervisor.start(guest, paused=False)

        first = second = await hypervisor.vcpu_times(guest.vm_uuid, 1)
        async with asyncio.timeout(WAIT_S_MAX):
            while sum(first) >= sum(second):
                await asyncio.sleep(0.1)
                second = await hypervisor.vcpu_times(guest.vm_uuid, 1)

        assert len(first) == len(second) == 2
        assert all(was <= now for was, now in zip(first, second, strict=True))
        assert await hypervisor.vcpu_times(guest.vm_uuid, 2) == ()
