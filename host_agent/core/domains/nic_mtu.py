"""Reads and limits the MTUs of the interfaces in a domain's XML."""

from collections.abc import Iterator, Mapping
from xml.etree.ElementTree import Element, tostring

import defusedxml.ElementTree

from host_agent.core.domains.xml import read_metadata


def smallest_mtus(xml: str) -> dict[str, int]:
    """Return the smallest MTU of the domain's interfaces on each bridge, by the bridge's name."""
    found: dict[str, int] = {}
    for bridge, _, size in _mtu_elements(defusedxml.ElementTree.fromstring(xml), xml):
        found[bridge] = min(size, found.get(bridge, size))
    return found


def with_mtu_limits(xml: str, limits: Mapping[str, int]) -> str:
    """Return the domain's XML in which no interface exceeds the limit of its bridge, if any."""
    domain: Element = defusedxml.ElementTree.fromstring(xml)
    for bridge, mtu, size in _mtu_elements(domain, xml):
        mtu.set("size", str(min(size, limits.get(bridge, size))))
    return tostring(domain, encoding="unicode")


def interface_mtu(xml: str) -> int:
    """Return the MTU of one `<interface>`, or 0 if it has none, as in some adopted domains."""
    mtu = defusedxml.ElementTree.fromstring(xml).find("mtu")
    return 0 if mtu is None else int(mtu.get("size", "0"))


def _mtu_elements(domain: Element, xml: str) -> Iterator[tuple[str, Element, int]]:
    """Yield the bridge, the `<mtu>` element and its size for each interface that has these.

    Only vmpool's metadata names the bridge of a libvirt network.
    """
    metadata = read_metadata(xml)
    bridges = {nic.network: nic.bridge for nic in metadata.config.nics} if metadata else {}
    for interface in domain.iterfind("devices/interface"):
        source, mtu = interface.find("source"), interface.find("mtu")
        if source is None or mtu is None or not mtu.get("size", "").isdecimal():
            continue
        if bridge := source.get("bridge") or bridges.get(source.get("network", "?")):
            yield bridge, mtu, int(mtu.get("size", ""))
