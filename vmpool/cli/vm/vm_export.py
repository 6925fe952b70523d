"""`vmpool vm export`: exports a VM to a file for another pool or hypervisor."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Final

import typer

from vmpool.cli.disks.contents import export_disk
from vmpool.cli.disks.ova import export_ova
from vmpool.client.disks import disks_of
from vmpool.client.errors import ApiError, OperationError, UsageError
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, VmName, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.output.sizes import format_size
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import transfer_progress
from vmpool.client.tasks import run_task
from vmpool.client.transfers import download
from vmpool.client.uninstallation import uninstall

XVA, OVA, QCOW2 = "xva", "ova", "qcow2"
KINDS: Final = (XVA, OVA, QCOW2)


def export_vm(
    context: typer.Context,
    vm: VmName,
    file: Annotated[
        str,
        typer.Argument(
            metavar="FILE",
            help="Output file. Its extension selects the format: .xva, .ova or .qcow2.",
        ),
    ],
    *,
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing file.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Export a VM to a file. A running VM is exported from a temporary snapshot.

    Use .xva for vmpool and XenServer, .ova for VMware, or .qcow2 for the disk only.
    """
    path = Path(file)
    kind = path.suffix.lower().removeprefix(".")
    if kind not in KINDS:
        raise UsageError(f"{file}: the file name must end with .xva, .ova or .qcow2")
    if path.exists() and not force:
        raise OperationError(f"{file} already exists. Use --force to overwrite it.")
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client, _exportable(client, terminal, vm) as ref:
        if kind == OVA:
            export_ova(client, terminal, ref, path)
        elif kind == XVA:
            with transfer_progress(terminal, f"Exporting to {path.name}") as on_progress:
                download(client, "/export", path, on_progress, ref=ref)
        else:
            disks = disks_of(client, ref, writable_only=True)
            if len(disks) != 1:
                raise OperationError(
                    f"a .qcow2 file holds one disk, but {vm} has {len(disks)}. Export it as .xva "
                    "or .ova"
                )
            export_disk(client, terminal, disks[0], path, QCOW2)
    terminal.print_note(f"Exported to {file} ({format_size(path.stat().st_size)})")
    terminal.print_json({"file": file, "format": kind, "size": path.stat().st_size})


@contextmanager
def _exportable(client: PoolClient, terminal: Terminal, vm: str) -> Iterator[str]:
    """Yield the reference of the named VM, or of a temporary snapshot if its guest may write."""
    ref = find(client, "VM", vm)
    if (state := client.call("VM.get_power_state", ref)) != "Halted":
        terminal.print_note(
            f"{vm} is {state.lower()}, but exports do not include memory. After an import, it "
            "will boot as after a power failure.",
            "yellow",
        )
    if state in {"Halted", "Suspended"}:
        yield ref
        return
    try:
        client.call("VM.assert_operation_valid", ref, "export")  # The export may be blocked.
    except ApiError as error:
        if error.code != "VM_BAD_POWER_STATE":
            raise
    # The pool deletes a working snapshot if this command is killed.
    call = ("VM.create_working_snapshot", ref, "export", client.call("VM.get_uuid", ref), False)
    try:
        snapshot = run_task(client, terminal, *call, label=f"Snapshotting {vm}").value
    except ApiError as error:
        if error.code != "INVALID_VALUE":
            raise
        raise OperationError(
            f"the leader's version exports only VMs that are not running: shut down {vm}, or "
            "finish the update of the pool"
        ) from error
    try:
        yield snapshot
    finally:
        uninstall(client, terminal, snapshot, None)
