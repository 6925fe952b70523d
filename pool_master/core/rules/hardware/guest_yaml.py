"""Checks the YAML that users give to cloud-init, and finds the addresses in network data.

No error quotes the text, which may contain passwords.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_interface
from itertools import islice
from typing import Any, Final

import yaml

from shared.limits.names import is_guest_address
from shared.xenapi.errors import InvalidValue

DEPTH_MAX: Final = 50
NETWORK_BYTES_MAX: Final = 64 << 10
_ADDRESSES_MAX: Final = 16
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
        raise InvalidValue("cloud_init.network_config", f"more than {NETWORK_BYTES_MAX} bytes")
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


def first_nic_addresses(data: bytes, mac: str) -> tuple[str, ...]:
    """Return the addresses that network data gives the NIC `mac`, or else its first unnamed NIC."""
    nics = list(_nics(read_network_config(data)))
    named = [addresses for own, addresses in nics if own.lower() == mac != ""]
    unnamed = [addresses for own, addresses in nics if not own]
    candidates = named[0] if named else unnamed[0] if unnamed else []
    found = []
    for text in candidates:
        with suppress(ValueError):
            found.append(str(ip_interface(text).ip))
    return tuple(filter(is_guest_address, found))


def has_static_addresses(data: bytes) -> bool:
    """Return whether network data gives any NIC an address."""
    return any(any(addresses) for _, addresses in _nics(read_network_config(data)))


def _nics(config: dict[str, Any]) -> Iterator[tuple[str, list[str]]]:
    """Yield the MAC address, or "", and the addresses of each NIC in version 2 or version 1."""
    ethernets = _mapping(config.get("ethernets"))
    for nic in (_mapping(ethernets[name]) for name in sorted(ethernets)):
        # netplan allows an address as the key of its options.
        entries = (next(iter(x), "") if isinstance(x, dict) else x for x in _list(nic, "addresses"))
        yield _text(_mapping(nic.get("match")).get("macaddress")), [*map(_text, entries)]
    for nic in map(_mapping, _list(config, "config")):
        if nic.get("type") == "physical":
            subnets = map(_mapping, _list(nic, "subnets"))
            yield _text(nic.get("mac_address")), [_text(x.get("address")) for x in subnets]


def _mapping(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _list(parent: dict[str, Any], key: str) -> Iterator[Any]:
    value = parent.get(key)
    return islice(value if isinstance(value, list) else (), _ADDRESSES_MAX)


def _text(value: object) -> str:
    return value if isinstance(value, str) else ""
