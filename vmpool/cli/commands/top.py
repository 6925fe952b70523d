"""`vmpool top`: shows the current resource usage of hosts and VMs."""

import math
import select
import sys
import termios
import tty
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated, Final

import typer
from rich.console import Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from vmpool.client.errors import UsageError
from vmpool.client.metrics import read_metrics
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.load import SORT_KEYS, LoadRow, load_rows
from vmpool.client.output.render import Terminal, table, usage_bar
from vmpool.client.output.sizes import format_size
from vmpool.client.pool_client import PoolClient
from vmpool.client.tables import read_tables

REFRESH_INTERVAL_S: Final = 5.0
# Hosts take a sample every 5 s, and store it with a short delay.
_SAMPLE_WINDOW_S: Final = 12
_SORT_SHORTCUTS: Final = {name[0]: name for name in SORT_KEYS if name != "name"} | {"a": "name"}
_UNKNOWN: Final = Text("unknown", style="dim")
_BAR_WIDTH: Final = 8
_HELP: Final = "Sort: c CPU, m memory, d disk, n network, a name. Quit: q"


def top(
    context: typer.Context,
    *,
    sort: Annotated[
        str, typer.Option(metavar="KEY", help=f"Sort by one of: {', '.join(SORT_KEYS)}.")
    ] = "cpu",
    once: Annotated[bool, typer.Option("--once", help="Print the usage once and exit.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Show the live CPU, memory, disk and network usage of hosts and VMs.

    For VMs, USED is the part of the assigned MEMORY that the guest uses, and FS is the usage of
    its fullest file system. Press q or Ctrl-C to exit.
    """
    if sort not in SORT_KEYS:
        raise UsageError(f"invalid --sort {sort}: use one of {', '.join(SORT_KEYS)}")
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        if as_json:
            terminal.print_json(read_load(client, sort))
        elif once or not (terminal.out.is_terminal and sys.stdin.isatty()):
            terminal.out.print(_render_tables(read_load(client, sort)))
        else:
            _run_live_view(client, terminal, sort)


def read_load(client: PoolClient, by: str) -> list[LoadRow]:
    """Return the latest usage of the hosts and running VMs, sorted by the key `by`.

    The rows come from the metrics of the last `_SAMPLE_WINDOW_S` seconds, so a host or VM without
    recent samples is omitted. `by` is one of `SORT_KEYS`.
    """
    hosts = client.call("host.get_all_records")
    names = {host["uuid"]: (host["name_label"], "") for host in hosts.values()}
    for vm in read_tables(client, {"vm": ["uuid", "name_label", "resident_on"]})["vm"].values():
        host = hosts.get(vm["resident_on"])
        names[vm["uuid"]] = vm["name_label"], host["name_label"] if host else ""
    found = read_metrics(client, last_s=_SAMPLE_WINDOW_S, host="true", host_uuid="all")
    return load_rows(found, names, by=by)


def _run_live_view(client: PoolClient, terminal: Terminal, by: str) -> None:
    with _cbreak_mode(), Live(console=terminal.out, screen=True, auto_refresh=False) as live:
        while True:
            live.update(
                Group(_render_tables(read_load(client, by)), Text(_HELP, style="dim")), refresh=True
            )
            if select.select([sys.stdin], [], [], REFRESH_INTERVAL_S)[0]:
                key = sys.stdin.read(1)
                if key in {"q", ""}:
                    return
                by = _SORT_SHORTCUTS.get(key, by)


@contextmanager
def _cbreak_mode() -> Iterator[None]:
    """Read key presses immediately and without echo during the block."""
    before = termios.tcgetattr(sys.stdin)
    try:
        tty.setcbreak(sys.stdin)
        yield
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)


def _render_tables(rows: list[LoadRow]) -> Group:
    return Group(
        _table("HOST", [row for row in rows if row.kind == "host"]),
        Text(),
        _table("VM", [row for row in rows if row.kind == "vm"]),
    )


def _table(kind: str, rows: list[LoadRow]) -> Table | Text:
    if not rows:
        return Text(f"No {kind.lower()} metrics are available yet.", style="dim")
    numbers: tuple[str, ...] = ("CPU", "MEMORY", "DISK/s", "NETWORK/s")
    if kind == "VM":
        numbers = ("CPU", "USED", "MEMORY", "DISK/s", "NETWORK/s", "FS")
    listing = table(kind, "", *numbers, *(["HOST"] if kind == "VM" else []), right=numbers)
    for row in rows:
        cells = [Text(format_size(round(x))) for x in (row.memory, row.disk, row.network)]
        if kind == "VM":
            used, fullest = row.memory_used, row.filesystem_usage
            cells = [
                _UNKNOWN if used is None else Text(format_size(round(used))),
                *cells,
                # Rounded up, as by `df`.
                _UNKNOWN if fullest is None else Text(f"{math.ceil(round(100 * fullest, 6))}%"),
                Text(row.host),
            ]
        listing.add_row(Text(row.name), usage_bar(row.cpu, _BAR_WIDTH), f"{row.cpu:.0%}", *cells)
    return listing
