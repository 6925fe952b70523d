"""`vmpool sr`: manages the storage repositories for disks and ISOs."""

import time
from dataclasses import replace
from datetime import UTC, datetime
from typing import Annotated, Any, Final, NoReturn

import typer
from rich.text import Text

from shared.schedules.time_zones import format_date
from vmpool.client.confirmation import confirm
from vmpool.client.errors import ApiError, UsageError
from vmpool.client.local_disks import fetch_losses, ids_of, list_losses, print_list
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, YesFlag, options_of, pool_session
from vmpool.client.output.render import Terminal, format_uuid, table, usage_bar
from vmpool.client.output.sizes import format_size, parse_time
from vmpool.client.output.tasks import run_command_task
from vmpool.client.output.views import lost_hosts
from vmpool.client.pool_client import NULL, PoolClient, open_client, read_sr_names
from vmpool.client.settings import resolve_target

GROWTH_PERIOD_DEFAULT: Final = "1w"

app = typer.Typer(
    no_args_is_help=True,
    help="Manage storage repositories (SRs): create, list, scan, plug, set the default.",
)

# The wait for disks that are being deleted, such as the source disk after `vdi migrate`.
DELETION_TIMEOUT_S: Final = 60.0
DELETION_POLL_INTERVAL_S: Final = 0.2

SrName = Annotated[str, typer.Argument(metavar="SR", help="Name, UUID or reference.")]


