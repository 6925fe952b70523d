"""The Merkle tree over the events of the log, as specified in RFC 6962, section 2.1.

Problem: the hash chain shows that an event is in the log only to a reader who has all later
records, and those records contain other users' data and secrets.

Mechanism: each event is a leaf of a binary hash tree. The hashes beside the path from a leaf to the
root prove that the leaf is in the tree with that root. Event N is the leaf with index N - 1:

    leaf = sequence number (8 bytes, big-endian) || the event's bytes in its commit record

A *tile* is a run of TILE_LEAVES leaves, and therefore a subtree. `EventTree` stores only the hashes
of whole tiles. A proof recomputes the lower levels from the events of one tile.
"""

from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Final

from msgspec import Raw

from pool_master.core.log.hash_chain import HASH_BYTES

SEQUENCE_BYTES: Final = 8
TILE_LEAVES: Final = 256


def leaf_of(sequence: int, event: bytes | Raw) -> bytes:
    """Return the leaf for an event's sequence number and stored bytes."""
    return sequence.to_bytes(SEQUENCE_BYTES) + event


def split_leaf(leaf: bytes) -> tuple[int, bytes]:
    """Return the sequence number and the stored event in a leaf."""
    return int.from_bytes(leaf[:SEQUENCE_BYTES]), leaf[SEQUENCE_BYTES:]


def leaf_hash(leaf: bytes) -> bytes:
    """Return the hash of a leaf."""
    return sha256(b"\0" + leaf).digest()


def _node_hash(left: bytes, right: bytes) -> bytes:
    """Return the hash of a node. A node without a right child (b"") equals its left child."""
    return sha256(b"\1" + left + right).digest() if right else left


class MerkleTree:
    """An append-only tree of hashes, which stores the hash of every complete subtree.

    `root` and `path` describe the tree of the first `size` hashes. If `last` is given, it follows
    them as one more hash.
    """

    def __init__(self, hashes: Iterable[bytes] = ()) -> None:
        self.size = 0
        self._levels: list[bytearray] = []
        for each in hashes:
            self.append(each)

    def append(self, new: bytes) -> None:
        """Add a hash to the lowest level."""
        self.size += 1
        for level in self._levels:
            level.extend(new)
            if len(level) // HASH_BYTES % 2:
                return
            new = _node_hash(bytes(level[-2 * HASH_BYTES : -HASH_BYTES]), new)
        self._levels.append(bytearray(new))

    def root(self, size: int, last: bytes = b"") -> bytes:
        """Return the root hash, or b"" for an empty tree."""
        for level in range(size.bit_length()):
            if (count := size >> level) % 2:
                last = _node_hash(self._hash_at(level, count - 1), last)
        return last

    def path(self, index: int, size: int, last: bytes = b"") -> list[bytes]:
        """Return the inclusion proof for the hash at `index`, from its sibling upwards."""
        path = []
        for level in range(size.bit_length()):
            # `last` is the hash of the incomplete subtree after the `count` complete ones.
            count, sibling = size >> level, (index >> level) ^ 1
            if sibling < count:
                path.append(self._hash_at(level, sibling))
            elif sibling == count and last:
                path.append(last)
            if count % 2:
                last = _node_hash(self._hash_at(level, count - 1), last)
        return path

    def _hash_at(self, level: int, index: int) -> bytes:
        return bytes(self._levels[level][index * HASH_BYTES : (index + 1) * HASH_BYTES])


class EventTree:
    """The tree over a log's events: the hashes of its complete tiles, and the leaves after them."""

    def __init__(self, tile_hashes: Iterable[bytes] = ()) -> None:
        self.tiles = MerkleTree(tile_hashes)
        self.size = self.tiles.size * TILE_LEAVES
        self._leaves = MerkleTree()

    def append(self, event: bytes | Raw) -> bytes:
        """Add the next event. Return the hash of the tile that it completes, or b""."""
        self.size += 1
        self._leaves.append(leaf_hash(leaf_of(self.size, event)))
        if self._leaves.size < TILE_LEAVES:
            return b""
        tile, self._leaves = self.partial_tile, MerkleTree()
        self.tiles.append(tile)
        return tile

    @property
    def partial_tile(self) -> bytes:
        """The root hash of the leaves after the last complete tile; b"" if there are none."""
        return self._leaves.root(self._leaves.size)

    @property
    def root(self) -> bytes:
        """The root hash of all events."""
        return self.tiles.root(self.tiles.size, self.partial_tile)


def root_from_path(leaf: bytes, path: Sequence[bytes], *, index: int, size: int) -> bytes | None:
    """Return the root hash that an inclusion proof leads to (RFC 9162, section 2.1.3.2).

    The result is None if the proof has the wrong length for `index` and `size`.
    """
    if not 0 <= index < size:
        return None
    node, siblings, end = leaf_hash(leaf), list(reversed(path)), size - 1
    while end:
        if index % 2 or index < end:
            if not siblings:
                return None
            sibling = siblings.pop()
            node = _node_hash(sibling, node) if index % 2 else _node_hash(node, sibling)
        index, end = index // 2, end // 2
    return None if siblings else node
