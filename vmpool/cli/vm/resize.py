"""`vmpool vm memory`, `vm vcpus` and `vm set --memory --vcpus`: change the size of a VM."""

import shlex
from typing import Annotated, Any

import typer

from vmpool.cli.vm.actions import run_vm_task
from vmpool.cli.vm.pending import describe_size, pending_advice
from vmpool.client.changes import Changes
from vmpool.client.errors import UsageError
from vmpool.client.lookup import find
from vmpool.client.options import ForceChangeFlag, JsonFlag, NoWaitFlag, VmName, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.output.sizes import format_size, parse_capacity
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import PoolClient, name_of

MemoryOption = Annotated[
    str | None,
    typer.Option(
        metavar="SIZE",
        help="Memory, such as 4G. A running VM grows immediately if it can. Otherwise the change "
        "is pending until the next start or reboot.",
    ),
]
VcpusOption = Annotated[
    int | None, typer.Option(metavar="COUNT", min=1, help="Number of VCPUs; applied like --memory.")
]
CancelPendingFlag = Annotated[
    bool, typer.Option("--cancel-pending", help="Withdraw the pending changes of memory and VCPUs.")
]


def vcpus(
    context: typer.Context,
    vm: VmName,
    count: Annotated[int, typer.Argument(metavar="COUNT", min=1, help="Number of VCPUs.")],
    *,
    force: ForceChangeFlag = False,
    no_wait: NoWaitFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Set the number of VCPUs of a VM, live if possible and otherwise at its next start."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref, changes = find(client, "VM", vm), Changes(force)
        changes.add("VM.resize", ref, 0, count)
        if result := apply_resize(client, terminal, ref, changes, is_waiting=not no_wait):
            terminal.print_json(result)


def memory(
    context: typer.Context,
    vm: VmName,
    minimum: Annotated[
        str,
        typer.Argument(
            metavar="SIZE", help="Memory, such as 4G. With MAXIMUM, the dynamic minimum."
        ),
    ],
    maximum: Annotated[
        str,
        typer.Argument(
            metavar="[MAXIMUM]",
            help="Dynamic maximum. A range within the VM's size only resizes its balloon.",
        ),
    ] = "",
    *,
    force: ForceChangeFlag = False,
    no_wait: NoWaitFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Set the memory of a VM, live if possible and otherwise at its next start."""
    least, most = parse_memory(minimum), parse_memory(maximum or minimum)
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        name, size = name_of(client, ref), int(client.call("VM.get_memory_static_max", ref))
        if maximum and (most <= size or least > most):
            call = ("VM.set_memory_dynamic_range", ref, least, most)
            label = f"Changing the memory of {name}"
            run_vm_task(client, call, label, is_waiting=not no_wait, as_json=as_json)
        elif least != most:
            raise UsageError(
                f"the dynamic maximum exceeds the size of {name}, which is {format_size(size)}: "
                f"run `vmpool vm set {shlex.quote(name)} --memory {maximum}` first"
            )
        else:
            changes = Changes(force)
            changes.add("VM.resize", ref, most, 0)
            if result := apply_resize(client, terminal, ref, changes, is_waiting=not no_wait):
                terminal.print_json(result)


def parse_memory(text: str) -> int:
    """Return a memory size such as "4G" in bytes, or raise UsageError if it is invalid or 0."""
    size = parse_capacity(text)
    if not size:
        raise UsageError("the memory must be greater than 0: give a size such as 4G")
    return size


def apply_resize(
    client: PoolClient, terminal: Terminal, ref: str, changes: Changes, *, is_waiting: bool = True
) -> dict[str, Any]:
    """Apply changes that end with VM.resize, and print the VM's size and pending changes as text.

    Returns:
        The same information for JSON output, or {} if the task was only started.
    """
    name = name_of(client, ref)
    done = run_command_task(
        client, terminal, *changes.call, label=f"Resizing {name}", is_waiting=is_waiting
    )
    if done is None:
        return {}
    record = client.call("VM.get_record", ref)
    size, count = int(record["memory_dynamic_max"]), int(record["VCPUs_at_startup"])
    terminal.print_text(f"{name} has {describe_size(size, count)}.")
    if done.value:
        terminal.print_text(done.value, "yellow")
    if advice := pending_advice(record):
        terminal.print_text(advice)
    return {
        "ref": ref,
        "name_label": name,
        "memory": size,
        "vcpus": count,
        "pending_changes": {key: int(value) for key, value in record["pending_changes"].items()},
        "remark": done.value,
    }
