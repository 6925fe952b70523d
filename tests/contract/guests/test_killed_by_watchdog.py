"""Guests that the watchdog killed for a frozen or dead agent do not count as crashed."""

import asyncio
import os
import signal

import pytest

from host_agent.shell.ports.hypervisor import Hypervisor
from host_agent.shell.qemu.processes import find_guests
from shared.protocol.messages import DomainChange, DomainState
from tests.contract.hypervisors import EMBEDDED, config, listening, running_hypervisor

pytestmark = pytest.mark.libvirt


async def killed_guest(hypervisor: Hypervisor) -> str:
    """Start a guest, kill its process, wait until libvirt notices, and yield its VM.

    No event listener runs meanwhile.
    """
    guest = config()
    await hypervisor.start(guest, paused=False)
    os.kill(find_guests()[guest.vm_uuid], signal.SIGKILL)
    async with asyncio.timeout(60.0):
        while (seen := await hypervisor.observe(guest.vm_uuid)) and seen.domid >= 0:  # noqa: ASYNC110 - nobody may listen
            await asyncio.sleep(0.05)
    assert seen is not None
    assert (seen.state, seen.ended) == (DomainState.CRASHED, DomainChange.CRASHED)
    return guest.vm_uuid


async def test_a_frozen_agent_reports_that_its_guests_were_killed() -> None:
    async with running_hypervisor(EMBEDDED) as hypervisor:
        await killed_guest(hypervisor)

        assert await hypervisor.destroy_all_fast() == ()

        async with listening(hypervisor) as listener:
            seen = await listener.wait_for(DomainChange.FENCED)
            assert (seen.state, seen.ended) == (DomainState.SHUTOFF, DomainChange.FENCED)
            assert await hypervisor.inventory() == (seen,)
            assert listener.changes == [DomainChange.FENCED]


async def test_an_agent_that_was_dead_shows_that_its_guests_were_killed() -> None:
    async with running_hypervisor(EMBEDDED) as hypervisor:
        await killed_guest(hypervisor)
        await hypervisor.close()
        await hypervisor.open()

        assert await hypervisor.destroy_all_fast() == ()

        (seen,) = await hypervisor.inventory()
        assert (seen.state, seen.ended) == (DomainState.SHUTOFF, DomainChange.FENCED)
