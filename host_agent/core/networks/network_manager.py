"""The network backend for NetworkManager, which has one keyfile for each connection profile.

An interface uses the profile with the highest priority.
"""

import re
import uuid
from collections.abc import Mapping, Sequence
from ipaddress import IPv6Address
from itertools import count
from pathlib import Path
from typing import Final

from msgspec import Struct

from host_agent.core.networks.change import (
    HASH_POLICY,
    Change,
    Connection,
    Interface,
    NetworkChangeError,
)
from host_agent.core.networks.ip_state import IPV4, IPV6, Entry, default_metric
from host_agent.core.networks.iproute import DELETE
from host_agent.core.networks.references import name_pattern, split_lines
from shared.limits.names import InterfaceName

TRIAL_DIRECTORY: Final = Path("/run/NetworkManager/system-connections")
PERSISTENT_DIRECTORY: Final = Path("/etc/NetworkManager/system-connections")
# The highest possible priority. The profiles of cloud-init have 120.
_PRIORITY: Final = 999
_UUID_NAMESPACE: Final = uuid.UUID("6f0b3a9e-5f0c-4c8c-9c62-3f6f0a8f7463")
_RELOAD: Final = ("nmcli", "connection", "reload")
# The sections that configure addresses rather than the link.
_ADDRESS_SECTIONS: Final = ("ipv4", "ipv6", "proxy")
# The keys of the section [connection] that apply to the interface with the addresses.
_ADDRESS_KEYS: Final = ("zone=", "mdns=", "llmnr=", "dns-over-tls=", "stable-id=", "secondaries=")
# For each section, the options of a DHCP lease that identify the client, and their keys.
_DHCP_IDENTITY: Final = {
    "ipv4": {"dhcp_client_identifier": "dhcp-client-id"},
    "ipv6": {"dhcp6_client_id": "dhcp-duid", "iaid": "dhcp-iaid"},
}
_ETHERNET_METRIC: Final = 100


class Configuration(Struct, frozen=True, kw_only=True):
    """The profile and the state of the interface that gets a bridge.

    Attributes:
        profile: the content of the interface's keyfile.
        entries: the interface's addresses and routes.
        leases: the DHCP options that `nmcli device show` prints.
        keyfiles: the profiles of all interfaces.
    """

    profile: str
    entries: Sequence[Entry] = ()
    leases: str = ""
    keyfiles: dict[Path, str] = {}


def bridge_change(interface: Interface, bridge: InterfaceName, current: Configuration) -> Change:
    """Return the change that puts an interface into a new bridge and moves its addresses there.

    The current profile is split into two profiles of higher priority: one for the bridge with the
    address settings, and one for the interface as its port. They are tried from /run, and written
    to /etc on commit. A rollback activates the original profile again.

    Raises:
        NetworkChangeError: The original profile has no UUID, or another profile depends on it.
    """
    sections = _parse_sections(current.profile)
    known = _settings(sections["connection"])
    if "uuid" not in known:
        raise NetworkChangeError(
            "its keyfile has no `uuid=` line. Add the UUID that `nmcli connection show` prints to "
            "the section [connection]"
        )
    _check_dependents(current.keyfiles, known["uuid"], interface.name)
    inherited = [line for line in sections["connection"] if line.startswith(_ADDRESS_KEYS)]
    upper = {
        "connection": [*_connection_section(bridge, "bridge", bridge), *inherited],
        "bridge": [f"mac-address={interface.mac}", "stp=false"],
        "ethernet": [f"mtu={interface.mtu}"],
        "proxy": sections.get("proxy", []),
    }
    pattern = name_pattern(interface.name)
    for name in ("ipv4", "ipv6"):
        upper[name] = [
            f"{key}={pattern.sub(bridge, value) if key.startswith('routing-rule') else value}"
            for key, value in _ip_settings(name, sections.get(name, []), current).items()
        ]
    port = {
        **{name: lines for name, lines in sections.items() if name not in _ADDRESS_SECTIONS},
        "connection": [
            *_port_section(interface.name, known.get("type", "ethernet"), bridge, "bridge"),
            # The members of a bond must join its new profile.
            "autoconnect-slaves=1",
        ],
    }
    files = {
        _file_name(bridge): _format_sections(upper),
        _file_name(interface.name): _format_sections(port),
    }
    return Change(
        trial={TRIAL_DIRECTORY / name: text for name, text in files.items()},
        kept={PERSISTENT_DIRECTORY / name: text for name, text in files.items()},
        begin=(_RELOAD, ("nmcli", "connection", "up", f"vmpool-{interface.name}")),
        keep=(_RELOAD,),
        undo=(_RELOAD, (*DELETE, bridge), ("nmcli", "connection", "up", "uuid", known["uuid"])),
    )


