"""xe commands that import and export disks and VMs, such as vdi-import and vm-export.

Unsupported XenServer options cause an error instead of being ignored. `xe help` prints the
docstrings of the handlers.
"""

import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Final

from shared.storage.disk_images import EXPORT_FORMATS, RAW
from shared.xenapi.compression import parse_compression
from shared.xenapi.errors import InvalidValue
from vmpool.cli.disks.contents import XVA_PATH, export_disk, fill_disk, import_xva, open_disk_file
from vmpool.cli.vm.vm_import import XVA, detect_export_format
from vmpool.cli.xe.arguments import Arguments
from vmpool.cli.xe.params import find_object
from vmpool.cli.xe.selection import for_each, select_vms
from vmpool.cli.xe.vms import Command
from vmpool.cli.xe.xe_classes import XE_CLASSES
from vmpool.client.errors import OperationError, UsageError
from vmpool.client.input_file import open_input
from vmpool.client.output.render import Terminal, print_raw
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import transfer_progress
from vmpool.client.transfers import StreamSink, atomic_output, compressing_sink, receive

EXPORT_PATH: Final = "/export"
# The suffix of the URL path with metadata=true, which transfers a VM without its disks.
METADATA_SUFFIX: Final = "_metadata"
EXPORT_KEYS: Final = (
    "filename",
    "compress",
    "preserve-power-state",
    "metadata",
    "include-snapshots",
    "excluded-device-types",
)
IMPORT_KEYS: Final = ("filename", "sr-uuid", "preserve", "force", "metadata", "dry-run")
# The options of XenServer's import and export that vmpool does not support.
UNSUPPORTED_KEYS: Final = ("include-snapshots", "excluded-device-types", "dry-run")


def _import_disk(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
    """vdi-import uuid=… filename=… [format=…]: overwrite a disk with an image file.

    The format is detected from the file. If format= is given, it must match.
    """
    vdi = find_object(client, XE_CLASSES["vdi"], arguments)
    with open_disk_file(arguments.require("filename"), has_disk=True) as image:
        expected = arguments.values.get("format", image.header.format)
        if expected != image.header.format:
            raise OperationError(
                f"{image.input.name} is not a {expected} image: its format is {image.header.format}"
            )
        fill_disk(client, terminal, image, vdi)


def _export_disk(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
    """vdi-export uuid=… filename=… [format=raw|vhd|qcow2]: export a disk to a new file."""
    vdi = find_object(client, XE_CLASSES["vdi"], arguments)
    image_format = arguments.values.get("format", RAW)
    if image_format not in EXPORT_FORMATS:
        raise UsageError(f"format={image_format}: expected one of {', '.join(EXPORT_FORMATS)}")
    export_disk(client, terminal, vdi, unused_path(arguments.require("filename")), image_format)


def _export_vms(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
    """vm-export vm=… filename=… [compress=true] [metadata=true]: export VMs as XVA files.

    If filename= is empty, the output goes to standard output.
    """
    refs, rest = select_vms(client, arguments, *EXPORT_KEYS)
    _export(client, terminal, refs, rest)


def _export_one(class_name: str) -> Command:
    """Return the export handler for a "template" or a "snapshot".

    It accepts <class>-uuid=… filename=… [compress=true].
    """

    def export(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
        ref = find_object(client, XE_CLASSES[class_name], arguments)
        _export(client, terminal, [ref], arguments)

    return export


def _export(client: PoolClient, terminal: Terminal, vms: list[str], arguments: Arguments) -> None:
    """Download VMs as XVA files to filename=. Later files get the suffix 2, 3 and so on.

    Each file is written atomically with a progress bar, followed by a success message. If filename=
    is empty, all exports go to standard output. compress= selects gzip or zstd, which is applied
    locally. metadata=true omits the disks. A failed export to a file does not stop the others.

    Raises:
        UsageError: filename= is missing, or compress= is invalid.
        OperationError: A file already exists, an option is unsupported, or some exports failed.
    """
    _reject_unsupported(arguments)
    name, compress = arguments.require("filename"), arguments.values.get("compress", "")
    try:
        compression = parse_compression(compress)
    except InvalidValue as error:
        raise UsageError(f"compress={compress}: expected true (gzip), zstd or false") from error
    path = EXPORT_PATH + (METADATA_SUFFIX if arguments.is_set("metadata") else "")
    if not name:
        with transfer_progress(terminal, "Exporting") as on_progress:
            out = StreamSink(sys.stdout.buffer)
            for vm in vms:
                with (
                    compressing_sink(out, compression) if compression else nullcontext(out) as sink
                ):
                    receive(client, path, sink, on_progress, ref=vm)
        return
    names = [name, *(f"{name}{number}" for number in range(2, len(vms) + 1))]
    file_paths = dict(zip(vms, map(unused_path, names), strict=True))

    def export(vm: str) -> None:
        file_path = file_paths[vm]
        with (
            transfer_progress(terminal, f"Exporting to {file_path.name}") as on_progress,
            atomic_output(file_path) as file,
            compressing_sink(file, compression) if compression else nullcontext(file) as sink,
        ):
            receive(client, path, sink, on_progress, ref=vm)
        terminal.print_text("Export succeeded")

    for_each(client, XE_CLASSES["vm"], vms, export)


def _import_vm(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
    """vm-import filename=… [sr-uuid=…] [preserve=true] [metadata=true]: import an XVA file.

    Prints the UUIDs of the new VMs. With preserve=true, they keep their MAC addresses.
    """
    if unknown := [key for key in arguments.values if key not in IMPORT_KEYS]:
        raise UsageError(
            f"vm-import has no parameter {unknown[0]} (it accepts {', '.join(IMPORT_KEYS)})"
        )
    _reject_unsupported(arguments)
    query = {"restore": str(arguments.is_set("preserve")).lower()}
    query["force"] = str(arguments.is_set("force")).lower()
    path = XVA_PATH + (METADATA_SUFFIX if arguments.is_set("metadata") else "")
    if "sr-uuid" in arguments.values:
        query["sr_id"] = find_object(client, XE_CLASSES["sr"], arguments)
    with open_input(arguments.require("filename")) as source:
        if detect_export_format(source) != XVA:
            raise OperationError(
                f"{source.name} is not an XVA file. Use `vmpool vm import` for other formats."
            )
        vms = import_xva(client, terminal, source, path, **query)
    for vm in vms:
        uuid = client.call("VM.get_uuid", vm)
        if terminal.is_json:
            terminal.print_json({"ref": vm, "uuid": uuid})
        else:
            print_raw(uuid)


def _reject_unsupported(arguments: Arguments) -> None:
    for key in UNSUPPORTED_KEYS:
        if arguments.values.get(key, "false") not in {"", "false"}:
            raise OperationError(
                f"{key}= is not supported: a file always contains one VM with all its disks"
            )


def unused_path(name: str) -> Path:
    """Return `name` as a path, after checking that it does not exist.

    Raises:
        OperationError: The file already exists.
    """
    path = Path(name)
    if path.exists():
        raise OperationError(f"{path} already exists")
    return path


TRANSFER_COMMANDS: Final[dict[str, Command]] = {
    "vdi-import": _import_disk,
    "vdi-export": _export_disk,
    "vm-export": _export_vms,
    "template-export": _export_one("template"),
    "snapshot-export-to-template": _export_one("snapshot"),
    "vm-import": _import_vm,
}
