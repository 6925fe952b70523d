"""The nftables rules that keep guests from impersonating the pool's machines.

A guest that answers ARP for a master's address cuts its host off from the pool. The bridge table
therefore drops frames from guests that claim a protected address. It also drops their router
advertisements in networks that have such addresses: only the guest's own host can tell them from
those of the real router. The inet table drops packets that reach the host's own IP stack through a
tap device or a guest-only bridge.

Both tables also match interfaces that do not exist yet: tap devices by their name, and internal
bridges by their group. A new tap device is filtered against all networks of the host until the
rules name its bridge, so the filter is in force before the guest's first frame.

Only numbers are written into the rules, never a name from a report. Headers are matched by their
offsets in bits, so that the same rule matches a frame with and without a VLAN tag.

The tables are `bridge vmpool_guests` and `inet vmpool_guests`. Rules select by tap device, because
`meta ibrname` is optional in the kernel. A guest-only bridge is isolated in the IP hooks, so DHCP
clients, VLAN devices and the port probe still work, and an IPv4 address on it is usable without an
agent. A host without nftables still runs guests, and `doctor` reports it.

See docs/design/access-control.md#the-frame-filter.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from host_agent.core.networks.links import INTERNAL_GROUP, TAP_PREFIX, Link, tap_group
from host_agent.core.networks.segments import Protected, Segment, merge_segments

INET_TABLE: Final = "inet vmpool_guests"
TABLES: Final = ("bridge vmpool_guests", INET_TABLE)
# address_locks.py renders this table.
LOCK_TABLE: Final = "bridge vmpool_locks"

_TAP: Final = f'iifname "{TAP_PREFIX}*"'
_TAGGED: Final = "{ 0x8100, 0x88a8 }"
_ARP_OR_RARP: Final = "{ 0x0806, 0x8035 }"
_IPV6: Final = "0x86dd"
# Hop-by-hop options, routing, fragment, destination options.
_EXTENSIONS: Final = "{ 0, 43, 44, 60 }"
# Fields of Ethernet, of ARP, and of IPv6 without extension headers (RFC 8200, RFC 4861).
_SOURCE_MAC, _VLAN_ID, _SECOND_TAG = "@ll,48,48", "@ll,116,12", f"@ll,128,16 {_TAGGED}"
_SENDER_MAC, _SENDER_IP = "@nh,64,48", "@nh,112,32"
_NEXT_HEADER, _HOP_LIMIT, _SOURCE = "@nh,48,8", "@nh,56,8", "@nh,64,128"
_TYPE, _TARGET, _DESTINATION = "@nh,320,8", "@nh,384,128", "@nh,512,128"
# By ICMPv6 type, the link-layer address in the first option.
_OPTION_MACS: Final = {"133": "@nh,400,48", "134": "@nh,464,48", "135-136": "@nh,528,48"}

EXTENSION_CHAIN: Final = (
    "frag frag-off != 0 return",
    "meta l4proto != 58 return",
    "meta l4proto 58 @th,0,8 != 133-137 return",
    # Neighbor discovery, or a first fragment that hides its protocol (RFC 6980, RFC 7112).
    "counter drop",
)
# Receivers ignore neighbor discovery with any other hop limit, so routed packets never match.
_ON_LINK: Final = f"meta protocol {_IPV6} {_HOP_LIMIT} 255"
TO_EXTENSION_CHAIN: Final = f"{_ON_LINK} {_NEXT_HEADER} {_EXTENSIONS} jump extensions"
# `_claim_rules` drops those behind extension headers, in fragments, and in LLC/SNAP.
_DROP_ROUTER_ADVERTISEMENT: Final = (
    f"meta protocol {_IPV6} {_NEXT_HEADER} 58 {_TYPE} 134 counter drop"
)
_TO_HOST_CHAIN: Final = (
    f"meta protocol {_IPV6} meta l4proto 58 @th,0,8 134 counter drop",
    f"@ll,96,16 {_TAGGED} {_SECOND_TAG} {_VLAN_ID} 0 counter drop",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Ruleset:
    """The input of the rules.

    Attributes:
        segments: The protected addresses of each bridge.
        filtered: The tap devices whose frames are filtered.
        exempt: The tap devices whose frames are not.
        allowances: By interface index, the protected addresses that a filtered tap device may
            claim.
        routed: The tap devices of other domains that are in no bridge, and the host's own
            interfaces whose names look like those of tap devices.
        guest_only: The bridges from which the host accepts no input.
        addressed: The internal bridges to which an administrator has added an address.
    """

    segments: Mapping[str, Segment]
    filtered: Sequence[Link] = ()
    exempt: Sequence[Link] = ()
    allowances: Mapping[int, Protected] = field(default_factory=dict)
    routed: Sequence[Link] = ()
    guest_only: Sequence[Link] = ()
    addressed: Sequence[Link] = ()


def render_rules(ruleset: Ruleset, tables: Sequence[str] = TABLES) -> str:
    """Return a script for `nft -f` that replaces the `tables` in one transaction.

    The bridge table drops guests' frames that claim a protected address. The inet table drops
    packets that reach the host through a tap device or a guest-only bridge.
    """
    lines: list[str] = []
    for table in tables:
        chains = _inet_chains(ruleset) if table == INET_TABLE else _bridge_chains(ruleset)
        lines += [f"add table {table}", f"delete table {table}", f"table {table} {{"]
        lines += [*render_chains(chains), "}"]
    return "\n".join([*lines, ""])


def render_chains(chains: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the lines that declare chains with these names and rules inside a table."""
    lines: list[str] = []
    for name, rules in chains.items():
        lines += [f"  chain {name} {{", *(f"    {rule}" for rule in rules), "  }"]
    return lines