@app.command("list")
def list_srs(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """List the SRs with their usage and the hosts that can access them."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        srs, pbds = client.call("SR.get_all_records"), client.call("PBD.get_all_records")
        hosts = client.call("host.get_all_records")
        (pool,) = client.call("pool.get_all_records").values()
    rows = [{"ref": ref, "is_default": ref == pool["default_SR"], **sr} for ref, sr in srs.items()]
    if terminal.is_json:
        terminal.print_json(rows)
        return
    listing = table("NAME", "TYPE", "USED", "", "HOSTS", "UUID")
    for row in sorted(rows, key=lambda row: (not row["is_default"], str(row["name_label"]))):
        plugged = [pbds[pbd]["host"] for pbd in row["PBDs"] if pbds[pbd]["currently_attached"]]
        listing.add_row(
            Text.assemble(
                row["name_label"],
                (" default" if row["is_default"] else "", "dim"),
                (" older copy" if row.get("data_loss") else "", "red"),
            ),
            "iso" if row["content_type"] == "iso" else row["type"],
            *_usage_cells(row),
            Text(", ".join(sorted(hosts[host]["name_label"] for host in plugged)) or "none"),
            Text(format_uuid(row["uuid"], terminal.out), style="dim"),
        )
    terminal.out.print(listing)


def _usage_cells(sr: dict[str, Any]) -> tuple[Text, str]:
    used, size = int(sr["physical_utilisation"]), int(sr["physical_size"])
    if size <= 0:
        return Text(""), "not measured"
    return usage_bar(used / size), f"{format_size(used)} of {format_size(size)}"


@app.command()
def paths(context: typer.Context, sr: SrName, *, as_json: JsonFlag = False) -> None:
    """Show each host's paths to the LUN of an SR, and its iSCSI initiator name."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "SR", sr)
        pbds = client.call("PBD.get_all_records_where", f'field "SR" = "{ref}"').values()
        hosts = client.call("host.get_all_records")
        lost = lost_hosts(hosts, client.call("host_metrics.get_all_records"))
    rows = [
        {
            "host": hosts[pbd["host"]]["name_label"],
            "iscsi_iqn": hosts[pbd["host"]]["iscsi_iqn"],
            "is_connected": pbd["currently_attached"] and pbd["host"] not in lost,
            "paths": {} if pbd["host"] in lost else pbd["paths"],
        }
        for pbd in sorted(pbds, key=lambda pbd: str(hosts[pbd["host"]]["name_label"]))
    ]
    if terminal.is_json:
        terminal.print_json(rows)
        return
    listing = table("HOST", "PATH", "STATE", "INITIATOR")
    for row in rows:
        states = {name: "up" if is_up else "failed" for name, is_up in row["paths"].items()}
        for name, state in (
            states or {"": "up" if row["is_connected"] else "not connected"}
        ).items():
            status = Text(state, style="green" if state == "up" else "red")
            listing.add_row(Text(row["host"]), Text(name), status, Text(row["iscsi_iqn"], "dim"))
    terminal.out.print(listing)


@app.command()
def usage(
    context: typer.Context,
    sr: SrName = "",
    *,
    since: Annotated[
        str,
        typer.Option(
            metavar="TIME", help="Period over which growth is measured, such as 30d. Default: 1w."
        ),
    ] = "",
    as_json: JsonFlag = False,
) -> None:
    """Show storage usage and growth per VM, for one SR or all SRs.

    Snapshots and disks that belong to no VM are included.
    """
    terminal = Terminal(is_json=as_json)
    start = parse_time(since or GROWTH_PERIOD_DEFAULT, datetime.now(UTC))
    with pool_session(context) as client:
        srs = [find(client, "SR", sr)] if sr else client.call("SR.get_all")
        used = _usage(client, srs)
    try:
        with open_client(
            replace(resolve_target(options_of(context)), at=start.isoformat())
        ) as past_client:
            before = _usage(
                past_client, [ref for ref in past_client.call("SR.get_all") if ref in srs]
            )
    except ApiError:  # The pool did not exist at that time.
        if since:
            raise
    else:
        for key, row in used.items():
            row["grown"] = str(_total_bytes(row) - _total_bytes(before.get(key, {})))
    rows = sorted(used.values(), key=_total_bytes, reverse=True)
    if terminal.is_json:
        terminal.print_json(rows)
        return
    sized = ("TOTAL", "DISKS", "SNAPSHOTS", f"SINCE {format_date(start)}")
    listing = table("NAME", *sized, "SR", right=sized)
    for row in rows:
        disks, snapshots = int(row["disks"]), int(row["snapshots"])
        is_orphan = row["VM"] == NULL and "is_shared" not in row
        name = Text.assemble(row["name_label"], (" (no VM)" if is_orphan else "", "dim"))
        sizes = (
            format_size(size) if size else "" for size in (disks + snapshots, disks, snapshots)
        )
        grown = int(row.get("grown", "0"))
        change = f"{'+' if grown > 0 else '-'}{format_size(abs(grown))}" if grown else ""
        listing.add_row(name, *sizes, change, Text(row["sr"]))
    terminal.out.print(listing)


def _usage(client: PoolClient, srs: list[str]) -> dict[tuple[str, str], dict[str, str]]:
    """Return the `SR.get_usage` rows of these SRs, each with the SR's name added as "sr".

    The keys are (SR reference, VM reference), or (SR reference, name) for rows without a VM.
    """
    names = read_sr_names(client)
    return {
        (ref, row["name_label"] if row["VM"] == NULL else row["VM"]): {"sr": names[ref], **row}
        for ref in srs
        for row in client.call("SR.get_usage", ref)
    }


def _total_bytes(row: dict[str, str]) -> int:
    return int(row.get("disks", "0")) + int(row.get("snapshots", "0"))


@app.command()
def scan(context: typer.Context, sr: SrName, *, as_json: JsonFlag = False) -> None:
    """Scan an SR for new disks and ISOs. ISO libraries are also scanned every minute."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "SR", sr)
        run_command_task(client, terminal, "SR.scan", ref, label=f"Scanning {sr}")
        disks = len(client.call("SR.get_VDIs", ref))
    terminal.print_json({"ref": ref, "disks": disks})
    terminal.print_text(f"Disks in {sr}: {disks}")


@app.command()
def plug(context: typer.Context, sr: SrName, *, as_json: JsonFlag = False) -> None:
    """Retry connecting the live hosts to an SR, after the cause of a failure is fixed."""
    terminal, plugged = Terminal(is_json=as_json), []
    with pool_session(context) as client:
        ref = find(client, "SR", sr)
        hosts = client.call("host.get_all_records")
        lost = lost_hosts(hosts, client.call("host_metrics.get_all_records"))
        pbds = {
            pbd["host"]: (pbd_key, pbd)
            for pbd_key, pbd in client.call("PBD.get_all_records").items()
            if pbd["SR"] == ref
        }
        is_shared = client.call("SR.get_shared", ref)
        for host in [host for host in hosts if host not in lost]:
            pbd_ref, pbd = pbds.get(host, ("", {"currently_attached": not (pbds and is_shared)}))
            if pbd["currently_attached"]:
                continue
            if not pbd_ref:
                device_config = next(iter(pbds.values()))[1]["device_config"]
                pbd_ref = client.call(
                    "PBD.create", {"host": host, "SR": ref, "device_config": device_config}
                )
            name = hosts[host]["name_label"]
            run_command_task(client, terminal, "PBD.plug", pbd_ref, label=f"Connecting {name}")
            plugged.append(name)
    terminal.print_json({"ref": ref, "plugged": plugged})
    terminal.print_text(f"{', '.join(plugged) or 'No additional host'} can use {sr} now.")


@app.command()
def forget(
    context: typer.Context, sr: SrName, *, yes: YesFlag = False, as_json: JsonFlag = False
) -> None:
    """Unplug an unused SR from all hosts, and remove it from the pool.

    The data on the storage is not deleted. An SR with disks can be removed only after its last
    host. The command then names everything that the pool would lose, and asks for confirmation.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "SR", sr)
        record = client.call("SR.get_record", ref)
        is_library = record["content_type"] == "iso"
        count = count_remaining_disks(client, ref) if record["PBDs"] and not is_library else 0
        if count:
            _refuse_to_forget(client, ref, f"{sr} has {count} disks")
        if losses := fetch_losses(client, "SR.forget", ref):
            has_data = any(loss["kind"] != "default" for loss in losses)
            confirm(list_losses(losses), is_confirmed=yes or is_library or not has_data)
        call = ("SR.uninstall", ref, ids_of(losses))
        run_command_task(client, terminal, *call, label=f"Disconnecting {sr}")
    terminal.print_json({"ref": ref})
    terminal.print_text(f"Removed {sr} from the pool.")


