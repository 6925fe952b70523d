"""`vmpool vm migrate`: moves a VM to another host. The pool decides what that needs.

See docs/design/migration.md#mirrored-disks.
"""

from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer
from rich.text import Text

from vmpool.cli.vm.actions import run_vm_task, show_state
from vmpool.client.confirmation import confirm
from vmpool.client.disks import default_sr, disks_of
from vmpool.client.interfaces import matching_network
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, NoWaitFlag, VmName, YesFlag, options_of, pool_session
from vmpool.client.output.render import Terminal, table
from vmpool.client.output.sizes import format_size
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import NULL, PoolClient, name_of, open_client
from vmpool.client.settings import options_from_directory, resolve_target

DestinationPoolOption = Annotated[
    str,
    typer.Option(
        metavar="DIR",
        help="Data directory (with vmpool.json) of the destination pool, for a cross-pool "
        "migration.",
    ),
]
ForceMigrationFlag = Annotated[
    bool,
    typer.Option(
        "--force", help="Allow a host with a different CPU, and ignore the VM's nomigrate flag."
    ),
]
DestinationSrOption = Annotated[
    str,
    typer.Option(
        "--sr",
        metavar="SR",
        help="SR for all disks of the VM. By default, the pool chooses SRs for the disks "
        "that the host cannot access.",
    ),
]
MigrationNetworkOption = Annotated[
    str, typer.Option(metavar="NETWORK", help="Network to use instead of the migration network.")
]
CheckFlag = Annotated[
    bool, typer.Option("--check", help="Show what would be copied and ejected, without migrating.")
]


def migrate(
    context: typer.Context,
    vm: VmName,
    *,
    to: Annotated[str, typer.Option(metavar="HOST", help="Destination host.")],
    pool: DestinationPoolOption = "",
    force: ForceMigrationFlag = False,
    storage: DestinationSrOption = "",
    network: MigrationNetworkOption = "",
    check: CheckFlag = False,
    yes: YesFlag = False,
    no_wait: NoWaitFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Move a VM or template to another host, with its disks if necessary.

    A running VM keeps running. If the host cannot access an ISO, you are asked whether to eject it.
    """
    options = {"force": "true"} if force else {}
    if pool and (network or check):
        given = "--network" if network else "--check"
        raise typer.BadParameter(f"{given} applies only within a pool, so omit it or --pool")
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        if pool:
            codes = options_of(context).second_factor
            remote = replace(options_from_directory(Path(pool)), second_factor=codes)
            with open_client(resolve_target(remote)) as other:
                sr = find(other, "SR", storage) if storage else default_sr(other)
                prepared = _prepare_cross_pool_migration(
                    client, other, ref, find(other, "host", to), sr
                )
                call = ("VM.migrate_send", ref, *prepared, options)
                label = f"Migrating {name_of(client, ref)} to {to} in another pool"
                result = run_command_task(
                    client, terminal, *call, label=label, is_waiting=not no_wait
                )
                if result is not None:
                    show_state(other, result.value, terminal, seconds=result.seconds)
            return
        host = find(client, "host", to)
        options |= {"network": find(client, "network", network)} if network else {}
        options |= {"sr": find(client, "SR", storage)} if storage else {"move_disks": "true"}
        plan = _fetch_plan(client, terminal, ref, host, options)
        if check:
            _print_plan(terminal, plan)
            return
        name = client.call("host.get_name_label", host)
        _announce(terminal, plan, name, is_confirmed=yes)
        label = f"Migrating {name_of(client, ref)} to {name}"
        request = ("VM.pool_migrate", ref, host, options)
        run_vm_task(client, request, label, is_waiting=not no_wait, as_json=as_json)


def _fetch_plan(
    client: PoolClient, terminal: Terminal, vm: str, host: str, options: dict[str, str]
) -> list[dict[str, str]]:
    """Return the migration's plan, and tell the user if there is nothing to move."""
    plan: list[dict[str, str]] = client.call("VM.get_migration_plan", vm, host, options)
    resident_on = client.call("VM.get_resident_on", vm)
    if not plan and resident_on == host:
        terminal.print_note(f"Nothing to move: {name_of(client, vm)} already runs on that host.")
    elif not plan and resident_on == NULL:
        terminal.print_note(
            f"Nothing to move: the host can already access the disks of {name_of(client, vm)}. The "
            "pool chooses a host when the VM starts."
        )
    return plan


def _print_plan(terminal: Terminal, plan: list[dict[str, str]]) -> None:
    if terminal.is_json:
        terminal.print_json(plan)
    elif not plan:
        terminal.print_text("No disk has to be copied.")
    else:
        rows = table("ACTION", "DISK", "SNAPSHOT", "DESTINATION SR", "SIZE", right=("SIZE",))
        for entry in plan:
            size = format_size(int(entry["size"])) if "size" in entry else ""
            names = (entry.get(key, "") for key in ("name_label", "snapshot", "SR_name_label"))
            rows.add_row(entry["action"], *map(Text, names), size)
        terminal.out.print(rows)


def _announce(
    terminal: Terminal, plan: list[dict[str, str]], host: str, *, is_confirmed: bool
) -> None:
    """Ask for confirmation if the plan ejects an ISO, and print the amount that it copies."""
    if isos := ", ".join(x["name_label"] for x in plan if x["action"] == "eject"):
        confirm(f"{host} cannot access {isos}, which will be ejected.", is_confirmed=is_confirmed)
    if copies := [x for x in plan if x["action"] == "copy"]:
        size = format_size(sum(int(x["size"]) for x in copies))
        srs = ", ".join(dict.fromkeys(x["SR_name_label"] for x in copies))
        terminal.print_note(f"Copying about {size} to {srs}.")


def _prepare_cross_pool_migration(
    source: PoolClient, destination: PoolClient, vm: str, host: str, sr: str
) -> tuple[dict[str, str], bool, dict[str, str], dict[str, str]]:
    """Call `host.migrate_receive` in the other pool, and return the migration's parameters.

    All disks are mapped to `sr`, and each VIF to the matching network of the destination pool.
    `host` and `sr` are references in that pool, whose first network is passed as the migration
    network.

    Returns:
        The parameters `dest`, `live` (always True), `vdi_map` and `vif_map` of `VM.migrate_send`.
    """
    vifs = {}
    for vif in source.call("VM.get_VIFs", vm):
        source_network = source.call("network.get_record", source.call("VIF.get_network", vif))
        vifs[vif] = matching_network(destination, source_network, "the other pool")
    network = next(iter(destination.call("network.get_all")), NULL)
    dest = destination.call("host.migrate_receive", host, network, {})
    disks = dict.fromkeys(disks_of(source, vm), sr)
    return dest, True, disks, vifs