def _inet_chains(ruleset: Ruleset) -> dict[str, Sequence[str]]:
    internal = f"iifgroup {INTERNAL_GROUP}"
    others = [bridge for bridge in ruleset.guest_only if bridge.group != INTERNAL_GROUP]
    return {
        # A bridge passes frames for link-local MAC addresses up the stack on the tap device.
        "taps": [
            "type filter hook prerouting priority -450; policy accept;",
            *_for_links(ruleset.routed, "accept"),
            f"{_TAP} counter drop",
            *_for_links([*ruleset.filtered, *ruleset.exempt], "counter drop"),
        ],
        "input": [
            "type filter hook input priority -20; policy accept;",
            *_for_links(ruleset.addressed, "accept"),
            f"{internal} counter drop",
            # A bridge that was only waiting for DHCP works immediately, even if no agent runs.
            *_for_links(others, "meta nfproto ipv4 fib daddr . iif type local accept"),
            *_for_links(others, "counter drop"),
        ],
        # With br_netfilter, bridged frames pass this hook with the bridge as both interfaces.
        "forward": [
            "type filter hook forward priority -20; policy accept;",
            *_for_links(ruleset.addressed, "accept"),
            f"{internal} oifgroup != {INTERNAL_GROUP} counter drop",
            *(f"iif {each.index} oif != {each.index} counter drop" for each in ruleset.guest_only),
        ],
    }


def _bridge_chains(ruleset: Ruleset) -> dict[str, Sequence[str]]:
    chains = _Chains()
    everything = merge_segments(list(ruleset.segments.values()))
    unknown = chains.for_segment(everything)
    by_bridge = {name: chains.for_segment(segment) for name, segment in ruleset.segments.items()}
    known, servers = [], []
    for tap in ruleset.filtered:
        chain, allowance = by_bridge.get(tap.master), ruleset.allowances.get(tap.index)
        if allowance:
            servers += _for_links(
                [tap], f"goto {chains.for_segment(everything.without(allowance))}"
            )
            chain = chain and chains.for_segment(ruleset.segments[tap.master].without(allowance))
        if chain and tap.group in {0, tap_group(tap.master)}:
            known.append(f"{tap.index} . {tap.group} : goto {chain}")
    return chains.chains | {
        "from_guests": [
            "type filter hook prerouting priority -400; policy accept;",
            *_for_links(ruleset.exempt, "accept"),
            *([f"iif . iifgroup vmap {render_set(known)}"] if known else []),
            *servers,
            f"{_TAP} goto {unknown}",
            *_for_links(ruleset.filtered, f"goto {unknown}"),
        ],
        "input": [
            "type filter hook input priority -400; policy accept;",
            *_for_links(ruleset.exempt, "accept"),
            f"{_TAP} goto to_host",
            *_for_links(ruleset.filtered, "goto to_host"),
        ],
    }


