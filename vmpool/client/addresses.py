"""The IP addresses of a VM, from its guest agent or from its creation."""

from collections.abc import Mapping
from ipaddress import ip_address
from typing import Any, Final

from shared.xenapi.vm_keys import STATIC_ADDRESS_KEY, parse_address_entries

_LINK_LOCAL_PREFIXES: Final = ("169.254.", "fe80:")


def known_addresses(vm: Mapping[str, Any], networks: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the addresses that the guest agent reports, or else the first NIC's static ones."""
    static = vm.get("other_config", {}).get(STATIC_ADDRESS_KEY, "")
    first = (address for address, position in parse_address_entries(static) if not position)
    try:
        return guest_addresses(networks) or tuple(str(ip_address(x)) for x in first)
    except ValueError:
        return ()


def guest_addresses(networks: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the addresses in `VM_guest_metrics.networks`, IPv4 first, without link-local ones."""
    found = dict.fromkeys(networks[key] for key in sorted(networks))
    usable = (x for x in found if not x.startswith(_LINK_LOCAL_PREFIXES))
    return tuple(sorted(usable, key=lambda address: ":" in address))


def routable_addresses(vm: Mapping[str, Any], networks: Mapping[str, Any]) -> list[str]:
    """Return the addresses at which automation tools may contact a VM; none unless it is active.

    A guest cannot name the tool's own machine with a loopback address, or add text as an IPv6 zone.
    """
    from shared.limits.names import is_guest_address

    if vm["power_state"] not in {"Running", "Paused"}:
        return []
    valid = {key: address for key, address in networks.items() if is_guest_address(address)}
    return [address for address in known_addresses(vm, valid) if is_guest_address(address)]
