"""A guest that a host failure has stopped restarts with its latest UEFI variables."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from host_agent.core.firmware.efi_variables import export_variables, nvram_image
from host_agent.shell.qemu import variable_copies
from host_agent.shell.qemu.firmware import nvram_template
from host_agent.shell.qemu.variable_copies import VariableCopies, with_copied_variables
from host_agent.shell.qemu.vtpm_store import VtpmStore
from pool_master.core.log import events as ev
from pool_master.core.log.halt_causes import HaltCause
from pool_master.core.reconciler.commands import plan_commands
from shared.images.chains import SR_MARKER
from shared.protocol.storage import StorageConfig
from shared.xenapi.varstored import decode_variables, encode_variables
from tests.support.facts import VM, VM_UUID, a_pool, domain_observation, vm_created, vm_started
from tests.support.spec import Example, given
from tests.support.storage import SR_UUID, an_sr, vbd_created, vdi_created

TEMPLATE = nvram_template(has_secure_boot=True)
pytestmark = pytest.mark.skipif(TEMPLATE is None, reason="needs OVMF")
FAILURE = ev.VmHalted(vm=VM, reason="test", cause=HaltCause.HOST_REBOOTED)


def variables(count: int) -> str:
    """Return valid variables that differ for each count."""
    assert TEMPLATE is not None
    known = decode_variables(export_variables(nvram_image(TEMPLATE.read_bytes(), "")))
    return encode_variables(known[:count])


class Host:
    """A host with the VM's guest, whose disk is in the SR in `directory`."""

    def __init__(self, directory: Path, incarnation: int = 1) -> None:
        (directory / SR_MARKER).write_text(SR_UUID)
        self.storage = StorageConfig(
            sr_uuid=SR_UUID, type="file", device_config={"location": str(directory)}
        )
        self.incarnation, self.variables, self.lease_losses = incarnation, variables(1), 0
        self.versions, lease = {VM_UUID: 1}, SimpleNamespace(losses=lambda: self.lease_losses)
        hypervisor: Any = self
        self.copies = VariableCopies(
            hypervisor, VtpmStore(""), lease, versions=lambda: self.versions, srs_of=self.srs_of
        )

    async def observe(self, _vm_uuid: str) -> Any:
        return domain_observation(incarnation=self.incarnation)

    async def efi_variables(self, _vm_uuid: str) -> Any:
        return self.variables

    async def srs_of(self, _vm_uuid: str) -> Any:
        return [self.storage]

    async def change(self, *counts: int) -> Host:
        for count in counts:
            self.variables = variables(count)
            await self.copies.update(VM_UUID)
        return self


def running(directory: Path) -> Example:
    return given(
        *a_pool(1, capabilities=("uefi",)),
        *an_sr(1, type="file", device_config={"location": str(directory)}),
        vm_created(HVM_boot_policy="BIOS order", HVM_boot_params={"firmware": "uefi"}),
        *(vdi_created(), vbd_created(), vm_started()),
    )


async def next_start(example: Example) -> str:
    example.when_called("VM.start", VM, False, False).then_apply()
    ((_, command),) = plan_commands(example.pool, example.vm().current_operations)
    action: Any = command.action
    uefi = (await with_copied_variables(VtpmStore(""), action.config)).uefi
    assert uefi is not None
    return uefi.variables


def copies_in(directory: Path) -> list[Path]:
    return list(directory.glob("tpm/[!.]*"))


async def test_a_start_after_a_host_failure_has_the_latest_variables(tmp_path: Path) -> None:
    await Host(tmp_path).change(1, 2, 3)
    assert await next_start(running(tmp_path).and_given(FAILURE)) == variables(3)


@pytest.mark.parametrize("reason", ["reported", "replaced", "reverted", "started since", "damaged"])
async def test_the_log_has_the_variables_otherwise(tmp_path: Path, reason: str) -> None:
    await Host(tmp_path).change(1, 2)
    example = running(tmp_path)
    example.and_given(ev.VmHalted(vm=VM, reason="test") if reason == "reported" else FAILURE)
    if reason == "replaced":
        example.when_called("VM.set_NVRAM", VM, {}).then_apply()
    elif reason == "reverted":
        example.and_given(ev.VmReverted(vm=VM, snapshot=VM, config=example.vm().config))
    elif reason == "started since":
        example.and_given(vm_started(incarnation=2), FAILURE)
    elif reason == "damaged":
        copies_in(tmp_path)[0].write_bytes(b"\xff")
    assert await next_start(example) == ""


async def test_a_stale_host_neither_replaces_nor_deletes_the_copy(tmp_path: Path) -> None:
    stale = await Host(tmp_path).change(1, 2)
    await Host(tmp_path, incarnation=2).change(3)
    await (await stale.change(4)).copies.forget(VM_UUID)
    example = running(tmp_path).and_given(FAILURE, vm_started(incarnation=2), FAILURE)
    assert await next_start(example) == variables(3)


@pytest.mark.parametrize("lease_losses", [0, 1])
async def test_the_copy_outlasts_its_guest_only_after_a_lost_lease(
    tmp_path: Path, lease_losses: int
) -> None:
    host = await Host(tmp_path).change(1)
    assert copies_in(tmp_path) == [], "nothing has changed"
    (await host.change(2)).lease_losses = lease_losses
    await host.copies.forget(VM_UUID)
    assert len(copies_in(tmp_path)) == lease_losses


async def test_the_loop_follows_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(variable_copies, "POLL_INTERVAL_S", 0.01)
    host = await Host(tmp_path).change(1)
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        loop = tasks.create_task(host.copies.run())
        host.variables = variables(2)
        for count in (1, 0):
            while len(copies_in(tmp_path)) != count:
                await asyncio.to_thread(copies_in, tmp_path)
            host.versions = {}
        loop.cancel()
