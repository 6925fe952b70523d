"""Selects the base of a new image, and computes checksums while the image is received.

Each cluster is hashed in memory before it is written. The image's tables then map these checksums
to the guest's blocks. An incremental backup takes the checksums of all other blocks from the table
of its base, and never from the data of its base, which may be damaged.
"""

import os
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from heapq import merge
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import IO, Final

from shared.images.formats.blocks import BLOCK_BYTES
from shared.xenapi.enums import BackupCompression
from vmpool.backup.store.checksums import (
    SUM_BYTES,
    ZERO_SEGMENT,
    ZERO_SUM,
    ChecksumTable,
    DamagedFile,
    DiskChecksums,
    block_checksum,
    open_table,
    write_table,
)
from vmpool.backup.store.damage import (
    Damage,
    damage_of,
    group_damage,
    record_damage,
    take_inventory,
)
from vmpool.backup.store.description import Backup
from vmpool.backup.store.direct_io import direct_sink
from vmpool.backup.store.file_io import spool_file
from vmpool.backup.store.listing import Item
from vmpool.backup.store.qcow2_tables import OFFSET_MASK, ZERO_FLAG, Qcow2Tables
from vmpool.client.errors import wrap_os_error
from vmpool.client.transfers import Sink, atomic_output

# QEMU needs a file descriptor for every image of a chain. Pruning keeps chains much shorter.
LAYERS_MAX: Final = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class Base:
    """The base of an incremental image.

    Attributes:
        image: The path of the base image.
        entry: Its manifest entry.
        snapshot: The UUID of the snapshot disk that has the same content.
    """

    image: Path
    entry: DiskChecksums
    snapshot: str


def find_bases(
    directory: Path, last: Item | None, new: Backup
) -> tuple[dict[str, Base], list[Damage]]:
    """Find the images in a VM's last backup that can be the bases of its next backup.

    A disk gets no base if it is new or has shrunk, if its chain has LAYERS_MAX images, or if the
    chain would fork. A damaged checksum table is recorded in the scrub results.

    Args:
        directory: The VM's directory.
        last: The VM's last backup, if any.
        new: The description of the new backup.

    Returns:
        The bases, keyed by the `snapshot` of the new disks, and the damage that affects the last
        backup. A backup that is damaged, has no checksums, or is dated after the new one provides
        no bases.
    """
    if last is None:
        return {}, []
    inventory = take_inventory(directory)
    damage = [each for each in inventory.damage() if last.made in each.affected]
    # A prune assumes that an unreadable backup depends only on backups with earlier names.
    if damage or last.backup is None or last.made > new.made:
        return {}, damage
    bases, old = {}, {disk.vdi: disk for disk in last.backup.disks}
    for disk in new.disks:
        image = inventory.directory / last.made / disk.file
        entry = inventory.entries.get(image)
        if entry is None or disk.size < old[disk.vdi].size:
            continue
        try:
            with open_table(image, entry):
                pass
        except DamagedFile as error:
            damage = group_damage([(last.made, damage_of(error.path, error.reason))])
            record_damage(inventory.directory, damage)
            return {}, damage
        # A chain must not fork: a merge into the shared image would change the other branch.
        is_last = all(
            other.chain != entry.chain or other.position <= entry.position
            for other in inventory.entries.values()
        )
        if is_last and len(inventory.chain(image)) < LAYERS_MAX:
            path = directory / last.made / disk.file
            bases[disk.snapshot] = Base(image=path, entry=entry, snapshot=old[disk.vdi].snapshot)
    return bases, []


