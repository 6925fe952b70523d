"""`vmpool ha report` and `vmpool ha daily-forecast`: measured and predicted failover times."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from rich.text import Text

from pool_master.core.ha.daily_forecast import CaseOutcome, outcomes_by_vm
from pool_master.core.log.ha_events import FailoverForecastFailed
from pool_master.core.recovery.timeline import SECOND_US, FailoverTimeline, HostFailure, VmOutage
from pool_master.core.state.forecast import ForecastState
from pool_master.shell.log.failovers import PastFailover, past_failovers, replay_failover
from pool_master.shell.log.replica import LogReplica, LogReplicaError
from shared.protocol.codec import EPOCH, DecodeError, datetime_from_us, datetime_to_us
from shared.protocol.forecast_summary import case_label, vm_key
from shared.protocol.time_zones import format_time
from vmpool.client.errors import NotFound, OperationError
from vmpool.client.log_location import locate_log
from vmpool.client.options import JsonFlag, options_of, pool_session
from vmpool.client.output.render import Terminal, table
from vmpool.client.pool_client import PoolClient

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
    terminal, options = Terminal(is_json=as_json), options_of(context)
    path = locate_log(options.data, config).replica_path
    until = _parse_until(options.at)
    if as_list:
        _print_list(terminal, asyncio.run(_list_failovers(path, until)))
        return
    with terminal.track_task("Replaying the event log"):
        found = asyncio.run(_load_report(path, failover, until))
    if terminal.is_json:
        terminal.print_json(found)
    else:
        _print_report(terminal, found)


def _parse_until(at: str) -> dict[str, int]:
    """Return the arguments of `past_failovers` for the value of --at."""
    if not at or at.isdecimal():
        return {"until_sequence": int(at or 0)}
    return {"until_us": max(1, datetime_to_us(datetime.fromisoformat(at)))}


@asynccontextmanager
async def _open_replica(path: Path) -> AsyncIterator[LogReplica]:
    """Open an existing log replica, and convert the errors of reading it to OperationError."""
    try:
        await asyncio.to_thread(path.stat)  # SQLite does not say why it cannot open a file.
        replica = await LogReplica.open_read_only(path)
        try:
            yield replica
        finally:
            await replica.close()
    except (LogReplicaError, DecodeError) as error:
        raise OperationError(
            f"cannot read the log replica {path}: {error}. Check it with `vmpool log verify`, or "
            "run this command on another master"
        ) from error
    except OSError as error:
        raise OperationError(
            f"cannot open the log replica {path}: {error.strerror}. Run this command as root on a "
            "machine with a master"
        ) from error


async def _list_failovers(path: Path, until: dict[str, int]) -> list[Report]:
    listed: list[Report] = []
    async with _open_replica(path) as replica:
        async for failover in past_failovers(replica, **until):
            first = failover.first
            time_text = _iso_time(first.time_us)
            listed.append({"id": first.sequence, "time": time_text, "vms": failover.stopped_vms})
            if len(listed) == LISTED_FAILOVERS_MAX:
                break
    return listed


async def _load_report(path: Path, wanted: int, until: dict[str, int]) -> Report:
    """Return the report of the failover with this ID, or of the last one if it is 0."""
    async with _open_replica(path) as replica:
        found = past_failovers(replica, **({"until_sequence": wanted} if wanted else until))
        failover = await anext(found, None)
        if failover is not None and wanted in {0, failover.first.sequence}:
            return build_report(failover, *await replay_failover(replica, failover))
    if wanted:
        raise NotFound(f"no failover has the ID {wanted}: see `vmpool ha report --list`")
    period = " before that time" if any(until.values()) else ""
    raise NotFound(f"the event log has no failover{period}: no host has failed with running VMs")


def build_report(
    failover: PastFailover, timeline: FailoverTimeline, forecast: ForecastState
) -> Report:
    """Return the report as JSON values.

    `at_s` is the time since the first failure. All other times are seconds since the failure of the
    host concerned, or None if the step did not happen.
    """
    began_us = min((host.failed_us for host in timeline.hosts), default=failover.first.time_us)
    predictions = outcomes_by_vm(forecast.summary.machines)
    outages = sorted(
        timeline.outages, key=lambda x: (x.restarted_us is None, x.restarted_us, x.name)
    )
    return {
        "id": failover.first.sequence,
        "time": _iso_time(began_us),
        "observed_s": _since(began_us, timeline.ended_us),
        "forecast_time": None if forecast.made_at == EPOCH else forecast.made_at.isoformat(),
        "hosts": [_host_row(host, began_us, forecast) for host in timeline.hosts],
        "elections": [
            {"master": x.master, "at_s": _since(began_us, x.at_us)}
            for x in timeline.elections
            if x.at_us >= began_us
        ],
        "vms": [_vm_row(x, predictions.get(vm_key(x.vm))) for x in outages],
    }


def _host_row(host: HostFailure, began_us: int, forecast: ForecastState) -> Report:
    case = next((x for x in forecast.summary.machines if x.name == case_label(host.name)), None)
    return {
        "name": host.name,
        "at_s": _since(began_us, host.failed_us),
        "is_time_known": host.is_time_known,
        "detection_s": _since(host.failed_us, host.detected_us),
        "fencing_s": _since(host.failed_us, host.fenced_us),
        "return_s": _since(host.failed_us, host.returned_us),
        "evidence": host.evidence,
        "forecast": case and {"detection_s": case.detection_s, "fencing_s": case.fencing_s},
    }


def _vm_row(outage: VmOutage, prediction: CaseOutcome | None) -> Report:
    """Return a VM's row. A prediction counts only if the VM was on the same host at that time."""
    forecast = None
    if prediction is not None and prediction.case == case_label(outage.host):
        names = ("restart_s", "downtime_s", "is_boot_assumed")
        forecast = {name: getattr(prediction.outcome, name) for name in names}
    downtime_s, rto_s = outage.downtime_s, outage.objective_s
    return {
        "name": outage.name,
        "uuid": outage.uuid,
        "priority": outage.priority,
        "host": outage.host,
        "restarted_on": outage.restarted_on,
        "restart_s": _since(outage.down_us, outage.restarted_us),
        "response_s": _since(outage.down_us, outage.responded_us),
        "rto_s": rto_s,
        "misses_objective": rto_s > 0 and (downtime_s is None or downtime_s > rto_s),
        "waits": {wait.cause: wait.seconds for wait in outage.waits},
        "obstacle": outage.obstacle,
        "forecast": forecast,
    }