class _Chains:
    """The chains of the bridge table. Networks with the same addresses share their chains."""

    def __init__(self) -> None:
        self.chains: dict[str, Sequence[str]] = {
            "extensions": EXTENSION_CHAIN,
            "to_host": _TO_HOST_CHAIN,
        }
        self._names: dict[tuple[str, ...], str] = {}
        self._claims: dict[tuple[Protected, bool], str] = {}

    def for_segment(self, segment: Segment) -> str:
        """Add the chain that filters a segment's frames by VLAN tag, and return the chain's name.

        It passes each frame to a chain for the protected addresses of the frame's VLAN, which is
        added too. If any VLAN has protected addresses, double-tagged frames that could hop into the
        segment's VLANs are dropped. An identical chain is reused.
        """
        rules = [f"@ll,96,16 != {_TAGGED} goto {self._for_claims(segment.untagged, segment)}"]
        if any(segment.tagged.values()):
            by_tag = [
                f"{tag} : goto {self._for_claims(x, segment)}" for tag, x in segment.tagged.items()
            ]
            rules += [
                # VLAN hopping. Kernels differ in how they present the payload of such a frame.
                f"{_SECOND_TAG} {_VLAN_ID} {render_set(map(str, segment.tagged))} counter drop",
                f"{_VLAN_ID} vmap {render_set(by_tag)}",
            ]
        return self._add("network", rules)

    def _for_claims(self, protected: Protected, segment: Segment) -> str:
        key = protected, segment.is_isolated
        if key not in self._claims:
            rules = _claim_rules(protected) if protected else []
            # Without an uplink, `to_host` protects the only host that an advertisement can reach.
            if protected and not segment.is_isolated:
                rules.append(_DROP_ROUTER_ADVERTISEMENT)
            self._claims[key] = self._add("claims", rules)
        return self._claims[key]

    def _add(self, kind: str, rules: Sequence[str]) -> str:
        name = self._names.setdefault(tuple(rules), f"{kind}_{len(self._names)}")
        self.chains[name] = rules
        return name


def _claim_rules(protected: Protected) -> list[str]:
    """Return nftables rules that drop frames in which a guest poses as a `protected` address.

    The rules check the source MAC, ARP and IPv6 neighbor discovery. Whatever the address, they also
    drop neighbor discovery behind extension headers, and ARP, IPv6 and VLAN frames in LLC/SNAP
    encapsulation.
    """
    macs = render_set(f"0x{mac.replace(':', '')}" for mac in protected.macs)
    ipv4, ipv6 = (
        render_set(hex(int(ip)) for ip in protected.ips if ip.version == v) for v in (4, 6)
    )
    icmp = f"{_ON_LINK} {_NEXT_HEADER} 58 {_TYPE}"
    matches = [
        (_SOURCE_MAC, macs),
        (f"meta protocol {_ARP_OR_RARP} {_SENDER_MAC}", macs),
        (f"meta protocol {_ARP_OR_RARP} {_SENDER_IP}", ipv4),
        (f"{icmp} 133-137 {_SOURCE}", ipv6),
        (f"{icmp} 136-137 {_TARGET}", ipv6),
        (f"{icmp} 137 {_DESTINATION}", ipv6),
        # Duplicate address detection would make a starting machine give up its address.
        (f"{icmp} 135 {_SOURCE} 0 {_TARGET}", ipv6),
        *((f"{icmp} {kind} {option}", macs) for kind, option in _OPTION_MACS.items()),
    ]
    # Some systems accept ARP and IPv6 in LLC/SNAP encapsulation (RFC 1042). The range avoids a
    # crash of `nft list ruleset` in nftables 1.0.6.
    snap = "meta protocol 0-1535 @nh,0,24 0xaaaa03 @nh,48,16"
    return [
        *(f"{match} {values} counter drop" for match, values in matches if values),
        TO_EXTENSION_CHAIN,
        f"{snap} {{ 0x0806, 0x8035, {_IPV6}, 0x8100 }} counter drop",
    ]


def _for_links(links: Sequence[Link], rule: str) -> list[str]:
    """Return a list with the nftables `rule` restricted to input from `links`, or [] without links.

    Interfaces are matched by index, because names can be reused.
    """
    return [f"iif {render_set(str(link.index) for link in links)} {rule}"] if links else []


def render_set(elements: Iterable[str]) -> str:
    """Return an anonymous nftables set, or "" without elements."""
    listed = sorted(set(elements))
    return f"{{ {', '.join(listed)} }}" if listed else ""
