"""`vmpool vdi`: lists, imports, exports, resizes, migrates and destroys virtual disks."""

from pathlib import Path
from typing import Annotated, Any, Final

import typer
from rich.text import Text

from shared.storage.disk_images import EXPORT_FORMATS, IMPORT_FORMATS, RAW
from vmpool.cli.disks.contents import export_disk, fill_disk, import_disk, open_disk_file
from vmpool.client.changes import Changes
from vmpool.client.confirmation import confirm
from vmpool.client.errors import OperationError, UsageError
from vmpool.client.lookup import describe_owners, find
from vmpool.client.options import ForceChangeFlag, JsonFlag, YesFlag, pool_session
from vmpool.client.output.render import Terminal, format_uuid, table
from vmpool.client.output.sizes import format_size, parse_capacity
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import read_sr_names
from vmpool.client.tables import read_tables

app = typer.Typer(no_args_is_help=True, help="Manage virtual disks (VDIs).")

LISTED_FIELDS: Final = (
    *("uuid", "name_label", "virtual_size", "SR", "VBDs"),
    *("managed", "missing", "current_operations"),
)

VdiName = Annotated[str, typer.Argument(metavar="VDI", help="Name, UUID or reference.")]
SrOption = Annotated[
    str,
    typer.Option("--sr", metavar="SR", help="SR for the disks. Default: the pool's default SR."),
]
FileArgument = Annotated[
    str, typer.Argument(metavar="FILE", help="Disk image in raw, qcow2, VMDK, VHD or VHDX format.")
]
SizeOption = Annotated[
    str,
    typer.Option(metavar="SIZE", help="Size of the disk, if it should be larger than the image."),
]


@app.command("list")
def list_vdis(
    context: typer.Context,
    *,
    sr: Annotated[
        str, typer.Option("--sr", metavar="SR", help="List only the disks in this SR.")
    ] = "",
    as_json: JsonFlag = False,
) -> None:
    """List virtual disks."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        sr_ref = find(client, "SR", sr) if sr else ""
        if terminal.is_json:
            in_sr = f' and field "SR" = "{sr_ref}"' if sr_ref else ""
            vdis = client.call("VDI.get_all_records_where", f'field "managed" = "true"{in_sr}')
            terminal.print_json([{"ref": ref, **vdi} for ref, vdi in vdis.items()])
            return
        tables = read_tables(client, {"vm": ["name_label"], "vbd": ["VM"], "vdi": LISTED_FIELDS})
        srs = read_sr_names(client)
    vms, vbds = tables["vm"], tables["vbd"]
    rows = [x for x in tables["vdi"].values() if x["managed"] and sr_ref in {"", x["SR"]}]
    disk_table = table("NAME", "SIZE", "SR", "VM", "UUID", "STATE", right=("SIZE",))
    for row in sorted(rows, key=lambda row: str(row["name_label"])):
        vm_names = sorted({vms[vbds[x]["VM"]]["name_label"] for x in row["VBDs"] if x in vbds})
        disk_table.add_row(
            Text(row["name_label"]),
            format_size(int(row["virtual_size"])),
            Text(srs[row["SR"]]),
            Text(", ".join(vm_names)),
            Text(format_uuid(row["uuid"], terminal.out), style="dim"),
            _state_cell(row),
        )
    terminal.out.print(disk_table)


def _state_cell(vdi: dict[str, Any]) -> Text:
    if vdi["current_operations"]:
        return Text(", ".join(vdi["current_operations"].values()), style="cyan")
    return Text("missing or incomplete", style="red") if vdi["missing"] else Text("")


@app.command("migrate")
def migrate_vdi(
    context: typer.Context,
    vdi: VdiName,
    *,
    sr: Annotated[str, typer.Option("--sr", metavar="SR", help="Destination SR.")],
    force: ForceChangeFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Move a disk to another SR, even while it is in use, and print its new UUID."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VDI", vdi)
        changes = Changes(force)
        changes.add("VDI.pool_migrate", ref, find(client, "SR", sr), {})
        name = client.call("VDI.get_name_label", ref)
        result = run_command_task(client, terminal, *changes.call, label=f"Moving {name or vdi}")
        assert result is not None, "the task was awaited"
        uuid = client.call("VDI.get_uuid", result.value)
    terminal.print_json({"ref": result.value, "uuid": uuid})
    terminal.print_text(uuid)


@app.command("resize")
def resize_vdi(
    context: typer.Context,
    vdi: VdiName,
    size: Annotated[str, typer.Argument(metavar="SIZE", help="New size, such as 20GiB.")],
    *,
    as_json: JsonFlag = False,
) -> None:
    """Enlarge a disk, even while it is in use.

    Afterwards, extend the partition and the file system in the guest.
    """
    terminal, requested_size = Terminal(is_json=as_json), parse_capacity(size)
    with pool_session(context) as client:
        ref = find(client, "VDI", vdi)
        name = client.call("VDI.get_name_label", ref) or vdi
        if requested_size < int(client.call("VDI.get_virtual_size", ref)):
            raise OperationError(f"cannot shrink {name}: a disk can only grow")
        run_command_task(
            client, terminal, "VDI.resize", ref, requested_size, label=f"Resizing {name}"
        )
        new_size = int(client.call("VDI.get_virtual_size", ref))
    terminal.print_json({"ref": ref, "virtual_size": new_size})
    terminal.print_text(f"{name} was resized to {format_size(new_size)}.")


@app.command("destroy")
def destroy_vdi(
    context: typer.Context, vdi: VdiName, *, yes: YesFlag = False, as_json: JsonFlag = False
) -> None:
    """Delete a disk with all its data. No running VM may be using it."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VDI", vdi)
        record = client.call("VDI.get_record", ref)
        name, owners = record["name_label"] or record["uuid"], describe_owners(client, record)
        confirm(f"This will destroy {name}, a disk {owners}, and all its data.", is_confirmed=yes)
        run_command_task(client, terminal, "VDI.destroy", ref, label=f"Destroying {name}")
    terminal.print_json({"ref": ref, "uuid": record["uuid"], "destroyed": True})
    terminal.print_text(f"{name} was destroyed.")


