"""`vmpool events` and `vmpool audit`: show and follow the event log.

No event is skipped while following. Each request continues after the position of the last event
shown, even after an outage of the server. A gap in an unfiltered stream is reported. If a pool
restore has discarded that event, the command fails (docs/design/monitoring.md#consumers).
"""

import time
from contextlib import AbstractContextManager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Final

import typer
from rich.text import Text

from pool_master.shell.audit.categories import Category, Outcome
from pool_master.shell.log.event_descriptions import BOOKKEEPING_EVENTS, sentence_of, split_actor
from shared.process.backoff import Backoff
from shared.process.control_characters import sanitize_line
from shared.protocol.machine_login import MACHINE_ORIGINATOR
from shared.schedules.time_zones import format_log_time
from shared.xenapi.log_rows import Row
from shared.xenapi.positions import position_of
from vmpool.cli.log.filters import CategoryFilter, OutcomeFilter, parse_choices
from vmpool.cli.log.history import (
    PAGE_SIZE,
    Filter,
    LogEvent,
    actor_filter,
    newest_events,
    read_pages,
    search_rows,
    vm_filter,
)
from vmpool.cli.log.keys import KeyOption
from vmpool.cli.log.proofs import ProofOption, write_proofs
from vmpool.cli.log.trust import (
    AllowPartialFlag,
    CheckpointsOption,
    Trust,
    TsaCertificateOption,
    trusted_keys,
)
from vmpool.client.errors import (
    ApiError,
    OperationError,
    Unreachable,
    UsageError,
    is_leader_unavailable,
)
from vmpool.client.options import JsonFlag, options_of, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.output.sizes import format_span, parse_time
from vmpool.client.pool_client import PoolClient

LONG_POLL_TIMEOUT_S: Final = 25
RETRY_DELAY_S_MIN: Final = 0.2
RETRY_DELAY_S_MAX: Final = 2.0
RECENT_EVENTS: Final = 10

VmFilter = Annotated[
    str,
    typer.Option(
        "--vm",
        metavar="VM",
        help="Filter by VM (name, UUID or reference), with its disks, snapshots and backups. The VM "
        "may have been deleted.",
    ),
]
ActorFilter = Annotated[
    str,
    typer.Option(
        "--actor",
        metavar="ACTOR",
        help="Filter by user, host or master (user:NAME, host:NAME or master:NAME). "
        "vmpool-machine is the pool's own job worker.",
    ),
]
AddressFilter = Annotated[
    str,
    typer.Option(
        "--address", metavar="ADDRESS", help="Filter by client address.", show_default=False
    ),
]
TypeFilter = Annotated[
    str,
    typer.Option(
        "--type",
        metavar="TYPE",
        help="Filter by event type, such as VmStarted.",
        show_default=False,
    ),
]
SinceOption = Annotated[
    str,
    typer.Option(metavar="TIME", help="Start time, either relative (2h, 15m, 1d) or in ISO 8601."),
]
UntilOption = Annotated[
    str, typer.Option(metavar="TIME", help="End time, in the same format as --since.")
]
LimitOption = Annotated[
    int,
    typer.Option(
        metavar="N",
        min=1,
        max=100_000,
        help="Maximum number of actions or events. The newest are shown.",
    ),
]
FromLogOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="Verify this export like `vmpool log verify`, and read it instead of the pool.",
    ),
]
StepsFlag = Annotated[bool, typer.Option("--steps", help="Show the steps beneath each action.")]
SearchOption = Annotated[
    str,
    typer.Option(
        metavar="WORDS",
        help="Show only entries with all of these words, or with words that begin with them.",
        show_default=False,
    ),
]
ObjectFilter = Annotated[
    str,
    typer.Option(
        "--object",
        metavar="NAME",
        help="Filter by any object, also a deleted one: its UUID, or any name that it has had.",
        show_default=False,
    ),
]
RoutineFlag = Annotated[
    bool, typer.Option("--routine", help="List routine work, such as each replication, too.")
]
AllFlag = Annotated[bool, typer.Option("--all", help="Include bookkeeping events.")]


