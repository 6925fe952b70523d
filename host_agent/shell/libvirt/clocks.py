"""The `GuestClocks` adapter for libvirt: tracks RTC offsets, and corrects clocks after pauses.

Problem: a guest's system clock stops with its VCPUs. It is behind after a resume, a revert, an
unpause, a checkpoint, a disk error or a slow migration.

Mechanism: all of these end with libvirt's "resumed" event, which queues the guest. So do a thaw
and a wake-up. A background loop compares the guest's clock through the guest agent, and sets it if
it is wrong.

Safety: the loop holds no VM's lock and uses one thread, so no operation waits for it or fails with
it. Each pause causes a limited number of attempts. Setting the clock preserves an intentional RTC
offset (see `_set_clock`).
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import libvirt
import structlog

from host_agent.core.domains.clock import (
    CLOCK_ERROR_S_MAX,
    ClockState,
    allows_time_sync,
    compare_clock,
    is_intentional_offset,
    rtc_offset_s,
    rtc_report,
)
from host_agent.core.guest_agent.responses import is_agent_connected
from host_agent.shell.libvirt.guest import GUEST_AGENT_TIMEOUT_S, NO_RESPONSE, UNDECODABLE
from host_agent.shell.libvirt.live_xml import observe_xml
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from host_agent.shell.ports.notifier import Notifier
from shared.hardware.rtc import RtcOffsetSeen

# The delay before each attempt to correct a guest's clock.
ATTEMPT_DELAYS_S: Final = (0.0, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0)
_WOKE: Final = libvirt.VIR_DOMAIN_EVENT_STARTED, libvirt.VIR_DOMAIN_EVENT_STARTED_WAKEUP
_AGENT_ERRORS: Final = (libvirt.libvirtError, *UNDECODABLE)

log = structlog.get_logger(__name__)


@dataclass(kw_only=True)
class Correction:
    """The progress in correcting one guest's clock after a pause.

    Attributes:
        due_at: the event loop's time of the next attempt.
        attempts: the number of attempts so far.
        has_sent_time: whether an attempt has tried to set the clock.
    """

    due_at: float = 0.0
    attempts: int = 0
    has_sent_time: bool = False


class LibvirtClocks:
    """The clocks of one libvirt host's guests. All methods run on the event loop.

    Args:
        on_libvirt: calls a function with the raw libvirt connection in a thread.
        has_frozen_guests: returns whether self-fencing has frozen guests, whose queries would block.
    """

    def __init__(
        self,
        on_libvirt: Callable[[Callable[[Any], Any]], Awaitable[Any]],
        has_frozen_guests: Callable[[], bool],
    ) -> None:
        self._on_libvirt, self._has_frozen_guests = on_libvirt, has_frozen_guests
        self._event_offsets: dict[str, int] = {}
        self._changed: dict[str, None] = {}
        self._needs_scan = False
        # Domains that have booted paused, and whose guests have not run yet.
        self._unreleased: set[str] = set()
        self._corrections: dict[str, Correction] = {}
        self._rtc_changed, self._attempt_queued = Notifier(), Notifier()

    def on_connected(self) -> None:
        """Discard what earlier events have shown, because later ones may have been lost."""
        self._event_offsets.clear()
        self._unreleased.clear()
        self._needs_scan = True
        self._rtc_changed.notify()

    def on_rtc_change(self, vm_uuid: str, offset_s: int) -> None:
        """Record libvirt's event that a guest has set its RTC."""
        self._event_offsets[vm_uuid] = offset_s
        self._changed[vm_uuid] = None
        self._rtc_changed.notify()

    def on_lifecycle(self, vm_uuid: str, event: int, detail: int) -> None:
        """Process a virDomainEventType. The first "resumed" event after a boot ends no pause."""
        if (event, detail) == _WOKE:
            self.queue_correction((vm_uuid,))
        elif event in {libvirt.VIR_DOMAIN_EVENT_STARTED, libvirt.VIR_DOMAIN_EVENT_UNDEFINED}:
            self._event_offsets.pop(vm_uuid, None)
            self._corrections.pop(vm_uuid, None)
            self._unreleased.discard(vm_uuid)
            booted = libvirt.VIR_DOMAIN_EVENT_STARTED, libvirt.VIR_DOMAIN_EVENT_STARTED_BOOTED
            if (event, detail) == booted:
                self._unreleased.add(vm_uuid)
        elif event == libvirt.VIR_DOMAIN_EVENT_RESUMED:
            if vm_uuid not in self._unreleased:
                self.queue_correction((vm_uuid,))
            self._unreleased.discard(vm_uuid)

    def queue_correction(self, vm_uuids: Iterable[str]) -> None:
        """Queue the first attempt to correct the clocks of these guests."""
        for vm_uuid in vm_uuids:
            self._queue_attempt(vm_uuid, Correction())

    def _queue_attempt(self, vm_uuid: str, correction: Correction) -> None:
        delay_s = ATTEMPT_DELAYS_S[correction.attempts]
        correction.due_at = asyncio.get_running_loop().time() + delay_s
        self._corrections[vm_uuid] = correction
        self._attempt_queued.notify()

    async def rtc_offset(self, vm_uuid: str) -> RtcOffsetSeen | None:
        """Return the offset to which the VM's guest has set its RTC, or None."""
        xml = await self._on_libvirt(partial(_domain_xml, vm_uuid=vm_uuid))
        return rtc_report(xml, self._event_offsets.get(vm_uuid)) if xml else None

    async def wait_for_rtc_changes(self) -> tuple[str, ...]:
        """Wait for RTC events, and return their VMs. After a reconnect, return all active VMs."""
        while not (self._changed or self._needs_scan):
            await self._rtc_changed.wait()
        if self._needs_scan:
            active = await self._on_libvirt(_active_vms)
            self._changed |= dict.fromkeys(active)
            self._needs_scan = False
        changed, self._changed = tuple(self._changed), {}
        return changed

    async def correct_after_pauses(self) -> None:
        """Make the queued attempts one at a time. Of those that are due, retries come last."""
        loop = asyncio.get_running_loop()

        def priority(vm_uuid: str) -> tuple[float, int]:
            correction = self._corrections[vm_uuid]
            return max(correction.due_at - now, 0.0), correction.attempts

        while True:
            now = loop.time()
            vm_uuid = min(self._corrections, key=priority, default=None)
            if vm_uuid is None:
                await self._attempt_queued.wait()
            elif (delay_s := self._corrections[vm_uuid].due_at - now) > 0:
                await self._attempt_queued.wait(timeout_s=delay_s)
            else:
                await self._attempt(vm_uuid, self._corrections.pop(vm_uuid))

    async def _attempt(self, vm_uuid: str, correction: Correction) -> None:
        offset_s = self._event_offsets.get(vm_uuid)
        correct = partial(
            correct_clock, vm_uuid=vm_uuid, event_offset_s=offset_s, correction=correction
        )
        try:
            why = (
                "guests are frozen"
                if self._has_frozen_guests()
                else await self._on_libvirt(correct)
            )
        except HypervisorUnavailable as error:
            why = str(error)
        if not why or vm_uuid in self._corrections:
            return
        correction.attempts += 1
        if correction.attempts < len(ATTEMPT_DELAYS_S):
            self._queue_attempt(vm_uuid, correction)
        else:
            log.info("guest.clock_not_set", vm=vm_uuid, why=why)


