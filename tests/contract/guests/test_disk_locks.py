"""A locked disk is refused with DiskLocked: by QEMU, by qemu-img, and by the simulated hypervisor."""

import contextlib
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from host_agent.shell.ports.hypervisor import Hypervisor
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from shared.images import qemu_img
from shared.protocol.storage import DiskConfig
from shared.xenapi.errors import DiskLocked
from tests.contract.hypervisors import EMBEDDED, MEMORY, config, opened, running_hypervisor


@contextlib.asynccontextmanager
async def hypervisor_with_locks(kind: str) -> AsyncIterator[Hypervisor]:
    fabric = SimulatedFabric()
    fabric.locks.enforcers += 1
    simulated = opened(SimulatedHypervisor(fabric, "a"))
    async with simulated if kind == MEMORY else running_hypervisor(kind) as hypervisor:
        yield hypervisor


@pytest.mark.parametrize("kind", [MEMORY, pytest.param(EMBEDDED, marks=pytest.mark.libvirt)])
async def test_a_disk_is_locked_until_the_process_that_has_it_open_ends(
    kind: str, tmp_path: Path
) -> None:
    image = tmp_path / "disk.raw"
    image.write_bytes(bytes(1 << 20))
    disks = (DiskConfig(device="vda", source=str(image), is_shared=True),)
    holder, waiter = config(disks=disks), config(disks=disks)

    async with hypervisor_with_locks(kind) as hypervisor:
        await hypervisor.start(holder, paused=True)
        with pytest.raises(DiskLocked) as refusal:
            await hypervisor.start(waiter, paused=True)
        assert refusal.value.description[:3] == ["SR_BACKEND_FAILURE", "DISK_LOCKED", str(image)]
        assert await hypervisor.observe(waiter.vm_uuid) is None

        await hypervisor.destroy(holder.vm_uuid, 1)
        await hypervisor.start(waiter, paused=True)


@pytest.mark.libvirt
async def test_qemu_img_reports_a_locked_image(tmp_path: Path) -> None:
    image = tmp_path / "disk.qcow2"
    await qemu_img.run(("create", "-f", "qcow2", image, "1M"))
    with subprocess.Popen(  # noqa: ASYNC220 - it starts immediately
        ("qemu-io", str(image)), stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout is not None
        holder.stdout.read(1)  # The prompt appears when the image is open.
        with pytest.raises(DiskLocked) as refusal:
            await qemu_img.run(("check", image))
    assert refusal.value.parameters[1] == str(image)
