"""Checks the YAML that users give to cloud-init, and finds the addresses in network data.

No error quotes the text, which may contain passwords.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_interface
from itertools import chain, islice
from typing import Any, Final, NamedTuple

import yaml

from shared.limits.names import is_guest_address
from shared.xenapi.errors import InvalidValue
from shared.xenapi.wording import format_size

DEPTH_MAX: Final = 50
NETWORK_BYTES_MAX: Final = 64 << 10
_ADDRESSES_MAX: Final = 16
_NICS_MAX: Final = 16
_INTERFACES_MAX: Final = 256
_ENTRIES_MAX: Final = 512
_CLOUD_CONFIG: Final = b"#cloud-config"
# These have other formats, although they start in the same way.
_OTHER_HEADERS: Final = (b"#cloud-config-archive", b"#cloud-config-jsonp")
# cloud-init ignores data whose header follows a byte order mark or YAML's document marker.
_HIDDEN_HEADER: Final = re.compile(rb"(\xef\xbb\xbf|\xff\xfe|\xfe\xff|---)\s*#cloud-config")


def validate_user_data(data: bytes) -> None:
    """Raise InvalidValue for a #cloud-config that is no YAML mapping. Other formats pass."""
    head = data.lstrip()[:32].lower()
    if _HIDDEN_HEADER.match(head.replace(b"\0", b"")):
        reason = "save it as UTF-8 without a byte order mark, and with no --- before the header"
        raise InvalidValue("cloud_init.user_data", f"a #cloud-config that guests ignore ({reason})")
    if head.startswith(_CLOUD_CONFIG) and not head.startswith(_OTHER_HEADERS):
        _load(data, "user_data")


def read_network_config(data: bytes) -> dict[str, Any]:
    """Return network data without its optional key `network`, or raise InvalidValue."""
    if len(data) > NETWORK_BYTES_MAX:
        raise InvalidValue(
            "cloud_init.network_config", f"more than {format_size(NETWORK_BYTES_MAX)}"
        )
    root = _load(data, "network_config")
    config = _mapping(root.get("network", root))
    if data and config.get("version") not in ("1", "2") and config.get("config") != "disabled":
        raise InvalidValue("cloud_init.network_config", "YAML without `version: 1` or `version: 2`")
    return config


def _load(data: bytes, key: str) -> dict[str, Any]:
    """Return a YAML mapping whose scalars are strings. Merge keys could exhaust the memory."""
    try:
        depth = 0
        for event in yaml.parse(data, yaml.CBaseLoader):
            depth += isinstance(event, yaml.CollectionStartEvent)
            depth -= isinstance(event, yaml.CollectionEndEvent)
            if depth > DEPTH_MAX:
                raise InvalidValue(f"cloud_init.{key}", f"nested more than {DEPTH_MAX} levels deep")
            if (getattr(event, "tag", None) or "").startswith("!") and event.tag != "!":
                where = f"line {event.start_mark.line + 1}"
                raise InvalidValue(f"cloud_init.{key}", f"YAML with a tag in {where}: quote the !")
        found = yaml.load(data, yaml.CBaseLoader)  # noqa: S506 - it builds only strings and containers
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        where = f" in line {mark.line + 1}, column {mark.column + 1}" if mark else ""
        raise InvalidValue(f"cloud_init.{key}", f"invalid YAML{where}") from None
    except yaml.YAMLError:
        raise InvalidValue(f"cloud_init.{key}", "YAML that is not UTF-8 text") from None
    if found and not isinstance(found, dict):
        raise InvalidValue(f"cloud_init.{key}", "YAML that is no mapping of keys to values")
    return found or {}


class NicAddress(NamedTuple):
    """A static address on the NIC at `position`. If it `is_bound` to a MAC address, no copy gets it."""

    address: str
    position: int
    is_bound: bool


class _Interface(NamedTuple):
    """A NIC, or a bond, VLAN or bridge on top of the interfaces whose IDs are in `members`.

    `name` is the NIC's name in the guest, or "" if a pattern or a driver selects it.
    """

    addresses: list[str]
    members: Sequence[str] = ()
    name: str = ""
    mac: str = ""


def nic_addresses(data: bytes, macs: Sequence[str] = ()) -> list[NicAddress]:
    """Return the static addresses that network data gives a guest with these NICs, in NIC order.

    The address of a bond, a VLAN or a bridge is listed for each NIC below it, and so is an address
    for each NIC that may have its interface's name.
    """
    interfaces = _interfaces(read_network_config(data))
    positions, found = _nic_positions(interfaces, macs), list[NicAddress]()
    for key, interface in interfaces.items():
        addresses = [*_parse_addresses(interface.addresses)]
        for nic in _lower_interfaces(interfaces, key) if addresses else ():
            is_bound = bool(interfaces[nic].mac)
            found += (NicAddress(x, n, is_bound) for n in positions.get(nic, ()) for x in addresses)
            if len(found) > _ENTRIES_MAX:
                reason = f"more than {_ENTRIES_MAX} static addresses, counted for each NIC"
                raise InvalidValue("cloud_init.network_config", reason)
    return sorted(dict.fromkeys(found), key=lambda x: x.position)


