"""The network backend that uses plain `ip` commands, for hosts without a known network manager.

Its changes do not survive a reboot.
"""

import re
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from host_agent.core.networks.change import HASH_POLICY, Change, Command, Connection, Interface
from host_agent.core.networks.ip_state import Entry
from shared.limits.names import InterfaceName

ADD: Final = ("ip", "link", "add")
SET: Final = ("ip", "link", "set", "dev")
DELETE: Final = ("ip", "link", "delete", "dev")
# Routes that the kernel recreates automatically, from an address or from router advertisements.
_KERNEL_ROUTE: Final = re.compile(r" proto (kernel|ra)\b")
# No DHCP client renews an address on the bridge, or adds the route to its subnet.
_LEASE_OPTIONS: Final = re.compile(r" (\w+_lft \d+|noprefixroute)")


def bridge_change(interface: Interface, bridge: InterfaceName, entries: Sequence[Entry]) -> Change:
    """Return the change that puts an interface into a new bridge and moves its `entries` there.

    The bridge takes the interface's MAC address and MTU. A rollback deletes the bridge, and
    restarts the interface so that IPv6 autoconfiguration runs again.
    """
    moved = [
        replace(entry, text=_LEASE_OPTIONS.sub("", entry.text)) if entry.is_dynamic else entry
        for entry in entries
        if not _KERNEL_ROUTE.search(entry.text)
    ]
    families = dict.fromkeys(entry.family for entry in entries)
    name, mac, mtu = interface.name, interface.mac, str(interface.mtu)
    return Change(
        begin=(
            (*ADD, "name", bridge, "address", mac, "type", "bridge", "forward_delay", "0"),
            (*SET, bridge, "mtu", mtu, "up"),
            (*SET, name, "master", bridge),
            # Flushing an interface's routes does not remove its multipath routes.
            *(entry.delete_command for entry in moved if " nexthop " in entry.text),
            ("ip", "address", "flush", "dev", name),
            *(("ip", each, "route", "flush", "table", "all", "dev", name) for each in families),
            *(entry.on_bridge(name, bridge).add_command for entry in moved),
        ),
        undo=((*DELETE, bridge), (*SET, name, "down"), (*SET, name, "up")),
        warning="the network of this machine is not configured by a tool that vmpool supports: "
        "the bridge lasts only until the next reboot",
    )


def connection_change(connection: Connection) -> Change:
    """Return the change that creates a bridge with a VLAN or a bond as its uplink."""
    bridge, port, mtu = connection.bridge, connection.port, str(connection.mtu)
    return Change(
        begin=(
            (*ADD, "name", bridge, "type", "bridge", "forward_delay", "0"),
            *(_bond_commands(connection) if connection.members else _vlan_commands(connection)),
            # In one command, the kernel would apply "up" first, and generate an IPv6 address.
            (*SET, bridge, "mtu", mtu, "addrgenmode", "none"),
            (*SET, bridge, "up"),
            (*SET, port, "mtu", mtu, "master", bridge, "up"),
        ),
        undo=((*DELETE, port), (*DELETE, bridge)),
    )


def _vlan_commands(connection: Connection) -> tuple[Command, ...]:
    device, tag = connection.device, str(connection.tag)
    add = (*ADD, "link", device, "name", connection.port, "type", "vlan", "id", tag)
    return ((*SET, device, "up"), add)


def _bond_commands(connection: Connection) -> tuple[Command, ...]:
    bond = connection.device
    options = ("mode", connection.linux_mode, "miimon", "100", "xmit_hash_policy", HASH_POLICY)
    members = (
        command
        # An interface must be down to join a bond, which then brings it up.
        for name in connection.members
        for command in ((*SET, name, "down"), (*SET, name, "master", bond))
    )
    return ((*ADD, "name", bond, "type", "bond", *options), *members)
