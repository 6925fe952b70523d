"""The commands that manage existing backups: list, pin, unpin, destroy, scrub and prune."""

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from typing import Annotated, Any

import typer
from msgspec.structs import replace
from rich.text import Text

from shared.backup.deletion import ChangeRefused, select_deletions
from shared.backup.restore_points import RestorePoint, restore_points_of
from shared.backup.retention import Retention
from shared.backup.selection import holders_of_lost_disks
from shared.schedules.time_zones import format_time
from shared.settings.definitions import SCRUB_RATE
from vmpool.backup.jobs.pool_records import PoolRecords
from vmpool.backup.jobs.scrub import scrub_each
from vmpool.backup.store.damage import abbreviate
from vmpool.backup.store.description import Backup
from vmpool.backup.store.directory import IncompletePrune, Store
from vmpool.backup.store.listing import Item, Listing, Problem, vm_name_of
from vmpool.backup.store.ownership import TAKEOVER_ADVICE
from vmpool.backup.targets.states import list_vms
from vmpool.backup.targets.target import BackupTarget
from vmpool.backup.targets.view import StoreView
from vmpool.backup.transfer.rate_limit import RateLimit
from vmpool.cli.backup.options import (
    BackedUpVm,
    FromOption,
    PruneFromOption,
    RestorePointOption,
    print_nested_stores,
    reject_unused_options,
)
from vmpool.cli.backup.pool_backups import (
    KeepDailyOption,
    KeepHourlyOption,
    KeepMonthlyOption,
    KeepWeeklyOption,
    ScheduleOption,
    delete_in_pool,
    describe_state,
    list_in_pool,
    scrub_in_pool,
    select_in_pool,
)
from vmpool.cli.backup.store_access import (
    optional_pool,
    read_store,
    view_for_deleting,
    with_pins_of,
)
from vmpool.client.confirmation import confirm
from vmpool.client.errors import NotFound, OperationError, UsageError, interruptible
from vmpool.client.options import JsonFlag, YesFlag, pool_session
from vmpool.client.output.quiescence import quiescence_cell
from vmpool.client.output.render import Terminal, table
from vmpool.client.output.sizes import format_size
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import PoolClient


def list_backups(
    context: typer.Context,
    vm: Annotated[
        str, typer.Argument(metavar="[VM]", help="Name or UUID of a VM. Default: all VMs.")
    ] = "",
    *,
    source: FromOption = None,
    as_json: JsonFlag = False,
) -> None:
    """List the backups of each VM, oldest first.

    With --from, the exit status is 1 if an item is unreadable.
    """
    terminal = Terminal(is_json=as_json)
    if source is None:
        with pool_session(context) as client:
            list_in_pool(client, terminal, vm)
        return
    listing = _listing_of(source, vm) if vm else source.listing()
    names = {vm: vm_name_of(items) or vm for vm, items in listing.by_vm().items()}
    view = StoreView(source, listing)
    pairs = [
        x for vm, items in view.items.items() for x in zip(items, view.points(vm), strict=True)
    ]
    pairs = [(item, replace(point, foreign=False)) for item, point in pairs]
    has_several_writers = len({item.writer for item in listing.items} - {""}) > 1
    rows = [_item_row(source, item, point, names[item.vm]) for item, point in pairs]
    terminal.print_json(rows)
    backup_table = table(
        "VM",
        "CREATED",
        "DISKS",
        "STORED",
        "QUIESCED",
        "BOOT TEST",
        "STATE",
        right=("DISKS", "STORED"),
    )
    for row, (item, point) in zip(rows, pairs, strict=True):
        text = describe_state(point) + ", VM deleted afterwards" * item.is_vm_deleted
        text += f", made by {item.writer}" if has_several_writers and item.writer else ""
        state = Text(text, "red" if point.damage else "")
        sizes = (format_size(row["size"]), format_size(row["stored"]))
        checks = (quiescence_cell(point.quiescence), _boot_test_cell(row))
        backup_table.add_row(Text(row["name"]), row["restore_point"], *sizes, *checks, state)
    if not terminal.is_json:
        terminal.out.print(backup_table)
    print_nested_stores(terminal, source)
    _fail_on_problems(terminal, listing.problems)


