"""`vmpool vm`: lists and shows VMs, and controls their life cycle."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Annotated, Any, Final

import typer
from rich.text import Text

from shared.xenapi.tags import matches_tags
from shared.xenapi.virtual_hardware import HARDWARE_VERSION
from vmpool.cli.vm.actions import (
    fetch_hosts,
    hung_vms,
    run_vm_task,
    run_vm_tasks,
    show_state,
    storage_errors,
    warn_of_pending_restarts,
)
from vmpool.cli.vm.devices import device_rows
from vmpool.cli.vm.listing import ListedVm, fetch_orphans, listed_vm, read_listed
from vmpool.cli.vm.pending import describe_pending
from vmpool.cli.vm.replicas import (
    describe_replication,
    replica_time,
    replicas_of,
)
from vmpool.cli.vm.snapshot_tree import CURRENT_STATE, TREE_FIELDS, tree_of, trees_of
from vmpool.client.addresses import known_addresses
from vmpool.client.batch import Batch, require_selection, select_vms
from vmpool.client.confirmation import confirm
from vmpool.client.errors import ClientError, UsageError
from vmpool.client.lookup import active_alerts, find
from vmpool.client.options import (
    JsonFlag,
    NoWaitFlag,
    VmName,
    VmNames,
    VmTags,
    YesFlag,
    pool_session,
)
from vmpool.client.output import views as view
from vmpool.client.output.dates import format_api_time
from vmpool.client.output.load import charts, guest_usage, series_of
from vmpool.client.output.render import Terminal, details_table, state_text, table, uuid_slice
from vmpool.client.output.sizes import format_size
from vmpool.client.pool_client import PoolClient, name_of
from vmpool.client.restarts import pending_restarts
from vmpool.client.tables import Records, read_tables

app = typer.Typer(no_args_is_help=True, help="Manage VMs.")

ForceFlag = Annotated[
    bool, typer.Option("--force", help="Do not ask the guest to shut down first.")
]
TagFilter = Annotated[
    list[str] | None,
    typer.Option(
        "--tag",
        metavar="TAG",
        help="List only the VMs with this tag or a nested one, such as TAG/web (repeatable).",
    ),
]
TemplatesFlag = Annotated[bool, typer.Option("--templates", help="List templates instead of VMs.")]
SnapshotsFlag = Annotated[bool, typer.Option("--snapshots", help="List snapshots instead of VMs.")]
OrphanedFlag = Annotated[
    bool, typer.Option("--orphaned", help="List only the snapshots whose VM was deleted.")
]
_ORPHAN_ADVICE: Final = (
    "Create a VM from a snapshot with `vmpool vm clone UUID NAME`, or delete the snapshot with "
    "`vmpool vm destroy UUID --disks`."
)
_SHUTDOWN_METHODS: Final = ("clean_shutdown", "hard_shutdown")
_FORCED_METHODS: Final = {"hard_shutdown": "power off", "hard_reboot": "restart"}
# The power states of the VMs that --tag selects for each operation.
_POWER_STATES: Final = {
    "start": ("Halted",),
    "clean_shutdown": ("Running",),
    "hard_shutdown": ("Running", "Paused", "Suspended"),
    "clean_reboot": ("Running",),
    "hard_reboot": ("Running", "Paused"),
    "pause": ("Running",),
    "unpause": ("Paused",),
    "suspend": ("Running",),
    "resume": ("Suspended",),
}
_NO_VMS: Final = (
    "No VMs found. Create one with `vmpool vm install NAME --iso FILE` or `vmpool vm import`."
)
_CERTIFICATES: Final = {
    "update_available": "expired Secure Boot certificates: run `vmpool vm update-certificates`",
    "update_on_boot": "the Secure Boot certificates will be updated at the next start",
}


@app.command("list")
def list_vms(
    context: typer.Context,
    *,
    state: Annotated[
        str, typer.Option(metavar="STATE", help="List only the VMs in this power state.")
    ] = "",
    host: Annotated[str, typer.Option(metavar="HOST", help="List only the VMs on this host.")] = "",
    tag: TagFilter = None,
    templates: TemplatesFlag = False,
    snapshots: SnapshotsFlag = False,
    orphaned: OrphanedFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """List VMs with their current VCPUs and memory, and the addresses that their guests report."""
    snapshots |= orphaned
    if templates and snapshots:
        raise UsageError("--templates cannot be combined with --snapshots or --orphaned")
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        host_ref = find(client, "host", host) if host else ""
        vms = (tables := read_listed(client, has_snapshots=snapshots))["vm"]
        if host_ref:
            vms = {ref: vm for ref, vm in vms.items() if vm["resident_on"] == host_ref}
        if tag:
            vms = {ref: vm for ref, vm in vms.items() if matches_tags(vm["tags"], tag)}
        orphans = fetch_orphans(client, vms) if snapshots else {}
        if orphaned:
            vms = {ref: vms[ref] for ref in orphans}
        all_rows = view.vm_rows(vms, *fetch_hosts(client))
        alerts = active_alerts(client)
    failures, hung = storage_errors(alerts), hung_vms(alerts)
    rows = tuple(
        _with_notes(listed_vm(row, tables), vms[row.ref], failures, orphans.get(row.ref))
        for row in (replace(x, is_hung=True) if x.uuid in hung else x for x in all_rows)
        if (row.is_template, row.is_snapshot) == (templates, snapshots)
        and state.lower() in {"", row.power_state.lower()}
    )
    if terminal.is_json:
        terminal.print_json(rows)
    elif rows:
        draw = partial(_snapshot_table, tables["vm"]) if snapshots else _vm_table
        terminal.out.print(draw(rows, terminal))
        if orphaned:
            terminal.print_note(_ORPHAN_ADVICE)
    elif state or host or tag:
        terminal.print_text("No VMs match these options.", "dim")
    else:
        kind = "templates" if templates else "orphaned snapshots" if orphaned else "snapshots"
        terminal.print_text(f"No {kind} found." if templates or snapshots else _NO_VMS, "dim")


def _with_notes(
    row: ListedVm, vm: dict[str, Any], failures: dict[str, str], disks: tuple[str, ...] | None
) -> ListedVm:
    """Return the row with its storage error, its note on a replica, and an orphan's `disks`."""
    error, copy = failures.get(row.uuid, ""), _replica_note(vm)
    if error or copy or disks is not None:
        return replace(row, storage_error=error, copy=copy, orphaned_disks=disks)
    return row


