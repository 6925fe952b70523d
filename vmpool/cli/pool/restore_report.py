"""`vmpool pool restore-report`: what a restored pool has adopted, and what needs a person."""

import time
from contextlib import suppress
from typing import Any, Final

import typer

from shared.xenapi.restore_report import ENTRIES_MAX, EntryKind
from vmpool.client.errors import ClientError
from vmpool.client.options import JsonFlag, options_of, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import open_client
from vmpool.client.settings import resolve_target

# Waiting masters elect a leader within this time.
LEADER_TIMEOUT_S: Final = 20.0
# Longer than the wait for the hosts with the default HA timeout, and the scans.
REPORT_TIMEOUT_S: Final = 180.0
RESPONSE_TIMEOUT_S: Final = 5.0
POLL_INTERVAL_S: Final = 1.0
_SECTIONS: Final = {
    EntryKind.CAUSE: ("Cause", "red"),
    EntryKind.ADOPTED: ("Adopted", "green"),
    EntryKind.LEFTOVER: ("Left over", "yellow"),
    EntryKind.SECURITY: ("Secrets and access rights", "red"),
    EntryKind.DECISION: ("Action required", "red"),
    EntryKind.WAITING: ("In progress", "yellow"),
}

Entries = list[dict[str, Any]]


def restore_report(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """Show what the pool has adopted since its last restore, and what needs your action."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        entries = client.call("pool.get_restore_report")
    terminal.print_json(entries)
    _print_report(entries, terminal)


def await_report(
    context: typer.Context, terminal: Terminal, timeout_s: float = REPORT_TIMEOUT_S
) -> Entries | None:
    """Wait until a restored pool has verified its disks, and print and return its report.

    The wait ends after `timeout_s`, with the report as it is then. The result is None if no
    leader has responded within LEADER_TIMEOUT_S.
    """
    terminal.print_text("Waiting for a leader, the hosts' reports and the scans of the SRs.", "dim")
    started, entries = time.monotonic(), None
    while time.monotonic() - started < (LEADER_TIMEOUT_S if entries is None else timeout_s):
        with suppress(ClientError):  # `pool restore-report` shows the error if it persists.
            target = resolve_target(options_of(context), may_prompt=False)
            with open_client(target, response_timeout_s=RESPONSE_TIMEOUT_S) as client:
                entries = client.call("pool.get_restore_report")
        if entries is not None and all(x["kind"] != EntryKind.WAITING for x in entries):
            break
        time.sleep(POLL_INTERVAL_S)
    if entries is None:
        terminal.print_text(
            "There is no report yet, because no leader has responded. Start the masters if they are "
            "not running, and then run `vmpool pool restore-report`.",
            "yellow",
        )
    else:
        _print_report(entries, terminal)
    return entries


def _print_report(entries: Entries, terminal: Terminal) -> None:
    for kind, (heading, style) in _SECTIONS.items():
        if texts := [x["text"] for x in entries if x["kind"] == kind]:
            count = f"the first {ENTRIES_MAX}" if len(texts) == ENTRIES_MAX else len(texts)
            terminal.print_text(f"{heading} ({count}):", style)
            for text in texts:
                terminal.print_text(f"- {text}")
    if any(x["kind"] in {EntryKind.WAITING, EntryKind.DECISION} for x in entries):
        terminal.print_text("Run `vmpool pool restore-report` to see this report again.")
    else:
        terminal.print_text("All disks are verified, and none needs your action.", "green")
