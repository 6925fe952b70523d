"""Converts XenAPI dates to ISO 8601, and to the text in tables."""

from datetime import datetime
from typing import Any


def to_iso_date(value: Any) -> str:
    """Convert a XenAPI date such as 20240420T12:00:00Z to 2024-04-20T12:00:00Z.

    Any other value is returned as a string, unchanged.
    """
    text = str(getattr(value, "value", value))
    if len(text) >= 17 and text[8] == "T" and text[:8].isdecimal():
        return f"{text[:4]}-{text[4:6]}-{text[6:]}"
    return text


def format_api_time(value: Any) -> str:
    """Return a XenAPI date as text, such as "2024-04-20 12:00:00 UTC"."""
    from shared.schedules.time_zones import format_time

    return format_time(datetime.fromisoformat(to_iso_date(value)), seconds=True)
