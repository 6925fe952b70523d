"""The options of `vmpool up`. The implementation is in `pool.py`."""

from pathlib import Path
from typing import Annotated

import typer

from vmpool.client.errors import OperationError
from vmpool.client.options import options_of
from vmpool.client.settings import data_directory

HypervisorOption = Annotated[
    str,
    typer.Option(
        metavar="KIND",
        help="Hypervisor: 'simulated' (no real guests), 'embed' (QEMU), or 'lab' (one "
        "libvirtd per host; requires root).",
    ),
]
MastersOption = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        help="Number of masters: 1, or 3 to survive the failure of the leader. Default for a "
        "new pool: 1.",
    ),
]
DataOption = Annotated[
    str,
    typer.Option(
        metavar="DIR", help="Data directory. If it contains a pool, that pool is restarted."
    ),
]
ListenOption = Annotated[
    str,
    typer.Option(
        metavar="ADDRESS:PORT",
        help="Listen address of the API. Port 0 selects a free port, as do further masters.",
    ),
]
PasswordFileOption = Annotated[
    str,
    typer.Option(
        metavar="FILE",
        help="File that contains the user's password. Default: generate a password.",
    ),
]
ReadyFileOption = Annotated[
    str, typer.Option(metavar="FILE", help="JSON file to write when the pool is ready.")
]
PoolOption = Annotated[
    str, typer.Option(metavar="NAME", help="Name of the pool: letters, digits and hyphens.")
]


def up(
    context: typer.Context,
    *,
    hosts: Annotated[int, typer.Option(metavar="N", min=1, max=64, help="Number of hosts.")] = 2,
    masters: MastersOption = None,
    hypervisor: HypervisorOption = "simulated",
    data: DataOption = "",
    listen: ListenOption = "127.0.0.1:8080",
    user: Annotated[
        str, typer.Option(metavar="NAME", help="Name of the pool's first user.")
    ] = "root",
    password_file: PasswordFileOption = "",
    ready_file: ReadyFileOption = "",
    pool: PoolOption = "vmpool",
) -> None:
    """Run a complete pool on this machine in the foreground: NATS, masters and hosts."""
    try:
        from vmpool.cli.up.options import UpOptions
        from vmpool.cli.up.pool import run
    except ImportError as error:
        raise OperationError(
            f"this installation lacks the components to run a pool: {error}"
        ) from error
    given = options_of(context)
    secret = password_file or given.password_file
    options = UpOptions(
        hosts=hosts,
        masters=masters,
        hypervisor=hypervisor,
        data=data_directory(data or given.data),
        listen=listen,
        user=given.user or user,
        password_file=Path(secret) if secret else None,
        ready_file=Path(ready_file) if ready_file else None,
        pool=pool,
    )
    raise typer.Exit(run(options))
