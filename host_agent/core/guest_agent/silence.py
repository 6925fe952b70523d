"""Measures for how long a guest agent has not responded while its guest was running.

Only time between two failed queries counts, and each interval is capped. A guest that was frozen,
or that could not be queried, therefore gets no more silent meanwhile.
"""

from dataclasses import dataclass, replace
from typing import Final

SILENCE_TIMEOUT_S: Final = 300.0
# A reboot can take much longer, for example while Windows installs updates.
REBOOT_TIMEOUT_S: Final = 1_800.0
COUNTED_INTERVAL_S_MAX: Final = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentSilence:
    """The queries of one guest agent since its last response, or since the count was restarted.

    Attributes:
        is_responding: the last query got a response.
        failed_at_s: the monotonic time of the last failed query, or None if there was none.
        remaining_s: the silence that is still tolerated.
    """

    is_responding: bool = False
    failed_at_s: float | None = None
    remaining_s: float = SILENCE_TIMEOUT_S

    @property
    def verdict(self) -> bool | None:
        """True if the guest agent responds, False if it is silent, and None if that is still open."""
        if self.remaining_s <= 0:
            return False
        return True if self.is_responding else None

    def after_failure(self, now_s: float) -> AgentSilence:
        """Return the state after a query that got no response."""
        interval_s = 0.0 if self.failed_at_s is None else now_s - self.failed_at_s
        remaining_s = self.remaining_s - min(interval_s, COUNTED_INTERVAL_S_MAX)
        return replace(self, is_responding=False, failed_at_s=now_s, remaining_s=remaining_s)

    def after_pause(self) -> AgentSilence:
        """Return the state of a guest that was found paused, which gets the full timeout again."""
        return AgentSilence(remaining_s=max(self.remaining_s, SILENCE_TIMEOUT_S))


RESPONDING: Final = AgentSilence(is_responding=True)
REBOOTING: Final = AgentSilence(remaining_s=REBOOT_TIMEOUT_S)