def events(
    context: typer.Context,
    *,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep showing new events as they occur.")
    ] = False,
    vm: VmFilter = "",
    actor: ActorFilter = "",
    address: AddressFilter = "",
    event_type: TypeFilter = "",
    category: CategoryFilter = None,
    outcome: OutcomeFilter = None,
    after: Annotated[
        int,
        typer.Option(
            metavar="NUMBER",
            min=-1,
            help="Start after this sequence number. Default: show the most recent events.",
            show_default=False,
        ),
    ] = -1,
    everything: AllFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Show recent events.

    With --follow, new events are shown as well. None is missed if the leader changes.
    """
    terminal = Terminal(is_json=as_json)
    others = {"type": event_type, "address": address, **_choice_filters(category, outcome)}
    with pool_session(context) as client:
        query = _build_filter(client, vm, actor, others)
        printer = EventPrinter(terminal, include_bookkeeping=everything or bool(event_type))
        if after < 0:
            last = newest_events(
                client, query, limit=RECENT_EVENTS, include_bookkeeping=printer.include_bookkeeping
            )
            printer.show(last)
            after = _last_sequence(client, last)
        if follow:
            terminal.print_note(f"following from event {after}; press Ctrl-C to stop")
            EventFollower(client, printer, query).run(after)
        elif after >= 0:
            for page in read_pages(client, query, after=after):  # The log may be long.
                printer.show(page)


def audit(
    context: typer.Context,
    *,
    search: SearchOption = "",
    name: ObjectFilter = "",
    vm: VmFilter = "",
    actor: ActorFilter = "",
    address: AddressFilter = "",
    since: SinceOption = "",
    until: UntilOption = "",
    event_type: TypeFilter = "",
    category: CategoryFilter = None,
    outcome: OutcomeFilter = None,
    limit: LimitOption = 50,
    steps: StepsFlag = False,
    routine: RoutineFlag = False,
    everything: AllFlag = False,
    proof: ProofOption = None,
    from_log: FromLogOption = None,
    key: KeyOption = None,
    checkpoints: CheckpointsOption = None,
    tsa_certificate: TsaCertificateOption = None,
    allow_partial: AllowPartialFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Show the audit log: who read or changed what, when and from where, and who was denied.

    Each line is one action, such as a restore. With --all, --type or --json, each is one event.
    """
    terminal = Terminal(is_json=as_json)
    others = {"type": event_type, "address": address, **_choice_filters(category, outcome)}
    others |= {"search": search, "object": name, "routine": "true" * routine}
    for bound, text in (("since", since), ("until", until)):
        others[bound] = text and parse_time(text, datetime.now(UTC)).isoformat()
    if from_log and proof:
        raise UsageError("--proof needs the running pool, and cannot be combined with --from-log")
    trust = Trust(
        files=checkpoints or [],
        authority=tsa_certificate,
        allow_partial=allow_partial,
        terminal=terminal,
        keys=[],
    )
    with _open_log(context, from_log, key, trust) as client:
        is_per_event = everything or bool(event_type) or as_json
        others["show"] = "events" if is_per_event else "steps" if steps else "actions"
        found = _show_audit(client, _build_filter(client, vm, actor, others), terminal, limit)
        if proof:
            write_proofs(client, found, proof, terminal)


def _open_log(
    context: typer.Context, export: Path | None, key: list[str] | None, trust: Trust
) -> AbstractContextManager[PoolClient]:
    """Return a session of the pool, or the verified export. `trust` gets its keys from `key`."""
    if export is None:
        if key or trust.files or trust.authority or trust.allow_partial:
            raise UsageError(
                "--key, --checkpoints, --tsa-certificate and --allow-partial require --from-log"
            )
        return pool_session(context)
    from vmpool.cli.log.exported_log import open_export

    keys = trusted_keys(key, options_of(context).data, None)
    return open_export(export, replace(trust, keys=keys))


