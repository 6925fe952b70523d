"""Confirmation prompts for commands that can lose data or cause a split brain.

Only --yes confirms a command. An output format such as --json never does.
"""

from typing import Any, Final

import typer

from vmpool.client.errors import OperationError
from vmpool.client.output.render import is_interactive
from vmpool.client.pool_client import PoolClient

# The API methods that can shorten a retention, each with the name of its restore points.
# `CLASS.preview_METHOD` counts the restore points that a call would delete.
RETENTION_EDITS: Final = {
    "pool.set_backup_schedule": "backups",
    "VMSS.set_retained_snapshots": "scheduled snapshots",
    "VM.replicate_to_pool": "replicas",
}


def confirm_edit(
    client: PoolClient, method: str, *parameters: Any, is_confirmed: bool
) -> dict[str, int]:
    """Ask for confirmation if a call would delete restore points. The call itself is not made.

    With `is_confirmed` (--yes), the warning is printed without a prompt.

    Returns:
        The counts of the pool's preview; empty if the method is not in RETENTION_EDITS.

    Raises:
        ClientError: the pool refuses the parameters, or the deletion was not confirmed.
    """
    if method not in RETENTION_EDITS:
        return {}
    counts = _preview(client, method, parameters)
    if counts.get("needs_scan") and not is_confirmed:
        from vmpool.client.backup_scan import scan_store

        if error := scan_store(client, "".join(parameters[2:])):  # The schedule's name, if any.
            confirm(
                "This change may delete backups. They cannot be counted, because the store cannot"
                f" be read: {error}.",
                is_confirmed=False,
            )
            return counts
        counts = _preview(client, method, parameters)
    if counts["deleted"]:
        affected = f"{counts['deleted']} of {counts['restore_points']} {RETENTION_EDITS[method]}"
        confirm(f"This change will delete {affected}.", is_confirmed=is_confirmed)
    return counts


def _preview(client: PoolClient, method: str, parameters: tuple[Any, ...]) -> dict[str, int]:
    preview = client.call(method.replace(".", ".preview_"), *parameters)
    return {key: int(count) for key, count in preview.items()}


def confirm(warning: str, *, is_confirmed: bool) -> None:
    """Print a warning, and ask whether to continue.

    With `is_confirmed` (--yes), the warning is printed without a prompt.

    Raises:
        OperationError: The user declined, or there is no terminal for the prompt.
    """
    if is_confirmed:
        typer.echo(warning, err=True)
    elif not is_interactive():
        raise OperationError(
            f"{warning} Nothing was changed. To confirm, repeat the command with --yes."
        )
    elif not typer.confirm(f"{warning} Continue?", err=True):
        raise OperationError("nothing was changed")
