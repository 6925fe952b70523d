"""`vmpool host`: lists and manages the pool's hosts."""

import shlex
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Annotated, Any, Final

import typer
from rich.text import Text

from shared.xenapi.host_status import RejectionReason
from vmpool.client.confirmation import confirm
from vmpool.client.errors import ApiError
from vmpool.client.local_disks import fetch_losses, ids_of, list_copies, list_losses
from vmpool.client.lookup import find
from vmpool.client.options import (
    HostName,
    JsonFlag,
    NoWaitFlag,
    OvercommitFlag,
    YesFlag,
    options_of,
    pool_session,
)
from vmpool.client.output import views as view
from vmpool.client.output.advice import explain
from vmpool.client.output.render import Terminal, details_table, format_uuid, state_text, table
from vmpool.client.output.sizes import format_size
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import NULL, PoolClient, add_names, name_of, open_client
from vmpool.client.retry import assert_in_service, retry_until_success
from vmpool.client.settings import resolve_target

app = typer.Typer(no_args_is_help=True, help="Manage hosts: list, add, evacuate, reboot, remove.")

# A new host becomes live as soon as its agent has requested a lease.
LIVE_TIMEOUT_S: Final = 5.0
# The time allowed for a machine to boot and for its VMs to return.
REBOOT_TIMEOUT_S: Final = 3_600.0
FENCE_TIMEOUT_S: Final = 600.0
POLL_INTERVAL_S: Final = 0.2
CONDITIONS_SHOWN_MAX: Final = 10
NO_WATCHDOG: Final = ", no watchdog"
QUORUM_LOSS_METHOD: Final = "pool.ha_compute_quorum_loss"


def read_hosts(client: PoolClient) -> tuple[view.HostRow, ...]:
    """Query the pool, and return a display row for each host.

    A host's reserved memory is its total memory minus `host.compute_free_memory`, so it includes
    the host's own overhead. The row of an unresponsive host has the leader's detailed status from
    `host.get_unresponsive_hosts`, if that is available.
    """
    hosts = client.call("host.get_all_records")
    metrics = client.call("host_metrics.get_all_records")
    pools = client.call("pool.get_all_records")
    master = next(iter(pools.values()))["master"] if pools else ""
    reserved = {}
    for ref, host in hosts.items():
        total = int(metrics.get(host["metrics"], {}).get("memory_total", 0))
        # Use the leader's own accounting, on which its placement decisions are based.
        reserved[ref] = max(0, total - int(client.call("host.compute_free_memory", ref)))
    rows = view.host_rows(hosts, metrics, reserved, master)
    if not any(row.unresponsive for row in rows):
        return rows
    statuses = query_leader_state(client, "host.get_unresponsive_hosts")
    texts = {ref: status["text"] for ref, status in statuses.items()}
    return tuple(replace(row, unresponsive=texts.get(row.ref, row.unresponsive)) for row in rows)


def read_rejected_hosts(client: PoolClient) -> dict[str, dict[str, str]]:
    """Return the reasons why the leader rejects agents, by host UUID; empty with --at."""
    return query_leader_state(client, "host.get_rejected_hosts")


def query_leader_state(client: PoolClient, method: str, *arguments: Any) -> dict[str, Any]:
    """Call a method that returns a map of the leader's state that is not in the event log.

    The result is empty in a session that shows the past (OPERATION_NOT_ALLOWED). Other API errors
    propagate.
    """
    try:
        return dict(client.call(method, *arguments))
    except ApiError as error:
        if error.code != "OPERATION_NOT_ALLOWED":
            raise
        return {}


def read_fault_tolerance(client: PoolClient) -> dict[str, str]:
    """Return `pool.get_fault_tolerance`. It is empty with --at."""
    return query_leader_state(client, "pool.get_fault_tolerance")


