"""Derives the host state that guests need from libvirt's status files.

libvirt rewrites the status file of a running domain or network after each change, and restores its
own state from that file. The files are therefore current, and readable while libvirtd hangs.

See docs/design/host-health.md#drift.
"""

from dataclasses import dataclass
from ipaddress import ip_interface
from typing import Final
from xml.etree.ElementTree import Element, SubElement, tostring

import defusedxml.ElementTree

from host_agent.core.domains.nic_locks import OWN_ADDRESSES, TRUNKS, TRUNKS_AND_UNTAGGED, WITH_IPV6
from host_agent.core.domains.scheduling import cpu_map
from host_agent.core.domains.xml import METADATA_NAMESPACE
from host_agent.core.networks.links import Address

_LOCKS: Final = (OWN_ADDRESSES, WITH_IPV6, TRUNKS, TRUNKS_AND_UNTAGGED)
# Only an adopted domain can have these. Its port is then not a plain port of a Linux bridge.
_SPECIAL_PORTS: Final = (".//virtualport", ".//vlan", ".//source[@macTableManager='libvirt']")


@dataclass(frozen=True, slots=True, kw_only=True)
class Nic:
    """A NIC with a tap device in a bridge.

    Attributes:
        network: The libvirt network, or "".
        mtu: 0 if the domain leaves it to the bridge.
        is_cut: The NIC is meant to be disconnected.
        binding: The `<filterbinding>` XML of its VIF lock, or "".
        limit: libvirt's `average` and `burst` for outbound traffic, or None.
    """

    tap: str
    mac: str
    bridge: str
    network: str
    mtu: int
    is_cut: bool
    is_isolated: bool
    binding: str
    limit: tuple[int, int] | None

    @property
    def port(self) -> str:
        """A key for the NIC's port in its bridge."""
        return f"{self.tap} {self.mac} {self.bridge}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Guest:
    """A domain of the pool that has a process.

    Attributes:
        scheduler: The weight and the cap that are set, by the names of libvirt's parameters.
        affinities: The permitted host CPUs of each pinned VCPU, by thread ID.
        has_job: libvirt is saving, dumping or migrating the guest, and accepts no change.
    """

    uuid: str
    name: str
    pid: int
    is_arriving: bool
    nics: tuple[Nic, ...]
    scheduler: dict[str, int]
    affinities: dict[int, frozenset[int]]
    has_job: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class VirtualNetwork:
    """An active libvirt network. `mode` is its forward mode, or "" if it is isolated."""

    mode: str
    addresses: tuple[Address, ...]
    has_dnsmasq: bool
    uses_nftables: bool


def parse_guest(xml: str) -> Guest | None:
    """Parse a domain's status file. Return None if it is foreign, or is starting or stopping."""
    status = defusedxml.ElementTree.fromstring(xml)
    domain, reason = status.find("domain"), status.get("reason")
    if domain is None or domain.find(f"metadata/{{{METADATA_NAMESPACE}}}domain") is None:
        return None
    if status.get("state") in {"shutoff", "shutdown"} or reason == "starting up":
        return None
    nics = (_parse_nic(x, domain) for x in domain.iterfind("devices/interface"))
    scheduler = {
        name: int(domain.findtext(f"cputune/{name.removeprefix('cpu_')}", "0"))
        for name in ("cpu_shares", "global_quota", "global_period")
    }
    masks = {
        int(x.get("pid")): _attribute(domain, f"cputune/vcpupin[@vcpu='{x.get('id')}']", "cpuset")
        or _attribute(domain, "vcpu", "cpuset")
        for x in status.iterfind("vcpus/vcpu[@pid]")
    }
    return Guest(
        uuid=domain.findtext("uuid", ""),
        name=domain.findtext("title") or domain.findtext("name", ""),
        pid=int(status.get("pid", "0")),
        is_arriving=_attribute(status, "job", "async") == "migration in",
        has_job=_attribute(status, "job", "async") not in {"", "none"},
        nics=tuple(filter(None, nics)),
        scheduler={name: value for name, value in scheduler.items() if value > 0},
        affinities={
            thread: frozenset(cpu for cpu, is_set in enumerate(cpu_map(mask)) if is_set)
            for thread, mask in masks.items()
            if mask and thread
        },
    )


def _parse_nic(interface: Element, domain: Element) -> Nic | None:
    tap, mac = _attribute(interface, "target", "dev"), _attribute(interface, "mac", "address")
    bridge = _attribute(interface, ".//source[@bridge]", "bridge")
    if not (tap and bridge) or any(interface.find(x) is not None for x in _SPECIAL_PORTS):
        return None
    binding, rules = Element("filterbinding"), interface.find("filterref")
    if rules is not None and rules.get("filter") in _LOCKS:
        SubElement(binding, "owner").extend(x for x in domain if x.tag in {"name", "uuid"})
        SubElement(binding, "portdev", name=tap)
        SubElement(binding, "mac", address=mac)
        binding.append(rules)
    average, burst = (
        int(_attribute(interface, "bandwidth/outbound", x) or 0) for x in ("average", "burst")
    )
    return Nic(
        tap=tap,
        mac=mac,
        bridge=bridge,
        network=_attribute(interface, "source", "network"),
        mtu=int(_attribute(interface, "mtu", "size") or 0),
        is_cut=_attribute(interface, "link", "state") == "down",
        is_isolated=_attribute(interface, ".//port", "isolated") == "yes",
        binding=tostring(binding, encoding="unicode") if len(binding) else "",
        limit=(average, burst) if average else None,
    )


def parse_network(xml: str) -> VirtualNetwork:
    """Parse the status file of a libvirt network."""
    status = defusedxml.ElementTree.fromstring(xml)
    addresses = tuple(
        ip_interface(f"{x.get('address')}/{size}")
        for x in status.iterfind("network/ip")
        if (size := x.get("prefix") or x.get("netmask"))
    )
    has_dns = bool(addresses) and _attribute(status, "network/dns", "enable") != "no"
    return VirtualNetwork(
        mode=_attribute(status, "network/forward", "mode"),
        addresses=addresses,
        has_dnsmasq=has_dns or status.find("network/ip/dhcp/*") is not None,
        uses_nftables=_attribute(status, "firewall", "backend") == "nftables",
    )


def _attribute(parent: Element, path: str, name: str) -> str:
    element = parent.find(path)
    return "" if element is None else element.get(name, "")