@contextmanager
def record_checksums(
    image: Path,
    base: Base | None,
    entries: dict[str, DiskChecksums],
    compression: BackupCompression = BackupCompression.NONE,
) -> Iterator[Sink]:
    """Yield a sink that writes a qcow2 image, and write the image's checksum table on exit.

    The table's manifest entry is added to `entries`, under the file name of the image. `base`
    provides the checksums of the unchanged blocks, and is None for a full image. If the body raises
    an exception, no table is written. The checksums do not depend on the `compression`.

    Raises:
        OperationError: A file cannot be written, or the base's table is damaged.
    """
    with ExitStack() as stack:
        with atomic_output(image) as file, ExitStack() as writing:
            compressor = None
            if compression is BackupCompression.ZSTD:
                # Imported here, because zstandard would slow down the start of other commands.
                from vmpool.backup.store.compression import CompressingSink

                compressor = CompressingSink(image, file, stack)
            sink = compressor or writing.enter_context(direct_sink(file))
            recorder = _Recorder(sink, stack.enter_context(spool_file(image.parent)))
            yield recorder
        with wrap_os_error(f"the checksums of {image} cannot be written"):
            entries[image.name] = recorder.finish(image, base)
        if compressor:
            with wrap_os_error(f"{image} cannot be written"):
                compressor.write_tables()


class _Recorder:
    """Forwards a qcow2 image to `sink`, and writes each cluster's checksum to `spool`."""

    def __init__(self, sink: Sink, spool: IO[bytes]) -> None:
        self._sink, self._spool, self._size = sink, spool, 0

    def write(self, data: bytes | memoryview, /) -> None:
        """Write one cluster, and record its checksum."""
        self._spool.write(block_checksum(data))
        self._sink.write(data)

    def seek(self, offset: int, whence: int, /) -> None:
        """Skip one cluster of zeros, and record its checksum."""
        self._spool.write(ZERO_SUM)
        self._sink.seek(offset, whence)

    def truncate(self, size: int, /) -> None:
        """Finish the image, whose uncompressed length is `size` bytes."""
        self._size = size
        self._sink.truncate(size)

    def finish(self, image: Path, base: Base | None) -> DiskChecksums:
        """Write the checksum table of the received image, and return its manifest entry.

        Raises:
            DamagedFile: The stored qcow2 tables differ from the received data, or the base's
                checksum table is damaged.
        """
        with ExitStack() as stack:
            descriptor = stack.enter_context(image.open("rb")).fileno()

            def read_cluster(offset: int) -> bytes:
                cluster = os.pread(descriptor, BLOCK_BYTES, offset)
                if block_checksum(cluster) != self._checksum_at(offset):
                    raise DamagedFile(
                        image, "the data read back from the storage differs from the data written"
                    )
                return cluster

            tables = Qcow2Tables(image, read_cluster, self._size)
            tables.assert_not_truncated()
            previous = stack.enter_context(open_table(base.image, base.entry)) if base else None
            table_bytes, checksum = write_table(image, self._segments(tables, previous))
        return DiskChecksums(
            size=tables.size,
            table_bytes=table_bytes,
            table_checksum=checksum,
            chain=base.entry.chain if base else str(uuid.uuid4()),
            position=base.entry.position + 1 if base else 0,
        )

    def _segments(
        self, tables: Qcow2Tables, previous: ChecksumTable | None
    ) -> Iterator[tuple[int, bytes]]:
        """Yield each segment's number and checksums, taking unchanged blocks from `previous`."""
        unchanged = ((segment, ()) for segment in (previous.segments if previous else ()))
        number = itemgetter(0)
        for segment, group in groupby(merge(tables.segments(), unchanged, key=number), number):
            checksums = bytearray(previous.checksums(segment) if previous else ZERO_SEGMENT)
            for _, entries in group:
                for bit, entry in enumerate(entries):
                    if offset := entry & (OFFSET_MASK | ZERO_FLAG):
                        checksum = ZERO_SUM if offset & ZERO_FLAG else self._checksum_at(offset)
                        checksums[bit * SUM_BYTES : (bit + 1) * SUM_BYTES] = checksum
            yield segment, bytes(checksums)

    def _checksum_at(self, offset: int) -> bytes:
        """Return the recorded checksum of the cluster at an offset in the image file."""
        self._spool.seek(offset // BLOCK_BYTES * SUM_BYTES)
        checksum = self._spool.read(SUM_BYTES)
        assert len(checksum) == SUM_BYTES, "the tables refer only to received clusters"
        return checksum
