"""`vmpool backup`: creates, restores and tests backups of VMs.

By default, the pool does the work and uses the targets of its backup schedules (pool_backups.py).
With --to or --from, this process does the work in the given directory or S3 bucket.
"""

from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
import typer
from rich.text import Text

from shared.alerts import catalog
from vmpool.backup.jobs.operations import (
    back_up_each,
    backup_run,
    backups_to_test,
    boot_test_each,
    find_named_vms,
    has_backup_snapshots,
    record_deleted_vms,
    select_backup,
    select_vms_by_tags,
)
from vmpool.backup.jobs.pool_records import report_problems
from vmpool.backup.restore.verify import DEFAULT_PATTERN, DEFAULT_PORTS, BootCriteria
from vmpool.backup.store.description import Disk
from vmpool.backup.store.directory import Store
from vmpool.backup.store.listing import Listing, Problem, join_listings
from vmpool.backup.store.ownership import Owner
from vmpool.backup.targets.restic import COPY_REPOSITORY_VARIABLE, copy_store
from vmpool.backup.targets.s3_store import S3Store
from vmpool.backup.targets.target import BackupTarget
from vmpool.backup.targets.view import StoreView
from vmpool.cli.backup import maintenance
from vmpool.cli.backup.options import (
    TARGET_METAVAR,
    TARGET_VARIABLE,
    BackedUpVm,
    FromOption,
    RestorePointOption,
    ToOption,
    parse_source,
    reject_unused_options,
)
from vmpool.cli.backup.pool_backups import (
    OnlyTags,
    OnlyVms,
    ScheduleOption,
    files_in_pool,
    run_in_pool,
    select_in_pool,
    verify_in_pool,
)
from vmpool.cli.backup.restore import restore_vm
from vmpool.cli.backup.schedule import schedule
from vmpool.cli.backup.store_access import as_seen_by, read_store, view_for_reading
from vmpool.cli.backup.takeover import take_over
from vmpool.client.alerts import AlertingBatch, create_alert
from vmpool.client.errors import UsageError, interruptible
from vmpool.client.lookup import backup_owner_id
from vmpool.client.options import JsonFlag, given_options, pool_session
from vmpool.client.output.render import Terminal, table
from vmpool.client.output.sizes import format_size, parse_deadline
from vmpool.client.pool_client import PoolClient

if TYPE_CHECKING:
    from vmpool.backup.file_restore.files import Entry

app = typer.Typer(
    no_args_is_help=True,
    help="Back up and restore VMs.",
)
app.command()(schedule)
app.command("list")(maintenance.list_backups)

# The options of `verify` that the pool's own boot tests do not have.
BOOT_TEST_OPTIONS: Final = ("--limit", "--expect", "--port", "--timeout")

ExpectOption = Annotated[
    str,
    typer.Option(
        metavar="REGEX",
        help="Text console output that shows that the guest has booted. Default: "
        f"backup-expect in the VM's other_config, or {DEFAULT_PATTERN}",
    ),
]
PortOption = Annotated[
    int,
    typer.Option(
        metavar="PORT",
        show_default=False,
        min=0,
        max=65_535,
        help="TCP port that the guest opens when it has booted. Default: ready-port in the "
        f"VM's other_config, or {' or '.join(map(str, DEFAULT_PORTS))}",
    ),
]
CopyToOption = Annotated[
    str,
    typer.Option(
        metavar="REPOSITORY",
        envvar=COPY_REPOSITORY_VARIABLE,
        help="With --to DIR, then copy the directory to this restic repository, such as "
        "s3:https://HOST/BUCKET.",
    ),
]
ExtractToOption = Annotated[
    Path | None,
    typer.Option(
        metavar="DIR",
        exists=True,
        file_okay=False,
        help="Extract to this directory. A directory of the backup is extracted as a tar archive.",
    ),
]


