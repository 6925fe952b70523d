"""The format of an LVM or Ceph volume that holds the TPM state of one VM.

Problem: a volume has no atomic rename, so a write can be torn by a power failure. During a live
migration, the source and the destination may also write at the same time.

Mechanism: the volume has four slots, each with a checksummed record. Even generations use the first
two slots, and odd generations use the other two. A write replaces the older record of its pair.

Safety: a torn write damages only an older record. The source and the destination of a migration
have consecutive generations, so they never write to the same slot.

See docs/design/storage.md#luns.
"""

import struct
import zlib
from typing import Final, NamedTuple

from shared.xenapi.wording import format_size

SLOT_SIZE: Final = 1 << 20
VOLUME_SIZE: Final = 4 * SLOT_SIZE
_BLOCK_SIZE: Final = 4096
_MAGIC: Final = b"vmpool-tpm-1"
# The magic, the generation, the number of the write, and the length of the state. The state and a
# CRC-32 of everything before it follow.
_HEADER: Final = struct.Struct(">12sQQI")
_CHECKSUM_SIZE: Final = 4


class VtpmRecord(NamedTuple):
    """A copy of the TPM state. Of two records, the newer one is greater."""

    generation: int
    serial: int
    contents: bytes


def latest_record(volume: bytes) -> VtpmRecord | None:
    """Return the newest intact record in the content of a volume, or None if there is none."""
    return max(filter(None, _records(volume)), default=None)


def next_write(volume: bytes, generation: int, contents: bytes) -> tuple[int, bytes]:
    """Return the offset and the data of the write that stores a new copy, in whole blocks.

    Raises:
        ValueError: The state does not fit into a slot.
    """
    records, first = _records(volume), generation % 2 * 2
    slot = min(first, first + 1, key=lambda number: records[number] or (-1,))
    serial = 1 + max((record.serial for record in records if record), default=0)
    data = _HEADER.pack(_MAGIC, generation, serial, len(contents)) + contents
    data += zlib.crc32(data).to_bytes(_CHECKSUM_SIZE, "big")
    if len(data) > SLOT_SIZE:
        raise ValueError(f"the TPM state is too large: {format_size(len(contents))}")
    return slot * SLOT_SIZE, data + bytes(-len(data) % _BLOCK_SIZE)


def empty_volume() -> bytes:
    """Return the content of a new volume: no state, as generation 0."""
    return next_write(bytes(VOLUME_SIZE), 0, b"")[1].ljust(VOLUME_SIZE, b"\0")


def _records(volume: bytes) -> list[VtpmRecord | None]:
    return [
        _record(volume[start : start + SLOT_SIZE]) for start in range(0, VOLUME_SIZE, SLOT_SIZE)
    ]


def _record(slot: bytes) -> VtpmRecord | None:
    if not slot.startswith(_MAGIC):
        return None
    _, generation, serial, length = _HEADER.unpack_from(slot)
    end = _HEADER.size + length
    if slot[end : end + _CHECKSUM_SIZE] != zlib.crc32(slot[:end]).to_bytes(_CHECKSUM_SIZE, "big"):
        return None
    return VtpmRecord(generation, serial, slot[_HEADER.size : end])
