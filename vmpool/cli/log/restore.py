"""`vmpool log restore`: restores lost records of the event log from a log replica."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from vmpool.client.confirmation import confirm
from vmpool.client.errors import OperationError, UsageError
from vmpool.client.log_location import LogLocation, locate_log, restore_log
from vmpool.client.options import JsonFlag, options_of
from vmpool.client.output.render import Terminal

if TYPE_CHECKING:
    from pool_master.shell.log.restore import RestorePlan

DataOption = Annotated[
    str, typer.Option(metavar="DIR", help="Data directory of the pool, which contains vmpool.json.")
]
ConfigOption = Annotated[
    Path | None,
    typer.Option(
        "--config",
        metavar="FILE",
        help="Configuration file of a master, as an alternative to --data.",
    ),
]
ReplicasArgument = Annotated[
    list[Path] | None,
    typer.Argument(
        metavar="[REPLICA]...",
        help="Log replicas (log.sqlite) of other masters. The longest replica is used, "
        "provided that all have the same history.",
    ),
]


def restore(
    context: typer.Context,
    replicas: ReplicasArgument = None,
    *,
    from_replica: Annotated[
        bool,
        typer.Option("--from-replica", help="Restore from the masters' log replicas (required)."),
    ] = False,
    config: ConfigOption = None,
    data: DataOption = "",
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show what would be restored, and change nothing.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Restore lost records of the event log from the masters' log replicas.

    The restore is refused if the replicas contradict the log. You are asked for confirmation
    unless --yes is given. A replica may lack the last records, so the pool then verifies its guests
    and disks, as after `vmpool pool restore`.
    """
    if not from_replica:
        raise UsageError("--from-replica is required")
    terminal = Terminal(is_json=as_json)
    location = locate_log(data or options_of(context).data, config)
    paths = [location.replica_path, *(replicas or [])]
    found = [path for path in paths if path.is_file()]
    if missing := [str(path) for path in paths if path not in found]:
        # The local replica may have been lost with its machine, but a named replica must exist.
        if missing != [str(location.replica_path)] or not found:
            raise OperationError(f"there is no log replica at {', '.join(missing)}")
        terminal.print_text(
            f"there is no log replica at {location.replica_path}; using the others", "yellow"
        )

    def confirm_plan(plan: RestorePlan) -> bool:
        if not terminal.is_json:
            _print_plan(plan, found, terminal)
        if dry_run or not (plan.missing or plan.is_resumed):
            return False
        if not yes:
            confirm("The missing records will be appended to the event log.", is_confirmed=False)
        return True

    result = _run_restore(location, found, confirm_plan)
    if terminal.is_json:
        terminal.print_json(result)
    elif result["restored"]:
        terminal.print_text(f"Restored {result['restored']} records", "green")
        terminal.print_text("Start the masters, and then run `vmpool pool restore-report`.")
    elif dry_run and result["missing"]:
        terminal.print_text("Nothing was appended (--dry-run).", "dim")


def _print_plan(plan: RestorePlan, replica_paths: list[Path], terminal: Terminal) -> None:
    for name, tail in (("the log", plan.stream), (str(replica_paths[plan.source]), plan.replica)):
        terminal.print_text(
            f"{name}: {tail.position} records, {tail.next_sequence - 1} events, chain {tail.hash.hex()[:16]}"
        )
    if not plan.missing:
        terminal.print_text("the log is complete: nothing to restore", "green")
        return
    first, last = plan.stream.position + 1, plan.replica.position
    first_event, last_event = plan.stream.next_sequence, plan.replica.next_sequence - 1
    terminal.print_text(
        f"to be appended: records {first} to {last}, events {first_event} to {last_event}, "
        "unchanged and at their original positions",
        "yellow",
    )


def _run_restore(location: LogLocation, paths: list[Path], confirm_plan: Any) -> dict[str, Any]:
    import asyncio

    return asyncio.run(_restore(location, paths, confirm_plan))


async def _restore(location: LogLocation, paths: list[Path], confirm_plan: Any) -> dict[str, Any]:
    """Append the log's missing records from a replica if `confirm_plan` accepts the plan.

    Returns:
        The summary for --json: the record counts of the log and of the chosen replica, that
        replica's path, and the numbers of missing and restored records.
    """
    import time

    from pool_master.shell.log.restore import mark_restored_from_backup

    remedy = "stop it first, so that its log replica is complete"
    is_confirmed = False

    def confirm_once(plan: RestorePlan) -> bool:
        nonlocal is_confirmed
        is_confirmed = bool(confirm_plan(plan))
        return is_confirmed

    async with restore_log(location, paths, remedy, confirm_once) as (plan, count, log, replica):
        if is_confirmed:
            await mark_restored_from_backup(log, replica, lambda: time.time_ns() // 1_000)
        return {
            "stream_records": plan.stream.position,
            "replica_records": plan.replica.position,
            "copy": str(paths[plan.source]),
            "missing": plan.missing,
            "restored": count,
        }
