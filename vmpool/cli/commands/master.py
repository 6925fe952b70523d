"""`vmpool master`: lists the pool's masters, and transfers the leadership."""

import time
from typing import Annotated

import typer

from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.render import Terminal, table
from vmpool.client.retry import transfer_leadership

app = typer.Typer(no_args_is_help=True, help="List the masters, or transfer the leadership.")


@app.command("list")
def list_masters(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """List the masters."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        masters = client.call("pool.get_masters")
    if terminal.is_json:
        terminal.print_json(masters)
        return
    listing = table("NAME", "STATE", "ADDRESS", "VERSION", "LOG FORMAT", "LOG STORE")
    columns = ("address", "version", "log_format", "log_store_state")
    for name, line in sorted(masters.items()):
        listing.add_row(name, line["state"], *(line[key] for key in columns))
    terminal.out.print(listing)


@app.command("step-down")
def step_down(
    context: typer.Context,
    *,
    to: Annotated[
        str,
        typer.Option(metavar="MASTER", help="Name of the new leader. Default: any other master."),
    ] = "",
    now: Annotated[
        bool,
        typer.Option(
            "--now",
            help="Abort the imports and exports that pass through the leader, instead of waiting.",
        ),
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Transfer the leadership to another master, for example before maintenance.

    The command first waits up to 24 hours for imports and exports that pass through the leader, and
    reports them.
    """
    terminal = Terminal(is_json=as_json)
    started_at = time.monotonic()
    with pool_session(context) as client:
        if now:
            client.call("pool.step_down_master", to, True)
        else:
            transfer_leadership(client, terminal.print_note, to)
    duration_s = time.monotonic() - started_at
    with pool_session(context) as client:
        masters = client.call("pool.get_masters")
    leader = next((name for name, line in masters.items() if line["state"] == "leader"), "")
    terminal.print_json({"leader": leader, "seconds": round(duration_s, 3)})
    terminal.print_text(f"{leader} is the leader; the transfer took {duration_s:.1f} s.", "green")