@app.command()
def run(
    context: typer.Context,
    *,
    vm: OnlyVms = None,
    tag: OnlyTags = None,
    schedule_name: ScheduleOption = "",
    to: ToOption = None,
    is_new: Annotated[
        bool,
        typer.Option(
            "--new",
            help="With --to, initialize a new backup store. Otherwise, if the pool has "
            "backups, an empty directory is treated as not mounted.",
        ),
    ] = False,
    copy_to: CopyToOption = "",
    as_json: JsonFlag = False,
) -> None:
    """Back up running or halted VMs incrementally.

    By default, the pool backs up the VMs of its backup schedule. With --to, this command writes the
    backups itself, by default of all VMs.
    """
    if vm and tag:
        raise UsageError("--vm cannot be combined with --tag")
    reject_unused_options(context, to, "--new", "--copy-to", flag="--to")
    terminal, rows = Terminal(is_json=as_json), list[dict[str, Any]]()
    if to is None:
        with pool_session(context) as client:
            run_in_pool(client, terminal, vm or [], tag or [], schedule_name)
        return
    if copy_to and not isinstance(to, Store):
        _reject_copy(context, terminal, to)
    with pool_session(context) as client, interruptible("earlier backups are not affected"):
        batch = AlertingBatch(client, terminal, catalog.VM_BACKUP_FAILED)
        with batch.item():
            vms = find_named_vms(client, batch, vm) if vm else select_vms_by_tags(client, tag or [])
            # An empty target may be an unmounted one, unless the pool has no backups yet.
            if is_new or not has_backup_snapshots(client):
                to.initialize()
            uuids = [record["uuid"] for record in vms.values()] if vm else ["*"]
            view = StoreView(to, _list_for_run(to, uuids), Owner(backup_owner_id(client)))
            _report_skipped(client, terminal, view.listing.problems)
            record_deleted_vms(client, view)
            with to.backup_lock(uuids), backup_run(batch, to, uuids if vm else ()) as backed_up:
                back_up_each(batch, to, vms, lambda x: rows.append(maintenance.backup_row(to, x)))
                backed_up.update(row["vm"] for row in rows)
                if copy_to and isinstance(to, Store):
                    copy_store(to, copy_to)
                    create_alert(
                        client, catalog.VM_BACKUPS_COPIED, f"{to.name} was copied to {copy_to}."
                    )
    terminal.print_json({"backups": rows, "failed": batch.failed})
    batch.finish("not backed up")


def _list_for_run(target: BackupTarget, vms: list[str]) -> Listing:
    """Return the backups of `vms`, which are UUIDs or "*"."""
    if isinstance(target, S3Store) and "*" not in vms:
        return target.listing_of(vms)
    return join_listings(map(target.listing, vms))


def _reject_copy(context: typer.Context, terminal: Terminal, target: BackupTarget) -> None:
    """Raise a `UsageError` for --copy-to with a target that is not a directory.

    The option's environment variable only causes a warning, so that nightly backups keep running.
    """
    reason = f"only a directory can be copied, and {target.name} is not a directory"
    if "--copy-to" in given_options(context):
        raise UsageError(f"--copy-to cannot be used: {reason}. Omit it, or use --to DIR.")
    terminal.print_note(f"{COPY_REPOSITORY_VARIABLE} is ignored: {reason}.", "yellow")


def _report_skipped(client: PoolClient, terminal: Terminal, problems: list[Problem]) -> None:
    """Print the unreadable items of a target, and raise alerts. They do not prevent new backups."""
    report_problems(client, problems)
    for problem in problems:
        terminal.print_note(f"skipped: {problem.text}", "yellow")


def _show_files(terminal: Terminal, found: list[Entry] | Path) -> None:
    """Print a directory listing, or the path and size of an extracted file.

    A truncated listing is followed by a note on how to see the remaining entries. The JSON output
    for an extracted file has only the path.
    """
    if isinstance(found, Path):
        terminal.print_json({"file": str(found)})
        terminal.print_text(f"{found}: {format_size(found.stat().st_size)}")
        return
    if terminal.is_json:
        terminal.print_json([msgspec.to_builtins(entry) for entry in found])
    else:
        _print_entries(terminal, [entry for entry in found if not entry.is_truncation])
    if found and found[-1].is_truncation:
        advice = "To list the others, end the path with a pattern, as in 'sda1/var/mail/a*'."
        terminal.print_note(f"{found[-1].about} {advice} --to extracts all of them.", "yellow")


def _print_entries(terminal: Terminal, entries: list[Entry]) -> None:
    entry_table = table("NAME", "SIZE", "MODIFIED", "", right=("SIZE",))
    for entry in entries:
        name = f"{entry.name}/" if entry.kind == "directory" else entry.name
        size = "" if entry.kind == "directory" else format_size(entry.size)
        entry_table.add_row(Text(name), size, entry.modified_text, Text(entry.about))
    terminal.out.print(entry_table)


app.command("restore")(restore_vm)


@app.command("serve")
def serve_disks(
    context: typer.Context,
    vm: BackedUpVm,
    *,
    source: Annotated[
        BackupTarget,
        typer.Option(
            "--from",
            parser=parse_source,
            metavar=TARGET_METAVAR,
            envvar=TARGET_VARIABLE,
            help="Backup store to read from: a directory or s3://BUCKET/PATH.",
        ),
    ],
    restore_point: RestorePointOption = "",
    duration: Annotated[
        str,
        typer.Option(
            "--for", metavar="DURATION", help="How long to serve the disks, such as 90s, 15m or 2h."
        ),
    ] = "1m",
    as_json: JsonFlag = False,
) -> None:
    """Serve a backup's disks read-only over NBD on this machine, and print their URIs."""
    from vmpool.backup.file_restore.files import export_disks

    terminal = Terminal(is_json=as_json)
    view = view_for_reading(context, source, vm)
    now, backup = datetime.now(UTC), select_backup(view, vm, restore_point, progress=terminal)
    seconds = (parse_deadline(duration, now) - now).total_seconds()
    _note_excluded_disks(backup.excluded_names)

    def print_uri(disk: Disk, address: str) -> None:
        terminal.print_note(f"{disk.name or disk.vdi}, {format_size(disk.size)}:")
        terminal.print_json_line({"name": disk.name, "size": disk.size, "uri": address})
        if not as_json:
            print(address, flush=True)

    with source.read_lock(), interruptible("the disks are no longer served"):
        source.with_local_backup(
            backup, partial(export_disks, duration_s=seconds, on_ready=print_uri)
        )


