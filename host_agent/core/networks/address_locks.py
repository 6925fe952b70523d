"""The nftables rules that complete a VIF lock: the addresses that a guest claims inside a packet.

Problem: libvirt's ebtables rules see only the source addresses of a packet. In IPv6 neighbor
discovery, a guest could still name another machine's IP or MAC address. It also needs a link-local
address, which may be random, and is then not among the VIF's addresses.

Mechanism: a chain before libvirt's rules checks these claims. A link-local address belongs to the
MAC address from which it is derived, or else to the one that has used it first (as in RFC 6620). The
kernel learns the users of each bridge in sets, which outlast a reload of the rules.
The chain also checks the source addresses, because libvirt has no rules while it changes a lock.

Safety: libvirt locks a tap device before its first frame, but these rules follow later, and another
program can delete them. libvirt's rules therefore drop all neighbor discovery that lacks the ICMPv6
code CHECKED_CODE. The first chain sets that code and a mark, and a chain after libvirt's rules
resets both. A guest can send the code itself, but not the mark. Its packet then keeps the code, and
receivers discard it (RFC 4861). A missing table thus stops a locked guest's IPv6.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv6Address, ip_address
from typing import Final

import defusedxml.ElementTree

from host_agent.core.domains.nic_locks import CHECKED_CODE, NO_IPV4, OWN_ADDRESSES, WITH_IPV6
from host_agent.core.networks.frame_rules import (
    EXTENSION_CHAIN,
    LOCK_TABLE,
    TO_EXTENSION_CHAIN,
    render_chains,
    render_set,
)
from host_agent.core.networks.links import Link, Links
from host_agent.core.networks.segments import Ip

# A link-local address is free again after this time without a frame from its user.
OWNER_TIMEOUT_S: Final = 1_200
# The longest interval between two router advertisements (RFC 4861).
ROUTER_TIMEOUT_S: Final = 1_800
# Longer than duplicate address detection takes.
PROBE_TIMEOUT_S: Final = 3
# A guest gets this many new link-local addresses, and then one a minute. It cannot fill the sets.
NEW_ADDRESSES_MAX: Final = 32

_CHECKED_MARK: Final = 0x766D706C
# Fields of Ethernet, and of IPv6 without extension headers.
_MAC, _ICMP, _TYPE, _CODE = "ether saddr", "@nh,48,8 58", "@nh,320,8", "icmpv6 code"
_SOURCE_BIT, _TARGET_BIT = 64, 384
_SOURCE, _TARGET = f"@nh,{_SOURCE_BIT},128", f"@nh,{_TARGET_BIT},128"
_LINK_LOCAL: Final = "0xfe80000000000000"
# By ICMPv6 type: the offsets of the two options that a packet may have, and its longest payload.
_OPTIONS: Final = {"133": ((384, 448), 24), "135-136": ((512, 576), 40)}
_DECLARATION: Final = re.compile(r"^\s*(chain|set) (\w+) \{$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class AddressLock:
    """A locked VIF: the name of its domain, its MAC address as a number, and its IP addresses."""

    domain: str
    mac: int
    addresses: tuple[Ip, ...]

    @property
    def has_ipv6(self) -> bool:
        """Whether libvirt's rules pass IPv6 at all."""
        return any(ip.version == 6 for ip in self.addresses)

    @property
    def derived_address(self) -> IPv6Address:
        """The link-local address that is derived from the MAC address (modified EUI-64)."""
        vendor, serial = divmod(self.mac ^ 1 << 41, 1 << 24)
        return IPv6Address(0xFE80 << 112 | vendor << 40 | 0xFFFE << 24 | serial)


def parse_binding(xml: str) -> AddressLock | None:
    """Return the lock in the XML of a filter binding; None for another filter.

    Raises:
        ValueError, ParseError: The XML is damaged.
    """
    status = defusedxml.ElementTree.fromstring(xml)
    rules, mac = status.find(".//filterref"), status.find(".//mac")
    if rules is None or mac is None or rules.get("filter") not in {OWN_ADDRESSES, WITH_IPV6}:
        return None
    values = (x.get("value", "") for x in rules if x.get("name") in {"IP", "IPV6"})
    addresses = sorted(map(ip_address, values), key=str)
    domain, number = status.findtext(".//owner/name", ""), mac.get("address", "").replace(":", "")
    # Without addresses, libvirt learns them. Only a foreign domain has such a filter.
    return AddressLock(domain, int(number, 16), tuple(addresses)) if addresses else None


