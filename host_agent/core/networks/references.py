"""Finds and converts references to an interface in commands, files and firewall rules.

Once an interface is the port of a bridge, its IP settings (addresses, routes, packet filters) have
an effect only on the bridge. Its link settings (speed, offloads, VLANs) stay with the interface.
"""

import re
from collections.abc import Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from msgspec import Struct

from host_agent.core.networks.change import NetworkChangeError

_SEPARATOR: Final = re.compile(r"(&&|\|\|?|;|\$\(|`)")
_VARIABLE: Final = re.compile(r"\$(IFACE|LOGICAL)\b|\$\{(IFACE|LOGICAL)\}")
_PROGRAM: Final = r"[\s\\({!]*(?:(?:if|then|else|do)\s+)?(?:/\S*/)?"
_IP: Final = r"ip\s+(?:-f\w*\s+\w+\s+|-\S+\s+)*"
# A tunnel uses the routes of the device that it is bound to, and a bridge's port has none.
_TUNNEL: Final = r"(?s:.*)\stype\s+(?:vxlan|gre|erspan|ipip|ip6|sit|vti)"
_LINK_COMMAND: Final = re.compile(
    rf"{_PROGRAM}(?:(?:ethtool|mii-tool|tc|ifenslave|vconfig|{_IP}l(?:ink)?(?!{_TUNNEL}))\s"
    r"|ifconfig\s+[^\s:]+(?:\s+(?:up|down|-?promisc|(?:mtu|txqueuelen|hw ether)\s+\S+))+\s*$"
    r"|(?:echo|cat)\s.*/sys/class/net/)"
)
_IP_COMMAND: Final = re.compile(
    rf"{_PROGRAM}(?:(?:route|ifconfig|arp|arping|ping6?|sysctl|resolvectl|ip6?tables)\s"
    rf"|{_IP}(?:a|r|n|token)\w*\s|echo\s.*/proc/sys/net/)"
)
_ADDITION: Final = re.compile(rf"\s*((?:/\S*/)?{_IP}[ar]\w*)\s+add\s([\w\s.:/-]+)")
_FIREWALL_CHAIN: Final = re.compile(r"\s*(?:chain|set|map|flowtable|-A) (\S+)")
# These tables see the frames of bridge ports, or follow the interfaces automatically.
_UNAFFECTED_TABLE: Final = re.compile(r"table (?:netdev |bridge |\w+ (?:vmpool|firewalld))")


class Line(Struct, frozen=True, kw_only=True):
    """A line of a configuration file, together with its continuation lines."""

    file: Path
    number: int
    text: str

    @property
    def words(self) -> list[str]:
        """The words of the line. A comment has none."""
        is_comment = self.text.lstrip().startswith("#")
        return [] if is_comment else self.text.replace("\\\n", "").split()

    @property
    def keyword(self) -> str:
        """The first word, or "" if there is none."""
        return "".join(self.words[:1])

    def refusal(self, reason: str) -> NetworkChangeError:
        """Return an error that quotes this line, followed by `reason`."""
        return NetworkChangeError(f"{self.file}:{self.number}: `{' '.join(self.words)}` {reason}")


def split_lines(file: Path, text: str) -> list[Line]:
    """Return the lines of a file. A final backslash continues a line, unless that is a comment."""
    lines, number = [], 1
    for line in re.findall(r"([ \t]*#.*|(?:.*\\\n)*.*)\n", text.removesuffix("\n") + "\n"):
        lines.append(Line(file=file, number=number, text=line))
        number += line.count("\n") + 1
    return lines


def name_pattern(interface: str) -> re.Pattern[str]:
    """Return a pattern for an interface's name, also in an alias (eth0:1) or a sysctl key.

    It does not match in the name of a VLAN (eth0.5), a file or a routing table.
    """
    name = re.escape(interface).replace(r"\.", "[./]")
    start = r"(?<![\w./-])(?<!table )(?<!lookup )|(?<=conf[./])|(?<=neigh[./])|(?<=:-)"
    return re.compile(rf"(?:{start}){name}(?![\w-]|[./]\d)")


