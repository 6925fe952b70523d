"""Reports the RTC offsets that guests set, so that the offsets survive a stop or a host failure.

A change is reported immediately, within a rate limit per VM. A change above the limit is reported
when the limit permits it, or when the guest stops. A guest that sets its RTC to the same offset
again, as Linux does every 11 minutes, causes at most one report per hour, and no event.
"""

import math
from collections.abc import Awaitable, Callable
from typing import Final

import anyio
import structlog

from host_agent.shell.ports.clocks import GuestClocks
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from shared.hardware.rtc import RtcOffsetSeen, is_same_offset
from shared.protocol.guest_limits import RTC_REPORTS

RETRY_DELAY_S: Final = 10.0

log = structlog.get_logger(__name__)


class RtcWatch:
    """Passes the changed RTC offsets of one host's guests to `report`."""

    def __init__(
        self, clocks: GuestClocks, report: Callable[[RtcOffsetSeen], Awaitable[object]]
    ) -> None:
        self._clocks, self._report = clocks, report
        self._pending: dict[str, None] = {}
        # By VM: the time at which its token bucket is full again, and its last report. An entry is
        # dropped once the bucket is full, so an unchanged offset may be repeated after that.
        self._recent: dict[str, tuple[float, RtcOffsetSeen]] = {}

    async def run(self) -> None:
        """Report changes until cancelled."""
        while True:
            try:
                with anyio.move_on_after(RETRY_DELAY_S if self._pending else math.inf):
                    self._pending |= dict.fromkeys(await self._clocks.wait_for_rtc_changes())
                await self._report_pending()
            except HypervisorUnavailable as error:
                log.warning("rtc.observation_postponed", why=str(error))
                await anyio.sleep(RETRY_DELAY_S)

    async def report_now(self, vm_uuid: str, incarnation: int) -> None:
        """Report the incarnation's offset regardless of the rate limit, if its guest has set one."""
        seen = await self._clocks.rtc_offset(vm_uuid)
        if seen is not None and seen.incarnation == incarnation:
            await self._report(seen)

    async def _report_pending(self) -> None:
        now = anyio.current_time()
        self._recent = {vm: entry for vm, entry in self._recent.items() if entry[0] > now}
        for vm_uuid in list(self._pending):
            full_at, last = self._recent.get(vm_uuid, (now, None))
            if now < RTC_REPORTS.permitted_at(full_at):
                continue
            seen = await self._clocks.rtc_offset(vm_uuid)
            del self._pending[vm_uuid]
            if seen is not None and not _is_repetition(last, seen):
                self._recent[vm_uuid] = RTC_REPORTS.charge(full_at, now), seen
                await self._report(seen)


def _is_repetition(last: RtcOffsetSeen | None, seen: RtcOffsetSeen) -> bool:
    if last is None or last.incarnation != seen.incarnation:
        return False
    return is_same_offset(last.offset_s, seen.offset_s)
