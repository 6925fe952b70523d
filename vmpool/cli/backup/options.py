"""Options that several backup commands share."""

from typing import Annotated, Final

import typer

from vmpool.backup.targets.target import BackupTarget, resolve_target
from vmpool.client.errors import UsageError
from vmpool.client.options import given_options

TARGET_VARIABLE: Final = "VMPOOL_BACKUPS"
TARGET_METAVAR: Final = "DIR|S3_URL"
ToOption = Annotated[
    BackupTarget | None,
    typer.Option(
        "--to",
        parser=resolve_target,
        metavar=TARGET_METAVAR,
        envvar=TARGET_VARIABLE,
        help="Backup store to write to: a directory or s3://BUCKET/PATH. Default: the store "
        "of the pool's schedule.",
    ),
]
FromOption = Annotated[
    BackupTarget | None,
    typer.Option(
        "--from",
        parser=resolve_target,
        metavar=TARGET_METAVAR,
        envvar=TARGET_VARIABLE,
        help="Backup store to use: a directory or s3://BUCKET/PATH. Default: the stores of "
        "the pool's schedules.",
    ),
]
PruneFromOption = Annotated[
    BackupTarget | None,
    typer.Option(
        "--from",
        parser=resolve_target,
        metavar=TARGET_METAVAR,
        envvar=TARGET_VARIABLE,
        help="Backup store to prune (required).",
    ),
]
BackedUpVm = Annotated[
    str, typer.Argument(metavar="VM", help="Name or UUID of the VM at the time of the backup.")
]
RestorePointOption = Annotated[
    str,
    typer.Option(
        metavar="TIME",
        help="Timestamp of the backup as `list` shows it, or a prefix such as the date. "
        "Default: the latest backup.",
    ),
]


def reject_unused_options(
    context: typer.Context, store: BackupTarget | None, *store_only: str, flag: str = "--from"
) -> None:
    """Raise a `UsageError` if an option on the command line would have no effect.

    Args:
        store: The backup store that the option `flag` selects, or None if the pool does the work.
            --schedule has no effect with a store.
        store_only: The options that have no effect without a store.
    """
    given = given_options(context)
    if store is not None and "--schedule" in given:
        raise UsageError(
            f"--schedule cannot be combined with {flag} or {TARGET_VARIABLE}, because a schedule "
            "has its own backup store. Use only one of them."
        )
    if store is None and (unused := ", ".join(x for x in given if x in store_only)):
        raise UsageError(
            f"{unused} cannot be used without {flag}, because the pool then does the work with "
            f"its own settings. Add {flag}, or omit {unused}."
        )
