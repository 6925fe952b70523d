"""The nftables rules that enforce security groups.

Problem: one `ct` rule makes the kernel track all bridged traffic in one table, which any guest can
then fill. An entry also says nothing about who has made it, so a forged packet could open a port.

Mechanism: only unicast frames from and to filtered NICs are tracked, in one zone for each bridge.
Every packet is compared with the current rules, a reply with its addresses and ports swapped. The
entry's mark has the numbers of the NIC that has opened the connection and of the NIC that has
accepted it, and only these get its replies. A NIC's number also counts its connections.

Safety: a tap device whose owner is not known yet passes only what every NIC may pass. So does a NIC
whose groups are missing. The rules contain only numbers and digests.

Other frames are marked `notrack`, unless another firewall already tracks them. The host's own
packets stay in the default zone, where its firewall and NAT expect them. Exempting them would cut
the host off as soon as its administrator loads a stateful firewall. A frame between two filtered
guests has only one entry, so each NIC cannot have its own zone. A removed rule needs no cleanup,
because replies are compared with the rules too.

See docs/design/access-control.md#security-groups.
"""

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import ip_network
from typing import Final, NamedTuple

from host_agent.core.networks.frame_rules import render_chains, render_set
from host_agent.core.networks.links import TAP_PREFIX, Link, Links
from shared.network.security_rules import (
    GROUPS_MAX,
    ICMP,
    ICMPV6,
    Prefix,
    Span,
    merge_spans,
    parse_rule,
)

GROUP_TABLE: Final = "bridge vmpool_groups"
# Other programs, such as wg-quick and kube-proxy, use none of these in a connection's mark.
NIC_NUMBERS: Final = range(0x9001, 0xC000)
# The halves of a mark: the NIC that has opened the connection, and the one that has accepted it.
OPENER, ACCEPTOR = 0x0000_FFFF, 0xFFFF_0000
_ZONES: Final = range(0x8000, 0x10000)
_EVERYWHERE: Final = (ip_network("0.0.0.0/0"), ip_network("::/0"))
_IS_NOT_IP: Final = "@ll,96,16 != { 0x0800, 0x86dd }"
_TAP: Final = f'"{TAP_PREFIX}*"'
# nft 1.0.6 lists a plain number as the key of a dynamic set in a form that it cannot load.
_CONSTANT: Final = "numgen inc mod 1"
_OBJECT: Final = re.compile(r"^\s*(chain|set|counter) (\w+) \{", re.MULTILINE)


@dataclass(frozen=True, slots=True, kw_only=True)
class FilteredTap:
    """A tap device with the number and the MAC address of its NIC, and the rules of each group."""

    link: Link
    number: int
    mac: int
    groups: Sequence[tuple[str, ...]]


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupRuleset:
    """The input of the rules.

    Attributes:
        open_taps: The interfaces with the name of a tap device that are known to be unfiltered.
        numbers: Those of all NICs that have counters, also if they have no tap device now.
        tracks_all: Another firewall already tracks bridged traffic, and needs its entries.
    """

    links: Links
    filtered: Sequence[FilteredTap]
    open_taps: Sequence[Link]
    numbers: Sequence[int]
    connections_max: int
    tracks_all: bool = False


class _RuleSet(NamedTuple):
    """A set of the kernel with the addresses, protocols and perhaps ports that rules allow."""

    name: str
    is_incoming: bool
    family: str
    has_ports: bool
    declaration: str

    def match(self, *, is_to_guest: bool) -> str:
        """Return the match for a connection's first packet, or for its replies."""
        port = f" . th {'dport' if is_to_guest == self.is_incoming else 'sport'}" * self.has_ports
        address = "saddr" if is_to_guest else "daddr"
        return f"{self.family} {address} . meta l4proto{port} @{self.name}"


def zone_of(bridge: Link) -> int:
    """Return the conntrack zone of a bridge."""
    return _ZONES[bridge.index % len(_ZONES)]


def mark_of(number: int, half: int) -> int:
    """Return a NIC's number in one half of a mark."""
    return number * 0x1_0001 & half


