"""Moves the ifupdown stanzas of an interface and its aliases to a bridge.

The options and hooks keep their order, so that a trial runs the same commands as the next boot. The
interface keeps a `manual` stanza with its link options, such as those of a bond. That stanza also
stops NetworkManager from taking over the interface.
"""

import re
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from host_agent.core.networks.change import Interface
from host_agent.core.networks.references import (
    Line,
    configures_link,
    convert_hook,
    name_pattern,
    needs_conversion,
)

# The time for which a boot waits for an interface that is detected late, such as a USB adapter.
DEVICE_TIMEOUT_S: Final = 30
UP_HOOKS: Final = ("pre-up", "up", "post-up")
HOOKS: Final = (*UP_HOOKS, "pre-down", "down", "post-down")
_SELECTION: Final = re.compile(r"auto|allow-.*|no-auto-down|no-scripts")
_HEADER: Final = re.compile(rf"iface|mapping|rename|source.*|{_SELECTION.pattern}")
_VIRTUAL_LINK_OPTION: Final = re.compile(r"(bond|vlan)[-_].*|slaves")
_LINK_OPTION: Final = re.compile(
    rf"(ethernet|link|offload|hardware|driver)[-_].*|description|{_VIRTUAL_LINK_OPTION.pattern}"
)
_METHODS: Final = ("static", "manual", "dhcp", "auto")
_BOOT_KEYWORDS: Final = ("auto", "allow-auto", "allow-hotplug")
_UNSUPPORTED: Final = "cannot be converted. Change the line, or create the bridge manually"


class Stanza(Struct, frozen=True):
    """A line such as `iface` or `auto`, with the options and comments that follow it."""

    header: Line
    body: list[Line]

    @property
    def name(self) -> str:
        """The interface or alias that an `iface` stanza configures, otherwise ""."""
        return "".join(self.header.words[1:2]) if self.header.keyword == "iface" else ""

    @property
    def method(self) -> str:
        """The method of an `iface` stanza, such as "dhcp"."""
        return "".join(self.header.words[3:4])

    @property
    def is_virtual_link(self) -> bool:
        """Whether the stanza has the options of a bond or a VLAN."""
        return any(_VIRTUAL_LINK_OPTION.fullmatch(line.keyword) for line in self.body)

    def configures(self, interface: str) -> bool:
        """Return whether this is an `iface` stanza of the interface or of one of its aliases."""
        return self.name.partition(":")[0] == interface

    def scripts(self, hooks: Sequence[str] = HOOKS) -> list[str]:
        """Return the shell code of these hooks."""
        return [_value(line) for line in self.body if line.keyword in hooks]


def parse_stanzas(lines: Iterable[Line]) -> list[Stanza]:
    """Group lines into stanzas. Comments at the start form a stanza of their own."""
    stanzas: list[Stanza] = []
    for line in lines:
        if not stanzas or _HEADER.fullmatch(line.keyword):
            stanzas.append(Stanza(line, []))
        else:
            stanzas[-1].body.append(line)
    return stanzas


def boot_names(stanzas: Iterable[Stanza]) -> list[str]:
    """Return the interfaces and aliases that are started at boot."""
    headers = (stanza.header for stanza in stanzas if stanza.header.keyword in _BOOT_KEYWORDS)
    return [name for header in headers for name in header.words[1:]]


def move_to_bridge(
    stanzas: Sequence[Stanza], interface: Interface, *, bridge: str, dhcp_metric: int
) -> list[Stanza]:
    """Return the whole configuration, with the interface's IP settings moved to the bridge.

    `dhcp_metric` is the current metric of the interface's default route. It must be configured
    explicitly, because dhcpcd would derive another metric from the index of the bridge.

    Raises:
        NetworkChangeError: A line cannot be converted.
    """
    name = interface.name
    own = [stanza for stanza in stanzas if stanza.configures(name)]
    converted: list[Stanza] = []
    for stanza in stanzas:
        if _SELECTION.fullmatch(stanza.header.keyword):
            converted += _convert_selection(stanza, name, bridge)
        elif stanza.configures(name):
            if stanza is own[0]:
                converted.append(_port_stanza(own, interface))
                if name not in boot_names(stanzas):
                    converted.append(Stanza(replace(stanza.header, text=f"auto {bridge}"), []))
            moved = _convert_iface(stanza, name, bridge=bridge, dhcp_metric=dhcp_metric)
            is_first = all(each.name != moved.name for each in converted)
            converted.append(_with_bridge_hooks(moved, interface, bridge) if is_first else moved)
        else:
            _check_other_stanza(stanza, name, bridge)
            converted.append(stanza)
    return converted


