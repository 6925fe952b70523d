"""The backup commands without --to or --from, which the pool executes as tasks."""

import io
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
import typer
from rich.text import Text

from shared.backup.restore_points import RestorePoint, restore_points_of
from shared.backup.selection import AmbiguousRestorePoint, NoRestorePoint, select_restore_point
from shared.xenapi.paths import BACKUP_FILES_PATH
from shared.xenapi.vm_keys import backup_schedule_label
from vmpool.backup.jobs.operations import select_vms_by_tags
from vmpool.backup.store.records import fetch_backup_records, is_leader_updated
from vmpool.cli.disks.contents import show_new_vm
from vmpool.client.alerts import describe_error
from vmpool.client.batch import Batch
from vmpool.client.errors import ApiError, NotFound, OperationError
from vmpool.client.lookup import find
from vmpool.client.output.quiescence import quiescence_cell
from vmpool.client.output.render import Terminal, table
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.transfers import receive_without_task

if TYPE_CHECKING:
    from vmpool.backup.file_restore.files import Entry

OnlyVms = Annotated[
    list[str] | None, typer.Option("--vm", metavar="VM", help="Back up only this VM (repeatable).")
]
OnlyTags = Annotated[
    list[str] | None,
    typer.Option(
        "--tag",
        metavar="TAG",
        help="Back up only the VMs with this tag or a nested one (repeatable).",
    ),
]
KeepHourlyOption = Annotated[
    int, typer.Option(metavar="N", min=0, help="Number of hourly backups to keep.")
]
KeepDailyOption = Annotated[
    int, typer.Option(metavar="N", min=0, help="Number of daily backups to keep.")
]
KeepWeeklyOption = Annotated[
    int, typer.Option(metavar="N", min=0, help="Number of weekly backups to keep.")
]
KeepMonthlyOption = Annotated[
    int, typer.Option(metavar="N", min=0, help="Number of monthly backups to keep.")
]
ScheduleOption = Annotated[
    str,
    typer.Option(
        "--schedule", metavar="SCHEDULE", help="Use only this backup schedule of the pool."
    ),
]
BOOT_TEST_STYLES: Final = {"booted": "green", "failed": "red", "untested": "dim"}


def run_in_pool(
    client: PoolClient, terminal: Terminal, vms: list[str], tags: list[str], schedule_name: str
) -> None:
    """Run a backup task in the pool, and wait for it.

    The task backs up `vms` (names or UUIDs), or else the VMs with one of `tags`, or else the VMs of
    the schedule `schedule_name`. An unknown name fails the command after the other VMs' backups.
    """
    batch = Batch(client, terminal, len(vms))
    refs = list(select_vms_by_tags(client, tags)) if tags and not vms else []
    for name in vms:
        with batch.item(name):
            refs.append(find(client, "VM", name))
    # An empty list selects all VMs of the schedule.
    runs = {schedule_name: refs} if refs or not vms else {}
    # A leader with 0.3.0 always uses its default schedule.
    if refs and not schedule_name and is_leader_updated(client):
        runs = client.call("VM_backup.get_destinations", refs)
    for name, group in runs.items():
        label = f"Backing up to the schedule {name}" if name else "Backing up"
        with batch.item(name or "default schedule") if len(runs) > 1 else nullcontext():
            run_command_task(client, terminal, "VM_backup.run", group, name, label=label)
    batch.finish()
    terminal.print_json({"VMs": refs, "schedule": schedule_name, "failed": []})


def list_in_pool(client: PoolClient, terminal: Terminal, vm: str = "") -> None:
    """Print the restore points of the pool's backup schedules, or only those of one VM."""
    records = _backups_of(client, vm, "") if vm else client.call("VM_backup.get_all_records")
    found = [(record, point) for record in records.values() for point in restore_points_of(record)]
    found.sort(key=lambda x: (x[0]["name_label"], x[0]["VM_uuid"], x[1].order))
    rows = [
        {
            "vm": each["VM_uuid"],
            "name": each["name_label"],
            "restore_point": point.made,
            "schedule": each["schedule"],
            "state": each["backups"][point.made],
            "checksums": point.checksums,
            "pinned": point.pinned,
            "quiescence": point.quiescence,
            "damage": point.damage,
            "foreign": point.foreign,
            "excluded": point.excluded,
            "lost": point.lost,
        }
        for each, point in found
    ]
    terminal.print_json(rows)
    backup_table = table("VM", "CREATED", "SCHEDULE", "QUIESCED", "BOOT TEST", "STATE")
    for row, (_, point) in zip(rows, found, strict=True):
        name, schedule_name = Text(row["name"]), Text(row["schedule"])
        state = Text(describe_state(point), "red" if point.damage else "")
        backup_table.add_row(
            name,
            point.made,
            schedule_name,
            quiescence_cell(point.quiescence),
            Text(row["state"], BOOT_TEST_STYLES[row["state"]]),
            state,
        )
    if not terminal.is_json:
        terminal.out.print(backup_table)


