"""Lists the host's bridges and NICs, and creates the internal bridges between VMs.

An internal bridge is marked by its interface group from the moment it is created, and is not
reported as a network of the host. It exists until the next boot.
"""

import os
import re
import shutil
import socket
import struct
from collections.abc import Iterable
from fcntl import ioctl
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from host_agent.core.networks.links import INTERNAL_GROUP
from host_agent.shell.networks.enforcement import ignore_router_advertisements, restrict_arp_replies
from shared.limits.names import InterfaceName, is_interface_name, validate
from shared.process.programs import run_for_error
from shared.protocol.messages import HostNetwork, NicConfig
from shared.xenapi.errors import OperationNotAllowed

INTERFACES: Final = Path("/sys/class/net")
VLANS: Final = Path("/proc/net/vlan")
ETHERNET: Final = "1"
GROUP: Final = str(INTERNAL_GROUP)
_COMMAND_TIMEOUT_S: Final = 10.0
# The ioctl requests that read an interface's address and netmask (netdevice(7)).
_SIOCGIFADDR: Final = 0x8915
_SIOCGIFNETMASK: Final = 0x891B


def host_bridges(interfaces: Path = INTERFACES) -> tuple[HostNetwork, ...]:
    """Return the host's non-internal bridges, sorted by name.

    Each has its MAC address and MTU, and the device, VLAN tag and link state of its first uplink.
    The MTU is at most that of the uplink. `device` is "" for a bridge without an uplink. IP
    addresses are not filled in (see `with_addresses`).
    """
    if not interfaces.is_dir():
        return ()
    found = (path for path in sorted(interfaces.iterdir()) if (path / "bridge").is_dir())
    return tuple(
        _read_bridge(path) for path in found if read_attribute(path / "netdev_group") != GROUP
    )


