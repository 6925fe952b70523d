"""HighwayHash, against the vectors that its authors have published."""

import pytest

from vmpool.machine.log_store.highway_hash import highway_hash

KEY = bytes(range(32))


@pytest.mark.parametrize(
    ("size", "expected"),
    [
        (0, 0x907A56DE22C26E53),
        (1, 0x7EAB43AAC7CDDD78),
        (2, 0xB8D0569AB0B53D62),
        (3, 0x5C6BEFAB8A463D80),
        (4, 0xF205A46893007EDA),
        (5, 0x2B8A1668E4A94541),
        (6, 0xBD4CCC325BEFCA6F),
        (7, 0x4D02AE1738F59482),
        (8, 0xE1205108E55F3171),
        (9, 0x32D2644EC77A1584),
    ],
)
def test_the_hash_is_that_of_other_implementations(size: int, expected: int) -> None:
    assert int.from_bytes(highway_hash(KEY, bytes(range(size))), "little") == expected
