"""Identifies a file that is to be imported as a disk, by its header and its name.

A file that is evidently not a disk image is rejected. Otherwise it would be imported silently as a
raw disk that no guest can read.
"""

import re
from pathlib import PurePath
from typing import Final

from shared.storage.disk_images import (
    IMPORT_FORMATS,
    RAW,
    ImageError,
    ImageHeader,
    ReadAt,
    read_image_header,
)

# Archive and compression formats of downloaded images, as (offset, magic bytes, unpack command).
_ARCHIVE_FORMATS: Final = (
    (0, b"\x1f\x8b", "gunzip"),
    (0, b"\xfd7zXZ\0", "unxz"),
    (0, b"\x28\xb5\x2f\xfd", "unzstd"),
    (0, b"BZh", "bunzip2"),
    (0, b"PK\3\4", "unzip"),
    (0, b"7z\xbc\xaf", "7z x"),
    (0, b"\x89LZO", "lzop -d"),
    (0, b"VMA\0", "Proxmox's `vma extract`"),
    (257, b"ustar", "tar -xf"),
)
_HEAD_BYTES: Final = 512
# Every disk size is a multiple of this.
_SECTOR: Final = 512
# ESXi's suffix for the raw data file next to a VMDK descriptor.
_RAW_VMDK: Final = "-flat.vmdk"
# The suffixes of other hypervisors' VM configuration files.
_VM_CONFIG_SUFFIXES: Final = ("conf", "ovf", "vbox", "vmcx", "vmx", "xml")
# The identifier of ISO 9660's first two volume descriptors. Hybrid ISOs have it too.
_ISO_MAGIC: Final = b"CD001"
_ISO_MAGIC_OFFSETS: Final = (0x8001, 0x8801)
_ISO_NAME: Final = re.compile(r".*\.iso(\.(gz|xz|zst|bz2|zip|7z))?", re.IGNORECASE)


def identify_image_file(name: str, read: ReadAt, size: int) -> ImageHeader:
    """Return the image header of a file, after checking that the file is an importable disk.

    A file without a known header counts as raw, unless it looks like an archive, a VM configuration
    or text, has the suffix of another image format, or is not a whole number of sectors.

    Raises:
        ImageError: The file cannot be imported. The message is a sentence that names the file.
    """
    try:
        header = read_image_header(read, size)
    except ImageError as error:
        raise ImageError(f"{name} cannot be imported: {error}") from error
    if header.format != RAW:
        return header
    head = read(0, _HEAD_BYTES)
    for offset, magic, unpack in _ARCHIVE_FORMATS:
        if head.startswith(magic, offset):
            raise ImageError(f"{name} is compressed or an archive; unpack it first with {unpack}")
    suffix = PurePath(name).suffix.lower().removeprefix(".")
    if suffix in _VM_CONFIG_SUFFIXES:
        raise ImageError(f"{name} is a VM configuration file; import the VM's disks instead")
    if suffix in {*IMPORT_FORMATS[1:], "xva", "ova"} and not name.endswith(_RAW_VMDK):
        raise ImageError(
            f"{name} has no {suffix} header; the file is damaged or has the wrong extension"
        )
    if size % _SECTOR or _is_text(head):
        raise ImageError(f"{name} is not a disk image, or is incomplete")
    return header


def assert_not_iso(name: str, head: bytes = b"") -> None:
    """Raise `ImageError` for an ISO image, which is of no use as the disk of a new VM.

    The image is recognized by its file name, or by `head`, the start of its decompressed content.
    """
    has_magic = any(head.startswith(_ISO_MAGIC, offset) for offset in _ISO_MAGIC_OFFSETS)
    if has_magic or _ISO_NAME.fullmatch(name):
        raise ImageError(
            f"{name} is an ISO image, not the disk of an installed system. Upload the uncompressed "
            "file with `vmpool vdi import FILE --name NAME.iso`, then install from it with "
            "`vmpool vm install VM --iso NAME.iso`."
        )


def _is_text(head: bytes) -> bool:
    text = head.decode(errors="ignore")
    is_utf8 = len(text.encode()) > len(head) - 4  # The last character may be cut off.
    return is_utf8 and "\n" in text and all(x.isprintable() or x.isspace() for x in text)
