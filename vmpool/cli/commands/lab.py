"""`vmpool lab`: runs several real libvirt hosts on this machine, for testing a pool."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.text import Text

from vmpool.client.errors import OperationError
from vmpool.client.options import JsonFlag
from vmpool.client.output.render import Terminal, table
from vmpool.name_collisions import assert_own_package

app = typer.Typer(
    no_args_is_help=True, help="Run a lab of real libvirt hosts on this machine. Requires root."
)

DataOption = Annotated[Path, typer.Option(metavar="DIR", help="Data directory of the lab.")]
DATA_DEFAULT = Path("lab-data")


@app.command()
def up(
    *,
    hosts: Annotated[int, typer.Option(metavar="N", min=1, help="Number of hosts.")] = 3,
    data: DataOption = DATA_DEFAULT,
    name: Annotated[
        str,
        typer.Option(metavar="NAME", help="Name of the lab, to distinguish it from other labs."),
    ] = "vmpool",
    as_json: JsonFlag = False,
) -> None:
    """Start a lab, or repair an existing one."""
    terminal = Terminal(is_json=as_json)
    with _lab_errors(), _spinner(terminal, f"Building {hosts} hosts"):
        from deploy.lab.hosts import Lab, LabConfig

        lab = Lab.up(LabConfig(data=data, hosts=hosts, name=name))
    _print_hosts(lab, terminal)


@app.command()
def down(*, data: DataOption = DATA_DEFAULT, as_json: JsonFlag = False) -> None:
    """Stop a lab. Its logs and disks are not deleted."""
    terminal = Terminal(is_json=as_json)
    with _lab_errors(), _spinner(terminal, "Stopping the lab"):
        from deploy.lab.hosts import Lab

        Lab.open(data).down()
    terminal.print_json({"data": str(data), "up": False})
    terminal.print_text("The lab is stopped.")


@app.command()
def status(*, data: DataOption = DATA_DEFAULT, as_json: JsonFlag = False) -> None:
    """Show which hosts of a lab respond."""
    terminal = Terminal(is_json=as_json)
    with _lab_errors():
        from deploy.lab.hosts import Lab
        from deploy.lab.preflight import require_root

        require_root()
        lab = Lab.open(data)
    _print_hosts(lab, terminal)


def _print_hosts(lab: Any, terminal: Terminal) -> None:
    rows = [
        {
            "name": host.name,
            "uuid": host.uuid,
            "address": host.address,
            "netns": host.netns,
            "is_responding": lab.is_responding(host),
            "migrate_uri": host.migrate_uri,
        }
        for host in lab.hosts
    ]
    if terminal.is_json:
        terminal.print_json(rows)
        return
    listing = table("HOST", "LIBVIRT", "ADDRESS", "NAMESPACE", "UUID")
    for row in rows:
        state = (
            Text("responds", style="green")
            if row["is_responding"]
            else Text("does not respond", style="red")
        )
        listing.add_row(
            row["name"], state, row["address"], row["netns"], Text(row["uuid"], style="dim")
        )
    terminal.out.print(listing)


@contextmanager
def _lab_errors() -> Iterator[None]:
    """Convert the lab's errors, and a missing lab package, to `OperationError`."""
    assert_own_package("deploy")
    try:
        from deploy.lab.preflight import LabFailed, LabUnavailable
    except ImportError as error:
        raise OperationError(f"this installation does not include the lab: {error}") from error
    try:
        yield
    except (LabUnavailable, LabFailed) as error:
        raise OperationError(str(error)) from error


@contextmanager
def _spinner(terminal: Terminal, label: str) -> Iterator[None]:
    """Show a spinner during the block, if standard error is a terminal and JSON is off."""
    if terminal.is_json or not terminal.err.is_terminal:
        yield None
        return
    with terminal.err.status(Text(label)):
        yield None
