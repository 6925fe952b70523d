"""Detects corruption in the log store by verifying nats-server's files directly on disk.

nats-server rereads a record only when a client requests it, or at the next start. It then silently
drops a damaged record, together with the rest of its file. A client cannot test one server's
replica through NATS either, because any server may respond to a read.

This module verifies the hashes in the files. Verified data is subsequently compared by CRC-32, in
chunks, so only new records and changed chunks are expensive. An unmodified file is reread only
every REREAD_INTERVAL_S, or by an urgent scan.

Safety:
- A scan never writes to the store, and never locks it or waits for nats-server to release a file.
- nats-server may be writing or removing a file, so damage is reported only by a second pass.
- The files of an unsupported version of nats-server are not read at all (server_version.py).

File formats of the supported versions (server/filestore.go and raft.go):
- A block consists of records. Each has a length, sequence, time, subject length, subject, optional
  headers, message, and a HighwayHash of everything except the lengths.
- A snapshot of a Raft group ends with its HighwayHash. The hash of `meta.inf` is in `meta.sum`.
- nats-server rebuilds all other files from these.

A scan runs every 5 s. After a start, 500,000 records take a minute of CPU time, spread over twenty.
The files with a Raft group's term, vote and membership have no checksum. A test reads the format of
the installed version.
"""

import functools
import hashlib
import math
import os
import threading
import time
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from struct import Struct
from typing import Final

from shared.messaging.stores import StoreState
from vmpool.machine.log_store.highway_hash import highway_hash
from vmpool.machine.log_store.server_version import ServerVersion

STREAMS: Final = "jetstream/*/streams/*"
GROUPS: Final = "jetstream/*/_js_/*"
RECHECK_DELAY_S: Final = 0.5
# Unmodified files are reread at this interval, because the disk itself may have corrupted them.
REREAD_INTERVAL_S: Final = 45.0
# Modification times are coarse. A file that was written just before it was read can change again
# without getting a new timestamp.
MTIME_MARGIN_S: Final = 1.0
# Hashing one chunk takes 40 ms.
CHUNK_BYTES: Final = 1 << 16
# Throttling: after WORK_SLICE_S of CPU time, a scan pauses for PAUSE_FACTOR times as long.
WORK_SLICE_S: Final = 0.02
PAUSE_FACTOR: Final = 20

# Unchanged snapshots and settings are not hashed again in each scan.
_hash_of_file = functools.lru_cache(maxsize=64)(highway_hash)

_HEAD: Final = Struct("<IQQH")
_HAS_HEADERS: Final = 1 << 31
_HEADER_SIZE: Final = 4
_END_OF_HEADERS: Final = b"\r\n\r\n"
_HASH_BYTES: Final = 8
# Flags in the sequence of an erased record or of a tombstone.
_ERASED: Final = 3 << 62


class _CorruptionError(Exception):
    """A file in the store differs from the data that nats-server wrote."""


@dataclass(frozen=True, slots=True)
class _Block:
    """A summary of the verified beginning of a block file.

    Attributes:
        size: the number of verified bytes.
        crc: their CRC-32. It is set only at the end of a chunk.
        first: the first sequence number, or 0 if there is none.
        last: the last sequence number, or 0 if there is none.
        gap: the sequence number after which records are first missing, or 0.
    """

    size: int = 0
    crc: int = 0
    first: int = 0
    last: int = 0
    gap: int = 0


@dataclass(slots=True)
class _File:
    """The cached scan result of a block file.

    `chunks` has a summary up to the end of each chunk. `stamp` is the file's inode, size and
    modification time when it was read, at the monotonic time `read_at`.
    """

    chunks: list[_Block] = field(default_factory=lambda: [_Block()])
    stamp: tuple[int, int, int] = (0, 0, 0)
    read_at: float = -math.inf