def render_groups(ruleset: GroupRuleset, listing: str = "") -> str:
    """Return a script for `nft -f` that replaces the rules, and keeps counters and connections.

    `listing` is the table as the kernel has it. Its sets are not loaded again, and its objects that
    are no longer needed are deleted.
    """
    chains, connections = _shared_chains(ruleset), f"connections_{ruleset.connections_max}"
    objects = {("set", connections): f"typeof {_CONSTANT}; flags dynamic; size 65535;"}
    for number in ruleset.numbers:
        objects |= {("counter", f"{x}_{number}"): "" for x in ("dropped", "limited")}
    for tap in ruleset.filtered:
        sets = [each for rules in tap.groups for each in _sets_of(rules)]
        objects |= {("set", each.name): each.declaration for each in sets}
        limit = _limit(tap.number, ruleset.connections_max)
        for is_to_guest in (False, True):
            chains |= _nic_chains(tap.number, sets, limit, is_to_guest=is_to_guest)
    present = set(_OBJECT.findall(listing))
    obsolete = present - {*objects} - {("chain", name) for name in chains}
    return "\n".join(
        [
            *(f"add table {GROUP_TABLE}", f"flush table {GROUP_TABLE}", f"table {GROUP_TABLE} {{"),
            *(
                f"  {k} {n} {{ {body} }}"
                for (k, n), body in objects.items()
                if (k, n) not in present
            ),
            *render_chains(chains),
            "}",
            *(f"delete {kind} {GROUP_TABLE} {name}" for kind, name in sorted(obsolete)),
            "",
        ]
    )


def _limit(number: int, most: int) -> str:
    """Return a match that counts a connection under a number, and holds if it is one too many.

    An element keeps its limit, so each limit has its own set.
    """
    return f"add @connections_{most} {{ {_CONSTANT} offset {number} ct count over {most} }}"


def _shared_chains(ruleset: GroupRuleset) -> dict[str, Sequence[str]]:
    """Return the base chains, and the chains that all NICs use."""
    chains = _tracking_chains(ruleset)
    open_taps = render_set(str(link.index) for link in ruleset.open_taps)
    # The kernel tracks connections at priority -200, and br_netfilter runs at 0.
    for side, hook, port in (
        ("from", "prerouting priority -150", "iif"),
        ("to", "postrouting priority 0", "oif"),
    ):
        by_tap = render_set(f"{x.link.index} : goto {side}_{x.number}" for x in ruleset.filtered)
        chains[f"{side}_guests"] = [
            f"type filter hook {hook}; policy accept;",
            *([f"{port} vmap {by_tap}"] if by_tap else []),
            *([f"{port} {open_taps} accept"] if open_taps else []),
            f"{port}name {_TAP} jump always_{side}",
            f"{port}name {_TAP} counter drop",
        ]
        chains[f"always_{side}"] = _always_chain(is_to_guest=side == "to")
    chains["own_connection"] = [
        f"ct state related meta l4proto {{ {ICMP}, {ICMPV6} }} accept",
        # The host's own packets arrive here in fragments, of which only the first has ports.
        "ip frag-off & 0x1fff != 0 accept",
        "frag frag-off != 0 accept",
    ]
    # A frame for a filtered NIC can leave through another port, or pass without a rule.
    chains["unclaimed"] = [
        "type filter hook postrouting priority 10; policy accept;",
        f"ct mark 0 ct zone >= {_ZONES.start} ct status & confirmed == 0"
        f" {_limit(0, ruleset.connections_max)} counter drop",
    ]
    return chains


def _tracking_chains(ruleset: GroupRuleset) -> dict[str, Sequence[str]]:
    """Return the chains that decide whether, and in which zone, the kernel tracks a frame.

    The host's own packets stay in the default zone, where its firewall and its NAT expect them.
    """
    links, by_port = ruleset.links, list[str]()
    chains: dict[str, Sequence[str]] = {
        "untracked": [] if ruleset.tracks_all else ["meta pkttype != host notrack"]
    }
    for bridge in filter(links.taps, links.bridges):
        own = {x.link.index: x.mac for x in ruleset.filtered if x.link.master == bridge.name}
        others = f"others_{bridge.index}" if own else "untracked"
        for port in (*links.taps(bridge), *links.uplinks(bridge)):
            by_port.append(
                f"{port.index} : goto {f'zone_{bridge.index}' if port.index in own else others}"
            )
        if own:
            macs = render_set(mac.to_bytes(6).hex(":") for mac in own.values())
            chains[others] = [f"ether daddr {macs} goto zone_{bridge.index}", "goto untracked"]
            chains[f"zone_{bridge.index}"] = [
                "meta pkttype != other goto untracked",
                f"{_IS_NOT_IP} goto untracked",
                f"ct zone set {zone_of(bridge)}",
            ]
    chains["tracking"] = [
        "type filter hook prerouting priority -250; policy accept;",
        *([f"iif vmap {render_set(by_port)}"] if by_port else []),
        f"iifname {_TAP} goto untracked",
    ]
    return chains


def _always_chain(*, is_to_guest: bool) -> Sequence[str]:
    """Return the rules for ARP, neighbor and multicast listener discovery, and a DHCP client."""
    client, server = ("dport", "sport") if is_to_guest else ("sport", "dport")
    return [
        # QEMU announces a migrated guest with RARP.
        "@ll,96,16 { 0x0806, 0x8035 } accept",
        f"{_IS_NOT_IP} return",
        "meta l4proto != { igmp, udp, ipv6-icmp } return",
        "ip6 hoplimit 255 icmpv6 type 133-137 accept",
        "ip6 hoplimit 1 icmpv6 type { 130-132, 143 } accept",
        "ip ttl 1 ip protocol igmp accept",
        f"meta protocol ip udp {client} 68 udp {server} 67 accept",
        f"meta protocol ip6 udp {client} 546 udp {server} 547 accept",
    ]


