"""`vmpool why`: explains the current state of an object from the event log."""

from contextlib import suppress
from itertools import groupby
from typing import Annotated, Final

import typer

from vmpool.cli.log.events import EventPrinter
from vmpool.client.errors import NotFound
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient

# Each class is searched completely, so the classes with few objects come first.
CLASSES: Final = ("host", "SR", "network", "pool", "VM", "VDI")


def why(
    context: typer.Context,
    name: Annotated[
        str,
        typer.Argument(
            metavar="OBJECT", help="Name or UUID of a VM, host, SR, disk, network or the pool."
        ),
    ],
    *,
    as_json: JsonFlag = False,
) -> None:
    """Explain an object's state: what happened, who caused it, and what to do next."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        reasons = client.call("event.get_reasons", _find_anywhere(client, name))
        if terminal.is_json:
            terminal.print_json(reasons)
            return
        printer = EventPrinter(terminal, include_bookkeeping=True)
        for state, events in groupby(reasons, key=lambda event: str(event["state"])):
            state_events = list(events)
            terminal.print_text(state, "bold")
            printer.show([event for event in state_events if "type" in event])
            if advice := state_events[0]["advice"]:
                terminal.print_text(advice)
    if not reasons:
        terminal.print_text(f"No problems found for {name}.", "dim")


def _find_anywhere(client: PoolClient, name: str) -> str:
    """Return the reference for a name or UUID, from the first class with a unique match.

    Raises:
        NotFound: None of `CLASSES` has exactly one match.
    """
    for class_name in CLASSES:
        with suppress(NotFound):
            return find(client, class_name, name)
    raise NotFound(
        f"{name!r} does not match exactly one object in the pool. Specify the object's UUID."
    )
