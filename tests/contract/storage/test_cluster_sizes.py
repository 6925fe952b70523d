"""A guest that writes all over its disk gets an overlay with large clusters.

The first write to each cluster is slow.
"""

import subprocess
import uuid
from collections.abc import Sequence
from pathlib import Path

import pytest

from host_agent.shell.commands.live_snapshots import merge_live, snapshot_live
from host_agent.shell.images.cluster_sizes import DEFAULT_CLUSTER_BYTES, LARGE_CLUSTER_BYTES
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.storage.files import FileStorage
from shared.images.formats.blocks import BLOCK_BYTES
from shared.images.image_map import QEMU_IMAGES
from shared.images.qemu_img import chain_options
from shared.protocol.storage import DiskConfig, DiskSpec, MergeImages, StorageConfig
from tests.contract.hypervisors import EMBEDDED, config, running_hypervisor
from tests.contract.storage.live_disks import qemu_io, snapshots
from tests.contract.storage.srs import FILES, an_sr, calm, empty_disk, needs_qemu

pytestmark = needs_qemu
MIB = 1 << 20
SIZE = 40 * MIB


def an_image(folder: Path, clusters: int, *below: str, size: int = SIZE) -> Path:
    image = folder / f"{uuid.uuid4()}.qcow2"
    options = ("-o", f"cluster_size={clusters}", *below)
    argv = ["qemu-img", "create", "-q", "-f", "qcow2", *options, str(image), str(size)]
    subprocess.run(argv, check=True)
    return image


def a_full_image(folder: Path) -> Path:
    image = an_image(folder, DEFAULT_CLUSTER_BYTES)
    fill = ["qemu-io", "-f", "qcow2", "-c", f"write -P 7 0 {SIZE}", str(image)]
    subprocess.run(fill, check=True, capture_output=True)
    return image


def cluster_size(image: Path) -> int:
    return 1 << int.from_bytes(image.read_bytes()[20:24], "big")


@pytest.mark.parametrize(
    ("clusters", "written", "expected"),
    [
        pytest.param(
            DEFAULT_CLUSTER_BYTES, range(0, SIZE, BLOCK_BYTES), LARGE_CLUSTER_BYTES, id="everywhere"
        ),
        pytest.param(
            LARGE_CLUSTER_BYTES, range(0, SIZE, BLOCK_BYTES), LARGE_CLUSTER_BYTES, id="still"
        ),
        pytest.param(
            LARGE_CLUSTER_BYTES, range(0, SIZE, MIB), DEFAULT_CLUSTER_BYTES, id="here and there"
        ),
        pytest.param(
            DEFAULT_CLUSTER_BYTES,
            range(0, 8 * MIB, BLOCK_BYTES),
            DEFAULT_CLUSTER_BYTES,
            id="little",
        ),
    ],
)
async def test_clusters_are_large_where_the_guest_changes_most_of_them(
    clusters: int, written: Sequence[int], expected: int, tmp_path: Path
) -> None:
    storage = FileStorage()
    place = {"location": str(tmp_path)}
    sr = StorageConfig(sr_uuid="sr", type="file", device_config=place)
    await storage.attach(sr, is_new=True)
    base = a_full_image(tmp_path)
    live = an_image(tmp_path, clusters, "-F", "qcow2", "-b", base.name)
    order = DiskSpec(
        storage=sr,
        name=f"{uuid.uuid4()}.qcow2",
        size=SIZE,
        source=live.name,
        source_storage=sr,
        base=live.name,
        is_live=True,
    )

    async with QEMU_IMAGES.open_image(chain_options([live, base]), writes=True) as guest:
        for start in written:
            await guest.write(start, b"\1" * 4096)
        await guest.flush()
        seen = await storage.create_disks((order,), calm())

    assert [disk.backing for disk in seen.disks] == [live.name]
    assert cluster_size(tmp_path / order.name) == expected


@pytest.mark.libvirt
async def test_writes_to_large_clusters_are_merged_with_the_rest(
    tmp_path: Path,
) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr), running_hypervisor(EMBEDDED) as hypervisor:
        import libvirt_qemu

        source = await empty_disk(storage, sr)
        path = tmp_path / "sr" / source
        qemu_io(path, "write -P 7 0 1M")
        guest = config(disks=(DiskConfig(device="vda", source=str(path), format="qcow2"),))
        assert isinstance(hypervisor, LibvirtHypervisor)
        await hypervisor.start(guest, paused=True)
        overlays, action = snapshots(sr, guest, [source])
        large = an_image(path.parent, LARGE_CLUSTER_BYTES, "-F", "qcow2", "-b", source, size=MIB)
        large.rename(path.with_name(overlays[0].name))
        await storage.create_disks(overlays, calm())
        await snapshot_live(storage, hypervisor, action, calm())

        # As the guest's driver would.
        write = 'qemu-io -d /machine/peripheral/virtio-disk0/virtio-backend "write -P 9 64k 4k"'
        await hypervisor.query_domain(
            guest.vm_uuid, 1, lambda domain: libvirt_qemu.qemuMonitorCommand(domain, write, 1)
        )

        later, more = snapshots(sr, guest, [overlays[0].name])
        await storage.create_disks(later, calm())
        await snapshot_live(storage, hypervisor, more, calm())
        merge = MergeImages(
            vm_uuid=guest.vm_uuid,
            incarnation=1,
            storage=sr,
            device="vda",
            above=later[0].name,
            top=overlays[0].name,
            base=source,
        )
        await storage.roll_back_disks((*action.specs, *more.specs))
        await merge_live(storage, hypervisor, merge, calm())
        await hypervisor.destroy(guest.vm_uuid, 1)
        for content in ("-P 7 0 64k", "-P 9 64k 4k", "-P 7 68k 956k"):
            assert "failed" not in qemu_io(path, f"read {content}")
