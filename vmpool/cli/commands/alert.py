"""`vmpool alert`: manages the pool's alerts (XenAPI class `message`)."""

from datetime import UTC, datetime
from typing import Annotated

import typer
from rich.text import Text

from vmpool.client.errors import NotFound, UsageError
from vmpool.client.lookup import find
from vmpool.client.object_settings import change_settings
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.render import Terminal, table
from vmpool.client.output.sizes import parse_time
from vmpool.client.pool_client import PoolClient

app = typer.Typer(no_args_is_help=True, help="List, dismiss and silence alerts (XenAPI messages).")

STYLES = {1: "bold red", 2: "red", 3: "yellow"}


@app.command("list")
def list_alerts(
    context: typer.Context,
    *,
    priority: Annotated[
        int,
        typer.Option(
            "--priority",
            metavar="N",
            help="Show only alerts of at least this severity: 1 for critical only, 5 for all.",
            min=1,
            max=5,
        ),
    ] = 5,
    active: Annotated[
        bool, typer.Option("--active", help="Show only the alerts that need attention.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """List the alerts, newest first."""
    from vmpool.client.output.records import plain_record

    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        records = client.call("message.get_all_records")
    rows = [{"ref": ref, **plain_record(record)} for ref, record in records.items()]
    rows = [row for row in reversed(rows) if min(row["priority"], 5) <= priority]
    rows = [row for row in rows if row["status"] == "active" or not active]
    if terminal.is_json:
        terminal.print_json(rows)
        return
    if not rows:
        terminal.print_text("No active alerts." if active else "No alerts.", "dim")
        return
    listing = table("TIME", "PRIORITY", "NAME", "STATUS", "TEXT", right=("PRIORITY",))
    for row in rows:
        style = STYLES.get(row["priority"], "") if row["status"] == "active" else ""
        name = Text(row["name"], style=style)
        status = "" if row["status"] == "informational" else row["status"]
        listing.add_row(
            str(row["timestamp"]), str(row["priority"]), name, status, Text(row["body"])
        )
    terminal.out.print(listing)


@app.command()
def dismiss(
    context: typer.Context,
    alerts: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[ALERT]...", help="UUIDs or references of the alerts. Default: all alerts."
        ),
    ] = None,
    *,
    as_json: JsonFlag = False,
) -> None:
    """Delete alerts that you have read."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        refs = [find(client, "message", text) for text in alerts or ()]
        refs = refs or client.call("message.get_all")
        client.call("message.destroy_many", refs)
    terminal.print_json({"dismissed": len(refs)})
    terminal.print_text(f"Dismissed {len(refs)} alerts.")


@app.command()
def silence(
    context: typer.Context,
    name: Annotated[
        str, typer.Argument(metavar="HOST|VM", help="Host or VM. Default: the whole pool.")
    ] = "",
    *,
    length: Annotated[
        str,
        typer.Option("--for", metavar="DURATION", help="Duration, such as 30m or 1d. Default: 2h."),
    ] = "",
    begin: Annotated[
        str,
        typer.Option(
            "--from", metavar="TIME", help="Start time, such as 2026-12-24T22:00. Default: now."
        ),
    ] = "",
    end: Annotated[bool, typer.Option("--end", help="End the current maintenance window.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Set a maintenance window, in which alerts are recorded but no notifications are sent."""
    from shared.settings.definitions import MAINTENANCE

    if end and (length or begin):
        raise UsageError("--end cannot be combined with --for or --from")
    now = datetime.now(UTC)
    starts_at = parse_time(begin, now) if begin else now
    ends_at = starts_at + (now - parse_time(length or "2h", now))
    if ends_at <= starts_at:
        raise UsageError(f"invalid --for {length}: use a duration such as 30m, 2h or 1d")
    with pool_session(context) as client:
        class_name, ref = _find_subject(client, name)
        old = client.call(f"{class_name}.get_other_config", ref).get(MAINTENANCE.key, "")
        window = (
            f"{starts_at.isoformat(timespec='seconds')}/{ends_at.isoformat(timespec='seconds')}"
        )
        if end:
            # Shorten the window instead of removing it, so that its alerts are not sent now.
            window = f"{old.partition('/')[0]}/{now.isoformat(timespec='seconds')}" if old else ""
        change_settings(client, class_name, ref, {MAINTENANCE.key: window})
    terminal = Terminal(is_json=as_json)
    if terminal.is_json:
        terminal.print_json({"class": class_name, "ref": ref, "window": window})
    else:
        subject = name or "the pool"
        terminal.print_text(
            f"Alerts about {subject} are no longer silenced."
            if end
            else f"Alerts about {subject} are silenced during {window}"
        )


def _find_subject(client: PoolClient, name: str) -> tuple[str, str]:
    """Return the class and reference of the named host or VM, or of the pool if `name` is "".

    A host takes precedence over a VM of the same name.
    """
    if not name:
        return "pool", client.call("pool.get_all")[0]
    try:
        return "host", find(client, "host", name)
    except NotFound:
        return "VM", find(client, "VM", name)
