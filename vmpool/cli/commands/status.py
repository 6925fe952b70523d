"""`vmpool status`, a summary of the pool's state, and `vmpool pool show`, its record."""

from collections import Counter
from collections.abc import Mapping
from typing import Final
from urllib.parse import urlsplit

import typer
from rich.console import Group
from rich.text import Text

from vmpool.cli.commands.host import (
    condition_lines,
    query_leader_state,
    read_fault_tolerance,
    read_hosts,
    read_rejected_hosts,
    rejected_host_lines,
)
from vmpool.cli.commands.task import task_table
from vmpool.client.errors import ApiError
from vmpool.client.lookup import active_alerts
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output import views as view
from vmpool.client.output.render import (
    STATE_STYLES,
    Terminal,
    details_table,
    state_text,
    table,
    usage_bar,
)
from vmpool.client.output.sizes import format_size
from vmpool.client.pool_client import PoolClient, leader_url, read_sr_names
from vmpool.client.restarts import restart_lines
from vmpool.client.tables import read_tables
from vmpool.client.task_titles import read_task_titles

VMS_SHOWN_MAX = 20
ALERTS_SHOWN_MAX = 3
FAILED_MASTER_ADVICE: Final = (
    "Run `vmpool doctor` on that machine. If it is permanently lost, join another machine."
)


