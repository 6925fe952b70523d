"""A snapshot of a host's network interfaces, and which of its bridges exist only for guests."""

import zlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from typing import Any, Final

from shared.protocol.requests.frame_filter import Attachment

# libvirt names the tap device of each guest interface vnet0, vnet1 and so on.
TAP_PREFIX: Final = "vnet"
# A bridge, VLAN device or NIC with such a name belongs to the host.
_TAP_KINDS: Final = frozenset({"tun", "veth"})
# The interface group of the bridges of internal networks.
INTERNAL_GROUP: Final = 7463
_GROUP_BASE: Final = 1 << 30
_NO_MAC: Final = "00:00:00:00:00:00"

Address = IPv4Interface | IPv6Interface


@dataclass(frozen=True, slots=True, kw_only=True)
class Link:
    """A network interface.

    `configured` are the addresses that an administrator or a DHCP server has assigned. `automatic`
    are the link-local addresses and those from router advertisements. `master` is the bridge or
    bond of a port, and `parent` is the interface below a VLAN or macvlan device.
    """

    name: str
    index: int
    mac: str = ""
    kind: str = ""
    master: str = ""
    parent: str = ""
    vlan: int = -1
    group: int = 0
    is_tap: bool = False
    configured: tuple[Address, ...] = ()
    automatic: tuple[Address, ...] = ()


class Links:
    """All interfaces of a host at one moment."""

    def __init__(self, links: Iterable[Link]) -> None:
        self.by_name: Final = {link.name: link for link in links}
        self.bridges: Final = [link for link in self.by_name.values() if link.kind == "bridge"]
        self._ports: dict[str, list[Link]] = {bridge.name: [] for bridge in self.bridges}
        for link in self.by_name.values():
            if link.master in self._ports:
                self._ports[link.master].append(link)

    def taps(self, bridge: Link) -> list[Link]:
        """Return the ports of a bridge that lead to guests."""
        return [port for port in self._ports[bridge.name] if port.is_tap]

    def uplinks(self, link: Link) -> list[Link]:
        """Return a bridge's ports that are not tap devices. Empty for any other interface."""
        return [port for port in self._ports.get(link.name, ()) if not port.is_tap]

    def is_isolated(self, link: Link) -> bool:
        """Return whether the interface is a bridge that does not lead out of the host."""
        return link.kind == "bridge" and not self.uplinks(link)

    def vlan_of(self, link: Link) -> int:
        """Return the tag that the interface's frames have on the wire, or -1.

        A bridge has the tag of its uplink, or the highest tag if it has several uplinks.
        """
        return max(each.vlan for each in (link, *self.uplinks(link)))

    def attachment(self, link: Link) -> Attachment:
        """Return an interface's IP addresses, MACs (with its uplinks'), bridge and VLAN tag.

        The bridge is the interface's own name if it is a bridge, and "" otherwise. The tag is -1
        without a VLAN.
        """
        macs = {each.mac for each in (link, *self.uplinks(link))} - {"", _NO_MAC}
        return Attachment(
            addresses=tuple(sorted(map(str, (*link.configured, *link.automatic)))),
            macs=tuple(sorted(macs)),
            bridge=link.name if link.kind == "bridge" else "",
            vlan=self.vlan_of(link),
        )


def parse_links(printed: Iterable[Mapping[str, Any]], taps: Collection[str] = ()) -> Links:
    """Parse the output of `ip -json -details address show`.

    `taps` are the names of guests' interfaces that do not start with `TAP_PREFIX`. Loopback
    addresses are left out.
    """
    return Links(_parse_link(link, taps) for link in printed if "ifname" in link)


def _parse_link(link: Mapping[str, Any], taps: Collection[str]) -> Link:
    name, details = link["ifname"], link.get("linkinfo", {})
    kind, group = details.get("info_kind", ""), str(link.get("group", ""))
    number = int(group) if group.isdecimal() else 0
    configured: list[Address] = []
    automatic: list[Address] = []
    for each in link.get("addr_info", ()):
        if each.get("family") not in {"inet", "inet6"}:
            continue
        address = ip_interface(f"{each['local']}/{each['prefixlen']}")
        # DHCPv6 assigns single addresses. In an internal network, only a guest can be the server.
        is_slaac = address.version == 6 and address.network.num_addresses > 1
        is_learned = each.get("dynamic") and (is_slaac or number == INTERNAL_GROUP)
        if not address.ip.is_loopback:
            (automatic if is_learned or address.ip.is_link_local else configured).append(address)
    return Link(
        name=name,
        index=link["ifindex"],
        mac=link.get("address", "") if len(link.get("address", "")) == len(_NO_MAC) else "",
        kind=kind,
        master=link.get("master", ""),
        parent=link.get("link") or "",
        vlan=details.get("info_data", {}).get("id", -1) if kind == "vlan" else -1,
        group=number,
        is_tap=(name.startswith(TAP_PREFIX) and kind in _TAP_KINDS) or name in taps,
        configured=tuple(configured),
        automatic=tuple(automatic),
    )


def guest_only_bridges(
    links: Links, *, created: Collection[str], in_use: Collection[str]
) -> list[Link]:
    """Return the bridges on which the host itself does not communicate.

    Such a bridge has no configured address, and is not `in_use`, which names the bridges through
    which the host has a route or reaches a server. Link-local addresses do not count.

    An address from a router advertisement does not count on a bridge that the pool has `created`,
    or where only a guest can have sent the advertisement. On other bridges it may be intended.
    """

    def is_guest_only(bridge: Link) -> bool:
        if bridge.configured or bridge.name in in_use:
            return False
        has_slaac = any(not address.ip.is_link_local for address in bridge.automatic)
        return not has_slaac or bridge.name in created or links.is_isolated(bridge)

    return [bridge for bridge in links.bridges if is_guest_only(bridge)]


def tap_group(bridge: str) -> int:
    """Return the interface group that a tap device gets before it is moved to this bridge.

    The number is derived from a hash of the bridge's name. The filter selects a tap's rules by its
    index and its group. A new group therefore invalidates the rules of the old bridge before the
    first frame can reach the new one.
    """
    return _GROUP_BASE + zlib.crc32(bridge.encode()) % _GROUP_BASE
