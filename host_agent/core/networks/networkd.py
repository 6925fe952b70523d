"""The network backend for systemd-networkd, which netplan also uses.

An interface is configured by the first file that matches it.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from host_agent.core.networks.change import (
    HASH_POLICY,
    Change,
    Connection,
    Interface,
    NetworkChangeError,
)
from host_agent.core.networks.iproute import DELETE
from host_agent.core.networks.references import name_pattern, split_lines
from shared.limits.names import InterfaceName

TRIAL_DIRECTORY: Final = Path("/run/systemd/network")
PERSISTENT_DIRECTORY: Final = Path("/etc/systemd/network")
# Sorts before the files of netplan and of administrators, which begin with 10.
PREFIX: Final = "05-vmpool-"
# The keys that stay with the interface when its addresses move to a bridge.
_STACKED: Final = ("VLAN", "MACVLAN", "MACVTAP", "IPVLAN", "IPVTAP")
_INTERFACE_SETTING: Final = re.compile(r"\s*(\w+Interface|MultiPathRoute|DNS)\s*=")
_NAME_BASED_TOKEN: Final = re.compile(r"\s*(IPv6)?Token\s*=\s*prefixstable")
_RELOAD: Final = ("networkctl", "reload")


def bridge_change(
    interface: Interface, bridge: InterfaceName, current: Mapping[Path, str], iaid: str = ""
) -> Change:
    """Return the change that puts an interface into a new bridge and moves its addresses there.

    The bridge takes the interface's MAC address, MTU and settings, except for stacked devices such
    as VLANs. The new files are tried from /run, and written to /etc on commit.

    Args:
        current: the .network file that configures the interface, followed by its drop-ins.
        iaid: the interface's DHCP identity, used unless `current` sets one. Without it, the DHCP
            server would treat the bridge as a new client, and assign another address.

    Raises:
        NetworkChangeError: The bridge would not get the interface's addresses.
    """
    _check_convertible(current, f"{PREFIX}{interface.name}.network")
    moved, stays = _split_settings("\n".join(current.values()))
    pattern = name_pattern(interface.name)
    moved = "".join(
        pattern.sub(bridge, line) if _INTERFACE_SETTING.match(line) else line
        for line in moved.splitlines(keepends=True)
    )
    identity = f"\n[DHCPv6]\nIAID={iaid}\n\n[DHCPv4]\nIAID={iaid}\n"
    files = {
        f"{bridge}.netdev": _BRIDGE.format(bridge=bridge, mac=interface.mac, mtu=interface.mtu)
        + _NO_STP,
        f"{bridge}.network": f"[Match]\nName={bridge}\n\n{moved}"
        + (identity if iaid and "IAID=" not in moved else ""),
        f"{interface.name}.network": f"[Match]\nName={interface.name}\n\n[Link]\nMTUBytes={interface.mtu}\n"
        f"\n[Network]\nBridge={bridge}\n{stays}",
    }
    return Change(
        trial={TRIAL_DIRECTORY / f"{PREFIX}{name}": text for name, text in files.items()},
        kept={PERSISTENT_DIRECTORY / f"{PREFIX}{name}": text for name, text in files.items()},
        begin=(_RELOAD,),
        # networkd treats moved files as new, and reassigns the addresses. Let that happen now
        # rather than at its next reload.
        keep=(_RELOAD,),
        undo=(_RELOAD, (*DELETE, bridge)),
    )


def connection_change(connection: Connection, network_file: str) -> Change:
    """Return the change that creates a bridge with a VLAN or a bond as its uplink.

    The change has only persistent files, and no trial files. A VLAN is declared in a drop-in for
    `network_file`, the name of the file that configures its parent interface. If that is "", the
    parent gets a new file without addresses.
    """
    bridge, port, mtu = connection.bridge, connection.port, connection.mtu
    files = {
        f"{bridge}.netdev": f"[NetDev]\nName={bridge}\nKind=bridge\nMTUBytes={mtu}\n\n{_NO_STP}",
        f"{bridge}.network": _match(bridge) + _NO_ADDRESS + "ConfigureWithoutCarrier=yes\n",
        f"{port}.network": f"{_match(port)}[Link]\nMTUBytes={mtu}\n\n[Network]\nBridge={bridge}\n",
    }
    if connection.members:
        files |= _bond_files(connection)
    else:
        tag = connection.tag
        files[f"{port}.netdev"] = f"[NetDev]\nName={port}\nKind=vlan\n\n[VLAN]\nId={tag}\n"
    persistent = {PERSISTENT_DIRECTORY / f"{PREFIX}{name}": text for name, text in files.items()}
    if not connection.members:
        own = f"{PREFIX}{connection.device}.network"
        persistent[PERSISTENT_DIRECTORY / f"{network_file or own}.d/vmpool-{port}.conf"] = (
            f"[Network]\nVLAN={port}\n"
        )
        if not network_file:
            persistent[PERSISTENT_DIRECTORY / own] = _match(connection.device) + _NO_ADDRESS
    return Change(
        kept=persistent, begin=(_RELOAD,), undo=(_RELOAD, (*DELETE, port), (*DELETE, bridge))
    )


def _check_convertible(current: Mapping[Path, str], port_file: str) -> None:
    main_file = next(iter(current))
    if main_file.name < port_file:
        raise NetworkChangeError(
            f"{main_file} would take precedence over {port_file}. Rename the file so that its "
            "name begins with 10, and run `networkctl reload`"
        )
    for file, text in current.items():
        for line in split_lines(file, text):
            if _NAME_BASED_TOKEN.match(line.text):
                raise line.refusal("would give the bridge another address. Use a static token")


def _bond_files(connection: Connection) -> dict[str, str]:
    bond, options = connection.device, f"Mode={connection.linux_mode}\nMIIMonitorSec=0.1\n"
    policy = f"TransmitHashPolicy={HASH_POLICY}\n"
    return {
        f"{bond}.netdev": f"[NetDev]\nName={bond}\nKind=bond\n\n[Bond]\n{options}{policy}",
        **{
            f"{name}.network": f"{_match(name)}[Network]\nBond={bond}\n"
            for name in connection.members
        },
    }


def _match(name: str) -> str:
    return f"[Match]\nName={name}\n\n"


_NO_ADDRESS: Final = "[Network]\nLinkLocalAddressing=no\n"
# Without the spanning tree protocol, a port forwards immediately.
_NO_STP: Final = "[Bridge]\nSTP=no\nForwardDelaySec=0\n"
_BRIDGE: Final = """\
[NetDev]
Name={bridge}
Kind=bridge
MACAddress={mac}
MTUBytes={mtu}

"""


def _split_settings(network: str) -> tuple[str, str]:
    """Split a .network file into the lines for the bridge and those that stay with the interface.

    Only the lines that declare stacked devices, such as `VLAN=`, stay. The [Match] section is
    dropped.
    """
    moved, stays, section = [], [], ""
    for line in network.splitlines():
        if line.lstrip().startswith("["):
            section = line.strip()
        key = line.partition("=")[0].strip()
        if section == "[Network]" and key in _STACKED:
            stays.append(line)
        elif section != "[Match]":
            moved.append(line)
    return "".join(f"{line}\n" for line in moved), "".join(f"{line}\n" for line in stays)
