"""A guest's file systems are frozen for a snapshot, and vmpool thaws exactly its own freezes."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from uuid import uuid4

import anyio
import libvirt_qemu
import pytest

from host_agent.core.guest_agent.freeze_marker import has_freeze_marker
from host_agent.shell.libvirt import quiescing
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.ports import cleanups
from shared.protocol.cleanups import CleanupChanged
from shared.protocol.storage import DiskConfig
from shared.xenapi.enums import Quiescence
from shared.xenapi.errors import XenApiError
from tests.contract.guests.booting import SAID_S_MAX, Guest, booted_linux

pytestmark = pytest.mark.libvirt


async def new_disk(directory: Path) -> tuple[DiskConfig]:
    path = str(directory / f"{uuid4()}.qcow2")
    await anyio.run_process(["qemu-img", "create", "-f", "qcow2", path, "1M"])
    return (DiskConfig(device="vda", source=path, format="qcow2"),)


class AgentGuest:
    """A Linux guest with one disk and the emulated guest agent."""

    def __init__(self, guest: Guest, directory: Path) -> None:
        self.guest, self.directory, self.hypervisor = guest, directory, guest.hypervisor
        self.domain = guest.config.vm_uuid, 1
        self.reports: list[bool] = []

    async def execute(self, command: str) -> object:
        request = json.dumps({"execute": command})
        response = await self.hypervisor.query_domain(
            *self.domain, lambda x: libvirt_qemu.qemuAgentCommand(x, request, int(SAID_S_MAX), 0)
        )
        return json.loads(response)["return"]

    async def is_frozen(self) -> bool:
        return await self.execute("guest-fsfreeze-status") == "frozen"

    async def snapshot(self) -> Quiescence:
        return await self.hypervisor.switch_quiesced(*self.domain, await new_disk(self.directory))

    async def wait_for_thaw(self) -> None:
        async def is_unmarked() -> bool | None:
            xml = await self.hypervisor.query_domain(*self.domain, lambda x: x.XMLDesc(0))
            return not has_freeze_marker(xml) or None

        await self.guest.until(is_unmarked, "the marker is removed")
        assert not await self.is_frozen()

    async def wait_for_report(self, *, is_overdue: bool) -> None:
        async def is_reported() -> bool | None:
            return self.reports[-1:] == [is_overdue] or None

        await self.guest.until(is_reported, "the thaw is reported")

    @asynccontextmanager
    async def running_loops(self, hypervisor: LibvirtHypervisor) -> AsyncIterator[None]:
        async def report(changed: CleanupChanged) -> None:
            self.reports.append(changed.is_overdue)

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(hypervisor.quiescer.run)
            tasks.start_soon(hypervisor.cleanups.run, report)
            yield
            tasks.cancel_scope.cancel()

    @asynccontextmanager
    async def new_agent(self) -> AsyncIterator[None]:
        await self.hypervisor.close()
        successor = self.hypervisor = LibvirtHypervisor(self.hypervisor._settings)
        await successor.open()
        try:
            async with self.running_loops(successor):
                yield
        finally:
            await successor.close()


@asynccontextmanager
async def agent_guest(directory: Path) -> AsyncIterator[AgentGuest]:
    async with booted_linux(arguments="vmpool.agent=1", disks=await new_disk(directory)) as guest:
        vm = AgentGuest(guest, directory)
        await guest.until(lambda: vm.hypervisor.query_guest_agent(*vm.domain), "its agent responds")
        yield vm


async def test_own_freezes_are_thawed_even_if_late_and_other_freezes_are_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quiescing, "STATUS_TIMEOUT_S", quiescing.FREEZE_TIMEOUT_S)
    async with agent_guest(tmp_path) as vm, vm.running_loops(vm.hypervisor):
        overlays = await new_disk(tmp_path)
        for expected in (Quiescence.QUIESCED, Quiescence.UNKNOWN):  # The command is repeated.
            assert await vm.hypervisor.switch_quiesced(*vm.domain, overlays) is expected
            assert not await vm.is_frozen()

        with pytest.raises(XenApiError):
            await vm.hypervisor.switch_quiesced(
                *vm.domain, (DiskConfig(device="vdz", source="/x"),)
            )
        assert not await vm.is_frozen()

        await vm.execute("guest-fsfreeze-freeze")
        assert await vm.snapshot() is Quiescence.FAILED
        assert await vm.is_frozen()
        await vm.execute("guest-fsfreeze-thaw")

        await vm.execute("lab-delay-freeze")
        monkeypatch.setattr(quiescing, "FREEZE_TIMEOUT_S", 1)
        assert await vm.snapshot() is Quiescence.FAILED
        await vm.wait_for_thaw()


async def test_a_thaw_outlasts_the_agent_and_a_suspend_and_is_reported_when_overdue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quiescing, "STATUS_TIMEOUT_S", quiescing.FREEZE_TIMEOUT_S)
    monkeypatch.setattr(cleanups, "OVERDUE_AFTER_S", 0.1)
    async with agent_guest(tmp_path) as vm:
        await vm.execute("lab-refuse-thaw")
        await vm.snapshot()
        async with vm.new_agent():
            await vm.wait_for_report(is_overdue=True)
        await vm.hypervisor.suspend(*vm.domain, "image")

        async with vm.new_agent():
            vm.domain = vm.domain[0], 2
            await vm.hypervisor.resume(*vm.domain, "image")
            await vm.hypervisor.unpause(*vm.domain)
            await vm.execute("lab-allow-thaw")
            await vm.wait_for_thaw()
            await vm.wait_for_report(is_overdue=False)


@pytest.mark.nightly
async def test_a_snapshot_that_hangs_does_not_keep_the_guest_frozen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quiescing, "FROZEN_S_MAX", 0.1)
    async with agent_guest(tmp_path) as vm:
        result = await vm.hypervisor.quiescer.run_frozen(
            *vm.domain, overlays=await new_disk(tmp_path), switch=vm.wait_for_thaw
        )
        assert result is Quiescence.FAILED
