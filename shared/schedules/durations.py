"""Parses the durations that users type."""

import math
import re
from typing import Final

_DURATION: Final = re.compile(r"\s*(\d+(?:\.\d*)?|\.\d+)\s*([smhdw])\s*")
_UNIT_S: Final = {"s": 1, "m": 60, "h": 3_600, "d": 86_400, "w": 604_800}


def parse_duration(text: str) -> float | None:
    """Return the seconds in a text such as 30s, 1.5m, 2h, 1d or 1w, or None for any other text."""
    found = _DURATION.fullmatch(text)
    seconds = float(found[1]) * _UNIT_S[found[2]] if found else math.inf
    return seconds if math.isfinite(seconds) else None