def rejected_host_lines(rejected_hosts: Mapping[str, Mapping[str, str]]) -> list[Text]:
    """Return a yellow warning line for each agent in the result of `read_rejected_hosts`.

    For an unknown host, the line suggests `vmpool host add`. For any other rejection, it gives the
    reason and suggests checking the agent's version.
    """
    lines = []
    for uuid, rejection in rejected_hosts.items():
        if rejection["reason"] == RejectionReason.UNKNOWN_HOST:
            text = (
                f"An agent is waiting to join the pool. Add its host with `vmpool host add {uuid}`."
            )
        else:
            why = f" ({rejection['why']})" if rejection["why"] else ""
            text = f"Reports from the agent of {uuid} are rejected: {rejection['reason']}{why}. Check its version."
        lines.append(Text(text, style="yellow"))
    return lines


def condition_lines(rows: Sequence[view.HostRow]) -> list[Text]:
    """Return a line for each condition of these hosts, faults first. Equal conditions share a line."""
    hosts: dict[tuple[str, str], list[str]] = {}
    for row in rows:
        for style, texts in (("bold red", row.faults), ("yellow", row.warnings)):
            for text in texts:
                hosts.setdefault((style, text), []).append(row.name)
    lines = [
        Text(f"On {', '.join(hosts[style, text])}, {text}.", style=style)
        for style, text in sorted(hosts)
    ]
    if len(lines) > CONDITIONS_SHOWN_MAX:
        more = f"{len(lines) - CONDITIONS_SHOWN_MAX} more conditions: see `vmpool host show HOST`."
        lines[CONDITIONS_SHOWN_MAX:] = [Text(more, style="yellow")]
    return lines


@app.command("list")
def list_hosts(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """List the hosts."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        rows = read_hosts(client)
        rejected_hosts = read_rejected_hosts(client)
    if terminal.is_json:
        terminal.print_json(rows)
        return
    for line in rejected_host_lines(rejected_hosts):
        terminal.err.print(line)
    if not rows:
        terminal.print_text("No hosts. Add one with `vmpool host add UUID`.", "dim")
        return
    right = ("VMS", "RESERVED", "TOTAL")
    listing = table("NAME", "STATE", "VMS", "RESERVED", "TOTAL", "ADDRESS", "UUID", right=right)
    for row in rows:
        listing.add_row(
            Text.assemble(row.name, (" leader", "cyan") if row.is_master else ""),
            Text.assemble(
                state_text(row.state, row.status),
                "" if row.has_watchdog else (NO_WATCHDOG, "yellow"),
            ),
            str(row.vms),
            format_size(row.reserved_memory),
            format_size(row.memory_total),
            Text(row.address),
            Text(format_uuid(row.uuid, terminal.out), style="dim"),
        )
    terminal.out.print(listing)
    for line in (*condition_lines(rows), *patch_lines(rows)):
        terminal.err.print(line)


def patch_lines(rows: Sequence[view.HostRow]) -> list[Text]:
    """Return a line with the hosts that have security updates, and one with those to reboot."""
    pending = [f"{row.name} ({row.security_updates})" for row in rows if row.security_updates]
    waiting = [row.name for row in rows if row.needs_reboot]
    lines = {"Security updates are pending on": pending, "A reboot is outstanding on": waiting}
    return [
        Text(f"{text} {', '.join(names)}: run `vmpool pool patch`.", style="yellow")
        for text, names in lines.items()
        if names
    ]


@app.command()
def console(context: typer.Context, host: HostName) -> None:
    """Open a host's console, to log in with an account of that machine. Press Ctrl-] to exit."""
    from vmpool.cli.vm.console import attach

    with pool_session(context) as client:
        ref = find(client, "host", host)
        vm = client.call("host.get_control_domain", ref)
        attach(client, vm, name_of(client, vm), Terminal(is_json=False))


@app.command()
def show(context: typer.Context, host: HostName, *, as_json: JsonFlag = False) -> None:
    """Show the details of a host."""
    from shared.hardware.host_facts import KernelWatchdog, Virtualization
    from vmpool.client.output.records import plain_record

    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "host", host)
        record = plain_record(client.call("host.get_record", ref))
        row = next(row for row in read_hosts(client) if row.ref == ref)
        names = [client.call("VM.get_name_label", vm) for vm in record["resident_VMs"]]
    if terminal.is_json:
        terminal.print_json({"ref": ref, "state": row.state, **record})
        return
    reserved = f"{format_size(row.reserved_memory)} reserved of {format_size(row.memory_total)}"
    overhead, unmanaged = (int(record[f"memory_{x}"]) for x in ("overhead", "unmanaged"))
    not_offered = (
        f"{format_size(overhead - unmanaged)} host reserve, {format_size(unmanaged)} used by other "
        "programs and unmanaged domains"
    )
    versions = record["software_version"].items()
    version = ", ".join(f"{key} {value}" for key, value in versions if value)
    # The CPU features for guests are long, so only --json shows them.
    cpu_info = {key: value for key, value in record["cpu_info"].items() if "hvm" not in key}
    cpus = ", ".join(f"{key} {value}" for key, value in cpu_info.items())
    no_watchdog = "no watchdog: if it becomes unreachable, even protected VMs may still run there"
    guests = Virtualization.from_map(record["virtualization"])
    watchdog = KernelWatchdog.from_map(record["kernel_watchdog"])
    lines = [
        ("name", row.name),
        ("description", record["name_description"]),
        ("uuid", row.uuid),
        ("state", state_text(row.state, row.status)),
        ("conditions", Text("\n".join((*row.faults, *row.warnings)), "yellow")),
        ("fencing", "" if row.has_watchdog else no_watchdog),
        ("kernel watchdog", _with_remedy(watchdog.summary, watchdog.remedy)),
        ("enabled", "yes" if row.is_enabled else "no: accepts no new VMs"),
        ("address", row.address),
        ("memory", reserved),
        ("memory overhead", not_offered if overhead else ""),
        ("CPUs", cpus),
        ("accelerator", _with_remedy(guests.summary, guests.remedy)),
        ("confinement", guests.confinement),
        ("software", version),
        ("VMs", ", ".join(sorted(names))),
    ]
    terminal.out.print(details_table((name, value) for name, value in lines if str(value)))


