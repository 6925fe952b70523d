"""The addresses, routes and routing rules of a machine, which a network change must preserve.

Entries that the machine replaces in normal operation are left out: temporary and expiring
(deprecated) addresses, and generated IPv6 link-local addresses.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from ipaddress import ip_interface, ip_network
from typing import Any, Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from host_agent.core.networks.change import Command

IPV4: Final = "-4"
IPV6: Final = "-6"
FAMILIES: Final = (IPV4, IPV6)
DESCRIBED_ENTRIES_MAX: Final = 5
_LINK_LOCAL: Final = ip_network("fe80::/64")
_HANDWRITTEN_LINK_LOCAL: Final = ip_network("fe80::/96")
# The parts of the output of `ip route` and `ip rule` that these commands do not accept as input.
_STATUS: Final = re.compile(
    r"\\|\[detached\]|(?<=\d)sec\b| (linkdown|dead|(rt_)?(offload\w*|trap)|(error|nhid) \S+)(?!\S)"
)
# The attributes that can differ when a network manager creates the same entry again.
_VOLATILE: Final = re.compile(
    r" (metric|priority|proto|expires|pref|hoplimit|mtu( lock)?|broadcast|label|\w+_lft) \S+"
    r"| (nodad|noprefixroute|mngtmpaddr|onlink)\b"
)
# The kernel adds and removes these routes together with addresses.
_DERIVED_ROUTE: Final = re.compile(r"table local proto kernel|proto kernel .*expires")
_DEVICE: Final = r"\b(dev|iif|oif|label) "


class Entry(Struct, frozen=True, kw_only=True):
    """An address, a route or a routing rule.

    Attributes:
        text: the arguments with which `ip` creates the entry.
        is_dynamic: whether the kernel, DHCP or another protocol has created the entry.
    """

    kind: Literal["address", "route", "rule"]
    family: str
    text: str
    is_dynamic: bool = False

    @property
    def identity(self) -> str:
        """A description for users, which is equal for entries that have the same effect."""
        return f"IPv{self.family[1]} {self.kind}{_VOLATILE.sub('', f' {self.text}')}"

    @property
    def metric(self) -> int:
        """The metric of a route. The route with the lowest metric is preferred."""
        found = re.search(r" metric (\d+)", self.text)
        return int(found[1]) if found else 0

    @property
    def add_command(self) -> Command:
        """The command that creates the entry."""
        # Unlike `add`, `prepend` accepts a second route to the same destination.
        verb = {"address": "replace", "route": "prepend", "rule": "add"}[self.kind]
        return ("ip", self.family, self.kind, verb, *self.text.split())

    @property
    def delete_command(self) -> Command:
        """The command that deletes the entry."""
        return ("ip", self.family, self.kind, "delete", *self.text.split())

    def uses(self, interface: str) -> bool:
        """Return whether the entry refers to this interface."""
        return re.search(rf"{_DEVICE}{re.escape(interface)}(?!\S)", self.text) is not None

    def on_bridge(self, interface: str, bridge: str) -> Entry:
        """Return the entry with `bridge` in place of `interface`."""
        pattern = rf"{_DEVICE}{re.escape(interface)}(?![^\s:])"
        return replace(self, text=re.sub(pattern, rf"\1 {bridge}", self.text))


def parse_state(
    family: str, links: Iterable[Mapping[str, Any]], *, routes: str, rules: str
) -> list[Entry]:
    """Return the entries of one address family, in an order in which they can be created.

    Args:
        links: the output of `ip --json address`.
        routes: the output of `ip --oneline route show table all`.
        rules: the output of `ip rule`.
    """
    entries, ignored_routes = [], {str(_LINK_LOCAL), "multicast"}
    for link in links:
        for address in link.get("addr_info", ()):
            if address.get("temporary") or address.get("tentative"):
                continue
            local = ip_interface(f"{address['local']}/{address['prefixlen']}")
            if address.get("deprecated") and address.get("dynamic") and family == IPV6:
                ignored_routes.add(str(local.network))
            elif local.ip not in _LINK_LOCAL or local.ip in _HANDWRITTEN_LINK_LOCAL:
                entries.append(_parse_address(family, link["ifname"], address))
    # Routes without a gateway come first, because the gateways are reached through them.
    for text in sorted(_clean_lines(routes), key=lambda text: " via " in text):
        if text.split()[0] not in ignored_routes and not _DERIVED_ROUTE.search(text):
            is_dynamic = re.search(r" proto (?!static|boot)", text) is not None
            entries.append(Entry(kind="route", family=family, text=text, is_dynamic=is_dynamic))
    for text in _clean_lines(rules):
        priority, _, rule = text.partition(":")
        entries.append(Entry(kind="rule", family=family, text=f"priority {priority}{rule}"))
    return entries


def missing_entries(expected: Sequence[Entry], actual: Sequence[Entry]) -> list[Entry]:
    """Return the expected entries that do not exist."""
    existing = {entry.identity for entry in actual}
    return [entry for entry in expected if entry.identity not in existing]


def lost_entries(expected: Sequence[Entry], actual: Sequence[Entry]) -> list[Entry]:
    """Return the missing entries, or else the default routes that are no longer preferred."""
    known = {entry.identity for entry in expected}
    return missing_entries(expected, actual) or missing_entries(
        _preferred_default_routes(expected),
        _preferred_default_routes([entry for entry in actual if entry.identity in known]),
    )


def describe_entries(entries: Sequence[Entry]) -> str:
    """Return the first of these entries as text for an error message."""
    text = ", ".join(f"`{entry.identity}`" for entry in entries[:DESCRIBED_ENTRIES_MAX])
    omitted = len(entries) - DESCRIBED_ENTRIES_MAX
    return f"{text} and {omitted} more" if omitted > 0 else text


def gateways(entries: Iterable[Entry], interface: str) -> list[str]:
    """Return the addresses of the routers that are reached through an interface."""
    pattern = rf"via (?:inet6? )?(\S+) dev {re.escape(interface)}(?!\S)"
    return list(dict.fromkeys(x for entry in entries for x in re.findall(pattern, entry.text)))


def default_metric(entries: Iterable[Entry], family: str) -> int:
    """Return the lowest metric of the default routes in the main table, or 0 if there are none."""
    return min((route.metric for route in _default_routes(entries, family)), default=0)


def _default_routes(entries: Iterable[Entry], family: str) -> list[Entry]:
    return [
        entry
        for entry in entries
        if entry.family == family and entry.text.startswith("default ")
        if " table " not in entry.text
    ]


def _preferred_default_routes(entries: Sequence[Entry]) -> list[Entry]:
    return [
        route
        for family in FAMILIES
        for route in _default_routes(entries, family)
        if route.metric == default_metric(entries, family)
    ]


def _clean_lines(output: str) -> list[str]:
    return [" ".join(_STATUS.sub("", line).split()) for line in output.splitlines()]


def _parse_address(family: str, interface: str, address: Mapping[str, Any]) -> Entry:
    peer = f" peer {address['address']}" if "address" in address else ""
    words = [f"{address['local']}{peer}/{address['prefixlen']} dev {interface}"]
    words += [f"{key} {address[key]}" for key in ("broadcast", "label", "metric") if key in address]
    words += [flag for flag in ("noprefixroute", "mngtmpaddr") if address.get(flag)]
    if family == IPV6:
        words.append("nodad")
    elif address["scope"] != "global":
        words.append(f"scope {address['scope']}")
    if is_dynamic := bool(address.get("dynamic")):
        words.append(f"valid_lft {address['valid_life_time']}")
    if is_dynamic or address.get("deprecated"):
        words.append(f"preferred_lft {address['preferred_life_time']}")
    # A router can advertise a prefix with an unlimited lifetime.
    is_dynamic = is_dynamic or "mngtmpaddr" in address
    return Entry(kind="address", family=family, text=" ".join(words), is_dynamic=is_dynamic)
