"""Reads a guest's RTC offset from its domain, and decides how its system clock is corrected."""

from enum import Enum, auto
from typing import Final

import defusedxml.ElementTree

from host_agent.core.domains.xml import read_metadata
from shared.hardware.rtc import (
    SYNC_TIME,
    TIME_OFFSET,
    ZONE_STEP_S,
    RtcOffsetSeen,
    is_same_offset,
    normalize_offset,
)

# A smaller error is left to the guest's NTP client, which corrects it without a step.
CLOCK_ERROR_S_MAX: Final = 2.0


def rtc_offset_s(xml: str, event_offset_s: int | None) -> int | None:
    """Return the RTC's offset from UTC, or None if the domain's clock is not based on UTC.

    `event_offset_s` is the offset in libvirt's last RTC event for the domain, if any. libvirt also
    records the offset in the XML of a "variable" clock, but only until the domain stops.
    """
    clock = defusedxml.ElementTree.fromstring(xml).find("clock")
    settings = {} if clock is None else clock.attrib
    if settings.get("offset") not in {"utc", "variable"} or settings.get("basis", "utc") != "utc":
        return None
    measured_s = int(settings.get("adjustment", 0)) if event_offset_s is None else event_offset_s
    return normalize_offset(measured_s)


def rtc_report(xml: str, event_offset_s: int | None) -> RtcOffsetSeen | None:
    """Return the report of a domain's RTC offset, or None if its guest has not set the RTC."""
    metadata, offset_s = read_metadata(xml), rtc_offset_s(xml, event_offset_s)
    if metadata is None or offset_s is None:
        return None
    if event_offset_s is None and defusedxml.ElementTree.fromstring(xml).get("id") is None:
        return None  # The definition of a stopped domain has the offset with which it arrived.
    at_boot = metadata.config.platform.get(TIME_OFFSET, "")
    at_boot_s = int(at_boot) if at_boot.removeprefix("-").isdecimal() else 0
    if event_offset_s is None and is_same_offset(offset_s, normalize_offset(at_boot_s)):
        return None
    return RtcOffsetSeen(
        vm_uuid=metadata.vm_uuid, incarnation=metadata.incarnation, offset_s=offset_s
    )


def allows_time_sync(xml: str) -> bool:
    """Return whether the domain is vmpool's, and its VM has not opted out with `sync-time`."""
    metadata = read_metadata(xml)
    if metadata is None:
        return False
    return metadata.config.platform.get(SYNC_TIME, "").lower() not in {"false", "0"}


class ClockState(Enum):
    """The result of comparing a guest's system clock. UNCERTAIN is due to a slow query."""

    CORRECT = auto()
    WRONG = auto()
    UNCERTAIN = auto()


def compare_clock(guest_s: float, host_s: tuple[float, float], *, offset_s: int) -> ClockState:
    """Return whether a guest's system clock agrees with the host's clock or with the guest's RTC.

    Args:
        guest_s: the guest's Unix time.
        host_s: the host's Unix time before and after the query of the guest. The guest may have
            read its clock at any time in between.
        offset_s: the offset of the guest's RTC.
    """
    before_s, after_s = host_s
    readings_s = (guest_s, guest_s - offset_s)
    if any(after_s - CLOCK_ERROR_S_MAX <= x <= before_s + CLOCK_ERROR_S_MAX for x in readings_s):
        return ClockState.CORRECT
    if any(before_s - CLOCK_ERROR_S_MAX <= x <= after_s + CLOCK_ERROR_S_MAX for x in readings_s):
        return ClockState.UNCERTAIN
    return ClockState.WRONG


def is_intentional_offset(offset_s: int) -> bool:
    """Return whether an RTC offset is too large to be drift: it is a time zone or another date."""
    return abs(offset_s) >= ZONE_STEP_S