class StoreScanner:
    """Scans the log store below `directory` for corruption.

    `gapless` names a stream from whose middle no record is ever deleted, so that a gap is damage.
    `expendable` names a stream whose records are not checked, because a repair would lose more of
    them than the damage does.
    """

    def __init__(
        self,
        directory: Path,
        *,
        gapless: str,
        expendable: str = "",
        server: ServerVersion | None = None,
    ) -> None:
        self._server = server or ServerVersion()
        self._directory = directory
        self._gapless = gapless
        self._expendable = expendable
        self._known: dict[Path, _File] = {}
        self._scan_lock = threading.Lock()
        self._is_urgent = threading.Event()
        self._pause_at = 0.0
        self._has_missed_file = False

    def scan(self, *, is_urgent: bool = False) -> StoreState:
        """Verify the store, and return any damage and the last sequence of each stream and group.

        An urgent scan rereads every file at full speed. Otherwise the scan is throttled, and skips
        unmodified files that were read recently. Damage counts only if a second pass finds it too.
        Damaged streams have no entry in `ends`.

        For an unsupported version of nats-server, nothing is read. The result then has
        `is_unsupported` set, and the reason in `damage`.
        """
        if is_urgent:
            self._is_urgent.set()
        try:
            with self._scan_lock:
                if reason := self._server.check():
                    return StoreState(damage=reason, is_unsupported=True)
                state = self._scan_once()
                if state.damage or self._has_missed_file:
                    time.sleep(RECHECK_DELAY_S)
                    state = self._scan_once()
                return state
        finally:
            if is_urgent:
                self._is_urgent.clear()

    def has_reached(self, stream: str, sequence: int) -> bool:
        """Return whether a stream's files have reached a sequence number.

        Only the last records are read, and not verified, so this does not wait for a scan.
        """
        files = self._directory.glob(f"{STREAMS.removesuffix('*')}{stream}/msgs/*.blk")
        for file in sorted(files, key=lambda file: int(file.stem), reverse=True):
            with suppress(OSError):  # The server may have removed the file.
                sequences = [*_sequences_in(file.read_bytes())]
                if any(x & ~_ERASED >= sequence for x in sequences):
                    return True
                if any(not x & _ERASED for x in sequences):
                    break
        return False

    def _scan_once(self) -> StoreState:
        self._pause_at, self._has_missed_file = time.thread_time() + WORK_SLICE_S, False
        before, self._known = self._known, {}
        damage: list[str] = []
        ends: dict[str, int] = {}
        for directory in sorted([*self._directory.glob(STREAMS), *self._directory.glob(GROUPS)]):
            try:
                blocks = (
                    []
                    if directory.name == self._expendable
                    else self._verify_blocks(directory, before)
                )
                if directory.name == self._gapless:
                    _check_gaps(blocks)
                _check_snapshots(directory)
                _check_metadata(directory)
            except _CorruptionError as found:
                damage.append(f"{directory.name}: {found}")
            except FileNotFoundError:
                self._has_missed_file = True  # The file was replaced or removed during the scan.
            except OSError as error:
                damage.append(f"{directory.name}: {error}")
            else:
                ends[directory.name] = max((block.last for block in blocks), default=0)
        return StoreState(damage="; ".join(damage), ends=ends)

    def _verify_blocks(self, directory: Path, before: dict[Path, _File]) -> list[_Block]:
        """Verify the block files of a stream or Raft group, and return their summaries in order.

        `before` has the results of the previous scan, so that unchanged data is not hashed again.
        The last file may end in an incomplete record.

        Raises:
            _CorruptionError: a record is corrupt or truncated.
        """
        files = sorted(directory.glob("msgs/*.blk"), key=lambda file: int(file.stem))
        for file in files:
            known, status = before.get(file, _File()), file.stat()
            if self._can_skip(known, status):
                self._known[file] = known
                continue
            read_at, data = time.monotonic(), file.read_bytes()
            stamp = _stamp(status) if _is_mtime_reliable(status) else (0, 0, 0)
            chunks = _unchanged_chunks(data, known.chunks)
            self._known[file] = _File(chunks, stamp, read_at)
            key = hashlib.sha256(f"{directory.name}-{file.stem}".encode()).digest()
            block = chunks[-1]
            while (end := _end_of_record(data, block.size)) <= len(data) and block.size < len(data):
                block = _with_record(block, key, data[block.size : end])
                if block.size - chunks[-1].size >= CHUNK_BYTES:
                    chunks.append(_with_crc(data, chunks[-1], block))
                self._throttle()
            if len(chunks) > 1 and block.size - chunks[-2].size < CHUNK_BYTES:
                chunks.pop()  # Replace the last chunk, which has grown.
            chunks.append(_with_crc(data, chunks[-1], block))
            if block.size < len(data) and file != files[-1]:
                raise _CorruptionError(f"{file.name} is truncated in the record after {block.last}")
            self._throttle()
        return [self._known[file].chunks[-1] for file in files]

    def _can_skip(self, known: _File, status: os.stat_result) -> bool:
        """Return whether a file was fully verified recently, and has not been modified since."""
        is_old = time.monotonic() > known.read_at + REREAD_INTERVAL_S
        is_same = _stamp(status) == known.stamp and status.st_size == known.chunks[-1].size
        return is_same and not is_old and not self._is_urgent.is_set()

    def _throttle(self) -> None:
        """Pause if the current CPU time slice is used up. An urgent scan ends the pause."""
        now = time.thread_time()
        if now > self._pause_at:
            self._is_urgent.wait(PAUSE_FACTOR * (now - self._pause_at + WORK_SLICE_S))
            self._pause_at = time.thread_time() + WORK_SLICE_S


