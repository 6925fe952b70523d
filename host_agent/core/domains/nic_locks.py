"""Builds the XML for a NIC's network and its VIF locking: unlocked, disabled or locked.

A locked VIF may send only from its own addresses. libvirt's built-in filter `clean-traffic`
enforces that, also for the MAC address, but passes only IPv4. For IPv6 and for VLAN trunks, the
agent defines vmpool's own filters when it connects to libvirt. address_locks.py checks the addresses
that these filters cannot see.
"""

from typing import Final
from xml.etree.ElementTree import Element, SubElement, tostring

import defusedxml.ElementTree

from shared.protocol.devices import NicConfig

OWN_ADDRESSES: Final = "clean-traffic"
WITH_IPV6: Final = "vmpool-clean-traffic"
TRUNKS: Final = "vmpool-trunks"
TRUNKS_AND_UNTAGGED: Final = "vmpool-trunks-and-untagged"
# The IPv4 address for an IPv6-only guest. Only a DHCP request can have it as its source.
NO_IPV4: Final = "0.0.0.0"  # noqa: S104 - nothing is bound to it
# The ICMPv6 code of the neighbor discovery that address_locks.py has checked.
CHECKED_CODE: Final = 118
# Router advertisements (134) and redirects (137) never pass. They claim the traffic of others.
_DISCOVERY: Final = "\n".join(
    f"""\
  <rule action='return' direction='out' priority='50'>
    <ipv6 protocol='icmpv6' type='{kind}' code='{CHECKED_CODE}'/>
  </rule>"""
    for kind in (133, 135, 136)
)
_MULTICAST_REPORTS: Final = "\n".join(
    f"""\
  <rule action='return' direction='out' priority='100'>
    <ipv6 srcipaddr='{source}' srcipmask='{mask}' protocol='icmpv6' type='{kind}'/>
  </rule>"""
    for source, mask in (("FE80::", 10), ("::", 128))
    for kind in (131, 132, 143)
)
FILTERS: Final = (
    f"""\
<filter name='vmpool-no-ipv6-spoofing' chain='ipv6-ip' priority='-610'>
  <uuid>6b1f7a52-9f0e-4a53-8d5c-2f3c0a9be601</uuid>
{_DISCOVERY}
  <rule action='drop' direction='out' priority='60'>
    <ipv6 protocol='icmpv6' type='133' typeend='137'/>
  </rule>
  <rule action='return' direction='out' priority='100'>
    <ipv6 srcipaddr='FE80::' srcipmask='10' protocol='udp'/>
  </rule>
{_MULTICAST_REPORTS}
  <rule action='return' direction='out' priority='500'>
    <ipv6 srcipaddr='$IPV6'/>
  </rule>
  <rule action='drop' direction='out' priority='1000'/>
</filter>
""",
    f"""\
<filter name='{WITH_IPV6}' chain='root'>
  <uuid>6b1f7a52-9f0e-4a53-8d5c-2f3c0a9be602</uuid>
  <filterref filter='no-mac-spoofing'/>
  <filterref filter='no-ip-spoofing'/>
  <rule action='accept' direction='out' priority='-650'>
    <mac protocolid='ipv4'/>
  </rule>
  <filterref filter='allow-incoming-ipv4'/>
  <filterref filter='no-arp-spoofing'/>
  <rule action='accept' direction='inout' priority='-500'>
    <mac protocolid='arp'/>
  </rule>
  <filterref filter='vmpool-no-ipv6-spoofing'/>
  <rule action='accept' direction='out' priority='-605'>
    <mac protocolid='ipv6'/>
  </rule>
  <filterref filter='allow-incoming-ipv6'/>
  <filterref filter='no-other-l2-traffic'/>
  <filterref filter='qemu-announce-self'/>
</filter>
""",
    *(
        f"""\
<filter name='{name}' chain='root'>
  <uuid>{uuid}</uuid>
  <rule action='accept' direction='inout' priority='100'>
    <vlan vlanid='$VLAN'/>
  </rule>
  <rule action='drop' direction='inout' priority='1000'>
    <{others}/>
  </rule>
</filter>
"""
        for name, uuid, others in (
            (TRUNKS, "6b1f7a52-9f0e-4a53-8d5c-2f3c0a9be603", "mac"),
            (TRUNKS_AND_UNTAGGED, "6b1f7a52-9f0e-4a53-8d5c-2f3c0a9be604", "vlan"),
        )
    ),
)
_PARTS: Final = ("link", "filterref", "source")


