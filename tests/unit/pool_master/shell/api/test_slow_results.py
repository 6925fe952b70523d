"""Only slow results are reused, and only for a limited time."""

import pytest

from pool_master.shell.api.slow_results import SlowResult


@pytest.mark.parametrize(
    ("duration_s", "pause_s", "key", "expected"),
    [(4, 59, "same", 1), (4, 60, "same", 2), (4, 0, "changed", 2), (0.1, 0, "same", 2)],
)
def test_a_slow_result_is_reused(
    duration_s: float, pause_s: float, key: str, expected: int
) -> None:
    elapsed: list[float] = []
    computed: list[None] = []

    def compute() -> int:
        elapsed.append(duration_s)
        computed.append(None)
        return len(computed)

    cache = SlowResult[int](lambda: sum(elapsed))
    cache.get("same", compute)
    elapsed.append(pause_s)
    assert cache.get(key, compute) == expected
