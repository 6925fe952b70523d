"""Amounts as people read them."""

from typing import Final

_TIME_UNITS: Final = (("days", 86_400), ("hours", 3_600), ("minutes", 60))


def format_size(amount: int) -> str:
    """Return bytes as people read them: 96 MiB, 1.5 GiB."""
    for unit, size in (("TiB", 2**40), ("GiB", 2**30), ("MiB", 2**20), ("KiB", 2**10)):
        if amount >= size:
            number = f"{amount / size:.1f}".removesuffix(".0")
            return f"{number} {unit}"
    return f"{amount} B"


def describe_offset(offset_s: float) -> str:
    """Return a clock's offset in words, such as "5 hours ahead"."""
    return f"{describe_duration(offset_s)} {'ahead' if offset_s > 0 else 'behind'}"


def describe_duration(duration_s: float) -> str:
    """Return the absolute value of a duration, rounded to a suitable unit."""
    size_s = abs(duration_s)
    unit, unit_s = next((x for x in _TIME_UNITS if size_s >= 2 * x[1]), ("seconds", 1))
    return f"{round(size_s / unit_s)} {unit}"
