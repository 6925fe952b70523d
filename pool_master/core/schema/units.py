"""Human-readable formatting of sizes and durations."""

from typing import Final

from shared.xenapi.wording import format_size

__all__ = ["describe_duration", "describe_offset", "format_size"]

_TIME_UNITS: Final = (("days", 86_400), ("hours", 3_600), ("minutes", 60))


def describe_offset(offset_s: float) -> str:
    """Return a clock's offset in words, such as "5 hours ahead"."""
    return f"{describe_duration(offset_s)} {'ahead' if offset_s > 0 else 'behind'}"


def describe_duration(duration_s: float) -> str:
    """Format the absolute value of a duration, rounded to a suitable unit, such as "5 hours"."""
    size_s = abs(duration_s)
    unit, unit_s = next((x for x in _TIME_UNITS if size_s >= 2 * x[1]), ("seconds", 1))
    return f"{round(size_s / unit_s)} {unit}"
