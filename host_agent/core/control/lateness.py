"""How late a host's renewals of its lease have been of late. The leader lets a late host keep its guests for longer.

Rules: only what was late counts, not what was lost: the agent's own delay in asking, the time until a grant was there, and
that of notes on shared storage. The worst counts at once, and is forgotten slowly, as load comes in waves.
Monotonic seconds come in as values.
"""

import math
from dataclasses import dataclass
from typing import Final

HALF_LIFE_S: Final = 120.0
# An agent that was frozen for an hour is not remembered for longer than one that was very busy.
LATE_S_MAX: Final = 2.5


@dataclass(frozen=True, slots=True)
class Lateness:
    """The worst delay that still counts, and when it was."""

    worst_s: float = 0.0
    at: float = 0.0

    def seconds(self, now: float) -> float:
        """Return what is left of it now."""
        return self.worst_s * math.exp2((self.at - now) / HALF_LIFE_S)

    def after(self, delay_s: float, now: float) -> "Lateness":
        """Return it after another delay."""
        return Lateness(min(delay_s, LATE_S_MAX), now) if delay_s > self.seconds(now) else self