def _show_audit(client: PoolClient, query: Filter, terminal: Terminal, limit: int) -> list[int]:
    """Print the newest matching actions or events, and return their events' sequence numbers."""
    groups, end = search_rows(client, query, limit=limit)
    rows = [row for group in groups for row in group]
    printer = EventPrinter(terminal, include_bookkeeping=True)
    if end["note"]:
        terminal.print_note(f"names may be missing: {end['note']}", "yellow")
    terminal.print_json([{k: x for k, x in row.items() if k != "row"} for row in reversed(rows)])
    for group in () if terminal.is_json else reversed(groups):
        for row in group:
            printer.show_row(row)
    if end["is_cut_short"] == "true":
        terminal.print_note(
            "the search was cut short; use --until to search earlier events", "yellow"
        )
    elif end["before"]:
        terminal.print_note("earlier matches are not shown; use --limit or --until to show them")
    elif not rows:
        terminal.print_text("No matching events.", "dim")
    numbers = (row.get("sequences") or row.get("sequence", "") for row in rows)
    return sorted({int(number) for text in numbers for number in text.split()})


def _choice_filters(category: list[str] | None, outcome: list[str] | None) -> Filter:
    return {
        "category": ",".join(parse_choices("--category", category, Category)),
        "outcome": ",".join(parse_choices("--outcome", outcome, Outcome)),
    }


def _build_filter(client: PoolClient, vm: str, actor: str, others: Filter) -> Filter:
    """Combine the VM and actor filters with the non-empty entries of `others`."""
    given = {key: value for key, value in others.items() if value}
    by_actor = actor_filter(client, actor)
    is_user = by_actor == {"actor": actor} and split_actor(actor)[0] in {"", "user"}
    is_per_action = given.get("show", "events") != "events"
    if is_user and (is_per_action or "outcome" in given) and actor != MACHINE_ORIGINATOR:
        # A host records the outcome of a user's operation, so the user is not its actor.
        by_actor = {"user" if "show" in given else "initiator": actor.removeprefix("user:")}
    return {**vm_filter(client, vm), **by_actor, **given}


def _last_sequence(client: PoolClient, shown: list[LogEvent]) -> int:
    """Return the sequence number of the last event shown, or of the log's end if none was."""
    if shown:
        return int(shown[-1]["sequence"])
    return int(client.call("event.get_current_id"))


class EventPrinter:
    """Prints one event per line, under a heading for each day, or as JSON lines."""

    def __init__(self, terminal: Terminal, *, include_bookkeeping: bool) -> None:
        self.include_bookkeeping = include_bookkeeping
        self.terminal = terminal
        self._day = ""

    def show(self, events: list[LogEvent]) -> None:
        """Print events, skipping bookkeeping events unless `include_bookkeeping` is set.

        Each event is one line, either JSON or its local time, actor, description and cause. In text
        output, a heading precedes each new day.
        """
        for event in events:
            if event["type"] in BOOKKEEPING_EVENTS and not self.include_bookkeeping:
                continue
            if self.terminal.is_json:
                self.terminal.print_json_line(event)
            else:
                self._write(event)

    def show_row(self, row: LogEvent) -> None:
        """Print a row of `event.search_log` as one line. A step is indented."""
        if row["row"] != Row.ROUTINE:
            self._write(row, indent="    " if row["row"] == Row.STEP else "")
            return
        count = row["count"] if row["is_complete"] == "true" else f"{row['count']} or more"
        text = f"{count} routine action{'s' * (count != '1')}; --routine lists them"
        self.terminal.out.print(Text(f"    ({text})", style="dim"))

    def _write(self, event: LogEvent, indent: str = "") -> None:
        sentence = sentence_of(event)
        day, clock = format_log_time(sentence.moment.astimezone())
        if day != self._day and not indent:
            self._day = day
            self.terminal.out.print(Text(day, style="bold"))
        cause = f"  {sentence.cause}" if sentence.cause and sentence.cause != sentence.text else ""
        line = Text.assemble(
            indent,
            (clock, "dim"),
            "  ",
            (f"{sanitize_line(sentence.actor):<12.24}", "cyan"),
            (f" from {sentence.address}" if sentence.address else "", "dim"),
            "  ",
            (sanitize_line(sentence.text), sentence.style),
            (sanitize_line(cause), "dim italic"),
        )
        self.terminal.out.print(line, soft_wrap=True)


