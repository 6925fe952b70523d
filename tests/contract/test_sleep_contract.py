"""The hypervisor contract for guests that suspend themselves to RAM.

See docs/design/guests.md#clocks-mtu-and-sleep.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

import libvirt_qemu
import pytest

from host_agent.shell.libvirt import actions
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.ports.hypervisor import Hypervisor
from host_agent.shell.simulated.actions import HAS_AGENT
from shared.protocol.fencing_exemptions import NONE_UNBOUND
from shared.protocol.messages import DomainChange, DomainState, SendTrigger, SetDomainMemory
from shared.xenapi.enums import VmTrigger
from tests.contract.guests.booting import MIB, booted
from tests.contract.hypervisors import EMBEDDED, SIMULATED, config, running_hypervisor

# Sets SLP_EN and the sleep type of S3 in ACPI's control register, as an operating system does.
ENTER_S3: Final = "o /h 0x604 0x2400"
SLEEP_TIMEOUT_S: Final = 30.0


@pytest.fixture(autouse=True)
def quick_wake(monkeypatch: pytest.MonkeyPatch) -> None:
    """These guests have no drivers to resume."""
    monkeypatch.setattr(actions, "WAKE_DURATION_S", 0.2)


@asynccontextmanager
async def a_guest(kind: str) -> AsyncIterator[tuple[Hypervisor, str]]:
    platform = {"acpi_s3": "true", HAS_AGENT: "true"}
    if kind == EMBEDDED:
        async with booted(platform=platform) as guest:
            yield guest.hypervisor, guest.config.vm_uuid
    else:
        async with running_hypervisor(kind) as hypervisor:
            started = await hypervisor.start(config(platform=platform), paused=False)
            yield hypervisor, started.vm_uuid


async def is_asleep(hypervisor: Hypervisor, vm_uuid: str) -> bool:
    seen = await hypervisor.observe(vm_uuid)
    return seen is not None and seen.is_asleep


async def put_to_sleep(hypervisor: Hypervisor, vm_uuid: str) -> None:
    def enter_s3(domain: Any) -> None:
        libvirt_qemu.qemuMonitorCommand(domain, ENTER_S3, 1)

    async with asyncio.timeout(SLEEP_TIMEOUT_S):
        # The register does not exist while the firmware restarts.
        while not await is_asleep(hypervisor, vm_uuid):
            if isinstance(hypervisor, LibvirtHypervisor):
                await hypervisor.query_domain(vm_uuid, 1, enter_s3)
            else:
                await hypervisor.signal(vm_uuid, 1, SendTrigger(trigger=VmTrigger.SLEEP))
            await asyncio.sleep(0.1)


@pytest.mark.parametrize(
    "kind", [SIMULATED[0], pytest.param(EMBEDDED, marks=[pytest.mark.libvirt, pytest.mark.nightly])]
)
async def test_queries_leave_a_guest_asleep_and_operations_wake_it(kind: str) -> None:
    async with a_guest(kind) as (hypervisor, vm_uuid):
        await put_to_sleep(hypervisor, vm_uuid)
        assert await hypervisor.query_guest_agent(vm_uuid, 1) is None
        assert not await hypervisor.request_agent_shutdown(vm_uuid, 1, 5.0)
        await hypervisor.wake(vm_uuid, 2)
        assert await is_asleep(hypervisor, vm_uuid)

        assert not (await hypervisor.change(vm_uuid, 1, SetDomainMemory(target=60 * MIB))).is_asleep
        await put_to_sleep(hypervisor, vm_uuid)
        assert (await hypervisor.pause(vm_uuid, 1)).state is DomainState.PAUSED
        await hypervisor.unpause(vm_uuid, 1)
        await put_to_sleep(hypervisor, vm_uuid)
        await hypervisor.suspend(vm_uuid, 1, "image")
        await hypervisor.resume(vm_uuid, 2, "image")
        resumed = await hypervisor.unpause(vm_uuid, 2)
        assert (resumed.state, resumed.is_asleep) == (DomainState.RUNNING, False)


@pytest.mark.parametrize("kind", [SIMULATED[0], pytest.param(EMBEDDED, marks=pytest.mark.libvirt)])
async def test_a_sleeping_guest_is_listed_as_running_and_is_fenced(kind: str) -> None:
    """It can wake at any time, for example by its RTC alarm (I1)."""
    async with a_guest(kind) as (hypervisor, vm_uuid):
        await put_to_sleep(hypervisor, vm_uuid)
        (seen,) = await hypervisor.inventory()
        assert (seen.state, seen.is_asleep) == (DomainState.RUNNING, True)

        assert await hypervisor.freeze_guests(NONE_UNBOUND) == (vm_uuid,)
        assert await hypervisor.thaw_guests() == (vm_uuid,)
        assert await hypervisor.destroy_all_fast() == (vm_uuid,)
        assert [x.ended for x in await hypervisor.inventory()] in ([], [DomainChange.FENCED])


@pytest.mark.libvirt
@pytest.mark.parametrize(("machine", "device"), [("pc", "PIIX4_PM"), ("q35", "ICH9-LPC")])
async def test_qemu_offers_only_the_selected_sleep_states(machine: str, device: str) -> None:
    def read_disabled(domain: Any) -> list[int]:
        path = _path_of(domain, device)
        return [_qmp(domain, "qom-get", path=path, property=f"disable_s{x}") for x in (3, 4)]

    guest = config(platform={"hardware-version": "2", "device-model": machine, "acpi_s4": "1"})
    async with running_hypervisor(EMBEDDED) as hypervisor:
        assert isinstance(hypervisor, LibvirtHypervisor)
        await hypervisor.start(guest, paused=True)
        assert await hypervisor.query_domain(guest.vm_uuid, 1, read_disabled) == [1, 0]


def _path_of(domain: Any, device: str) -> str:
    """Return the QOM path of a chipset device. QEMU 10 has PIIX4_PM inside the south bridge."""
    parents = ["/machine/unattached"]
    for parent in parents:
        for child in _qmp(domain, "qom-list", path=parent):
            if child["type"] == f"child<{device}>":
                return f"{parent}/{child['name']}"
            if child["type"].startswith("child<PIIX"):
                parents.append(f"{parent}/{child['name']}")
    raise AssertionError(f"the machine has no {device}")


def _qmp(domain: Any, command: str, **arguments: str) -> Any:
    request = {"execute": command, "arguments": arguments}
    return json.loads(libvirt_qemu.qemuMonitorCommand(domain, json.dumps(request), 0))["return"]