def status(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """Show a summary of the pool."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        pool, server = read_pool(client), client.server
    if terminal.is_json:
        terminal.print_json(pool)
    else:
        terminal.out.print(render_status(pool, server, terminal))


def show_pool(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """Show the details of the pool. `vmpool status` shows its hosts, VMs and problems."""
    from vmpool.client.output.records import plain_record

    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ((ref, pool),) = client.call("pool.get_all_records").items()
        if terminal.is_json:
            terminal.print_json({"ref": ref, **plain_record(pool)})
            return
        tables = read_tables(client, {"host": ["name_label"]})
        srs = read_sr_names(client)
        masters = query_leader_state(client, "pool.get_masters")
    timeout_s = view.ha_timeout_s(pool)
    rows = [
        ("name", pool["name_label"]),
        ("description", pool["name_description"]),
        ("uuid", pool["uuid"]),
        ("masters", ", ".join(sorted(masters))),
        ("hosts", ", ".join(sorted(host["name_label"] for host in tables["host"].values()))),
        ("default SR", srs.get(pool["default_SR"], "none")),
        ("HA", "off" if timeout_s is None else f"on, timeout {timeout_s} s"),
        ("time zone", pool["time_zone"]),
        ("tags", ", ".join(pool["tags"])),
    ]
    terminal.out.print(details_table(rows))


def read_pool(client: PoolClient) -> view.PoolView:
    """Fetch the data that `vmpool status` shows: hosts, VMs, running tasks, problems and alerts.

    The problems include rejected agents, failing masters, pending restarts, and hosts that lack
    storage, networks or KVM. `master` is "" unless the leader has the address of the
    host that XenAPI reports as the master.
    """
    pool = next(iter(client.call("pool.get_all_records").values()))
    hosts = client.call("host.get_all_records")
    lost = view.lost_hosts(hosts, client.call("host_metrics.get_all_records"))
    vms = view.vm_rows(read_tables(client, {"vm": view.VM_FIELDS})["vm"], hosts, lost)
    # XenAPI always reports one host as the master, even if the leader is on a machine that runs no
    # guests.
    master = hosts.get(pool["master"], {})
    masters = query_leader_state(client, "pool.get_masters").values()
    leader = next((each["address"] for each in masters if each["state"] == "leader"), "")
    url = leader_url(client.server, leader) if leader else client.server
    is_leader_host = master.get("address") == urlsplit(url).hostname
    failing, departed = read_failing_masters(client, pool["machines"])
    alerts = sorted(active_alerts(client), key=lambda alert: int(alert["priority"]))
    return view.PoolView(
        name=pool["name_label"],
        uuid=pool["uuid"],
        master=master["name_label"] if is_leader_host else "",
        hosts=read_hosts(client),
        vms=vms,
        tasks=_running_tasks(client),
        vms_by_state=view.count_states(vms),
        rejected_hosts=read_rejected_hosts(client),
        awaited=view.awaited_hosts(pool, hosts),
        ha_timeout_s=view.ha_timeout_s(pool),
        ha_pause=view.ha_pause_notice(pool),
        retention_hold=pool["retention_hold"],
        pending_restarts=restart_lines(client),
        without_storage=view.missing_storage(
            client.call("SR.get_all_records"), client.call("PBD.get_all_records"), hosts, lost
        ),
        without_network=view.missing_networks(
            client.call("network.get_all_records"), client.call("PIF.get_all_records"), hosts, lost
        ),
        without_kvm=view.hosts_without_kvm(hosts),
        failing_masters=failing,
        departed_masters=departed,
        fault_tolerance=read_fault_tolerance(client),
        active_alerts=dict(Counter(x["name"] for x in alerts)),
    )


def _running_tasks(client: PoolClient) -> tuple[view.TaskRow, ...]:
    tasks = client.call("task.get_all_records")
    running = {ref: task for ref, task in tasks.items() if task["status"] in view.UNFINISHED}
    return tuple(x for x in view.task_rows(running, read_task_titles(client, running)) if x.uuid)


def read_failing_masters(
    client: PoolClient, machines: Mapping[str, Mapping[str, str]]
) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return the problem of each failing master by name, and the masters that have left the pool.

    Both are empty with --at.

    Args:
        machines: The pool's machines by UUID. A failing master that is not among them is reported
            as having left the pool, unless `machines` is empty.
    """
    try:
        masters = client.call("pool.get_masters")
    except ApiError as error:
        if error.code != "OPERATION_NOT_ALLOWED":
            raise
        return {}, ()
    members = {machine["name"] for machine in machines.values()} or {*masters}
    problems = {name: why for name, each in masters.items() if (why := each["error"])}
    failing = {name: why for name, why in problems.items() if name in members}
    return failing, tuple(name for name in problems if name not in members)


def render_status(pool: view.PoolView, server: str, terminal: Terminal) -> Group:
    """Return the pool summary as a rich renderable. `server` is the URL in its heading.

    The summary has a table of the hosts, warnings with advice, the VM counts, and the state of high
    availability. It ends with the VMs on unreachable hosts and the running tasks, at most
    `VMS_SHOWN_MAX` of each.
    """
    master = f"leader on {pool.master}, " if pool.master else ""
    head = Text.assemble((pool.name or pool.uuid, "bold"), ("   " + master + server, "dim"))
    parts: list[object] = [
        head,
        Text(),
        _host_table(pool),
        *rejected_host_lines(pool.rejected_hosts),
        *condition_lines(pool.hosts),
    ]
    for host, srs in pool.without_storage.items():
        text = f"{host} cannot use {', '.join(srs)}. See `vmpool alert list` for the reason."
        parts.append(Text(text, style="bold red"))
    for host, networks in pool.without_network.items():
        text = f"{host} is not connected to {', '.join(networks)}: VMs using them cannot run there."
        parts.append(Text(text, style="yellow"))
    parts += _fault_tolerance_lines(pool)
    if pool.without_kvm:
        text = f"No KVM on {', '.join(pool.without_kvm)}: guests run ten times slower."
        parts.append(Text(f"{text} `vmpool host show HOST` gives the cause.", style="yellow"))
    parts += [Text(), _vm_counts(pool)]
    if pool.ha_timeout_s is not None:
        parts.append(Text.assemble(("HA   ", "bold"), f"on, timeout {pool.ha_timeout_s} s"))
    parts += _alert_lines(pool.active_alerts)
    if pool.retention_hold:
        parts.append(Text(pool.retention_hold, style="bold yellow"))
    if pool.ha_pause:
        parts.append(Text(f"High availability: {pool.ha_pause}", style="bold yellow"))
    if pool.awaited:
        parts.append(Text(view.awaited_hosts_notice(pool.awaited), style="bold red"))
    parts += [Text(f"  {line}", style="yellow") for line in pool.pending_restarts]
    if stranded := [row for row in pool.vms if row.is_lost][:VMS_SHOWN_MAX]:
        lines = [
            f"  {row.name} was {row.power_state} on {row.host}, which does not respond"
            for row in stranded
        ]
        lines.append(f"  Run `vmpool why {stranded[0].host}` to see how to start them elsewhere.")
        parts += [Text(line, style="red") for line in lines]
    if pool.tasks:
        parts += [Text(), Text(f"Running tasks: {len(pool.tasks)}", style="bold")]
        parts.append(task_table(pool.tasks[:VMS_SHOWN_MAX], terminal))
    return Group(*parts)  # type: ignore[arg-type]  # all parts are renderable


def _fault_tolerance_lines(pool: view.PoolView) -> list[Text]:
    """Return the failed masters, and the leader's warnings about the quorum and failovers."""
    parts: list[Text] = []
    for master_name, why in pool.failing_masters.items():
        text = f"The master on {master_name} has failed: {why}. {FAILED_MASTER_ADVICE}"
        parts.append(Text(text, style="bold red"))
    for master_name in pool.departed_masters:
        text = f"{master_name} has left the pool, and no other machine has replaced it as a master."
        parts.append(Text(text, style="bold red"))
    if pool.fault_tolerance.get("quorum_level") == "warning":
        parts.append(Text(pool.fault_tolerance["quorum"], style="bold red"))
    if pool.fault_tolerance.get("is_degraded") == "true":
        parts.append(Text(pool.fault_tolerance["failover"], style="yellow"))
    return parts


def _alert_lines(counts: Mapping[str, int]) -> list[Text]:
    if not counts:
        return []
    names = ", ".join([*counts][:ALERTS_SHOWN_MAX]) + (", …" * (len(counts) > ALERTS_SHOWN_MAX))
    text = f"{sum(counts.values())} active: {names}. See `vmpool alert list --active`."
    return [Text.assemble(("Alerts  ", "bold"), (text, "yellow"))]


def _host_table(pool: view.PoolView) -> object:
    if not pool.hosts:
        return Text("No hosts yet. Add one with `vmpool host add UUID`.", style="dim")
    listing = table("HOST", "STATE", "VMS", "MEMORY RESERVED", "", right=("VMS",))
    for row in pool.hosts:
        share = row.reserved_memory / row.memory_total if row.memory_total else 0.0
        amounts = f"{format_size(row.reserved_memory)} of {format_size(row.memory_total)}"
        listing.add_row(
            Text(row.name),
            state_text(row.state, row.status),
            str(row.vms),
            usage_bar(share),
            amounts,
        )
    return listing


def _vm_counts(pool: view.PoolView) -> Text:
    counts = pool.vms_by_state
    words: list[tuple[str, str] | str] = [("VMs  ", "bold")]
    if not counts:
        words.append(("none yet: create one with `vmpool vm install NAME --iso FILE`", "dim"))
    order = ("Running", "Paused", "Suspended", "Halted", "on an unreachable host")
    for number, state in enumerate(state for state in order if counts.get(state)):
        style = STATE_STYLES.get(state, "bold red")
        words += [("  ·  " if number else "", "dim"), (f"{counts[state]} {state}", style)]
    kinds = {
        "template": sum(row.is_template for row in pool.vms),
        "snapshot": sum(row.is_snapshot for row in pool.vms),
    }
    others = [f"{count} {kind}{'s' if count > 1 else ''}" for kind, count in kinds.items() if count]
    if others:
        words.append((f"   and {', '.join(others)}", "dim"))
    return Text.assemble(*words)