def _with_remedy(summary: str, remedy: str) -> Text:
    return Text(f"{summary}. To fix this, {remedy}.", "yellow") if remedy else Text(summary)


@app.command()
def enable(context: typer.Context, host: HostName, *, as_json: JsonFlag = False) -> None:
    """Enable a host, so that it accepts new VMs again."""
    _call_host_method(context, host, "enable", as_json=as_json)


@app.command()
def disable(
    context: typer.Context,
    host: HostName,
    *,
    keep: Annotated[
        bool,
        typer.Option("--keep", help="Keep the host disabled across reboots, until it is enabled."),
    ] = False,
    allow_overcommit: OvercommitFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Disable a host until its next boot, so that it accepts no new VMs.

    Running VMs stay on the host. Use `vmpool host evacuate` to migrate them.
    """
    _call_host_method(context, host, "disable", not keep, allow_overcommit, as_json=as_json)


BatchSizeOption = Annotated[
    int,
    typer.Option(
        metavar="N", help="Number of concurrent migrations. 0 selects the default of 10.", min=0
    ),
]
CheckFlag = Annotated[
    bool,
    typer.Option("--check", help="Show which VMs cannot be migrated and why, without evacuating."),
]
AllFlag = Annotated[
    bool,
    typer.Option(
        "--all", help="Also move halted VMs, templates and unattached disks off local storage."
    ),
]


@app.command()
def evacuate(
    context: typer.Context,
    host: HostName,
    *,
    batch_size: BatchSizeOption = 0,
    network: Annotated[
        str,
        typer.Option(metavar="NETWORK", help="Network to use instead of the migration network."),
    ] = "",
    check: CheckFlag = False,
    move_all: AllFlag = False,
    allow_overcommit: OvercommitFlag = False,
    yes: YesFlag = False,
    no_wait: NoWaitFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Disable a host and migrate all its VMs to other hosts, for maintenance.

    If local disks must move, the command first shows the amount, and asks for confirmation.
    If a VM cannot be migrated, the evacuation waits until it can, or until the task is cancelled.
    Use `vmpool host enable` to end the maintenance.
    """
    if network and check:
        raise typer.BadParameter("--check tests the pool's migration network, so omit --network")
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "host", host)
        move_disks = "all" if move_all else "running"
        if check:
            _print_evacuation_obstacles(
                client, terminal, ref, move_disks, allow_overcommit=allow_overcommit
            )
            return
        arguments = (
            ref,
            find(client, "network", network) if network else NULL,
            batch_size,
            allow_overcommit,
            *_confirm_copies(client, ref, move_disks, is_confirmed=yes),
        )
        label = f"Evacuating {client.call('host.get_name_label', ref)}"
        if (
            run_command_task(
                client, terminal, "host.evacuate", *arguments, label=label, is_waiting=not no_wait
            )
            is not None
        ):
            _print_host_state(client, ref, as_json=as_json)


