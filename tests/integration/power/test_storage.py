"""The disks of a file SR survive a power cut, also where QEMU's tools write them."""

import asyncio
import hashlib
import subprocess
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from host_agent.shell.libvirt.adoption import _rename_disk
from host_agent.shell.storage import iso_uploads
from host_agent.shell.storage.files import FileStorage
from host_agent.shell.storage.isos import open_library
from host_agent.shell.transfers.disks import DiskTransfers
from shared.images.chains import SR_MARKER, read_header
from shared.protocol.requests.transfer import TransferOpened
from shared.protocol.storage import DiskSpec, ImportDisk, StorageConfig
from shared.storage.disk_images import QCOW2, RAW
from shared.tls.contexts import TlsSettings
from tests.contract.storage.chains import READS, a_chain, qemu_io
from tests.contract.storage.srs import MIB, calm, clone_order, needs_qemu, new_name, opened
from tests.contract.storage.transfers import put
from tests.integration.power.cuts import State, assert_durable, assert_files_durable
from tests.support.linux.power import PluggedDisk

pytestmark = needs_qemu
OPEN_TIMEOUT_S = 120
CONTENT = bytes(range(256)) * (MIB // 256)


class Sr:
    """A file SR on a disk that can lose power."""

    def __init__(self, disk: PluggedDisk, scratch: Path) -> None:
        self.disk, self.directory, self.scratch = disk, disk.mount_point / "sr", scratch
        location = {"location": str(self.directory)}
        self.config = StorageConfig(sr_uuid="sr", type="file", device_config=location)
        self.storage = FileStorage()

    def create(self) -> None:
        asyncio.run(self.storage.attach(self.config, is_new=True))

    def spec(self, image_format: str = QCOW2) -> DiskSpec:
        name = new_name(image_format)
        return DiskSpec(storage=self.config, name=name, size=MIB, format=image_format)

    def create_disk(self, spec: DiskSpec) -> str:
        asyncio.run(self.storage.create_disks((spec,), calm()))
        return spec.name

    def contents(self) -> State:
        """Scan the SR, and return a digest of the data that each image reads."""
        scan = asyncio.run(self.storage.scan(self.config))
        assert not scan.skipped
        digests, raw = {}, self.scratch / "raw"
        for each in scan.disks:
            image = self.directory / each.location
            subprocess.run(["qemu-img", "convert", "-f", each.format, image, raw], check=True)
            digests[each.location] = hashlib.sha256(raw.read_bytes()).hexdigest()
        return digests


@pytest.fixture
def sr(disk: PluggedDisk, tmp_path: Path) -> Sr:
    created = Sr(disk, tmp_path)
    created.create()
    return created


async def upload(sr: Sr, spec: DiskSpec, content: str, body: bytes) -> None:
    transfers = DiskTransfers(sr.storage, sr.scratch / "transfers")
    action = ImportDisk(
        storage=spec.storage, location=spec.name, format=spec.format, size=MIB, content=content
    )
    async with transfers.streams.serve("127.0.0.1", 0, advertised="localhost", tls=TlsSettings()):
        importing = asyncio.create_task(transfers.run("one", action, calm(), lambda: 1))
        async with asyncio.timeout(OPEN_TIMEOUT_S):
            response = await opened(transfers, length=len(body), is_direct=True)
        assert isinstance(response, TransferOpened)
        await asyncio.gather(asyncio.to_thread(put, response.url, body), importing)


def test_a_new_sr_survives(disk: PluggedDisk, tmp_path: Path) -> None:
    assert_files_durable(disk, Sr(disk, tmp_path).create, SR_MARKER)


@pytest.mark.nightly
@pytest.mark.parametrize("image_format", [QCOW2, RAW])
def test_a_disk_is_created_resized_and_deleted(sr: Sr, image_format: str) -> None:
    spec = sr.spec(image_format)
    resize = partial(sr.storage.resize, image_format=image_format, size=2 * MIB)
    for operate in (
        partial(sr.create_disk, spec),
        lambda: asyncio.run(resize(sr.config, spec.name)),
        lambda: asyncio.run(sr.storage.delete(sr.config, spec.name)),
    ):
        assert_durable(sr.disk, operate, sr.contents)


@pytest.mark.nightly
@pytest.mark.parametrize("is_full_copy", [False, True])
def test_a_snapshot_or_copy_and_its_rollback_preserve_the_source(
    sr: Sr, is_full_copy: bool
) -> None:
    source = sr.create_disk(sr.spec())
    qemu_io(sr.directory / source, "write -P 7 64k 128k")
    spec = clone_order(sr.config, source)
    spec = replace(spec, base="") if is_full_copy else spec

    assert_durable(sr.disk, partial(sr.create_disk, spec), sr.contents)
    assert len(set(sr.contents().values())) == 1
    assert_durable(sr.disk, lambda: asyncio.run(sr.storage.roll_back_disks((spec,))), sr.contents)


@pytest.mark.nightly
@pytest.mark.parametrize("is_pull", [False, True])
def test_a_merge_preserves_the_disk(sr: Sr, is_pull: bool) -> None:
    merge = replace(asyncio.run(a_chain(sr.storage, sr.config)), is_pull=is_pull)

    def operate() -> None:
        asyncio.run(sr.storage.merge(sr.config, merge, calm(), lambda: 600.0))

    def read() -> State:
        qemu_io(sr.directory / merge.above, *READS)
        return {"backing file": read_header(sr.directory / merge.above).below}

    assert_durable(sr.disk, operate, read)


@pytest.mark.nightly
@pytest.mark.parametrize("image_format", [QCOW2, RAW])
@pytest.mark.parametrize("content", [QCOW2, RAW])
def test_a_completed_import_survives(sr: Sr, image_format: str, content: str) -> None:
    """Restores and replicas are imports too. An interrupted import leaves no usable disk."""
    spec, raw, file = sr.spec(image_format), sr.scratch / "content", sr.scratch / "upload"
    raw.write_bytes(CONTENT)
    subprocess.run(["qemu-img", "convert", "-f", RAW, "-O", content, raw, file], check=True)
    sr.create_disk(spec)

    asyncio.run(upload(sr, spec, content, file.read_bytes()))
    sr.disk.restart(sr.disk.capture())

    assert sr.contents() == {spec.name: hashlib.sha256(CONTENT).hexdigest()}


@pytest.mark.nightly
def test_an_iso_library_and_a_completed_upload_survive(sr: Sr) -> None:
    disk, directory = sr.disk, sr.disk.mount_point / "isos"
    library = StorageConfig(sr_uuid="isos", type="iso", device_config={"location": str(directory)})
    spec = DiskSpec(storage=library, name="debian.iso", size=MIB, format=RAW)

    open_library(library, is_new=True)
    disk.restart(disk.capture())
    assert directory.is_dir()
    asyncio.run(upload(sr, spec, RAW, CONTENT))
    disk.restart(disk.capture())

    assert (directory / spec.name).read_bytes() == CONTENT
    delete = partial(iso_uploads.delete, library, spec.name, is_incomplete=False)
    assert_files_durable(disk, lambda: asyncio.run(delete()))


@pytest.mark.nightly
def test_images_that_the_hypervisor_has_written_survive(sr: Sr) -> None:
    """These are memory images, and the copies of running disks."""
    memory, copy = sr.spec(RAW), sr.spec(RAW)

    async def suspend() -> None:
        path = await sr.storage.reserve(sr.config, memory.name)
        await asyncio.to_thread(path.write_bytes, CONTENT)
        await sr.storage.commit_reserved(sr.config, memory.name)

    async def copy_live() -> None:
        await asyncio.to_thread(Path(await sr.storage.stage(copy)).write_bytes, CONTENT)
        await sr.storage.commit_staged(copy)

    assert_files_durable(sr.disk, lambda: asyncio.run(suspend()))
    assert_files_durable(sr.disk, lambda: asyncio.run(copy_live()))


def test_an_adopted_disk_has_both_names(disk: PluggedDisk) -> None:
    old = disk.mount_point / "guest.img"
    old.write_bytes(b"data")
    assert_files_durable(disk, partial(_rename_disk, old, old.with_name(new_name(RAW))))
