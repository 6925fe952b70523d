"""The checks of the host state that the guests of a bridge, or of the whole host, share.

The agent repairs the bridges that the pool or libvirt has created for guests. Any other bridge, and
the host's NICs, belong to the machine's network configuration. Their faults are only reported.
"""

import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

from host_agent.core.networks.change import Command, Connection
from host_agent.core.networks.desired_state import VirtualNetwork
from host_agent.core.networks.iproute import ADD, SET, connection_change
from host_agent.core.networks.libvirt_rules import base_chain_repairs, has_network_rules
from host_agent.shell.drift.faults import AgentStep, Fault, OnLibvirt, Step
from host_agent.shell.drift.snapshot import NETWORK_DIRECTORY, Bridge, Snapshot
from host_agent.shell.networks.bridges import (
    INTERFACES,
    create_internal_bridges,
    is_uplink,
    read_attribute,
)
from host_agent.shell.networks.enforcement import ignore_router_advertisements
from host_agent.shell.networks.forwarding import TOOLS, missing_forwarding_rules
from host_agent.shell.networks.interfaces import assert_unused, parse_connection
from host_agent.shell.networks.link_checks import has_carrier
from shared.protocol.devices import NicConfig

_FORWARDING: Final = {4: "net.ipv4.ip_forward", 6: "net.ipv6.conf.all.forwarding"}
_FAMILIES: Final = {4: "ip", 6: "ip6"}


def check_bridge(host: Snapshot, bridge: Bridge) -> Iterator[Fault]:
    """Check that a bridge exists and is up, and that a libvirt network has its addresses."""
    name, link = bridge.name, host.links.get(bridge.name)
    network = _virtual_network(host, bridge)
    create = _creation_steps(host, bridge)
    if link is None:
        yield Fault(f"the bridge {name} does not exist", create)
        return
    if "UP" not in link["flags"]:
        yield Fault(f"the bridge {name} is down", [(*SET, name, "up")] if create else [])
    present = {x.get("local") for x in link.get("addr_info", ())}
    for address in network.addresses if network else ():
        if str(address.ip) not in present:
            add = ("ip", "address", "replace", str(address), "dev", name)
            yield Fault(f"the bridge {name} has lost its address {address}", [add])


def _creation_steps(host: Snapshot, bridge: Bridge) -> list[Step]:
    """Return the steps that create a bridge, or none if it belongs to the machine."""
    name = bridge.name
    if connection := _connection(host, bridge):
        create, *configure = _commands_for(connection, name)
        return [create, partial(ignore_router_advertisements, name), *configure]
    # libvirt deletes its own bridge when it stops a network.
    is_stopped = bridge.network and not host.network(bridge.network) and name not in host.links
    if is_stopped or _virtual_network(host, bridge):
        return [OnLibvirt(partial(_restart_network, bridge.network, name))]
    if name in host.pool_bridges.internal:
        nic = NicConfig(device="", mac="", bridge=name, mtu=bridge.mtu or 1500, is_internal=True)
        return [partial(create_internal_bridges, [nic])]
    return []


def _restart_network(name: str, bridge: str, connection: Any) -> None:
    """Restart a network to create `bridge`. A network that works may have other guests."""
    network = connection.networkLookupByName(name)
    if (current := network.bridgeName()) != bridge:
        raise OSError(f"libvirt's network {name} now uses {current}: stop and start the VMs")
    if (INTERFACES / bridge).exists():
        return
    if not network.isPersistent():
        raise OSError(f"libvirt's network {name} is transient, and must be created again")
    if network.isActive():
        network.destroy()
    network.create()


def _virtual_network(host: Snapshot, bridge: Bridge) -> VirtualNetwork | None:
    """Return the active libvirt network that has created a bridge."""
    network = host.network(bridge.network) if bridge.network else None
    return network if network and network.mode != "bridge" else None


def _connection(host: Snapshot, bridge: Bridge) -> Connection | None:
    found = (x for x in host.pool_bridges.connections if x.bridge == bridge.name)
    return next(map(parse_connection, found), None)


def _commands_for(connection: Connection, name: str) -> list[Command]:
    """Return the commands of a connection that create or configure one of its interfaces."""
    commands = connection_change(connection).begin
    return [x for x in commands if x[x.index("name" if x[:3] == ADD else "dev") + 1] == name]


def check_uplink(host: Snapshot, bridge: Bridge) -> Iterator[Fault]:
    """Check a VLAN or bond of the pool, and the MTU and the carrier of any uplink."""
    name, connection = bridge.name, _connection(host, bridge)
    if "UP" not in host.links.get(name, {}).get("flags", ()):
        return
    if connection and (faults := [*_connection_faults(host, connection)]):
        yield from faults
        return
    uplinks = {
        port: link
        for port, link in host.links.items()
        if link.get("master") == name
        and link.get("linkinfo", {}).get("info_kind") != "tun"
        and is_uplink(INTERFACES / port)
    }
    for port, link in uplinks.items():
        if link["mtu"] < bridge.mtu:
            steps = []
            if connection and port == connection.port and bridge.mtu <= connection.mtu:
                steps = [(*SET, port, "mtu", str(bridge.mtu))]
            text = f"the uplink {port} has the MTU {link['mtu']}, but a guest has {bridge.mtu}"
            yield Fault(text, steps)
    # The condition tells whether the bridge is meant to have an uplink, but outlasts its cause.
    is_local = name in host.pool_bridges.internal or _virtual_network(host, bridge)
    is_suspect = name in host.degraded_bridges and not is_local
    if is_suspect and not any(has_carrier(INTERFACES / port) for port in uplinks):
        yield Fault(f"the bridge {name} has no uplink with a carrier", has_lasted=True)