def _confirm_copies(
    client: PoolClient, host: str, move_disks: str, *, is_confirmed: bool, guests: str = "migrate"
) -> tuple[str, ...]:
    """Ask for confirmation if local disks would move, and return the argument that moves them.

    The result is empty if none would. The pool's setting evacuation-moves-disks confirms the copies
    of running VMs. `guests` is the value of --guests.
    """
    from shared.settings.definitions import EVACUATION_MOVES_DISKS, GUESTS_AT_HOST_STOP

    settings = client.call("pool.get_other_config", *client.call("pool.get_all"))
    if (GUESTS_AT_HOST_STOP.value_in(settings) if guests == "default" else guests) != "migrate":
        return ()
    if not (copies := client.call("host.preview_evacuation", host, move_disks)):
        return (move_disks,) if move_disks == "all" else ()
    is_configured = move_disks == "running" and EVACUATION_MOVES_DISKS.value_in(settings) == "on"
    confirm(list_copies(client, copies), is_confirmed=is_confirmed or is_configured)
    return (move_disks,)


GuestsOption = Annotated[
    str,
    typer.Option(
        "--guests",
        metavar="migrate|suspend|shutdown",
        help="Whether the host's VMs are migrated to other hosts, or are suspended or shut "
        "down until the host is back. Default: the pool's setting.",
        show_default=False,
    ),
]