def _describe_replica_source(replica: dict[str, str]) -> str:
    """Return one line with the source pool and the time in a VM's `held_replica`, or ""."""
    if "source" not in replica:
        return ""
    return f"a replica from pool {replica['source']}, as of {replica.get('snapshot_time', 'never')}"


def _replica_note(vm: dict[str, Any]) -> str:
    """Return a note on a replica from another pool or of a destroyed VM, or "" for others.

    The note names the source pool, or the time after which the pool deletes the replica.
    """
    if expires_at := vm["replication"].get("ends"):
        return f"will be deleted after {expires_at}"
    return "" if vm["is_a_snapshot"] else _describe_replica_source(vm["held_replica"])


def _vm_table(rows: tuple[ListedVm, ...], terminal: Terminal) -> Any:
    sizes = ("VCPUS", "MEMORY")
    address_column = ["ADDRESS"] if any(row.addresses for row in rows) else []
    vm_table = table(
        "NAME", "STATE", "HOST", *sizes, *address_column, "UUID", "ACTIVITY", right=sizes
    )
    uuid_part = uuid_slice(terminal.out)
    for row in rows:
        waits = [f"waiting for storage: {row.storage_error}"] if row.storage_error else []
        notes = (row.orphan_note, row.copy, "resize pending" if row.pending_changes else "")
        vm_table.add_row(
            row.name,
            state_text(row.style, row.state),
            row.host,
            str(row.current_vcpus),
            format_size(row.current_memory),
            *([Text(row.address_summary)] if address_column else []),
            Text(row.uuid[uuid_part], style="dim"),
            Text(", ".join([*row.operations, *waits, *filter(None, notes)]), style="cyan"),
        )
    return vm_table


def _snapshot_table(vms: Records, rows: tuple[ListedVm, ...], terminal: Terminal) -> Any:
    by_ref, uuid_part = {row.ref: row for row in rows}, uuid_slice(terminal.out)
    listing = table("NAME", "VM", "TAKEN", "UUID", "NOTES")
    for vm, (prefix, ref) in trees_of([x for x in vms if x in by_ref], vms):
        owner = Text(vms.get(vm, {}).get("name_label", ""))
        if (row := by_ref.get(ref)) is None:
            listing.add_row(Text.assemble(prefix, (CURRENT_STATE, "green")), owner, "", "", "")
            continue
        memory = "with memory" if row.power_state == "Suspended" else ""
        listing.add_row(
            Text(prefix + row.name),
            owner,
            format_api_time(vms[ref]["snapshot_time"]),
            Text(row.uuid[uuid_part], style="dim"),
            Text(
                ", ".join(filter(None, (*row.operations, memory, row.orphan_note, row.copy))),
                "cyan",
            ),
        )
    return listing


