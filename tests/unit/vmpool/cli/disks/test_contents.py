"""Which files `vmpool vm import` treats as disks."""

import gzip
from pathlib import Path

import pytest

from shared.storage.disk_images import ImageHeader
from vmpool.cli.disks.contents import open_disk_file
from vmpool.client.errors import OperationError


def header_of(place: Path) -> ImageHeader:
    with open_disk_file(str(place)) as image:
        return image.header


@pytest.mark.parametrize("name", ["disk.raw", "disk.img", "disk", "web-flat.vmdk"])
def test_a_file_without_a_known_header_is_a_raw_disk(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_bytes(bytes(512))
    assert header_of(tmp_path / name).virtual_size == 512


@pytest.mark.parametrize("name", ["disk.qcow2", "disk.VMDK", "disk.vhd", "vm.xva", "vm.ova"])
def test_a_damaged_image_is_not_taken_for_a_raw_disk(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_bytes(bytes(512))
    with pytest.raises(OperationError, match="damaged or has the wrong extension"):
        header_of(tmp_path / name)


@pytest.mark.parametrize("name", ["vm.vmx", "web.xml", "101.conf", "vm.vbox"])
def test_a_vm_descriptor_is_not_mistaken_for_a_disk(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text("memory: 2048")
    with pytest.raises(OperationError, match="import the VM's disks"):
        header_of(tmp_path / name)


def test_an_empty_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "disk.raw").touch()
    with pytest.raises(OperationError, match="is empty"):
        header_of(tmp_path / "disk.raw")


@pytest.mark.parametrize(
    ("content", "how"),
    [
        (gzip.compress(b"x", mtime=0), "gunzip"),
        (bytes(257) + b"ustar".ljust(767, b"\0"), "tar -xf"),
    ],
)
def test_a_compressed_image_is_rejected_with_advice(
    tmp_path: Path, content: bytes, how: str
) -> None:
    (tmp_path / "disk.img").write_bytes(content)
    with pytest.raises(OperationError, match=f"unpack it first with {how}"):
        header_of(tmp_path / "disk.img")
