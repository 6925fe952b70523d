"""A live migration skips the holes of a disk, from and to the QEMU of each release.

See docs/design/storage.md#sparse-disks.
"""

from pathlib import Path

import pytest

from bench.large_vms._sparse import write_data
from shared.images.qemu_img import run
from shared.protocol.messages import MigrateDomain
from shared.protocol.storage import DiskConfig
from tests.contract.hypervisors import config, on_lab_host, opened
from tests.support.lab.mixed_releases import mixed_lab
from tests.support.lab.roots import ROOTS, chosen_release

pytestmark = [*ROOTS, pytest.mark.libvirt, pytest.mark.nightly]


async def test_a_sparse_disk_arrives_intact_and_without_zero_clusters(tmp_path: Path) -> None:
    size, images = 256 << 30, [tmp_path / f"{number}.qcow2" for number in range(3)]
    for image in images:
        await run(("create", "-f", "qcow2", image, str(size)))
        await run(("create", "-f", "raw", image.with_suffix(".raw"), "1M"))
    write_data(images[0], size)
    raw_content = b"data".center(1 << 20, b"\0")
    images[0].with_suffix(".raw").write_bytes(raw_content)
    disks = [
        (
            DiskConfig(device="vda", source=str(x), format="qcow2"),
            DiskConfig(device="vdb", source=str(x.with_suffix(".raw"))),
        )
        for x in images
    ]
    guest = config(disks=disks[0], machine_version="7.2")
    with mixed_lab(tmp_path, "bookworm" if chosen_release() == "trixie" else "trixie") as lab:
        first, second = (on_lab_host(host, "") for host in lab.hosts)
        async with opened(first), opened(second):
            await first.start(guest, paused=False)
            for trip, (source, destination) in enumerate(((first, second), (second, first)), 1):
                host = lab.hosts[trip % 2]
                action = MigrateDomain(
                    destination_host=host.name,
                    destination_uri=host.migrate_uri,
                    migrate_uri=host.address,
                    qemu_version=(await destination.query_qemu()).version,
                    disks=disks[trip],
                    above={"vda": "", "vdb": ""},
                )
                await source.migrate(guest.vm_uuid, 1, action)
                assert await destination.settle_incoming(guest.vm_uuid, 1)
            await first.destroy(guest.vm_uuid, 1)

    await run(("compare", "-s", images[0], images[2]))
    assert images[2].with_suffix(".raw").read_bytes() == raw_content