def _snapshot_rows(client: PoolClient, ref: str, record: dict[str, Any]) -> list[tuple[str, str]]:
    """Return the (label, text) rows with a VM's tree of snapshots."""
    found = read_tables(client, {"vm": TREE_FIELDS}, record["snapshots"])["vm"]
    lines = tree_of(ref, [x for x in record["snapshots"] if x in found], found | {ref: record})
    names = {
        key: f"{x['name_label']}, {format_api_time(x['snapshot_time'])}" for key, x in found.items()
    }
    texts = [x.prefix + names.get(x.ref, CURRENT_STATE) for x in lines] if found else []
    return [("" if number else "snapshots", text) for number, text in enumerate(texts)]


@app.command()
def show(context: typer.Context, vm: VmName, *, as_json: JsonFlag = False) -> None:
    """Show the details of a VM."""
    from vmpool.client.output.records import plain_record

    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        record = client.call("VM.get_record", ref)
        hosts, lost = fetch_hosts(client, record)
        metrics = {}
        if record["metrics"] != view.NULL:
            metrics = client.call("VM_metrics.get_record", record["metrics"])
        consoles = [client.call("console.get_location", console) for console in record["consoles"]]
        devices = device_rows(client, record)
        load = _guest_rows(client, ref, record) if record["power_state"] == "Running" else []
        alerts = active_alerts(client, record["uuid"])
        restarts = pending_restarts(client) if record["power_state"] == "Halted" else {}
        replicas = replicas_of(client, ref) if record["snapshots"] else []
        snapshots = _snapshot_rows(client, ref, record)
    plain = plain_record(record)
    if terminal.is_json:
        terminal.print_json({"ref": ref, **plain})
        return
    (row,) = view.vm_rows({ref: {**record, "is_control_domain": False}}, hosts, lost)
    row = replace(
        row,
        storage_error=storage_errors(alerts).get(row.uuid, ""),
        is_hung=row.uuid in hung_vms(alerts),
    )
    terminal.out.print(
        details_table(
            [
                *_detail_rows(row, plain, plain_record(metrics), consoles),
                ("restart", restarts.get(ref, "")),
                ("hardware", f"version {record['platform'].get(HARDWARE_VERSION) or 1}"),
                *devices,
                *snapshots,
                *(("lost disk", f"{x}: {y}") for x, y in record.get("lost_disks", {}).items()),
                *(("replica", f"{x['name_label']}, as of {replica_time(x)}") for x in replicas),
                ("replication", describe_replication(record["replication"])),
                ("replication", describe_replication(record["site_replication"])),
                ("origin", _describe_replica_source(record["held_replica"])),
                *load,
            ]
        )
    )


def _guest_rows(client: PoolClient, ref: str, record: dict[str, Any]) -> list[tuple[str, str]]:
    """Return (label, text) rows with a running VM's addresses, charts and current usage.

    The charts cover the last ten minutes. If a request fails, its values are omitted or unknown.
    """
    from vmpool.client.metrics import read_metrics

    uuid, networks, series, latest = record["uuid"], {}, {}, {}
    with suppress(ClientError):
        networks = client.call("VM_guest_metrics.get_networks", record["guest_metrics"])
    with suppress(ClientError):
        series = series_of(read_metrics(client, last_s=600, vm_uuid=uuid)).get(("vm", uuid), {})
        sources = client.call("VM.get_data_sources", ref) if series else []
        latest = {source["name_label"]: source["value"] for source in sources}
    addresses = ", ".join(known_addresses(record, networks))
    return [("addresses", addresses), *charts(series), *guest_usage(series, latest)]