def _note_excluded_disks(names: str) -> None:
    if names:
        Terminal().print_note(f"These disks were excluded from the backup: {names}.", "yellow")


@app.command("files")
def read_files(
    context: typer.Context,
    vm: BackedUpVm,
    path: Annotated[
        str,
        typer.Argument(
            metavar="PATH",
            help="File, directory or pattern, such as `sda1/etc/*.conf`. Default: list the "
            "file systems.",
        ),
    ] = "",
    *,
    source: FromOption = None,
    restore_point: RestorePointOption = "",
    schedule_name: ScheduleOption = "",
    to: ExtractToOption = None,
    close: Annotated[
        bool,
        typer.Option(
            "--close",
            help="With --from, stop the helper VM immediately instead of after 5 minutes.",
        ),
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """List or extract the files in a backup."""
    from vmpool.backup.file_restore.files import backup_id, extract, list_files
    from vmpool.backup.file_restore.helper_vms import close_helper_vms

    reject_unused_options(context, source, "--close")
    if source is None:
        with pool_session(context) as client:
            ref, chosen = select_in_pool(client, vm, schedule_name, restore_point)
            details = client.call("VM_backup.get_details", ref).get(chosen, {})
            _note_excluded_disks(details.get("excluded", ""))
            found = files_in_pool(client, ref, chosen, path, to)
    else:
        view = view_for_reading(context, source, vm)
        backup = select_backup(view, vm, restore_point, progress=Terminal())
        _note_excluded_disks(backup.excluded_names)
        read: Callable[..., list[Entry] | Path] = (
            list_files if to is None else partial(extract, directory=to)
        )
        with source.read_lock(), interruptible("nothing was extracted"):
            try:
                found = read(source, backup, path=path)
            finally:
                if close:
                    close_helper_vms(backup_id(source, backup))
    _show_files(Terminal(is_json=as_json), found)


@app.command()
def verify(
    context: typer.Context,
    vms: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[VM]...",
            help="Names or UUIDs at the time of the backup. Default: all VMs whose latest "
            "backup has not passed a boot test.",
        ),
    ] = None,
    *,
    source: FromOption = None,
    restore_point: RestorePointOption = "",
    schedule_name: ScheduleOption = "",
    limit: Annotated[
        int,
        typer.Option(
            metavar="N",
            min=0,
            help="Maximum number of VMs to test if none is named. The most overdue are tested "
            "first.",
        ),
    ] = 1_000,
    expect: ExpectOption = "",
    port: PortOption = 0,
    timeout: Annotated[
        int, typer.Option(metavar="SECONDS", min=1, help="Maximum time for a guest to boot.")
    ] = 600,
    as_json: JsonFlag = False,
) -> None:
    """Test backups by booting temporary VMs from them in an isolated network.

    --limit, --expect, --port and --timeout require --from.
    """
    terminal = Terminal(is_json=as_json)
    reject_unused_options(context, source, *BOOT_TEST_OPTIONS)
    if restore_point and not vms:
        raise UsageError("--restore-point requires a VM. Name the VMs whose backups to test.")
    if source is None:
        with pool_session(context) as client:
            verify_in_pool(client, terminal, vms or [], schedule_name, restore_point)
        return
    passed: list[dict[str, str]] = []
    with pool_session(context) as client, interruptible("no test VM remains"):
        batch = AlertingBatch(client, terminal, catalog.VM_BACKUP_BOOT_TEST_FAILED)
        with batch.item(), source.boot_test_lock():
            view = as_seen_by(client, read_store(source))
            backups = backups_to_test(batch, view, vms or [], restore_point)
            backups = backups if vms else backups[:limit]
            criteria = BootCriteria(expected=expect, port=port, timeout_s=timeout)
            passed = boot_test_each(batch, source, backups, criteria)
    terminal.print_json({"passed": passed, "failed": batch.failed})
    batch.finish("boot test failed")


for command in (
    maintenance.prune,
    maintenance.scrub,
    maintenance.pin,
    maintenance.unpin,
    maintenance.destroy,
    take_over,
):
    app.command()(command)
