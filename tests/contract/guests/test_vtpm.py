"""VTPMs under a real QEMU and swtpm. The TPM state persists across guest restarts."""

import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.settings import LibvirtSettings
from host_agent.shell.ports.hypervisor import Hypervisor
from host_agent.shell.qemu.vtpm_store import VtpmStore, swtpm_directory
from shared.protocol.messages import DomainState
from shared.protocol.storage import CopyVtpm
from shared.protocol.vtpm import ReadVtpm, VtpmRequest, WriteVtpm
from tests.contract.guests.booting import booted
from tests.contract.hypervisors import (
    SIMULATED,
    config,
    embedded_root_folder,
    opened,
    running_hypervisor,
)

needs_swtpm = pytest.mark.skipif(
    os.geteuid() != 0 or not all(map(shutil.which, ("qemu-system-x86_64", "swtpm", "swtpm_setup"))),
    reason="needs root, qemu-system-x86_64, swtpm and swtpm_setup",
)


@asynccontextmanager
async def embedded(folder: Path) -> AsyncIterator[Hypervisor]:
    """An embedded QEMU that keeps VTPMs where its libvirt does."""
    settings = LibvirtSettings(
        uri=hypervisor_uri(),
        accelerator="tcg",
        suspend_directory=str(folder),
        has_vnc=False,
        vtpm_directory=str(copies()),
    )
    async with opened(LibvirtHypervisor(settings)) as hypervisor:
        yield hypervisor


def hypervisor_uri() -> str:
    return f"qemu:///embed?root={embedded_root_folder()}"


def copies() -> Path:
    folder = embedded_root_folder() / "vtpms"
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def swtpms(vm_uuid: str) -> int:
    """How many processes keep the TPM of this VM."""
    found = 0
    for entry in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            words = entry.read_bytes().split(b"\0")
        except OSError:
            continue
        found += words[0].endswith(b"swtpm") and any(vm_uuid.encode() in word for word in words)
    return found


@needs_swtpm
@pytest.mark.libvirt
async def test_a_guests_tpm_state_persists_until_it_is_discarded(tmp_path: Path) -> None:
    async with embedded(tmp_path) as hypervisor:
        assert "vtpm" in (await hypervisor.describe()).capabilities
        guest = config(has_vtpm=True)
        own = swtpm_directory(hypervisor_uri()) / guest.vm_uuid
        folder = VtpmStore(str(copies()))

        await hypervisor.start(guest, paused=False)
        assert swtpms(guest.vm_uuid) == 1
        await hypervisor.suspend(guest.vm_uuid, 1, "image")
        kept_now = await held(folder, ReadVtpm(vm_uuid=guest.vm_uuid))
        assert kept_now
        assert not own.exists()

        # A snapshot stores the TPM's current state, and a revert restores it.
        snapshot = config().vm_uuid
        await hypervisor.copy_vtpm(CopyVtpm(source=guest.vm_uuid, target=snapshot))
        assert await held(folder, ReadVtpm(vm_uuid=snapshot)) == kept_now
        await hypervisor.discard_vtpm(snapshot)

        # The TPM is suspended with the guest, and returns when the guest resumes.
        assert swtpms(guest.vm_uuid) == 0
        seen = await hypervisor.resume(guest.vm_uuid, 2, "image")
        assert seen.state is DomainState.PAUSED
        assert swtpms(guest.vm_uuid) == 1
        await hypervisor.unpause(guest.vm_uuid, 2)
        await hypervisor.discard_image("image")

        await hypervisor.destroy(guest.vm_uuid, 2)
        assert swtpms(guest.vm_uuid) == 0
        kept = await held(folder, ReadVtpm(vm_uuid=guest.vm_uuid))
        assert kept
        await hypervisor.start(config(3, vm_uuid=guest.vm_uuid, has_vtpm=True), paused=True)
        assert own.exists()
        await hypervisor.destroy(guest.vm_uuid, 3)
        assert not own.exists()

        for _ in range(2):
            await hypervisor.discard_vtpm(guest.vm_uuid)
            assert await held(folder, ReadVtpm(vm_uuid=guest.vm_uuid)) == b""

        # A VM that is made of a backup gets what the first one's held.
        copy = config(has_vtpm=True)
        assert await held(folder, WriteVtpm(vm_uuid=copy.vm_uuid, contents=kept)) == kept
        await hypervisor.start(copy, paused=True)
        assert await held(folder, ReadVtpm(vm_uuid=copy.vm_uuid)) == kept
        await hypervisor.destroy(copy.vm_uuid, 1)
        await hypervisor.discard_vtpm(copy.vm_uuid)
        assert await held(folder, ReadVtpm(vm_uuid=copy.vm_uuid)) == b""


async def held(folder: VtpmStore, request: VtpmRequest) -> bytes:
    return (await folder.handle_request(request)).contents


@needs_swtpm
@pytest.mark.libvirt
async def test_a_guest_finds_its_tpm() -> None:
    async with booted(has_vtpm=True, arguments="vmpool.seal=1") as guest:
        await guest.says(r"lab guest: TPM 2")
        await guest.says(r"tpm: sealed \d+")


@needs_swtpm
@pytest.mark.libvirt
async def test_a_host_without_a_directory_for_tpm_state_has_no_vtpms() -> None:
    async with running_hypervisor("libvirt embedded QEMU") as hypervisor:
        assert "vtpm" not in (await hypervisor.describe()).capabilities
        await hypervisor.discard_vtpm(config().vm_uuid)


@pytest.mark.parametrize("kind", SIMULATED)
async def test_a_simulated_guest_has_a_tpm_too(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        assert "vtpm" in (await hypervisor.describe()).capabilities
        guest = config(has_vtpm=True)
        await hypervisor.start(guest, paused=False)
        await hypervisor.destroy(guest.vm_uuid, 1)
        for _ in range(2):
            await hypervisor.discard_vtpm(guest.vm_uuid)
