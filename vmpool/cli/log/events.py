"""`vmpool events` and `vmpool audit`: show and follow the event log.

No event is skipped while following. Each request continues after the sequence number of the last
event shown, even after an outage of the server. A gap in an unfiltered stream is reported.
"""

import time
from datetime import UTC, datetime
from typing import Annotated, Final

import typer
from rich.text import Text

from pool_master.shell.log.sentences import BOOKKEEPING_EVENTS, sentence_of
from shared.process.backoff import Backoff
from shared.process.control_characters import sanitize_line
from shared.protocol.time_zones import format_log_time
from vmpool.cli.log.history import (
    PAGE_SIZE,
    Filter,
    LogEvent,
    NameResolver,
    actor_filter,
    newest_events,
    object_filter,
    read_pages,
)
from vmpool.cli.log.proofs import ProofOption, write_proofs
from vmpool.client.errors import ApiError, Unreachable
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.render import Terminal, as_json
from vmpool.client.output.sizes import format_span, parse_time
from vmpool.client.pool_client import PoolClient
from vmpool.client.retry import is_leader_unavailable

LONG_POLL_TIMEOUT_S: Final = 25
RETRY_DELAY_S_MIN: Final = 0.2
RETRY_DELAY_S_MAX: Final = 2.0
RECENT_EVENTS: Final = 10

VmFilter = Annotated[
    str,
    typer.Option(
        "--vm",
        metavar="VM",
        help="Filter by VM (name, UUID or reference). The VM may have been destroyed.",
    ),
]
ActorFilter = Annotated[
    str,
    typer.Option(
        "--actor",
        metavar="ACTOR",
        help="Filter by user, host or master (user:NAME, host:NAME or master:NAME).",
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
    with pool_session(context) as client:
        query = _build_filter(client, vm, actor, {"type": event_type, "address": address})
        printer = EventPrinter(
            terminal, NameResolver(client), include_bookkeeping=everything or bool(event_type)
        )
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
    vm: VmFilter = "",
    actor: ActorFilter = "",
    address: AddressFilter = "",
    since: Annotated[
        str,
        typer.Option(
            metavar="TIME", help="Start time, either relative (2h, 15m, 1d) or in ISO 8601."
        ),
    ] = "",
    until: Annotated[
        str, typer.Option(metavar="TIME", help="End time, in the same format as --since.")
    ] = "",
    event_type: TypeFilter = "",
    limit: Annotated[
        int,
        typer.Option(
            metavar="N", min=1, max=100_000, help="Maximum number of events. The newest are shown."
        ),
    ] = 50,
    everything: AllFlag = False,
    proof: ProofOption = None,
    as_json: JsonFlag = False,
) -> None:
    """Show the audit log: who changed what, when, from where and why."""
    terminal = Terminal(is_json=as_json)
    now = datetime.now(UTC)
    with pool_session(context) as client:
        query = _build_filter(client, vm, actor, {"type": event_type, "address": address})
        for key, text in (("since", since), ("until", until)):
            if text:
                query[key] = parse_time(text, now).isoformat()
        include_bookkeeping = everything or bool(event_type) or as_json
        found = newest_events(client, query, limit=limit, include_bookkeeping=include_bookkeeping)
        terminal.print_json(found)
        if not terminal.is_json:
            names = NameResolver(client)
            EventPrinter(terminal, names, include_bookkeeping=include_bookkeeping).show(found)
        if proof:
            write_proofs(client, [int(event["sequence"]) for event in found], proof, terminal)
    if not found:
        terminal.print_text("No matching events.", "dim")
    elif len(found) == limit and not as_json:
        terminal.print_note(f"only the newest {limit} events are shown; use --limit to show more")


def _build_filter(client: PoolClient, vm: str, actor: str, others: Filter) -> Filter:
    """Combine the VM and actor filters with the non-empty entries of `others`."""
    given = {key: value for key, value in others.items() if value}
    return {**object_filter(client, vm), **actor_filter(client, actor), **given}


def _last_sequence(client: PoolClient, shown: list[LogEvent]) -> int:
    """Return the sequence number of the last event shown, or of the log's end if none was."""
    if shown:
        return int(shown[-1]["sequence"])
    return int(client.call("event.get_current_id"))


class EventPrinter:
    """Prints one event per line, under a heading for each day, or as JSON lines."""

    def __init__(
        self, terminal: Terminal, names: NameResolver, *, include_bookkeeping: bool
    ) -> None:
        self.include_bookkeeping = include_bookkeeping
        self.terminal = terminal
        self._names = names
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
                print(as_json(event, is_compact=True), flush=True)
            else:
                self._write(event)

    def _write(self, event: LogEvent) -> None:
        self._names.learn(event)
        sentence = sentence_of(event, self._names)
        day, clock = format_log_time(sentence.moment.astimezone())
        if day != self._day:
            self._day = day
            self.terminal.out.print(Text(day, style="bold"))
        cause = f"  {sentence.cause}" if sentence.cause and sentence.cause != sentence.text else ""
        line = Text.assemble(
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

    def run(self, after: int) -> None:
        """Print the events after the sequence number `after`, until the user presses Ctrl-C.

        While the leader is unavailable, the request is retried with backoff. Other errors
        propagate. Outages, and gaps in an unfiltered stream, are reported.
        """
        backoff = Backoff(initial_s=RETRY_DELAY_S_MIN, max_s=RETRY_DELAY_S_MAX)
        while True:
            try:
                found = self._poll(after)
            except (Unreachable, ApiError) as error:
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
                after = int(found[-1]["sequence"])

    def _poll(self, after: int) -> list[LogEvent]:
        # After an outage, request an immediate response, so that the recovery is reported promptly.
        wait_s = 0 if self._unreachable_since else LONG_POLL_TIMEOUT_S
        more = {"after": str(after), "limit": str(PAGE_SIZE), "wait": str(wait_s)}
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
