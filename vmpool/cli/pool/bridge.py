"""`vmpool network bridge`: connects this machine's VMs to its physical network.

`vmpool pool init` and `vmpool pool join` offer the same step.
"""

from typing import Annotated, Final

import typer

from vmpool.client.errors import UsageError
from vmpool.client.options import JsonFlag
from vmpool.client.output.render import Terminal, is_interactive
from vmpool.machine.system.privileges import as_root

COMMAND: Final = "vmpool network bridge"

BridgeFlag = Annotated[
    bool | None,
    typer.Option(
        "--bridge/--no-bridge",
        help="Connect VMs to this machine's network through a bridge that takes over its "
        "address. Default: ask.",
    ),
]


def bridge(
    *,
    interface: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="Interface to add to the bridge. Default: the one with the default route.",
        ),
    ] = "",
    name: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="Name of the bridge. Bridges with the same name on all hosts form one network.",
        ),
    ] = "br0",
    as_json: JsonFlag = False,
) -> None:
    """Create a bridge that connects this machine's VMs to its physical network.

    The interface is added to the bridge, which takes over its addresses and routes. If one of them
    is missing afterwards, or a router no longer responds, the previous configuration is restored.
    """
    from host_agent.shell.networks.interfaces import find_interface_by_address
    from vmpool.machine.system.addresses import ROUTE_PROBE_ADDRESS, address_towards

    with as_root():
        found = interface or find_interface_by_address(address_towards(ROUTE_PROBE_ADDRESS))
        if not found:
            raise UsageError("cannot detect the interface: specify it with --interface")
        _create_bridge(found, name)
    Terminal(is_json=as_json).print_json({"bridge": name, "interface": found})


def offer_bridge(address: str, *, is_wanted: bool | None) -> None:
    """Bridge the interface that has `address` if wanted, or print how to do that later.

    If `is_wanted` is None, an interactive user is asked. A failure is printed as a warning. If the
    interface is already bridged or cannot be bridged, nothing is done, except for a warning if
    `is_wanted` is true.
    """
    from vmpool.machine.config.plan import DeployError
    from vmpool.machine.system.bridge import DEFAULT_BRIDGE, bridgeable_interface

    terminal = Terminal()
    interface = bridgeable_interface(address)
    if not interface:
        if is_wanted:
            terminal.print_note(
                f"No bridge was created: {address} is already on a bridge, or on an interface "
                "that cannot be bridged.",
                "yellow",
            )
        return
    if is_wanted is None and is_interactive():
        terminal.print_text(
            f"VMs need a bridge to reach the network of {interface}. The machine keeps its "
            "address. If it is unreachable afterwards, the change is rolled back."
        )
        is_wanted = typer.confirm(f"Add {interface} to a bridge now?", default=True, err=True)
    if is_wanted:
        try:
            _create_bridge(interface, DEFAULT_BRIDGE)
        except DeployError as error:
            terminal.print_note(f"{error}. Run `sudo {COMMAND}` to try again.", "yellow")
    else:
        terminal.print_text(
            f"VMs on this machine have no network yet. Run `sudo {COMMAND}` to connect them to "
            f"the network of {interface}."
        )


def _create_bridge(interface: str, name: str) -> None:
    from vmpool.machine.system.bridge import make_bridge

    note = make_bridge(interface, name)
    terminal = Terminal()
    terminal.print_text(
        f"VMs can use the network of {interface} through the bridge {name}. It appears in the "
        "pool within a minute."
    )
    if note:
        terminal.print_note(note)
