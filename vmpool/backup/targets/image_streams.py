"""Streams disk images into and out of a restic repository, without storing them locally.

A host's export is piped into `restic backup --stdin`. A restore reads the images of a chain from
`restic dump`, the newest first, and takes each block from the first image that defines it. This
needs no random access, because an export has all its tables before its data (`Qcow2Layout`).

restic authenticates all data that it returns. The length and the checksum of each whole image are
verified too, before the last chunk of a restore is produced.
"""

import struct
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from heapq import merge
from itertools import groupby
from pathlib import Path
from typing import Final

from xxhash import xxh3_64

from shared.images.formats.blocks import BLOCK_BYTES
from shared.xenapi.chunks import HEAD, LAST
from vmpool.backup.errors import BackupError
from vmpool.backup.store.checksums import (
    BlockSet,
    DamagedFile,
    add_block,
    byte_ranges,
    difference,
    union,
)
from vmpool.backup.store.qcow2_tables import (
    DISK_BYTES_MAX,
    OFFSET_MASK,
    ZERO_FLAG,
    Qcow2Tables,
    header_with_backing_file,
)
from vmpool.backup.store.space import claim_directory
from vmpool.backup.targets.image_chains import ImageRef, Layer
from vmpool.backup.targets.restic import (
    ResticFailed,
    ResticProcess,
    download_limit_option,
    open_restic,
)
from vmpool.client.transfers import TRANSFER_CHUNK_BYTES, Sink, StreamSink

# restic assembles packs of 16 MiB in temporary files: one for each of its 5 connections, one for
# each of its UPLOAD_THREADS, and two more.
STAGING_BYTES_MAX: Final = 192 << 20
UPLOAD_THREADS: Final = 4
# A host aborts an import that has been idle for 15 minutes.
KEEPALIVE_INTERVAL_S: Final = 60.0
MISSING: Final = "its restic snapshot is missing"
_ZEROS: Final = bytes(BLOCK_BYTES)
# The disk's size in the qcow2 header, and its offset.
_SIZE, _SIZE_AT = struct.Struct(">Q"), 24


class DamagedImage(BackupError):
    """The image `ref` is missing, unreadable or altered."""

    def __init__(self, ref: ImageRef, reason: str) -> None:
        super().__init__(f"{ref.file} is damaged: {reason}")
        self.ref, self.reason = ref, reason


class ImageUpload:
    """Writes a qcow2 image to restic, and makes its header name the file `backing`, if any.

    Attributes:
        length: The number of bytes written.
        size: The disk's size according to the header.
    """

    def __init__(self, pipe: ResticProcess, backing: str) -> None:
        self._pipe, self._backing, self._hash = pipe, backing.encode(), xxh3_64()
        self.length = self.size = 0

    @property
    def checksum(self) -> str:
        """The checksum of the bytes written."""
        return self._hash.hexdigest()

    def write(self, data: bytes | memoryview, /) -> None:
        """Write one cluster."""
        if not self.length:
            (self.size,) = _SIZE.unpack_from(data, _SIZE_AT)
            data = header_with_backing_file(data, self._backing) if self._backing else data
        self._hash.update(data)
        self._pipe.write(data)
        self.length += len(data)


def upload_image(
    repository: str,
    options: Sequence[str],
    *,
    send: Callable[[Sink], None],
    backing: str,
    staging: Path,
    disk_size: int,
) -> ImageUpload:
    """Store the image that `send` writes as a new restic snapshot.

    After a failure, the repository may contain a snapshot with a part of the image.

    Args:
        options: The options of `restic backup` that set the file's name and the tags.
        backing: The file name of the base image, or "" for a full image.
        staging: The directory for restic's temporary files.
        disk_size: The size of the disk in bytes. A small disk needs less temporary space.

    Raises:
        NoSpace: The temporary files would use the space reserve of `staging`.
        TargetBusy: Another process has locked the repository.
        BackupError: restic has failed or is stalled.
    """
    environment = {"TMPDIR": str(staging), "GOMAXPROCS": str(UPLOAD_THREADS)}
    words = ("backup", "--stdin", "--quiet", *options)
    with (
        claim_directory(staging, needed=min(STAGING_BYTES_MAX, disk_size)),
        open_restic(repository, *words, writes=True, environment=environment) as pipe,
    ):
        upload = ImageUpload(pipe, backing)
        send(StreamSink(upload))
        pipe.finish()
    return upload


class _ImageDownload:
    """Reads an image sequentially, and computes its checksum."""

    def __init__(self, pipe: ResticProcess, ref: ImageRef) -> None:
        self._pipe, self._ref, self._hash, self._position = pipe, ref, xxh3_64(), 0

    def read(self, length: int) -> bytes:
        """Return the next `length` bytes."""
        data = self._pipe.read(length)
        self._hash.update(data)
        self._position += len(data)
        if len(data) < length:
            self._pipe.finish()
            reason = f"the file has {self._position} bytes instead of {self._ref.length}"
            raise DamagedImage(self._ref, reason)
        return data

    def skip_to(self, offset: int) -> None:
        """Read and discard the data before `offset`."""
        if offset < self._position:
            raise DamagedImage(self._ref, "its clusters are not in the order of an export")
        while self._position < offset:
            self.read(min(TRANSFER_CHUNK_BYTES, offset - self._position))

    def read_cluster(self, offset: int) -> bytes:
        """Return the cluster at `offset`, which must not precede the data that was read."""
        self.skip_to(offset)
        return self.read(BLOCK_BYTES)

    def finish(self) -> None:
        """Read the rest of the image, and verify the whole."""
        self.skip_to(self._ref.length)
        if self._pipe.read(1) or self._hash.hexdigest() != self._ref.checksum:
            raise DamagedImage(self._ref, "the file does not match its checksum")
        self._pipe.finish()


