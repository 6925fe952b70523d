"""`vmpool log` and its command `verify`, which reads the event log without the API."""

from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from vmpool.cli.log.export import export
from vmpool.cli.log.keys import KeyOption, keys
from vmpool.cli.log.restore import ConfigOption, DataOption, restore
from vmpool.cli.log.savepoint import savepoint
from vmpool.cli.log.trust import (
    AllowPartialFlag,
    CheckpointsOption,
    Trust,
    TsaCertificateOption,
    trusted_keys,
)
from vmpool.client.errors import OperationError, wrap_os_error
from vmpool.client.exit_codes import EXIT_REFUSED
from vmpool.client.log_location import LogLocation, locate_log, log_connection
from vmpool.client.options import JsonFlag, options_of
from vmpool.client.output.render import Terminal

if TYPE_CHECKING:
    from pool_master.shell.log.integrity.checkpoints import ParsedCheckpoints
    from pool_master.shell.log.replica import LogReplica
    from pool_master.shell.log.verify import Finding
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
app.command()(keys)
FilesArgument = Annotated[
    list[Path] | None,
    typer.Argument(
        metavar="[FILE]...",
        show_default=False,
        help="Export in the format records, inclusion proof, or directory of proofs. Default: the "
        "event log of the running pool.",
    ),
]


