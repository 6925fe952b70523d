"""Parses the QEMU guest agent's responses, as libvirt returns them."""

import json
from collections.abc import Mapping
from ipaddress import ip_address
from typing import Final

import defusedxml.ElementTree

from shared.protocol.guest_limits import ADDRESSES_MAX, INTERFACES_MAX, TEXT_LENGTH_MAX
from shared.protocol.messages import GuestInfo

CHANNEL: Final = "org.qemu.guest_agent.0"
_SYSTEM: Final = ("id", "name", "pretty-name", "version", "version-id", "kernel-release", "machine")


def is_agent_connected(xml: str) -> bool:
    """Return whether the domain XML shows that the guest agent has opened its channel."""
    domain = defusedxml.ElementTree.fromstring(xml)
    target = domain.find(f"devices/channel/target[@name='{CHANNEL}']")
    return target is not None and target.get("state") == "connected"


def read_guest_info(info: Mapping[str, object], *, version: str = "") -> GuestInfo:
    """Return a guest's OS, host name and addresses from virDomainGetGuestInfo's parameters.

    `version` is the guest agent's version. Texts and lists are truncated to the protocol's limits.
    Addresses are grouped by MAC and sorted: IPv4, then IPv6, then link-local. Interfaces without a
    MAC or without an address are left out.
    """
    system = {key: _text(info[f"os.{key}"]) for key in _SYSTEM if info.get(f"os.{key}")}
    addresses: dict[str, list[str]] = {}
    for number in range(min(_count(info, "if.count"), INTERFACES_MAX)):
        prefix = f"if.{number}"
        mac = _text(info.get(f"{prefix}.hwaddr", "")).lower()
        count = min(_count(info, f"{prefix}.addr.count"), ADDRESSES_MAX)
        found = [_text(info.get(f"{prefix}.addr.{i}.addr", "")) for i in range(count)]
        if mac and any(found):
            # Interfaces inside the guest can share a MAC, for example a VLAN on the NIC or a bridge
            # over it.
            addresses.setdefault(mac, []).extend(filter(None, found))
    hostname = _text(info.get("hostname", ""))
    return GuestInfo(
        agent_version=_text(version),
        system=system,
        hostname=hostname,
        addresses={
            mac: tuple(sorted(dict.fromkeys(found), key=_address_rank)[:ADDRESSES_MAX])
            for mac, found in addresses.items()
        },
    )


def _address_rank(address: str) -> tuple[bool, bool]:
    """Return the sort key of an address: IPv4, then IPv6, then link-local and invalid addresses."""
    try:
        parsed = ip_address(address)
    except ValueError:
        return True, True
    return parsed.is_link_local, parsed.version > 4


def parse_agent_version(answer: str) -> str:
    """Return the guest agent's version from its JSON response to `guest-info`, or ""."""
    try:
        parsed = json.loads(answer)
    except ValueError, RecursionError:
        return ""
    info = parsed.get("return") if isinstance(parsed, dict) else None
    version = info.get("version") if isinstance(info, dict) else None
    return version if isinstance(version, str) else ""


def _text(value: object) -> str:
    return str(value)[:TEXT_LENGTH_MAX]


def _count(info: Mapping[str, object], key: str) -> int:
    value = info.get(key, 0)
    return value if isinstance(value, int) else 0
