"""Parses disk image headers to find the format and size, and to reject unsafe images.

An untrusted image must be self-contained. An image that refers to other files could make its reader
open any file on the machine.
"""

import os
import struct
import uuid
from collections.abc import Callable
from typing import Final

from msgspec import Struct

from shared.xenapi.wording import format_size

ReadAt = Callable[[int, int], bytes]

RAW: Final = "raw"
QCOW2: Final = "qcow2"
VHD: Final = "vhd"
VHDX: Final = "vhdx"
VMDK: Final = "vmdk"
# The formats in which disks are imported.
IMPORT_FORMATS: Final = (RAW, VHD, QCOW2, VMDK, VHDX)
# The formats in which disks are exported.
EXPORT_FORMATS: Final = (RAW, VHD, QCOW2)
VHD_BYTES_MAX: Final = 2040 * 1024**3
# A format of transfers, not of files: a qcow2 image whose clusters are applied to the content of a
# disk (docs/design/storage.md#qcow2-deltas). Only hosts with the capability export and import it.
QCOW2_DELTA: Final = "qcow2-delta"
QCOW2_DELTA_CAPABILITY: Final = "qcow2-deltas"

_SECTOR: Final = 512
_VHD_COOKIE: Final = b"conectix"
_VHD_STANDALONE_TYPES: Final = (2, 3)  # fixed and dynamic; 4 is differencing
_QCOW2_MAGIC: Final = b"QFI\xfb"
_QCOW2_HEAD: Final = struct.Struct(">4sIQIIQI")
_QCOW2_HEAD_BYTES: Final = 4_096
# No file system can store a larger disk.
DISK_BYTES_MAX: Final = 1 << 60
_QCOW2_CLUSTER_BYTES_MAX: Final = 2 << 20
_QCOW2_NAME_BYTES_MAX: Final = 1_023
_QCOW2_DATA_FILE: Final = 0x4
QCOW2_BACKING_FORMAT: Final = 0xE2792ACA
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


_CONVERT: Final = "convert it with `qemu-img convert -O qcow2`"
# Unsupported formats, as (offset, magic bytes, name). If one were imported as a raw disk, no guest
# could read it.
_UNSUPPORTED_FORMATS: Final = (
    (0, b"QFI\xfb\0\0\0\1", "QCOW 1"),
    (0, b"QED\0", "QED"),
    (0, b"COWD", "VMware's COWD"),
    (0, b"\xbe\xba\xfe\xca\0\0\0\0", "VMware's seSparse"),
    (0, b"WithoutFreeSpace", "Parallels"),
    (0, b"WithouFreSpacExt", "Parallels"),
    (64, b"\x7f\x10\xda\xbe", "VirtualBox VDI"),
)


class ImageError(ValueError):
    """An image cannot be imported. The message gives the reason."""


class ImageHeader(Struct, frozen=True, kw_only=True):
    """An image's format, and its virtual size in bytes."""

    format: str
    virtual_size: int


class Qcow2Header(Struct, frozen=True, kw_only=True):
    """The fields of a qcow2 header that vmpool uses.

    Attributes:
        virtual_size: The size of the disk in bytes.
        below: The name of the backing file, or "" if there is none.
        format_below: The backing file's format, or "" if QEMU would probe it.
        has_data_file: The data is in an external data file.
    """

    virtual_size: int
    below: str = ""
    format_below: str = ""
    has_data_file: bool = False
    is_encrypted: bool = False


def read_image_header(read: ReadAt, file_size: int) -> ImageHeader:
    """Return the format and virtual size of an image. An unrecognized file counts as raw.

    `read(offset, length)` returns bytes of the file.

    Raises:
        ImageError: The image is incomplete, encrypted or of an unsupported format, refers to other
            files, or claims an impossible size.
    """
    header = _parse_header(read, file_size)
    _check_size(header.virtual_size)
    return header


def is_fixed_vhd(image_format: str, head: bytes) -> bool:
    """Return whether an image that starts with `head` is a fixed VHD: a raw disk and a footer.

    All other VHDs start with a copy of their footer.

    The result is False if `image_format` is not VHD, or if `head` is too short to tell.
    """
    return image_format == VHD and not _VHD_COOKIE.startswith(head[: len(_VHD_COOKIE)])


def _check_size(size: int) -> None:
    if size > DISK_BYTES_MAX:
        raise ImageError(f"its header claims an impossible disk size of {format_size(size)}")


def _parse_header(read: ReadAt, file_size: int) -> ImageHeader:

    def within(offset: int, length: int) -> bytes:
        # A header can contain offsets beyond the end of any file.
        return read(offset, length) if offset < file_size else b""

    head = read(0, _SECTOR)
    for magic_offset, magic, name in _UNSUPPORTED_FORMATS:
        if head.startswith(magic, magic_offset):
            raise ImageError(f"its format ({name}) is not supported; {_CONVERT}")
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
        raise ImageError(f"it is a VMDK descriptor whose data is in other files; {_CONVERT}")
    return ImageHeader(format=RAW, virtual_size=file_size)