def add_nic_lock(interface: Element, nic: NicConfig) -> None:
    """Add the link state and the address or VLAN filter of `nic` to an `<interface>` element.

    The link is set down if `nic.is_cut`. The address filter lets the guest send only from
    `nic.addresses`. The VLAN filter passes only `nic.vlans`, in which 0 stands for untagged frames.
    If `nic` has both addresses and VLANs, only the address filter is added. An unlocked NIC without
    VLANs gets nothing.
    """
    if nic.is_cut:
        SubElement(interface, "link", state="down")
    ipv6 = [address for address in nic.addresses if ":" in address]
    ipv4 = [address for address in nic.addresses if address not in ipv6]
    if nic.addresses:
        rules = SubElement(interface, "filterref", filter=WITH_IPV6 if ipv6 else OWN_ADDRESSES)
        for address in ipv4 or [NO_IPV4]:
            SubElement(rules, "parameter", name="IP", value=address)
        for address in ipv6:
            SubElement(rules, "parameter", name="IPV6", value=address)
    elif nic.vlans:
        name = TRUNKS_AND_UNTAGGED if 0 in nic.vlans else TRUNKS
        rules = SubElement(interface, "filterref", filter=name)
        for vlan in nic.vlans:
            SubElement(rules, "parameter", name="VLAN", value=str(vlan))


def add_nic_source(interface: Element, nic: NicConfig) -> None:
    """Set the type and the source network or bridge of `nic` on an `<interface>` element.

    The network takes precedence. With neither, the type is `ethernet` and there is no source.
    """
    kind = "network" if nic.network else "bridge" if nic.bridge else "ethernet"
    interface.set("type", kind)
    if source := nic.network or nic.bridge:
        SubElement(interface, "source", {kind: source})


def nic_update_xml(xml: str, nic: NicConfig) -> str:
    """Return the `<interface>` XML that applies the network and lock of `nic` to a domain.

    The result is the interface with that MAC from the domain's `xml`, with a new source, filter and
    explicit link state. It is "" if the interface already matches, or if the domain has none with
    that MAC.
    """
    domain = defusedxml.ElementTree.fromstring(xml)
    for interface in domain.iterfind("devices/interface"):
        mac = interface.find("mac")
        if mac is None or mac.get("address", "").lower() != nic.mac:
            continue
        before = _source_of(interface), _lock_of(interface)
        for part in [part for part in interface if part.tag in _PARTS]:
            interface.remove(part)
        add_nic_source(interface, nic)
        add_nic_lock(interface, nic)
        if (_source_of(interface), _lock_of(interface)) == before:
            return ""
        if not nic.is_cut:
            SubElement(interface, "link", state="up")
        return tostring(interface, encoding="unicode")
    return ""


def read_taps(xml: str) -> dict[str, str]:
    """Return the names of a running domain's tap devices, by the guest's MAC address.

    Interfaces of type `direct` (macvtap) are left out.
    """
    taps = {}
    for interface in defusedxml.ElementTree.fromstring(xml).iterfind("devices/interface"):
        mac, target = interface.find("mac"), interface.find("target")
        if mac is not None and target is not None and interface.get("type") != "direct":
            taps[mac.get("address", "").lower()] = target.get("dev", "")
    return taps


def _source_of(interface: Element) -> tuple[str, ...]:
    source = interface.find("source")
    kind = interface.get("type", "")
    return kind, "" if source is None else source.get(kind, "")


def _lock_of(interface: Element) -> tuple[bool, list[str]]:
    """Return whether the link is down, and the sorted addresses or VLANs of the filter."""
    link = interface.find("link")
    addresses = [part.get("value", "") for part in interface.iterfind("filterref/parameter")]
    return link is not None and link.get("state") == "down", sorted(addresses)
