"""`vmpool vm snapshot`, `revert`, `clone` and `copy`."""

from typing import Annotated, Any

import typer

from vmpool.cli.disks.contents import show_new_vm
from vmpool.cli.vm.actions import run_vm_tasks, show_state
from vmpool.client.batch import Batch, select_vms
from vmpool.client.confirmation import confirm
from vmpool.client.errors import UsageError
from vmpool.client.installation import Installation, install_vms
from vmpool.client.local_disks import ids_of, print_list
from vmpool.client.lookup import find, find_snapshot
from vmpool.client.options import JsonFlag, VmName, VmNames, VmTags, YesFlag, pool_session
from vmpool.client.output.render import Terminal, is_interactive
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import NULL, name_of
from vmpool.client.tasks import TaskResult

NewName = Annotated[str, typer.Argument(metavar="NAME", help="Name of the new VM.")]


def snapshot(
    context: typer.Context,
    vms: VmNames = None,
    *,
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the snapshot.")],
    tag: VmTags = None,
    memory: Annotated[
        bool,
        typer.Option(
            "--memory", help="Include the guest's memory, so that it can resume from the snapshot."
        ),
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Take a snapshot of each of these running or halted VMs, and print its UUID.

    Use `revert` to return to a snapshot. Several VMs are not captured at the same instant. With
    --memory, --tag selects only running VMs.
    """
    if not (vms or tag):
        raise UsageError("specify a VM and the name of its snapshot, or select VMs with --tag")
    terminal = Terminal(is_json=as_json)
    # A plain snapshot ignores no disk, and USB devices are no obstacle.
    method, *options = ("VM.checkpoint",) if memory else ("VM.snapshot", list[str](), True)
    with pool_session(context) as client:
        if tag:
            terminal.expect_json_array()
        refs = select_vms(client, terminal, vms, tag, states=("Running",) if memory else ())

        def show(vm: str, result: TaskResult) -> None:
            if tag or len(refs) > 1:
                terminal.print_note(f"{vm}:")
            show_new_vm(client, terminal, result.value)

        batch = Batch(client, terminal, len(refs))
        calls = [(method, ref, name, *options) for ref in refs]
        run_vm_tasks(batch, calls, "Snapshotting", is_waiting=True, show=show)
        batch.finish()


def clone(context: typer.Context, vm: VmName, name: NewName, *, as_json: JsonFlag = False) -> None:
    """Create a linked clone of a VM in any power state or of a snapshot, and print its UUID.

    The disks share their unchanged blocks. The clone is halted. It gets new MAC addresses, and an
    empty TPM if the original has a TPM.
    """
    _create_from(context, vm, "clone_live", name, label="Cloning", as_json=as_json)


def copy(
    context: typer.Context,
    vm: VmName,
    name: NewName,
    *,
    storage: Annotated[
        str,
        typer.Option(
            "--sr",
            metavar="SR",
            help="SR for the new disks. Default: the SRs of the original disks.",
        ),
    ] = "",
    as_json: JsonFlag = False,
) -> None:
    """Create a full copy of a halted VM or a snapshot, and print its UUID."""
    _create_from(context, vm, "copy", name, label="Copying", storage=storage, as_json=as_json)


def revert(
    context: typer.Context,
    snapshot: Annotated[
        str,
        typer.Argument(metavar="VM|SNAPSHOT", help="Name or UUID of the snapshot, or of its VM."),
    ],
    vm_snapshot: Annotated[
        str,
        typer.Argument(metavar="[SNAPSHOT]", help="After a VM, its snapshot.", show_default=False),
    ] = "",
    *,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Revert a VM to a snapshot. A running VM is powered off first.

    Disks that the snapshot lacks are listed and detached. A replica from another pool needs a
    halted VM. You are asked for confirmation only on a terminal, and not with --yes.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        if vm_snapshot:
            ref = find_snapshot(client, find(client, "VM", snapshot), vm_snapshot)
        else:
            ref = find(client, "VM", snapshot, {"is_a_snapshot": True})
        name, vm = name_of(client, ref), client.call("VM.get_snapshot_of", ref)
        if detached := client.call("VM.preview_revert", ref):
            print_list("To detach, and keep in their SRs:", (x["text"] for x in detached))
        if vm != NULL and not yes and is_interactive():
            loss = f"all changes to {name_of(client, vm)} since the snapshot {name}"
            confirm(f"This will discard {loss}.", is_confirmed=False)
        request = ("VM.revert", ref, ids_of(detached))
        result = run_command_task(client, terminal, *request, label=f"Reverting to {name}")
        assert result is not None, "the task was awaited"
        vm = client.call("VM.get_snapshot_of", ref)
        show_state(client, vm, terminal, seconds=result.seconds)


def _create_from(
    context: typer.Context,
    vm: str,
    method: str,
    name: str,
    *,
    label: str,
    storage: str | None = None,
    as_json: bool,
) -> None:
    """Create a clone or copy of a VM with `VM.<method>`, and print its UUID.

    `label` starts the progress text. `storage` is the name of an SR, "" for the default, or None if
    the method has no SR parameter. A clone or copy of a snapshot becomes a VM, not a template.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        sr = find(client, "SR", storage) if storage else ""
        if method in {"clone_live", "copy"} and client.call("VM.get_is_a_snapshot", ref):
            # In XenAPI, a clone of a snapshot is a template, which cannot be started.
            options: dict[str, str | bool] = {"SR": sr, "full_copy": method == "copy"}
            new = Installation(template=ref, record={"name_label": name}, options=options)
            show_new_vm(client, terminal, *install_vms(client, terminal, new))
            return
        sr_argument = () if storage is None else (sr or NULL,)
        call: tuple[Any, ...] = (f"VM.{method}", ref, name, *sr_argument)
        result = run_command_task(client, terminal, *call, label=f"{label} {name_of(client, ref)}")
        assert result is not None, "the task was awaited"
        show_new_vm(client, terminal, result.value)
