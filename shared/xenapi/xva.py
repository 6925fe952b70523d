"""Reading and writing XVA, XenServer's file format for VMs.

An XVA is a tar archive with the VM's records in ova.xml, followed by one directory per disk. A disk
is split into pieces of 1 MiB, which are named by their number. Each piece is followed by its SHA-1
checksum, or XXH64 in newer versions. All-zero pieces are omitted, except for the first, the last
and an occasional keepalive.
"""

import ctypes
import hashlib
import io
import re
import tarfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import BinaryIO, Final, cast

from shared.xenapi.compression import detect_compression, open_decompressed
from shared.xenapi.errors import ImportChecksumsFailed, ImportFailed

PIECE_BYTES: Final = 1024 * 1024
INDEX: Final = "ova.xml"
INDEX_BYTES_MAX: Final = 16 * 1024 * 1024
CHECKSUM: Final = ".checksum"
BLOCK: Final = tarfile.BLOCKSIZE
END: Final = bytes(2 * BLOCK)
_ZEROES: Final = bytes(PIECE_BYTES)
# Every nth piece that is read is sent even if it is all zeros, so that a client does not mistake a
# long gap for a broken connection.
_KEEPALIVE_INTERVAL_PIECES: Final = 256
_PIECE: Final = re.compile(r"(Ref:\d+)/(\d{1,20})(\.checksum|\.xxhash)?")
_HEAD_BYTES: Final = 4

_xxh64: Callable[[bytes, int, int], int] | None = None
with suppress(OSError):
    _xxh64 = ctypes.CFUNCTYPE(ctypes.c_uint64, ctypes.c_char_p, ctypes.c_size_t, ctypes.c_uint64)(
        ("XXH64", ctypes.CDLL("libxxhash.so.0"))
    )


def tar_file(name: str, data: bytes) -> bytes:
    """Return a tar member: its header, data and padding."""
    return _header(name, len(data)) + data + bytes(-len(data) % BLOCK)


def piece_files(directory: str, number: int, data: bytes, *, is_last: bool) -> bytes:
    """Return the tar members for one piece (1 MiB) of a disk in an XVA, and for its checksum.

    `directory` is the disk's directory in the archive, and `number` is the piece's index. The
    result is b"" for a piece of zeros, except for the last piece and every 256th, which is a
    keepalive.
    """
    framing = piece_framing(directory, number, data, is_last=is_last)
    return b"" if framing is None else data.join(framing)


def piece_framing(
    directory: str, number: int, data: bytes | memoryview, *, is_last: bool
) -> tuple[bytes, bytes] | None:
    """Return the tar bytes that precede and follow the data of one piece (1 MiB) of a disk.

    The first part is the header of the member `directory`/`number`. The second is the padding and
    the checksum member. The result is None for a piece of zeros, which is omitted unless it is the
    last piece or a keepalive (every 256th).
    """
    if not is_last and number % _KEEPALIVE_INTERVAL_PIECES and _ZEROES.startswith(data):
        return None
    name = f"{directory}/{number:08}"
    checksum = hashlib.sha1(data, usedforsecurity=False).hexdigest().encode()
    padding = bytes(-len(data) % BLOCK)
    return _header(name, len(data)), padding + tar_file(name + CHECKSUM, checksum)


def piece_numbers(size: int, hole: Callable[[int], int]) -> Iterator[int]:
    """Yield the numbers of the pieces to export from a disk of `size` bytes.

    Pieces in holes are skipped, except for the first and the last. Skipping takes no time, so a hole
    needs no keepalives, which would add 4 GiB for each TiB. `hole` returns the length in bytes of
    the hole at an offset.
    """
    last = max(0, (size - 1) // PIECE_BYTES)
    number = 0
    while number < last:
        yield number
        number += 1
        number += hole(number * PIECE_BYTES) // PIECE_BYTES
    yield last


class _Body(io.RawIOBase):
    """A stream of at most `length` bytes: `head`, which was already read, then the rest of `file`."""

    def __init__(self, file: io.BufferedIOBase, head: bytes, length: int) -> None:
        self._file = file
        self._head = head
        self._remaining = length

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override] # io passes a memoryview
        buffer = memoryview(buffer)[: self._remaining]
        if self._head:
            count = min(len(buffer), len(self._head))
            buffer[:count] = self._head[:count]
            self._head = self._head[count:]
        else:
            count = self._file.readinto1(buffer) if buffer else 0
        self._remaining -= count
        return count


