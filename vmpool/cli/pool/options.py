"""Options that several `vmpool pool` commands share."""

from typing import Annotated

import typer

AllowLocalDiskFlag = Annotated[
    bool,
    typer.Option(
        "--allow-local-disk",
        help="Accept a shared directory on this machine's local disk, because this machine "
        "exports it to the others.",
    ),
]
