"""Detects the content of a LUN, and erases it.

The LUN is read with direct I/O, because another host may have changed it. A LUN counts as empty
only if its start and its end are zero, so data of an unknown format is protected too.
"""

import asyncio
import re
import struct
import tempfile
import uuid
from pathlib import Path
from typing import Final, NamedTuple

from host_agent.shell.luns.programs import run, run_checked, run_directory
from shared.storage.luns import SHARED_GROUP_PREFIX, LunContent

# The sizes of the areas that are examined. RAID, ZFS and GPT also store labels at the end.
_HEAD_SIZE: Final = 4 << 20
_TAIL_SIZE: Final = 1 << 20
_BLOCK_SIZE: Final = 4096
_UUID: Final = r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_XENSERVER_GROUP: Final = re.compile(rf"(?:VG_XenStorage|XSLocalEXT)-({_UUID})")
_OWN_GROUP: Final = re.compile(rf"{SHARED_GROUP_PREFIX}({_UUID})")
# The header of LVM's first metadata area: checksum, magic, version, the area's offset and size, and
# the offset of the current metadata within the area.
_METADATA_HEADER: Final = struct.Struct("<4x16s4xQ8xQ")
_METADATA_MAGIC: Final = b" LVM2 x[5A%r0N*>"
_VMFS_GPT_TYPE: Final = uuid.UUID("aa31e02a-400f-11db-9590-000c2911d1b8").bytes_le
_VMFS_MBR_TYPE: Final = 0xFB
_GPT_SIZE_MAX: Final = 32 << 10


class Content(NamedTuple):
    """The fields of a `Lun` that describe its content."""

    kind: LunContent
    description: str = ""
    sr_uuid: str = ""


async def detect_content(device: str, size: int) -> Content:
    """Identify the content of a block device of `size` bytes."""
    with tempfile.TemporaryDirectory(prefix="content-", dir=run_directory()) as name:
        head_file, other_file = Path(name, "head"), Path(name, "other")
        head = await _read(device, head_file, 0, _HEAD_SIZE)
        if head is None:
            return Content(LunContent.UNREADABLE)
        if head.count(0) == len(head):
            tail = await _read(device, other_file, max(0, size - _TAIL_SIZE), _TAIL_SIZE)
            if tail is None:
                return Content(LunContent.UNREADABLE)
            if tail.count(0) == len(tail):
                return Content(LunContent.EMPTY)
        if offset := _metadata_offset(head):
            skipped = offset % _BLOCK_SIZE
            text = await _read(device, other_file, offset - skipped, 2 * _BLOCK_SIZE) or b""
            if group := re.match(rb"([\w+.-]{1,127}) \{", text[skipped:]):
                return _volume_group(group[1].decode())
        found = await run("blkid", "--probe", "--output", "export", str(head_file))
    return _other_content(head, dict(re.findall(r"^(\w+)=(\w+)$", found.stdout, re.MULTILINE)))


async def erase_content(device: str, size: int) -> None:
    """Zero the areas that `detect_content` examines."""
    for offset, length in ((0, _HEAD_SIZE), (max(0, size - _TAIL_SIZE), _TAIL_SIZE)):
        await run_checked(
            *("dd", "if=/dev/zero", f"of={device}", f"bs={min(length, size)}", "count=1"),
            *(f"seek={offset}", "oflag=direct,seek_bytes", "conv=fsync,nocreat", "status=none"),
        )


async def _read(device: str, file: Path, offset: int, length: int) -> bytes | None:
    """Copy a part of a device to `file`, and return the bytes, or None if the read has failed."""
    result = await run(
        *("dd", f"if={device}", f"of={file}", f"bs={length}", "count=1", f"skip={offset}"),
        *("iflag=direct,skip_bytes", "status=none"),
    )
    return None if result.returncode else await asyncio.to_thread(file.read_bytes) or None


def _metadata_offset(head: bytes) -> int:
    """Return the position of the current metadata of an LVM physical volume, or 0."""
    if b"LABELONE" not in head[:2048] or len(head) < 2 * _BLOCK_SIZE:
        return 0
    magic, area, offset = _METADATA_HEADER.unpack_from(head, _BLOCK_SIZE)
    return int(area + offset) if magic == _METADATA_MAGIC and offset else 0


def _volume_group(name: str) -> Content:
    if found := _OWN_GROUP.fullmatch(name):
        return Content(LunContent.SR, f"the vmpool SR {found[1]}", found[1])
    if found := _XENSERVER_GROUP.fullmatch(name):
        return Content(LunContent.XENSERVER_SR, f"the XenServer SR {found[1]}", found[1])
    return Content(LunContent.OTHER, f"the LVM volume group {name}")


def _other_content(head: bytes, blkid: dict[str, str]) -> Content:
    kind, table = blkid.get("TYPE", ""), blkid.get("PTTYPE", "")
    has_vmfs_partition = _VMFS_GPT_TYPE in head[:_GPT_SIZE_MAX] or (
        table == "dos" and _VMFS_MBR_TYPE in head[450:510:16]
    )
    if kind.startswith("VMFS") or has_vmfs_partition:
        return Content(LunContent.VMFS, "a VMFS datastore")
    if blkid.get("USAGE") == "filesystem":
        return Content(LunContent.OTHER, f"a file system ({kind})")
    if kind:
        return Content(LunContent.OTHER, f"data of the type {kind}")
    return Content(LunContent.OTHER, "a partition table" if table else "data of an unknown format")
