"""The high availability commands of `vmpool ha` and `vmpool vm protect`."""

import shlex
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Annotated, Any, Final

import typer
from rich.text import Text

from shared.hardware.host_facts import KernelWatchdog
from shared.limits.ranges import DELAY_RANGE
from shared.settings.definitions import STORAGE_LOSS, STORAGE_LOSS_DELAY
from shared.settings.ha_timeout import TIMEOUT_KEY, TIMEOUT_S_DEFAULT, TIMEOUT_S_MAX, TIMEOUT_S_MIN
from vmpool.cli.commands.host import QUORUM_LOSS_METHOD, query_leader_state, read_fault_tolerance
from vmpool.client.batch import Batch, require_selection, select_vms
from vmpool.client.changes import Changes
from vmpool.client.errors import UsageError
from vmpool.client.lookup import find
from vmpool.client.options import ForceChangeFlag, JsonFlag, VmNames, VmTags, pool_session
from vmpool.client.output import views as view
from vmpool.client.output.render import Terminal, state_text, table
from vmpool.client.output.sizes import parse_time
from vmpool.client.pool_client import PoolClient
from vmpool.client.restarts import restart_lines, storage_loss_exceptions
from vmpool.client.tables import read_tables

app = typer.Typer(
    no_args_is_help=True,
    help="Enable, pause or disable high availability, and show the failover plan.",
)

PRIORITIES: Final = {"restart": "restart", "best-effort": "best-effort", "off": ""}


# The outcome of a host failure for VMs outside the failover plan, by restart priority.
OUTCOMES: Final = {
    "restart": "Restarted only if high availability is on",
    "best-effort": "Started after all protected VMs, if there is capacity beyond the failover plan (best-effort)",
    "": "Not restarted (unprotected)",
}


UNRESPONSIVE_WARNING: Final = (
    "{host} is unresponsive, and may not have received these settings. If high availability was "
    "off until now, its VMs are not restarted elsewhere until it responds again, or until you "
    "confirm that it is off with `vmpool host declare-dead {word} --reason WHY`."
)
VMS_NAMED_MAX: Final = 5
PLAN_HINT: Final = (
    "Run `vmpool ha plan --kill HOST` to see which of a host's VMs could not restart, and why."
)
NO_HOST_ADVICE: Final = (
    "Run `vmpool why VM` to see what each host lacks. If the hosts cannot access the VM's disks, "
    "replicate them with `vmpool vm replicate VM --to any`."
)
ADVICE: Final = {
    "OPERATION_BLOCKED": "High availability does not restart a VM whose start is blocked. To unblock it:"
    " `vmpool vm-param-remove uuid=UUID param-name=blocked-operations param-key=start`.",
    "PCI_DEVICE_IN_USE": "Release more PCI devices on other hosts, and add them to the VM's group."
    " `vmpool pci list` shows the devices and their users.",
}
MASS_FAILURE_WARNING: Final = (
    "Restarts would be delayed: if this many hosts become unreachable at the same time, the pool "
    "waits until enough of them are live again, or until `vmpool host declare-dead` confirms "
    "that they are powered off."
)
DELAY_WARNINGS: Final = {
    "awaits_hosts": MASS_FAILURE_WARNING,
    "awaits_confirmation": "Restarts would wait for `vmpool host declare-dead`, because the failed host has no"
    " working fence agent, and either has no watchdog or uses a LUN without persistent reservations.",
}
NO_RESERVATIONS_WARNING: Final = (
    "The LUN of the SR {name} has no persistent reservations. Its VMs restart only when a fence agent"
    " or `vmpool host declare-dead` has confirmed that their host is off."
)
# The cases in which an outage of the whole network kills frozen guests.
FROZEN_GUESTS_HEADING: Final = (
    "If the whole network is down for longer than the timeout, protected guests are frozen and"
    " resume afterwards. These guests are restarted instead:"
)
SINGLE_MASTER_CASE: Final = (
    "Guests on other machines than the leader's, unless its host has lost their storage too, or"
    " restarts wait after simultaneous failures. A fence device that stays reachable switches their"
    " host off in any case. To avoid this, add machines until there are three masters."
)
NO_HEARTBEAT_CASE: Final = (
    "Guests on the SR {name}, if it stays reachable and is not on the shared storage with which the"
    " pool was created. Other directories have a storage heartbeat only if the pool mounts them."
)
AGENT_DOWN_CASE: Final = "Guests on a host whose agent is down or hangs for more than 15 s."
PCI_CASE: Final = (
    "Guests with PCI devices, which are killed instead of frozen, because a device keeps working:"
    " {names}."
)
REDUNDANT_MASTERS: Final = 3
KillOption = Annotated[
    list[str] | None,
    typer.Option(metavar="HOST", help="Simulate the failure of this host (repeatable)."),
]


