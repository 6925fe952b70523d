"""`vmpool ha report` and `vmpool ha daily-forecast`: measured and predicted failover times."""

import json
import time
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from rich.text import Text

from shared.protocol.codec import datetime_to_us
from shared.schedules.time_zones import format_time
from vmpool.client.errors import OperationError
from vmpool.client.log_location import locate_log
from vmpool.client.options import JsonFlag, options_of, pool_session
from vmpool.client.output.render import Terminal, table
from vmpool.client.pool_client import PoolClient
from vmpool.client.tables import read_tables

LISTED_FAILOVERS_MAX: Final = 100
POLL_INTERVAL_S: Final = 1.0
FORECAST_TIMEOUT_S: Final = 2 * 3_600

Report = dict[str, Any]


def report(
    context: typer.Context,
    failover: Annotated[
        int,
        typer.Argument(
            metavar="[ID]",
            help="ID from --list. Default: the last failover, or the last one before --at.",
            min=0,
            show_default=False,
        ),
    ] = 0,
    *,
    as_list: Annotated[bool, typer.Option("--list", help="List the failovers instead.")] = False,
    config: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Configuration file of a master.")
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Show the timeline of a past failover, beside the daily forecast that preceded it.

    The command reads a master's log replica, so run it as root on a machine with a master. It also
    works while the pool has no leader.
    """
    import asyncio

    from vmpool.cli.commands.failover_report import list_failovers, load_report

    terminal, options = Terminal(is_json=as_json), options_of(context)
    path = locate_log(options.data, config).replica_path
    until = _parse_until(options.at)
    if as_list:
        _print_list(terminal, asyncio.run(list_failovers(path, until, LISTED_FAILOVERS_MAX)))
        return
    with terminal.track_task("Replaying the event log"):
        found = asyncio.run(load_report(path, failover, until))
    if terminal.is_json:
        terminal.print_json(found)
    else:
        _print_report(terminal, found)


def _parse_until(at: str) -> dict[str, int]:
    """Return the arguments of `past_failovers` for the value of --at."""
    if not at or at.isdecimal():
        return {"until_sequence": int(at or 0)}
    return {"until_us": max(1, datetime_to_us(datetime.fromisoformat(at)))}


def _display_time(iso_time: str) -> str:
    return format_time(datetime.fromisoformat(iso_time), seconds=True)


def _print_list(terminal: Terminal, failovers: list[Report]) -> None:
    if terminal.is_json:
        terminal.print_json(failovers)
    elif not failovers:
        terminal.print_text("No failovers.", "dim")
    else:
        listing = table("ID", "TIME", "STOPPED VMS", right=("ID", "STOPPED VMS"))
        for each in failovers:
            listing.add_row(str(each["id"]), _display_time(each["time"]), str(each["vms"]))
        terminal.out.print(listing)
        if len(failovers) == LISTED_FAILOVERS_MAX:
            terminal.print_note("Use --at TIME to list older failovers.")


def _print_report(terminal: Terminal, found: Report) -> None:
    terminal.print_text(f"Failover {found['id']} at {_display_time(found['time'])}", "bold")
    terminal.print_text(found["summary"])
    for at_s, text in found["steps"]:
        terminal.print_text(f"{at_s:7.1f} s  {text}")
    times = ("RESTART", "RESPONSE", "RTO")
    listing = table("VM", "HOST", *times, "NOTES", right=times)
    for vm in found["vms"]:
        forecast = vm["forecast"]
        waits = ", ".join(f"{cause} {s:.0f} s" for cause, s in vm["waits"].items() if s >= 1)
        listing.add_row(
            Text(vm["name"]),
            Text(vm["restarted_on"] or "-"),
            _compare(vm["restart_s"], forecast, "restart_s"),
            _compare(vm["response_s"], forecast, "downtime_s"),
            Text(_seconds(vm["rto_s"] or None), style="red" if vm["misses_objective"] else ""),
            Text(vm["obstacle"], style="red") if vm["obstacle"] else Text(waits),
        )
    if found["vms"]:
        terminal.out.print(listing)
    for note in found["notes"]:
        terminal.print_text(note, "dim")


def _compare(measured_s: float | None, forecast: Report | None, key: str) -> str:
    """Return a measured time, followed by the predicted one in parentheses if there is one."""
    if forecast is None:
        return _seconds(measured_s)
    missing = "delayed" if forecast.get("is_delayed") else "down"
    return f"{_seconds(measured_s)} ({_seconds(forecast[key], missing=missing)})"


def _seconds(value: float | None, missing: str = "-") -> str:
    return missing if value is None else f"{value:.0f} s"


def daily_forecast(
    context: typer.Context,
    *,
    refresh: Annotated[
        bool, typer.Option("--refresh", help="Run the daily forecast now, and wait for it.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Show the result of the pool's last daily failover forecast.

    The exit status is 1 if the last run failed. `vmpool ha forecast` shows all cases and reasons.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        (pool,) = client.call("pool.get_all")
        if refresh:
            with terminal.track_task("Failover forecast"):
                _refresh(client, pool)
        entries = client.call("pool.ha_get_forecast")
        summary, records = entries.pop(pool), read_tables(client, {"vm": ["name_label"]})["vm"]
        problem = _last_problem(client) if summary["status"] == "failed" else ""
    vms = [{"name": records[x]["name_label"], **entries[x]} for x in entries if x in records]
    vms.sort(key=lambda vm: ("risk" not in vm, vm["name"]))
    summary["assumptions"] = summary["assumptions"].splitlines()
    if terminal.is_json:
        terminal.print_json({**summary, "vms": vms})
    else:
        _print_forecast(terminal, summary, vms)
    if problem:
        raise OperationError(f"the last daily failover forecast failed: {problem}")


def _last_problem(client: PoolClient) -> str:
    """Return why the last forecast failed. The event is hidden from a scoped role."""
    end = int(client.call("event.get_current_id")) + 1
    query = {"type": "FailoverForecastFailed", "before": str(end), "limit": "1"}
    details = [json.loads(event["detail"]) for event in client.call("event.get_log", query)]
    return str(details[0]["error"]) if details else "ask a pool-operator for the reason"


def _refresh(client: PoolClient, pool: str) -> None:
    """Request a forecast, and wait until it has ended."""
    client.call("pool.ha_request_forecast")
    deadline = time.monotonic() + FORECAST_TIMEOUT_S
    while client.call("pool.ha_get_forecast")[pool]["is_requested"] == "true":
        if time.monotonic() > deadline:
            raise OperationError(
                f"the forecast has not ended after {FORECAST_TIMEOUT_S} s. Check `vmpool task "
                "queue`, and that vmpool-machine runs on the leader's machine"
            )
        time.sleep(POLL_INTERVAL_S)


def _print_forecast(terminal: Terminal, summary: Report, vms: list[Report]) -> None:
    if not summary["time"]:
        terminal.print_text("No daily forecast has a result yet. It requires high availability.")
        return
    terminal.print_text(
        f"Forecast of {_display_time(summary['time'])}: {summary['cases']} cases simulated, "
        f"{summary['cases_skipped']} left out."
    )
    listing = table("VM", "HOST", "DOWNTIME", "RISK", right=("DOWNTIME",))
    for vm in vms:
        downtime = "delayed" if vm.get("is_delayed") == "true" else vm.get("downtime_s", "-")
        risk = f"{vm['risk'].replace('-', ' ')} (case {vm['risk_case']})" if "risk" in vm else ""
        listing.add_row(
            Text(vm["name"]),
            Text(vm.get("host", "-")),
            f"{downtime} s" if downtime.isdecimal() else downtime or "stays down",
            Text(risk, style="red"),
        )
    if vms:
        terminal.out.print(listing)
    for assumption in summary["assumptions"]:
        terminal.print_text(assumption, "dim")