def _nic_chains(
    number: int, sets: Sequence[_RuleSet], limit: str, *, is_to_guest: bool
) -> dict[str, Sequence[str]]:
    """Return the chains for the frames of one NIC in one direction."""
    side = "to" if is_to_guest else "from"
    name, drop = f"{side}_{number}", f'counter name "dropped_{number}" drop'
    own, other = (ACCEPTOR, OPENER) if is_to_guest else (OPENER, ACCEPTOR)
    is_own, is_other = (f"ct mark & {x:#x} == {mark_of(number, x):#x}" for x in (own, other))
    matches = [(x.is_incoming == is_to_guest, x.match(is_to_guest=is_to_guest)) for x in sets]
    return {
        name: [
            f"jump always_{side}",
            f"{_IS_NOT_IP} {drop}",
            f"{is_own} jump own_connection",
            f"{is_other} jump own_connection",
            f"ct direction reply {is_other} goto reply_{name}",
            *(f"{match} goto allowed_{name}" for is_first, match in matches if is_first),
            drop,
        ],
        f"reply_{name}": [*(f"{x} accept" for is_first, x in matches if not is_first), drop],
        f"allowed_{name}": [
            f"{is_own} accept",
            f"ct state new,established ct direction original goto claim_{name}",
        ],
        f"claim_{name}": [
            f'{limit} counter name "limited_{number}" {drop}',
            f"ct mark set ct mark & {other:#x} | {mark_of(number, own):#x}",
        ],
    }


@lru_cache(maxsize=GROUPS_MAX)
def _sets_of(texts: tuple[str, ...]) -> tuple[_RuleSet, ...]:
    """Return the sets for a group's rules.

    The elements of a set must not overlap. Prefixes that lie inside another are in a further set.
    """
    # By direction, IP version and whether there are ports: each prefix's protocols and ports.
    allowed = defaultdict[tuple[bool, int, bool], dict[Prefix, list[tuple[Span, Span]]]](dict)
    for rule in map(parse_rule, texts):
        for prefix in rule.prefixes or _EVERYWHERE:
            number = ICMPV6 if (rule.protocol, prefix.version) == (ICMP, 6) else rule.protocol
            protocols = (0, 0xFF) if number is None else (number, number)
            pairs = allowed[rule.is_incoming, prefix.version, bool(rule.ports)].setdefault(
                prefix, []
            )
            pairs += ((protocols, ports) for ports in rule.ports or [(0, 0)])
    sets = []
    for (is_incoming, version, has_ports), by_prefix in allowed.items():
        for layer in _disjoint_layers(by_prefix):
            elements = ", ".join(
                f"{x} . {rest}"
                for x in layer
                for rest in _services(by_prefix[x], has_ports=has_ports)
            )
            kind = f"ipv{version}_addr . inet_proto" + " . inet_service" * has_ports
            declaration = f"type {kind}; flags interval; elements = {{ {elements} }};"
            name = f"allow_{hashlib.sha256(declaration.encode()).hexdigest()[:24]}"
            family = "ip" if version == 4 else "ip6"
            sets.append(_RuleSet(name, is_incoming, family, has_ports, declaration))
    return tuple(sets)


def _disjoint_layers(prefixes: Iterable[Prefix]) -> Iterable[list[Prefix]]:
    """Group prefixes of one IP version by the number of the others that contain them."""
    layers, outer = defaultdict[int, list[Prefix]](list), list[Prefix]()
    for prefix in sorted(prefixes, key=lambda x: (int(x.network_address), x.prefixlen)):
        while outer and not prefix.overlaps(outer[-1]):
            outer.pop()
        layers[len(outer)].append(prefix)
        outer.append(prefix)
    return layers.values()


def _services(pairs: Sequence[tuple[Span, Span]], *, has_ports: bool) -> Iterator[str]:
    """Yield the protocols, or the protocols with their ports, without overlaps."""

    def text(span: Span) -> str:
        return "-".join(map(str, dict.fromkeys(span)))

    if not has_ports:
        yield from map(text, merge_spans(protocols for protocols, _ in pairs))
        return
    by_protocol: Mapping[Span, list[Span]] = defaultdict(list)
    for protocols, ports in pairs:
        by_protocol[protocols].append(ports)
    for protocols, spans in by_protocol.items():
        yield from (f"{text(protocols)} . {text(ports)}" for ports in merge_spans(spans))