def _unchanged_chunks(data: bytes, chunks: Sequence[_Block]) -> list[_Block]:
    """Return the leading `chunks` of an earlier scan whose CRC still matches the file's `data`.

    These parts of the file need not be verified again. The first chunk is empty, and is always
    returned.
    """
    unchanged = [chunks[0]]
    for chunk in chunks[1:]:
        if _with_crc(data, unchanged[-1], chunk) != chunk:
            break
        unchanged.append(chunk)
    return unchanged


def _with_crc(data: bytes, before: _Block, chunk: _Block) -> _Block:
    """Return a chunk with the CRC of all data up to its end, continuing from `before`."""
    added = memoryview(data)[before.size : chunk.size]
    return replace(chunk, crc=zlib.crc32(added, before.crc))


def _stamp(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_ino, status.st_size, status.st_mtime_ns


def _is_mtime_reliable(status: os.stat_result) -> bool:
    """Return whether a file is old enough that another write would change its timestamp."""
    return time.time() > status.st_mtime + MTIME_MARGIN_S


def _end_of_record(data: bytes, begin: int) -> int:
    """Return the end offset of a record, which exceeds `len(data)` if it is truncated."""
    if begin + _HEAD.size > len(data):
        return len(data) + 1
    size: int = _HEAD.unpack_from(data, begin)[0] & ~_HAS_HEADERS
    return begin + max(size, _HEAD.size + _HASH_BYTES)


def _sequences_in(data: bytes) -> Iterator[int]:
    """Yield the sequence field, with its flags, of each whole record of a block file."""
    begin = 0
    while (end := _end_of_record(data, begin)) <= len(data):
        yield _HEAD.unpack_from(data, begin)[1]
        begin = end


def _with_record(block: _Block, key: bytes, record: bytes) -> _Block:
    """Verify the next record of a block file, and return the summary `block` extended by it.

    `key` is the file's HighwayHash key.

    Raises:
        _CorruptionError: the record's hash or header length is wrong.
    """
    size, sequence, _, subject_size = _HEAD.unpack_from(record)
    begin = _HEAD.size + subject_size
    message = begin + (_HEADER_SIZE if size & _HAS_HEADERS else 0)
    hashed = record[4:20] + record[_HEAD.size : begin] + record[message:-_HASH_BYTES]
    is_valid = highway_hash(key, hashed) == record[-_HASH_BYTES:]
    if size & _HAS_HEADERS:  # The hash does not cover the length of the headers.
        headers = int.from_bytes(record[begin:message], "little")
        is_valid = is_valid and record[message : message + headers].endswith(_END_OF_HEADERS)
    if not is_valid:
        raise _CorruptionError(f"the record after {block.last} is corrupt")
    is_erased, sequence = bool(sequence & _ERASED), sequence & ~_ERASED
    return _Block(
        size=block.size + len(record),
        first=block.first or (0 if is_erased else sequence),
        last=max(block.last, sequence),
        gap=block.gap or (block.last if block.first and sequence > block.last + 1 else 0),
    )


def _check_gaps(blocks: Sequence[_Block]) -> None:
    """Raise `_CorruptionError` if records are missing within or between the blocks."""
    last = 0
    for block in blocks:
        if last and block.first > last + 1:
            raise _CorruptionError(f"the records after {last} are missing")
        if block.gap:
            raise _CorruptionError(f"the records after {block.gap} are missing")
        last = max(last, block.last)


def _check_snapshots(group: Path) -> None:
    key = hashlib.sha256(group.name.encode()).digest()
    for file in group.glob("snapshots/snap.*"):
        data = file.read_bytes()
        if _hash_of_file(key, data[:-_HASH_BYTES]) != data[-_HASH_BYTES:]:
            raise _CorruptionError(f"{file.name} is corrupt")


def _check_metadata(directory: Path) -> None:
    key = hashlib.sha256(directory.name.encode()).digest()
    expected = (directory / "meta.sum").read_bytes()
    if _hash_of_file(key, (directory / "meta.inf").read_bytes()).hex().encode() != expected:
        raise _CorruptionError("meta.inf is corrupt")