def _refuse_to_forget(client: PoolClient, sr: str, reason: str) -> NoReturn:
    if contents := [x for x in client.call("SR.preview_forget", sr) if x["kind"] != "default"]:
        print_list("The SR holds:", (each["text"] for each in contents))
    raise UsageError(
        f"{reason}: delete them, or move them with `vmpool vm migrate VM --to HOST --sr SR` "
        "and `vmpool vdi migrate`"
    )


def count_remaining_disks(client: PoolClient, sr: str) -> int:
    """Return the number of disks in an SR.

    If all of them are being deleted, first wait up to DELETION_TIMEOUT_S for that to finish.
    """
    deadline = time.monotonic() + DELETION_TIMEOUT_S
    while True:
        vdis = client.call("VDI.get_all_records_where", f'field "SR" = "{sr}"').values()
        is_emptied = all("destroy" in vdi["current_operations"].values() for vdi in vdis)
        if not vdis or not is_emptied or time.monotonic() > deadline:
            return len(vdis)
        time.sleep(DELETION_POLL_INTERVAL_S)


@app.command()
def default(context: typer.Context, sr: SrName, *, as_json: JsonFlag = False) -> None:
    """Set the default SR for the disks of new VMs."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "SR", sr)
        if client.call("SR.get_content_type", ref) == "iso":
            raise UsageError(f"{sr} is an ISO library, and cannot store VM disks")
        (pool,) = client.call("pool.get_all")
        client.call("pool.set_default_SR", pool, ref)
    terminal.print_json({"ref": ref})
    terminal.print_text(f"{sr} is now the default SR for new disks.")
