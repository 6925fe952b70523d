"""`vmpool host balance`: shows the migrations that would relieve overloaded hosts, and applies them."""

from dataclasses import dataclass, replace
from typing import Annotated, Final

import typer
from rich.text import Text

from vmpool.client.errors import ApiError, OperationError
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.advice import explain
from vmpool.client.output.render import Terminal, table
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import PoolClient, add_names

APPLY: Final = "host.apply_balance_recommendation"


@dataclass(frozen=True, slots=True, kw_only=True)
class OverloadedHost:
    """An overloaded host and its recommendation. The field names are JSON output keys.

    Attributes:
        percent: The share of the host's CPUs that its guests use.
        minutes: How long the host has been above the threshold.
        vm: The name of the VM to migrate, or "" if there is no recommendation.
        obstacle: Why there is no recommendation, or why its migration failed.
    """

    host: str
    percent: int
    minutes: int
    vm: str = ""
    destination: str = ""
    destination_percent: int | None = None
    obstacle: str = ""
    is_applied: bool = False


def balance(
    context: typer.Context,
    *,
    apply: Annotated[
        bool, typer.Option("--apply", help="Perform the recommended migrations, one at a time.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Show the overloaded hosts, and the migrations that would relieve them."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        entries = client.call("host.get_balance_recommendations")
        rows = [_read_row(client, entry) for entry in entries]
        if apply:
            rows = [_apply(client, terminal, *each) for each in zip(rows, entries, strict=True)]
        settings = client.call("pool.get_other_config", client.call("pool.get_all")[0])
    if terminal.is_json:
        terminal.print_json(rows)
    elif rows:
        _print_rows(terminal, rows)
    elif settings.get("balance") == "off":
        terminal.print_text("Load balancing is off. Enable it: vmpool pool set balance=recommend")
    else:
        terminal.print_text("No host is overloaded.")
    if apply and (failed := [row.vm for row in rows if row.vm and not row.is_applied]):
        raise OperationError(f"these VMs could not be migrated: {', '.join(failed)}")


def _read_row(client: PoolClient, entry: dict[str, str]) -> OverloadedHost:
    row = OverloadedHost(
        host=client.call("host.get_name_label", entry["host"]),
        percent=int(entry["percent"]),
        minutes=int(entry["minutes"]),
        obstacle=entry.get("obstacle", ""),
    )
    if "VM" not in entry:
        return row
    return replace(
        row,
        vm=client.call("VM.get_name_label", entry["VM"]) or entry["VM"],
        destination=client.call("host.get_name_label", entry["destination"]),
        destination_percent=int(entry["destination_percent"]),
    )


def _apply(
    client: PoolClient, terminal: Terminal, row: OverloadedHost, entry: dict[str, str]
) -> OverloadedHost:
    """Perform the row's migration, if it has one, and return the row with the outcome."""
    if not row.vm:
        return row
    label = f"Migrating {row.vm} to {row.destination}"
    try:
        run_command_task(client, terminal, APPLY, entry["VM"], entry["destination"], label=label)
    except ApiError as error:
        add_names(client, error)
        return replace(row, obstacle=explain(error))
    return replace(row, is_applied=True)


def _print_rows(terminal: Terminal, rows: list[OverloadedHost]) -> None:
    listing = table("HOST", "CPU", "OVERLOADED", "RECOMMENDATION")
    for row in rows:
        move = f"{row.vm} to {row.destination} (at {row.destination_percent} %)"
        if row.obstacle:
            advice = Text(f"{'failed' if row.vm else 'none'}: {row.obstacle}", style="yellow")
        else:
            advice = Text(f"migrated {move}" if row.is_applied else f"migrate {move}")
        listing.add_row(row.host, f"{row.percent} %", f"{row.minutes} min", advice)
    terminal.out.print(listing)
    if any(row.vm and not (row.is_applied or row.obstacle) for row in rows):
        terminal.print_text("To perform these migrations: vmpool host balance --apply", "dim")