@app.command()
def reboot(
    context: typer.Context,
    host: HostName,
    *,
    guests: GuestsOption = "default",
    allow_overcommit: OvercommitFlag = False,
    yes: YesFlag = False,
    no_wait: NoWaitFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Reboot a host. Its VMs are migrated or stopped first, and return afterwards."""
    terminal, target = Terminal(is_json=as_json), resolve_target(options_of(context))
    with open_client(target) as client:
        ref = find(client, "host", host)
        name = client.call("host.get_name_label", ref)
        moved = _confirm_copies(client, ref, "running", is_confirmed=yes, guests=guests)
        arguments = (ref, guests, allow_overcommit, *moved)
        label = f"Evacuating {name}"
        if not run_command_task(
            client, terminal, "host.reboot", *arguments, label=label, is_waiting=not no_wait
        ):
            return
    terminal.print_text(f"{name} is rebooting.")
    retry_until_success(target, partial(assert_in_service, ref), timeout_s=REBOOT_TIMEOUT_S)
    with open_client(target) as client:
        _print_host_state(client, ref, as_json=as_json)


@app.command()
def shutdown(
    context: typer.Context,
    host: HostName,
    *,
    guests: GuestsOption = "default",
    allow_overcommit: OvercommitFlag = False,
    yes: YesFlag = False,
    no_wait: NoWaitFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Shut down a host. Its VMs are migrated or stopped first, and return after its next boot."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "host", host)
        moved = _confirm_copies(client, ref, "running", is_confirmed=yes, guests=guests)
        arguments = (ref, guests, allow_overcommit, *moved)
        label = f"Evacuating {client.call('host.get_name_label', ref)}"
        if run_command_task(
            client, terminal, "host.shutdown", *arguments, label=label, is_waiting=not no_wait
        ):
            _print_host_state(client, ref, as_json=as_json)


def _print_evacuation_obstacles(
    client: PoolClient, terminal: Terminal, ref: str, move_disks: str, *, allow_overcommit: bool
) -> None:
    """Print the VMs that prevent the evacuation of a host, or else the disks that it would copy.

    Raises:
        ApiError: All VMs can migrate, but the evacuation would break the failover plan.
    """
    rows = []
    for vm, error in client.call("host.get_vms_which_prevent_evacuation", ref, move_disks).items():
        api_error = ApiError(error)
        add_names(client, api_error)
        name = client.call("VM.get_name_label", vm)
        rows.append({"vm": name, "ref": vm, "error": error, "reason": explain(api_error)})
    if not rows:
        # The evacuation may still break the failover plan.
        client.call("host.assert_can_evacuate", ref, allow_overcommit, move_disks)
    if terminal.is_json:
        terminal.print_json(rows)
    elif not rows:
        terminal.print_text("All VMs can be migrated.")
        if copies := client.call("host.preview_evacuation", ref, move_disks):
            terminal.print_text(list_copies(client, copies))
    else:
        listing = table("VM", "REASON")
        for row in rows:
            listing.add_row(row["vm"], Text(row["reason"], style="yellow"))
        terminal.out.print(listing)


@app.command()
def add(
    context: typer.Context,
    uuid: Annotated[
        str, typer.Argument(metavar="UUID", help="The host_uuid from the agent's configuration.")
    ],
    *,
    name: Annotated[
        str, typer.Option(metavar="NAME", help="Name of the host. Default: its UUID.")
    ] = "",
    address: Annotated[str, typer.Option(metavar="ADDRESS", help="Address of the host.")] = "",
    as_json: JsonFlag = False,
) -> None:
    """Add a host whose agent was configured by hand.

    To add a machine to an installed pool, use `vmpool pool token` and `vmpool pool join` instead.
    """
    with pool_session(context) as client:
        ref = client.call("host.create", uuid, name or uuid, "", name, address)
        metrics, deadline = client.call("host.get_metrics", ref), time.monotonic() + LIVE_TIMEOUT_S
        while not client.call("host_metrics.get_live", metrics) and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_S)
        _print_host_state(client, ref, as_json=as_json)


@app.command()
def forget(
    context: typer.Context, host: HostName, *, yes: YesFlag = False, as_json: JsonFlag = False
) -> None:
    """Remove a host's record from the pool. Fails if the host may be running or has VMs.

    If the host has local disks, the command names them, and asks for confirmation.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "host", host)
        name, uuid = client.call("host.get_name_label", ref), client.call("host.get_uuid", ref)
        if losses := fetch_losses(client, "host.destroy", ref):
            confirm(list_losses(losses), is_confirmed=yes)
        client.call("host.destroy", ref, ids_of(losses))
    terminal.print_json({"ref": ref, "uuid": uuid, "name_label": name, "forgotten": True})
    terminal.print_text(f"{name} was removed from the pool.")


@app.command("accept-change")
def accept_change(
    context: typer.Context,
    host: HostName,
    bridge: Annotated[str, typer.Argument(help="Name of the bridge, such as br1.")],
    *,
    as_json: JsonFlag = False,
) -> None:
    """Accept that a host's bridge, or its uplink, was removed on purpose.

    VMs then start on a bridge without an uplink, although they can reach only this host.
    """
    with pool_session(context) as client:
        ref = find(client, "host", host)
        client.call("host.accept_change", ref, bridge)
    terminal = Terminal(is_json=as_json)
    terminal.print_json({"ref": ref, "bridge": bridge})
    terminal.print_text(f"Accepted the change of {bridge}. Its condition ends within a minute.")


