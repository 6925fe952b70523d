"""Generates stable MAC addresses from a VM's `mac_seed` and a device number, as xapi does."""

import hashlib
import re
from typing import Final

_MAC: Final = re.compile(r"[0-9a-fA-F]{2}(:[0-9a-fA-F]{2}){5}")
_LOCAL: Final = 0x02
_MULTICAST: Final = 0x01
# libvirt reserves this first octet for the host's side of a guest's interface.
_RESERVED: Final = 0xFE
_REPLACEMENT: Final = 0xFA


def is_valid_mac(text: str) -> bool:
    """Return whether the text is a MAC address of six colon-separated octets, and not multicast."""
    return bool(_MAC.fullmatch(text)) and not int(text[:2], 16) & _MULTICAST


def generated_mac(seed: str, device: int) -> str:
    """Return the locally administered MAC address that xapi generates for this seed and device.

    Unlike in xapi, a first octet of 0xfe, which libvirt reserves, becomes 0xfa.
    """
    digest = seed.encode()
    for _ in range(2 * device + 1):
        digest = _md5(digest)
    second_digest = _md5(digest)
    first = (digest[0] | _LOCAL) & ~_MULTICAST
    if first == _RESERVED:
        # xapi would return 0xfd here, which is a multicast address, and which no hypervisor
        # accepts.
        first = _REPLACEMENT
    return ":".join(f"{octet:02x}" for octet in (first, *digest[1:4], *second_digest[1:3]))


def _md5(data: bytes) -> bytes:
    return hashlib.md5(data, usedforsecurity=False).digest()