def _listing_of(source: BackupTarget, vm: str) -> Listing:
    """Return the backups of the VM with this name or UUID, and the problems that may concern it."""
    view = StoreView(source, list_vms(source, [vm]))
    uuid = view.find_vm(vm)
    strays = (stray for stray in view.listing.strays if stray.vm in {"", uuid})
    return Listing(tuple(view.items[uuid]), tuple(strays))


def backup_row(target: BackupTarget, backup: Backup) -> dict[str, Any]:
    """Return the JSON object that describes a backup. Sizes are in bytes.

    The time of the latest boot test is in "booted" if it passed, and in "failed" if it failed.
    "location" is the backup's directory, or the target's name for S3.
    """
    return {
        "vm": backup.vm,
        "name": backup.name,
        "restore_point": backup.made,
        "size": sum(disk.size for disk in backup.disks),
        "stored": target.bytes_used(backup),
        "quiescence": backup.quiescence,
        "excluded": backup.excluded_names,
        "lost": backup.lost_names,
        "booted": format_time(backup.passed_test.at) if backup.passed_test else "",
        "failed": format_time(backup.failed) if backup.failed else "",
        "location": str(target.path(backup)) if isinstance(target, Store) else target.name,
    }


def _item_row(target: BackupTarget, item: Item, point: RestorePoint, name: str) -> dict[str, Any]:
    """Return the JSON object for a backup in a listing, with its state and its owner's pool.

    An unreadable item gets a placeholder description with the VM name `name`.
    """
    backup = item.backup or Backup(vm=item.vm, name=name, made=item.made, record={})
    state = {"checksums": point.checksums, "pinned": point.pinned, "damage": point.damage}
    pools = {"pool": item.owner.pool if item.owner else "", "made_by": item.writer}
    return backup_row(target, backup) | state | pools | {"vm_deleted": item.is_vm_deleted}


def _boot_test_cell(row: dict[str, Any]) -> Text:
    """Return a table cell with the result and time of a backup's latest boot test, if any."""
    if row["booted"]:
        return Text(f"passed {row['booted']}", style="green")
    return (
        Text(f"failed {row['failed']}", style="red") if row["failed"] else Text("not tested", "dim")
    )


def _fail_on_problems(terminal: Terminal, problems: Iterable[Problem]) -> None:
    """Print each distinct problem, and raise an `OperationError` if there is any."""
    texts = dict.fromkeys(problem.text for problem in problems)
    for text in texts:
        terminal.print_note(text, "red")
    if texts:
        raise OperationError(
            f"damaged or skipped items: {len(texts)}. All other items were processed."
        )


def pin(
    context: typer.Context,
    vm: BackedUpVm,
    *,
    source: FromOption = None,
    restore_point: RestorePointOption = "",
    schedule_name: ScheduleOption = "",
    as_json: JsonFlag = False,
) -> None:
    """Pin a backup, so that retention does not delete it."""
    _set_pin(
        context,
        vm,
        source=source,
        restore_point=restore_point,
        schedule_name=schedule_name,
        verb="pin",
        as_json=as_json,
    )


def unpin(
    context: typer.Context,
    vm: BackedUpVm,
    *,
    source: FromOption = None,
    restore_point: RestorePointOption = "",
    schedule_name: ScheduleOption = "",
    as_json: JsonFlag = False,
) -> None:
    """Unpin a backup, so that retention may delete it."""
    _set_pin(
        context,
        vm,
        source=source,
        restore_point=restore_point,
        schedule_name=schedule_name,
        verb="unpin",
        as_json=as_json,
    )


