"""Tracks which changes of a simulated host's domains have not been reported yet.

A change is a difference from the last report. Changes that the agent itself makes count as
reported. Each domain is queued only once, however often it changes, so the queue is bounded.
"""

import asyncio
import contextlib
from dataclasses import dataclass

from msgspec.structs import replace

from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.fabric_store import SimulatedDomain
from shared.protocol.messages import DomainChange, DomainState


@dataclass(frozen=True, slots=True, kw_only=True)
class UnreportedChange:
    """A change that has not been reported yet, with the domain's resulting state."""

    change: DomainChange
    domain: SimulatedDomain


class FabricChangeTracker:
    """Tracks the unreported domain changes of one host.

    `poll_s` is the interval for polling a store that other processes share, or 0 for no polling.
    """

    def __init__(self, fabric: SimulatedFabric, host: str, *, poll_s: float) -> None:
        self._fabric = fabric
        self._host = host
        self._poll_interval_s = poll_s
        self._next_poll_at = 0.0
        self._reported: dict[str, SimulatedDomain] = {}
        self._stamps: dict[str, object] = {}
        self._changed: dict[str, None] = {}
        self._due: dict[str, float] = {}
        self._wake = asyncio.Event()

    def open(self) -> None:
        """Start tracking. Existing domains count as reported, because the inventory lists them.

        Existing domains are still queued for one comparison, so that the arrival of an incoming
        migration is reported.
        """
        self._stamps = self._fabric.store.stamps(self._host)
        self._reported = {
            domain.config.vm_uuid: domain for domain in self._fabric.domains(self._host)
        }
        # Queue incoming migrations too. Their arrival must be reported even if the source is gone.
        self._changed = dict.fromkeys(sorted(self._stamps))
        self._fabric.listen(self._host, self._on_event)

    def close(self) -> None:
        """Stop tracking."""
        self._fabric.listen(self._host, None)

    def mark_up_to_date(self, vm_uuid: str, domain: SimulatedDomain | None) -> None:
        """Record a domain as reported, and dequeue it until it changes or a timed change is due."""
        self.mark_reported(vm_uuid, domain)
        self._changed.pop(vm_uuid, None)
        self._schedule_check(vm_uuid, domain, after=0.0)

    def mark_reported(self, vm_uuid: str, domain: SimulatedDomain | None) -> None:
        """Record a domain's last reported state. None means that the domain no longer exists.

        An incoming copy is ignored.
        """
        if domain is None:
            self._reported.pop(vm_uuid, None)
        elif not domain.comes_from:
            self._reported[vm_uuid] = domain

    def last_reported(self, vm_uuid: str) -> SimulatedDomain | None:
        """Return the last reported state of a VM's domain, or None if it has none."""
        return self._reported.get(vm_uuid)

    def compare(self, vm_uuid: str, domain: SimulatedDomain | None) -> UnreportedChange | None:
        """Return a domain's change since its last report, or None, and record it as reported.

        An incoming copy yields None and is not recorded. If a reported domain has disappeared
        (`domain` is None), the change is MIGRATED_OUT if it was migrating, otherwise FENCED. The
        next check for a timed change is scheduled too.
        """
        self._schedule_check(vm_uuid, domain, after=self._fabric.now())
        if domain is not None and domain.comes_from:
            return None
        reported = self._reported.get(vm_uuid)
        self.mark_reported(vm_uuid, domain)
        if domain is not None:
            is_new = reported is None or _identity(reported) != _identity(domain)
            return UnreportedChange(change=domain.last_change, domain=domain) if is_new else None
        if reported is None:
            return None
        # Only the watchdog removes a domain without the agent.
        change = DomainChange.MIGRATED_OUT if reported.moves_to else DomainChange.FENCED
        gone = replace(reported, state=DomainState.SHUTOFF, domid=-1, last_change=change)
        return UnreportedChange(change=change, domain=gone)

    async def wait_for_changed(self) -> list[str]:
        """Wait until domains may have changed, and return their VM UUIDs, possibly none.

        The returned domains are removed from the queue.
        """
        if not self._changed:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._wait_s()):
                    await self._wake.wait()
        self._wake.clear()
        self._find_changed()
        changed = list(self._changed)
        self._changed.clear()
        return changed

    def _wait_s(self) -> float | None:
        """Return the seconds until the next poll or timed change, or None if there is none."""
        times = list(self._due.values())
        if self._poll_interval_s:
            times.append(self._next_poll_at)
        return max(0.0, min(times) - self._fabric.now()) if times else None

    def _find_changed(self) -> None:
        """Queue the domains that other processes have changed, or whose timed change is due.

        The store is polled for the changes of other processes only if polling is enabled and the
        interval has passed.
        """
        now = self._fabric.now()
        for vm_uuid in [vm_uuid for vm_uuid, moment in self._due.items() if moment <= now]:
            del self._due[vm_uuid]
            self._changed[vm_uuid] = None
        if self._poll_interval_s and self._next_poll_at <= now:
            self._next_poll_at = now + self._poll_interval_s
            stamps = self._fabric.store.stamps(self._host)
            for vm_uuid in sorted(stamps.keys() | self._stamps.keys()):
                if stamps.get(vm_uuid) != self._stamps.get(vm_uuid):
                    self._changed[vm_uuid] = None
            # A domain that was started and removed between two polls never had a stamp.
            self._changed |= dict.fromkeys(x for x in self._reported if x not in stamps)
            self._stamps = stamps

    def _schedule_check(
        self, vm_uuid: str, domain: SimulatedDomain | None, *, after: float
    ) -> None:
        """Schedule a check for the domain's first shutdown or hand-over later than `after`.

        This replaces the VM's scheduled check, or cancels it if no such change is pending.
        """
        times = (domain.powers_off_at, domain.moves_at) if domain else ()
        if due := [moment for moment in times if moment > after]:
            self._due[vm_uuid] = min(due)
        else:
            self._due.pop(vm_uuid, None)

    def _on_event(self, vm_uuid: str) -> None:
        self._changed[vm_uuid] = None
        self._wake.set()


def _identity(domain: SimulatedDomain) -> tuple[int, int, DomainState, int]:
    """Return (incarnation, domain ID, state, change count), which is compared to detect changes."""
    return domain.config.incarnation, domain.domid, domain.state, domain.changes