def restore_in_pool(
    client: PoolClient,
    terminal: Terminal,
    vm: str,
    *,
    restore_point: str,
    name: str,
    sr: str,
    network: str,
    schedule_name: str,
    force: bool = False,
    is_disconnected: bool = False,
) -> None:
    """Run a restore task in the pool, wait for it, and print the new VM's UUID.

    Args:
        vm: The VM's UUID, or its name at the time of the backup.
        restore_point: A prefix of the backup's timestamp, or "" for the latest backup.
        name: The name of the new VM, or "" for the default.
        sr: The name or UUID of the SR for the disks, or "" for the default.
        network: The name or UUID of the network for the NICs, or "" for the original networks.
        schedule_name: The schedule whose backups to use, or "" for any.
        force: Whether to restore the readable data of a damaged backup.
        is_disconnected: Whether to disconnect the NICs.
    """
    ref, chosen = select_current_in_pool(client, terminal, vm, schedule_name, restore_point)
    destination = (
        find(client, "SR", sr) if sr else NULL,
        find(client, "network", network) if network else NULL,
    )
    result = run_command_task(
        client,
        terminal,
        "VM_backup.restore",
        *(ref, chosen, name, *destination, force, is_disconnected),
        label=f"Restoring {client.call('VM_backup.get_name_label', ref)}",
    )
    assert result
    show_new_vm(client, terminal, result.value)


def select_current_in_pool(
    client: PoolClient, terminal: Terminal, vm: str, schedule_name: str, restore_point: str
) -> tuple[str, str]:
    """Return the result of `select_in_pool`, after a scan unless the timestamp is complete."""
    records = _backups_of(client, vm, schedule_name).values()
    if not any(restore_point in record["backups"] for record in records):
        for record in records:
            # The user may have removed the unreadable entry since the last scan.
            if any(point.may_be_outdated for point in restore_points_of(record)):
                _scan_vm(client, terminal, record["schedule"], record["VM_uuid"])
    ref, chosen = select_in_pool(client, vm, schedule_name, restore_point)
    if chosen != restore_point:
        # The store may have newer backups than the pool knows. If the chosen one has disappeared,
        # the restore must fail instead of using an older one.
        schedule = client.call("VM_backup.get_schedule", ref)
        _scan_vm(client, terminal, schedule, client.call("VM_backup.get_VM_uuid", ref))
        if chosen not in client.call("VM_backup.get_backups", ref):
            raise NotFound(
                f"the backup {chosen} of {vm} has disappeared from the store. Repeat the command to "
                "restore the one before it"
            )
        ref, chosen = select_in_pool(client, vm, schedule_name, restore_point)
    return ref, chosen


def files_in_pool(
    client: PoolClient, backup: str, restore_point: str, path: str, to: Path | None
) -> list[Entry] | Path:
    """List a directory of a backup through the pool, or extract `path` if `to` is given.

    Args:
        backup: The reference of the VM_backup.
        restore_point: The timestamp of the restore point.
        to: The local directory to extract to.

    Returns:
        The directory entries, or the path of the extracted file.
    """
    from vmpool.backup.file_restore.files import Entry, write_new_file

    query = {
        "backup": backup,
        "restore_point": restore_point,
        "path": path,
        "download": str(to is not None).lower(),
    }
    if to is not None:
        return write_new_file(
            to, lambda draft: receive_without_task(client, BACKUP_FILES_PATH, draft, **query)
        )
    listing = io.BytesIO()
    receive_without_task(client, BACKUP_FILES_PATH, listing, **query)
    return msgspec.json.decode(listing.getvalue(), type=list[Entry])