def render_locks(links: Links, locks: Mapping[str, AddressLock]) -> str:
    """Return a script for `nft -f` that replaces the rules of LOCK_TABLE, and keeps its sets.

    `locks` is keyed by the name of the tap device. A device that is in no bridge gets no rules.
    """
    sets = {"newcomers": f"typeof iif; flags dynamic,timeout; timeout {OWNER_TIMEOUT_S}s;"}
    chains = {"extensions": EXTENSION_CHAIN, "discovery": _discovery_chain()}
    to_lock, to_learn = list[str](), list[str]()
    for bridge in links.bridges:
        ports = [*links.taps(bridge), *links.uplinks(bridge)]
        locked = {port.index: locks[port.name] for port in ports if port.name in locks}
        sets |= _bridge_sets(bridge)
        chains[f"learn_{bridge.index}"] = _learning_chain(bridge)
        if locked:
            chains |= _claim_chains(bridge, list(locked.values()))
        chains |= {f"lock_{index}": _lock_chain(x, bridge) for index, x in locked.items()}
        to_lock += (f"{index} : goto lock_{index}" for index in locked)
        to_learn += (f"{port.index} : goto learn_{bridge.index}" for port in ports)
    # libvirt's rules have the priority -300.
    chains["before_libvirt"] = [
        "type filter hook prerouting priority -310; policy accept;",
        *([f"iif vmap {render_set(to_lock)}"] if to_lock else []),
    ]
    chains["after_libvirt"] = [
        "type filter hook prerouting priority -290; policy accept;",
        f"meta mark {_CHECKED_MARK} {_CODE} set 0 meta mark set 0",
        *([f"@ll,96,16 0x86dd iif vmap {render_set(to_learn)}"] if to_learn else []),
    ]
    lines = [f"add table {LOCK_TABLE}", f"flush table {LOCK_TABLE}", f"table {LOCK_TABLE} {{"]
    for name, declaration in sets.items():
        lines += [f"  set {name} {{", f"    {declaration}", "  }"]
    return "\n".join([*lines, *render_chains(chains), "}", ""])


def render_cleanup(listing: str, script: str) -> str:
    """Return the commands that delete the chains and sets in `listing` that `script` lacks."""
    obsolete = {*_DECLARATION.findall(listing)} - {*_DECLARATION.findall(script)}
    return "".join(f"delete {kind} {LOCK_TABLE} {name}\n" for kind, name in sorted(obsolete))


def _lock_chain(lock: AddressLock, bridge: Link) -> Sequence[str]:
    """Return the rules for one guest's frames."""
    mac, mac_text = hex(lock.mac), lock.mac.to_bytes(6).hex(":")
    protocols = "0x0800, 0x0806, 0x8035" + ", 0x86dd" * lock.has_ipv6
    ipv4 = render_set([NO_IPV4, *(str(ip) for ip in lock.addresses if ip.version == 4)])
    rules = [
        f"{_MAC} != {mac_text} counter drop",
        f"@ll,96,16 != {{ {protocols} }} counter drop",
        f"ip saddr != {ipv4} counter drop",
        f"arp saddr ip != {ipv4} counter drop",
        f"meta protocol {{ 0x0806, 0x8035 }} @nh,64,48 != {mac} counter drop",
        # QEMU announces a migrated guest with RARP, but without an IP address.
        "meta protocol 0x8035 @nh,112,32 != 0 counter drop",
        # An ARP probe, which makes a starting machine give up its address.
        f"arp saddr ip {NO_IPV4} arp daddr ip != {ipv4} counter drop",
        # A DHCP request for another Ethernet address, which could release that machine's lease.
        f"meta protocol ip udp dport 67 @th,64,24 0x010106 @th,288,48 != {mac} counter drop",
    ]
    if not lock.has_ipv6:
        return rules
    ipv6 = [ip for ip in lock.addresses if ip.version == 6]
    own = render_set(hex(int(ip)) for ip in (*ipv6, lock.derived_address))
    return [
        *rules,
        "meta protocol != 0x86dd accept",
        f"{_SOURCE} != 0 {_SOURCE} != {own} jump source_{bridge.index}",
        TO_EXTENSION_CHAIN,
        "@nh,48,8 != 58 accept",
        f"{_TYPE} {{ 134, 137 }} counter drop",
        f"{_TYPE} != {{ 133, 135, 136 }} accept",
        f"{_TYPE} 136 {_TARGET} != {own} jump target_{bridge.index}",
        f"{_TYPE} 135 {_SOURCE} 0 {_TARGET} != {own} jump probe_{bridge.index}",
        *(
            f"{_TYPE} {kind} @nh,{at},8 1-2 @nh,{at + 16},48 != {mac} counter drop"
            for kind, (offsets, _) in _OPTIONS.items()
            for at in offsets
        ),
        "goto discovery",
    ]