class EventFollower:
    """Long-polls the event log and prints new events. Retries with backoff during outages."""

    def __init__(self, client: PoolClient, printer: EventPrinter, query: Filter) -> None:
        self._client = client
        self._printer = printer
        self._query = query
        self._unreachable_since = 0.0
        self._position = ""

    def run(self, after: int) -> None:
        """Print the events after the sequence number `after`, until the user presses Ctrl-C.

        While the leader is unavailable, the request is retried with backoff. Other errors
        propagate. Outages, and gaps in an unfiltered stream, are reported.
        """
        backoff = Backoff(initial_s=RETRY_DELAY_S_MIN, max_s=RETRY_DELAY_S_MAX)
        # With a scoped role, this is the last visible event, if there is one.
        for last in self._client.call("event.get_log", {"before": str(after + 1), "limit": "1"}):
            self._position = position_of(last)
        self._client.repeats_reads = False  # That would hide an outage.
        while True:
            try:
                found = self._poll(after)
            except (Unreachable, ApiError) as error:
                if isinstance(error, ApiError) and error.code == "EVENTS_LOST":
                    raise OperationError(
                        f"cannot continue after event {after}, because the pool was restored from "
                        "an earlier backup: run the command again"
                    ) from None
                if not is_leader_unavailable(error):
                    raise
                self._report_outage(after, error)
                time.sleep(backoff.next_delay_s())
                continue
            self._report_recovery(after)
            backoff.reset()
            if found:
                self._report_gaps(found, after)
                self._printer.show(found)
                after, self._position = int(found[-1]["sequence"]), position_of(found[-1])

    def _poll(self, after: int) -> list[LogEvent]:
        # After an outage, request an immediate response, so that the recovery is reported promptly.
        wait_s = 0 if self._unreachable_since else LONG_POLL_TIMEOUT_S
        more = {"after": str(after), "limit": str(PAGE_SIZE), "wait": str(wait_s)}
        more["after_position"] = self._position
        found: list[LogEvent] = self._client.call("event.get_log", {**self._query, **more})
        return found

    def _report_outage(self, after: int, error: Exception) -> None:
        """Disconnect the client. On the first failure of an outage, record its start and warn."""
        self._client.disconnect()
        if not self._unreachable_since:
            self._unreachable_since = time.monotonic()
            self._printer.terminal.print_note(f"the server is unreachable: {error}", "yellow")
            self._printer.terminal.print_note(
                f"output continues after event {after} when a server responds", "yellow"
            )

    def _report_recovery(self, after: int) -> None:
        if self._unreachable_since:
            seconds = time.monotonic() - self._unreachable_since
            self._unreachable_since = 0.0
            text = (
                f"the server is reachable again after {format_span(seconds)}; continuing "
                f"after event {after} without a gap"
            )
            self._printer.terminal.print_note(text, "yellow")

    def _report_gaps(self, found: list[LogEvent], after: int) -> None:
        """Warn about missing sequence numbers, unless a filter is active."""
        if self._query:
            return
        for event in found:
            if int(event["sequence"]) != after + 1:
                text = f"the server omitted events {after + 1} to {int(event['sequence']) - 1}: run `vmpool log verify`"
                self._printer.terminal.print_note(text, "bold red")
            after = int(event["sequence"])
