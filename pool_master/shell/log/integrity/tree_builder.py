"""Maintains a master's Merkle tree over its log replica, and creates signed notes and proofs.

Problem: the tree covers every event since the pool was created, but must delay neither an append
nor the start of a master, even if the master has years of events and no tree.

Mechanism: a periodic job adds the replica's new records to the tree in small batches. The tree is
in memory, with one hash for each tile of 256 events (merkle_tree.py). A file caches these hashes,
so that a restart does not read the whole log again.

Safety: the replica is the only source, and the file can be deleted at any time.

- Records enter the tree only through `verify_next`, so a damaged record stops the tree instead of
  changing its root.
- Each entry in the file has a checksum, and names the position and hash of the record that
  completed its tile. That hash covers all earlier records. Entries that are damaged, or whose
  record is not in the replica, are discarded and computed again.
- The tree's last record is compared with the replica before every use, which detects a replica that
  was truncated or replaced.
- A proof is checked against the signed root before it is returned.

Each master caches one hash for 256 events, 3 MB for ten million, so a damaged record prevents its
neighbors' proofs.
"""

import asyncio
import contextlib
import struct
import zlib
from collections.abc import AsyncGenerator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from msgspec import Raw

from pool_master.core.log.events import PoolRestored
from pool_master.core.log.hash_chain import (
    EMPTY_TAIL,
    ChainBreak,
    CommitRecord,
    RecordDamaged,
    Tail,
    unseal,
    verify_next,
)
from pool_master.core.log.merkle_tree import (
    TILE_LEAVES,
    EventTree,
    MerkleTree,
    leaf_hash,
    leaf_of,
    root_from_path,
)
from pool_master.shell.log.integrity.proofs import Proof, TreeHead, key_name_of, sign_note
from pool_master.shell.log.replica import LogReplica, LogReplicaDamaged, LogReplicaError
from shared.messaging.nkeys import Nkey
from shared.process.periodic_jobs import periodic
from shared.protocol.codec import DecodeError, encode

TREE_FILE_NAME: Final = "merkle-tree.cache"
BATCH_RECORDS: Final = 128
BATCH_PAUSE_S: Final = 0.01
UPDATE_INTERVAL_S: Final = 30.0
FIRST_DELAY_S: Final = 10.0
# A request for a note or a proof adds at most this many records to the tree itself.
CATCH_UP_RECORDS_MAX: Final = 20_000

_ENTRY: Final = struct.Struct(">32sQ32s8s")
_CHECKSUM_BYTES: Final = 4
_ENTRY_BYTES: Final = _ENTRY.size + _CHECKSUM_BYTES
_NEVER_RESTORED: Final = bytes(8)
# A stored event is a short msgpack array, so its type follows a header of one byte.
_RESTORED_TYPE: Final = encode(PoolRestored.__name__)


class TreeIncomplete(LogReplicaError):
    """The tree does not cover the requested events yet."""


class _Entry(NamedTuple):
    """The entry for one tile in the file.

    Attributes:
        position: the position of the record with the tile's last event.
        restore_id: the start of the leaf hash of the last `PoolRestored` up to that event.
    """

    tile_hash: bytes
    position: int
    record_hash: bytes
    restore_id: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class SignedHead:
    """A signed note for the log up to `tail`, and the hash of the incomplete tile at that point."""

    tail: Tail
    head: TreeHead
    note: str
    partial_tile: bytes


