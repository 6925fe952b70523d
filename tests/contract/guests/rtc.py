"""Sets the real-time clock of a running guest through QEMU's monitor."""

from datetime import UTC, datetime, timedelta
from typing import Any

import libvirt_qemu

HUMAN_MONITOR = libvirt_qemu.VIR_DOMAIN_QEMU_MONITOR_COMMAND_HMP


def set_rtc(domain: Any, offset_s: int) -> None:
    """Write UTC plus the offset to the CMOS registers, as the guest's driver would."""
    now = datetime.now(UTC) + timedelta(seconds=offset_s)
    fields = {0: "%S", 2: "%M", 4: "%H", 7: "%d", 8: "%m", 9: "%y"}
    values = [(register, f"0x{now:{code}}") for register, code in fields.items()]
    # Register B holds the clock while its highest bit is set.
    for register, value in [(11, "0x82"), *values, (11, "0x02")]:
        libvirt_qemu.qemuMonitorCommand(domain, f"o /b 0x70 {register}", HUMAN_MONITOR)
        libvirt_qemu.qemuMonitorCommand(domain, f"o /b 0x71 {value}", HUMAN_MONITOR)