def _domain_xml(connection: Any, *, vm_uuid: str) -> str:
    """Return the XML of the VM's domain, or "" if it cannot be read."""
    with suppress(libvirt.libvirtError):
        return observe_xml(connection.lookupByUUIDString(vm_uuid))
    return ""


def _active_vms(connection: Any) -> list[str]:
    try:
        domains = connection.listAllDomains(libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE)
    except libvirt.libvirtError as error:
        raise HypervisorUnavailable(str(error)) from error
    return [domain.UUIDString() for domain in domains]


def correct_clock(
    connection: Any, *, vm_uuid: str, event_offset_s: int | None, correction: Correction
) -> str:
    """Set a guest's system clock if it is wrong, and return the reason for a retry, or ""."""
    xml = _domain_xml(connection, vm_uuid=vm_uuid)
    if not xml or not allows_time_sync(xml):
        return ""
    if not is_agent_connected(xml):
        return "no guest agent is connected"
    offset_s = rtc_offset_s(xml, event_offset_s) or 0
    if correction.has_sent_time and not is_intentional_offset(offset_s):
        offset_s = 0  # A guest that has received the time late has also set its RTC late.
    try:
        domain = connection.lookupByUUIDString(vm_uuid)
        domain.agentSetResponseTimeout(GUEST_AGENT_TIMEOUT_S, 0)
        state = _query_clock(domain, offset_s)
        if state is ClockState.WRONG:
            correction.has_sent_time, started_at = True, time.monotonic()
            _set_clock(domain, offset_s)
            log.info("guest.clock_set", vm=vm_uuid)
            # A guest that receives the time late sets its clock late by as much.
            is_slow = time.monotonic() - started_at > CLOCK_ERROR_S_MAX
            state = ClockState.UNCERTAIN if is_slow else ClockState.CORRECT
    except _AGENT_ERRORS as error:
        # The guest controls the text.
        return f"the guest agent has failed: {str(error)[:200]!r}"
    return "" if state is ClockState.CORRECT else "the guest agent is too slow to verify the clock"


def _query_clock(domain: Any, offset_s: int) -> ClockState:
    """Return the state of the guest's clock; WRONG if its agent refuses to report the time."""
    before_s = time.time()
    try:
        found = domain.getTime()
    except libvirt.libvirtError as error:
        return ClockState.UNCERTAIN if error.get_error_code() in NO_RESPONSE else ClockState.WRONG
    except UNDECODABLE:
        return ClockState.WRONG
    guest_s = found["seconds"] + found["nseconds"] / 1e9
    return compare_clock(guest_s, (before_s, time.time()), offset_s=offset_s)


def _set_clock(domain: Any, offset_s: int) -> None:
    """Set the guest's system clock to the host's time, or from the guest's RTC.

    A guest that receives a time also writes it to its RTC, which would erase an intentional offset.
    Such a guest reads its RTC instead, which QEMU has kept running. The guest agent for Windows
    cannot do that, and Windows writes its local time back to the RTC.
    """
    if is_intentional_offset(offset_s) and not _is_windows(domain):
        domain.setTime(None, libvirt.VIR_DOMAIN_TIME_SYNC)
    else:
        seconds, nanoseconds = divmod(time.time_ns(), 10**9)
        domain.setTime({"seconds": seconds, "nseconds": nanoseconds}, 0)


def _is_windows(domain: Any) -> bool:
    with suppress(*_AGENT_ERRORS):
        return bool(
            domain.guestInfo(libvirt.VIR_DOMAIN_GUEST_INFO_OS, 0).get("os.id") == "mswindows"
        )
    return False