def _since(began_us: int, at_us: int | None) -> float | None:
    return None if at_us is None else round((at_us - began_us) / SECOND_US, 1)


def _iso_time(time_us: int) -> str:
    return datetime_from_us(time_us).isoformat(timespec="seconds")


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
    for at_s, text in sorted(_steps(found), key=lambda step: step[0]):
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
    for note in _notes(found):
        terminal.print_text(note, "dim")


def _steps(found: Report) -> Iterator[tuple[float, str]]:
    """Yield (seconds since the first failure, description) for the hosts and the elections."""
    for host in found["hosts"]:
        name, forecast = host["name"], host["forecast"] or {}
        if host["is_time_known"]:
            yield host["at_s"], f"{name} failed"
        for key, text in (
            ("detection_s", f"the failure of {name} was detected"),
            ("fencing_s", f"{name} was declared dead: {host['evidence']}"),
            ("return_s", f"{name} was live again"),
        ):
            if host[key] is not None:
                predicted = f" (forecast: {forecast[key]} s)" if forecast.get(key) else ""
                yield host["at_s"] + host[key], text + predicted
    for election in found["elections"]:
        yield election["at_s"], f"{election['master']} became the leader"


def _compare(measured_s: float | None, forecast: Report | None, key: str) -> str:
    """Return a measured time, followed by the predicted one in parentheses if there is one."""
    if forecast is None:
        return _seconds(measured_s)
    return f"{_seconds(measured_s)} ({_seconds(forecast[key], missing='down')})"


def _seconds(value: float | None, missing: str = "-") -> str:
    return missing if value is None else f"{value:.0f} s"


def _notes(found: Report) -> Iterator[str]:
    vms = found["vms"]
    if missed := [vm["name"] for vm in vms if vm["misses_objective"]]:
        yield f"Missed the recovery time objective: {', '.join(missed)}."
    if found["forecast_time"] is None:
        yield "No daily forecast preceded this failover."
    else:
        single = ", which assumes a single failure" if len(found["hosts"]) > 1 else ""
        made = _display_time(found["forecast_time"])
        yield f"Times in parentheses are from the forecast of {made}{single}."
    if unknown := [host["name"] for host in found["hosts"] if not host["is_time_known"]]:
        yield (
            f"The event log does not show when {', '.join(unknown)} failed. The times count from "
            "the detection, so the real downtime was longer."
        )
    if any(vm["restart_s"] is not None and vm["response_s"] is None for vm in vms):
        yield "A response is recorded only from a guest agent, or from a probed ready-port."
    if any(vm["restart_s"] is None for vm in vms):
        yield f"The report covers the first {found['observed_s']:.0f} s after the failure."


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
        summary, records = entries.pop(pool), client.call("VM.get_all_records")
        problem = _last_problem(client) if summary["status"] == "failed" else ""
    vms = [{"name": records[x]["name_label"], **entries[x]} for x in entries if x in records]
    vms.sort(key=lambda vm: ("risk" not in vm, vm["name"]))
    if terminal.is_json:
        terminal.print_json({**summary, "vms": vms})
    else:
        _print_forecast(terminal, summary, vms)
    if problem:
        raise OperationError(f"the last daily failover forecast failed: {problem}")


def _last_problem(client: PoolClient) -> str:
    """Return why the last forecast failed. The event is hidden from a scoped role."""
    end = int(client.call("event.get_current_id")) + 1
    query = {"type": FailoverForecastFailed.__name__, "before": str(end), "limit": "1"}
    details = [json.loads(event["detail"]) for event in client.call("event.get_log", query)]
    return str(details[0]["problem"]) if details else "ask a pool-operator for the reason"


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
        f"{summary['cases_left_out']} left out."
    )
    listing = table("VM", "HOST", "DOWNTIME", "RISK", right=("DOWNTIME",))
    for vm in vms:
        downtime = vm.get("downtime_s", "-")
        risk = f"{vm['risk'].replace('-', ' ')} (case {vm['risk_case']})" if "risk" in vm else ""
        listing.add_row(
            Text(vm["name"]),
            Text(vm.get("host", "-")),
            f"{downtime} s" if downtime.isdecimal() else downtime or "stays down",
            Text(risk, style="red"),
        )
    if vms:
        terminal.out.print(listing)