def _set_pin(
    context: typer.Context,
    vm: str,
    *,
    source: BackupTarget | None,
    restore_point: str,
    schedule_name: str,
    verb: str,
    as_json: bool,
) -> None:
    """Pin or unpin a backup, and print the result.

    Args:
        source: The backup store, or None to use the pool's schedules.
        restore_point: A prefix of the backup's timestamp, or "" for the latest backup.
        verb: "pin" or "unpin".
    """
    terminal = Terminal(is_json=as_json)
    reject_unused_options(context, source)
    if source is None:
        with pool_session(context) as client:
            ref, chosen = select_in_pool(client, vm, schedule_name, restore_point)
            points = restore_points_of(client.call("VM_backup.get_record", ref))
            was_pinned = any(x.pinned for x in points if x.made == chosen)
            label = f"Updating the backup {chosen}"
            run_command_task(client, terminal, f"VM_backup.{verb}", ref, chosen, label=label)
    else:
        with optional_pool(context) as client_or_none:
            view = read_store(source, vm, for_change=True)
            view = with_pins_of(client_or_none, view) if client_or_none else view
            item = view.select(vm, restore_point)
            if client_or_none:
                view.assert_owned(item)
            source.pin(item, is_pinned=verb == "pin")
            if client_or_none and verb == "unpin":
                _unpin_in_pool(client_or_none, terminal, view, item)
        chosen, was_pinned = item.made, item.is_pinned or view.is_pinned_by_pool(item)
    terminal.print_json({"restore_point": chosen, "pinned": verb == "pin"})
    if was_pinned == (verb == "pin"):
        state = "was already pinned" if was_pinned else "was not pinned"
    else:
        state = "is pinned" if verb == "pin" else "is no longer pinned"
    terminal.print_text(f"The backup {chosen} of {vm} {state}.")


def _unpin_in_pool(client: PoolClient, terminal: Terminal, view: StoreView, item: Item) -> None:
    """Remove the pool's record of a pin, or explain how if the store may be only a copy."""
    if view.reader.schedule is not None:
        PoolRecords(client, view.target, view.reader.schedule).unpin(item)
    elif view.is_pinned_by_pool(item):
        terminal.print_note(
            "The pool keeps this backup until you repeat the command without --from.", "yellow"
        )


def select_for_deletion(points: Sequence[RestorePoint], restore_point: str) -> list[str]:
    """Return the name of the backup `restore_point`, or of the damaged backups if that is empty.

    The pool refuses a whole request that names a foreign backup. Foreign backups are therefore
    selected only if no own backup matches.
    """
    found = [x for x in points if (x.made == restore_point if restore_point else x.damage)]
    return [x.made for x in found if not x.foreign] or [x.made for x in found]


def _describe_deletion(vm: str, points: Sequence[RestorePoint], names: list[str]) -> str:
    """Return the warning before a deletion."""
    text = f"This will delete {len(names)} of {len(points)} backups of {vm}: {abbreviate(names)}."
    if last := [x.made for x in holders_of_lost_disks(points) if x.made in names]:
        text += f" {abbreviate(last)} is the last backup of a disk that the VM has lost."
    return text