def has_static_addresses(data: bytes) -> bool:
    """Return whether network data gives any interface an address."""
    return any(any(x.addresses) for x in _interfaces(read_network_config(data)).values())


def _parse_addresses(texts: list[str]) -> Iterator[str]:
    for text in texts:
        with suppress(ValueError):
            if is_guest_address(address := str(ip_interface(text).ip)):
                yield address


def _lower_interfaces(interfaces: dict[str, _Interface], key: str) -> list[str]:
    """Return the IDs of an interface and of all that are below it."""
    found, seen = [key], {key}
    for each in found:
        found += [x for x in dict.fromkeys(interfaces[each].members) if x not in seen]
        seen.update(interfaces[each].members)
    return found


def _nic_positions(
    interfaces: dict[str, _Interface], macs: Sequence[str]
) -> dict[str, Sequence[int]]:
    """Return the positions that each NIC may have among the VM's NICs.

    Names such as ens4 follow the PCI addresses, so they give only the order of the NICs.
    """
    found, ordered = dict[str, Sequence[int]](), list[tuple[list[str], str]]()
    for key, nic in interfaces.items():
        if nic.mac:
            found[key] = [n for n, mac in enumerate(macs) if mac.lower() == nic.mac.lower()]
        elif numbered := re.fullmatch(r"eth([0-9]{1,2})", nic.name):
            found[key] = [int(numbered[1])]
        elif nic.name:
            ordered.append(([x.zfill(9) for x in re.split(r"([0-9]+)", nic.name)], key))
    taken = {n for positions in found.values() for n in positions}
    unused = (n for n in range(_NICS_MAX) if n not in taken)
    free = [n for i, n in enumerate(unused) if n < len(macs) or i < len(ordered)]
    spare = max(0, len(free) - len(ordered))
    found |= {key: free[i : i + spare + 1] for i, (_, key) in enumerate(sorted(ordered))}
    patterns = (key for key, x in interfaces.items() if key not in found and not x.members)
    return found | dict.fromkeys(patterns, range(max(1, len(macs))))


def _interfaces(config: dict[str, Any]) -> dict[str, _Interface]:
    """Return the interfaces of version 2 or version 1 by their IDs, without the loopback device."""
    found = dict(islice(chain(_version_2(config), _version_1(config)), _INTERFACES_MAX))
    members = [x for interface in found.values() for x in interface.members if x not in found]
    found |= {x: _Interface([], name=x) for x in members[:_NICS_MAX]}
    known = {key: x for key, x in found.items() if x.name != "lo"}
    return {
        key: x._replace(members=[member for member in x.members if member in known])
        for key, x in known.items()
    }


def _version_2(config: dict[str, Any]) -> Iterator[tuple[str, _Interface]]:
    for kind in ("ethernets", "bonds", "bridges", "vlans"):
        for key, value in _mapping(config.get(kind)).items():
            entry, match = _mapping(value), _mapping(_mapping(value).get("match"))
            # netplan allows an address as the key of its options.
            listed = _list(entry, "addresses")
            addresses = [_text(next(iter(x), "") if isinstance(x, dict) else x) for x in listed]
            if kind == "ethernets":
                name = _text(match.get("name")) if match else key
                name = "" if re.search(r"[*?[]", name) else name
                yield key, _Interface(addresses, name=name, mac=_text(match.get("macaddress")))
            elif members := _texts(entry.get("link"), *_list(entry, "interfaces")):
                yield key, _Interface(addresses, members)


def _version_1(config: dict[str, Any]) -> Iterator[tuple[str, _Interface]]:
    for entry in map(_mapping, _list(config, "config", _INTERFACES_MAX)):
        key = _text(entry.get("name"))
        addresses = [_text(_mapping(x).get("address")) for x in _list(entry, "subnets")]
        lower = (*_list(entry, "bond_interfaces"), *_list(entry, "bridge_interfaces"))
        if entry.get("type") == "physical":
            yield key, _Interface(addresses, name=key, mac=_text(entry.get("mac_address")))
        elif members := _texts(entry.get("vlan_link"), *lower):
            yield key, _Interface(addresses, members)


def _mapping(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _list(parent: dict[str, Any], key: str, limit: int = _ADDRESSES_MAX) -> Iterator[Any]:
    value = parent.get(key)
    return islice(value if isinstance(value, list) else (), limit)


def _texts(*values: object) -> list[str]:
    return [*filter(None, map(_text, values))]


def _text(value: object) -> str:
    return value if isinstance(value, str) else ""