def _discovery_chain() -> Sequence[str]:
    """Return the rules that mark a packet as checked, unless it could hide another option."""
    rules = [f"{_CODE} != 0 counter drop"]
    for kind, (offsets, length) in _OPTIONS.items():
        rules.append(f"{_TYPE} {kind} @nh,32,16 > {length} counter drop")
        rules += (f"{_TYPE} {kind} @nh,{at + 8},8 != 1 counter drop" for at in offsets)
    return [*rules, f"{_CODE} set {CHECKED_CODE} meta mark set {_CHECKED_MARK}"]


def _bridge_sets(bridge: Link) -> dict[str, str]:
    """Return the declarations of the sets in which the kernel learns link-local addresses."""
    return {
        f"{name}_{bridge.index}": f"typeof {key}; flags dynamic,timeout; timeout {timeout_s}s;"
        for name, key, timeout_s in (
            ("used", _SOURCE, OWNER_TIMEOUT_S),
            ("owners", f"{_SOURCE} . {_MAC}", OWNER_TIMEOUT_S),
            ("routers", _SOURCE, ROUTER_TIMEOUT_S),
            ("probed", _SOURCE, PROBE_TIMEOUT_S),
        )
    }


def _learning_chain(bridge: Link) -> Sequence[str]:
    """Return the rules that record the link-local addresses in the frames that a bridge passes."""
    n = bridge.index
    source, target = (f"@nh,{at},64 {_LINK_LOCAL}" for at in (_SOURCE_BIT, _TARGET_BIT))
    probe = f"{_ICMP} {_TYPE} 135 {_SOURCE} 0 {target}"
    return [
        f"{source} {_record_owner(_SOURCE, bridge)}",
        f"{source} {_ICMP} {_TYPE} 134 update @routers_{n} {{ {_SOURCE} }}",
        f"{_ICMP} {_TYPE} 136 {target} {_record_owner(_TARGET, bridge)}",
        f"{probe} {_TARGET} != @used_{n} {_record_owner(_TARGET, bridge)}",
        f"{probe} update @probed_{n} {{ {_TARGET} }}",
    ]


def _record_owner(field: str, bridge: Link) -> str:
    n = bridge.index
    return f"update @owners_{n} {{ {field} . {_MAC} }} update @used_{n} {{ {field} }}"


def _claim_chains(bridge: Link, locks: Sequence[AddressLock]) -> dict[str, Sequence[str]]:
    """Return the chains that decide on an address that is not among those of the guest's VIF."""
    n = bridge.index
    assigned = render_set(
        hex(int(ip)) for x in locks for ip in x.addresses if ip.version == 6 and ip.is_link_local
    )
    limit = f"limit rate over 1/minute burst {NEW_ADDRESSES_MAX} packets"

    def rules(at: int, taken: str) -> list[str]:
        field = f"@nh,{at},128"
        return [
            f"@nh,{at},64 != {_LINK_LOCAL} counter drop",
            # The address is derived from another MAC address.
            f"@nh,{at + 88},16 0xfffe counter drop",
            *([f"{field} {assigned} counter drop"] if assigned else []),
            # A guest may have guessed a router's address before the first advertisement.
            f"{field} @routers_{n} counter drop",
            f"{field} @{taken}_{n} {field} . {_MAC} != @owners_{n} counter drop",
            f"{field} != @used_{n} update @newcomers {{ iif {limit} }} counter drop",
            f"{field} != @used_{n} {_record_owner(field, bridge)}",
        ]

    return {
        f"source_{n}": rules(_SOURCE_BIT, "used"),
        f"target_{n}": rules(_TARGET_BIT, "used"),
        # The owner must see the probe of a clone, so that the clone chooses another address. A probe
        # harms only an owner that is probing itself.
        f"probe_{n}": rules(_TARGET_BIT, "probed"),
    }
