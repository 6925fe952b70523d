"""`vmpool log` and its command `verify`, which reads the event log without the API."""

from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from shared.process.extras import install_command
from vmpool.cli.log.export import export
from vmpool.cli.log.restore import ConfigOption, DataOption, restore
from vmpool.cli.log.savepoint import savepoint
from vmpool.client.errors import OperationError, wrap_os_error
from vmpool.client.exit_codes import EXIT_REFUSED
from vmpool.client.log_location import LogLocation, locate_log, log_connection
from vmpool.client.options import JsonFlag, options_of
from vmpool.client.output.render import Terminal

if TYPE_CHECKING:
    from pool_master.shell.log.checkpoints import ParsedCheckpoints
    from shared.messaging.nats_bus import NatsBus

CHECKPOINT_TIMEOUT_S: Final = 1.0
STORE_TIMEOUT_S: Final = 10.0
STORE_DAMAGED_RUNBOOK: Final = "docs/how-to/runbook/store-damaged.md"

app = typer.Typer(
    no_args_is_help=True,
    help="Verify, restore and export the event log.",
)


app.command()(restore)
app.command()(export)
app.command()(savepoint)
CheckpointsOption = Annotated[
    list[Path] | None,
    typer.Option(
        "--checkpoints",
        metavar="FILE",
        help="File with signed checkpoints to check in addition to those of the masters "
        "(repeatable).",
    ),
]
TsaCertificateOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="Accept only checkpoints that were time-stamped by this authority (PEM certificate).",
    ),
]


@app.command()
def verify(
    context: typer.Context,
    *,
    config: ConfigOption = None,
    data: DataOption = "",
    checkpoints: CheckpointsOption = None,
    tsa_certificate: TsaCertificateOption = None,
    stamped_by: Annotated[Path | None, typer.Option(hidden=True)] = None,  # The old spelling.
    as_json: JsonFlag = False,
) -> None:
    """Verify the integrity of the event log. The exit status is 1 if it is damaged.

    The command recomputes and compares the hash chains of the log and of this master's log replica,
    and checks the replica's index.

    It checks the log store of each nats-server on disk, because NATS may read from any of them.

    It also checks the signed checkpoints of all running masters, which reveal a log that was
    replaced as a whole.
    """
    import asyncio

    from rich.progress import BarColumn, MofNCompleteColumn, Progress, SpinnerColumn, TextColumn

    terminal = Terminal(is_json=as_json)
    location = locate_log(data or options_of(context).data, config)
    is_quiet = terminal.is_json or not terminal.err.is_terminal
    columns = (SpinnerColumn(), TextColumn("checking records"), BarColumn(), MofNCompleteColumn())
    with Progress(*columns, console=terminal.err, transient=True, disable=is_quiet) as progress:
        task = progress.add_task("", total=None)

        def step(position: int, total: int) -> None:
            progress.update(task, completed=position, total=max(position, total) or None)

        report, ignored, stores = asyncio.run(
            _verify(location, checkpoints or [], tsa_certificate or stamped_by, step)
        )
    damaged = {name: damage for name, damage in stores.items() if damage}
    if terminal.is_json:
        extra = {"ignored_checkpoints": ignored, "servers": stores}
        terminal.print_json(_report_as_json(report) | extra)
    else:
        if ignored:
            terminal.print_text(
                f"ignored lines that are not signed checkpoints of this pool: {ignored}", "yellow"
            )
        _print_stores(stores, terminal)
        _print_report(report, location, terminal)
    if damaged or not report.is_intact:
        raise typer.Exit(EXIT_REFUSED)