def verify_in_pool(
    client: PoolClient, terminal: Terminal, vms: list[str], schedule_name: str, restore_point: str
) -> None:
    """Run a boot test in the pool for the latest backups of `vms`, and print the results.

    A `restore_point` selects one other backup of each VM.

    If `vms` is empty, every latest backup that has not passed a boot test is tested. Only the
    backups of `schedule_name` are considered, or those of all schedules if it is "".

    Raises:
        OperationError: A test failed, or a VM has no backup. The other tests were still run.
    """
    records = {
        ref: record
        for ref, record in ({} if vms else client.call("VM_backup.get_all_records")).items()
        if schedule_name in {"", record["schedule"]}
    }
    untested = [
        ref for ref, x in records.items() if x["backups"][restore_points_of(x)[-1].made] != "booted"
    ]
    failed: list[str] = []
    passed = []
    chosen: list[tuple[str, ...]] = [] if vms else [(ref,) for ref in untested]
    for vm in vms:
        with _continue_on_error(client, terminal, vm, failed):
            if restore_point:
                chosen.append(select_in_pool(client, vm, schedule_name, restore_point))
            else:
                chosen += [(ref,) for ref in _backups_of(client, vm, schedule_name)]
    for ref, *made in chosen:
        record = records.get(ref) or client.call("VM_backup.get_record", ref)
        name = record["name_label"]
        with _continue_on_error(client, terminal, name, failed):
            label = f"Running a boot test of {name}"
            run_command_task(client, terminal, "VM_backup.verify", ref, *made, label=label)
            which = f"backup {made[0]}" if made else "latest backup"
            terminal.print_text(f"The {which} of {name} passed its boot test.", "green")
            passed.append({"vm": record["VM_uuid"], "name": name})
    terminal.print_json({"passed": passed, "failed": failed})
    if failed:
        raise OperationError(f"boot test failed: {', '.join(failed)}")


def scrub_in_pool(
    client: PoolClient, terminal: Terminal, vms: list[str], schedule_name: str
) -> None:
    """Run a scrub task per schedule for the backups of `vms`, or of all VMs if it is empty.

    Only the backups of `schedule_name` are scrubbed, or those of all schedules if it is "".

    Raises:
        NotFound: `vms` is empty, and the pool has no matching backups.
        OperationError: A scrub failed or found damage, or one of `vms` has no backup. The other
            scrubs were still run.
    """
    failed: list[str] = []
    records = (
        _find_backups(client, terminal, vms, schedule_name, failed=failed)
        if vms
        else client.call("VM_backup.get_all_records")
    )
    chosen = [record for record in records.values() if schedule_name in {"", record["schedule"]}]
    if not (chosen or failed):
        raise NotFound("the pool has no backups to scrub: see `vmpool backup list`")
    for name in sorted({record["schedule"] for record in chosen}):
        uuids = [record["VM_uuid"] for record in chosen if record["schedule"] == name]
        with _continue_on_error(client, terminal, backup_schedule_label(name), failed):
            run_command_task(client, terminal, "VM_backup.scrub", name, uuids, label="Scrubbing")
            terminal.print_text(f"{backup_schedule_label(name)}: no damage found", "green")
    if failed:
        raise OperationError(f"damaged or not scrubbed: {', '.join(failed)}")


def delete_in_pool(
    client: PoolClient,
    vm: str,
    schedule_name: str,
    choose: Callable[[Sequence[RestorePoint]], list[str]],
) -> list[str]:
    """Delete selected backups of a VM through the pool, and return their timestamps.

    `choose` is called with the VM's restore points in `schedule_name`, or in each schedule if that
    is "", and returns the timestamps to delete.

    Raises:
        NotFound: The VM has no backups, or several VMs have this name.
        OperationError: The deletion failed in a schedule. The other schedules were still processed.
    """
    terminal, chosen, failed = Terminal(), list[str](), list[str]()
    for ref, record in _backups_of(client, vm, schedule_name).items():
        name = record["schedule"]
        points = []
        with _continue_on_error(client, terminal, backup_schedule_label(name), failed):
            # The confirmation must not count backups that have disappeared since the last scan.
            _scan_vm(client, terminal, name, record["VM_uuid"])
            points = restore_points_of(client.call("VM_backup.get_record", ref))
        if names := choose(points):
            chosen += names
            with _continue_on_error(client, terminal, backup_schedule_label(name), failed):
                run_command_task(client, terminal, "VM_backup.delete", ref, names, label="Deleting")
    if failed:
        raise OperationError(f"not deleted: {', '.join(failed)}")
    return chosen


def _scan_vm(client: PoolClient, terminal: Terminal, schedule_name: str, uuid: str) -> None:
    """Have the pool read the backups of one VM from a schedule's store."""
    run_command_task(
        client, terminal, "VM_backup.scan", schedule_name, [uuid], label="Reading the store"
    )


