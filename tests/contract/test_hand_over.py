"""The migration hand-over between two simulated or real hypervisors.

The guest does not run at the destination until the destination is instructed to resume it.
"""

import asyncio
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from host_agent.shell.ports.hypervisor import Hypervisor, MigrationStatus, MirrorDisk, UseMirror
from shared.images.control import CommandControl
from shared.protocol.messages import AttachedDisk, DomainObservation, DomainState, MigrateDomain
from shared.protocol.storage import DiskConfig
from shared.xenapi.errors import VmMigrateFailed
from tests.contract.hypervisors import DAEMON, FOLDER, MEMORY, config, two_hypervisors

PAIRS = (MEMORY, FOLDER, pytest.param(DAEMON, marks=[pytest.mark.libvirt, pytest.mark.lab]))


def empty_disk(path: Path) -> DiskConfig:
    subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", str(path), "4M"], check=True)
    return DiskConfig(device="vda", source=str(path), format="qcow2")


async def hand_over(
    a: Hypervisor, vm_uuid: str, incarnation: int, to_b: MigrateDomain
) -> MigrationStatus:
    await a.migrate(vm_uuid, incarnation, to_b)
    return await a.migration_status(vm_uuid, incarnation)


@pytest.mark.parametrize("kind", PAIRS)
async def test_an_arrived_guest_stays_paused_until_its_host_resumes_it(
    kind: str,
) -> None:
    async with two_hypervisors(kind) as (a, b, to_b):
        guest = config(3)
        await a.start(guest, paused=False)

        assert await hand_over(a, guest.vm_uuid, 3, to_b) == "not_here"

        assert await a.observe(guest.vm_uuid) is None
        arrived = await b.observe(guest.vm_uuid)
        assert arrived is not None
        assert (arrived.state, arrived.incarnation) == (DomainState.PAUSED, 3)
        assert await b.settle_incoming(guest.vm_uuid, 2) is None
        for _ in range(2):
            settled = await b.settle_incoming(guest.vm_uuid, 3)
            assert settled is not None
            assert settled.state is DomainState.RUNNING


@pytest.mark.parametrize("kind", PAIRS)
async def test_an_unwanted_domain_blocks_the_guests_arrival_until_it_is_dropped(kind: str) -> None:
    async with two_hypervisors(kind) as (a, b, to_b):
        guest = config()
        await b.start(guest, paused=True)
        await a.start(guest, paused=False)
        watching = asyncio.create_task(a.wait_handed_over(guest.vm_uuid))

        with pytest.raises(VmMigrateFailed):
            await hand_over(a, guest.vm_uuid, 1, to_b)

        assert watching.cancel(), "it is said to be handed over"
        here = await a.observe(guest.vm_uuid)
        assert here is not None
        assert here.state is DomainState.RUNNING
        await b.destroy(guest.vm_uuid, 1)
        assert await hand_over(a, guest.vm_uuid, 1, to_b) == "not_here"


@pytest.mark.parametrize(
    "kind",
    [
        MEMORY,
        FOLDER,
        # The lab's guests move with their disks on every run.
        pytest.param(DAEMON, marks=[pytest.mark.libvirt, pytest.mark.lab, pytest.mark.nightly]),
    ],
)
async def test_a_guest_uses_the_moved_disk_at_its_destination(kind: str, tmp_path: Path) -> None:
    here, there, beside = (
        empty_disk(tmp_path / name) for name in ("here.qcow2", "there.qcow2", "beside.qcow2")
    )

    def disk_of(seen: DomainObservation | None) -> tuple[AttachedDisk, ...] | None:
        return None if seen is None else seen.disks

    async with two_hypervisors(kind) as (a, b, to_b):
        guest = config(disks=(here,))
        await a.start(guest, paused=False)
        assert await hand_over(a, guest.vm_uuid, 1, replace(to_b, disks=(there,))) == "not_here"
        settled = await b.settle_incoming(guest.vm_uuid, 1)
        assert disk_of(settled) == (AttachedDisk(device="vda", source=there.source),)

        control = CommandControl(lambda _: None, lambda: False)
        for _ in range(2):
            await b.run_disk_job(guest.vm_uuid, 1, MirrorDisk(disk=beside), control)
            await b.pause(guest.vm_uuid, 1)
            changed = await b.change(guest.vm_uuid, 1, UseMirror(disk=beside))
            assert disk_of(changed) == (AttachedDisk(device="vda", source=beside.source),)
        assert (await b.unpause(guest.vm_uuid, 1)).state is DomainState.RUNNING


@pytest.mark.parametrize(
    "kind",
    [
        MEMORY,
        pytest.param(DAEMON, marks=[pytest.mark.libvirt, pytest.mark.lab, pytest.mark.nightly]),
    ],
)
async def test_a_read_only_disk_moves_with_its_guest(kind: str, tmp_path: Path) -> None:
    system = [empty_disk(tmp_path / name) for name in ("here.qcow2", "there.qcow2")]
    paths = [tmp_path / name for name in ("here.raw", "there.raw", "beside.raw")]
    for path, byte in zip(paths, (b"s", b"s", b"\0"), strict=True):
        path.write_bytes(byte * 65_536)
    here, there, beside = (DiskConfig(device="vdb", source=str(x), read_only=True) for x in paths)

    async with two_hypervisors(kind) as (a, b, to_b):
        guest = config(disks=(system[0], here))
        await a.start(guest, paused=False)
        control = CommandControl(lambda _: None, lambda: False)
        await a.run_disk_job(guest.vm_uuid, 1, MirrorDisk(disk=beside), control)
        await a.pause(guest.vm_uuid, 1)
        changed = await a.change(guest.vm_uuid, 1, UseMirror(disk=beside))
        assert AttachedDisk(device="vdb", source=beside.source) in (changed.disks or ())
        await a.unpause(guest.vm_uuid, 1)

        await a.migrate(guest.vm_uuid, 1, replace(to_b, disks=(system[1], there)))
        settled = await b.settle_incoming(guest.vm_uuid, 1)
        assert settled is not None
        assert [disk.source for disk in settled.disks or ()] == [system[1].source, there.source]
    assert kind == MEMORY or paths[2].read_bytes() == paths[0].read_bytes()
