"""The RTC offsets and system clocks of real guests."""

import asyncio

import anyio
import pytest

from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from tests.contract.guests.booting import booted_linux
from tests.contract.guests.rtc import set_rtc
from tests.contract.hypervisors import ALL, EMBEDDED, WAIT_S_MAX, config, running_hypervisor


@pytest.mark.parametrize("kind", ALL)
async def test_a_guest_that_has_not_set_its_rtc_has_no_offset_to_report(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config(platform={"timeoffset": "3600"})
        await hypervisor.start(guest, paused=True)

        assert await hypervisor.clocks.rtc_offset(guest.vm_uuid) is None
        assert await hypervisor.clocks.rtc_offset(config().vm_uuid) is None


@pytest.mark.libvirt
@pytest.mark.parametrize(
    "platform", [{"timeoffset": "3600"}, pytest.param({}, marks=pytest.mark.nightly)]
)
async def test_an_offset_is_known_after_the_guest_has_stopped(platform: dict[str, str]) -> None:
    async with running_hypervisor(EMBEDDED) as hypervisor:
        assert isinstance(hypervisor, LibvirtHypervisor)
        guest, clocks = config(platform=platform), hypervisor.clocks
        await clocks.wait_for_rtc_changes()
        await hypervisor.start(guest, paused=True)
        await hypervisor.query_domain(guest.vm_uuid, 1, lambda domain: set_rtc(domain, 7_200))
        async with asyncio.timeout(WAIT_S_MAX):
            assert await clocks.wait_for_rtc_changes() == (guest.vm_uuid,)
        await hypervisor.query_domain(guest.vm_uuid, 1, lambda domain: domain.destroy())

        seen = await clocks.rtc_offset(guest.vm_uuid)
        assert seen is not None
        assert seen.offset_s == pytest.approx(7_200, abs=WAIT_S_MAX)


@pytest.mark.libvirt
@pytest.mark.nightly
async def test_a_new_agent_finds_the_offset_of_a_running_guest() -> None:
    async with running_hypervisor(EMBEDDED) as hypervisor:
        assert isinstance(hypervisor, LibvirtHypervisor)
        guest = config(platform={"hardware-version": "2"})
        await hypervisor.start(guest, paused=True)
        await hypervisor.query_domain(guest.vm_uuid, 1, lambda domain: set_rtc(domain, 7_200))
        await hypervisor.close()
        await hypervisor.open()

        assert guest.vm_uuid in await hypervisor.clocks.wait_for_rtc_changes()
        seen = await hypervisor.clocks.rtc_offset(guest.vm_uuid)
        assert seen is not None
        assert seen.offset_s == pytest.approx(7_200, abs=WAIT_S_MAX)


@pytest.mark.libvirt
@pytest.mark.nightly
async def test_the_clock_is_set_after_a_resume_and_after_a_pause() -> None:
    async with (
        booted_linux(arguments="vmpool.agent=1") as guest,
        anyio.create_task_group() as tasks,
    ):
        hypervisor, vm_uuid = guest.hypervisor, guest.config.vm_uuid
        await hypervisor.suspend(vm_uuid, 1, "image")
        await hypervisor.resume(vm_uuid, 2, "image")
        tasks.start_soon(hypervisor.clocks.correct_after_pauses)
        for _ in range(2):
            before = guest.said
            await hypervisor.unpause(vm_uuid, 2)
            await guest.says("lab guest: clock set", after=before)
            await hypervisor.pause(vm_uuid, 2)
        tasks.cancel_scope.cancel()
