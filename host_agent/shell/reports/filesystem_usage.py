"""Caches the file system usage that the guest agents of one host report.

GuestWatch refreshes the cache, and the metrics collector reads it. Sampling therefore never waits
for a guest. Values that a guest has not confirmed recently are unknown.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

import anyio

from host_agent.shell.ports.hypervisor import Hypervisor
from shared.process.backoff import backoff_delay_s
from shared.protocol.filesystems import Filesystem
from shared.protocol.guest_limits import NEW_MOUNT_POINTS

# Values are valid for this time, or for three polls if those take longer.
VALIDITY_S_MIN: Final = 120.0
# A query that fails after this time has probably blocked on a hung mount. The guest agent executes
# one command at a time, so further queries would delay the file system freeze of a snapshot.
HUNG_QUERY_THRESHOLD_S: Final = 2.0
RETRY_DELAY_S_MIN: Final = 60.0
RETRY_DELAY_S_MAX: Final = 600.0


@dataclass(slots=True)
class _Entry:
    """The last response of one incarnation. Times are those of the event loop."""

    filesystems: tuple[Filesystem, ...] = ()
    valid_until: float = 0.0
    hung_count: int = 0
    retry_at: float = 0.0
    bucket_full_at: float = 0.0


class FilesystemUsage:
    """The file system usage of one host's guests, which are polled every `period_s`."""

    def __init__(self, hypervisor: Hypervisor, *, period_s: float) -> None:
        self._hypervisor = hypervisor
        self._validity_s = max(VALIDITY_S_MIN, 3 * period_s)
        self._entries: dict[tuple[str, int], _Entry] = {}

    def current(self) -> dict[str, tuple[Filesystem, ...]]:
        """Return the file systems by VM UUID, fullest first. VMs with unknown usage are omitted."""
        now = anyio.current_time()
        return {
            vm_uuid: entry.filesystems
            for (vm_uuid, _), entry in self._entries.items()
            if entry.filesystems and now < entry.valid_until
        }

    def retain(self, active: Collection[tuple[str, int]]) -> None:
        """Discard the values of all guests whose (VM UUID, incarnation) is not in `active`."""
        self._entries = {key: entry for key, entry in self._entries.items() if key in active}

    async def refresh(self, vm_uuid: str, incarnation: int) -> None:
        """Query one guest agent, unless its last query has hung recently.

        After a failure, for example while a snapshot has frozen the file systems, the previous
        values remain until they expire. New mount points above the rate limit are postponed.

        Raises:
            HypervisorUnavailable: the hypervisor does not respond.
        """
        entry = self._entries.setdefault((vm_uuid, incarnation), _Entry())
        started_at = anyio.current_time()
        if started_at < entry.retry_at:
            return
        found = await self._hypervisor.query_filesystems(vm_uuid, incarnation)
        now = anyio.current_time()
        if found is None:
            if now - started_at > HUNG_QUERY_THRESHOLD_S:
                entry.retry_at = now + backoff_delay_s(
                    entry.hung_count, initial_s=RETRY_DELAY_S_MIN, max_s=RETRY_DELAY_S_MAX
                )
                entry.hung_count += 1
            return
        entry.hung_count = 0
        known = {each.mount_point for each in entry.filesystems}
        if now < NEW_MOUNT_POINTS.permitted_at(entry.bucket_full_at):
            found = tuple(each for each in found if each.mount_point in known)
        elif any(each.mount_point not in known for each in found):
            entry.bucket_full_at = NEW_MOUNT_POINTS.charge(entry.bucket_full_at, now)
        entry.filesystems, entry.valid_until = found, now + self._validity_s