def _convert_selection(stanza: Stanza, name: str, bridge: str) -> list[Stanza]:
    """Convert a line such as `auto`: add the bridge after the interface, and rename the aliases."""
    header = stanza.header
    keyword, *names = header.words
    if not name_pattern(name).search(header.text):
        return [stanza]
    if "=" in header.text:
        raise header.refusal(_UNSUPPORTED)
    names = [re.sub(rf"^{re.escape(name)}:", f"{bridge}:", each) for each in names]
    added = []
    if name in names and keyword == "allow-hotplug":
        # A bridge needs `auto`, because it is never hot-plugged as hardware is.
        added.append(Stanza(replace(header, text=f"auto {bridge}"), []))
    elif name in names:
        names.insert(names.index(name) + 1, bridge)
    return [*added, Stanza(replace(header, text=" ".join((keyword, *names))), stanza.body)]


def _port_stanza(own: Sequence[Stanza], interface: Interface) -> Stanza:
    # A VLAN that starts before the bridge needs these settings. Each may appear only once.
    current = {"mtu": f"    mtu {interface.mtu}", "hwaddress": f"    hwaddress {interface.mac}"}
    options = dict.fromkeys(
        current.get(line.keyword, line.text)
        for stanza in own
        for line in stanza.body
        if _LINK_OPTION.fullmatch(line.keyword) or line.keyword in current
    )
    header = replace(own[0].header, text=f"iface {interface.name} inet manual")
    return Stanza(header, [replace(header, text=text) for text in (*options, "")])


def _convert_iface(stanza: Stanza, name: str, *, bridge: str, dhcp_metric: int) -> Stanza:
    header, pattern, body = stanza.header, name_pattern(name), []
    if stanza.method not in _METHODS or "inherits" in header.words:
        raise header.refusal(_UNSUPPORTED)
    has_metric = any(line.keyword == "metric" for line in stanza.body)
    if header.words[2:4] == ["inet", "dhcp"] and dhcp_metric and not has_metric:
        body.append(replace(header, text=f"    metric {dhcp_metric}"))
    for line in stanza.body:
        if line.keyword in HOOKS:
            body.append(replace(line, text=convert_hook(line, name, bridge)))
        elif line.keyword.startswith("dns-nameserver"):
            body.append(replace(line, text=pattern.sub(bridge, line.text)))
        elif not _LINK_OPTION.fullmatch(line.keyword):
            if line.keyword.startswith(("wpa", "ovs")) or needs_conversion(_value(line), name):
                raise line.refusal(_UNSUPPORTED)
            body.append(line)
    return Stanza(replace(header, text=pattern.sub(bridge, header.text)), body)


def _with_bridge_hooks(stanza: Stanza, interface: Interface, bridge: str) -> Stanza:
    """Add the `pre-up` hooks that create the bridge and attach the interface to it."""
    name, mtu = interface.name, interface.mtu
    scripts = [
        f"ip link show dev {bridge} >/dev/null 2>&1 ||"
        f" ip link add name {bridge} address {interface.mac} mtu {mtu} type bridge forward_delay 0",
        f"for i in $(seq {DEVICE_TIMEOUT_S}); do"
        f" ip link show dev {name} >/dev/null 2>&1 && break; sleep 1; done",
        f"ip link set dev {name} mtu {mtu} master {bridge} up",
        # The interface can have received a router advertisement before it joined the bridge.
        f"ip address flush dev {name}; ip -6 route flush dev {name} || true",
    ]
    if stanza.method == "manual":
        scripts.append(f"ip link set dev {bridge} up")
    create, *attach = (replace(stanza.header, text=f"    pre-up {each}") for each in scripts)
    # The existing hooks may create the interface, or need it to be down.
    link_hooks = [
        number
        for number, line in enumerate(stanza.body, 1)
        if line.keyword == "pre-up" and configures_link(_value(line))
    ]
    split = max(link_hooks, default=0)
    return Stanza(stanza.header, [create, *stanza.body[:split], *attach, *stanza.body[split:]])


def _check_other_stanza(stanza: Stanza, name: str, bridge: str) -> None:
    """Refuse a stanza that depends on the interface's IP settings, as no trial would run it."""
    header = stanza.header
    if stanza.configures(bridge):
        raise header.refusal(f"already configures {bridge}. Choose another name with --name")
    is_mapped = header.keyword == "mapping" and any(fnmatchcase(name, x) for x in header.words[1:])
    if is_mapped or header.words[-2:] == ["inherits", name]:
        raise header.refusal(_UNSUPPORTED)
    for line in stanza.body:
        if not _LINK_OPTION.fullmatch(line.keyword) and needs_conversion(_value(line), name):
            raise line.refusal(
                f"uses {name} in the stanza of another interface. Move the line to the stanza "
                f"of {name}, or create the bridge manually"
            )


def _value(line: Line) -> str:
    return " ".join(line.words[1:])