@app.command("choose")
def choose_image(
    context: typer.Context,
    vdi: VdiName,
    image: Annotated[
        str, typer.Argument(metavar="IMAGE", help="UUID of a candidate, which can be VDI itself.")
    ],
    *,
    as_json: JsonFlag = False,
) -> None:
    """Choose the image with which a disk continues after a pool restore.

    `vmpool pool restore-report` lists the disks that need a choice, and their candidates. No image
    is deleted.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VDI", vdi)
        name = client.call("VDI.get_name_label", ref) or vdi
        client.call("VDI.choose_image", ref, find(client, "VDI", image))
    terminal.print_json({"ref": ref})
    terminal.print_text(f"{name} can be used again.")


@app.command("import")
def import_vdi(
    context: typer.Context,
    file: FileArgument,
    *,
    name: Annotated[
        str, typer.Option(metavar="NAME", help="Name of the disk. Default: the file name.")
    ] = "",
    into: Annotated[
        str,
        typer.Option(
            metavar="VDI", help="Overwrite this existing disk instead of creating a new one."
        ),
    ] = "",
    sr: SrOption = "",
    size: SizeOption = "",
    as_json: JsonFlag = False,
) -> None:
    """Import a disk image, and print the disk's UUID."""
    terminal = Terminal(is_json=as_json)
    if into and (name or sr or size):
        raise UsageError("--into cannot be combined with --name, --sr or --size")
    with open_disk_file(file, has_disk=bool(into)) as image, pool_session(context) as client:
        if into:
            vdi = find(client, "VDI", into)
            fill_disk(client, terminal, image, vdi)
        else:
            vdi = import_disk(
                client,
                terminal,
                image,
                name=name or image.input.stem,
                sr=find(client, "SR", sr) if sr else "",
                size=parse_capacity(size) if size else 0,
            )
        uuid = client.call("VDI.get_uuid", vdi)
    terminal.print_json({"ref": vdi, "uuid": uuid})
    terminal.print_text(uuid)


@app.command("export")
def export_vdi(
    context: typer.Context,
    vdi: VdiName,
    file: Annotated[str, typer.Argument(metavar="FILE", help="Output file.")],
    *,
    image_format: Annotated[
        str,
        typer.Option(
            "--format",
            metavar="FORMAT",
            help="Image format: raw, qcow2 or vhd. Default: from the file extension, or raw.",
        ),
    ] = "",
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing file.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Export a disk to an image file. The disk must not be in use."""
    path = Path(file)
    extension = path.suffix.lower().removeprefix(".")
    export_format = image_format or (extension if extension in IMPORT_FORMATS else RAW)
    if export_format not in EXPORT_FORMATS:
        raise UsageError(
            f"cannot export as {export_format}. Use --format with one of: {', '.join(EXPORT_FORMATS)}"
        )
    if path.exists() and not force:
        raise OperationError(f"{file} already exists. Use --force to overwrite it.")
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        export_disk(client, terminal, find(client, "VDI", vdi), path, export_format)
    terminal.print_note(f"Exported to {file} ({format_size(path.stat().st_size)}, {export_format})")
    terminal.print_json({"file": file, "format": export_format, "size": path.stat().st_size})