def connection_change(connection: Connection) -> Change:
    """Return the change that creates a bridge with a VLAN or a bond as its uplink.

    The bridge, which has no IP configuration, the uplink and each bond member get a persistent
    keyfile. There are no trial files.
    """
    bridge, port = connection.bridge, connection.port
    sections = {
        bridge: {
            "connection": _connection_section(bridge, "bridge", bridge),
            "bridge": ["stp=false"],
            "ethernet": [f"mtu={connection.mtu}"],
            "ipv4": ["method=disabled"],
            "ipv6": ["method=disabled"],
        }
    }
    if connection.members:
        options = [f"mode={connection.linux_mode}", "miimon=100", f"xmit_hash_policy={HASH_POLICY}"]
        sections[port] = {
            "connection": _port_section(port, "bond", bridge, "bridge"),
            "bond": options,
        }
        for name in connection.members:
            sections[name] = {"connection": _port_section(name, "ethernet", port, "bond")}
    else:
        vlan = [f"id={connection.tag}", f"parent={connection.device}"]
        sections[port] = {"connection": _port_section(port, "vlan", bridge, "bridge"), "vlan": vlan}
    # A bond comes up with its members.
    ups = (("nmcli", "connection", "up", f"vmpool-{x}") for x in connection.members or (port,))
    return Change(
        kept={
            PERSISTENT_DIRECTORY / _file_name(name): _format_sections(text)
            for name, text in sections.items()
        },
        begin=(_RELOAD, *ups),
        undo=(_RELOAD, (*DELETE, port), (*DELETE, bridge)),
    )


def _ip_settings(section: str, lines: Sequence[str], current: Configuration) -> dict[str, str]:
    """Return the bridge's settings for the section "ipv4" or "ipv6".

    NetworkManager derives route metrics, DHCP identities and SLAAC addresses from the type or the
    name of an interface, so their current values are set explicitly.
    """
    metric = default_metric(current.entries, IPV4 if section == "ipv4" else IPV6)
    # NetworkManager adds 20,000 while its connectivity check fails.
    defaults = {"method": "auto", "route-metric": str(metric % 20_000 or _ETHERNET_METRIC)}
    settings = defaults | _settings(lines)
    for option, key in _DHCP_IDENTITY[section].items():
        if found := re.search(rf"\b{option} = ([0-9a-f:]+)$", current.leases, re.MULTILINE):
            is_number = key == "dhcp-iaid"
            settings[key] = str(int(found[1].replace(":", ""), 16)) if is_number else found[1]
    addresses = _private_slaac_addresses(current)
    if section == "ipv6" and addresses and settings["method"] == "auto" and "token" not in settings:
        # A profile has only one token, so the addresses in further prefixes become static.
        token = IPv6Address(int(addresses[0]) % 2**64)
        settings |= {"addr-gen-mode": "eui64", "token": str(token)}
        for address in addresses[1:]:
            key = next(f"address{n}" for n in count(1) if f"address{n}" not in settings)
            settings[key] = f"{address}/64"
    return settings


def _private_slaac_addresses(current: Configuration) -> list[IPv6Address]:
    """Return the SLAAC addresses that are not derived from a MAC address, global ones first."""
    pattern = r"^address\w*\s*=\s*([0-9a-fA-F:]+)/64"
    static = [IPv6Address(each) for each in re.findall(pattern, current.profile, re.MULTILINE)]
    # NetworkManager creates all of its addresses with `noprefixroute`.
    matches = (re.match(r"(\S+)/64 .* noprefixroute", entry.text) for entry in current.entries)
    addresses = sorted(IPv6Address(found[1]) for found in matches if found)
    return [each for each in addresses if each not in static and each.packed[11:13] != b"\xff\xfe"]


def _check_dependents(keyfiles: Mapping[Path, str], profile_uuid: str, interface: str) -> None:
    """Refuse a VLAN or a bond member that would activate the original profile at boot."""
    for file, text in keyfiles.items():
        for line in split_lines(file, text):
            if re.match(rf"(parent|master|controller)\s*=\s*{re.escape(profile_uuid)}", line.text):
                raise line.refusal(
                    f"refers to the profile that the bridge replaces. Write {interface} instead "
                    "of the UUID, and run `nmcli connection reload`"
                )


def _settings(lines: Sequence[str]) -> dict[str, str]:
    pairs = (line.split("=", 1) for line in lines if "=" in line)
    return {key.strip(): value.strip() for key, value in pairs}


def _port_section(name: str, kind: str, controller: str, controller_type: str) -> list[str]:
    return [
        *_connection_section(name, kind, name),
        f"master={controller}",
        f"slave-type={controller_type}",
    ]


def _file_name(name: str) -> str:
    return f"vmpool-{name}.nmconnection"


def _connection_section(name: str, kind: str, interface: str) -> list[str]:
    return [
        f"id=vmpool-{name}",
        f"uuid={uuid.uuid5(_UUID_NAMESPACE, name)}",
        f"type={kind}",
        f"interface-name={interface}",
        f"autoconnect-priority={_PRIORITY}",
    ]


def _parse_sections(text: str) -> dict[str, list[str]]:
    sections: dict[str, list[str]] = {}
    name = ""
    for line in text.splitlines():
        if line.startswith("["):
            name = line.strip("[] ")
            sections[name] = []
        elif line and name:
            sections[name].append(line)
    # Sections that begin with a dot are NetworkManager's internal state.
    return {name: lines for name, lines in sections.items() if not name.startswith(".")}


def _format_sections(sections: dict[str, list[str]]) -> str:
    return "\n".join(
        "".join(f"{line}\n" for line in (f"[{name}]", *lines)) for name, lines in sections.items()
    )
