"""An external image must be self-contained, since it could name any local file."""

import os
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as some

from shared.images.chains import safe_backing_name
from shared.limits.names import is_image_name
from shared.storage.disk_images import (
    ImageError,
    ImageHeader,
    Qcow2Header,
    ReadAt,
    read_image_header,
    read_qcow2_header,
)
from shared.storage.image_files import identify_image_file
from tests.unit.shared.storage.image_headers import MIB, overlay


def reading(data: bytes) -> ReadAt:
    def read(offset: int, length: int) -> bytes:
        assert 0 <= offset < 1 << 63, "no system call takes that"
        return data[offset : offset + length]

    return read


def read_header(data: bytes) -> ImageHeader:
    return read_image_header(reading(data), len(data))


def qcow2(*, backing: int = 0, encryption: int = 0, features: int = 0, size: int = MIB) -> bytes:
    head = b"QFI\xfb" + struct.pack(">IQIIQI", 3, backing, 9, 16, size, encryption)
    return head.ljust(72, b"\0") + struct.pack(">Q", features) + bytes(432)


def vmdk(*, sectors: int = 2048, description: bytes = b'createType="x"', place: int = 1) -> bytes:
    head = b"KDMV" + struct.pack("<IIQQQ", 1, 3, sectors, 128, place)
    return head.ljust(512, b"\0") + description.ljust(10_240, b"\0")


def vhd_footer(kind: int = 3, size: int = MIB) -> bytes:
    return b"conectix".ljust(48, b"\0") + struct.pack(">QII", size, 0, kind) + bytes(448)


@pytest.mark.parametrize(
    ("data", "image_format"),
    [
        (qcow2(), "qcow2"),
        (vmdk(), "vmdk"),
        (vhd_footer() + bytes(4096) + vhd_footer(), "vhd"),
        (bytes(MIB - 512) + vhd_footer(2), "vhd"),
        (b"anything".ljust(MIB, b"\0"), "raw"),
    ],
)
def test_format_and_size_are_read_from_a_complete_image(data: bytes, image_format: str) -> None:
    assert read_header(data) == ImageHeader(format=image_format, virtual_size=MIB)


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(qcow2(backing=512), id="a qcow2 overlay"),
        pytest.param(qcow2(features=4), id="a qcow2 whose content is in another file"),
        pytest.param(qcow2(encryption=1), id="an encrypted qcow2"),
        pytest.param(qcow2(size=2**64 - 1), id="a qcow2 larger than any disk"),
        pytest.param(vmdk(sectors=2**64 - 1), id="a vmdk larger than any disk"),
        pytest.param(vhd_footer(2, size=2**64 - 1), id="a vhd larger than any disk"),
        pytest.param(vmdk(sectors=0), id="a vmdk that only describes others"),
        pytest.param(b"# Disk DescriptorFile\n" + bytes(512), id="a vmdk description"),
        pytest.param(vmdk(description=b'parentFileNameHint="/etc/shadow"'), id="a vmdk overlay"),
        pytest.param(
            vmdk(description=b'parentFileNameHint="/etc/shadow"', place=99),
            id="a vmdk overlay that says it is none",
        ),
        pytest.param(vmdk(description=b""), id="a part of a vmdk"),
        pytest.param(vhd_footer() + bytes(4096), id="a vhd without its end"),
        pytest.param(vhd_footer(4) + bytes(4096) + vhd_footer(), id="a differencing vhd"),
        pytest.param(b"vhdxfile" + bytes(MIB), id="a vhdx without content"),
        pytest.param(b"QFI\xfb", id="the beginning of a qcow2"),
        pytest.param(b"QFI\xfb\0\0\0\1" + bytes(512), id="a qcow of the first version"),
        pytest.param(b"<<< Oracle".ljust(64) + b"\x7f\x10\xda\xbe" + bytes(512), id="a vdi"),
    ],
)
def test_an_image_that_is_incomplete_or_refers_to_other_files_is_refused(data: bytes) -> None:
    with pytest.raises(ImageError):
        read_header(data)


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("README.txt", b"How to install\n"),
        ("LIESMICH", ("Für jeden\n" * 60).encode()[:512]),
        ("picture.png", b"\x89PNG" + bytes(1_000)),
        ("disk.img", bytes(MIB - 1)),
    ],
)
def test_a_file_that_is_not_a_complete_disk_is_rejected(name: str, data: bytes) -> None:
    with pytest.raises(ImageError, match="not a disk image, or is incomplete"):
        identify_image_file(name, reading(data), len(data))


@pytest.mark.parametrize("data", [bytes(MIB), os.urandom(MIB), b"a" * MIB])
def test_any_content_of_whole_sectors_may_be_a_disk(data: bytes) -> None:
    assert identify_image_file("disk.img", reading(data), len(data)).virtual_size == MIB


BASE = "0f8a3c52-64de-4b0f-9d3e-2a7b1c9e5f04.qcow2"


@pytest.mark.parametrize("version", [2, 3])
def test_an_overlay_names_its_backing_file_and_format(version: int) -> None:
    header = read_qcow2_header(reading(overlay(BASE, "qcow2", version=version)))
    assert header == Qcow2Header(virtual_size=MIB, below=BASE, format_below="qcow2")
    assert safe_backing_name(header) == BASE


@pytest.mark.parametrize(
    ("name", "image_format"),
    [
        (BASE, ""),
        (BASE, "raw"),
        (f"./{BASE}", "qcow2"),
        (f"{BASE}\0", "qcow2"),
        ("/etc/shadow", "raw"),
        ('json:{"driver":"raw"}', "raw"),
    ],
)
def test_a_backing_file_must_be_in_the_same_directory(name: str, image_format: str) -> None:
    assert safe_backing_name(read_qcow2_header(reading(overlay(name, image_format)))) is None


@given(some.lists(some.tuples(some.integers(0, 170), some.integers(0, 255))), some.binary())
def test_a_damaged_header_is_refused_or_names_a_file_in_the_same_directory(
    damages: list[tuple[int, int]], tail: bytes
) -> None:
    data = bytearray(overlay(BASE, "qcow2") + tail)
    for place, value in damages:
        data[min(place, len(data) - 1)] = value
    try:
        below = safe_backing_name(read_qcow2_header(reading(bytes(data))))
        read_header(bytes(data))
    except ImageError:
        return
    assert not below or is_image_name(below)
