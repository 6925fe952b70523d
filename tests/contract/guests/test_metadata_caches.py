"""The images of a large disk keep a full metadata cache, within the pool's reservation."""

import re
import subprocess
import uuid
from pathlib import Path
from typing import Any, Final

import libvirt_qemu
import pytest

from host_agent.core.domains.xml import read_disk_aliases
from host_agent.shell.commands.live_snapshots import _use_overlays
from host_agent.shell.ports.hypervisor import (
    GrowDisk,
    MergeDisk,
    MirrorDisk,
    UseMirror,
    UseOverlays,
)
from host_agent.shell.qemu.pid_files import pid_link, run_directory
from host_agent.shell.storage.files import FileStorage
from shared.protocol.messages import AttachDisk
from shared.protocol.storage import DiskConfig, SnapshotLiveDisks
from shared.storage.metadata_cache import METADATA_CACHE, MIB
from tests.contract.guests.booting import Guest, booted
from tests.contract.storage.srs import calm

pytestmark = pytest.mark.libvirt

SIZE: Final = 264 << 30
CACHE_MIB: Final = 34
GROWN: Final = 288 << 30
# The part of a disk that one L2 table describes.
TABLE_RANGE: Final = 512 << 20


def large_disk(directory: Path, base: DiskConfig | None = None, device: str = "vda") -> DiskConfig:
    """Create an image that has all its L2 tables."""
    path = directory / f"{uuid.uuid4()}.qcow2"
    backing = ("-u", "-F", "qcow2", "-b", base.location) if base else ()
    subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", path, str(SIZE)], check=True)
    writes = (f"--cmd=write -q -z {offset} 64k" for offset in range(0, SIZE, TABLE_RANGE))
    subprocess.run(["qemu-io", "-t", "unsafe", *writes, path], check=True)
    if backing:
        subprocess.run(["qemu-img", "rebase", *backing, path], check=True)
    return DiskConfig(device=device, source=str(path), format="qcow2")


async def full_caches(guest: Guest, incarnation: int = 1) -> list[bool]:
    """Return for each image, top first, whether a second pass over its tables reads nothing."""

    def probe(domain: Any) -> list[bool]:
        directory = run_directory(domain.connect().getURI())
        pid = int(pid_link(directory, domain.UUIDString()).read_text())

        def bytes_read(node: str, command: str) -> int:
            flag = libvirt_qemu.VIR_DOMAIN_QEMU_MONITOR_COMMAND_HMP
            request = f'qemu-io {node} "{command}"'
            assert not libvirt_qemu.qemuMonitorCommand(domain, request, flag)
            return int(Path(f"/proc/{pid}/io").read_text().split()[1])

        xml = domain.XMLDesc(0)
        for alias, device in read_disk_aliases(xml).items():  # Add the tables of grown disks.
            for offset in range(SIZE, domain.blockInfo(device)[0], TABLE_RANGE):
                bytes_read(f"-d {alias}/virtio-backend", f"write -z {offset} 64k")
        indexes = re.findall(r"<(?:source|backingStore) .*index='(\d+)'", xml)
        passes = (
            [bytes_read(f"libvirt-{x}-format", f"alloc 0 {GROWN}") for _ in range(2)]
            for x in indexes
        )
        return [second - first < MIB for first, second in passes]

    return await guest.hypervisor.query_domain(guest.config.vm_uuid, incarnation, probe)


@pytest.mark.nightly
async def test_caches_survive_snapshots_merges_moves_and_a_resume(tmp_path: Path) -> None:
    base = large_disk(tmp_path)
    middle = large_disk(tmp_path, base)
    top = large_disk(tmp_path, large_disk(tmp_path, middle))
    async with booted(platform={METADATA_CACHE: str(5 * CACHE_MIB)}, disks=(top,)) as guest:
        hypervisor, vm = guest.hypervisor, guest.config.vm_uuid
        overlays = (large_disk(tmp_path, top),)
        # The switch runs during the guest's freeze, so it must not reopen the previous image.
        await hypervisor.change(vm, 1, UseOverlays(disks=overlays))
        assert await full_caches(guest) == [True, False, True, True, True]
        action = SnapshotLiveDisks(vm_uuid=vm, incarnation=1, overlays=overlays, specs=())
        await _use_overlays(FileStorage(), hypervisor, action)
        assert await full_caches(guest) == [True] * 5

        merge = MergeDisk(device="vda", top=middle.location, base=base.location)
        await hypervisor.run_disk_job(vm, 1, merge, calm())
        assert await full_caches(guest) == [True] * 4

        mirror = large_disk(tmp_path)
        await hypervisor.run_disk_job(vm, 1, MirrorDisk(disk=mirror), calm())
        await hypervisor.change(vm, 1, UseMirror(disk=mirror))
        assert await full_caches(guest) == [True]

        await hypervisor.suspend(vm, 1, "saved")
        await hypervisor.resume(vm, 2, "saved")
        await hypervisor.unpause(vm, 2)
        assert await full_caches(guest, 2) == [True]


async def test_new_and_grown_disks_get_caches_until_the_reservation_is_used(tmp_path: Path) -> None:
    disks = (large_disk(tmp_path),)
    async with booted(platform={METADATA_CACHE: str(2 * CACHE_MIB + 3)}, disks=disks) as guest:
        hypervisor, vm = guest.hypervisor, guest.config.vm_uuid
        await hypervisor.run_disk_job(vm, 1, GrowDisk(device="vda", size=GROWN), calm())
        added = large_disk(tmp_path, large_disk(tmp_path), "vdb")
        await hypervisor.change(vm, 1, AttachDisk(disk=added))
        assert await full_caches(guest) == [True, True, False]

        await hypervisor.run_disk_job(vm, 1, GrowDisk(device="vdb", size=GROWN), calm())
        assert await full_caches(guest) == [True, False, False]
