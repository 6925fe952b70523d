"""Decides which addresses of the pool's machines and servers belong to the network of a bridge.

An interface of any host is in the network if it is a bridge of the same name, has the same VLAN
tag, or shares an IP subnet with an interface that is. A server is in the network if its address is
in one of these subnets. A bridge without an uplink has only the addresses of its own host.
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_interface
from typing import Final

from host_agent.core.networks.links import Address, Link, Links
from shared.protocol.requests.frame_filter import Attachment

# Tag 0 only carries a priority, and VLAN 1 is the default untagged VLAN of switches.
PRIORITY_TAG, NATIVE_TAG = 0, 1
_TAGS: Final = range(1, 4095)
_MAC: Final = re.compile(r"[0-9a-f]{2}(:[0-9a-f]{2}){5}")

Ip = IPv4Address | IPv6Address


@dataclass(frozen=True, slots=True)
class Protected:
    """The IP addresses and MAC addresses that guests in one network must not claim."""

    ips: frozenset[Ip] = frozenset()
    macs: frozenset[str] = frozenset()

    def __bool__(self) -> bool:
        return bool(self.ips or self.macs)

    def without(self, other: Protected) -> Protected:
        """Return the addresses that are not in `other`."""
        return Protected(self.ips - other.ips, self.macs - other.macs)


@dataclass(frozen=True, slots=True)
class Segment:
    """The protected addresses that a bridge's frames reach: without a tag, and by VLAN tag.

    `is_isolated` means that the bridge has no uplink, so its frames reach no other host.
    """

    untagged: Protected
    tagged: Mapping[int, Protected]
    is_isolated: bool = False

    def without(self, other: Protected) -> Segment:
        """Return the segment for a guest that may claim the addresses in `other`."""
        tagged = {tag: each.without(other) for tag, each in self.tagged.items()}
        return Segment(self.untagged.without(other), tagged, self.is_isolated)


@dataclass(frozen=True, slots=True)
class _Member:
    """A validated attachment. Other hosts' reports are untrusted input."""

    bridge: str
    vlan: int
    addresses: tuple[Address, ...]
    macs: tuple[str, ...]


def union(parts: Iterable[Protected]) -> Protected:
    """Return all addresses of several networks."""
    listed = list(parts)
    return Protected(
        frozenset(ip for part in listed for ip in part.ips),
        frozenset(mac for part in listed for mac in part.macs),
    )


def merge_segments(segments: Sequence[Segment]) -> Segment:
    """Return the union of the segments, for a tap device whose bridge is not known yet."""
    tags = sorted({tag for segment in segments for tag in segment.tagged})
    return Segment(
        union(segment.untagged for segment in segments),
        {tag: union(each.tagged[tag] for each in segments if tag in each.tagged) for tag in tags},
    )


def find_allowance(
    allowed: Collection[Ip],
    *,
    own: Sequence[Attachment],
    hosts: Iterable[Sequence[Attachment]],
    servers: Mapping[Ip, Sequence[str]],
) -> Protected:
    """Return the protected IP and MAC addresses that one guest may use despite the frame filter.

    A guest can itself be a host or a server of the pool. It may use the `allowed` IP addresses, and
    the other addresses of the machines that have them. Additional addresses that this host or
    another machine also has are left out, because a guest can forge the MAC address of its replies.

    Args:
        allowed: The protected IP addresses that belong to the guest.
        own: The interfaces of this host.
        hosts: The interfaces of each other host.
        servers: The addresses of masters and storage servers, each with its known MAC addresses.
    """

    def addresses_of(attachments: Sequence[Attachment]) -> Protected:
        return _protect(list(map(_validate, attachments)), (), {})

    machines = [Protected(frozenset([ip]), frozenset(macs)) for ip, macs in servers.items()]
    remote = list(map(addresses_of, hosts))
    allowed_hosts = union(each for each in remote if not each.ips.isdisjoint(allowed))
    ips = allowed_hosts.ips | frozenset(allowed)
    granted = union(
        [allowed_hosts, Protected(ips), *(each for each in machines if each.ips <= ips)]
    )
    others = [each for each in machines if not each.ips <= ips]
    others += [each for each in remote if each.ips.isdisjoint(allowed)]
    reserved = union([addresses_of(own), *others]).without(Protected(frozenset(allowed)))
    return granted.without(reserved)


