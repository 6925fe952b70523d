"""Exponential backoff."""

import pytest

from shared.process.backoff import Backoff, backoff_delay_s


@pytest.mark.parametrize(
    ("doublings", "delay_s"), [(-3, 15), (0, 15), (1, 30), (2, 60), (3, 100), (10**6, 100)]
)
def test_the_delay_doubles_up_to_the_maximum(doublings: int, delay_s: float) -> None:
    assert backoff_delay_s(doublings, initial_s=15, max_s=100) == delay_s


def test_a_loop_starts_with_the_initial_delay() -> None:
    backoff = Backoff(initial_s=0.5, max_s=3)
    assert [backoff.next_delay_s() for _ in range(5)] == [0.5, 1, 2, 3, 3]


def test_a_success_resets_the_delay() -> None:
    backoff = Backoff(initial_s=0.5, max_s=3)
    backoff.update(succeeded=False)
    assert backoff.delay_s == 1
    backoff.update(succeeded=True)
    assert backoff.delay_s == 0.5
