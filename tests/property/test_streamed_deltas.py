"""A delta that is decoded while it arrives makes the changes that its sender has described."""

import asyncio
import uuid
import weakref
from typing import Final

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from host_agent.shell.transfers.streamed_deltas import StreamedDelta
from shared.images.formats.blocks import BLOCK_BYTES, Blocks
from shared.images.formats.parts import DiskRange
from shared.images.formats.qcow2 import Qcow2Layout
from shared.images.formats.qcow2_delta import DeltaDecoder
from shared.protocol.storage import ImportDisk, StorageConfig
from vmpool.simulator.memory.images import MemoryImage
from vmpool.simulator.memory.stall import StorageStall

OWN, PARENT = (str(uuid.UUID(int=number)) for number in (1, 2))
L1_OFFSET_FIELD: Final = slice(40, 48)
# The number of blocks that one L2 table maps, and that one cluster of the L1 table maps.
L2_BLOCKS: Final = BLOCK_BYTES // 8
L1_BLOCKS: Final = L2_BLOCKS * L2_BLOCKS
BLOCKS: Final = st.builds(lambda x, y: x * L2_BLOCKS + y, st.integers(1, 4), st.integers(-3, 3))
# A changed block has data, is a data cluster that contains only zeros, or is a zero cluster.
CHANGES: Final = st.dictionaries(BLOCKS, st.sampled_from(["data", "zeros", "trimmed"]))


def content(block: int, kind: str) -> bytes:
    return (block + 1 if kind == "data" else 0).to_bytes(8) * (BLOCK_BYTES // 8)


@given(CHANGES, st.integers(1, 16))
@example({0: "data", L1_BLOCKS - 1: "trimmed", L1_BLOCKS: "data"}, 16)
def test_each_change_arrives_at_its_offset(changes: dict[int, str], piece_blocks: int) -> None:
    size = (max(changes, default=0) + 1) * BLOCK_BYTES - 512
    data, zeros = Blocks(size), Blocks(size)
    for block, kind in changes.items():
        (zeros if kind == "trimmed" else data).add(block * BLOCK_BYTES, 1)
    layout = Qcow2Layout(data, zeros, own=OWN, parent=PARENT)
    blocks = {x * BLOCK_BYTES: content(x, kind) for x, kind in changes.items()}
    parts = layout.parts(0, layout.size)
    image = b"".join(blocks[x.start] if isinstance(x, DiskRange) else bytes(x) for x in parts)
    decoder, written = DeltaDecoder(lambda _header: None), dict[int, bytes]()

    for offset in range(0, len(image), step := piece_blocks * BLOCK_BYTES):
        for start, run in decoder.feed(offset, memoryview(image)[offset : offset + step]):
            for at in range(0, len(run), BLOCK_BYTES):
                written[start + at] = bytes(run[at : at + BLOCK_BYTES])
    decoder.finish(len(image))

    assert written == {x: block[: size - x] for x, block in blocks.items() if any(block)}
    zeroed = {x for run in decoder.zeros.runs() for x in range(*run)}
    assert zeroed == {x for x, kind in changes.items() if kind != "data"}


def test_a_sender_cannot_prolong_a_delta_with_a_distant_l1_table() -> None:
    layout = Qcow2Layout(Blocks(BLOCK_BYTES), own=OWN)
    (part,) = layout.parts(0, BLOCK_BYTES)
    assert not isinstance(part, DiskRange)
    header = bytearray(part)
    header[L1_OFFSET_FIELD] = (1 << 60).to_bytes(8)
    with pytest.raises(ValueError, match="L1 table"):
        DeltaDecoder(lambda _header: None).feed(0, memoryview(header))


async def receive_tables(size: int) -> tuple[StreamedDelta, Qcow2Layout]:
    """Begin to receive a disk of `size` bytes, all of whose clusters are allocated."""
    data = Blocks(size)
    data.add(0, size)
    layout = Qcow2Layout(data, own=OWN)
    tables = (x for x in layout.parts(0, layout.size) if not isinstance(x, DiskRange))
    storage = StorageConfig(sr_uuid=PARENT, type="file")
    action = ImportDisk(storage=storage, location="disk.qcow2", format="qcow2", size=size)
    delta = StreamedDelta(action, MemoryImage({}, "", lambda _: None, stall=StorageStall()), None)
    await delta.write(0, b"".join(map(bytes, tables)))
    return delta, layout


async def test_the_memory_of_a_delta_is_freed_without_the_garbage_collector() -> None:
    """A disk of 4 TiB needs 128 MiB, and a full collection can be hours away."""
    delta, _ = await receive_tables(BLOCK_BYTES)
    zeros = weakref.ref(delta._decoder.zeros)
    del delta
    assert zeros() is None


async def test_other_tasks_run_while_a_long_run_of_skipped_zeros_is_decoded() -> None:
    delta, layout = await receive_tables(256 << 20)

    last, turns = asyncio.create_task(delta.write(layout.size - BLOCK_BYTES, bytes(BLOCK_BYTES))), 0
    while not last.done():
        await asyncio.sleep(0)
        turns += 1

    last.result()
    assert turns >= 4