def convert_hook(line: Line, interface: str, bridge: str) -> str:
    """Return the text of an ifupdown hook of `interface`, as a hook of `bridge`.

    Raises:
        NetworkChangeError: An unknown command names the interface.
    """
    pattern = name_pattern(interface)
    indent, keyword, script = line.text.partition(line.keyword)
    converted = [indent, keyword]
    for command in _SEPARATOR.split(script):
        if _LINK_COMMAND.match(command):
            converted.append(_VARIABLE.sub(interface, command))
        elif _IP_COMMAND.match(command) or not pattern.search(command):
            converted.append(pattern.sub(bridge, command))
        else:
            raise line.refusal(
                f"uses {interface} in a command that vmpool cannot convert. Write $IFACE instead "
                "if the command must apply to the bridge, or create the bridge manually"
            )
    return "".join(converted)


def configures_link(script: str) -> bool:
    """Return whether a line of shell code changes link settings."""
    return any(_LINK_COMMAND.match(command) for command in _SEPARATOR.split(script))


def needs_conversion(script: str, interface: str) -> bool:
    """Return whether a line of shell code names an interface, other than for link settings."""
    return any(
        name_pattern(interface).search(command) and not _LINK_COMMAND.match(command)
        for command in _SEPARATOR.split(script.partition(" #")[0])
    )


def deletion_commands(script: str, interface: str) -> list[str]:
    """Return shell commands that delete the addresses, routes and rules that a hook adds."""
    commands = _SEPARATOR.split(_VARIABLE.sub(interface, script))
    return [f"{found[1]} del {found[2]}" for found in map(_ADDITION.fullmatch, commands) if found]


def check_files(files: Mapping[Path, str], interface: str, bridge: str) -> None:
    """Check scripts and other files that vmpool does not convert.

    Raises:
        NetworkChangeError: A file names the interface, but not the bridge.
    """
    for file, text in files.items():
        lines = [line for line in split_lines(file, text) if line.keyword[:1] not in {"", ";"}]
        if any(name_pattern(bridge).search(line.text) for line in lines):
            continue
        for line in lines:
            if needs_conversion(line.text, interface):
                raise line.refusal(
                    f"would no longer have an effect. Make the file apply to {bridge} as well"
                )


def has_firewall_hook(stanzas: str) -> bool:
    """Return whether ifupdown hooks add firewall rules for an interface when it starts."""
    return re.search(r"^\s*[\w-]*up\s.*\bip6?tables\s.*-[io] ", stanzas, re.MULTILINE) is not None


def check_firewall(ruleset: str, interface: str, bridge: str) -> None:
    """Check the output of `nft list ruleset` or `iptables-save`.

    Raises:
        NetworkChangeError: A chain has a rule for the interface, but none for the bridge.
    """
    chains: dict[tuple[str, str], list[str]] = {}
    table = chain = ""
    for line in ruleset.splitlines():
        if line.startswith(("table ", "*")):
            table = line
        elif found := _FIREWALL_CHAIN.match(line):
            chain = found[1]
        if not _UNAFFECTED_TABLE.match(table):
            chains.setdefault((table, chain), []).append(line.strip())
    for (_, chain), rules in chains.items():
        affected = [rule for rule in rules if _rule_matches(rule, interface)]
        if affected and not any(_rule_matches(rule, bridge) for rule in rules):
            raise NetworkChangeError(
                f"the firewall rule `{affected[0]}` in {chain} would no longer match. Add the "
                f"same rules for {bridge}, also to the firewall's configuration files"
            )


def _rule_matches(rule: str, interface: str) -> bool:
    names = re.findall(r'(?:(?<!comment )(?<!prefix )"| -[io] )([\w.-]+[*+]?)', rule)
    return any(fnmatchcase(interface, name.replace("+", "*")) for name in names)
