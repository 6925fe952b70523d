"""Kernel panics and watchdog resets, of real and simulated guests."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import Any

import pytest
from msgspec.structs import replace

from host_agent.shell.ports.hypervisor import Hypervisor
from host_agent.shell.qemu import console_logs
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from shared.protocol.fencing_exemptions import NONE_UNBOUND
from shared.protocol.messages import (
    DomainChange,
    DomainChanged,
    DomainState,
    SendSysrq,
    SendTrigger,
)
from shared.xenapi.enums import OnCrashBehaviour, VmTrigger
from tests.contract.guests.booting import SAID_S_MAX, Guest, booted, booted_linux
from tests.contract.hypervisors import config

CURRENT = {"hardware-version": "2"}
# The timeout with which the Linux guest arms its watchdog.
WATCHDOG_TIMEOUT_S = 8


async def next_change(hypervisor: Hypervisor) -> tuple[DomainChange, bool]:
    """Return the next change of a domain, and whether its watchdog has caused it."""
    events: Any = hypervisor.events()
    async with asyncio.timeout(SAID_S_MAX), aclosing(events):
        changed: DomainChanged = await anext(events)
    return changed.change, changed.is_by_watchdog


async def monitor(guest: Guest, *commands: str) -> None:
    """Run commands of QEMU's human monitor."""
    import libvirt_qemu

    def run(domain: Any) -> None:
        for command in commands:
            libvirt_qemu.qemuMonitorCommand(domain, command, 1)

    await guest.hypervisor.query_domain(guest.config.vm_uuid, 1, run)


@asynccontextmanager
async def armed_linux(arguments: str = "") -> AsyncIterator[Guest]:
    async with booted_linux(
        arguments=f"vmpool.crash=1 {arguments}",
        platform=CURRENT,
        actions_after_crash=OnCrashBehaviour.RESTART,
    ) as guest:
        await guest.says("watchdog armed")
        yield guest


async def test_a_simulated_watchdog_reset_is_distinguished_from_a_reboot() -> None:
    fabric, guest = SimulatedFabric(), config(platform=CURRENT)
    hypervisor = SimulatedHypervisor(fabric, "a")
    await hypervisor.open()
    await hypervisor.start(guest, paused=False)
    fabric.guest_hang(guest.vm_uuid)
    assert await next_change(hypervisor) == (DomainChange.REBOOTED, True)
    fabric.guest_reboot(guest.vm_uuid)
    assert await next_change(hypervisor) == (DomainChange.REBOOTED, False)


@pytest.mark.libvirt
async def test_a_guest_that_handles_its_panic_with_kdump_keeps_running() -> None:
    async with booted(platform=CURRENT, actions_after_crash=OnCrashBehaviour.RESTART) as guest:
        await monitor(guest, "o /b 0x505 2")  # PVPANIC_CRASH_LOADED
        await guest.says(rf"tick {guest.last_tick + 3} ")
        await guest.hypervisor.signal(guest.config.vm_uuid, 1, SendTrigger(trigger=VmTrigger.RESET))
        assert await next_change(guest.hypervisor) == (DomainChange.REBOOTED, False)


@pytest.mark.libvirt
@pytest.mark.nightly
async def test_the_watchdog_resets_a_hung_linux_but_not_a_paused_or_frozen_one() -> None:
    async with armed_linux() as guest:
        hypervisor, vm_uuid = guest.hypervisor, guest.config.vm_uuid
        await hypervisor.pause(vm_uuid, 1)
        # Fixed delay: the pause outlasts the timeout.
        await asyncio.sleep(1.5 * WATCHDOG_TIMEOUT_S)
        await hypervisor.unpause(vm_uuid, 1)
        await guest.says(rf"tick {guest.last_tick + 2} ")
        assert await hypervisor.freeze_guests(NONE_UNBOUND) == (vm_uuid,)
        # Fixed delay: the freeze outlasts the timeout.
        await asyncio.sleep(1.5 * WATCHDOG_TIMEOUT_S)
        await hypervisor.thaw_guests()
        await guest.says(rf"tick {guest.last_tick + WATCHDOG_TIMEOUT_S} ")
        assert guest.text.count("tick 1 ") == 1

        before = guest.said
        # SysRq-i kills all processes except init, including the one that feeds the watchdog.
        await hypervisor.signal(vm_uuid, 1, SendSysrq(key="i"))
        assert await next_change(hypervisor) == (DomainChange.REBOOTED, True)
        await guest.says(r"tick 1 ", after=before)


@pytest.mark.libvirt
@pytest.mark.nightly
async def test_a_linux_panic_is_a_crash_and_its_text_outlives_the_domain() -> None:
    async with armed_linux("panic=5") as guest:
        await guest.hypervisor.signal(guest.config.vm_uuid, 1, SendSysrq(key="c"))
        assert await next_change(guest.hypervisor) == (DomainChange.CRASHED, False)
        await guest.hypervisor.destroy(guest.config.vm_uuid, 1)
        tail = guest.hypervisor.console_logs.read(guest.config.vm_uuid, "")
        assert b"Kernel panic - not syncing: sysrq triggered crash" in tail.data


@pytest.mark.libvirt
async def test_a_real_console_log_continues_after_a_trim_and_never_prevents_a_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(console_logs, "LOG_BYTES_MAX", 0)
    async with booted() as guest:
        hypervisor, vm_uuid = guest.hypervisor, guest.config.vm_uuid
        hypervisor.console_logs.trim()
        await guest.says(r"tick \d+ ")
        await hypervisor.suspend(vm_uuid, 1, "image")
        before = guest.said
        await hypervisor.resume(vm_uuid, 2, "image")
        await hypervisor.unpause(vm_uuid, 2)
        await guest.says(r"tick \d+ ", after=before)
        await hypervisor.destroy(vm_uuid, 2)
        tail = hypervisor.console_logs.read(vm_uuid, "").data
        assert b"tick 1 " in tail
        assert b"\0" not in tail

        guest.console.unlink()
        guest.console.mkdir()
        started = await hypervisor.start(replace(guest.config, incarnation=3), paused=False)
        assert started.state is DomainState.RUNNING