async def _verify(
    location: LogLocation,
    files: list[Path],
    stamped_by: Path | None,
    on_progress: Callable[[int, int], None],
) -> tuple[Any, int, dict[str, str | None]]:
    """Verify the log, the local log replica if there is one, and the log stores.

    The hash chains are compared with each other and with the signed checkpoints. If they are
    intact, the replica's derived data is checked too.

    Args:
        files: Additional checkpoint files.
        stamped_by: The certificate of the required time-stamping authority, if any.
        on_progress: Is called with the current record number and the total.

    Returns:
        The report, the number of ignored checkpoint lines, and the result of `_check_stores`.

    Raises:
        OperationError: The log replica, a checkpoint file or the certificate cannot be read.
    """
    from pool_master.shell.log.replica import LogReplica, LogReplicaError
    from pool_master.shell.log.replica_verify import verify_derived_data
    from pool_master.shell.log.stream import JetStreamLog, LogDamaged
    from pool_master.shell.log.verify import verify as verify_histories
    from shared.messaging.topics import Topics

    try:
        async with AsyncExitStack() as stack:
            bus = await stack.enter_async_context(log_connection(location, "vmpool log verify"))
            log = JetStreamLog(bus, Topics(location.pool))
            signed = _filter_time_stamped(await _load_checkpoints(location, files, bus), stamped_by)
            total = await _last_record_number(log, LogDamaged)
            replica = None
            if location.replica_path.is_file():
                replica = await LogReplica.open(location.replica_path)
                stack.push_async_callback(replica.close)
            report = await verify_histories(
                log,
                replica,
                lambda position: on_progress(position, total),
                checkpoints=signed.checkpoints,
            )
            if replica is not None and report.is_intact:
                findings = await verify_derived_data(
                    replica, lambda position: on_progress(position, total)
                )
                report = replace(report, findings=tuple(findings))
            return (
                report,
                signed.ignored,
                await _check_stores(bus, location, report.stream.position),
            )
    except LogReplicaError as error:
        raise OperationError(f"cannot read the log replica: {error}") from error


async def _check_stores(bus: "NatsBus", location: LogLocation, end: int) -> dict[str, str | None]:
    """Query the state of each nats-server's log store, and return its damage by name.

    The value describes the reported damage, or the missing records if the store ends before record
    `end`. It is "" if the store is intact, and None if its state is unknown.
    """
    from shared.messaging.stores import fetch_all_store_states
    from shared.messaging.topics import Topics

    topics = Topics(location.pool)
    found: dict[str, str | None] = {}
    for name, state in (
        await fetch_all_store_states(bus, topics, location.name, timeout_s=STORE_TIMEOUT_S)
    ).items():
        found[name] = None
        if state is not None and not state.is_unsupported:
            last_record = state.ends.get(topics.log_stream, 0)
            found[name] = state.damage or (
                f"the records after {last_record} are missing" * (last_record < end)
            )
    return found


def _print_stores(stores: dict[str, str | None], terminal: Terminal) -> None:
    if {*stores.values()} == {None}:
        return  # No store is monitored, as with `vmpool up`.
    for name, damage in stores.items():
        if damage is None:
            terminal.print_text(
                f"{name}'s nats-server: its machine did not report the state of the log store",
                "yellow",
            )
        elif damage:
            terminal.print_text(f"{name}'s nats-server is damaged: {damage}", "bold red")
            terminal.print_text(
                "The store is repaired automatically, or an alert explains why not. See "
                f"{STORE_DAMAGED_RUNBOOK}."
            )
        else:
            terminal.print_text(f"{name}'s nats-server has all records")


async def _load_checkpoints(
    location: LogLocation, files: list[Path], bus: "NatsBus"
) -> "ParsedCheckpoints":
    """Return the signed checkpoints of this machine, of `files` and of all reachable masters.

    Raises:
        OperationError: A checkpoint file cannot be read.
    """
    from pool_master.shell.log.checkpoint_loop import collect_checkpoints
    from pool_master.shell.log.checkpoints import CHECKPOINTS, parse_checkpoints
    from shared.messaging.topics import Topics

    found = await collect_checkpoints(bus, Topics(location.pool), wait_s=CHECKPOINT_TIMEOUT_S)
    local_files = [location.replica_path.with_name(CHECKPOINTS), location.checkpoint_file]
    for file in (*(each for each in local_files if each and each.exists()), *files):
        with wrap_os_error(f"cannot read {file}"):
            found += parse_checkpoints(file.read_bytes().splitlines(), location.pool)
    return found


