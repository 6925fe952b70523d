"""What the headers of disk images say: format, size, and whether an image may be opened on a host.

Rule: an image from outside must be complete in itself. One that refers to other files could make its reader open any file of
the machine on which it is read.
"""

import os
import struct
import uuid
from collections.abc import Callable
from typing import Final

from msgspec import Struct

Read = Callable[[int, int], bytes]

RAW: Final = "raw"
QCOW2: Final = "qcow2"
VHD: Final = "vhd"
VHDX: Final = "vhdx"
VMDK: Final = "vmdk"
# The formats in which disks are imported.
IMPORTED: Final = (RAW, VHD, QCOW2, VMDK, VHDX)
# The formats in which disks are exported.
EXPORTED: Final = (RAW, VHD, QCOW2)

_SECTOR: Final = 512
_VHD_COOKIE: Final = b"conectix"
_VHD_WHOLE: Final = (2, 3)  # fixed, dynamic; 4 is a difference to another image
_QCOW2_MAGIC: Final = b"QFI\xfb"
_QCOW2_HEAD: Final = struct.Struct(">4sIQIIQI")
_QCOW2_HEAD_BYTES: Final = 4_096
# No file system has room for more.
DISK_BYTES_MAX: Final = 1 << 60
_QCOW2_CLUSTER_BYTES_MAX: Final = 2 << 20
_QCOW2_NAME_BYTES_MAX: Final = 1_023
_QCOW2_DATA_FILE: Final = 0x4
_QCOW2_FORMAT_BELOW: Final = 0xE2792ACA
_VMDK_DESCRIPTION_BYTES: Final = 20 * _SECTOR
_VMDK_REFERENCE: Final = b"parentFileNameHint"
_VMDK_KIND: Final = b"createType"
_VHDX_REGIONS: Final = 192 * 1024
_VHDX_ENTRIES_MAX: Final = 2_047
_VHDX_METADATA: Final = uuid.UUID("8b7ca206-4790-4b9a-b8fe-575f050f886e").bytes_le
_VHDX_PARAMETERS: Final = uuid.UUID("caa16737-fa36-4d43-b3b6-33f0aa44e76b").bytes_le
_VHDX_HAS_PARENT: Final = 2
_VHDX_SECTOR: Final = uuid.UUID("8141bf1d-a96f-4709-ba47-f233a8faab5f").bytes_le
_VHDX_SIZE: Final = uuid.UUID("2fa54224-cd1b-4876-b211-5dbed83bf4b8").bytes_le


_CONVERT: Final = "convert it by `qemu-img convert -O qcow2`"
# Formats that are not imported, by what is where in their files. Taken for a raw disk, no guest could read them.
_OTHERS: Final = (
    (0, b"QFI\xfb\0\0\0\1", "QCOW 1"),
    (0, b"QED\0", "QED"),
    (0, b"COWD", "VMware's COWD"),
    (0, b"\xbe\xba\xfe\xca\0\0\0\0", "VMware's seSparse"),
    (0, b"WithoutFreeSpace", "Parallels"),
    (0, b"WithouFreSpacExt", "Parallels"),
    (64, b"\x7f\x10\xda\xbe", "VirtualBox' VDI"),
)


class ImageError(ValueError):
    """The image cannot be imported; the text says why."""


class ImageHeader(Struct, frozen=True, kw_only=True):
    """An image's format, and the size of the disk in it (bytes)."""

    format: str
    virtual_size: int


class Qcow2Header(Struct, frozen=True, kw_only=True):
    """What a qcow2 image says of itself.

    `below` names the image on which it is built, "" if there is none, and `format_below` that one's format, "" if QEMU would
    guess it. `has_data_file`: its content is in another file.
    """

    virtual_size: int
    below: str = ""
    format_below: str = ""
    has_data_file: bool = False
    is_encrypted: bool = False


def image_header(read: Read, file_size: int) -> ImageHeader:
    """Return what an image's header says; what has no known header is raw. `read` returns bytes by offset and length.

    Raises:
        ImageError: the image is incomplete, refers to other files, or claims to be larger than any disk.
    """
    header = _header_of(read, file_size)
    _check_size(header.virtual_size)
    return header


def is_fixed_vhd(image_format: str, head: bytes) -> bool:
    """Return whether an image that starts with `head` is a fixed VHD: a raw disk and a footer.

    All other VHDs start with a copy of their footer.
    """
    return image_format == VHD and not _VHD_COOKIE.startswith(head[: len(_VHD_COOKIE)])


def _check_size(size: int) -> None:
    if size > DISK_BYTES_MAX:
        raise ImageError(f"its header says that the disk has {size} bytes")


def _header_of(read: Read, file_size: int) -> ImageHeader:

    def within(offset: int, length: int) -> bytes:
        # A header can name places that no file has.
        return read(offset, length) if offset < file_size else b""

    head = read(0, _SECTOR)
    for place, beginning, name in _OTHERS:
        if head.startswith(beginning, place):
            raise ImageError(f"its format is {name}: {_CONVERT}")
    try:
        if head.startswith(_QCOW2_MAGIC):
            return ImageHeader(format=QCOW2, virtual_size=_qcow2_size(within))
        if head.startswith(b"KDMV"):
            return ImageHeader(format=VMDK, virtual_size=_vmdk_size(head, within))
        if head.startswith(b"vhdxfile"):
            return ImageHeader(format=VHDX, virtual_size=_vhdx_size(within))
        tail = read(max(0, file_size - _SECTOR), _SECTOR)
        if head.startswith(_VHD_COOKIE) or tail.startswith(_VHD_COOKIE):
            return ImageHeader(format=VHD, virtual_size=_vhd_size(head, tail))
    except struct.error as error:
        raise ImageError("its header is incomplete") from error
    if head.startswith(b"# Disk DescriptorFile"):
        raise ImageError(f"it only describes a VMDK whose content is in other files: {_CONVERT}")
    return ImageHeader(format=RAW, virtual_size=file_size)


