"""`vmpool network`: manages the networks that the NICs of VMs connect to."""

from functools import partial
from typing import Annotated, Any

import typer
from rich.text import Text

from shared.protocol.guest_networks import INSTALL_WIREGUARD
from vmpool.client.errors import OperationError, UsageError
from vmpool.client.interfaces import NO_TAG, carrier_pif, wait_until_connected, wait_until_deleted
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.render import Terminal, format_uuid, table
from vmpool.client.output.tasks import run_command_task
from vmpool.client.output.views import lost_hosts
from vmpool.client.pool_client import NULL
from vmpool.client.tables import read_tables

app = typer.Typer(
    no_args_is_help=True, help="Manage networks: list, create, destroy, connect hosts."
)
VlanOption = Annotated[
    int,
    typer.Option(
        metavar="TAG",
        show_default=False,
        help="Connect the network to this VLAN (0 to 4094) on all hosts.",
    ),
]
OnOption = Annotated[
    str,
    typer.Option(
        metavar="NETWORK",
        help="Network whose interfaces carry the VLAN. Default: the network that the most "
        "hosts are attached to.",
    ),
]
BondOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="INTERFACE",
        help="Connect the network through a bond of these interfaces, on all hosts that "
        "have them. Repeat the option for each interface.",
    ),
]
MtuOption = Annotated[
    int,
    typer.Option(
        metavar="BYTES",
        help="MTU of the network, such as 9000 for jumbo frames. The MTU of a VLAN cannot "
        "exceed that of the network that carries it.",
    ),
]
PrivateFlag = Annotated[
    bool,
    typer.Option(
        "--private",
        help="Connect the VMs on all hosts through an encrypted tunnel, with no change to any switch.",
    ),
]
LacpFlag = Annotated[
    bool,
    typer.Option(
        "--lacp",
        help="Use LACP instead of active-backup. The switch must be configured for it.",
    ),
]


