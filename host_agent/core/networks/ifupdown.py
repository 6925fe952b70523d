"""ifupdown: stanzas in /etc/network/interfaces and the files that it names."""

import re
from pathlib import Path
from typing import Final

from host_agent.core.networks.by_hand import ADD, DELETE
from host_agent.core.networks.by_hand import connected as by_hand_connected
from host_agent.core.networks.change import Change, Connection, Interface
from shared.protocol.names import InterfaceName

FOLDER: Final = Path("/etc/network/interfaces.d")
TRIAL: Final = Path("/run/network/vmpool-interfaces")


def sets_up(text: str, interface: str) -> bool:
    """Return whether a file has a stanza of this interface."""
    return re.search(rf"^\s*iface\s+{re.escape(interface)}\s", text, re.MULTILINE) is not None


def bridged(interface: Interface, bridge: InterfaceName, file: Path, text: str) -> Change:
    """Return how an interface becomes the port of a new bridge, which gets its addresses; `file` has its stanzas."""
    changed = _renamed(text, interface, bridge)
    return Change(
        trial={TRIAL: changed},
        kept={file: changed},
        # Not by its own stanza alone: what is bridged has none.
        begin=(
            ("ifdown", "--force", interface.name),
            ("ifup", f"--interfaces={TRIAL}", bridge),
        ),
        undo=(
            (*DELETE, bridge),
            ("ifdown", "--force", bridge),
            ("ifup", "--force", interface.name),
        ),
    )


def connected(connection: Connection, interfaces: str) -> Change:
    """Return how a bridge is made with a VLAN or a bond: by the same commands as where there is no ifupdown.

    `interfaces` is the text of /etc/network/interfaces.
    """
    bridge, by_hand = connection.bridge, by_hand_connected(connection)
    # What is there already is not made again.
    lines = [
        f"    pre-up {' '.join(command)}{' || true' if command[: len(ADD)] == ADD else ''}"
        for command in by_hand.begin
    ]
    # After a boot, the bridge exists before the agent can isolate it from its guests.
    lines.append(f"    up echo 0 > /proc/sys/net/ipv6/conf/{bridge}/accept_ra || true")
    lines += [f"    post-down {' '.join(command)} || true" for command in by_hand.undo]
    text = "\n".join((f"auto {bridge}", f"iface {bridge} inet manual", *lines, ""))
    return Change(
        kept={FOLDER / f"vmpool-{bridge}": text},
        edited={FOLDER.parent / "interfaces": sourced(interfaces)},
        begin=(("ifup", "--force", bridge),),
        undo=(*by_hand.undo, ("ifdown", "--force", bridge)),
    )


def sourced(text: str) -> str:
    """Return /etc/network/interfaces so that it names the folder with the other files."""
    is_named = re.search(r"^\s*source\S*\s+\S*interfaces\.d", text, re.MULTILINE) is not None
    return text if is_named else f"{text}\nsource {FOLDER}/*\n"


def _renamed(text: str, interface: Interface, bridge: str) -> str:
    """Give the interface's stanzas to the bridge, and have it made before."""
    name = interface.name
    make = (
        f"    pre-up ip link show dev {bridge} >/dev/null 2>&1 ||"
        f" ip link add name {bridge} address {interface.mac} mtu {interface.mtu} type bridge forward_delay 0",
        f"    pre-up ip link set dev {name} mtu {interface.mtu} master {bridge} up",
    )
    lines = []
    for line in text.splitlines():
        words = line.split()
        if words[:2] == ["iface", name]:
            lines += [" ".join(("iface", bridge, *words[2:])), *make]
        elif words[:1] == ["auto"] or (words and words[0].startswith("allow-")):
            # A bridge never appears by itself, as hardware does.
            wanted = f"auto {bridge}"
            lines += [wanted] if name in words[1:] and wanted not in lines else []
            others = [word for word in words[1:] if word != name]
            lines += [" ".join((words[0], *others))] if others else []
        else:
            lines.append(line)
    return "".join(f"{line}\n" for line in lines)