def _detail_rows(
    row: view.VmRow, record: dict[str, Any], metrics: dict[str, Any], consoles: list[str]
) -> list[tuple[str, Any]]:
    """Return the (label, value) rows of `vm show` that come from a VM's record and metrics.

    Rows with an empty value are omitted.
    """
    boot = f"kernel {record['PV_kernel']}" if record["PV_kernel"] else ""
    boot = boot or f"devices in the order {record['HVM_boot_params'].get('order', 'cd')}"
    lines: list[tuple[str, Any]] = [
        ("name", row.name),
        ("description", record["name_description"]),
        ("uuid", row.uuid),
        ("state", state_text(row.style, row.state)),
        ("host", row.host),
        ("activity", ", ".join(row.operations)),
        ("waiting for", row.storage_error and f"storage: {row.storage_error}"),
        ("up since", metrics.get("start_time", "") if row.power_state != "Halted" else ""),
        ("VCPUs", f"{record['VCPUs_at_startup']} at start, {record['VCPUs_max']} at most"),
        ("memory", format_size(row.memory)),
        ("pending", describe_pending(record["pending_changes"])),
        ("boot", boot),
        ("firmware", record["HVM_boot_params"].get("firmware", "bios").upper()),
        ("certificates", _CERTIFICATES.get(record["secureboot_certificates_state"], "")),
        ("ramdisk", record["PV_ramdisk"]),
        ("arguments", record["PV_args"]),
        ("consoles", "  ".join(consoles)),
        ("tags", ", ".join(record["tags"])),
        (
            "blocked",
            ", ".join(f"{key}: {why}" for key, why in record["blocked_operations"].items()),
        ),
        ("allowed", ", ".join(record["allowed_operations"])),
    ]
    return [(name, value) for name, value in lines if str(value)]


