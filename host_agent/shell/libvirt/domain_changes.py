"""Tracks the domain changes that a libvirt host has not reported yet.

A libvirt event is only a hint that a domain should be checked. A change is a difference from the
last reported state, and the agent's own actions count as reported. A domain is queued only once,
however often it changes, so the queue is bounded. All domains are checked after a reconnect, which
finds changes whose events were lost.
"""

import asyncio
import contextlib
from collections.abc import Callable, Container, Hashable
from typing import Any, Final

import structlog

from host_agent.core.domains.state import DomainStatus, change_between
from shared.protocol.fencing_exemptions import UnboundGuests
from shared.protocol.messages import DomainChange, DomainChanged, DomainObservation, DomainState

log = structlog.get_logger(__name__)

# Reset events that are closer together belong to one reboot, because no guest reboots this fast.
_REBOOT_DEBOUNCE_S: Final = 1.0


class DomainChangeTracker:
    """The last reported state of each domain, and the queue of domains to check."""

    def __init__(self) -> None:
        self.needs_full_scan = False
        self._reported: dict[str, DomainObservation] = {}
        self._killed: dict[str, int] = {}
        self._fenced: dict[str, int] = {}
        self._lost_locks: dict[str, int] = {}
        self._rebooted_at: dict[str, float] = {}
        self._expired_watchdogs: set[str] = set()
        self._responded: dict[str, int] = {}
        self._pending: dict[str, DomainChange | None] = {}
        self._wake = asyncio.Event()
        # The fencing marks that were requested before the first inventory, each as a method and
        # its argument, in the order of their last request. None after that inventory.
        self._deferred: dict[tuple[Callable[[Any], None], Hashable], None] | None = {}

    def reset(self, observations: tuple[DomainObservation, ...]) -> None:
        """Clear the queue, and treat the domains of an inventory as the reported state."""
        self._reported = {seen.vm_uuid: seen for seen in observations}
        deferred, self._deferred = self._deferred or {}, None
        for method, argument in deferred:
            method(argument)
        self._pending.clear()
        self.needs_full_scan = False

    def _repeat_after_first_inventory(
        self, method: Callable[[Any], None], argument: Hashable
    ) -> None:
        """An agent can self-fence before libvirt has responded, when it knows no domain yet."""
        if self._deferred is not None:
            self._deferred.pop((method, argument), None)
            self._deferred[method, argument] = None

    def enqueue(self, vm_uuid: str, hint: DomainChange | None) -> None:
        """Queue a domain to be checked, and make `wait` return.

        `hint` is the change that an event suggests, if any. A new hint replaces one that is already
        queued, and None keeps it.
        """
        self._pending[vm_uuid] = hint or self._pending.get(vm_uuid)
        self._wake.set()

    def take_hint(self, vm_uuid: str) -> DomainChange | None:
        """Remove a domain from the queue, and return its hint, or None if it has none."""
        return self._pending.pop(vm_uuid, None)

    def was_reported_active(self, vm_uuid: str) -> bool:
        """Return whether a domain was last reported as running, paused or crashed and preserved."""
        reported = self._reported.get(vm_uuid)
        return reported is not None and reported.domid >= 0

    def last_reported(self, vm_uuid: str) -> DomainObservation | None:
        """Return the last reported state of a VM's domain, or None if it has none."""
        return self._reported.get(vm_uuid)

    def active(self) -> dict[str, DomainObservation]:
        """Return the domains that were last reported as having a process, by VM UUID."""
        return {vm_uuid: seen for vm_uuid, seen in self._reported.items() if seen.domid >= 0}

    def disk_sources(self, vm_uuid: str) -> list[str]:
        """Return the sources of the disks with which a domain was last reported."""
        reported = self._reported.get(vm_uuid)
        return [disk.source for disk in reported.disks or ()] if reported else []

    def stalled(self) -> list[DomainObservation]:
        """Return the domains that were last reported as paused by a disk error."""
        return [seen for seen in self._reported.values() if seen.disk_error and seen.domid >= 0]

    def wake(self) -> None:
        """Make `wait` return, for example because the connection was lost."""
        self._wake.set()

    def enqueue_all(self, vm_uuids: tuple[str, ...]) -> None:
        """Queue the given VMs and all previously reported ones, and clear `needs_full_scan`."""
        for vm_uuid in dict.fromkeys((*vm_uuids, *self._reported)):
            self.enqueue(vm_uuid, None)
        self.needs_full_scan = False

    def mark_reported(self, vm_uuid: str, seen: DomainObservation | None) -> None:
        """Record the last reported state of a domain. None means that the domain is gone.

        None also clears the domain's marks for kills, fencing, lost locks and reboots.
        """
        if seen is None:
            self._reported.pop(vm_uuid, None)
            self._killed.pop(vm_uuid, None)
            self._fenced.pop(vm_uuid, None)
            self._lost_locks.pop(vm_uuid, None)
            self._rebooted_at.pop(vm_uuid, None)
            self._expired_watchdogs.discard(vm_uuid)
            self._responded.pop(vm_uuid, None)
        else:
            self._reported[vm_uuid] = seen

    def mark_watchdog_expired(self, vm_uuid: str) -> None:
        """Record that a guest's watchdog has expired, so that its next reboot names that cause."""
        self._expired_watchdogs.add(vm_uuid)

    def is_first_response(self, vm_uuid: str, incarnation: int) -> bool:
        """Record a guest agent's response, and return whether it is the first since a reboot."""
        is_first = self._responded.get(vm_uuid) != incarnation
        self._responded[vm_uuid] = incarnation
        return is_first

    def mark_fenced(self, unbound: UnboundGuests) -> None:
        """Mark the active and crashed guests, except `unbound`, as being fenced.

        `unbound` names the guests that need no lease. If a marked guest is found crashed, it is
        reported as fenced. The watchdog may already have killed it while the agent was hung or
        dead.
        """
        self._repeat_after_first_inventory(self.mark_fenced, unbound)
        self._fenced |= {
            seen.vm_uuid: seen.incarnation
            for seen in self._reported.values()
            if seen.vm_uuid not in unbound
            and (seen.domid >= 0 or seen.state is DomainState.CRASHED)
        }

    def mark_locks_lost(self, seen: DomainObservation) -> None:
        """Record that a guest is being killed for lost locks, so that it is reported as fenced."""
        self._fenced[seen.vm_uuid] = self._lost_locks[seen.vm_uuid] = seen.incarnation

    def clear_fenced(self, vm_uuids: tuple[str, ...]) -> None:
        """Record that these guests were thawed, so that a later crash is reported as a crash."""
        self._repeat_after_first_inventory(self.clear_fenced, vm_uuids)
        for vm_uuid in vm_uuids:
            self._fenced.pop(vm_uuid, None)

    def mark_killed(self, vm_uuid: str) -> None:
        """Record that the agent has killed a domain, so that it appears as fenced from now on.

        The fenced state counts as reported. A domain that is missing from the first inventory, or
        has no reported state afterwards, is ignored.
        """
        self._repeat_after_first_inventory(self.mark_killed, vm_uuid)
        if seen := self._reported.get(vm_uuid):
            self._killed[vm_uuid] = seen.incarnation
            self._reported[vm_uuid] = self.with_fencing(seen)

    def record_proven_stop(
        self, vm_uuid: str, incarnation: int, *, was_killed: bool
    ) -> DomainObservation:
        """Record that a guest has stopped without libvirt's knowledge, and return its domain.

        QEMU waits for libvirt after its guest has powered off, so a process that is gone has
        crashed. `incarnation` applies if no domain has been reported.
        """
        seen = self._reported.get(vm_uuid)
        if seen is not None and seen.domid < 0 and not was_killed:
            return seen
        is_crash = seen is not None and not was_killed
        stopped = DomainObservation(
            vm_uuid=vm_uuid,
            incarnation=incarnation if seen is None else seen.incarnation,
            state=DomainState.CRASHED if is_crash else DomainState.SHUTOFF,
            ended=DomainChange.CRASHED if is_crash else DomainChange.DESTROYED,
        )
        stopped = self.with_fencing(stopped) if is_crash else stopped
        self.mark_killed(vm_uuid)
        return stopped

    def clear_killed(self, vm_uuid: str) -> bool:
        """Remove the mark that `mark_killed` has set, and return whether there was one."""
        return self._killed.pop(vm_uuid, None) is not None

    def with_fencing(self, seen: DomainObservation) -> DomainObservation:
        """Return the observation to report: SHUTOFF and FENCED if the guest was fenced.

        That applies after `mark_killed`, and to a crashed guest after `mark_fenced` or
        `mark_locks_lost`. libvirt shows a guest whose process was killed as running until it
        notices, and then as crashed. Lost locks are named in `disk_error`. Other observations are
        returned unchanged.
        """
        is_killed = self._killed.get(seen.vm_uuid) == seen.incarnation
        is_fenced = self._fenced.get(seen.vm_uuid) == seen.incarnation
        if not is_killed and not (is_fenced and seen.state is DomainState.CRASHED):
            return seen
        has_lost_locks = self._lost_locks.get(seen.vm_uuid) == seen.incarnation
        return DomainObservation(
            vm_uuid=seen.vm_uuid,
            incarnation=seen.incarnation,
            state=DomainState.SHUTOFF,
            ended=DomainChange.FENCED,
            disk_error="locks lost" if has_lost_locks else "",
        )

    async def wait(self, timeout_s: float) -> None:
        """Wait until a domain is queued or `wake` is called, for at most `timeout_s`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._wake.wait()
        self._wake.clear()

    def take_next(self, *, skipped: Container[str]) -> tuple[str, DomainChange | None] | None:
        """Remove and return the first queued VM that is not in `skipped`, with its hint."""
        vm_uuid = next((each for each in self._pending if each not in skipped), None)
        return None if vm_uuid is None else (vm_uuid, self._pending.pop(vm_uuid))

    def compare(
        self, vm_uuid: str, status: DomainStatus | None, hint: DomainChange | None
    ) -> DomainChanged | None:
        """Return a domain's change since the last report, or None, and mark it as reported.

        `status` is None if the domain is gone, and the change then shows it as SHUTOFF. `hint` is
        the change that a libvirt event has suggested. A reboot is detected only from the hint. A
        pause is also logged as a warning.
        """
        reported = self._reported.get(vm_uuid)
        change = change_between(reported, status, hint=hint)
        self.mark_reported(vm_uuid, status.observation if status else None)
        if change is None and hint is DomainChange.REBOOTED and status is not None:
            change = self._debounce_reboot(vm_uuid) if status.is_active else None
        is_by_watchdog = False
        if DomainChange.REBOOTED in {change, hint} and vm_uuid in self._expired_watchdogs:
            self._expired_watchdogs.remove(vm_uuid)
            is_by_watchdog = change is DomainChange.REBOOTED
        if change is None:
            return None
        if change is DomainChange.PAUSED and status is not None:
            # The agent did not pause the guest. The cause is a disk error or a direct libvirt call.
            log.warning(
                "domain.paused",
                vm=vm_uuid,
                libvirt_reason=status.reason,
                disk_error=status.observation.disk_error,
            )
        if status is not None:
            return DomainChanged(
                change=change, observation=status.observation, is_by_watchdog=is_by_watchdog
            )
        assert reported is not None
        removed = DomainObservation(
            vm_uuid=vm_uuid, incarnation=reported.incarnation, state=DomainState.SHUTOFF
        )
        return DomainChanged(change=change, observation=removed)

    def _debounce_reboot(self, vm_uuid: str) -> DomainChange | None:
        """Return REBOOTED for the first reset event of a reboot, and None for the others.

        QEMU sends several events, because both the firmware and the guest reset the machine.
        """
        now = asyncio.get_running_loop().time()
        is_duplicate = (
            now - self._rebooted_at.get(vm_uuid, -_REBOOT_DEBOUNCE_S) < _REBOOT_DEBOUNCE_S
        )
        self._rebooted_at[vm_uuid] = now
        self._responded.pop(vm_uuid, None)
        return None if is_duplicate else DomainChange.REBOOTED
