"""SRs on a real NFS server.

If this machine's kernel has no NFS server, test_other_kernel.py runs these tests under a kernel
that has one.
"""

import os
import subprocess
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.storage import iso_uploads
from host_agent.shell.storage.files import FileStorage
from host_agent.shell.storage.iso_libraries import IsoLibraries
from host_agent.shell.storage.isos import open_library
from host_agent.shell.storage.shares import NfsMounts
from shared.protocol.storage import DiskSpec, StorageConfig
from shared.storage.sr_types import type_named
from shared.xenapi.errors import SrBackendFailure
from tests.contract.storage.srs import MIB, a_clone, names_in, needs_qemu
from tests.support.nfs import needs_nfs_server, running_nfs_server

SHARE: Final = "127.0.0.1:/"
pytestmark = [needs_qemu, needs_nfs_server]


@pytest.fixture
def export(tmp_path: Path) -> Iterator[Path]:
    """A folder that this machine's NFS server exports."""
    with running_nfs_server(tmp_path / "export", "127.0.0.1"):
        yield tmp_path / "export"


async def test_isos_on_a_share_are_listed_read_and_uploaded(export: Path) -> None:
    (export / "debian.iso").write_bytes(b"x" * 2048)
    share = {"location": SHARE}
    library = StorageConfig(sr_uuid="sr", type="iso", device_config=share)
    libraries, folder = IsoLibraries(), Path(type_named("iso").parse(share).location)

    seen = await libraries.attach(library, is_new=True)

    assert [(disk.location, disk.virtual_size) for disk in seen.disks] == [("debian.iso", 2048)]
    assert (folder / "debian.iso").read_bytes() == b"x" * 2048
    order = DiskSpec(storage=library, name="other.iso", size=4096, format="raw")
    await iso_uploads.create(order)
    assert [disk.location for disk in open_library(library).disks] == ["debian.iso"]
    await iso_uploads.commit(order)
    assert (export / "other.iso").stat().st_size == 4096
    await iso_uploads.delete(library, "other.iso", is_incomplete=False)
    subprocess.run(["mount", "-o", "remount,ro", export], check=True)  # noqa: ASYNC221
    assert [disk.location for disk in open_library(library).disks] == ["debian.iso"]
    with pytest.raises(SrBackendFailure, match=f"{SHARE} cannot be written to: Read-only"):
        await iso_uploads.create(order)
    subprocess.run(["mount", "-o", "remount,rw", export], check=True)  # noqa: ASYNC221
    await libraries.detach(library)
    assert not folder.is_mount()  # noqa: ASYNC240
    missing = StorageConfig(sr_uuid="sr", type="iso", device_config={"location": f"{SHARE}gone"})
    with pytest.raises(SrBackendFailure, match="cannot be mounted"):
        await libraries.attach(missing, is_new=True)


async def test_disks_are_made_cloned_enlarged_and_deleted_on_a_share(export: Path) -> None:
    storage, shares, share = FileStorage(), NfsMounts(), {"server": "127.0.0.1", "serverpath": "/"}
    sr = StorageConfig(sr_uuid=str(uuid.uuid4()), type="nfs", device_config=share)
    await shares.plug(sr)
    try:
        assert {"hard", "vers=4.2", "acdirmin=0", "nosymfollow"} <= options_at(
            type_named("nfs").parse(share).location
        )
        await storage.attach(sr, is_new=True)
        source, order = await a_clone(storage, sr)
        names = sorted([source, order.base, order.name])
        assert await names_in(storage, sr) == names
        (seen,) = (await storage.resize(sr, source, image_format="qcow2", size=2 * MIB)).disks
        assert seen.virtual_size == 2 * MIB
        for name in names:
            await storage.delete(sr, name)
        await storage.detach(sr, is_final=True)
        assert os.listdir(export) == []
    finally:
        await shares.unplug(sr)


def options_at(folder: str) -> set[str]:
    """The options of what is mounted there, as the kernel has them."""
    (line,) = (x for x in Path("/proc/mounts").read_text().splitlines() if x.split()[1] == folder)
    return {*line.split()[3].split(",")}
