"""The `GuestClocks` adapter for simulated guests, which execute nothing and so have no clocks."""

import anyio

from shared.hardware.rtc import RtcOffsetSeen


class SimulatedClocks:
    """The clocks of guests that never set their RTC and never fall behind."""

    async def rtc_offset(self, vm_uuid: str) -> RtcOffsetSeen | None:
        """Return None."""
        return None

    async def wait_for_rtc_changes(self) -> tuple[str, ...]:
        """Wait until cancelled."""
        await anyio.sleep_forever()
        return ()

    async def correct_after_pauses(self) -> None:
        """Wait until cancelled."""
        await anyio.sleep_forever()
