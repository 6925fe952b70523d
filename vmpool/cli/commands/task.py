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
from vmpool.client.task_titles import read_task_titles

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
    """List the unfinished tasks and the last 20 finished ones, oldest first. --json lists all.

    The steps of a task are indented beneath it.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        tasks = client.call("task.get_all_records")
        if running:
            tasks = {ref: x for ref, x in tasks.items() if x["status"] in view.UNFINISHED}
        rows = view.task_rows(tasks, read_task_titles(client, tasks))
    if terminal.is_json:
        terminal.print_json(tuple(row for row in rows if row.uuid))
    elif not rows:
        terminal.print_text("No tasks.", "dim")
    else:
        requests: list[list[view.TaskRow]] = []
        for row in rows:
            requests += [] if row.is_step else [[]]
            requests[-1].append(row)
        finished = [x[0].ref for x in requests if not any(row.is_running for row in x)]
        older = set() if is_all else set(finished[:-FINISHED_SHOWN_MAX])
        shown = (row for x in requests if x[0].ref not in older for row in x)
        terminal.out.print(task_table(tuple(shown), terminal))
        if older:
            terminal.print_note(f"{len(older)} older tasks are not shown. Use --all.")


def task_table(rows: tuple[view.TaskRow, ...], terminal: Terminal) -> object:
    """Return a rich table of the tasks, with their VM, start, status, progress, message and UUID.

    The message is the error of a failed task, and otherwise the description.
    """
    listing = table("NAME", "VM", "STARTED", "STATUS", "PROGRESS", "MESSAGE", "UUID")
    for row in rows:
        message = Text(row.error or readable(row.description), style="red" if row.error else "")
        listing.add_row(
            Text(("  " if row.is_step else "") + row.title),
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
            title = read_task_titles(client, [ref]).get(ref, {}).get("title")
            name = f'"{title}"' if title else client.call("task.get_name_label", ref)
            terminal.print_text(
                f"Requested the cancellation of {name}. See `vmpool task list` for the result."
            )
