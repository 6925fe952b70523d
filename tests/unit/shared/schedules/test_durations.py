"""Options and scenarios have one syntax for durations."""

import pytest

from shared.schedules.durations import parse_duration


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("0s", 0), (".5s", 0.5), ("1.5m", 90), (" 2 h", 7_200), ("1d", 86_400), ("1w", 604_800)],
)
def test_a_duration_is_a_number_with_a_unit(text: str, seconds: float) -> None:
    assert parse_duration(text) == seconds


@pytest.mark.parametrize(
    "text", ["", "5", "s", "-1s", "infs", "1h30", "5M", "1m1h", "5ms", f"{'9' * 400}s"]
)
def test_any_other_text_is_no_duration(text: str) -> None:
    assert parse_duration(text) is None
