"""The result type of the checks of `vmpool doctor`."""

from dataclasses import dataclass
from typing import Literal

Level = Literal["ok", "warning", "error"]


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check, with `advice` on how to fix the problem.

    `level` is "ok", "warning" for a risk, or "error" for a fault.
    """

    level: Level
    text: str
    advice: str = ""
