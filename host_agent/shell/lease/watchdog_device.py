"""The hardware watchdog, which resets the machine when it has not been fed for its timeout.

The device is fed only while the reset would still come before the guests must have stopped, or
while no guest runs. Frozen and killed guests count as stopped. Only one process can open the device.
It stays armed when that process is killed, which is how a watchdog process hands it to its
successor.
"""

import contextlib
import fcntl
import math
import os
import time
from array import array
from collections.abc import Callable
from typing import Protocol

# linux/watchdog.h: _IOWR('W', 6, int) and _IOWR('W', 8, int)
WDIOC_SETTIMEOUT = 0xC0045706
WDIOC_SETPRETIMEOUT = 0xC0045708
# The last feeding may come this much earlier than necessary, because the time is polled.
EARLY_RESET_S_MAX = 0.2
# A shortened timeout of the device leaves this much time to feed it again.
DEVICE_SLACK_S = 1.0
# After a takeover, the new process needs this long to stop the guests and to feed the device.
TAKEOVER_TIMEOUT_S_MIN = 2


class Device(Protocol):
    """A hardware watchdog. It is armed once it is open."""

    def set_timeout(self, timeout_s: int) -> int:
        """Request a timeout and return the actual one, which may differ. Raises OSError on failure."""

    def feed(self) -> None:
        """Restart the device's countdown."""

    def release(self) -> None:
        """Disarm the device, if the kernel allows that, and close it. An OSError leaves it open."""


class KernelDevice:
    """A kernel watchdog device, such as /dev/watchdog."""

    def __init__(self, path: str) -> None:
        self.descriptor = os.open(path, os.O_WRONLY)
        # A pretimeout can make the kernel panic before the timeout: by default 9 s with hpwdt.
        with contextlib.suppress(OSError):  # Most drivers have none.
            fcntl.ioctl(self.descriptor, WDIOC_SETPRETIMEOUT, array("i", [0]))

    def set_timeout(self, timeout_s: int) -> int:
        """Request a timeout from the driver, and return the timeout that it has set."""
        value = array("i", [timeout_s])
        fcntl.ioctl(self.descriptor, WDIOC_SETTIMEOUT, value, True)
        return value[0]

    def feed(self) -> None:
        """Restart the device's countdown by writing a byte."""
        os.write(self.descriptor, b"\0")

    def release(self) -> None:
        """Disarm and close the device. Without the magic character it would stay armed."""
        os.write(self.descriptor, b"V")
        # A failed close frees the descriptor too, so a retry could write to another file.
        with contextlib.suppress(OSError):
            os.close(self.descriptor)


