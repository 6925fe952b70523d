"""`vmpool validate`: tests the pool with real operations, and prints the report."""

from functools import partial
from typing import TYPE_CHECKING, Annotated, Final

import typer
from rich.text import Text

from vmpool.client.errors import ApiError, Interrupted, NotFound, UsageError
from vmpool.client.exit_codes import EXIT_REFUSED
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.render import Terminal, details_table, table
from vmpool.client.pool_client import PoolClient
from vmpool.client.retry import retry_on_leader_change
from vmpool.client.tasks import follow_task, wait_for_task

if TYPE_CHECKING:
    from shared.xenapi.validation import Report

_METHOD: Final = "pool.validate"
_STYLES: Final = {"passed": "green", "failed": "red", "skipped": "yellow"}


def validate(
    context: typer.Context,
    *,
    host: Annotated[
        list[str] | None,
        typer.Option("--host", metavar="HOST", help="Test this host. Can be repeated."),
    ] = None,
    sr: Annotated[
        list[str] | None, typer.Option("--sr", metavar="SR", help="Test this SR. Can be repeated.")
    ] = None,
    network: Annotated[
        list[str] | None,
        typer.Option("--network", metavar="NETWORK", help="Test this network. Can be repeated."),
    ] = None,
    last: Annotated[
        bool, typer.Option("--last", help="Print the last report, and test nothing.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Test hosts, storage, migration, networks and HA with real operations on temporary VMs.

    Without --host, --sr and --network, the whole pool is tested. Your own VMs are not touched, and
    no host is fenced or rebooted. Ctrl-C cancels the validation.

    The exit status is 1 if a check has failed, or if no test VM has run.
    """
    import msgspec

    from shared.xenapi.validation import Report

    terminal = Terminal(is_json=as_json)
    selected = {"host": host or [], "SR": sr or [], "network": network or []}
    if last and any(selected.values()):
        raise UsageError("--last cannot be combined with --host, --sr or --network")
    with pool_session(context) as client:
        finished_at = ""
        if not last:
            refs = ([find(client, name, x) for x in names] for name, names in selected.items())
            finished_at = _follow(client, terminal, client.call(_METHOD, *refs))
        read_report = partial(client.call, "pool.get_validation")
        result = retry_on_leader_change(client, read_report, terminal.notify)
    if not result:
        raise NotFound("the pool has not been validated yet: run `vmpool validate`")
    report = msgspec.json.decode(result, type=Report)
    if finished_at not in {"", report.at}:
        raise NotFound("a later validation has replaced the report: see `vmpool validate --last`")
    if terminal.is_json:
        terminal.print_json(msgspec.to_builtins(report))
    else:
        _print_report(terminal, report)
    if not report.has_passed:
        raise typer.Exit(EXIT_REFUSED)


def _follow(client: PoolClient, terminal: Terminal, task: str) -> str:
    """Show the task's progress, and return its report's time.

    Ctrl-C cancels the task, and awaits the cleanup.

    Raises:
        Interrupted: The user has cancelled the validation.
    """
    try:
        with terminal.track_task("Validating") as meter:
            return wait_for_task(client, task, meter).result
    except KeyboardInterrupt:
        client.disconnect()
    retry_on_leader_change(client, lambda: client.call("task.cancel", task), terminal.notify)
    try:
        return follow_task(client, terminal, _METHOD, task, label="Cancelling").result
    except ApiError as error:
        if error.code != "TASK_CANCELLED":
            raise
        raise Interrupted("the validation was cancelled") from None


def _print_report(terminal: Terminal, report: Report) -> None:
    """Print the versions and the hardware, one row per check, and the numbers of checks."""
    terminal.print_text(f"vmpool {report.version}, validated at {report.at} by {report.user}")
    for host in report.hosts:
        terminal.print_text(f"\n{host.name}", "bold")
        terminal.out.print(details_table(host.facts.items()))
    listing = table("RESULT", "AREA", "SUBJECT", "CHECK", "MESSAGE")
    for row in report.checks:
        message = Text(" Remedy: ".join(filter(None, (_sentence(row.reason), row.remedy))))
        outcome = Text(row.outcome, style=_STYLES[row.outcome])
        listing.add_row(outcome, Text(row.area), Text(row.subject), Text(row.check), message)
    terminal.print_text("")
    terminal.out.print(listing)
    terminal.print_text("")
    if report.omitted:
        omitted = ", ".join(f"{count} {outcome}" for outcome, count in report.omitted.items())
        terminal.print_text(f"The report is too large to list every check. Not listed: {omitted}.")
    scope = " Only the selected objects were tested." if report.is_partial else ""
    verdict = "The validation has passed" if report.has_passed else "The validation has not passed"
    style = "green" if report.has_passed else "red"
    terminal.print_text(f"{verdict}: {report.describe_counts()}.{scope}", style)


def _sentence(text: str) -> str:
    return text if not text or text.endswith(".") else f"{text}."
