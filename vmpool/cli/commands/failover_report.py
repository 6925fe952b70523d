"""Builds the report of a past failover from a log replica, for `vmpool ha report`."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from pool_master.core.ha.daily_forecast import CaseOutcome, outcomes_by_vm
from pool_master.core.recovery.timeline import SECOND_US, FailoverTimeline, HostFailure, VmOutage
from pool_master.core.state.ha.forecast import ForecastState
from pool_master.shell.audit.failovers import PastFailover, past_failovers, replay_failover
from pool_master.shell.log.replica import LogReplica, LogReplicaError
from shared.forecast.summary import case_label, vm_key
from shared.protocol.codec import EPOCH, DecodeError, datetime_from_us
from vmpool.client.errors import NotFound, OperationError

Report = dict[str, Any]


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


async def list_failovers(path: Path, until: dict[str, int], limit: int) -> list[Report]:
    """Return the ID, time and number of stopped VMs of the latest failovers, newest first."""
    listed: list[Report] = []
    async with _open_replica(path) as replica:
        async for failover in past_failovers(replica, **until):
            first = failover.first
            time_text = _iso_time(first.time_us)
            listed.append({"id": first.sequence, "time": time_text, "vms": failover.stopped_vms})
            if len(listed) == limit:
                break
    return listed


async def load_report(path: Path, wanted: int, until: dict[str, int]) -> Report:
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
    # The forecast simulates only the death of hosts.
    is_predicted = not any(host.is_storage_loss for host in timeline.hosts)
    predictions = outcomes_by_vm(forecast.summary.machines if is_predicted else ())
    outages = sorted(
        timeline.outages, key=lambda x: (x.restarted_us is None, x.restarted_us, x.name)
    )
    return {
        "id": failover.first.sequence,
        "time": _iso_time(began_us),
        "observed_s": _since(began_us, timeline.ended_us),
        "forecast_time": None
        if forecast.completed_at == EPOCH
        else forecast.completed_at.isoformat(),
        "hosts": [_host_row(host, began_us, forecast) for host in timeline.hosts],
        "elections": [
            {"master": x.master, "at_s": _since(began_us, x.at_us)}
            for x in timeline.elections
            if x.at_us >= began_us
        ],
        "vms": [_vm_row(x, predictions.get(vm_key(x.vm))) for x in outages],
    }


def _host_row(host: HostFailure, began_us: int, forecast: ForecastState) -> Report:
    cases = () if host.is_storage_loss else forecast.summary.machines
    case = next((x for x in cases if x.name == case_label(host.name)), None)
    return {
        "name": host.name,
        "at_s": _since(began_us, host.failed_us),
        "is_time_known": host.is_time_known,
        "detection_s": _since(host.failed_us, host.detected_us),
        "fencing_s": _since(host.failed_us, host.fenced_us),
        "return_s": _since(host.failed_us, host.returned_us),
        "evidence": host.evidence,
        "is_storage_loss": host.is_storage_loss,
        "forecast": case and {"detection_s": case.detection_s, "fencing_s": case.fencing_s},
    }


def _vm_row(outage: VmOutage, prediction: CaseOutcome | None) -> Report:
    """Return a VM's row. A prediction counts only if the VM was on the same host at that time."""
    forecast = None
    if prediction is not None and prediction.case == case_label(outage.host):
        names = ("restart_s", "downtime_s", "is_boot_assumed", "is_delayed")
        forecast = {name: getattr(prediction.outcome, name) for name in names}
        if prediction.outcome.is_delayed:
            forecast["restart_s"] = None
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
