"""Merges compressed images by rewriting them, so that they do not grow over many merges.

`qemu-img commit` stores the merged clusters uncompressed, and the compressed clusters that they
replace leave gaps. A rewrite avoids both, but copies all data of both images.

A merge is therefore a commit unless the result would be more than GROWTH_MAX larger than a
rewritten image. On average, a merge then copies a small multiple of the data that has changed.
Compressed clusters are copied as they are, and the others are compressed.

Safety: the new image is a draft until QEMU has checked its tables, and has read all its data for a
comparison with the checksums of the upper image. The draft then replaces the lower image, which
leaves the same state as a commit (see prune.py).
"""

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from heapq import merge
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from random import Random
from typing import Final

import zstandard

from shared.images.formats.blocks import BLOCK_BYTES, Blocks
from shared.images.formats.qcow2 import Qcow2Layout
from shared.process.files import fsync_path, rename_durably
from vmpool.backup.store.checksums import (
    SEGMENT_BLOCKS,
    DamagedFile,
    DiskChecksums,
    difference,
    open_table,
    union,
)
from vmpool.backup.store.compression import BATCH_CLUSTERS, LEVEL, compressed_output, pack
from vmpool.backup.store.image_content import find_bad_blocks
from vmpool.backup.store.images import (
    assert_consistent,
    assert_self_contained,
    chain_of,
    layer_options,
    set_backing_image,
)
from vmpool.backup.store.layout import DRAFT_SUFFIX
from vmpool.backup.store.qcow2_tables import Qcow2Tables, data_range, open_tables
from vmpool.backup.store.space import claim_directory

GROWTH_MAX: Final = 0.25
# The uncompressed clusters that are compressed to estimate the size of the others.
_SAMPLES_MAX: Final = 256
_UNALLOCATED: Final = (0,) * SEGMENT_BLOCKS


@dataclass(frozen=True, slots=True, kw_only=True)
class _Plan:
    """The tables of a rewritten image, and the estimated bytes of both kinds of merge."""

    layout: Qcow2Layout
    rewritten_bytes: int
    committed_bytes: int


def merge_by_rewriting(above: Path, below: Path, entry: DiskChecksums) -> bool:
    """Replace `below` by a compressed image with the content of `above`, if that saves enough.

    `below` is the backing image of `above`, and `entry` is the manifest entry of `above`.

    Returns:
        False if nothing was changed, because `above` is not compressed or a commit suffices.

    Raises:
        OperationError, OSError: The rewrite does not fit, or the data is damaged. The caller can
            still commit the image.
    """
    draft = below.with_name(f"{below.name}{DRAFT_SUFFIX}")
    draft.unlink(missing_ok=True)
    assert_self_contained(above)
    with ExitStack() as stack:
        upper, lower = (stack.enter_context(open_tables(image)) for image in (above, below))
        if not upper.is_compressed:
            return False
        status = below.stat()
        plan = _plan(upper, lower, min(status.st_size, status.st_blocks * 512))
        if plan.committed_bytes <= plan.rewritten_bytes * (1 + GROWTH_MAX):
            return False
        stack.callback(draft.unlink, missing_ok=True)
        _write(draft, plan, upper, lower)
        _, *bases = chain_of(below)
        if bases:
            set_backing_image(draft, bases[0])
        fsync_path(draft)
        _verify([draft, *bases], above, entry, (upper, lower))
        rename_durably(draft, below)
    return True


def _merged_entries(upper: Qcow2Tables, lower: Qcow2Tables) -> Iterator[tuple[int, int, int]]:
    """Yield the number and the upper and lower L2 entry of each block that either image defines."""
    both = merge(
        ((segment, "upper", entries) for segment, entries in upper.segments()),
        ((segment, "lower", entries) for segment, entries in lower.segments()),
    )
    count = -(-upper.size // BLOCK_BYTES)
    for segment, group in groupby(both, itemgetter(0)):
        found = {side: entries for _, side, entries in group}
        pairs = zip(found.get("upper", _UNALLOCATED), found.get("lower", _UNALLOCATED), strict=True)
        for block, (new, old) in enumerate(pairs, segment * SEGMENT_BLOCKS):
            if (new or old) and block < count:
                yield block, new, old


def _plan(upper: Qcow2Tables, lower: Qcow2Tables, lower_bytes: int) -> _Plan:
    """Plan the merge of two images, of which the lower one occupies `lower_bytes`."""
    data, zeros, random = Blocks(upper.size), Blocks(upper.size), Random(0)  # noqa: S311
    samples: list[tuple[Qcow2Tables, int]] = []
    committed, compressed, uncompressed_count = lower_bytes, 0, 0
    for block, new, old in _merged_entries(upper, lower):
        _, length = data_range(new or old)
        (data if length else zeros).add(block * BLOCK_BYTES, 1)
        # A commit overwrites or frees an uncompressed cluster, but not a compressed one.
        if new:
            committed += BLOCK_BYTES * (bool(length) - (data_range(old)[1] == BLOCK_BYTES))
        if length < BLOCK_BYTES:
            compressed += length
            continue
        uncompressed_count += 1
        # Reservoir sampling. The slice assignment appends until the list is full.
        slot = len(samples) if len(samples) < _SAMPLES_MAX else random.randrange(uncompressed_count)
        if slot < _SAMPLES_MAX:
            samples[slot : slot + 1] = [(upper if new else lower, new or old)]
    compressor = zstandard.ZstdCompressor(LEVEL)
    lengths = [len(pack(tables.read_data(x), compressor)) for tables, x in samples]
    compressed += sum(lengths) * uncompressed_count // max(1, len(lengths))
    incompressible = lengths.count(BLOCK_BYTES) * uncompressed_count // max(1, len(lengths))
    padding = min(incompressible, len(data) // BATCH_CLUSTERS + 1) * BLOCK_BYTES
    layout = Qcow2Layout(data, zeros)
    rewritten = layout.metadata_bytes + compressed + padding
    return _Plan(layout=layout, rewritten_bytes=rewritten, committed_bytes=committed)


def _write(draft: Path, plan: _Plan, upper: Qcow2Tables, lower: Qcow2Tables) -> None:
    """Write the merged image under a space claim in the store's directory."""
    with (
        claim_directory(draft.parents[2], draft, needed=plan.rewritten_bytes) as claim,
        compressed_output(draft) as sink,
    ):
        for cluster in plan.layout.parts(0, plan.layout.metadata_bytes):
            assert isinstance(cluster, bytes)
            sink.write(cluster)
        for _, new, old in _merged_entries(upper, lower):
            if data := (upper if new else lower).read_data(new or old):
                claim.check()
                sink.write(data)
        sink.truncate(plan.layout.size)


def _verify(
    chain: list[Path], above: Path, entry: DiskChecksums, sources: tuple[Qcow2Tables, ...]
) -> None:
    """Check that `chain` matches the checksums of `above` in all blocks that `sources` define.

    Raises:
        OperationError: The new image `chain[0]` or the checksum table is damaged.
    """
    assert_consistent(chain[0], allows_leaks=False)
    with open_table(above, entry) as table, open_tables(chain[0]) as tables:
        # A trimmed range can be very large, and needs no read if it should be zeros.
        trimmed = difference(tables.allocated_blocks(zeros_only=True), table.differences())
        blocks = difference(union(*(x.allocated_blocks() for x in sources)), trimmed)
        if find_bad_blocks(layer_options(chain), table, blocks, lambda _size: None):
            raise DamagedFile(above, "its data does not match its checksums. Run a scrub")
