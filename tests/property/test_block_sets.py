"""`Blocks` behaves like a set of block indexes, especially at the borders of its pages."""

from typing import Final

from hypothesis import given
from hypothesis import strategies as st

from shared.images.formats.blocks import BLOCK_BYTES, Blocks, runs_of

PAGE: Final = 8_192
COUNT: Final = 3 * PAGE + 5
SIZE: Final = COUNT * BLOCK_BYTES - 512
indexes = st.sampled_from([max(0, n * PAGE + d) for n in range(4) for d in (-9, -1, 0, 1, 4)])
ranges = st.tuples(indexes, indexes).map(lambda pair: range(min(pair), max(pair) + 1))


def build(added: list[range]) -> tuple[Blocks, set[int]]:
    blocks = Blocks(SIZE)
    for each in added:
        blocks.add(each.start * BLOCK_BYTES + 512, len(each) * BLOCK_BYTES - 1_024)
    return blocks, set[int]().union(*added)


def flags_of(model: set[int]) -> bytes:
    return bytes(map(model.__contains__, range(COUNT)))


@given(st.lists(ranges, max_size=4), st.lists(ranges, max_size=2), ranges)
def test_every_query_agrees_with_a_set(own: list[range], other: list[range], window: range) -> None:
    (blocks, model), (removed, removed_model) = build(own), build(other)
    blocks, model = blocks.select(removed, is_member=False), model - removed_model
    first, end = window.start, window.stop
    within = list(runs_of(flags_of(model & set(window))))

    assert len(blocks) == len(model)
    assert list(blocks.runs()) == list(runs_of(flags_of(model)))
    assert list(blocks.runs(first, end)) == within
    assert blocks.touches(first, end) == bool(within)
    assert bool(blocks.bitmap()[first // 8] & 0x80 >> first % 8) == (first in model)
    run_end = next((n for n in window if (n in model) != (first in model)), end) * BLOCK_BYTES
    assert blocks.run_at(first * BLOCK_BYTES + 1, end * BLOCK_BYTES) == (run_end, first in model)
    blocks.restrict_to(first * BLOCK_BYTES, end * BLOCK_BYTES)
    assert list(blocks.runs()) == within