def destroy(
    context: typer.Context,
    vm: BackedUpVm,
    *,
    source: FromOption = None,
    restore_point: Annotated[
        str, typer.Option(metavar="TIME", help="Delete the backup with exactly this timestamp.")
    ] = "",
    damaged: Annotated[
        bool, typer.Option("--damaged", help="Delete all damaged backups of the VM.")
    ] = False,
    schedule_name: ScheduleOption = "",
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Delete one backup of a VM, or all its damaged backups.

    The other backups are not affected.
    """
    if bool(restore_point) == damaged:
        raise UsageError("specify either --restore-point or --damaged")

    def choose(points: Sequence[RestorePoint]) -> list[str]:
        if names := select_for_deletion(points, restore_point):
            try:
                select_deletions(points, names, datetime.now(UTC))
            except ChangeRefused as error:
                if source is None:  # The pool refuses it by the same rule, and records the attempt.
                    return names
                raise OperationError(f"nothing was deleted, because {error}") from None
            confirm(_describe_deletion(vm, points, names), is_confirmed=yes)
        return names

    reject_unused_options(context, source)
    if source is None:
        with pool_session(context) as client:
            names = delete_in_pool(client, vm, schedule_name, choose)
    else:
        view, _ = view_for_deleting(context, read_store(source, vm, for_change=True))
        uuid = view.find_vm(vm)
        names = choose(view.points(uuid))
        with interruptible("run `vmpool backup prune` to complete the deletion"):
            if names:
                source.remove(view.deletions(uuid, names), view.reader, vm=uuid)
    if not names:
        missing = "damaged backup" if damaged else f"backup {restore_point}"
        raise NotFound(f"{vm} has no {missing}: see `vmpool backup list`")
    Terminal(is_json=as_json).print_json({"restore_points": names, "destroyed": True})


def scrub(
    context: typer.Context,
    vms: Annotated[
        list[str] | None,
        typer.Argument(metavar="[VM]...", help="VMs whose backups to scrub. Default: all VMs."),
    ] = None,
    *,
    source: FromOption = None,
    schedule_name: ScheduleOption = "",
    mbit: Annotated[
        int,
        typer.Option(
            metavar="MBIT",
            min=0,
            help="Rate limit in Mbit/s with --from, or 0 for no limit. The pool uses the "
            f"setting {SCRUB_RATE.key}.",
        ),
    ] = 0,
    as_json: JsonFlag = False,
) -> None:
    """Read all data of the backups and verify its checksums.

    The exit status is 1 if a backup is damaged.
    """
    terminal = Terminal(is_json=as_json)
    reject_unused_options(context, source, "--mbit")
    if source is None:
        with pool_session(context) as client:
            scrub_in_pool(client, terminal, vms or [], schedule_name)
        terminal.print_json({"intact": True, "problems": []})
        return
    listing = list_vms(source, vms or [])
    view, groups, uuids = StoreView(source, listing), listing.by_vm(), list[str]()
    problems = [] if vms else listing.problems
    for vm in vms or groups:
        try:
            uuids.append(view.find_vm(vm))
        except NotFound as error:
            problems.append(Problem(text=str(error)))
    with interruptible("the backups are unchanged"):
        for result in scrub_each(source, uuids, RateLimit(SCRUB_RATE, mbit)):
            name = vm_name_of(groups.get(result.vm, ())) or result.vm or source.name
            found = [*map(str, result.damage), *filter(None, [result.error])]
            problems += [Problem(text=f"{name}: {text}") for text in found]
            if not found:
                terminal.print_text(f"{name}: no damage found", "green")
    terminal.print_json({"intact": not problems, "problems": [each.text for each in problems]})
    _fail_on_problems(terminal, problems)


def prune(
    context: typer.Context,
    *,
    source: PruneFromOption = None,
    keep_hourly: KeepHourlyOption = 0,
    keep_daily: KeepDailyOption = 0,
    keep_weekly: KeepWeeklyOption = 0,
    keep_monthly: KeepMonthlyOption = 0,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only show what would be deleted.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Delete the backups in a store that the given retention does not keep.

    Pinned backups, the latest intact backup of each VM and of each lost disk, and the backups of
    other pools are always kept. The pool prunes the stores of its schedules automatically.
    """
    terminal = Terminal(is_json=as_json)
    if not keep_hourly + keep_daily + keep_weekly + keep_monthly:
        raise UsageError("specify a retention, such as --keep-daily 7 --keep-weekly 4")
    if source is None:
        raise UsageError(
            "--from is required. The pool prunes its own backups according to their schedules."
        )
    retention = Retention(
        hourly=keep_hourly, daily=keep_daily, weekly=keep_weekly, monthly=keep_monthly
    )
    view, hold_reason = view_for_deleting(context, read_store(source))
    listing, owner = view.listing, view.reader
    problems = listing.problems
    if count := len(listing.items) - len(listing.owned_by(owner).items):
        note = f"Backups that may belong to another pool are kept ({count}). {TAKEOVER_ADVICE}."
        terminal.print_note(note, "yellow")
    expired = view.deletable(view.expired(retention, trusts_clock=False))
    if not dry_run:
        if expired and hold_reason:
            raise OperationError(f"no backup was deleted. {hold_reason}")
        try:
            with interruptible("run `vmpool backup prune` to complete the deletion"):
                source.remove(expired, owner)
        except IncompletePrune as error:
            remaining = {(item.vm, item.made) for item in source.listing().items}
            expired = [item for item in expired if (item.vm, item.made) not in remaining]
            problems += error.problems
    terminal.print_json(
        [{"vm": x.vm, "name": vm_name_of([x]), "restore_point": x.made} for x in expired]
    )
    for item in expired:
        terminal.print_text(f"{vm_name_of([item])} {item.made}")
    count_text = f"{len(expired)} of {len(listing.items)} backups"
    terminal.print_note(f"{count_text} {'would be' if dry_run else 'were'} deleted")
    _fail_on_problems(terminal, problems)
