"""Writes backups with checksums to a store without a pool, and reads them as a restore does."""

import os
import struct
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random
from typing import Final

from shared.images.formats.blocks import BLOCK_BYTES, Blocks
from shared.images.formats.parts import DiskRange
from shared.images.formats.qcow2 import Qcow2Layout
from shared.xenapi.chunks import HEAD
from shared.xenapi.enums import BackupCompression
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from vmpool.backup.jobs.operations import select_backup
from vmpool.backup.store.checksums import SEGMENT_BLOCKS, DiskChecksums, write_manifest
from vmpool.backup.store.description import FORMAT_WITH_CHECKSUMS, Backup, Disk
from vmpool.backup.store.directory import Store
from vmpool.backup.store.image_content import Content
from vmpool.backup.store.images import set_backing_image
from vmpool.backup.store.layout import read_takeover
from vmpool.backup.store.ownership import Owner
from vmpool.backup.store.qcow2_tables import data_range, open_tables
from vmpool.backup.store.recording import find_bases, record_checksums
from vmpool.backup.targets.target import BackupTarget
from vmpool.backup.targets.view import StoreView

SIZE: Final = 64 * BLOCK_BYTES
# The content of a disk: for each block with data, the value of all its bytes.
Pattern = dict[int, int]
# The value NOISE + N stands for a block that starts with N KiB of random bytes, followed by ones.
NOISE: Final = 256
_FIRST_BACKUP: Final = datetime(2020, 1, 1, 2, tzinfo=UTC)


@dataclass(slots=True)
class BackedUpVm:
    """A VM with one disk. `history` has each of its backups with the disk's content at that time."""

    store: Store
    uuid: str = "0e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10"
    name: str = "db1"
    compression: BackupCompression = BackupCompression.NONE
    clock_error: timedelta = timedelta()
    writer: Owner = Owner("")
    history: list[tuple[Backup, Pattern]] = field(default_factory=list)

    def back_up(self, writes: Mapping[int, int], *, size: int = SIZE, full: bool = False) -> Backup:
        """Change blocks of the disk, and add a backup, which is incremental if possible.

        Args:
            writes: The byte value with which to fill each block, by block number. 0 discards a
                block.
            size: The size of the disk in bytes.
            full: Whether to force a full backup.
        """
        store, number = self.store, len(self.history) + 1
        pattern = {**(self.history[-1][1] if self.history else {}), **writes}
        pattern = {block: value for block, value in pattern.items() if value}
        disk = Disk(vdi="disk", name="disk", size=size, snapshot=f"snapshot {number}")
        now = _FIRST_BACKUP + timedelta(days=number - 1) + self.clock_error
        backup = Backup(
            format=FORMAT_WITH_CHECKSUMS,
            vm=self.uuid,
            name=self.name,
            made=f"{now:{RESTORE_POINT_FORMAT}}",
            sequence=number,
            record={"memory_static_max": "1073741824", "other_config": {}},
            disks=(disk,),
            pool=self.writer.pool,
            schedule=self.writer.schedule,
            generation=read_takeover(store.directory).number,
        )
        last = next(reversed(store.listing(self.uuid).items), None)
        full = full or bool(last and self.writer.conflicts_with(last.owner))
        bases, _ = find_bases(store.directory / self.uuid, None if full else last, backup)
        base, entries = bases.get(disk.snapshot), dict[str, DiskChecksums]()
        with store.draft_directory(self.uuid, backup.made) as draft:
            with record_checksums(draft / disk.file, base, entries, self.compression) as sink:
                image = export_qcow2(writes if base else pattern, size)
                for start in range(0, len(image), BLOCK_BYTES):
                    sink.write(image[start : start + BLOCK_BYTES])
                sink.truncate(len(image))
            if base:
                set_backing_image(draft / disk.file, base.image)
            write_manifest(draft, backup, entries)
            store.publish(draft, backup)
        self.history.append((backup, pattern))
        return backup

    def image(self, backup: Backup) -> Path:
        """Return the image of a backup."""
        return self.store.image(backup, backup.disks[0])

    def expected_blocks(self, backup: Backup) -> dict[int, bytes]:
        """Return the blocks with data that the disk had at the time of a backup."""
        (pattern,) = (pattern for each, pattern in self.history if each.made == backup.made)
        size = backup.disks[0].size
        return {
            block: _block_of(value)[: size - block * BLOCK_BYTES]
            for block, value in pattern.items()
        }

    def restored_blocks(self, backup: Backup) -> dict[int, bytes]:
        """Return the blocks with data that a restore of a backup sends to the pool."""
        with self.store.checked_disk(backup, backup.disks[0]).content() as content:
            assert content.disk_size == backup.disks[0].size
            return blocks_of(content)


def backup_of(target: BackupTarget, vm: str, made: str = "", *, force: bool = False) -> Backup:
    """Return the backup that a command without a pool selects."""
    return select_backup(StoreView(target, target.listing()), vm, made, force=force)


def _block_of(value: int) -> bytes:
    if value < NOISE:
        return bytes([value]) * BLOCK_BYTES
    return Random(value).randbytes((value - NOISE) << 10).ljust(BLOCK_BYTES, b"\1")


def export_qcow2(blocks: Mapping[int, int], size: int) -> bytes:
    """Return the qcow2 image that a host exports for a disk of `size` bytes.

    `blocks` has the byte value that fills each block, by block number. 0 marks a discarded block.
    """
    included, trimmed = Blocks(size), Blocks(size)
    for block, value in blocks.items():
        (included if value else trimmed).add(block * BLOCK_BYTES, 1)
    layout, parts = Qcow2Layout(included, trimmed), []
    for part in layout.parts(0, layout.size):
        if isinstance(part, DiskRange):
            data = _block_of(blocks[part.start // BLOCK_BYTES])[: size - part.start]
            parts.append(data.ljust(part.length, b"\0"))
        else:
            assert isinstance(part, bytes)
            parts.append(part)
    return b"".join(parts)


def blocks_of(content: Content) -> dict[int, bytes]:
    """Read a disk's chunks, and return the blocks that are not all zeros, by number."""
    chunks, found, at = b"".join(iter(lambda: content.file.read(1 << 20), b"")), {}, 0
    assert content.is_estimate or len(chunks) == content.size
    while at < len(chunks):
        start, length = HEAD.unpack_from(chunks, at)
        data = chunks[at + HEAD.size : at + HEAD.size + length]
        for offset in range(0, length, BLOCK_BYTES):
            if (block := data[offset : offset + BLOCK_BYTES]).strip(b"\0"):
                found[(start + offset) // BLOCK_BYTES] = block
        at += HEAD.size + length
    return found


def l2_entry(image: Path, block: int) -> int:
    """Return the raw qcow2 L2 entry (file offset and flags) of a disk block in an image."""
    with open_tables(image) as tables:
        return dict(tables.segments())[block // SEGMENT_BLOCKS][block % SEGMENT_BLOCKS]


def flip_guest_byte(image: Path, offset: int) -> None:
    """Flip a bit of the data that an image holds at a disk offset."""
    start, length = data_range(l2_entry(image, offset // BLOCK_BYTES))
    position = start + offset % BLOCK_BYTES % length
    with image.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, position)[0] ^ 1]), position)


def drop_block(image: Path, block: int) -> None:
    """Clear the L2 entry of a block, so that the backing image shows through."""
    entry = struct.pack(">Q", l2_entry(image, block))
    image.write_bytes(image.read_bytes().replace(entry, bytes(len(entry)), 1))