@app.command()
def status(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """Show whether high availability is on, how many VMs it protects, and pending restarts."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        record, pending = _fetch_pool(client)[1], restart_lines(client)
        awaited = view.awaited_hosts(record, client.call("host.get_all_records"))
        fields = ("ha_restart_priority", "is_a_template", "is_a_snapshot", "is_control_domain")
        vms = read_tables(client, {"vm": fields})["vm"].values()
        tolerance = read_fault_tolerance(client)
    priorities = [vm[fields[0]] for vm in vms if not any(vm[flag] for flag in fields[1:])]
    counts = {name: priorities.count(value) for name, value in PRIORITIES.items()}
    state = {"vms_by_priority": counts, "awaited": awaited, "pending_restarts": pending}
    if terminal.is_json:
        terminal.print_json(_ha_fields(record) | state | {"fault_tolerance": tolerance})
        return
    terminal.out.print(_summary(record))
    if record["ha_enabled"]:
        _print_failover_statement(terminal, record, tolerance)
    terminal.print_text(
        f"VMs: {counts['restart']} protected, {counts['best-effort']} best-effort, "
        f"{counts['off']} unprotected."
    )
    if awaited:
        terminal.print_text(view.awaited_hosts_notice(awaited), "bold red")
    for line in pending:
        terminal.print_text(line, "yellow")


def _print_failover_statement(
    terminal: Terminal, record: Mapping[str, Any], tolerance: Mapping[str, str]
) -> None:
    """Print the leader's statement about failovers, or without one the size of the plan."""
    planned = f"The failover plan covers {_host_failures(record['ha_plan_exists_for'])}."
    is_short = record["ha_overcommitted"]
    text = f"{tolerance.get('failover', planned)} {PLAN_HINT if is_short else ''}".strip()
    is_warning = is_short or tolerance.get("failover_level") == "warning"
    terminal.print_text(text, "yellow" if is_warning else "")


def _ha_fields(pool: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in pool.items() if name.startswith("ha_")}


@app.command()
def plan(
    context: typer.Context,
    *,
    kill: KillOption = None,
    as_json: JsonFlag = False,
) -> None:
    """Show how many host failures the hosts have capacity for, and each host's kernel watchdog.

    With --kill, also show where each VM would restart. This command changes nothing.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        record = _fetch_pool(client)[1]
        tolerated = int(client.call("pool.ha_compute_max_host_failures_to_tolerate"))
        hosts = [find(client, "host", name) for name in kill or ()]
        moves = client.call("pool.ha_compute_vm_failover_plan", hosts, []) if hosts else {}
        rows = [_failover_row(client, vm, move) for vm, move in moves.items()]
        others = _unplanned_vms(client, hosts, moves)
        records, storage_loss = client.call("host.get_all_records"), _storage_loss(client, record)
        awaited = view.awaited_hosts(record, records)
        quorum = _quorum_loss(client, record, tolerated, hosts)
        pending, unfenced = restart_lines(client), _srs_without_reservations(client)
        losses = _frozen_guest_losses(client) if record["ha_enabled"] and len(records) > 1 else []
    if terminal.is_json:
        result = {
            "ha_enabled": bool(record["ha_enabled"]),
            "tolerated_host_failures": tolerated,
            "timeout_s": view.ha_timeout_s(record),
            "pending_restarts": pending,
            "quorum": quorum,
            "srs_without_reservations": unfenced,
            "frozen_guests_killed": losses,
            "storage_loss": storage_loss,
            "kernel_watchdogs": {x["name_label"]: x["kernel_watchdog"] for x in records.values()},
        }
        terminal.print_json({**result, "awaited": awaited, "moves": rows, "others": others})
        return
    _print_tolerance(terminal, record, tolerated, quorum, is_what_if=bool(hosts))
    if awaited:
        terminal.print_text(view.awaited_hosts_notice(awaited), "bold red")
    for line in (*pending, *(NO_RESERVATIONS_WARNING.format(name=name) for name in unfenced)):
        terminal.print_text(line, "yellow")
    if record["ha_enabled"]:
        _print_storage_loss(terminal, storage_loss)
        _print_kernel_watchdogs(terminal, records)
    if hosts:
        _print_moves(terminal, rows, moves)
        _print_unplanned_vms(terminal, others)
    elif losses:
        terminal.print_text("\n- ".join((FROZEN_GUESTS_HEADING, *losses)))


def _print_tolerance(
    terminal: Terminal,
    record: Mapping[str, Any],
    tolerated: int,
    quorum: Mapping[str, str],
    *,
    is_what_if: bool,
) -> None:
    """Print the HA settings, the capacity for failures, and any warning about the quorum."""
    configured = int(record["ha_host_failures_to_tolerate"])
    terminal.out.print(_summary(record))
    failures = _host_failures(tolerated)
    terminal.print_text(f"The hosts have capacity for {failures} (configured: {configured}).")
    if warning := quorum.get("warning"):
        terminal.print_text(warning, "bold red" if is_what_if else "yellow")
    if tolerated < configured and not is_what_if:
        terminal.print_text(PLAN_HINT, "yellow")


def _storage_loss(client: PoolClient, record: Mapping[str, Any]) -> dict[str, Any]:
    """Return the response to a storage loss, and by reason the VMs that would only get an alert."""
    return {
        "response": STORAGE_LOSS.value_in(record["other_config"]),
        "delay_s": STORAGE_LOSS_DELAY.value_in(record["other_config"]),
        "alert_only": storage_loss_exceptions(client),
    }


def _print_storage_loss(terminal: Terminal, found: Mapping[str, Any]) -> None:
    text = "If a live host loses its storage, its protected VMs"
    if found["response"] == "alert":
        terminal.print_text(f"{text} get only an alert ({STORAGE_LOSS.key}=alert).")
        return
    terminal.print_text(f"{text} on a SAN restart elsewhere after {found['delay_s']} s.")
    for reason, names in found["alert_only"].items():
        terminal.print_text(f"Only an alert for {_first_names(names)}: {reason}.")


def _first_names(names: Sequence[str]) -> str:
    more = f" and {len(names) - VMS_NAMED_MAX} more" if len(names) > VMS_NAMED_MAX else ""
    return ", ".join(names[:VMS_NAMED_MAX]) + more


def _print_kernel_watchdogs(terminal: Terminal, hosts: Mapping[str, Mapping[str, Any]]) -> None:
    """Print one line for each group of hosts that have the same kind of kernel watchdog."""
    groups: dict[tuple[str, str], list[str]] = {}
    for host in sorted(hosts.values(), key=lambda each: each["name_label"]):
        watchdog = KernelWatchdog.from_map(host["kernel_watchdog"])
        groups.setdefault((watchdog.summary, watchdog.remedy), []).append(host["name_label"])
    for (summary, remedy), names in groups.items():
        text = f"Kernel watchdog of {', '.join(names)}: {summary}."
        if remedy:
            terminal.print_text(f"{text} To fix this, {remedy}.", "yellow")
        else:
            terminal.print_text(text)


def _frozen_guest_losses(client: PoolClient) -> list[str]:
    """Return the cases in which an outage of the whole network kills guests of this pool."""
    from shared.storage.sr_types import FILE, NFS, type_named

    masters = query_leader_state(client, "pool.get_masters")
    srs, names = client.call("SR.get_all_records"), set[str]()
    (pool,) = client.call("pool.get_all_records").values()
    srs.pop(pool.get("heartbeat_SR"), None)
    for pbd in client.call("PBD.get_all_records").values():
        sr = srs.get(pbd["SR"], {})
        is_directory = sr.get("type") in {NFS, FILE} and sr["shared"]
        if is_directory and type_named(sr["type"]).parse(pbd["device_config"]).share is None:
            names.add(sr["name_label"])
    vms = read_tables(client, {"vm": ("name_label", "ha_restart_priority", "attached_PCIs")})["vm"]
    with_pci = sorted(
        vm["name_label"] for vm in vms.values() if vm["attached_PCIs"] and vm["ha_restart_priority"]
    )
    return [
        *([SINGLE_MASTER_CASE] if 0 < len(masters) < REDUNDANT_MASTERS else []),
        *(NO_HEARTBEAT_CASE.format(name=name) for name in sorted(names)),
        *([PCI_CASE.format(names=_first_names(with_pci))] if with_pci else []),
        AGENT_DOWN_CASE,
    ]


def _srs_without_reservations(client: PoolClient) -> list[str]:
    srs = client.call("SR.get_all_records").values()
    return sorted(sr["name_label"] for sr in srs if sr["lacks_reservations"])


def _print_unplanned_vms(terminal: Terminal, others: list[dict[str, str]]) -> None:
    for priority, outcome in OUTCOMES.items():
        if names := [other["vm"] for other in others if other["priority"] == priority]:
            terminal.print_text(f"{outcome}: {', '.join(names)}")


def _print_delay_warnings(terminal: Terminal, moves: Mapping[str, Mapping[str, str]]) -> None:
    """Print the reasons why any restart in a failover plan would be delayed."""
    for key, warning in DELAY_WARNINGS.items():
        if any(key in move for move in moves.values()):
            terminal.print_text(warning, "yellow")


def _print_moves(
    terminal: Terminal, rows: list[dict[str, str]], moves: Mapping[str, Mapping[str, str]]
) -> None:
    if not rows:
        terminal.print_text("No protected VM runs on these hosts.")
    else:
        listing = table("VM", "WOULD RESTART ON", "REASON")
        for row in rows:
            destination = row["host"] or Text(f"nowhere: {row['error']}", style="red")
            listing.add_row(row["vm"], destination, row["reason"])
        terminal.out.print(listing)
    for advice in dict.fromkeys(ADVICE.get(x["error"], NO_HOST_ADVICE) for x in rows if x["error"]):
        terminal.print_text(advice, "yellow")
    _print_delay_warnings(terminal, moves)


@app.command()
def pause(
    context: typer.Context,
    *,
    length: Annotated[
        str,
        typer.Option(
            "--for", metavar="DURATION", help="Duration of the pause, such as 30m, 2h or 1d."
        ),
    ],
    as_json: JsonFlag = False,
) -> None:
    """Pause failover, for example before network maintenance.

    During the pause, VMs keep running on hosts that lose contact with the pool, and no VM is
    restarted on another host.
    """
    now = datetime.now(UTC)
    seconds = int((now - parse_time(length, now)).total_seconds())
    if seconds <= 0:
        raise UsageError(f"invalid --for {length}: use a duration such as 30m, 2h or 1d")
    with pool_session(context) as client:
        client.call("pool.pause_ha", seconds)
        _print_ha_settings(client, as_json=as_json)


@app.command()
def resume(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """Resume failover before the pause expires."""
    with pool_session(context) as client:
        client.call("pool.pause_ha", 0)
        _print_ha_settings(client, as_json=as_json)


def _quorum_loss(
    client: PoolClient, record: Mapping[str, Any], tolerated: int = 0, failed: Sequence[str] = ()
) -> dict[str, str]:
    """Query whether host failures would cost the quorum (`pool.ha_compute_quorum_loss`).

    The query is for the `failed` hosts if there are any. Otherwise it is for the number of failures
    that the pool's `record` is set to tolerate, at least one. If the quorum survives that number
    but not `tolerated` failures, the result is for the smallest number that loses it.

    Returns:
        The method's result, with keys such as "warning" and "tolerated_failures". It is empty with
        --at, or if the leader's version lacks the method.
    """
    failures = 0 if failed else max(1, int(record["ha_host_failures_to_tolerate"]))
    found = query_leader_state(client, QUORUM_LOSS_METHOD, failures, list(failed))
    safe = int(found.get("tolerated_failures", tolerated))
    if not failed and failures <= safe < tolerated:
        return query_leader_state(client, QUORUM_LOSS_METHOD, safe + 1, [])
    return found


def _failover_row(client: PoolClient, vm: str, move: Mapping[str, str]) -> dict[str, str]:
    """Return the output row for a VM's entry in the failover plan, with names for references.

    If the VM cannot restart, "host" is "" and "error" is the error code.
    """
    host = client.call("host.get_name_label", move["host"]) if "host" in move else ""
    row = {"vm": client.call("VM.get_name_label", vm), "host": host}
    reason = move.get("reason") or ("this host has the most free capacity" if host else "")
    return row | {"reason": reason, "error": move.get("error_code", "")}


def _unplanned_vms(
    client: PoolClient, hosts: list[str], moves: Mapping[str, object]
) -> list[dict[str, str]]:
    """Return the name and restart priority of these hosts' VMs that the plan omits.

    The rows are sorted by name. Control domains are excluded.
    """
    residents = [vm for host in hosts for vm in client.call("host.get_resident_VMs", host)]
    records = [client.call("VM.get_record", vm) for vm in residents if vm not in moves]
    found = [
        {"vm": record["name_label"], "priority": record["ha_restart_priority"]}
        for record in records
        if not record["is_control_domain"]
    ]
    return sorted(found, key=lambda other: other["vm"])


@app.command("enable")
def enable_ha(
    context: typer.Context,
    *,
    tolerate: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Number of host failures to reserve capacity for. Default: unchanged.",
            min=0,
        ),
    ] = None,
    timeout: Annotated[
        int | None,
        typer.Option(
            help="HA timeout: how long a host may be unresponsive before its VMs fail over. "
            f"Default: {TIMEOUT_S_DEFAULT}, or unchanged if high availability is on.",
            metavar="SECONDS",
            min=TIMEOUT_S_MIN,
            max=TIMEOUT_S_MAX,
        ),
    ] = None,
    force: ForceChangeFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Enable high availability, which restarts protected VMs when their host fails.

    If it is already enabled, change the given settings.
    """
    with pool_session(context) as client:
        (ref, record), changes = _fetch_pool(client), Changes(force)
        if not record["ha_enabled"] or (timeout is None and tolerate is None):
            configuration = {} if timeout is None else {TIMEOUT_KEY: str(timeout)}
            changes.add("pool.enable_ha", [], configuration)
        elif timeout is not None:
            changes.add("pool.set_ha_timeout", ref, timeout)
        if tolerate is not None:
            changes.add("pool.set_ha_host_failures_to_tolerate", ref, tolerate)
        changes.apply(client)
        _print_ha_settings(client, as_json=as_json)
        terminal = Terminal(is_json=as_json)
        if warning := _quorum_loss(client, _fetch_pool(client)[1]).get("warning"):
            terminal.print_text(warning, "yellow")
        for host in client.call("host.get_all_records").values():
            if host["is_unresponsive"]:
                name = host["name_label"]
                text = UNRESPONSIVE_WARNING.format(host=name, word=shlex.quote(name))
                terminal.print_text(text, "yellow")


@app.command("disable")
def disable_ha(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """Disable high availability."""
    with pool_session(context) as client:
        client.call("pool.disable_ha")
        _print_ha_settings(client, as_json=as_json)


def protect(
    context: typer.Context,
    vms: VmNames = None,
    *,
    tag: VmTags = None,
    priority: Annotated[
        str | None,
        typer.Option(
            metavar="PRIORITY",
            help="Restart priority: restart, best-effort or off. Default: restart. If --order "
            "or --start-delay is given, a best-effort VM keeps its priority.",
        ),
    ] = None,
    order: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Start order. VMs with lower numbers start first, and those with negative "
            "numbers last.",
        ),
    ] = None,
    start_delay: Annotated[
        int | None,
        typer.Option(
            metavar="SECONDS",
            help="Seconds to wait before starting the VMs with the next higher order.",
            min=0,
            max=DELAY_RANGE.maximum,
        ),
    ] = None,
    force: ForceChangeFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Protect VMs, so that they restart on another host if their host fails.

    See also `vmpool ha enable`.
    """
    if priority is not None and priority not in PRIORITIES:
        raise typer.BadParameter(f"must be one of {', '.join(PRIORITIES)}", param_hint="--priority")
    terminal = Terminal(is_json=as_json)
    require_selection(vms, tag)
    with pool_session(context) as client:
        if tag:
            terminal.expect_json_array()
        found = select_vms(client, terminal, vms, tag)
        batch = Batch(client, terminal, len(found))
        numbers = {"order": order, "start_delay": start_delay}
        given = {name: value for name, value in numbers.items() if value is not None}
        for ref, name in found.items():
            with batch.item(name):
                _protect(client, terminal, ref, priority, given, force=force)
        batch.finish()


def _protect(
    client: PoolClient,
    terminal: Terminal,
    vm: str,
    priority: str | None,
    numbers: dict[str, int],
    *,
    force: bool,
) -> None:
    """Set a VM's restart priority and the fields in `numbers`, and print the result.

    The output includes a hint if high availability is off for the pool.

    Args:
        priority: A key of PRIORITIES. None selects "restart", except that a protected VM keeps its
            priority if `numbers` is not empty.
        numbers: New values for `order` and `start_delay`, by field name.
    """
    changes = Changes(force)
    for name, value in numbers.items():
        changes.add(f"VM.set_{name}", vm, value)
    before = client.call("VM.get_record", vm)
    wanted = priority or (before["ha_restart_priority"] if numbers else "") or "restart"
    changes.add("VM.set_ha_restart_priority", vm, PRIORITIES[wanted])
    changes.apply(client)
    record = client.call("VM.get_record", vm)
    names = ("ha_restart_priority", "ha_always_run", "order", "start_delay")
    terminal.print_json({"ref": vm, **{name: record[name] for name in names}})
    outcome = "will not be restarted" if wanted == "off" else f"has restart priority '{wanted}'"
    is_on = _fetch_pool(client)[1]["ha_enabled"]
    hint = "" if is_on else "; high availability is off: `vmpool ha enable`"
    terminal.print_text(f"{record['name_label']} {outcome}{hint}.")
    terminal.note_if_unchanged(*([x[name] for name in names] for x in (before, record)))


def _host_failures(count: int | str) -> str:
    """Return "1 host failure" or "N host failures"."""
    return "1 host failure" if int(count) == 1 else f"{count} host failures"


def _fetch_pool(client: PoolClient) -> tuple[str, dict[str, Any]]:
    """Return the pool's reference and record."""
    (found,) = client.call("pool.get_all_records").items()
    return str(found[0]), dict(found[1])


def _summary(record: Mapping[str, Any]) -> Text:
    """Return a summary of whether high availability is on, its timeout, and any pause."""
    timeout_s = view.ha_timeout_s(record)
    state = state_text("off" if timeout_s is None else "on")
    summary = Text.assemble("High availability is ", state, ".")
    if timeout_s is not None:
        summary.append(f" The timeout is {timeout_s} s.")
    if pause_text := view.ha_pause_notice(record):
        summary.append(f"\n{pause_text}", "yellow")
    return summary


def _print_ha_settings(client: PoolClient, *, as_json: bool) -> None:
    """Print the high availability settings, with a warning if the pool is overcommitted.

    The JSON output has all `ha_` fields of the pool instead.
    """
    terminal = Terminal(is_json=as_json)
    record = _fetch_pool(client)[1]
    if terminal.is_json:
        terminal.print_json(_ha_fields(record))
        return
    terminal.out.print(_summary(record))
    if record["ha_overcommitted"]:
        _print_failover_statement(terminal, record, read_fault_tolerance(client))