def read_qcow2_header(read: ReadAt) -> Qcow2Header:
    """Parse the header of a qcow2 image in the same way as QEMU.

    A virtual size above DISK_BYTES_MAX counts as damage. A backing file or encryption is reported
    in the result, not rejected.

    Raises:
        ImageError: The file is not a qcow2 image, or its header is incomplete or damaged.
    """
    head = read(0, _QCOW2_HEAD_BYTES)
    try:
        magic, version, name_offset, length, cluster, size, encryption = _QCOW2_HEAD.unpack_from(
            head
        )
        features, start = 0, 72
        if version > 2:
            features, start = struct.unpack_from(">Q20xI", head, start)
    except struct.error as error:
        raise ImageError("its header is incomplete") from error
    if magic != _QCOW2_MAGIC:
        raise ImageError("it has no qcow2 header")
    _check_size(size)
    is_in_bounds = name_offset <= _QCOW2_CLUSTER_BYTES_MAX and length <= _QCOW2_NAME_BYTES_MAX
    name = read(name_offset, length) if name_offset and is_in_bounds else b""
    if name_offset and len(name) < length:
        raise ImageError("its header is damaged")
    # The header extensions end where the name of the backing file begins.
    end = name_offset or 1 << min(cluster, 21)
    return Qcow2Header(
        virtual_size=size,
        below=os.fsdecode(name),
        format_below=qcow2_extension(head[:end], start, QCOW2_BACKING_FORMAT).decode(
            errors="replace"
        ),
        has_data_file=bool(features & _QCOW2_DATA_FILE),
        is_encrypted=bool(encryption),
    )


def qcow2_extension(head: bytes, start: int, wanted: int) -> bytes:
    """Return the data of the last header extension of the type `wanted`, or no bytes.

    The extensions begin at the offset `start` of `head`.
    """
    found = b""
    while start + 8 <= len(head):
        kind, length = struct.unpack_from(">II", head, start)
        if not kind:
            break
        if kind == wanted:
            found = head[start + 8 :][:length]
        start += 8 + length + -length % 8
    return found


def _qcow2_size(read: ReadAt) -> int:
    header = read_qcow2_header(read)
    if header.below or header.has_data_file:
        raise ImageError(f"it refers to a backing file or an external data file; {_CONVERT}")
    if header.is_encrypted:
        raise ImageError("it is encrypted")
    return header.virtual_size


def _vmdk_size(head: bytes, read: ReadAt) -> int:
    sectors, _grain, description = struct.unpack_from("<QQQ", head, 12)
    if not sectors:
        raise ImageError(f"it refers to other files; {_CONVERT}")
    # QEMU reads the descriptor directly after the header, regardless of the offset in the header.
    offsets = (_SECTOR, description * _SECTOR)
    texts = [read(offset, _VMDK_DESCRIPTION_BYTES) for offset in offsets]
    if any(_VMDK_REFERENCE in text for text in texts):
        raise ImageError(f"it is a differencing image that depends on a parent; {_CONVERT}")
    if not any(_VMDK_KIND in text for text in texts):
        raise ImageError(
            "it is one extent of a split disk; convert the VMDK descriptor that lists the extents"
        )
    return int(sectors) * _SECTOR


def _vhd_size(head: bytes, tail: bytes) -> int:
    if not tail.startswith(_VHD_COOKIE):
        raise ImageError("it is truncated (the VHD footer is missing)")
    size, _geometry, kind = struct.unpack_from(">QII", tail, 48)
    kinds = [kind]
    if head.startswith(_VHD_COOKIE):
        kinds += struct.unpack_from(">I", head, 60)
    if any(each not in _VHD_STANDALONE_TYPES for each in kinds):
        raise ImageError(f"it is a differencing image that depends on a parent; {_CONVERT}")
    return int(size)


def _vhdx_size(read: ReadAt) -> int:
    """Return the virtual size from a VHDX's metadata, rejecting parents and non-512-byte sectors.

    Raises:
        ImageError: The image has a parent or another sector size, or its metadata is missing.
    """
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
        raise ImageError(
            "it is a differencing image that depends on a parent; merge the two in Hyper-V"
        )
    if (sector := value(_VHDX_SECTOR, "<I4x")) != _SECTOR:
        raise ImageError(
            f"it has {sector}-byte sectors, but vmpool's disks have {_SECTOR}-byte sectors, so "
            "the guest would not find its partitions. In the guest, copy the data to a disk "
            "created with `New-VHD -LogicalSectorSizeBytes 512`"
        )
    return value(_VHDX_SIZE, "<Q")


def _vhdx_entry(table: bytes, start: int, head: str, name: bytes, wanted: bytes) -> bytes:
    """Return the 32-byte entry with the GUID `wanted` from a VHDX region or metadata table.

    Args:
        table: The bytes of the table.
        start: The offset of its first entry.
        head: The `struct` format of its signature and entry count.
        name: The expected signature.
        wanted: The GUID with which the entry starts.

    Raises:
        ImageError: The signature is wrong, or there is no such entry.
    """
    found, count = struct.unpack_from(head, table)
    if found == name:
        for number in range(min(count, _VHDX_ENTRIES_MAX)):
            entry = table[start + 32 * number :][:32]
            if entry.startswith(wanted):
                return entry
    raise ImageError("its header is incomplete")
