"""Tracks which changes of a libvirt host's domains are still to be reported.

Rules: libvirt's events only hint at which domain to look; a change is a difference from the last report, and what the
agent itself did counts as reported. Each domain is queued once however often it changes, which limits the queue. After a
reconnection all domains are looked at, so that changes are found even if their events were lost.
"""

import asyncio
import contextlib
from typing import Final

import structlog

from host_agent.core.domains.state import DomainStatus, change_between
from shared.protocol.messages import DomainChange, DomainChanged, DomainObservation, DomainState
from shared.protocol.unbound import UnboundGuests

log = structlog.get_logger(__name__)

# No machine reboots faster than this.
_REBOOT_S_MAX: Final = 1.0
_DISKS_AGAIN_S: Final = 10.0


class DomainChangeTracker:
    """The unreported changes of one host."""

    def __init__(self) -> None:
        self.must_look_at_all = False
        self._reported: dict[str, DomainObservation] = {}
        self._killed: dict[str, int] = {}
        self._fenced: dict[str, int] = {}
        self._lost_locks: dict[str, int] = {}
        self._rebooted_at: dict[str, float] = {}
        self._disks_again_at = 0.0
        self._pending: dict[str, DomainChange | None] = {}
        self._wake = asyncio.Event()

    def begin(self, observations: tuple[DomainObservation, ...]) -> None:
        """Start from an inventory, which counts as reported."""
        self._reported = {seen.vm_uuid: seen for seen in observations}
        self._pending.clear()
        self.must_look_at_all = False

    def note(self, vm_uuid: str, hint: DomainChange | None) -> None:
        """Queue a domain for a look."""
        self._pending[vm_uuid] = hint or self._pending.get(vm_uuid)
        self._wake.set()

    def take_hint(self, vm_uuid: str) -> DomainChange | None:
        """Return the hint of an event that came since, None where none did, and remove the domain from the queue."""
        return self._pending.pop(vm_uuid, None)

    def was_reported_active(self, vm_uuid: str) -> bool:
        """Return whether a domain was last reported as running, paused or crashed and preserved."""
        reported = self._reported.get(vm_uuid)
        return reported is not None and reported.domid >= 0

    def stopped_by_disks(self) -> list[DomainObservation]:
        """Return the guests that their disks have stopped, where it is time to try them again."""
        now = asyncio.get_running_loop().time()
        if now < self._disks_again_at:
            return []
        self._disks_again_at = now + _DISKS_AGAIN_S
        return [seen for seen in self._reported.values() if seen.disk_error and seen.domid >= 0]

    def wake(self) -> None:
        """End `wait`, because the connection is lost."""
        self._wake.set()

    def note_all(self, vm_uuids: tuple[str, ...]) -> None:
        """Queue these and all known domains."""
        for vm_uuid in dict.fromkeys((*vm_uuids, *self._reported)):
            self.note(vm_uuid, None)
        self.must_look_at_all = False

    def mark_reported(self, vm_uuid: str, seen: DomainObservation | None) -> None:
        """Record what was last reported of a domain."""
        if seen is None:
            self._reported.pop(vm_uuid, None)
            self._fenced.pop(vm_uuid, None)
            self._lost_locks.pop(vm_uuid, None)
            self._rebooted_at.pop(vm_uuid, None)
        else:
            self._reported[vm_uuid] = seen

    def mark_fenced(self, unbound: UnboundGuests) -> None:
        """Record that all but the `unbound` guests are being fenced: one that is found crashed was killed for that.

        The watchdog may have killed them before, while the agent was frozen or dead.
        """
        self._fenced |= {
            seen.vm_uuid: seen.incarnation
            for seen in self._reported.values()
            if seen.vm_uuid not in unbound
            and (seen.domid >= 0 or seen.state is DomainState.CRASHED)
        }

    def mark_locks_lost(self, seen: DomainObservation) -> None:
        """Record that a guest is killed because it has lost its locks. Its end is reported as fenced, not as a crash."""
        self._fenced[seen.vm_uuid] = self._lost_locks[seen.vm_uuid] = seen.incarnation

    def clear_fenced(self, vm_uuids: tuple[str, ...]) -> None:
        """Record that these guests were thawed, so that a later crash is reported as a crash."""
        for vm_uuid in vm_uuids:
            self._fenced.pop(vm_uuid, None)

    def mark_killed(self, vm_uuid: str) -> None:
        """Record that the agent has killed a domain, which is shown as fenced from now on."""
        if seen := self._reported.get(vm_uuid):
            self._killed[vm_uuid] = seen.incarnation
            self._reported[vm_uuid] = self.shown(seen)

    def clear_killed(self, vm_uuid: str) -> bool:
        """Show a domain as libvirt does again; return whether it was marked as killed."""
        return self._killed.pop(vm_uuid, None) is not None

    def shown(self, seen: DomainObservation) -> DomainObservation:
        """Return a domain as it is to be reported.

        libvirt shows a guest whose process was killed as running until it notices, and then as crashed.
        """
        is_killed = self._killed.get(seen.vm_uuid) == seen.incarnation
        is_doomed = self._fenced.get(seen.vm_uuid) == seen.incarnation
        if not is_killed and not (is_doomed and seen.state is DomainState.CRASHED):
            return seen
        has_lost_locks = self._lost_locks.get(seen.vm_uuid) == seen.incarnation
        return DomainObservation(
            vm_uuid=seen.vm_uuid,
            incarnation=seen.incarnation,
            state=DomainState.SHUTOFF,
            ended=DomainChange.FENCED,
            disk_error="locks lost" if has_lost_locks else "",
        )

    async def wait(self, wait_s_max: float) -> list[tuple[str, DomainChange | None]]:
        """Return the queued VMs with their hints; none after the time limit, or when woken."""
        # Not wait_for: until Python 3.12 it can swallow a cancellation.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s_max):
                await self._wake.wait()
        self._wake.clear()
        pending = list(self._pending.items())
        self._pending.clear()
        return pending

    def compare(
        self, vm_uuid: str, status: DomainStatus | None, hint: DomainChange | None
    ) -> DomainChanged | None:
        """Return a domain's change since the last report, None if there is none, and record it as reported."""
        reported = self._reported.get(vm_uuid)
        change = change_between(reported, status, hint=hint)
        self.mark_reported(vm_uuid, status.observation if status else None)
        if change is None and hint is DomainChange.REBOOTED and status is not None:
            change = self._reboot(vm_uuid) if status.is_active else None
        if change is None:
            return None
        if change is DomainChange.PAUSED and status is not None:
            # Not paused by the agent, but by a disk that failed, or by somebody through libvirt.
            log.warning(
                "domain.paused",
                vm=vm_uuid,
                libvirt_reason=status.reason,
                disk_error=status.observation.disk_error,
            )
        if status is not None:
            return DomainChanged(change=change, observation=status.observation)
        assert reported is not None
        gone = DomainObservation(
            vm_uuid=vm_uuid, incarnation=reported.incarnation, state=DomainState.SHUTOFF
        )
        return DomainChanged(change=change, observation=gone)

    def _reboot(self, vm_uuid: str) -> DomainChange | None:
        """Return a reboot once: QEMU sends several events for it, as firmware and guest both reset the machine."""
        now = asyncio.get_running_loop().time()
        is_echo = now - self._rebooted_at.get(vm_uuid, -_REBOOT_S_MAX) < _REBOOT_S_MAX
        self._rebooted_at[vm_uuid] = now
        return None if is_echo else DomainChange.REBOOTED