class DeviceFeeder:
    """Feeds a device and adjusts its timeout. Any method may block in the device's driver.

    `time_left_s` returns the seconds until the guests must have stopped, or infinity if they have.
    """

    def __init__(self, time_left_s: Callable[[], float], log: Callable[[str], None]) -> None:
        self.time_left_s, self.log = time_left_s, log
        self.device: Device | None = None
        # An unusable device that is still armed.
        self.refused: Device | None = None
        self.release_error = ""
        # The device's actual timeout, the first one that it accepted, and the last one requested.
        self.timeout_s = self.first_timeout_s = self.requested_timeout_s = 0
        self.resets_at = math.inf

    def arm(self, device: Device, timeout_s: int) -> str:
        """Use a hardware watchdog with a timeout of at most `timeout_s`.

        Return "" on success. Otherwise release the device, and return the reason why it is
        unusable.
        """
        try:
            actual_s = device.set_timeout(timeout_s)
        except OSError as error:
            actual_s, refusal = 0, f"its timeout cannot be set to {timeout_s} s: {error}"
        else:
            refusal = f"its timeout is {actual_s} s, but must be at most {timeout_s} s"
        if 0 < actual_s <= timeout_s:
            self.device, self.timeout_s, self.first_timeout_s = device, actual_s, actual_s
            # A takeover restarts the countdown, which must not postpone a reset that is due.
            left_s = max(self.time_left_s(), TAKEOVER_TIMEOUT_S_MIN)
            if left_s < actual_s:
                self.shorten_first_timeout(device, math.ceil(left_s))
            return ""
        self.refused = device
        self.release_refused()
        return refusal

    def shorten_first_timeout(self, device: Device, timeout_s: int) -> None:
        """Set the longest supported timeout up to `timeout_s`, or else the shortest one above it."""
        self.requested_timeout_s = timeout_s
        shorter = range(timeout_s, TAKEOVER_TIMEOUT_S_MIN - 1, -1)
        for requested_s in (*shorter, *range(timeout_s + 1, self.first_timeout_s)):
            with contextlib.suppress(OSError):
                self.timeout_s = device.set_timeout(requested_s)
            if self.timeout_s <= max(requested_s, timeout_s):
                break
        if self.timeout_s != timeout_s:
            self.log_unsupported(timeout_s)

    def release_refused(self) -> None:
        """Try to disarm the unusable device, if there is one. Repeat this while `refused` is set."""
        if self.refused is None:
            return
        try:
            self.refused.release()
        except OSError as error:
            if str(error) != self.release_error:
                self.log(f"cannot disarm the unusable device, retrying: {error}")
            self.release_error = str(error)
        else:
            self.refused = None

    def release(self) -> None:
        """Disarm and close the device, if there is one."""
        if self.device is not None:
            self.device.release()
            self.device = None

    def feed(self, ordered_timeout_s: int) -> None:
        """Feed the device, unless its reset would then come after the guests must have stopped.

        Also adjusts the device's timeout to the order and to the time that is left. Does nothing
        without a device.
        """
        if self.device is None:
            return
        # Setting a timeout feeds the device, too, so each new timeout must fit the time left.
        left_s, wanted_s = self.time_left_s(), max(ordered_timeout_s, self.first_timeout_s)
        if wanted_s <= left_s and wanted_s != self.requested_timeout_s:
            self.change_timeout(self.device, wanted_s)
        elif self.is_reset_premature(left_s):
            self.change_timeout(self.device, math.floor(left_s - DEVICE_SLACK_S))
        if self.timeout_s <= self.time_left_s():
            self.device.feed()
            self.resets_at = time.monotonic() + self.timeout_s

    def is_reset_premature(self, left_s: float) -> bool:
        """Return whether the hardware watchdog needs a shorter timeout to avoid an early reset.

        `left_s` is the time until the guests must have stopped. The result is True if that time
        lies beyond the pending reset, but is too short to feed the device with its current timeout,
        and long enough for the initial timeout. This happens when peers give short or late
        promises.
        """
        has_moved = time.monotonic() + left_s > self.resets_at + EARLY_RESET_S_MAX
        return has_moved and self.first_timeout_s + DEVICE_SLACK_S <= left_s < self.timeout_s

    def change_timeout(self, device: Device, timeout_s: int) -> None:
        """Set the longest timeout that the device supports, up to `timeout_s`.

        Drivers reject timeouts above their limit, and may round others up, so this is a binary
        search.
        """

        def is_accepted(requested_s: int) -> bool:
            with contextlib.suppress(OSError):
                self.timeout_s = device.set_timeout(requested_s)
                return self.timeout_s <= timeout_s
            return False

        self.requested_timeout_s = timeout_s
        if is_accepted(timeout_s):
            return
        accepted_s, rejected_s = self.first_timeout_s, timeout_s
        while rejected_s - accepted_s > 1:
            middle_s = (accepted_s + rejected_s) // 2
            if is_accepted(middle_s):
                accepted_s = middle_s
            else:
                rejected_s = middle_s
        is_accepted(accepted_s)
        self.log_unsupported(timeout_s)

    def log_unsupported(self, timeout_s: int) -> None:
        """Log that the device uses another timeout than the requested one."""
        self.log(
            f"the device does not support a timeout of {timeout_s} s; using {self.timeout_s} s"
        )
