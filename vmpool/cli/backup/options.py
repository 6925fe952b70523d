"""Options that several backup commands share."""

from typing import Annotated, Final

import typer

from shared.limits.names import is_share
from vmpool.backup.targets.discovery import find_stores
from vmpool.backup.targets.target import BackupTarget, resolve_target
from vmpool.client.errors import NotFound, UsageError
from vmpool.client.options import given_options
from vmpool.client.output.render import Terminal

TARGET_VARIABLE: Final = "VMPOOL_BACKUPS"
TARGET_METAVAR: Final = "DIR|S3_URL"


def parse_source(name: str) -> BackupTarget:
    """Return the backup store at `name`, or else the only store in a subdirectory of it.

    A named schedule uses a subdirectory of its --to, which users expect --from to accept too.
    """
    target = _resolve_source(name)
    is_store, nested = find_stores(target)
    if is_store or not nested:
        return target
    if len(nested) > 1:
        raise _nested_stores_error(target, nested)
    Terminal().print_note(f"Using the backup store {nested[0]}.")
    return resolve_target(nested[0])


def parse_exact_source(name: str) -> BackupTarget:
    """Like `parse_source`, but only name the subdirectories. A prune must not guess its store."""
    target = _resolve_source(name)
    is_store, nested = find_stores(target)
    if nested and not is_store:
        raise _nested_stores_error(target, nested)
    return target


def _resolve_source(name: str) -> BackupTarget:
    if is_share(name) and not name.startswith("s3:"):
        raise UsageError(
            f"--from cannot read the NFS share {name}. Mount it, and specify that directory"
        )
    return resolve_target(name)


def _nested_stores_error(target: BackupTarget, nested: list[str]) -> NotFound:
    return NotFound(
        f"{target.name} is not a backup store, but each named schedule has a subdirectory there. "
        f"Specify one with --from: {', '.join(nested)}"
    )


def print_nested_stores(terminal: Terminal, target: BackupTarget) -> None:
    """Name the stores in the subdirectories of a store, whose backups a command does not see."""
    if nested := find_stores(target)[1]:
        text = f"Other schedules have their own backup stores, for --from: {', '.join(nested)}"
        terminal.print_note(text, "yellow")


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
        parser=parse_source,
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
        parser=parse_exact_source,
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