@contextmanager
def _download(repository: str, layer: Layer, mbit: int = 0) -> Iterator[_ImageDownload]:
    """Yield a reader for an image, and verify the whole image on exit.

    Raises:
        DamagedImage: The image is damaged.
        BackupError: The download has failed for another reason.
    """
    if not layer.id:
        raise DamagedImage(layer.ref, MISSING)
    options = ("--no-lock", download_limit_option(mbit), layer.id, f"/{layer.ref.file}")
    try:
        with open_restic(repository, "dump", *options) as pipe:
            download = _ImageDownload(pipe, layer.ref)
            yield download
            download.finish()
    except DamagedFile as error:
        raise DamagedImage(layer.ref, error.reason) from error
    except ResticFailed as error:
        if error.is_transient:
            raise
        raise DamagedImage(layer.ref, error.reason or str(error)) from error


def verify_image(repository: str, layer: Layer, *, mbit: int) -> str:
    """Download an image at up to `mbit` Mbit/s, and return why it is damaged, or "".

    Raises:
        BackupError: The download has failed for a reason other than damage.
    """
    try:
        with _download(repository, layer, mbit) as download:
            _read_tables(download, layer.ref)  # A restore would reject another layout.
    except DamagedImage as error:
        return error.reason
    return ""


def read_chain(repository: str, chain: Sequence[Layer]) -> Iterator[bytes]:
    """Yield the disk that a chain contains, in XenServer's chunked format and without zero blocks.

    The chunks are not in the order of their offsets. While data is skipped, an earlier chunk is
    repeated periodically, so that the receiver does not consider the transfer stalled.

    Raises:
        DamagedImage: An image is damaged, so the chunks so far must be discarded.
        BackupError: A download has failed for another reason.
    """
    filler, sent_at = b"", time.monotonic()
    for offset, data, is_current in _pieces(repository, chain):
        for start, end in _data_runs(data) if is_current else ():
            yield HEAD.pack(offset + start, end - start) + data[start:end]
            filler, sent_at = _block_chunk(offset + start, data[start:end]), time.monotonic()
        if time.monotonic() - sent_at >= KEEPALIVE_INTERVAL_S:
            # If no chunk has been sent yet, all blocks so far consist of zeros.
            chunk = filler or _block_chunk(offset, _ZEROS[: len(data)])
            # The upload sends nothing until it has filled its buffer.
            yield chunk * (TRANSFER_CHUNK_BYTES // len(chunk) + 1)
            sent_at = time.monotonic()
    yield LAST


def _block_chunk(offset: int, data: bytes) -> bytes:
    """Return a chunk with the first block of `data`."""
    return HEAD.pack(offset, min(len(data), BLOCK_BYTES)) + data[:BLOCK_BYTES]


def _data_runs(data: bytes) -> Iterator[tuple[int, int]]:
    """Yield the byte range (start, end) of each run of blocks that are not all zeros."""
    view, starts = memoryview(data), range(0, len(data), BLOCK_BYTES)
    for is_zero, run in groupby(starts, lambda at: _ZEROS.startswith(view[at : at + BLOCK_BYTES])):
        if not is_zero:
            blocks = list(run)
            yield blocks[0], min(len(data), blocks[-1] + BLOCK_BYTES)


def _pieces(repository: str, chain: Sequence[Layer]) -> Iterator[tuple[int, bytes, bool]]:
    """Yield all data of a chain as (disk offset, data, whether no newer image overrides it)."""
    if not chain[-1].id:
        raise DamagedImage(chain[-1].ref, MISSING)
    defined: BlockSet = {}
    for layer in chain:
        with _download(repository, layer) as download:
            data, zeros = _read_tables(download, layer.ref)
            current = difference(data, defined)
            runs = merge(
                ((*x, True) for x in byte_ranges(current, DISK_BYTES_MAX)),
                ((*x, False) for x in byte_ranges(difference(data, current), DISK_BYTES_MAX)),
            )
            for first, end, is_current in runs:
                for start in range(first, end, TRANSFER_CHUNK_BYTES):
                    piece = download.read(min(TRANSFER_CHUNK_BYTES, end - start))
                    yield start, piece[: layer.ref.size - start], is_current
        defined = union(defined, data, zeros)


def _read_tables(download: _ImageDownload, ref: ImageRef) -> tuple[BlockSet, BlockSet]:
    """Read an image up to its first data cluster, and return its data blocks and its zero blocks.

    Raises:
        DamagedFile: The data clusters are not consecutive and in the order of the disk.
    """
    path, data, zeros, first, count = Path(ref.file), BlockSet(), BlockSet(), 0, 0
    for segment, entries in Qcow2Tables(path, download.read_cluster, ref.length).segments():
        for block, entry in enumerate(entries, segment * len(entries)):
            if entry & ZERO_FLAG:
                add_block(zeros, block)
            elif offset := entry & OFFSET_MASK:
                first = first or offset
                if offset != first + count * BLOCK_BYTES or block * BLOCK_BYTES >= ref.size:
                    raise DamagedFile(path, "its clusters are not in the order of an export")
                add_block(data, block)
                count += 1
    if first:
        download.skip_to(first)
    return data, zeros