def _find_backups(
    client: PoolClient, terminal: Terminal, vms: list[str], schedule_name: str, *, failed: list[str]
) -> dict[str, Any]:
    """Return the VM_backup records of these VMs by reference, in `schedule_name` unless it is "".

    If a VM has no backups or an ambiguous name, the error is printed and the name is appended to
    `failed`.
    """
    records: dict[str, Any] = {}
    for vm in vms:
        with _continue_on_error(client, terminal, vm, failed):
            records |= _backups_of(client, vm, schedule_name)
    return records


@contextmanager
def _continue_on_error(
    client: PoolClient, terminal: Terminal, name: str, failed: list[str]
) -> Iterator[None]:
    """Print and suppress a failure of the block, and append `name` to `failed`.

    Only `ApiError`, `NotFound` and `OperationError` are handled. Other exceptions propagate.
    """
    try:
        yield
    except (ApiError, NotFound, OperationError) as error:
        terminal.print_note(f"{name}: {describe_error(client, error)}", "red")
        failed.append(name)


def select_in_pool(
    client: PoolClient, vm: str, schedule_name: str, restore_point: str
) -> tuple[str, str]:
    """Select the VM's latest restore point whose timestamp starts with `restore_point`.

    `vm` is the VM's UUID, or its name at the time of the backup. If `schedule_name` is "", all
    schedules are searched.

    Returns:
        The reference of its VM_backup, and its full timestamp.

    Raises:
        NotFound: There is no such restore point, or several VMs have this name.
        OperationError: The choice is ambiguous.
    """
    records = _backups_of(client, vm, schedule_name)
    found = [(x, ref) for ref, record in records.items() for x in restore_points_of(record)]
    found.sort(key=lambda each: (each[0].order, each[1]))
    try:
        schedules = map(restore_points_of, records.values())
        chosen = select_restore_point([point for point, _ in found], restore_point, schedules)
    except NoRestorePoint as error:
        raise NotFound(f"{vm} has {error}") from None
    except AmbiguousRestorePoint as error:
        raise OperationError(f"{vm}: {error} with --restore-point") from None
    return next(ref for point, ref in found if point is chosen), chosen.made


def _backups_of(client: PoolClient, vm: str, schedule_name: str) -> dict[str, Any]:
    """Return a VM's VM_backup records by reference.

    Args:
        vm: The VM's UUID, or its name at the time of the backup.
        schedule_name: The schedule to search, or "" for all schedules.

    Raises:
        NotFound: The VM has no backups, or several VMs have this name.
    """

    def in_schedule(records: dict[str, Any]) -> dict[str, Any]:
        return {ref: x for ref, x in records.items() if schedule_name in {"", x["schedule"]}}

    quoted = re.sub(r'["\\]', r"\\\g<0>", vm)
    where = f'field "VM_uuid" = "{quoted}" or field "name_label" = "{quoted}"'
    matches = in_schedule(client.call("VM_backup.get_all_records_where", where))
    uuids = sorted({record["VM_uuid"] for record in matches.values()})
    if len(uuids) > 1:
        raise NotFound(
            f"{len(uuids)} VMs are named {vm}. Specify one by its UUID: {', '.join(uuids)}"
        )
    # Another schedule may have newer backups under another name, or without a readable name.
    found = in_schedule(fetch_backup_records(client, *uuids)) if uuids else {}
    if not found:
        raise NotFound(f"the pool has no backup of {vm}: see `vmpool backup list`")
    return found


def describe_state(point: RestorePoint) -> str:
    """Return the STATE cell of a restore point: "damaged", "incomplete", "no checksums" or "ok".

    For a pinned restore point, ", pinned" is appended, and for a foreign one ", other owner".
    The names of lost and excluded disks follow.
    """
    state = "damaged" if point.damage else "ok" if point.checksums else "no checksums"
    state = "incomplete" if point.lost and not point.damage else state
    state += ", pinned" * point.pinned + ", other owner" * point.foreign
    state += f", lacks lost {point.lost}" if point.lost else ", no disks" * point.diskless
    return f"{state}, excludes {point.excluded}" if point.excluded else state


def schedule_records(client: PoolClient, schedule_name: str) -> list[Any]:
    """Return the VM_backup records of one schedule."""
    where = f'field "schedule" = "{schedule_name}"'
    return [*client.call("VM_backup.get_all_records_where", where).values()]
