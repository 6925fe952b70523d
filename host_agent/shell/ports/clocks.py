"""The port interface for the clocks of a hypervisor's guests.

See docs/design/guests.md#clocks-mtu-and-sleep.
"""

from typing import Protocol

from shared.hardware.rtc import RtcOffsetSeen


class GuestClocks(Protocol):
    """The RTCs and system clocks of one host's guests. Methods may raise HypervisorUnavailable."""

    async def rtc_offset(self, vm_uuid: str) -> RtcOffsetSeen | None:
        """Return the offset to which the VM's guest has set its RTC, or None if it has not set it.

        The domain may be running or stopped.
        """
        ...

    async def wait_for_rtc_changes(self) -> tuple[str, ...]:
        """Wait until RTC offsets may have changed since the last call, and return their VM UUIDs."""
        ...

    async def correct_after_pauses(self) -> None:
        """Correct the system clock of each guest that continues after a pause, until cancelled."""
        ...