@app.command("poweron", help="Start halted VMs. The same as `start`.")
@app.command()
def start(
    context: typer.Context,
    vms: VmNames = None,
    *,
    tag: VmTags = None,
    on: Annotated[
        str,
        typer.Option(metavar="HOST", help="Host to start the VMs on. Default: chosen by the pool."),
    ] = "",
    paused: Annotated[bool, typer.Option("--paused", help="Start in the paused state.")] = False,
    no_wait: NoWaitFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Start halted VMs."""
    _run_operation(
        context,
        vms,
        "Starting",
        "start",
        paused,
        False,
        on=on,
        tags=tag,
        no_wait=no_wait,
        as_json=as_json,
    )


@app.command("shutdown", hidden=True)  # The name that virsh and xe use.
@app.command()
def stop(
    context: typer.Context,
    vms: VmNames = None,
    *,
    tag: VmTags = None,
    force: ForceFlag = False,
    yes: YesFlag = False,
    no_wait: NoWaitFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Shut down VMs, or power them off immediately with --force."""
    label, method = (
        ("Powering off", "hard_shutdown") if force else ("Shutting down", "clean_shutdown")
    )
    _run_operation(context, vms, label, method, tags=tag, yes=yes, no_wait=no_wait, as_json=as_json)


@app.command()
def poweroff(
    context: typer.Context,
    vms: VmNames = None,
    *,
    tag: VmTags = None,
    yes: YesFlag = False,
    no_wait: NoWaitFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Power VMs off immediately, without a shutdown. The same as `stop --force`."""
    stop(context, vms, tag=tag, force=True, yes=yes, no_wait=no_wait, as_json=as_json)


@app.command()
def reboot(
    context: typer.Context,
    vms: VmNames = None,
    *,
    tag: VmTags = None,
    force: ForceFlag = False,
    yes: YesFlag = False,
    no_wait: NoWaitFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Reboot VMs, or reset them immediately with --force."""
    method = "hard_reboot" if force else "clean_reboot"
    _run_operation(
        context, vms, "Rebooting", method, tags=tag, yes=yes, no_wait=no_wait, as_json=as_json
    )


@app.command()
def reset(
    context: typer.Context,
    vms: VmNames = None,
    *,
    tag: VmTags = None,
    yes: YesFlag = False,
    no_wait: NoWaitFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Reset VMs immediately, like a reset button. The guests lose their unsaved data.

    To mark a VM on a lost host as halted, use `reset-power-state` instead.
    """
    if vms and not tag:
        confirm(
            f"This will restart {', '.join(vms)} without a shutdown, and unsaved data will be "
            "lost. (For a VM on a lost host, use `vmpool vm reset-power-state` instead.)",
            is_confirmed=yes,
        )
    _run_operation(
        context,
        vms,
        "Resetting",
        "hard_reboot",
        tags=tag,
        yes=yes,
        no_wait=no_wait,
        as_json=as_json,
    )


@app.command()
def pause(
    context: typer.Context,
    vms: VmNames = None,
    *,
    tag: VmTags = None,
    no_wait: NoWaitFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Pause running VMs."""
    _run_operation(context, vms, "Pausing", "pause", tags=tag, no_wait=no_wait, as_json=as_json)


@app.command()
def unpause(
    context: typer.Context,
    vms: VmNames = None,
    *,
    tag: VmTags = None,
    no_wait: NoWaitFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Unpause paused VMs."""
    _run_operation(context, vms, "Unpausing", "unpause", tags=tag, no_wait=no_wait, as_json=as_json)


@app.command()
def suspend(
    context: typer.Context,
    vms: VmNames = None,
    *,
    tag: VmTags = None,
    no_wait: NoWaitFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Suspend running VMs to disk. Use `resume` to continue them."""
    _run_operation(
        context, vms, "Suspending", "suspend", tags=tag, no_wait=no_wait, as_json=as_json
    )


@app.command()
def resume(
    context: typer.Context,
    vms: VmNames = None,
    *,
    tag: VmTags = None,
    on: Annotated[
        str,
        typer.Option(
            metavar="HOST", help="Host to resume the VMs on. Default: chosen by the pool."
        ),
    ] = "",
    paused: Annotated[bool, typer.Option("--paused", help="Resume in the paused state.")] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Allow a host with a different CPU.")
    ] = False,
    no_wait: NoWaitFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Resume suspended VMs on hosts that can access their suspend images."""
    _run_operation(
        context,
        vms,
        "Resuming",
        "resume",
        paused,
        force,
        on=on,
        tags=tag,
        no_wait=no_wait,
        as_json=as_json,
    )


@app.command()
def console(
    context: typer.Context,
    vm: VmName,
    *,
    vnc: Annotated[
        bool,
        typer.Option(
            "--vnc", help="Serve the graphical console on a local port for a VNC viewer instead."
        ),
    ] = False,
    port: Annotated[
        int,
        typer.Option(
            metavar="PORT", show_default=False, help="Local port for --vnc. Default: any free port."
        ),
    ] = 0,
    log: Annotated[
        bool,
        typer.Option("--log", help="Print the stored serial output instead, even of a halted VM."),
    ] = False,
) -> None:
    """Attach to a VM's text console. Press Ctrl-] to disconnect."""
    from vmpool.cli.vm.console import attach, print_log, serve_screen

    if log and vnc:
        raise UsageError("--log and --vnc cannot be combined: only serial output is stored")
    terminal = Terminal(is_json=False)
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        name = name_of(client, ref)
        if log:
            print_log(client, ref, name, terminal)
        elif vnc:
            serve_screen(client, ref, name, port, terminal)
        else:
            attach(client, ref, name, terminal)


@app.command()
def reset_power_state(context: typer.Context, vm: VmName, *, as_json: JsonFlag = False) -> None:
    """Mark a VM on a lost host as halted.

    The command is refused while the guest may still be running.
    """
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        client.call("VM.power_state_reset", ref)
        show_state(client, ref, Terminal(is_json=as_json), seconds=None)


def _run_operation(
    context: typer.Context,
    vms: Sequence[str] | None,
    label: str,
    method: str,
    *parameters: Any,
    on: str = "",
    tags: Sequence[str] | None,
    yes: bool = False,
    no_wait: bool,
    as_json: bool,
) -> None:
    """Call `VM.<method>` as a task for each VM with one of these names or tags, and print the results.

    If `on` names a host, `VM.<method>_on` is called instead. `label` starts the progress text. The
    tasks run concurrently, and if some fail, an error is raised at the end. With `no_wait`, only
    the tasks' UUIDs are printed. A forced operation with `tags` needs a confirmation, or `yes`.
    """
    require_selection(vms, tags)
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        if tags:
            terminal.expect_json_array()
        selected = select_vms(client, terminal, vms, tags, states=_POWER_STATES[method])
        refs = [*selected]
        if tags and refs and method in _FORCED_METHODS:
            confirm(
                f"This will {_FORCED_METHODS[method]} {len(refs)} VM{'s' * (len(refs) > 1)} "
                f"({', '.join(selected.values())}) without a shutdown, and unsaved data will be lost.",
                is_confirmed=yes,
            )
        if on:
            method, parameters = f"{method}_on", (find(client, "host", on), *parameters)
        if method in _SHUTDOWN_METHODS:
            warn_of_pending_restarts(client, refs, terminal)
        calls = [(f"VM.{method}", ref, *parameters) for ref in refs]
        if len(calls) != 1:
            batch = Batch(client, terminal, len(calls))
            run_vm_tasks(batch, calls, label, is_waiting=not no_wait)
            batch.finish()
            return
        label = f"{label} {name_of(client, refs[0])}{f' on {on}' if on else ''}"
        run_vm_task(client, calls[0], label, is_waiting=not no_wait, as_json=as_json)
