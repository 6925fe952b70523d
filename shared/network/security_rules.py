"""The allow rules of security groups, such as "in tcp 22,80-90 from 192.0.2.0/24".

The pool stores each rule as the text that `str` returns. Hosts parse that text again, and write only
its numbers into their rulesets.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_interface
from typing import Final

RULES_PER_GROUP_MAX: Final = 200
GROUPS_PER_VIF_MAX: Final = 8
GROUPS_MAX: Final = 1_000
# Each pair of a prefix and a port range is one element of a set in the kernel.
PAIRS_PER_GROUP_MAX: Final = 2_000
RULE_CHARACTERS_MAX: Final = 1_000
ALLOW_OUTGOING: Final = "out any"
EXAMPLE: Final = "in tcp 22,8000-8100 from 192.0.2.0/24"

Prefix = IPv4Network | IPv6Network
# The first and the last number.
Span = tuple[int, int]

ICMP, TCP, UDP, ICMPV6, SCTP = 1, 6, 17, 58, 132
_PROTOCOLS: Final = {
    **{"tcp": TCP, "udp": UDP, "sctp": SCTP, "icmp": ICMP},
    **{"gre": 47, "esp": 50, "ah": 51, "vrrp": 112},
}
_NAMES: Final = {None: "any"} | {number: name for name, number in _PROTOCOLS.items()}
_RULE: Final = re.compile(
    r"(?P<direction>in|out) (?P<protocol>\w+)(?: (?P<ports>[\d,-]+))?"
    r"(?: (?P<word>from|to) (?P<prefixes>\S+))?",
    re.ASCII,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """The connections that one rule allows.

    Attributes:
        is_incoming: The other machine opens the connection.
        protocol: The IP protocol's number, or None for any. ICMP also stands for ICMPv6.
        ports: The destination ports; empty for any.
        prefixes: The addresses of the other machine; empty for any.
    """

    is_incoming: bool
    protocol: int | None
    ports: tuple[Span, ...] = ()
    prefixes: tuple[Prefix, ...] = ()

    def __str__(self) -> str:
        """Return the rule in its one spelling."""
        direction, word = ("in", "from") if self.is_incoming else ("out", "to")
        ports = ",".join("-".join(map(str, dict.fromkeys(span))) for span in self.ports)
        prefixes = ",".join(map(str, self.prefixes))
        protocol = _NAMES.get(self.protocol, str(self.protocol))
        return " ".join(filter(None, (direction, protocol, ports, prefixes and word, prefixes)))


def parse_rule(text: str) -> Rule:
    """Parse a rule in any case and spacing, or raise a ValueError that names the cause."""
    if len(text) > RULE_CHARACTERS_MAX:
        raise ValueError(f"a rule has at most {RULE_CHARACTERS_MAX} characters")
    found = _RULE.fullmatch(re.sub(r" ?, ?", ",", " ".join(text.lower().split())))
    if found is None:
        raise ValueError(f"expected a rule such as '{EXAMPLE}' or '{ALLOW_OUTGOING}'")
    is_incoming, protocol = found["direction"] == "in", _parse_protocol(found["protocol"])
    if found["word"] == ("to" if is_incoming else "from"):
        raise ValueError("an incoming rule names addresses with 'from', an outgoing one with 'to'")
    if found["ports"] and protocol not in {TCP, UDP, SCTP}:
        raise ValueError("only tcp, udp and sctp have ports")
    ports = found["ports"].split(",") if found["ports"] else ()
    prefixes = found["prefixes"].split(",") if found["prefixes"] else ()
    return Rule(
        is_incoming=is_incoming,
        protocol=protocol,
        ports=merge_spans(map(_parse_ports, ports)),
        prefixes=tuple(dict.fromkeys(map(_parse_prefix, prefixes))),
    )


def _parse_protocol(text: str) -> int | None:
    if text.isdecimal() and int(text) <= 0xFF:
        return ICMP if int(text) == ICMPV6 else int(text)
    if text != "any" and text not in _PROTOCOLS:
        raise ValueError(f"the protocol is any, {', '.join(_PROTOCOLS)}, or a number up to 255")
    return _PROTOCOLS.get(text)


def _parse_ports(text: str) -> Span:
    found = re.fullmatch(r"(\d+)(?:-(\d+))?", text)
    if found is None or not 0 < int(found[1]) <= int(found[2] or found[1]) <= 0xFFFF:
        raise ValueError(f"'{text}' is neither a port from 1 to 65535, nor a range such as 80-90")
    return int(found[1]), int(found[2] or found[1])


def _parse_prefix(text: str) -> Prefix:
    try:
        # ip_interface also takes a zone, and reads a mask such as 0.0.0.255 as its inverse.
        found = ip_interface(text if re.fullmatch(r"[0-9a-f:.]+(/\d+)?", text) else "")
    except ValueError:
        example = "192.0.2.0/24 or 2001:db8::/32"
        raise ValueError(f"'{text}' is not a prefix such as {example}") from None
    if found.ip != found.network.network_address:
        raise ValueError(f"write {found.network} for the network, or {found.ip} for one address")
    return found.network


def merge_spans(spans: Iterable[Span]) -> tuple[Span, ...]:
    """Return the same numbers as sorted spans that neither overlap nor touch."""
    merged: list[Span] = []
    for first, last in sorted(spans):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = merged[-1][0], max(last, merged[-1][1])
        else:
            merged.append((first, last))
    return tuple(merged)


def count_pairs(rules: Iterable[Rule]) -> int:
    """Return the number that PAIRS_PER_GROUP_MAX limits."""
    return sum((len(rule.ports) or 1) * (len(rule.prefixes) or 1) for rule in rules)