def qcow2_header(read: Read) -> Qcow2Header:
    """Return what the header of a qcow2 image says, as QEMU reads it.

    Raises:
        ImageError: it is no such image, or incomplete.
    """
    head = read(0, _QCOW2_HEAD_BYTES)
    try:
        magic, version, place, length, cluster, size, encryption = _QCOW2_HEAD.unpack_from(head)
        features, start = 0, 72
        if version > 2:
            features, start = struct.unpack_from(">Q20xI", head, start)
    except struct.error as error:
        raise ImageError("its header is incomplete") from error
    if magic != _QCOW2_MAGIC:
        raise ImageError("it has no header of a qcow2 image")
    _check_size(size)
    is_near = place <= _QCOW2_CLUSTER_BYTES_MAX and length <= _QCOW2_NAME_BYTES_MAX
    name = read(place, length) if place and is_near else b""
    if place and len(name) < length:
        raise ImageError("its header is damaged")
    # The extensions of the header end where the name begins.
    end = place or 1 << min(cluster, 21)
    return Qcow2Header(
        virtual_size=size,
        below=os.fsdecode(name),
        format_below=_format_below(head[:end], start),
        has_data_file=bool(features & _QCOW2_DATA_FILE),
        is_encrypted=bool(encryption),
    )


def _format_below(head: bytes, start: int) -> str:
    """Return the format that an extension of the header names; the last one counts."""
    found = ""
    while start + 8 <= len(head):
        kind, length = struct.unpack_from(">II", head, start)
        if not kind:
            break
        if kind == _QCOW2_FORMAT_BELOW:
            found = head[start + 8 :][:length].decode(errors="replace")
        start += 8 + length + -length % 8
    return found


def _qcow2_size(read: Read) -> int:
    header = qcow2_header(read)
    if header.below or header.has_data_file:
        raise ImageError(f"it refers to another image: {_CONVERT}")
    if header.is_encrypted:
        raise ImageError("it is encrypted")
    return header.virtual_size


def _vmdk_size(head: bytes, read: Read) -> int:
    sectors, _grain, description = struct.unpack_from("<QQQ", head, 12)
    if not sectors:
        raise ImageError(f"it refers to other files: {_CONVERT}")
    # QEMU reads the description right behind the header, wherever that says it is.
    places = (_SECTOR, description * _SECTOR)
    texts = [read(place, _VMDK_DESCRIPTION_BYTES) for place in places]
    if any(_VMDK_REFERENCE in text for text in texts):
        raise ImageError(f"it holds only the difference to another image: {_CONVERT}")
    if not any(_VMDK_KIND in text for text in texts):
        raise ImageError("it is one of the parts of a disk: convert the VMDK that names them")
    return int(sectors) * _SECTOR


def _vhd_size(head: bytes, tail: bytes) -> int:
    if not tail.startswith(_VHD_COOKIE):
        raise ImageError("its end is missing")
    size, _geometry, kind = struct.unpack_from(">QII", tail, 48)
    kinds = [kind]
    if head.startswith(_VHD_COOKIE):
        kinds += struct.unpack_from(">I", head, 60)
    if any(each not in _VHD_WHOLE for each in kinds):
        raise ImageError(f"it holds only the difference to another image: {_CONVERT}")
    return int(size)


def _vhdx_size(read: Read) -> int:
    """Return the size from the region of metadata, for which the table of regions gives the place."""
    region = _vhdx_entry(read(_VHDX_REGIONS, 65_536), 16, "<4s4xI", b"regi", _VHDX_METADATA)
    (start,) = struct.unpack_from("<Q", region, 16)
    table = read(start, 65_536)

    def value(name: bytes, form: str) -> int:
        (offset,) = struct.unpack_from(
            "<I", _vhdx_entry(table, 32, "<8s2xH", b"metadata", name), 16
        )
        (found,) = struct.unpack(form, read(start + offset, 8))
        return int(found)

    if value(_VHDX_PARAMETERS, "<4xI") & _VHDX_HAS_PARENT:
        raise ImageError("it holds only the difference to another image: merge them in Hyper-V")
    if (sector := value(_VHDX_SECTOR, "<I4x")) != _SECTOR:
        raise ImageError(
            f"its disk has sectors of {sector} bytes, and those here have {_SECTOR}: no guest would find its partitions."
            " Let its guest copy what it holds to another disk, of `New-VHD -LogicalSectorSizeBytes 512`"
        )
    return value(_VHDX_SIZE, "<Q")


def _vhdx_entry(table: bytes, start: int, head: str, name: bytes, wanted: bytes) -> bytes:
    found, count = struct.unpack_from(head, table)
    if found == name:
        for number in range(min(count, _VHDX_ENTRIES_MAX)):
            entry = table[start + 32 * number :][:32]
            if entry.startswith(wanted):
                return entry
    raise ImageError("its header is incomplete")