def _filter_time_stamped(
    checkpoints: "ParsedCheckpoints", authority: Path | None
) -> "ParsedCheckpoints":
    """Return only the checkpoints that `authority` has time-stamped, or all if it is None.

    Raises:
        OperationError: The certificate cannot be loaded, or the optional package for time stamps is
            not installed.
    """
    if authority is None:
        return checkpoints
    from pool_master.shell.log.time_stamps import filter_time_stamped, load_authorities

    try:
        return filter_time_stamped(checkpoints, load_authorities(authority))
    except ImportError as error:
        raise OperationError(
            "--tsa-certificate requires an additional package: "
            f"{install_command('rfc3161-client', 'time-stamps')}"
        ) from error
    except (OSError, ValueError) as error:
        raise OperationError(f"cannot load a certificate from {authority}: {error}") from error


async def _last_record_number(log: Any, damaged: type[Exception]) -> int:
    """Return the number of the log's last record, or 0 if it is empty or raises `damaged`."""
    try:
        last = await log.last()
    except damaged:
        return 0  # The verification locates the damage.
    return last.sequence if last is not None else 0


def _report_as_json(report: Any) -> dict[str, Any]:
    def tail(chain_end: Any) -> dict[str, Any] | None:
        if chain_end is None:
            return None
        return {
            "records": chain_end.position,
            "events": chain_end.next_sequence - 1,
            "hash": chain_end.hash.hex(),
        }

    findings = [
        {"where": x.where, "record": x.position, "event": x.sequence, "what": x.problem}
        for x in report.findings
    ]
    return {
        "is_sound": report.is_intact,
        "stream": tail(report.stream),
        "copy": tail(report.replica),
        "archived_records": report.archived,
        "foreign_records": report.foreign,
        "checkpoints": report.confirmed,
        "findings": findings,
        "runbook": "" if report.is_intact else report.runbook.value,
    }


def _print_report(report: Any, location: LogLocation, terminal: Terminal) -> None:
    from pool_master.shell.log.verify import Runbook

    for name, tail in (("the log", report.stream), ("the log replica", report.replica)):
        if tail is None:
            terminal.print_text(f"{name} does not exist, so it is not compared", "yellow")
        else:
            text = f"{name}: {tail.position} records, {tail.next_sequence - 1} events, chain {tail.hash.hex()[:16]}"
            terminal.print_text(text)
    if report.archived:
        where = (
            "in the master's archive"
            if report.replica
            else "only in the masters' archives, and were not checked"
        )
        terminal.print_text(f"records up to {report.archived} are {where}")
    if report.foreign:
        terminal.print_text(
            f"ignored messages in the stream that no master wrote: {report.foreign}. See "
            f"{Runbook.FOREIGN_RECORD}.",
            "yellow",
        )
    if signed := report.last_confirmed:
        terminal.print_text(
            f"{report.confirmed} signed checkpoints match; the last is for record "
            f"{signed.record}, by {signed}"
        )
    else:
        terminal.print_text(
            "no signed checkpoint matches, so the whole history may have been replaced", "yellow"
        )
    if report.is_intact:
        terminal.print_text("the log is intact: the hash chain has no errors", "green")
        return
    for finding in report.findings:
        terminal.print_text(f"damage found: {finding}", "bold red")
    terminal.print_text(f"{_next_step(report, location)} See {report.runbook}.")


def _next_step(report: Any, location: LogLocation) -> str:
    """Return the advice for the kind of damage in a report.

    The operator should preserve the evidence of a replaced history, delete a damaged log replica,
    or otherwise stop the masters and restore the log.
    """
    from pool_master.shell.log.verify import Runbook

    match report.runbook:
        case Runbook.HISTORY_REPLACED:
            return (
                "Someone with write access has replaced the log. Preserve all log replicas "
                "and checkpoints."
            )
        case Runbook.REPLICA_DAMAGED:
            return (
                "The log itself is intact, and a master rebuilds a missing log replica. Stop "
                f"this master, run `rm -f {location.replica_path} {location.replica_path}-*`, and start "
                "it again."
            )
        case _:
            return (
                "Stop all masters and preserve all log replicas. `vmpool log restore --from-replica "
                "--dry-run` shows what can be restored."
            )
