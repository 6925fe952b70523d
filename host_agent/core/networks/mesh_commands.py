"""The commands that build a host's part of the private networks.

Problem: a VXLAN device accepts packets from every interface of its network namespace, and a firewall
rule against that lasts only until the next flush.

Mechanism: the WireGuard device is created on the host and moved into a namespace in which it is the
only interface. Each VXLAN device is created there and moved to the host. Both keep their sockets
where they were created, so only packets that WireGuard has authenticated can reach a bridge.

See docs/design/access-control.md#private-networks.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from ipaddress import IPv4Address, ip_address
from typing import Any, Final

from host_agent.core.networks.links import INTERNAL_GROUP
from shared.protocol.guest_networks import (
    TUNNEL_PORT,
    Mesh,
    MeshPeer,
    is_tunnel_key,
    private_bridge,
)
from shared.xenapi.virtual_hardware import MTU_DEFAULT

NAMESPACE: Final = "vmpool-mesh"
WIREGUARD: Final = "vmpool-mesh"
KEEPALIVE_INTERVAL_S: Final = 10
FLOOD: Final = "00:00:00:00:00:00"
# These addresses exist only inside the namespace.
_FIRST_ADDRESS: Final = IPv4Address("10.0.0.0")
_VXLAN_BYTES: Final = 50
_VXLAN_PORT: Final = 4789
_OWN_NAME: Final = re.compile(r"(private|tunnel)[0-9a-f]{6}")

# An interface as `ip -json -details link` lists it, by name.
Interfaces = Mapping[str, Mapping[str, Any]]


def tunnel_name(tunnel_id: int) -> str:
    """Return the name of a private network's VXLAN device."""
    return f"tunnel{tunnel_id:06x}"


def mesh_address(number: int) -> str:
    """Return a host's address inside the mesh."""
    return str(_FIRST_ADDRESS + number)


def usable_peers(mesh: Mesh) -> list[MeshPeer]:
    """Return the peers whose keys are well-formed."""
    return [peer for peer in mesh.peers if is_tunnel_key(peer.key)]


def wireguard_config(mesh: Mesh, private_key: str, endpoints: Mapping[str, str]) -> str:
    """Return the input of `wg syncconf`. `endpoints` has the IP address of each resolved name."""
    lines = ["[Interface]", f"PrivateKey = {private_key}", f"ListenPort = {TUNNEL_PORT}"]
    for peer in usable_peers(mesh):
        lines += ["[Peer]", f"PublicKey = {peer.key}", f"AllowedIPs = {mesh_address(peer.number)}"]
        lines.append(f"PersistentKeepalive = {KEEPALIVE_INTERVAL_S}")
        if peer.address in endpoints:
            ip = ip_address(endpoints[peer.address])
            lines.append(f"Endpoint = {ip if ip.version == 4 else f'[{ip}]'}:{TUNNEL_PORT}")
    return "\n".join([*lines, ""])


def obsolete_interfaces(mesh: Mesh, host: Interfaces) -> list[str]:
    """Return the bridges and tunnels of networks that are gone, and tunnels with another address."""
    wanted = {name for x in mesh.networks for name in (private_bridge(x), tunnel_name(x))}
    address = mesh_address(mesh.number)
    return [
        name
        for name, link in host.items()
        if _OWN_NAME.fullmatch(name) and link.get("group") == str(INTERNAL_GROUP)
        if name not in wanted
        or link["linkinfo"].get("info_data", {}).get("local", address) != address
    ]


def namespace_commands(mesh: Mesh, host: Interfaces, host_pid: int) -> Iterator[str]:
    """Yield the commands for `ip -batch` inside the namespace. `host_pid` runs outside it."""
    address, mtu = mesh_address(mesh.number), max(map(_port_mtu, mesh.networks.values()))
    yield f"link set {WIREGUARD} mtu {mtu + _VXLAN_BYTES} up"
    yield f"address replace {address}/8 dev {WIREGUARD}"
    for tunnel_id in mesh.networks:
        if (name := tunnel_name(tunnel_id)) not in host:
            yield (
                f"link add {name} group {INTERNAL_GROUP} netns {host_pid} type vxlan id {tunnel_id}"
                f" local {address} dstport {_VXLAN_PORT}"
            )


def host_commands(mesh: Mesh, host: Interfaces) -> Iterator[str]:
    """Yield the commands for `ip -batch` that put each tunnel into its bridge, unless it is."""
    for tunnel_id, network_mtu in mesh.networks.items():
        name, bridge, mtu = (
            tunnel_name(tunnel_id),
            private_bridge(tunnel_id),
            _port_mtu(network_mtu),
        )
        link = host.get(name, {})
        if (link.get("master"), link.get("mtu"), "UP" in link.get("flags", ())) != (
            bridge,
            mtu,
            True,
        ):
            yield f"link set {name} mtu {mtu} master {bridge} up"
            yield f"link set {bridge} mtu {mtu}"
        if "UP" not in host.get(bridge, {}).get("flags", ()):
            yield f"link set {bridge} up"


def flood_commands(mesh: Mesh, present: Collection[tuple[str, str]]) -> Iterator[str]:
    """Yield the commands for `bridge -batch` that send each network's broadcasts to all peers.

    `present` has the device and the destination of the entries that exist.
    """
    peers = [mesh_address(peer.number) for peer in usable_peers(mesh)]
    tunnels = {tunnel_name(x) for x in mesh.networks}
    wanted, own = {(x, y) for x in tunnels for y in peers}, {x for x in present if x[0] in tunnels}
    for verb, entries in (("append", wanted - own), ("del", own - wanted)):
        yield from (
            f"fdb {verb} {FLOOD} dev {name} dst {peer} self" for name, peer in sorted(entries)
        )


def _port_mtu(network_mtu: int) -> int:
    """Only virtio tells a guest its MTU. Other NICs send 1500 bytes, which pass in fragments."""
    return max(network_mtu, MTU_DEFAULT)
