"""A real guest's reactions to live operations, observed on its serial console."""

import re
from pathlib import Path

import pytest

from shared.protocol.messages import (
    AttachDisk,
    DetachDisk,
    DomainChange,
    GuestInfo,
    NicConfig,
    SendSysrq,
    SendTrigger,
    SetDomainMemory,
)
from shared.xenapi.enums import VmTrigger
from tests.contract.guests.booting import MIB, Guest, booted, booted_linux
from tests.contract.guests.devices import a_disk
from tests.contract.hypervisors import listening
from tests.contract.storage.srs import needs_qemu

pytestmark = pytest.mark.libvirt

MAC = "02:00:00:00:00:07"


async def test_a_reset_reboots_in_the_same_domain_and_the_power_button_stops_the_guest() -> None:
    async with booted() as guest, listening(guest.hypervisor) as listener:
        vm_uuid, before = guest.config.vm_uuid, guest.said
        await guest.hypervisor.signal(vm_uuid, 1, SendTrigger(trigger=VmTrigger.RESET))
        assert (await listener.wait_for(DomainChange.REBOOTED)).incarnation == 1
        await guest.says(r"tick 1 cpus=1 ", after=before)

        await guest.hypervisor.signal(vm_uuid, 1, SendTrigger(trigger=VmTrigger.POWER))
        await guest.says(r"power button", after=before)
        await listener.wait_for(DomainChange.POWERED_OFF)


@needs_qemu
async def test_linux_reacts_to_every_live_operation(tmp_path: Path) -> None:
    """One boot for everything that takes Linux's own drivers, as it takes long.

    But for processors: newer kernels take them while they run only where they know the hypervisor,
    not under emulation.
    """
    nics = (NicConfig(device="0", mac=MAC, bridge=""),)
    async with booted_linux(arguments="vmpool.agent=1", nics=nics) as guest:
        await its_agent_answers(guest)
        hypervisor, vm_uuid = guest.hypervisor, guest.config.vm_uuid
        await its_balloon_takes_memory_and_gives_it_back(guest)

        disk, before = a_disk(tmp_path, "vda"), guest.said
        await hypervisor.change(vm_uuid, 1, AttachDisk(disk=disk))
        plugged = await guest.says(r"blocks=vda ", after=before)
        await hypervisor.change(vm_uuid, 1, DetachDisk(device="vda", timeout_s=20.0))
        await guest.says(r"blocks=- ", after=plugged)

        await hypervisor.signal(vm_uuid, 1, SendSysrq(key="h"))
        await guest.says(r"(?i)sysrq: HELP")
        await hypervisor.signal(vm_uuid, 1, SendTrigger(trigger=VmTrigger.NMI))
        await guest.says(r"NMI received")
        await hypervisor.request_shutdown(vm_uuid, 1)
        await guest.says(r"power button")


async def its_agent_answers(guest: Guest) -> None:
    async def ask() -> GuestInfo | None:
        return await guest.hypervisor.query_guest_agent(guest.config.vm_uuid, 1)

    assert await guest.until(ask, "its agent answers") == GuestInfo(
        agent_version="8.2.0",
        system={"id": "lab", "pretty-name": "Lab Linux 3", "version-id": "3.1"},
        hostname="lab-guest",
        addresses={MAC: ("192.0.2.7",)},
    )
    assert await guest.hypervisor.query_filesystems(guest.config.vm_uuid, 1) == (("/", 4, 10),)
    await guest.hypervisor.pause(guest.config.vm_uuid, 1)
    assert await guest.hypervisor.query_guest_agent(guest.config.vm_uuid, 1) is None
    await guest.hypervisor.unpause(guest.config.vm_uuid, 1)


async def its_balloon_takes_memory_and_gives_it_back(guest: Guest) -> None:
    def counted() -> int:
        """What the guest itself counts is a little less than what it was given."""
        return int(re.findall(r"tick \d+ cpus=\d mem=(\d+) ", guest.text)[-1]) << 10

    for target, least in ((160 * MIB, 64 * MIB), (256 * MIB, 180 * MIB)):
        await guest.hypervisor.change(guest.config.vm_uuid, 1, SetDomainMemory(target=target))

        async def reached(target: int = target, least: int = least) -> bool | None:
            seen = await guest.hypervisor.observe(guest.config.vm_uuid)
            assert seen is not None
            return (seen.memory_actual == target and least < counted() < target) or None

        await guest.until(reached, f"its balloon is at {target}")
