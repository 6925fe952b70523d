"""Helpers for the `vmpool vm` commands, which run an operation and print the VM's state."""

import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from rich.text import Text

from shared.alerts import catalog
from vmpool.cli.vm.pending import describe_pending
from vmpool.client.batch import Batch
from vmpool.client.errors import ApiError
from vmpool.client.output import views as view
from vmpool.client.output.render import Terminal, state_text
from vmpool.client.output.tasks import print_task, run_command_task
from vmpool.client.pool_client import NULL, PoolClient, name_of
from vmpool.client.restarts import pending_restarts
from vmpool.client.tables import read_tables
from vmpool.client.tasks import TaskResult, follow_task, start_task


def run_vm_task(
    client: PoolClient, call: tuple[Any, ...], label: str, *, is_waiting: bool, as_json: bool
) -> None:
    """Start an operation on a VM as a task. If `is_waiting`, wait and print the VM's state.

    Args:
        call: The API method, the VM's reference, and any further parameters.
        label: The text of the progress bar.
        is_waiting: Whether to wait. Otherwise, the task's UUID is printed.
    """
    terminal = Terminal(is_json=as_json)
    result = run_command_task(client, terminal, *call, label=label, is_waiting=is_waiting)
    if result is not None:
        show_state(client, call[1], terminal, seconds=result.seconds)


@contextmanager
def explaining_failed_start(terminal: Terminal, name: str) -> Iterator[None]:
    """If the block fails to start a new VM, tell the user that the VM exists."""
    try:
        yield
    except ApiError:
        terminal.print_note(
            f"{name} was created, but did not start. Remove the cause, and then run: "
            f"vmpool vm start {shlex.quote(name)}"
        )
        raise


def run_vm_tasks(
    batch: Batch,
    calls: Sequence[tuple[Any, ...]],
    label: str,
    *,
    is_waiting: bool,
    show: Callable[[str, TaskResult], object] | None = None,
) -> None:
    """Start an operation on several VMs concurrently, and print each VM's resulting state.

    Each call is an API method, a VM's reference and further parameters. `batch` collects the
    failures. Unless `is_waiting`, the tasks' UUIDs are printed instead. `show` replaces the output
    of the state, and gets the VM's name and the task's result.
    """
    client, terminal, started = batch.client, batch.terminal, []
    for method, ref, *parameters in calls:
        with batch.item(name := name_of(client, ref)):
            started.append((start_task(client, method, ref, *parameters), method, ref, name))
    for task, method, ref, name in started:
        if not is_waiting:
            print_task(client, terminal, task)
            continue
        with batch.item(name):
            result = follow_task(client, terminal, method, task, label=f"{label} {name}")
            if show:
                show(name, result)
            else:
                show_state(client, ref, terminal, seconds=result.seconds)


def warn_of_pending_restarts(client: PoolClient, refs: Sequence[str], terminal: Terminal) -> None:
    """Print a warning for each halted VM that the pool will start, which a stop cannot prevent."""
    reasons = pending_restarts(client)
    for ref in refs:
        if ref in reasons:
            terminal.print_note(
                f"{name_of(client, ref)} is halted, but will be started again: {reasons[ref]}. "
                "To keep a VM halted after a crash, see docs/how-to/runbook/crashes-and-hangs.md.",
                "yellow",
            )


def show_state(client: PoolClient, ref: str, terminal: Terminal, *, seconds: float | None) -> None:
    """Print a VM's state and host, and the duration of the operation if `seconds` is given.

    In JSON mode, the VM's row is printed instead, without the duration. A note reports the pending
    changes of a running VM, because a start or reboot can succeed without applying them.
    """
    record = client.call("VM.get_record", ref)
    (row,) = view.vm_rows(
        {ref: {**record, "is_control_domain": False}}, *fetch_hosts(client, record)
    )
    if terminal.is_json:
        terminal.print_json(row)
        return
    on_host = f" on {row.host}" if row.host else ""
    duration = f" ({seconds:.1f} s)" if seconds is not None else ""
    state = state_text(row.style, row.state)
    terminal.out.print(Text.assemble(f"{row.name} is ", state, on_host, (duration, "dim")))
    pending = describe_pending(record["pending_changes"])
    if pending and row.power_state == "Running":
        terminal.print_note(
            f"Still pending: {pending}. If a start or reboot has refused the change, an alert "
            "gives the reason."
        )


def fetch_hosts(
    client: PoolClient, vm: Mapping[str, Any] | None = None
) -> tuple[Mapping[str, Any], frozenset[str]]:
    """Return the hosts by reference for `vm_rows`, and the references of those that are lost.

    With the record of a `vm`, only its own hosts are read.
    """
    refs = vm and {vm["resident_on"], vm["scheduled_to_be_resident_on"]} - {NULL}
    fields = ("uuid", "name_label", "is_unresponsive", "metrics")
    hosts = read_tables(client, {"host": fields}, refs)["host"]
    metrics = read_tables(
        client, {"host_metrics": ["live"]}, [x["metrics"] for x in hosts.values()]
    )
    return hosts, view.lost_hosts(hosts, metrics["host_metrics"])


def hung_vms(alerts: Iterable[Mapping[str, Any]]) -> set[str]:
    """Return the UUIDs of the VMs that are not responding, given the active alerts."""
    return {x["obj_uuid"] for x in alerts if x["name"] == catalog.VM_NOT_RESPONDING.name}


def storage_errors(alerts: Iterable[Mapping[str, Any]]) -> dict[str, str]:
    """Return the storage failure that each blocked guest is waiting on, by VM UUID."""
    failures = catalog.VM_DISK_ERROR.name, catalog.VM_STORAGE_STALLED.name
    return {x["obj_uuid"]: x["about"] for x in alerts if x["name"] in failures}
