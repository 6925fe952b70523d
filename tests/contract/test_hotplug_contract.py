"""The hypervisor contract for growing a guest: DIMMs, VCPUs and devices within its headroom."""

import re
from pathlib import Path
from typing import Any, Final

import pytest

from host_agent.core.domains.hotplug import OnlineResources
from shared.protocol.hotplug import MEMORY_SLOTS, MEMORY_STEP, MIB
from shared.protocol.messages import AttachDisk, AttachNic, GrowDomain, NicConfig
from shared.xenapi.errors import OperationNotAllowed, VmPciBusFull
from tests.contract.guests.booting import booted_linux
from tests.contract.guests.devices import a_disk
from tests.contract.hypervisors import EMBEDDED, SIMULATED, config, running_hypervisor

on_hosts_with_hotplug = pytest.mark.parametrize(
    "kind", [*SIMULATED, pytest.param(EMBEDDED, marks=pytest.mark.libvirt)]
)
BOOT: Final = 64 * MIB
HEADROOM: Final[dict[str, Any]] = {"memory_limit": 4096 * MIB, "vcpus_limit": 16}


@on_hosts_with_hotplug
async def test_growth_is_idempotent_and_survives_a_suspend(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest, size = config(**HEADROOM), BOOT + MEMORY_STEP
        started = await hypervisor.start(guest, paused=False)
        assert (started.memory_size, started.vcpus) == (BOOT, 1)

        growth = GrowDomain(memory=size, vcpus=2)
        states = [await hypervisor.change(guest.vm_uuid, 1, growth) for _ in range(2)]
        await hypervisor.suspend(guest.vm_uuid, 1, "image")
        states.append(await hypervisor.resume(guest.vm_uuid, 2, "image"))
        await hypervisor.unpause(guest.vm_uuid, 2)
        again = await hypervisor.change(guest.vm_uuid, 2, GrowDomain(memory=size + MEMORY_STEP))

        assert [(x.memory_size, x.memory_actual, x.vcpus) for x in states] == [(size, size, 2)] * 3
        assert again.memory_size == size + MEMORY_STEP
        assert await hypervisor.bring_online(guest.vm_uuid, 2) == OnlineResources()


@on_hosts_with_hotplug
async def test_growth_beyond_the_headroom_is_refused_with_its_limit(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config(**HEADROOM)
        await hypervisor.start(guest, paused=False)

        async def assert_refused(growth: GrowDomain, limit: str) -> None:
            before = await hypervisor.observe(guest.vm_uuid)
            with pytest.raises(OperationNotAllowed, match=limit):
                await hypervisor.change(guest.vm_uuid, 1, growth)
            assert await hypervisor.observe(guest.vm_uuid) == before

        await assert_refused(GrowDomain(memory=BOOT + 4096 * MIB), "4096 MiB")
        await assert_refused(GrowDomain(memory=BOOT + MIB), "128 MiB")
        await assert_refused(GrowDomain(vcpus=17), "16")
        for dimms in range(1, MEMORY_SLOTS + 1):
            await hypervisor.change(guest.vm_uuid, 1, GrowDomain(memory=BOOT + dimms * MEMORY_STEP))
        await assert_refused(GrowDomain(memory=BOOT + 20 * MEMORY_STEP), "16 memory slots")


@pytest.mark.libvirt
@pytest.mark.nightly
async def test_linux_uses_a_hot_plugged_dimm() -> None:
    async with booted_linux(arguments="memhp_default_state=online", **HEADROOM) as guest:
        await guest.hypervisor.change(guest.config.vm_uuid, 1, GrowDomain(memory=1024 * MIB))

        async def has_grown() -> bool | None:
            return int(re.findall(r" mem=(\d+) ", guest.text)[-1]) * 1024 > 800 * MIB or None

        await guest.until(has_grown, "it counts the new memory")


@on_hosts_with_hotplug
async def test_a_device_without_a_slot_is_refused_and_changes_nothing(
    kind: str, tmp_path: Path
) -> None:
    guest = config(platform={"device-model": "q35", "hardware-version": "2"})
    async with running_hypervisor(kind) as hypervisor:
        seen, changes = await hypervisor.start(guest, paused=False), list[AttachDisk]()
        with pytest.raises(VmPciBusFull):  # noqa: PT012 - the number of slots varies
            for letter in "abcdefghijkl":
                changes.append(AttachDisk(disk=a_disk(tmp_path, f"vd{letter}")))
                seen = await hypervisor.change(guest.vm_uuid, 1, changes[-1])
        nic = NicConfig(device="0", mac="02:00:00:00:00:01", bridge="")
        with pytest.raises(VmPciBusFull):
            await hypervisor.change(guest.vm_uuid, 1, AttachNic(nic=nic))

        assert len(seen.disks or ()) >= 8
        assert await hypervisor.change(guest.vm_uuid, 1, changes[0]) == seen
