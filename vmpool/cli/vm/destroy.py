"""`vmpool vm destroy`."""

from typing import Annotated, Any, Final

import typer

from vmpool.client.batch import Batch, require_selection, select_vms
from vmpool.client.confirmation import confirm
from vmpool.client.options import JsonFlag, VmNames, VmTags, YesFlag, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient
from vmpool.client.uninstallation import DisksByVm, list_objects, uninstall, uninstalled_objects

REPLICA_NOTE: Final = " Its last replica is kept for a while: see `vmpool vm list --snapshots`."


def destroy(
    context: typer.Context,
    vms: VmNames = None,
    *,
    tag: VmTags = None,
    disks: Annotated[
        bool, typer.Option("--disks", help="Also destroy the VM's disks and snapshots.")
    ] = False,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Delete halted VMs or snapshots. Their disks are kept unless --disks is given.

    With --disks, shared disks, read-only disks of others and the last replica are still kept. For
    one named VM, you are asked for confirmation only on a terminal, and not with --yes. Several VMs
    and --tag always need a confirmation or --yes. --tag skips the VMs that are not halted.
    """
    require_selection(vms, tag)
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        if tag:
            terminal.expect_json_array()
        selected = select_vms(client, terminal, vms, tag, states=("Halted",))
        records = {ref: client.call("VM.get_record", ref) for ref in selected}
        is_bulk = bool(tag) or len(records) > 1
        is_asked = not yes and (is_bulk or terminal.err.is_interactive)
        confirmed = {x: uninstalled_objects(client, x) for x in records if is_asked and disks}
        if records and is_bulk:
            _confirm_several(records, confirmed, disks=disks, yes=yes)
        elif records and is_asked:
            ((ref, record),) = records.items()
            _confirm_one(client, terminal, record, confirmed.get(ref, {}))
        batch = Batch(client, terminal, len(records))
        for ref, record in records.items():
            name = record["name_label"]
            with batch.item(name):
                if disks:
                    note = REPLICA_NOTE if record["replication"].get("snapshot_time") else ""
                    uninstall(client, terminal, ref, confirmed.get(ref))
                else:
                    note = _kept_objects_note(client, ref)
                    client.call("VM.destroy", ref)
                result = {"ref": ref, "uuid": record["uuid"], "name_label": name}
                terminal.print_json(result | {"destroyed": True})
                terminal.print_text(f"{name} was destroyed.{note}")
        batch.finish()


def _confirm_several(
    records: dict[str, Any], objects: dict[str, DisksByVm], *, disks: bool, yes: bool
) -> None:
    names = ", ".join(x["name_label"] or x["uuid"] for x in records.values())
    owned = ", with their disks and snapshots" if disks else ", and keep their disks"
    if objects:
        snapshots = sum(len(x) - 1 for x in objects.values())
        own_disks = sum(len(x[vm]) for vm, x in objects.items())
        owned += f" (disks: {own_disks}, snapshots: {snapshots})"
    count = f"{len(records)} VM{'s' * (len(records) > 1)}"
    confirm(f"This will destroy {count} ({names}){owned}.", is_confirmed=yes)


def _confirm_one(client: PoolClient, terminal: Terminal, record: Any, objects: DisksByVm) -> None:
    """Ask about one VM, after a line for each snapshot and disk that is deleted with it."""
    kinds, uuid = {"VM": "Snapshot", "VDI": "  Disk"}, record["uuid"]
    listed = (x for x in list_objects(client, objects) if x.uuid != uuid)
    question = f"Destroy {record['name_label']} ({uuid})"
    if lines := [f"{kinds[x.class_name]} {x.name} ({x.uuid})" for x in listed]:
        terminal.print_note("\n".join(lines), "")
        question += " with these objects"
    typer.confirm(f"{question}?", abort=True, err=True)


def _kept_objects_note(client: PoolClient, vm: str) -> str:
    """Return the sentences that name what --disks would have deleted, or ""."""
    objects = uninstalled_objects(client, vm)
    disks = (x for x in list_objects(client, {vm: objects[vm]}) if x.class_name == "VDI")
    names = ", ".join(disk.name or disk.uuid for disk in disks)
    note = f" These disks were kept, because --disks was not given: {names}." if names else ""
    if len(objects) > 1:
        note += " Its snapshots were kept: see `vmpool vm list --orphaned`."
    return note
