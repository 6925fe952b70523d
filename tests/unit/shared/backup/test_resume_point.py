"""The recorded progress of a transfer's disks, from which the transfer resumes."""

import pytest
from msgspec.structs import replace

from shared.backup.managed_state import decode_state, encode_state
from shared.backup.resume_point import PART_BYTES_MIN, ResumePoint
from shared.protocol.requests.transfer import partial_content_id


@pytest.mark.parametrize(
    "held",
    [ResumePoint(base="a"), ResumePoint(base="a", base_name="b", partial_disk="c", offset=7)],
)
def test_a_resume_point_round_trips_through_the_api(held: ResumePoint) -> None:
    assert decode_state(encode_state(held), ResumePoint) == held


@pytest.mark.parametrize(
    "before", [ResumePoint(), ResumePoint(base="a"), ResumePoint(base="a", base_name="b")]
)
def test_a_transfer_resumes_after_an_unrecorded_part(before: ResumePoint) -> None:
    """The answer to that part was lost."""
    size = 21 * PART_BYTES_MIN
    for start, end in ((0, 1), (0, 4), (5, 13), (13, 21), (20, 21)):
        held = replace(before, partial_disk="c" if start else "", offset=start * PART_BYTES_MIN)
        there = partial_content_id("c", size, end * PART_BYTES_MIN, before.base_name or before.base)

        found = held.reconcile("c", size, f"x or {there}")

        assert found == replace(before, partial_disk="c", offset=end * PART_BYTES_MIN)


@pytest.mark.parametrize("content", ["", "unknown", "x or y"])
def test_unknown_content_restarts_the_transfer(content: str) -> None:
    held = ResumePoint(base="a", partial_disk="c", offset=PART_BYTES_MIN)
    assert held.reconcile("c", 1 << 40, content) == ResumePoint()
