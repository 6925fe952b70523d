"""Limits on what one guest can make the pool record.

A guest controls its agent's responses, its CPU load, its UEFI variables, its RTC, and when it resets
or crashes. Each of these causes events, and the log keeps events permanently. Every cause therefore
has a rate limit per VM. A limit only postpones: the latest value is reported when the limit permits
it. Changes of the power state are never limited.
"""

import re
from dataclasses import dataclass
from ipaddress import ip_address
from itertools import islice
from typing import Final

from shared.process.control_characters import REPLACEMENT, sanitize_line
from shared.protocol.guest import GuestInfo

TEXT_LENGTH_MAX: Final = 256
ADDRESSES_MAX: Final = 16
INTERFACES_MAX: Final = 32
_SYSTEM_KEYS_MAX: Final = 16
# UTF-8 cannot encode surrogates, and XML forbids the other two.
_UNENCODABLE: Final = re.compile("[\ud800-\udfff\ufffe\uffff]")
# UEFI variables can have 350 KB. Each multiple of this size counts as one action.
_BYTES_PER_ACTION: Final = 32 * 1024
# A VM is not responding once a request has waited this long for its QEMU.
MONITOR_WAIT_S_MAX: Final = 30


@dataclass(frozen=True, slots=True, kw_only=True)
class RateLimit:
    """A token bucket that permits `burst` actions, and after these one per `interval_s`.

    Its state is one number, `full_at`: the time in seconds at which the bucket is full again.
    """

    burst: int
    interval_s: float

    def permitted_at(self, full_at: float) -> float:
        """Return the earliest time for the next action, if the bucket is full again at `full_at`."""
        return full_at - (self.burst - 1) * self.interval_s

    def charge(self, full_at: float, now: float, *, byte_count: int = 0) -> float:
        """Charge one action to the token bucket, and return the time at which it is full again.

        `full_at` is that time before the action. An action that writes more than 32 KiB
        (`byte_count`) to the event log costs proportionally more than one token.

        The action is charged even if the bucket is empty; `permitted_at` is the check. Earlier debt
        is capped at one full bucket.
        """
        start = min(max(full_at, now), now + self.burst * self.interval_s)
        return start + self.interval_s * max(1.0, byte_count / _BYTES_PER_ACTION)


AGENT_REPORTS: Final = RateLimit(burst=10, interval_s=600.0)
# Fewer than 100 a day. Each is an average over at least LOAD_WINDOW_S, except for the first.
LOAD_REPORTS: Final = RateLimit(burst=10, interval_s=1_000.0)
LOAD_WINDOW_S: Final = 180.0
VARIABLE_REPORTS: Final = RateLimit(burst=16, interval_s=3_600.0)
RTC_REPORTS: Final = RateLimit(burst=10, interval_s=3_600.0)
# Lists of file systems with a new mount point. Each mount point is a time series in Prometheus.
NEW_MOUNT_POINTS: Final = RateLimit(burst=10, interval_s=600.0)
# Alerts about full file systems, and separately those about duplicate addresses.
GUEST_ALERTS: Final = RateLimit(burst=10, interval_s=4 * 3_600.0)
# Resets within the domain, which leave the VM running.
REBOOT_REPORTS: Final = RateLimit(burst=10, interval_s=600.0)
# Automatic restarts after the guest has crashed or has ended its domain.
RESTARTS: Final = RateLimit(burst=10, interval_s=600.0)


def sanitize(info: GuestInfo) -> GuestInfo:
    """Return a guest agent's report with short, printable strings and valid IP addresses only.

    System keys, interfaces and addresses beyond their limits are dropped, as are duplicate
    addresses and IPv6 zones.
    """
    system = islice(info.system.items(), _SYSTEM_KEYS_MAX)
    interfaces = islice(info.addresses.items(), INTERFACES_MAX)
    return GuestInfo(
        is_live=info.is_live,
        agent_version=printable(info.agent_version),
        system={printable(key): printable(value) for key, value in system},
        hostname=printable(info.hostname),
        addresses={printable(mac): _valid_addresses(found) for mac, found in interfaces},
    )


def printable(text: str) -> str:
    """Return a guest's text, truncated and without control or unencodable characters."""
    return _UNENCODABLE.sub(REPLACEMENT, sanitize_line(text[:TEXT_LENGTH_MAX]))


def _valid_addresses(texts: tuple[str, ...]) -> tuple[str, ...]:
    # An IPv6 zone is arbitrary text, and has no meaning outside of the guest.
    addresses = (text.partition("%")[0] for text in texts[:ADDRESSES_MAX])
    return tuple(dict.fromkeys(filter(_is_address, addresses)))


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return True