def find_segments(
    links: Links,
    *,
    own: Sequence[Link],
    remote: Iterable[Attachment],
    servers: Mapping[Ip, Sequence[str]],
    twins: Mapping[str, Sequence[str]],
) -> dict[str, Segment]:
    """Return the segment of each bridge, by name: the addresses that guests must not claim.

    Untagged frames reach the addresses of the bridge's own network, as the module's docstring
    defines it. If the uplink is not itself a VLAN, tagged frames reach the pool's interfaces in
    each VLAN. A bridge without an uplink has only this host's addresses on it, the servers in their
    subnets, and the VLANs that are stacked on it. Tag 0 counts as untagged.

    Args:
        links: The interfaces of this host.
        own: The interfaces on which this host communicates.
        remote: The attachments of the other hosts.
        servers: The addresses of masters and storage servers, each with its known MAC addresses.
        twins: For each bridge, the other interfaces of this host that are on the same LAN.
    """
    local = {link.name: _validate(links.attachment(link)) for link in own}
    shared = [local[link.name] for link in own if not links.is_isolated(link)]
    shared += map(_validate, remote)
    vlans = {
        tag: _protect([each for each in shared if each.vlan == tag], shared, servers)
        for tag in sorted({each.vlan for each in shared if each.vlan in _TAGS})
    }
    segments = {}
    for bridge in links.bridges:
        names = {bridge.name, *twins.get(bridge.name, ())}
        names |= {link.name for link in own if link.kind == "macvlan" and link.parent in names}
        seeds = [member for name, member in local.items() if name in names]
        if links.is_isolated(bridge):
            untagged = _protect(seeds, (), servers)
            stacked = {x.vlan: vlans.get(x.vlan) for x in own if x.parent == bridge.name}
            tagged = {tag: found for tag, found in stacked.items() if found}
        else:
            vlan = links.vlan_of(bridge)
            seeds += [x for x in shared if x.bridge == bridge.name or x.vlan == vlan >= 0]
            untagged = _protect(seeds, shared, servers)
            native = union((untagged, vlans.get(NATIVE_TAG, Protected())))
            tagged = {} if vlan >= 0 else vlans | {NATIVE_TAG: native}
        # Tag 0 is listed even for an empty network, because a second tag can follow it.
        segments[bridge.name] = Segment(
            untagged, tagged | {PRIORITY_TAG: untagged}, links.is_isolated(bridge)
        )
    return segments


def _protect(
    seeds: Sequence[_Member], others: Sequence[_Member], servers: Mapping[Ip, Sequence[str]]
) -> Protected:
    """Return the addresses of `seeds`, and of the `others` and `servers` that share their subnets.

    The subnets of the `others` that match also count when `servers` are selected.
    """
    known = _subnets(seeds)
    members = [
        *seeds,
        *(x for x in others if any(a.ip in net.network for a in x.addresses for net in known)),
    ]
    subnets = _subnets(members)
    on_link = [ip for ip in servers if any(ip in subnet.network for subnet in subnets)]
    macs = [mac for member in members for mac in member.macs]
    macs += [mac for ip in on_link for mac in servers[ip] if _MAC.fullmatch(mac)]
    ips = [address.ip for member in members for address in member.addresses]
    return Protected(frozenset((*ips, *on_link)), frozenset(macs))


def _subnets(members: Iterable[_Member]) -> list[Address]:
    """Return one of the members' addresses for each distinct subnet, except link-local subnets."""
    found = {a.network: a for x in members for a in x.addresses if not a.ip.is_link_local}
    return list(found.values())


def _validate(attachment: Attachment) -> _Member:
    addresses: list[Address] = []
    for text in attachment.addresses:
        with suppress(ValueError):
            address = ip_interface(text)
            # DHCP clients and duplicate address detection send from the unspecified address.
            addresses += [] if address.ip.is_unspecified else [address]
    macs = tuple(mac for mac in attachment.macs if _MAC.fullmatch(mac))
    return _Member(attachment.bridge, attachment.vlan, tuple(addresses), macs)