@app.command()
def verify(
    context: typer.Context,
    files: FilesArgument = None,
    *,
    key: KeyOption = None,
    config: ConfigOption = None,
    data: DataOption = "",
    checkpoints: CheckpointsOption = None,
    tsa_certificate: TsaCertificateOption = None,
    allow_partial: AllowPartialFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Verify the event log, an export or inclusion proofs. The exit status is 1 on failure.

    Without FILE, the command recomputes and compares the hash chains of the log and of this
    master's log replica, and checks the indexes, the savepoints and each nats-server's log store.
    It also checks the signed checkpoints of all running masters, which reveal a replaced log.

    With FILE and --key, the command needs no pool. An export must be complete and signed, and its
    readable events must match their bytes. A proof shows that its event is in the log, but not that
    no event was left out.
    """
    data = data or options_of(context).data
    location = None if files else locate_log(data, config)
    trust = Trust(
        keys=trusted_keys(key, data, config),
        files=checkpoints or [],
        authority=tsa_certificate,
        allow_partial=allow_partial,
        terminal=Terminal(is_json=as_json),
    )
    if location:
        is_valid = _verify_pool(location, trust, needs_checkpoint=bool(key))
    else:
        from vmpool.cli.log.verify_files import verify_files

        is_valid = verify_files(files or [], trust)
    if not is_valid:
        raise typer.Exit(EXIT_REFUSED)


def _verify_pool(location: LogLocation, trust: Trust, *, needs_checkpoint: bool) -> bool:
    """Verify the event log of a running pool, print the report, and return whether it is intact.

    With `needs_checkpoint`, the trusted keys must have signed a checkpoint.
    """
    import asyncio

    from rich.progress import BarColumn, MofNCompleteColumn, Progress, SpinnerColumn, TextColumn

    terminal = trust.terminal
    is_quiet = terminal.is_json or not terminal.err.is_terminal
    columns = (SpinnerColumn(), TextColumn("checking records"), BarColumn(), MofNCompleteColumn())
    with Progress(*columns, console=terminal.err, transient=True, disable=is_quiet) as progress:
        task = progress.add_task("", total=None)

        def step(total: int, position: int) -> None:
            progress.update(task, completed=position, total=max(position, total) or None)

        report, ignored, stores = asyncio.run(
            _verify(location, trust, step, needs_checkpoint=needs_checkpoint)
        )
    is_complete = trust.allow_partial or not report.skipped
    is_valid = report.is_intact and is_complete and not any(stores.values())
    if terminal.is_json:
        extra = {"is_valid": is_valid, "ignored_checkpoints": ignored, "servers": stores}
        terminal.print_json(extra | _report_as_json(report))
    else:
        if ignored:
            terminal.print_text(
                f"ignored lines that are not checkpoints signed by a trusted key: {ignored}",
                "yellow",
            )
        _print_stores(stores, terminal)
        _print_report(report, location, terminal)
    if report.skipped:
        advice = "" if is_complete else ": run this on another master, or use --allow-partial"
        terminal.print_note(
            f"{report.skipped} checkpoints cannot be matched, because this machine lacks the "
            f"archived records{advice}",
            "yellow" if is_complete else "bold red",
        )
    return is_valid


async def _verify(
    location: LogLocation,
    trust: Trust,
    on_progress: Callable[[int, int], None],
    *,
    needs_checkpoint: bool,
) -> tuple[Any, int, dict[str, str | None]]:
    """Verify the log, the local log replica if there is one, and the log stores.

    The hash chains are compared with each other and with the signed checkpoints. If they are
    intact, the replica's derived data is checked too. `on_progress` receives the total number of
    records, and the current one.

    Returns:
        The report, the number of ignored checkpoint lines, and the result of `_check_stores`.

    Raises:
        OperationError: The log replica, a checkpoint file or the certificate cannot be read.
    """
    from pool_master.shell.log.replica import LogReplica, LogReplicaError
    from pool_master.shell.log.stream import JetStreamLog, LogDamaged
    from pool_master.shell.log.verify import verify as verify_histories
    from shared.messaging.topics import Topics

    try:
        async with AsyncExitStack() as stack:
            bus = await stack.enter_async_context(log_connection(location, "vmpool log verify"))
            log = JetStreamLog(bus, Topics(location.pool))
            signed = trust.select(await _load_checkpoints(location, bus))
            if needs_checkpoint and not signed.checkpoints:
                raise OperationError("the keys from --key have signed no checkpoint of this pool")
            step = partial(on_progress, await _last_record_number(log, LogDamaged))
            replica = None
            if location.replica_path.is_file():
                replica = await LogReplica.open(location.replica_path)
                stack.push_async_callback(replica.close)
            report = await verify_histories(
                log, replica, step, checkpoints=signed.checkpoints, doubtful=signed.doubtful
            )
            if replica is not None and report.is_intact:
                report = replace(report, findings=await _verify_derived(replica, location, step))
            stores = await _check_stores(bus, location, report.stream.position)
            return report, signed.ignored, stores
    except LogReplicaError as error:
        raise OperationError(f"cannot read the log replica: {error}") from error


async def _verify_derived(
    replica: LogReplica, location: LogLocation, progress: Callable[[int], None]
) -> tuple[Finding, ...]:
    """Return the findings in the replica's index and savepoints, and in the audit index."""
    from pool_master.shell.audit.index import INDEX_FILE, AuditIndexError
    from pool_master.shell.audit.index_verify import verify_audit_index
    from pool_master.shell.log.replica_verify import verify_derived_data

    findings = await verify_derived_data(replica, progress)
    try:
        path = location.replica_path.with_name(INDEX_FILE)
        return (*findings, *await verify_audit_index(replica, path, progress))
    except AuditIndexError as error:
        if findings:  # The error must not hide them.
            return tuple(findings)
        raise OperationError(
            f"the log is intact, but the audit index cannot be verified: {error}"
        ) from error


async def _check_stores(bus: NatsBus, location: LogLocation, end: int) -> dict[str, str | None]:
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


async def _load_checkpoints(location: LogLocation, bus: NatsBus) -> ParsedCheckpoints:
    """Return the signed checkpoints of this machine and of all reachable masters.

    Raises:
        OperationError: A checkpoint file cannot be read.
    """
    from pool_master.shell.log.integrity.checkpoint_loop import collect_checkpoints
    from pool_master.shell.log.integrity.checkpoints import CHECKPOINTS, parse_checkpoints
    from shared.messaging.topics import Topics

    found = await collect_checkpoints(bus, Topics(location.pool), wait_s=CHECKPOINT_TIMEOUT_S)
    local_files = [location.replica_path.with_name(CHECKPOINTS), location.checkpoint_file]
    for file in (each for each in local_files if each and each.exists()):
        with wrap_os_error(f"cannot read {file}"), file.open("rb") as lines:
            found += parse_checkpoints(lines, location.pool)
    return found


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
        {"location": x.where, "record": x.position, "event": x.sequence, "error": x.error}
        for x in report.findings
    ]
    return {
        "stream": tail(report.stream),
        "copy": tail(report.replica),
        "archived_records": report.archived,
        "foreign_records": report.foreign,
        "checkpoints": report.confirmed,
        "unmatched_checkpoints": report.skipped,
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
    from pool_master.shell.audit.index import INDEX_FILE
    from pool_master.shell.audit.index_verify import AUDIT_INDEX
    from pool_master.shell.log.verify import Runbook

    match report.runbook:
        case Runbook.HISTORY_REPLACED:
            return (
                "Someone with write access has replaced the log. Preserve all log replicas "
                "and checkpoints."
            )
        case Runbook.REPLICA_DAMAGED:
            files = dict.fromkeys(
                location.replica_path.with_name(INDEX_FILE)
                if finding.where == AUDIT_INDEX
                else location.replica_path
                for finding in report.findings
            )
            paths = " ".join(f"{file} {file}-*" for file in files)
            return (
                "The log itself is intact, and a master rebuilds a missing log replica or index. "
                f"Stop this master, run `rm -f {paths}`, and start it again."
            )
        case _:
            return (
                "Stop all masters and preserve all log replicas. `vmpool log restore --from-replica "
                "--dry-run` shows what can be restored."
            )