class XvaReader:
    """A single-pass reader for an XVA stream of at most `length` bytes, optionally compressed."""

    def __init__(self, file: io.BufferedIOBase, length: int) -> None:
        head = file.read(min(length, _HEAD_BYTES))
        body = io.BufferedReader(_Body(file, head, length), PIECE_BYTES)
        self._file = open_decompressed(cast("BinaryIO", body), detect_compression(head))

    def read_ova_xml(self) -> bytes:
        """Read and return ova.xml. Call this before `pieces`.

        Raises:
            ImportFailed: The stream does not start with an ova.xml of an acceptable size.
        """
        name, size = _parse_header(self._read_exactly(BLOCK))
        if name != INDEX or size > INDEX_BYTES_MAX:
            raise ImportFailed(f"not an XVA file: the first member must be {INDEX}")
        return self._read_member(size)

    def pieces(self) -> Iterator[tuple[str, int, bytes]]:
        """Yield (disk directory, position in pieces, data) for each piece, after checking it.

        A piece that is not followed by a checksum is yielded unchecked.

        So is a piece with an XXH64 checksum if libxxhash is missing. Empty keepalive pieces are
        skipped, and do not count towards positions.

        Raises:
            ImportChecksumsFailed: A piece does not match its checksum.
            ImportFailed: The archive is truncated or is not an XVA.
        """
        pending: tuple[str, int, bytes] | None = None
        empty = Counter[str]()
        while (header := _parse_header(self._read_exactly(BLOCK)))[0]:
            directory, number, kind = _parse_piece_name(*header)
            data = self._read_member(header[1])
            if kind and pending is not None and is_damaged(pending[2], kind, data):
                raise ImportChecksumsFailed
            if pending is not None:
                yield pending
            # XenServer sends empty pieces as keepalives. They use up numbers, but take no space in
            # the disk.
            empty[directory] += not (data or kind)
            pending = (directory, number - empty[directory], data) if data and not kind else None
        if pending is not None:
            yield pending

    def _read_member(self, size: int) -> bytes:
        return self._read_exactly(size + -size % BLOCK)[:size]

    def _read_exactly(self, size: int) -> bytes:
        data = self._file.read(size)
        if len(data) < size:
            raise ImportFailed("the file is truncated")
        return data


def _parse_header(block: bytes) -> tuple[str, int]:
    """Return the member name and size from a tar header, or ("", 0) at the end of the archive.

    Raises:
        ImportFailed: The block is not a tar header.
    """
    if block == END[:BLOCK]:
        return "", 0
    try:
        header = tarfile.TarInfo.frombuf(block, "utf-8", "strict")
    except (tarfile.HeaderError, UnicodeDecodeError) as error:
        raise ImportFailed(
            f"not an XVA file, or its compression is not supported: {error}"
        ) from error
    return header.name, header.size


def _parse_piece_name(name: str, size: int) -> tuple[str, int, str]:
    """Return a member's disk directory, piece number and checksum suffix ("" for the data).

    Raises:
        ImportFailed: The name or the size is not valid in an XVA.
    """
    if size > PIECE_BYTES or (match := _PIECE.fullmatch(name)) is None:
        raise ImportFailed(f"not an XVA file: unexpected member {name[:100]}")
    directory, number, kind = match.groups()
    return directory, int(number), kind or ""


def is_damaged(data: bytes, kind: str, checksum: bytes) -> bool:
    """Return whether a piece's data does not match its checksum.

    `kind` is the checksum file's suffix, which selects SHA-1 or XXH64. XXH64 needs libxxhash, which
    apt depends on. Without that library, the result for XXH64 is False.

    Case and surrounding white space in `checksum` are ignored.
    """
    if kind == CHECKSUM:
        digest = hashlib.sha1(data, usedforsecurity=False).hexdigest()
    elif _xxh64 is not None:
        digest = f"{_xxh64(data, len(data), 0):016x}"
    else:
        return False
    return checksum.strip().lower() != digest.encode()


def _header(name: str, size: int) -> bytes:
    header = tarfile.TarInfo(name)
    header.size = size
    return header.tobuf(tarfile.USTAR_FORMAT)
