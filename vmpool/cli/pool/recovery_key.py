"""`vmpool pool recovery-key`, and the pool backups in backup stores, which that key protects."""

import getpass
import sys
from contextlib import AbstractContextManager
from pathlib import Path
from typing import IO, Annotated

import typer

from shared.process.text_files import read_text_file
from vmpool.client.errors import OperationError, UsageError, wrap_os_error
from vmpool.client.options import JsonFlag, options_of, pool_session
from vmpool.client.output.render import Terminal, is_interactive
from vmpool.client.output.tasks import run_command_task


def recovery_key(
    context: typer.Context,
    *,
    new: Annotated[
        bool,
        typer.Option(
            "--new", help="Replace the key. Existing pool backups still need the old one."
        ),
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Print the recovery key, and create it if the pool has none. Run this as root on a master.

    With this key, the pool adds an encrypted backup of its own state to the stores of its backup
    schedules every day. Keep a copy outside the pool, because a restore needs it.
    """
    from msgspec.structs import replace

    from vmpool.client.log_location import locate_log
    from vmpool.machine.config.plan import DeployError, Plan
    from vmpool.machine.joining.plan_store import PlanStore

    def with_key(plan: Plan) -> Plan:
        is_kept = plan.recovery_key.secret and not new
        return plan if is_kept else replace(plan, recovery_key=plan.recovery_key.successor())

    try:
        directory = locate_log(options_of(context).data, None).config_file.absolute().parent
        key = PlanStore(directory.parent.parent).change(with_key).recovery_key
    except (OperationError, DeployError, OSError) as error:
        raise OperationError(f"run this as root on an installed master: {error}") from error
    terminal = Terminal(is_json=as_json)
    terminal.print_json({"key": key.secret, "id": key.id})
    if not as_json:
        typer.echo(key.secret)
    terminal.print_note(
        "Keep this key outside the pool, and apart from the backups. Without it, the pool's state "
        "cannot be restored. With it and the backups, anyone can take over the pool.",
        "yellow",
    )


def back_up_to_stores(context: typer.Context, terminal: Terminal) -> None:
    """Add a pool backup to the store of each schedule. A failure does not affect the others."""
    from vmpool.client.batch import Batch

    with pool_session(context) as client:
        schedules = client.call("pool.get_backup_schedules", *client.call("pool.get_all"))
        if not schedules:
            raise UsageError(
                "the pool has no backup schedule: create one with `vmpool backup schedule`, or "
                "specify a FILE"
            )
        batch, stored = Batch(client, terminal, len(schedules)), []
        for name, target in ((name, each["target"]) for name, each in schedules.items()):
            with batch.item(target):
                label = "Backing up the pool"
                run_command_task(client, terminal, "VM_backup.back_up_pool", name, label=label)
                terminal.print_text(f"The pool's state was backed up to {target}.", "green")
                stored.append(target)
        terminal.print_json({"stores": stored})
    if batch.failed:
        raise OperationError(f"the pool's state was not backed up to {', '.join(batch.failed)}")


def open_stored_backup(
    store: str, key_file: Path | None, restore_point: str
) -> AbstractContextManager[IO[bytes]]:
    """Select a pool backup in a store, and return a context with its verified content."""
    from shared.backup.recovery_key import KEY_PATTERN, PREFIX, RecoveryKey
    from vmpool.backup.targets.pool_state import PoolBackups
    from vmpool.cli.backup.options import parse_source

    target = parse_source(store)
    if not KEY_PATTERN.fullmatch(secret := _read_key(key_file).strip()):
        raise UsageError(
            f"{key_file or 'the input'} is not a recovery key, which is one line that begins with "
            f"{PREFIX}"
        )
    backups = PoolBackups(target.name, RecoveryKey(secret=secret))
    return backups.open(backups.select(restore_point))


def _read_key(file: Path | None) -> str:
    if file is not None:
        with wrap_os_error(f"{file} cannot be read"):
            return read_text_file(file)
    if not is_interactive():
        raise UsageError("--from needs the recovery key: specify it with --key-file")
    return getpass.getpass("Recovery key: ", stream=sys.stderr)
