"""`vmpool task`: lists and cancels tasks, and shows the job queue."""

from typing import Annotated, Final

import typer
from rich.text import Text

from shared.xenapi.wording import readable
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output import views as view
from vmpool.client.output.dates import format_api_time
from vmpool.client.output.render import Terminal, format_uuid, table, usage_bar
from vmpool.client.output.tasks import print_task
from vmpool.client.tables import read_tables

app = typer.Typer(no_args_is_help=True, help="List and cancel tasks, and show the job queue.")

FINISHED_SHOWN_MAX: Final = 20
_STYLES = {"success": "green", "failure": "red", "cancelled": "yellow", "cancelling": "yellow"}


@app.command("list")
def list_tasks(
    context: typer.Context,
    *,
    running: Annotated[bool, typer.Option("--running", help="Show only unfinished tasks.")] = False,
    is_all: Annotated[
        bool, typer.Option("--all", help="Show all finished tasks that the pool has kept.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """List the unfinished tasks and the last 20 finished ones, oldest first. --json lists all."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        tasks = client.call("task.get_all_records")
        # A leader with release 0.3.0 does not name a task's VM.
        refs = {x["VM"] for x in tasks.values()} if all("VM" in x for x in tasks.values()) else None
        vms = read_tables(client, {"vm": ["name_label", "current_operations"]}, refs)["vm"]
        rows = view.task_rows(tasks, vms)
    rows = tuple(row for row in rows if row.is_running or not running)
    if terminal.is_json:
        terminal.print_json(rows)
    elif not rows:
        terminal.print_text("No tasks.", "dim")
    else:
        finished = [row.ref for row in rows if not row.is_running]
        older = set() if is_all else set(finished[:-FINISHED_SHOWN_MAX])
        terminal.out.print(task_table(tuple(x for x in rows if x.ref not in older), terminal))
        if older:
            terminal.print_note(f"{len(older)} older tasks are not shown. Use --all.")


def task_table(rows: tuple[view.TaskRow, ...], terminal: Terminal) -> object:
    """Return a rich table of the tasks, with their VM, start, status, progress, message and UUID.

    The message is the error code of a failed task, and otherwise the description.
    """
    listing = table("NAME", "VM", "STARTED", "STATUS", "PROGRESS", "MESSAGE", "UUID")
    for row in rows:
        text = readable(row.error_info[0] if row.error_info else row.description)
        message = Text(text, style="red" if row.error_info else "")
        listing.add_row(
            Text(("  " if row.is_step else "") + readable(row.name)),
            Text(row.about),
            format_api_time(row.created),
            Text(row.status, style=_STYLES.get(row.status, "cyan")),
            usage_bar(row.progress, 10) if row.is_running and row.progress else Text(""),
            message,
            Text(format_uuid(row.uuid, terminal.out), style="dim"),
        )
    return listing


@app.command()
def queue(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """List the running and waiting jobs, which the leader's machine executes.

    Jobs are backups, replication to other pools, failovers, updates, machine removals,
    validations and the daily failover forecast.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        entries = client.call("task.get_jobs")
    if terminal.is_json:
        terminal.print_json(entries)
    elif not entries:
        terminal.print_text("No jobs.", "dim")
    else:
        listing = table("NAME", "STATUS", "MESSAGE", "ID")
        for job in entries:
            status = Text(job["status"], style=_STYLES.get(job["status"], "cyan"))
            job_id = Text(format_uuid(job["id"], terminal.out), style="dim")
            listing.add_row(Text(job["name"]), status, Text(readable(job["note"])), job_id)
        terminal.out.print(listing)


@app.command()
def cancel(
    context: typer.Context,
    task: Annotated[str, typer.Argument(metavar="TASK", help="UUID or reference.")],
    *,
    as_json: JsonFlag = False,
) -> None:
    """Request the cancellation of a task. The task may still succeed."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "task", task)
        client.call("task.cancel", ref)
        if terminal.is_json:
            print_task(client, terminal, ref)
        else:
            name = client.call("task.get_name_label", ref)
            terminal.print_text(
                f"Requested the cancellation of {name}. See `vmpool task list` for the result."
            )
