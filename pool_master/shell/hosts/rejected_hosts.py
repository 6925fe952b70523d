"""Tracks the senders of rejected messages: agents that are not in the pool, and invalid messages.

Operators use the list to find a new host and add it. The list is held only in memory, and is not
part of the pool state. Repeated rejections of a host for one reason produce one entry and one line
in the service log.
"""

import asyncio
from dataclasses import dataclass
from typing import Final

from pool_master.core.state.pool import Pool
from shared.process.cache import store_newest
from shared.xenapi.host_status import RejectionReason

REJECTED_MAX: Final = 32
RETENTION_S: Final = 600.0
# An unknown host is logged only at this rejection count, because an agent may be started shortly
# before its host is added.
UNKNOWN_HOST_LOG_THRESHOLD: Final = 15


@dataclass(frozen=True, slots=True)
class _Rejection:
    """A host's latest rejection: its reason, details, consecutive count and loop time."""

    reason: RejectionReason
    detail: str
    count: int
    rejected_at: float


class RejectedHosts:
    """The most recently rejected hosts, by the UUID that they claim."""

    def __init__(self) -> None:
        self._rejections: dict[str, _Rejection] = {}

    def record(self, sender: str, reason: RejectionReason, why: str = "") -> bool:
        """Record a rejected message, and return whether the caller should log it.

        `sender` is the claimed host UUID, `reason` a short code, and `why` optional details. The
        result is True once per series of rejections with the same reason: for the first, or for an
        unknown host when the count reaches UNKNOWN_HOST_LOG_THRESHOLD.
        """
        previous = self._rejections.get(sender)
        count = previous.count + 1 if previous is not None and previous.reason == reason else 1
        rejection = _Rejection(reason, why, count, asyncio.get_running_loop().time())
        store_newest(self._rejections, sender, rejection, size_max=REJECTED_MAX)
        return count == (
            UNKNOWN_HOST_LOG_THRESHOLD if reason is RejectionReason.UNKNOWN_HOST else 1
        )

    def recent(self, pool: Pool) -> dict[str, dict[str, str]]:
        """Return `reason`, `why` and `count` for each host rejected within RETENTION_S, by UUID.

        A host that was rejected as unknown is omitted if it has since been added, or if its machine
        is not a member of the pool.
        """
        since = asyncio.get_running_loop().time() - RETENTION_S
        return {
            sender: {
                "reason": rejection.reason.value,
                "why": rejection.detail,
                "count": str(rejection.count),
            }
            for sender, rejection in self._rejections.items()
            if rejection.rejected_at >= since
            and not (
                rejection.reason is RejectionReason.UNKNOWN_HOST
                and _is_known_or_foreign(pool, sender)
            )
        }


def _is_known_or_foreign(pool: Pool, sender: str) -> bool:
    """Return whether the sender is already a host, or is missing from the pool's list of machines.

    An empty list of machines means that the pool does not track them.
    """
    machines = pool.record.machines
    return pool.host_of_uuid(sender) is not None or (bool(machines) and sender not in machines)
