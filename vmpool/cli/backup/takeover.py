"""`vmpool backup take-over`: makes this pool the owner of the backups in a store.

See docs/design/backups.md#owners.
"""

from collections import Counter

import typer

from vmpool.backup.store.damage import abbreviate
from vmpool.backup.store.ownership import Owner
from vmpool.backup.targets.states import list_with_owners
from vmpool.backup.targets.target import BackupTarget
from vmpool.cli.backup.options import FromOption, reject_unused_options
from vmpool.cli.backup.pool_backups import ScheduleOption
from vmpool.client.confirmation import confirm
from vmpool.client.errors import NotFound, UsageError
from vmpool.client.lookup import backup_owner_id
from vmpool.client.options import JsonFlag, YesFlag, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import PoolClient


def take_over(
    context: typer.Context,
    *,
    source: FromOption = None,
    schedule_name: ScheduleOption = "",
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Make this pool the owner of all existing backups in a store.

    A pool can restore the backups of other pools and schedules, but never deletes them. After this
    command, its retention applies to them. Use it when their former owner no longer needs them.
    """
    terminal = Terminal(is_json=as_json)
    reject_unused_options(context, source)
    with pool_session(context) as client:
        if source is None:
            store = _take_over_in_pool(client, terminal, schedule_name, is_confirmed=yes)
        else:
            store = _take_over_store(source, Owner(backup_owner_id(client)), is_confirmed=yes)
    terminal.print_json({"store": store, "taken_over": True})
    terminal.print_text(f"The backups in {store} now belong to this pool.")


def _take_over_in_pool(
    client: PoolClient, terminal: Terminal, name: str, *, is_confirmed: bool
) -> str:
    """Have the schedule `name` take over its store after a confirmation, and return the store.

    An empty name selects the unnamed schedule, or else the only one.
    """
    schedules = client.call("pool.get_backup_schedules", *client.call("pool.get_all"))
    if not name and "" not in schedules and len(schedules) > 1:
        raise UsageError(f"choose a schedule with --schedule: {', '.join(schedules)}")
    name = name or next(iter(schedules), "")
    if name not in schedules:
        raise NotFound(
            f"there is no backup schedule {name or 'yet'}. Create one with `vmpool backup schedule"
            " --to STORE`, or name the store with --from"
        )
    store = str(schedules[name]["target"])
    # Unlike the scan before an edit, this one has no time limit, because nothing has changed yet.
    run_command_task(client, terminal, "VM_backup.scan", name, label=f"Reading {store}")
    counts = client.call("VM_backup.preview_take_over", name)
    confirm(
        f"The schedule will own all backups in {store}, including {counts['foreign']} of other pools"
        f" or schedules. Its next scheduled run will delete up to {counts['expiring']} backups.",
        is_confirmed=is_confirmed,
    )
    run_command_task(client, terminal, "VM_backup.take_over", name, label=f"Taking over {store}")
    return store


def _take_over_store(store: BackupTarget, owner: Owner, *, is_confirmed: bool) -> str:
    """Make `owner` the owner of a store's backups after a confirmation, and return its name."""
    pools = Counter(item.owner.pool if item.owner else "" for item in list_with_owners(store).items)
    counts = [f"{count} of pool {pool or '(unknown)'}" for pool, count in sorted(pools.items())]
    confirm(
        f"This pool ({owner.pool}) will own all backups in {store.name}, and its retention will"
        f" apply to them: {abbreviate(counts) or 'none'}.",
        is_confirmed=is_confirmed,
    )
    store.take_over(owner)
    return store.name