class LogTree:
    """The Merkle tree over the events in `replica`, cached in the file `path` and signed by `key`.

    Methods raise LogReplicaError if the replica is unreadable or damaged.
    """

    def __init__(self, replica: LogReplica, key: Nkey, path: Path) -> None:
        self._replica = replica
        self._key = key
        self._path = path
        self._lock = asyncio.Lock()
        self._tree = EventTree()
        # The content of the file, and the number of its bytes that have been written.
        self._entries = bytearray()
        self._saved_bytes = 0
        # The end of the records in the tree; None until the file has been loaded.
        self._tail: Tail | None = None
        self._restore_id = _NEVER_RESTORED
        self._key_name = ""
        self._signed: SignedHead | None = None

    @periodic(
        "Merkle tree of the log",
        every_s=UPDATE_INTERVAL_S,
        first_s=FIRST_DELAY_S,
        expected=(OSError,),
    )
    async def update(self) -> float | None:
        """Add one batch of records, and save the new tiles. Return a short delay if more follow.

        Raises:
            OSError: the tree is complete, but its file cannot be written. The tree remains usable.
        """
        async with self._lock:
            if await self._extend():
                with contextlib.suppress(OSError):  # A full disk must not slow down the build.
                    await self._save()
                return BATCH_PAUSE_S
            await self._save()
            return None

    async def sign(self) -> SignedHead:
        """Add the replica's remaining records to the tree, and sign the tree.

        Raises:
            TreeIncomplete: the replica is empty, or the tree is still being built.
        """
        async with self._lock:
            return await self._sign()

    async def prove(self, sequence: int) -> Proof:
        """Return the inclusion proof for the event with this sequence number.

        The proof contains the last signed note. If the event is newer, a new note is signed.

        Raises:
            TreeIncomplete: the replica lacks the event, or the tree is still being built.
        """
        async with self._lock:
            await self._synchronize()
            signed = self._signed
            if signed is None or signed.head.size < sequence:
                signed = await self._sign()
            if not 0 < sequence <= signed.head.size:
                raise TreeIncomplete(f"the log replica ends at event {signed.head.size}")
            size, (tile, offset) = signed.head.size, divmod(sequence - 1, TILE_LEAVES)
            leaf, leaves = await self._read_tile(sequence, size)
            path = (
                *leaves.path(offset, leaves.size),
                *self._tree.tiles.path(tile, size // TILE_LEAVES, signed.partial_tile),
            )
            if root_from_path(leaf, path, index=sequence - 1, size=size) != signed.head.root:
                await self._resume(0)
                raise TreeIncomplete("the Merkle tree differed from the log, and is being rebuilt")
            return Proof(leaf=leaf, path=path, note=signed.note)

    async def _sign(self) -> SignedHead:
        last, tail = await self._replica.tail(), await self._synchronize()
        end = last.position if last else 0
        if end - tail.position > CATCH_UP_RECORDS_MAX:
            raise TreeIncomplete(
                f"the Merkle tree is still being built ({100 * tail.position // end}% done)"
            )
        while tail.position < end and await self._extend():
            tail = await self._synchronize()
        tail = await self._synchronize()
        if not self._tree.size:
            raise TreeIncomplete("the log replica is empty")
        name = self._key_name = self._key_name or await read_key_name(self._replica)
        is_restored = self._restore_id != _NEVER_RESTORED
        origin = f"{name}/restored-{self._restore_id.hex()}" if is_restored else name
        head = TreeHead(origin=origin, size=self._tree.size, root=self._tree.root)
        note = sign_note(head, self._key, name=name)
        self._signed = SignedHead(
            tail=tail, head=head, note=note, partial_tile=self._tree.partial_tile
        )
        return self._signed

    async def _extend(self) -> bool:
        """Add the next batch of records to the tree; return False if there are none."""
        before = await self._synchronize()
        for tail, record in await self._read_batch(before):
            self._add(tail, record)
        return self._tail != before

    def _add(self, tail: Tail, record: CommitRecord | None) -> None:
        """Add the events of a verified record that the tree lacks, and advance to `tail`."""
        self._tail = tail
        if record is None:
            return
        has_restore = _RESTORED_TYPE in record.body
        for event in record.events[self._tree.size + 1 - record.first_sequence :]:
            if has_restore and bytes(event).startswith(_RESTORED_TYPE, 1):
                self._restore_id = leaf_hash(leaf_of(self._tree.size + 1, event))[:8]
            if tile_hash := self._tree.append(event):
                entry = _ENTRY.pack(tile_hash, tail.position, record.hash, self._restore_id)
                self._entries += entry + _checksum(entry, len(self._entries))

    async def _synchronize(self) -> Tail:
        """Load the file at first use, discard what the replica lacks, and return the tree's end."""
        tail = self._tail
        if tail is None:
            self._entries = await asyncio.to_thread(_read_entries, self._path)
            self._saved_bytes = len(self._entries)
        elif tail.head is None or await self._find_record(tail.record_position, tail.hash):
            return tail
        # If an entry matches the replica, so do all earlier entries.
        matching, limit = 0, len(self._entries) // _ENTRY_BYTES
        count = limit
        while matching < limit:
            entry = self._entry(count - 1)
            if await self._find_record(entry.position, entry.record_hash):
                matching = count
            else:
                limit = count - 1
            count = (matching + limit + 1) // 2
        return await self._resume(matching)

    async def _resume(self, tiles: int) -> Tail:
        """Reduce the tree to its first `tiles` tiles and the rest of their last record."""
        tail, record = await self._start_of_tile(tiles)
        entries = self._entries[: tiles * _ENTRY_BYTES]
        self._tree = await asyncio.to_thread(EventTree, _tile_hashes(entries))
        self._entries, self._saved_bytes = entries, min(self._saved_bytes, len(entries))
        self._restore_id = self._entry(tiles - 1).restore_id if tiles else _NEVER_RESTORED
        self._signed, self._key_name = None, ""
        self._add(tail, record)
        return tail

    async def _read_tile(self, sequence: int, size: int) -> tuple[bytes, MerkleTree]:
        """Return an event's leaf, and the subtree of its tile within the first `size` events."""
        tile = (sequence - 1) // TILE_LEAVES
        start, end = tile * TILE_LEAVES, min(size, (tile + 1) * TILE_LEAVES)
        leaf, leaves = b"", MerkleTree()
        async with contextlib.aclosing(self._events_from(tile)) as events:
            async for number, event in events:
                if number > start:
                    leaves.append(leaf_hash(leaf_of(number, event)))
                if number == sequence:
                    leaf = leaf_of(number, event)
                if number == end:
                    return leaf, leaves
        raise TreeIncomplete(f"the log replica ends before event {end}")

    async def _events_from(self, tile: int) -> AsyncGenerator[tuple[int, Raw]]:
        """Yield (sequence number, stored event), starting at or shortly before a tile."""
        batch = [await self._start_of_tile(tile)]
        while batch:
            for _, record in batch:
                for each in enumerate(record.events, record.first_sequence) if record else ():
                    yield each
            batch = await self._read_batch(batch[-1][0])

    async def _start_of_tile(self, tile: int) -> tuple[Tail, CommitRecord | None]:
        """Return the record that completed the previous tile, and the log's tail after it."""
        if not tile:
            return EMPTY_TAIL, None
        entry = self._entry(tile - 1)
        record = await self._find_record(entry.position, entry.record_hash)
        if record is None:
            raise _damage(f"record {entry.position} is missing or has changed")
        return Tail(position=entry.position, head=record.head), record

    async def _read_batch(self, tail: Tail) -> list[tuple[Tail, CommitRecord | None]]:
        """Return the next records after `tail`, verified, each with the log's tail after it."""
        batch: list[tuple[Tail, CommitRecord | None]] = []
        for row in await self._replica.records(after=tail.position, limit=BATCH_RECORDS):
            verified = verify_next(tail, row.position, row.data)
            if isinstance(verified, ChainBreak):
                if batch:
                    break
                raise _damage(str(verified))
            batch.append(verified)
            tail = verified[0]
        return batch

    async def _find_record(self, position: int, record_hash: bytes) -> CommitRecord | None:
        """Return the replica's record at `position` if it is intact and has this hash."""
        for row in await self._replica.records(after=position - 1, limit=1):
            with contextlib.suppress(RecordDamaged):
                record = unseal(row.data)
                return record if (row.position, record.hash) == (position, record_hash) else None
        return None

    def _entry(self, tile: int) -> _Entry:
        return _Entry(*_ENTRY.unpack_from(self._entries, tile * _ENTRY_BYTES))

    async def _save(self) -> None:
        if unsaved := self._entries[self._saved_bytes :]:
            self._saved_bytes = await asyncio.to_thread(
                _write_entries, self._path, self._saved_bytes, unsaved
            )


async def read_key_name(replica: LogReplica) -> str:
    """Return the name under which the masters of the replica's pool sign notes.

    Raises:
        LogReplicaError: the replica lacks the first record of the log.
    """
    rows = await replica.records(after=0, limit=BATCH_RECORDS)
    first = next((row for row in rows if row.first_sequence == 1), None)
    try:
        return key_name_of(unseal(first.data if first else b""))
    except DecodeError as error:
        raise _damage(f"its first record is unusable: {error}") from error


def _damage(problem: str) -> LogReplicaDamaged:
    return LogReplicaDamaged(f"the log replica is damaged: {problem}; run `vmpool log verify`")


def _checksum(entry: bytes, offset: int) -> bytes:
    """Return the checksum of an entry. It is valid only at this offset in the file."""
    return zlib.crc32(entry, offset).to_bytes(_CHECKSUM_BYTES)


def _tile_hashes(entries: bytearray) -> Iterator[bytes]:
    for offset in range(0, len(entries), _ENTRY_BYTES):
        yield _ENTRY.unpack_from(entries, offset)[0]


def _read_entries(path: Path) -> bytearray:
    """Return the file's entries before the first damaged one; none if it cannot be read."""
    entries = bytearray()
    with contextlib.suppress(OSError), path.open("rb") as file:
        while stored := file.read(_ENTRY_BYTES):
            if stored[_ENTRY.size :] != _checksum(stored[: _ENTRY.size], len(entries)):
                break
            entries += stored
    return entries


def _write_entries(path: Path, offset: int, entries: bytearray) -> int:
    """Replace the file's content from `offset` on, and return the number of valid bytes in it.

    If the file has been deleted or shortened, nothing is written, and the result is 0.
    """
    with path.open("ab") as file:
        if file.tell() < offset:
            return 0
        file.truncate(offset)
        file.write(entries)
    return offset + len(entries)