@app.command("list")
def list_networks(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """List the networks, with the hosts that are and are not connected to each."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        networks = client.call("network.get_all_records")
        pifs, hosts = client.call("PIF.get_all_records"), client.call("host.get_all_records")
        vms = read_tables(client, {"vm": ["is_a_snapshot", "VIFs"]})["vm"].values()
    # Do not count the VIFs of snapshots. Replication and backups create many, and they are never
    # connected.
    vifs = {vif for vm in vms if not vm["is_a_snapshot"] for vif in vm["VIFs"]}
    rows = []
    for ref, network in networks.items():
        connected, lacking = _partition_hosts(network["PIFs"], pifs, hosts)
        if network.get("is_private"):
            connected, lacking = _private_hosts(hosts)
        rows.append({"ref": ref, **network, "hosts": connected, "unconnected_hosts": lacking})
    if terminal.is_json:
        terminal.print_json(rows)
        return
    listing = table(
        *("NAME", "BRIDGE", "VLAN", "MTU", "VM INTERFACES", "HOSTS", "MISSING ON", "UUID"),
        right=("VLAN", "MTU", "VM INTERFACES"),
    )
    for row in sorted(rows, key=lambda row: str(row["name_label"])):
        if row["PIFs"] and all(pifs[pif]["bond_slave_of"] != NULL for pif in row["PIFs"]):
            continue  # Only XenAPI needs this network. VMs use the bond's network.
        tags = {pifs[pif]["VLAN"] for pif in row["PIFs"]} - {str(NO_TAG), NO_TAG}
        listing.add_row(
            Text(row["name_label"] + (" (being deleted)" if row.get("is_being_deleted") else "")),
            Text(row["bridge"]),
            "private" if row.get("is_private") else ", ".join(map(str, tags)),
            str(row["MTU"]),
            str(len(vifs.intersection(row["VIFs"]))),
            Text(", ".join(row["hosts"]) or "none"),
            Text(", ".join(row["unconnected_hosts"]), style="yellow"),
            Text(format_uuid(row["uuid"], terminal.out), style="dim"),
        )
    terminal.out.print(listing)


@app.command()
def create(
    context: typer.Context,
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the network.")],
    *,
    vlan: VlanOption = NO_TAG,
    on: OnOption = "",
    bond: BondOption = None,
    lacp: LacpFlag = False,
    private: PrivateFlag = False,
    mtu: MtuOption = 1500,
    as_json: JsonFlag = False,
) -> None:
    """Create a network.

    Without --vlan, --bond or --private, it is internal, and connects only the VMs on one host.
    """
    terminal = Terminal(is_json=as_json)
    if (
        (on and vlan == NO_TAG)
        or (lacp and not bond)
        or bool(bond) + (vlan != NO_TAG) + private > 1
    ):
        raise UsageError(
            "--on requires --vlan, --lacp requires --bond, and --vlan, --bond and --private "
            "exclude each other"
        )
    with pool_session(context) as client:
        record = {"name_label": name, "name_description": "", "MTU": mtu, "other_config": {}}
        if vlan != NO_TAG:
            network = client.call("network.create_with_VLAN", record, carrier_pif(client, on), vlan)
        elif bond:
            mode = "lacp" if lacp else "active-backup"
            network = client.call("network.create_with_bond", record, bond, mode)
        else:
            network = client.call("network.create_private" if private else "network.create", record)
        lacking = wait_until_connected(client, network)
        if private:
            _, unable = _private_hosts(client.call("host.get_all_records"))
            lacking = dict.fromkeys(unable, f"update it, and {INSTALL_WIREGUARD}")
        uuid = client.call("network.get_uuid", network)
    terminal.print_json({"ref": network, "uuid": uuid, "unconnected_hosts": [*lacking]})
    terminal.print_text(f"Created network {name}.")
    if lacking:
        reasons = "; ".join(f"{host}: {why}" for host, why in lacking.items())
        raise OperationError(f"not all hosts are connected to {name}: {reasons}")


@app.command()
def plug(
    context: typer.Context,
    name: Annotated[str, typer.Argument(metavar="NETWORK", help="Name or UUID of the network.")],
    *,
    as_json: JsonFlag = False,
) -> None:
    """Retry connecting the live hosts to a network, after the cause of a failure is fixed."""
    terminal, plugged = Terminal(is_json=as_json), []
    with pool_session(context) as client:
        network = find(client, "network", name)
        hosts = client.call("host.get_all_records")
        lost = lost_hosts(hosts, client.call("host_metrics.get_all_records"))
        for ref in client.call("network.get_PIFs", network):
            pif = client.call("PIF.get_record", ref)
            has_carrier = partial(client.call, "PIF_metrics.get_carrier", pif["metrics"])
            if pif["host"] in lost or (pif["currently_attached"] and has_carrier()):
                continue
            host = hosts[pif["host"]]["name_label"]
            run_command_task(client, terminal, "PIF.plug", ref, label=f"Connecting {host}")
            if not pif["currently_attached"] or has_carrier():
                plugged.append(host)
    terminal.print_json({"ref": network, "plugged": plugged})
    terminal.print_text(f"{', '.join(plugged) or 'No additional host'} can use {name} now.")


@app.command()
def destroy(
    context: typer.Context,
    name: Annotated[str, typer.Argument(metavar="NETWORK", help="Name or UUID of the network.")],
    *,
    as_json: JsonFlag = False,
) -> None:
    """Delete a network, and disconnect all hosts from it. No running VM may be using it.

    A host that is down removes the network's VLAN or bond when it returns.
    """
    with pool_session(context) as client:
        ref = find(client, "network", name)
        client.call("network.uninstall", ref, client.call("network.get_VIFs", ref))
        awaited = wait_until_deleted(client, ref)
    terminal = Terminal(is_json=as_json)
    terminal.print_json({"ref": ref, "destroyed": not awaited, "awaited_hosts": awaited})
    pending = f"The pool deletes {name} after the return of {', '.join(awaited)}."
    terminal.print_text(pending if awaited else f"Deleted network {name}.")


def _private_hosts(hosts: Any) -> tuple[list[str], list[str]]:
    """Return the sorted names of the hosts that have the private networks, and of the others."""
    able = {ref for ref, host in hosts.items() if "private-networks" in host["capabilities"]}
    return sorted(hosts[x]["name_label"] for x in able), sorted(
        hosts[x]["name_label"] for x in {*hosts} - able
    )


def _partition_hosts(refs: list[str], pifs: Any, hosts: Any) -> tuple[list[str], list[str]]:
    """Return the sorted names of the hosts that are connected to a network, and of the others.

    `refs` are the network's PIFs; a host is connected if its PIF is attached. `pifs` and `hosts`
    are all records by reference. Both lists are empty if the network has no PIFs.
    """
    connected = {pifs[pif]["host"] for pif in refs if pifs[pif]["currently_attached"]}
    names = [
        sorted(hosts[x]["name_label"] for x in group) for group in (connected, {*hosts} - connected)
    ]
    return names[0], names[1] if refs else []