def with_addresses(bridges: Iterable[HostNetwork]) -> tuple[HostNetwork, ...]:
    """Return the bridges with this host's IPv4 address and netmask on each, or "" if none."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        return tuple(
            replace(
                each,
                ip=_query_address(sock, each.bridge, _SIOCGIFADDR),
                netmask=_query_address(sock, each.bridge, _SIOCGIFNETMASK),
            )
            for each in bridges
        )


def _query_address(sock: socket.socket, interface: str, request: int) -> str:
    try:
        result = ioctl(sock, request, struct.pack("256s", interface.encode()))
    except OSError:  # The interface has no IPv4 address.
        return ""
    return socket.inet_ntoa(result[20:24])


def host_interfaces(interfaces: Path = INTERFACES) -> tuple[str, ...]:
    """Return the names of the interfaces through which this host reaches other hosts.

    These are the physical NICs and the bridge ports, except tap devices. A host in a container may
    have neither. The result is then every interface that is not a tap device, a bridge or the
    loopback interface.
    """
    non_taps = [path for path in interfaces.iterdir() if not (path / "tun_flags").exists()]
    preferred = [
        path for path in non_taps if (path / "device").exists() or (path / "brport").exists()
    ]
    fallback = [path for path in non_taps if not (path / "bridge").exists() and path.name != "lo"]
    return tuple(path.name for path in preferred or fallback)


def free_interfaces(interfaces: Path = INTERFACES) -> dict[str, str]:
    """Return the MAC address of each wired Ethernet NIC outside a bridge or bond, by name."""
    if not interfaces.is_dir():
        return {}
    return {
        path.name: read_attribute(path / "address")
        for path in sorted(interfaces.iterdir())
        if _is_hardware(path)
        and read_attribute(path / "type") == ETHERNET
        and not any((path / name).exists() for name in ("master", "wireless", "bonding"))
    }


def is_internal(bridge: InterfaceName) -> bool:
    """Return whether a bridge is an internal, guest-only bridge that vmpool has created."""
    return read_attribute(INTERFACES / bridge / "netdev_group") == GROUP


def can_create_bridges() -> bool:
    """Return whether this process is able to create bridges."""
    return os.geteuid() == 0 and shutil.which("ip") is not None


def create_internal_bridges(nics: Iterable[NicConfig]) -> None:
    """Create and bring up the missing internal bridges that these guest NICs need.

    NICs that are not internal, or that name a libvirt network, are skipped. So that guests cannot
    reach the host, a new bridge gets no IP address, ignores router advertisements, and does not
    answer ARP requests for the host's addresses.

    Raises:
        OperationNotAllowed: The `ip` command has failed.
        InvalidValue: A bridge name is invalid.
    """
    for nic in nics:
        if not nic.is_internal or nic.network:
            continue
        bridge = validate(nic.bridge, is_interface_name, "bridge")
        if (INTERFACES / bridge).exists():
            continue
        create = ("link", "add", "name", bridge, "group", GROUP, "type", "bridge")
        # In one command, the kernel would apply "up" first, and generate an IPv6 address.
        prepare = ("link", "set", "dev", bridge, "mtu", str(nic.mtu), "addrgenmode", "none")
        for arguments in (create, prepare, ("link", "set", "dev", bridge, "up")):
            why = run_for_error(("ip", *arguments), timeout_s=_COMMAND_TIMEOUT_S)
            # The start of another VM may have created the bridge concurrently.
            if why and not (INTERFACES / nic.bridge).exists():
                raise OperationNotAllowed(f"cannot create the bridge {nic.bridge}: {why}")
        ignore_router_advertisements(bridge)
        restrict_arp_replies(bridge)


def merge_libvirt_networks(
    bridges: tuple[HostNetwork, ...], networks: list[HostNetwork]
) -> tuple[HostNetwork, ...]:
    """Return the bridges and libvirt's networks as one list, sorted by bridge name.

    A bridge that belongs to a libvirt network gets that network's name.
    """
    by_name = {bridge.bridge: bridge for bridge in bridges}
    for network in networks:
        seen = by_name.get(network.bridge, network)
        by_name[network.bridge] = replace(seen, libvirt_network=network.libvirt_network)
    return tuple(by_name[name] for name in sorted(by_name))


def uplinks_of(bridge: Path) -> list[str]:
    """Return the sorted names of the NICs, bonds and VLANs in the bridge with this sysfs directory."""
    try:
        ports = sorted(port.name for port in (bridge / "brif").iterdir())
    except OSError:  # The bridge was removed after it was listed.
        return []
    return [port for port in ports if is_uplink(bridge.parent / port)]


def _read_bridge(path: Path) -> HostNetwork:
    uplink = next(iter(uplinks_of(path)), "")
    # A bridge whose MTU was set explicitly does not follow its uplink.
    mtus = [read_attribute(path.parent / name / "mtu") for name in (path.name, uplink) if name]
    device, vlan = _vlan_parent(path.parent, uplink)
    found = HostNetwork(
        bridge=path.name,
        device=device,
        vlan=vlan,
        mac=read_attribute(path / "address"),
        mtu=min((int(mtu) for mtu in mtus if mtu.isdigit()), default=1500),
    )
    return _with_link_state(found, path.parent / uplink) if uplink else found


def _vlan_parent(interfaces: Path, uplink: str) -> tuple[str, int]:
    """Return (parent interface, VLAN tag) for a VLAN interface, otherwise (uplink, -1)."""
    parents = [path.name.removeprefix("lower_") for path in (interfaces / uplink).glob("lower_*")]
    tag = re.search(r"\bVID: (\d+)", read_attribute(VLANS / uplink)) if uplink else None
    return (parents[0], int(tag[1])) if tag and parents else (uplink, -1)


def _with_link_state(network: HostNetwork, uplink: Path) -> HostNetwork:
    speed = read_attribute(uplink / "speed")  # -1 without a carrier; absent for virtual interfaces.
    return replace(
        network,
        # Not readable while the interface is down.
        has_carrier=read_attribute(uplink / "carrier") == "1",
        speed_mbps=int(speed) if speed.isdigit() else 0,
        is_full_duplex=read_attribute(uplink / "duplex") == "full",
    )


def is_uplink(port: Path) -> bool:
    """Return whether a bridge port leads out of the machine: a NIC, a bond or a VLAN."""
    is_vlan = "DEVTYPE=vlan" in read_attribute(port / "uevent").splitlines()
    return is_vlan or _is_hardware(port) or (port / "bonding").exists()


def _is_hardware(path: Path) -> bool:
    """Return whether an interface is a physical NIC, or a container's veth named eth*."""
    is_plain = "DEVTYPE=" not in read_attribute(path / "uevent") and not (path / "bridge").exists()
    return (path / "device").exists() or (path.name.startswith("eth") and is_plain)


def read_attribute(path: Path) -> str:
    """Return the text of a small file, or "" if it is unreadable, as is the carrier of a down link."""
    try:
        return path.read_text(encoding="ascii").strip()
    except OSError:
        return ""
