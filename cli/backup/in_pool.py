"""Backups as the pool makes them by itself: the commands where no folder is named."""

import io
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
import typer
from rich.text import Text

from cli.backup.jobs import all_vms
from cli.disks.contents import show_new_vm
from client.errors import NotFound
from client.lookup import find
from client.output.progress import carry_out
from client.output.render import Terminal, table
from client.pool_client import NULL, PoolClient
from client.transfers import read
from shared.xenapi.paths import BACKUP_FILES_PATH

if TYPE_CHECKING:
    from cli.backup.files import Entry

OnlyVms = Annotated[list[str] | None, typer.Option("--vm", help="Only this VM; can be repeated.")]
OnlyTags = Annotated[
    list[str] | None, typer.Option("--tag", help="Only VMs with this tag; can be repeated.")
]
HoursKept = Annotated[int, typer.Option(min=0, help="Keep the last of so many hours.")]
DaysKept = Annotated[int, typer.Option(min=0, help="Keep the last of so many days.")]
WeeksKept = Annotated[int, typer.Option(min=0, help="And the last of so many weeks.")]
MonthsKept = Annotated[int, typer.Option(min=0, help="And the last of so many months.")]
ScheduleOption = Annotated[
    str, typer.Option("--schedule", help="Of the pool's own backups only those by this schedule.")
]
STYLES: Final = {"booted": "green", "failed": "red", "unproven": "dim"}


def run_in_pool(
    client: PoolClient, terminal: Terminal, vms: list[str], tags: list[str], schedule_name: str
) -> None:
    """Have the pool back up these VMs, or those of a schedule."""
    refs = [find(client, "VM", name) for name in vms] or (
        list(all_vms(client, tags)) if tags else []
    )
    carry_out(client, terminal, "VM_backup.run", refs, schedule_name, doing="Backing up")


def list_in_pool(client: PoolClient, terminal: Terminal) -> None:
    """List the backups that the pool knows."""
    found = sorted(client.call("VM_backup.get_all_records").values(), key=lambda x: x["name_label"])
    rows = [
        {
            "vm": each["VM_uuid"],
            "name": each["name_label"],
            "made": made,
            "schedule": each["schedule"],
            "state": state,
        }
        for each in found
        for made, state in sorted(each["backups"].items())
    ]
    terminal.show(rows)
    made = table("VM", "MADE", "SCHEDULE", "BOOTED")
    for row in rows:
        name, schedule_name = Text(row["name"]), Text(row["schedule"])
        made.add_row(name, row["made"], schedule_name, Text(row["state"], STYLES[row["state"]]))
    if not terminal.is_json:
        terminal.out.print(made)


def restore_in_pool(
    client: PoolClient,
    terminal: Terminal,
    vm: str,
    *,
    made: str,
    name: str,
    sr: str,
    network: str,
    schedule_name: str,
    force: bool = False,
) -> None:
    """Have the pool make a VM of a backup, and print its uuid."""
    ref, chosen = chosen_in_pool(client, vm, schedule_name, made)
    places = (
        find(client, "SR", sr) if sr else NULL,
        find(client, "network", network) if network else NULL,
    )
    ended = carry_out(
        client,
        terminal,
        "VM_backup.restore",
        # A master of version 0.1.0 does not know the last parameter.
        *(ref, chosen, name, *places, *([True] if force else [])),
        doing=f"Restoring {client.call('VM_backup.get_name_label', ref)}",
    )
    assert ended
    show_new_vm(client, terminal, ended.value)


def files_in_pool(
    client: PoolClient, backup: str, made: str, path: str, to: Path | None
) -> "list[Entry] | Path":
    """Have the pool read what is in a folder of a backup, or write a file or folder from there into `to`."""
    from cli.backup.files import Entry, written_into

    asked = {"backup": backup, "made": made, "path": path, "takes": str(to is not None).lower()}
    if to is not None:
        return written_into(to, lambda draft: read(client, BACKUP_FILES_PATH, draft, **asked))
    listed = io.BytesIO()
    read(client, BACKUP_FILES_PATH, listed, **asked)
    return msgspec.json.decode(listed.getvalue(), type=list[Entry])


def verify_in_pool(
    client: PoolClient, terminal: Terminal, vms: list[str], schedule_name: str
) -> None:
    """Have the pool boot copies of VMs, or of all whose last backup is unproven."""
    records = {
        ref: record
        for ref, record in client.call("VM_backup.get_all_records").items()
        if schedule_name in {"", record["schedule"]}
    }
    unproven = [ref for ref, x in records.items() if x["backups"][max(x["backups"])] != "booted"]
    named = [ref for vm in vms for ref in _backups_of(client, vm, schedule_name)]
    for ref in named or unproven:
        name = records[ref]["name_label"]
        carry_out(client, terminal, "VM_backup.verify", ref, doing=f"Booting a copy of {name}")
        terminal.say(f"The last backup of {name} boots.", "green")


def chosen_in_pool(client: PoolClient, vm: str, schedule_name: str, made: str) -> tuple[str, str]:
    """Return the VM_backup that has the last backup of a VM, or that of a moment that begins so, and its moment.

    Raises:
        NotFound: there is none.
    """
    records = _backups_of(client, vm, schedule_name)
    found = [(each, ref) for ref, record in records.items() for each in record["backups"]]
    fitting = [(each, ref) for each, ref in found if each.startswith(made)]
    if not fitting:
        raise NotFound(f"{vm} has no backup of {made}: the last is of {max(found)[0]}")
    chosen, ref = max(fitting)
    return ref, chosen


def _backups_of(client: PoolClient, vm: str, schedule_name: str) -> dict[str, Any]:
    """Return a VM's backups by any schedule or by this one; `vm` is its name or uuid as it was backed up.

    Raises:
        NotFound: there are none, or those of several VMs.
    """
    records = client.call("VM_backup.get_all_records")
    found = {
        ref: record
        for ref, record in records.items()
        if vm in {record["VM_uuid"], record["name_label"]}
        and schedule_name in {"", record["schedule"]}
    }
    uuids = sorted({record["VM_uuid"] for record in found.values()})
    if len(uuids) > 1:
        raise NotFound(f"{len(uuids)} VMs are called {vm}, say which by uuid: {', '.join(uuids)}")
    if not found:
        raise NotFound(f"the pool has no backup of {vm}: see `vmpool backup list`")
    return found