@app.command()
def recover(
    context: typer.Context,
    host: HostName,
    *,
    fence: Annotated[
        bool,
        typer.Option("--fence", help="Fence the host, which stops its guests. The last resort."),
    ] = False,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """End the operations that are stuck on a host, by restarting its libvirtd.

    Its guests keep running. If that does not help, use --fence.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "host", host)
        name = client.call("host.get_name_label", ref)
        if fence:
            confirm(_fence_warning(client, ref, name), is_confirmed=yes)
            text = _fence(client, ref, name)
        else:
            text = _restart_hypervisor(client, ref, name)
        _print_host_state(client, ref, as_json=as_json)
    terminal.print_text(text)


def _restart_hypervisor(client: PoolClient, ref: str, name: str) -> str:
    """Restart a host's libvirtd, and return the text to print."""
    next_step = f"run `vmpool host recover {shlex.quote(name)} --fence`"
    try:
        client.call("host.restart_hypervisor", ref)
    except ApiError as error:
        if error.code not in {"OPERATION_NOT_ALLOWED", "CANNOT_CONTACT_HOST"}:
            raise
        why = error.description[1] if error.code == "OPERATION_NOT_ALLOWED" else "no response"
        text = f"libvirtd of {name} was not restarted: {why}. To fence the host, {next_step}"
        raise ApiError(["OPERATION_NOT_ALLOWED", text]) from error
    return f"libvirtd was restarted. If an operation is still stuck in a minute, {next_step}."


def _fence_warning(client: PoolClient, ref: str, name: str) -> str:
    """Return the consequences of fencing a host, including a loss of the quorum."""
    quorum = query_leader_state(client, QUORUM_LOSS_METHOD, 0, [ref]).get("warning", "")
    return (
        f"Without a fence device, {name} stops its protected guests after the HA timeout. "
        f"A fence device switches {name} off with all its guests. {quorum}"
    ).rstrip()


def _fence(client: PoolClient, ref: str, name: str) -> str:
    """Fence a host, wait for at most FENCE_TIMEOUT_S, and return the text to print."""
    client.call("host.fence", ref)
    deadline = time.monotonic() + FENCE_TIMEOUT_S
    # A host whose hypervisor works is live again within a second, so its liveness shows nothing.
    while client.call("host.get_is_fencing_requested", ref):
        if client.call("host.get_is_unreachable", ref):
            break
        if time.monotonic() >= deadline:
            return "The fencing continues until the HA timeout has expired. See `vmpool status`."
        time.sleep(POLL_INTERVAL_S)
    if not client.call("host.get_is_unreachable", ref):
        return "The host was fenced. It rejoins the pool once its hypervisor works."
    return (
        "The host may still run guests, whose operations keep waiting. To end those, power it off, "
        f"then run `vmpool host declare-dead {shlex.quote(name)} --reason WHY`."
    )


@app.command("declare-dead")
def declare_dead(
    context: typer.Context,
    host: HostName,
    *,
    reason: Annotated[
        str,
        typer.Option(
            metavar="TEXT", help="How you verified that the host is off. Recorded in the audit log."
        ),
    ],
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Confirm that a host is powered off, so that its VMs can be started elsewhere.

    Its VMs are marked as Halted. You are asked for confirmation unless --yes is given.
    """
    with pool_session(context) as client:
        ref = find(client, "host", host)
        if not yes:
            name = client.call("host.get_name_label", ref)
            confirm(
                f"{name} must be powered off. If a guest still runs there, starting it elsewhere "
                "corrupts its disks.",
                is_confirmed=False,
            )
        client.call("host.declare_dead", ref, reason)
        _print_host_state(client, ref, as_json=as_json)
    Terminal(is_json=as_json).print_text("Its VMs are halted, and can be started elsewhere.")


def _call_host_method(
    context: typer.Context, host: str, method: str, *values: object, as_json: bool
) -> None:
    """Call `host.<method>` with `values` on the named host, and print its resulting state."""
    with pool_session(context) as client:
        ref = find(client, "host", host)
        was_enabled = client.call("host.get_enabled", ref)
        client.call(f"host.{method}", ref, *values)
        if method == "enable":
            Terminal(is_json=as_json).note_if_unchanged(was_enabled, after=True)
        _print_host_state(client, ref, as_json=as_json)


def _print_host_state(client: PoolClient, ref: str, *, as_json: bool) -> None:
    """Print a host's state and whether it accepts new VMs, or its whole row as JSON."""
    terminal = Terminal(is_json=as_json)
    row = next(row for row in read_hosts(client) if row.ref == ref)
    if terminal.is_json:
        terminal.print_json(row)
        return
    admission = "accepts no new VMs"
    if row.is_enabled:
        admission = "accepts new VMs" if row.is_live else "will accept new VMs once it is live"
    terminal.out.print(
        Text.assemble(f"{row.name} is ", state_text(row.state, row.status), f": it {admission}.")
    )
