"""Parses the durations that users type."""

import re
from typing import Final

_TERM: Final = re.compile(r"\s*(\d{1,15}(?:\.\d*)?|\.\d+)\s*([A-Za-z]+)\s*")
_NAMES: Final = {
    1: "s sec secs second seconds",
    60: "m min mins minute minutes",
    3_600: "h hr hrs hour hours",
    86_400: "d day days",
    604_800: "w wk week weeks",
    365 * 86_400: "y year years",
}
_UNIT_S: Final = {name: unit_s for unit_s, names in _NAMES.items() for name in names.split()}


def parse_duration(text: str) -> float | None:
    """Return the seconds in a text such as 30s, 1.5h, 1h30m or 2 days, or None for any other text.

    The units must descend. M is refused, because it means months in systemd and elsewhere.
    """
    seconds, position, larger = 0.0, 0, float("inf")
    while (found := _TERM.match(text, position)) and found[2] != "M":
        if (unit_s := _UNIT_S.get(found[2].lower(), larger)) >= larger:
            return None
        seconds, position, larger = seconds + float(found[1]) * unit_s, found.end(), unit_s
    return seconds if 0 < position == len(text) else None