def _connection_faults(host: Snapshot, connection: Connection) -> Iterator[Fault]:
    """Check the ports of a connection. An interface that the host now uses is not taken back."""
    name, port = connection.port, host.links.get(connection.port)
    create, join = _commands_for(connection, name)
    if port is None:
        yield Fault(f"the uplink {name} does not exist", [create, join])
    elif port.get("master") != connection.bridge:
        text = f"the uplink {name} is not in {connection.bridge}"
        yield Fault(text, [partial(assert_unused, name), join])
    elif "UP" not in port["flags"]:
        yield Fault(f"the uplink {name} is down", [(*SET, name, "up")])
    for member in connection.members:
        if member in host.links and host.links[member].get("master") != name:
            steps: list[Step] = [partial(assert_unused, member), *_commands_for(connection, member)]
            yield Fault(f"{member} is not in the bond {name}", steps)


def check_libvirt_firewall(host: Snapshot, bridge: Bridge) -> Iterator[Fault]:
    """Check the rules of a libvirt network. A reload restores them, but not their chains."""
    network = _virtual_network(host, bridge)
    if network is None or network.mode == "open" or bridge.name not in host.links:
        return
    steps: list[Step] = []
    is_complete = True
    for version in sorted({4, *(x.version for x in network.addresses)}):
        family = _FAMILIES[version]
        if network.uses_nftables:
            table = f"table {family} libvirt_network"
            has_table = table in host.firewall("nft", "list tables").splitlines()
            listing = host.firewall("nft", "--stateless", f"list {table}") if has_table else ""
        else:
            listing = host.firewall(f"{family}tables-save")
            steps += [(f"{family}tables", "--wait", *x) for x in base_chain_repairs(listing)]
        is_complete &= has_network_rules(listing, bridge.name, network, version=version)
    if not is_complete:
        text = f"firewall rules of libvirt's network {bridge.network} were removed"
        yield Fault(text, [*steps, AgentStep.RELOAD_LIBVIRT], is_lapse=True)


def check_dnsmasq(host: Snapshot, bridge: Bridge) -> Iterator[Fault]:
    """Check that the DHCP and DNS server of a libvirt network runs."""
    if (network := _virtual_network(host, bridge)) and network.has_dnsmasq:
        pid = read_attribute(NETWORK_DIRECTORY / f"{bridge.network}.pid")
        if read_attribute(Path("/proc", pid, "comm")) != "dnsmasq":
            text = f"dnsmasq of libvirt's network {bridge.network} has exited"
            yield Fault(text, [AgentStep.RELOAD_LIBVIRT])


def check_ip_forwarding(host: Snapshot, bridge: Bridge) -> Iterator[Fault]:
    """Check that the host routes for a libvirt network that is not isolated."""
    network = _virtual_network(host, bridge)
    for version in (
        sorted({x.version for x in network.addresses if network.mode}) if network else ()
    ):
        setting = Path("/proc/sys", *_FORWARDING[version].split("."))
        if read_attribute(setting) == "0":
            # Enabling it for IPv6 would delete the host's routes from router advertisements.
            is_safe = version == 4 and not any(check_libvirt_firewall(host, bridge))
            text = f"{_FORWARDING[version]} is 0, but libvirt's network {bridge.network} needs it"
            yield Fault(text, [partial(setting.write_text, "1")] if is_safe else [])


def check_bridge_forwarding(host: Snapshot) -> Iterator[Fault]:
    """Check that an iptables policy does not drop the frames within the bridges of VMs."""
    for tool in TOOLS:
        try:
            if commands := missing_forwarding_rules(tool, host.firewall):
                yield Fault(f"the FORWARD policy of {tool} drops bridged frames", commands)
        except OSError as error:
            yield Fault(f"the FORWARD policy of {tool} may drop bridged frames: {error}")


def check_frame_filter(host: Snapshot) -> Iterator[Fault]:
    """Report a frame filter that cannot be loaded. Its own loop repeats the attempt."""
    if host.frame_filter_error:
        yield Fault(f"the frame filter cannot be loaded: {host.frame_filter_error.splitlines()[0]}")


def check_migration_firewall(host: Snapshot) -> Iterator[Fault]:
    """Check that the ports of incoming migrations are closed, for IPv4 and for IPv6."""
    if host.has_migration_firewall and shutil.which("nft"):
        table = "table inet vmpool"
        has_table = table in host.firewall("nft", "list tables").splitlines()
        if not has_table or host.firewall("nft", f"list {table}").count(" drop") < len(_FAMILIES):
            text = "the firewall rules of the migration ports were removed"
            yield Fault(text, [AgentStep.LOAD_MIGRATION_FIREWALL], is_lapse=True)
