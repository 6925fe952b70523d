"""The daily failover forecast: when it is due, and which alerts its result causes.

The forecast is an entry of the job queue, and its result is one `FailoverForecastCompleted` event.
The leader compares the VMs at risk with those of the previous result, and raises at most one alert
about the difference. That alert concerns the pool, so scoped roles cannot read its names (I32).

Safety: while HA is enabled, only a result can end a risk. A run that fails, skips the VM's case, or
never starts leaves the known risks as they are. A run that fails or never starts also raises an
alert.

The job yields to real failures, a paused HA and rolling updates. The summary has room for 3,500 VMs
and 150 hosts. A missed objective ends with a margin of 5 % or 2 s. If a run is two hours late, the
leader records a request for it. The run counts as failed ten hours after that request. Counting
from the due time would raise false alerts, since that can be long past after an update. Scoped
users get their own entries from `pool.ha_get_forecast`.

See docs/design/placement.md#the-forecast.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Final, NamedTuple

import msgspec

from pool_master.core.ha.planner import ALIVE, RESTART, is_protected
from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.log.ha_events import (
    FailoverForecastCompleted,
    FailoverForecastFailed,
    FailoverForecastRequested,
)
from pool_master.core.rules.calls import call
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.schema.datamodel import STRING, command, map_of, query
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.derived import cached, vms_where
from pool_master.core.state.ha.forecast import NO_FORECAST
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.forecast.summary import (
    PREDICTIONS_MAX,
    PROBLEM_CHARACTERS_MAX,
    RISKS_MAX,
    CaseSummary,
    ForecastReport,
    VmPrediction,
    case_checksum,
    truncate_cases,
    vm_key,
)
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import MessageClass, Role
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.jobs import ForecastJob
from shared.xenapi.refs import HostRef, derive

INTERVAL: Final = timedelta(days=1)
# Only the first of several consecutive failures is retried this early.
RETRY_DELAY: Final = timedelta(hours=1)
# No scheduled run starts until some protected VM has run for this long, so that the forecast does
# not compete with the start of a pool.
STARTUP_DELAY: Final = timedelta(minutes=15)
# The leader records a request for a scheduled run that has been due for this long. The delay exceeds
# the longest run, because a request restarts the job.
REQUEST_AFTER: Final = timedelta(hours=2)
# A run that has not ended this long after its request counts as failed.
OVERDUE_AFTER: Final = timedelta(hours=10)
LISTED_VMS_MAX: Final = 10
# Seed of derived IDs: do not reword.
_JOB_PURPOSE: Final = "failover forecast {:.6f} {:.6f}"


class CaseOutcome(NamedTuple):
    """A VM's outcome, with the `name` and `machines` of the `CaseSummary` that has it."""

    case: str
    outcome: VmPrediction
    machines: tuple[int, ...]

    @property
    def stays_down(self) -> bool:
        """Whether the VM is not restarted. Otherwise it is delayed, or misses its objective."""
        return self.outcome.downtime_s is None and not self.outcome.is_delayed


# --- scheduling


def forecast_jobs(pool: Pool, now: datetime) -> Iterator[tuple[ForecastJob, int]]:
    """Yield (job, concurrency limit) if a forecast is due and nothing postpones it.

    The job leaves the queue when a failover begins, which stops its worker.
    """
    due_at = _due_at(pool)
    if due_at is not None and due_at <= now and not _postponement(pool):
        state = pool.record.forecast
        times = state.attempted_at.timestamp(), state.requested_at.timestamp()
        job_id = derive(pool.record.uuid, _JOB_PURPOSE.format(*times))
        needs_pairs = pool.record.ha_host_failures_to_tolerate > 1
        job = ForecastJob(
            id=job_id,
            name="Failover forecast",
            lane="forecast",
            needs_pairs=needs_pairs,
            sequence=pool.sequence,
        )
        yield job, 1


def _due_at(pool: Pool) -> datetime | None:
    """Return when the next forecast is due, or None if the pool needs none."""
    state = pool.record.forecast
    if not pool.record.ha_enabled:
        return None
    if state.requested_at != EPOCH:
        return state.requested_at
    boots = [boot for host in pool.hosts if (boot := _first_boot(pool, host))]
    has_failover = boots and len(pool.hosts) > 1
    if not (has_failover or state.summary.machines or state.summary.risks or state.failures):
        return None
    due_at = state.attempted_at + (RETRY_DELAY if state.failures == 1 else INTERVAL)
    return max(due_at, min(boots, default=EPOCH) + STARTUP_DELAY)


@cached
def _first_boot(pool: Pool, host: HostRef) -> datetime | None:
    """Return the earliest boot time of the host's protected guests, or None if it has none."""
    vms = (pool.vms[ref] for ref in pool.residents_of(host))
    return min(
        (x.booted_at for x in vms if x.power_state in ALIVE and is_protected(x)), default=None
    )


def _protected_vms(pool: Pool) -> list[Vm]:
    return [vm for vm in vms_where(pool, _has_restart_priority) if is_protected(vm)]


def _has_restart_priority(vm: Vm) -> bool:
    return vm.config.ha_restart_priority == RESTART


def _postponement(pool: Pool) -> str:
    """Return why a forecast must not run now, or "" if it may."""
    if pool.record.software_update:
        return "the pool is being updated"
    if down := [x.name_label for x in pool.hosts.values() if not pool.is_reachable(x.ref)]:
        return f"these hosts are not live: {join_truncated(down, LISTED_VMS_MAX)}"
    hosts = pool.hosts.values()
    if failing := [x.name_label for x in hosts if x.is_unresponsive or x.is_fencing_requested]:
        names = join_truncated(failing, LISTED_VMS_MAX)
        return f"these hosts miss heartbeats or are being fenced: {names}"
    if not pool.record.is_ha_active:
        return "high availability is paused"
    return "" if len(pool.hosts) > 1 else "the pool has only one host"


def decide_overdue_forecast(pool: Pool, context: Context) -> list[Event]:
    """Return a request for a forecast that is late, or a failure if a requested one is overdue.

    The failure counts from the request, because the due time can be long past when the job first
    enters the queue: for example, after an update, or when an old VM becomes protected. The result
    is empty while the clock is in doubt, or the pool is being updated.
    """
    due_at = _due_at(pool)
    if due_at is None or pool.record.retention_hold or pool.record.software_update:
        return []
    if pool.record.forecast.requested_at == EPOCH:
        is_overdue = context.now >= due_at + REQUEST_AFTER
        return [FailoverForecastRequested(pool=pool.record.ref)] if is_overdue else []
    if context.now < due_at + OVERDUE_AFTER:
        return []
    reason = _postponement(pool) or "vmpool-machine on the leader's machine has not run the job"
    return end_forecast(pool, context, error=f"it is overdue, because {reason}")


@call(command, role=Role.POOL_OPERATOR, errors=(OperationNotAllowed.code,))
def ha_request_forecast(pool: Pool) -> list[Event]:
    """vmpool extension: queue the daily failover forecast now.

    The call returns immediately. `ha_get_forecast` returns the result. The call fails if high
    availability is off or paused, a host is unresponsive or not live, the pool has only one host,
    or the machines have different versions. See
    docs/how-to/high-availability.md#daily-failover-forecast.
    """
    reason = _postponement(pool) if pool.record.ha_enabled else "high availability is off"
    if reason:
        raise OperationNotAllowed(f"no failover forecast can be made now, because {reason}")
    is_requested = pool.record.forecast.requested_at != EPOCH
    return [] if is_requested else [FailoverForecastRequested(pool=pool.record.ref)]


# --- the result


def end_forecast(pool: Pool, context: Context, *, error: str, result: str = "") -> list[Event]:
    """Return the event that records the end of a forecast, and the alerts about any change.

    Args:
        error: why the forecast failed, or "" if it has a result.
        result: a `ForecastReport` as JSON. An invalid one counts as a failure.
    """
    summary, events = None, list[Event]()
    if not error:
        try:
            report = msgspec.json.decode(result, type=ForecastReport)
        except msgspec.DecodeError as invalid:
            error = f"its result is invalid ({invalid}); report this as a bug in vmpool"
        else:
            known = outcomes_by_vm(pool.record.forecast.summary.risks)
            risks = _current_risks(pool, report, known)
            machines = truncate_cases(report.summary.machines, PREDICTIONS_MAX)
            summary = with_changes(report.summary, machines=machines, risks=_by_case(risks))
            events += _risk_alert(pool, context, known, outcomes_by_vm(summary.risks))
            error = report.error
    ref, has_failed = pool.record.ref, pool.record.forecast.failures > 0
    if summary is not None and not error:
        if has_failed:
            events.append(
                _alert(
                    pool,
                    context,
                    catalog.HA_FORECAST_RECOVERED,
                    "The daily failover forecast works again.",
                )
            )
        return [FailoverForecastCompleted(pool=ref, summary=summary), *events]
    error = error[:PROBLEM_CHARACTERS_MAX]
    if not has_failed:
        text = (
            f"The daily failover forecast has failed: {error.rstrip('.')}. Until it works again, "
            "a change that puts a protected VM at risk may go unnoticed."
        )
        events.append(_alert(pool, context, catalog.HA_FORECAST_FAILED, text))
    return [FailoverForecastFailed(pool=ref, error=error, summary=summary), *events]


def outcomes_by_vm(cases: tuple[CaseSummary, ...]) -> dict[str, CaseOutcome]:
    """Return the first entry of each VM in the cases, by `vm_key`."""
    return {
        vm.key: CaseOutcome(case.name, vm, case.machines)
        for case in reversed(cases)
        for vm in case.vms
    }


def _current_risks(
    pool: Pool, report: ForecastReport, known: dict[str, CaseOutcome]
) -> dict[str, CaseOutcome]:
    """Return the risks of protected VMs after this report, by `vm_key`.

    A VM that has missed its objective stays at risk until it meets the objective by a margin, so
    that a downtime near the limit does not cause an alert every day. A known risk is also retained
    if the VM is down, so that no case includes it, or if its case was left out and still involves
    the VM's host.
    """
    found, risks = outcomes_by_vm(report.summary.risks), {}
    checked = None if report.checked_cases is None else frozenset(report.checked_cases)
    for vm in _protected_vms(pool):
        key = vm_key(vm.ref)
        old, new = known.get(key), found.get(key)
        if new is not None and _is_at_risk(new.outcome, old):
            risks[key] = new
        elif old is not None and vm.power_state not in ALIVE:
            risks[key] = old
        if old is None or checked is None or case_checksum(old.case) in checked:
            continue
        host = pool.hosts.get(vm.resident_on)
        if (
            host is not None
            and case_checksum(host.name_label) in old.machines
            and (old.stays_down or key not in risks)
        ):
            risks[key] = old
    return risks


def _is_at_risk(outcome: VmPrediction, old: CaseOutcome | None) -> bool:
    if outcome.downtime_s is None or outcome.downtime_s > outcome.rto_s:
        return True
    return old is not None and not old.stays_down and old.outcome.rto_s == outcome.rto_s


def _by_case(risks: dict[str, CaseOutcome]) -> tuple[CaseSummary, ...]:
    cases: dict[tuple[str, tuple[int, ...]], list[VmPrediction]] = {}
    for risk in risks.values():
        cases.setdefault((risk.case, risk.machines), []).append(risk.outcome)
    summaries = (
        CaseSummary(name, tuple(x), machines=machines) for (name, machines), x in cases.items()
    )
    return truncate_cases(summaries, RISKS_MAX)


def _risk_alert(
    pool: Pool, context: Context, before: dict[str, CaseOutcome], after: dict[str, CaseOutcome]
) -> list[Event]:
    """Return the alert about new or worse risks, or else about ended ones; none without a change."""
    worse = {
        key: risk
        for key, risk in after.items()
        if key not in before or (risk.stays_down and not before[key].stays_down)
    }
    ended = [key for key in before if key not in after]
    if not (worse or ended):
        return []
    names = {vm_key(vm.ref): vm.config.name_label or vm.uuid for vm in pool.vms.values()}
    sentences = [*_describe_risks(worse, names)]
    if ended:
        listed = join_truncated([names.get(key, "a destroyed VM") for key in ended], LISTED_VMS_MAX)
        sentences.append(f"These VMs are no longer at risk: {listed}.")
    if remaining := [names[key] for key in after if key not in worse]:
        sentences.append(f"Still at risk: {join_truncated(remaining, LISTED_VMS_MAX)}.")
    if after:
        sentences.append("`vmpool ha forecast` gives the reasons.")
    alert_type = (
        catalog.HA_FORECAST_AT_RISK
        if worse
        else catalog.HA_FORECAST_IMPROVED
        if after
        else catalog.HA_FORECAST_OK
    )
    return [_alert(pool, context, alert_type, f"Failover forecast: {' '.join(sentences)}")]


def _describe_risks(risks: dict[str, CaseOutcome], names: dict[str, str]) -> Iterator[str]:
    down = [f"{names[key]} (case {x.case})" for key, x in risks.items() if x.stays_down]
    delayed = [f"{names[key]} (case {x.case})" for key, x in risks.items() if x.outcome.is_delayed]
    late = [
        f"{names[key]} ({x.outcome.downtime_s} s instead of {x.outcome.rto_s} s, case {x.case})"
        for key, x in risks.items()
        if x.outcome.downtime_s is not None
    ]
    for listed, outcome in (
        (down, "stay down"),
        (delayed, "be delayed beyond the end of the simulation"),
        (late, "miss their recovery time objective"),
    ):
        if listed:
            yield f"These protected VMs would {outcome}: {join_truncated(listed, LISTED_VMS_MAX)}."


def _alert(pool: Pool, context: Context, alert_type: AlertType, text: str) -> Event:
    return new_alert_event(
        f"{context.command_id}/{alert_type}",
        alert_type,
        text,
        cls=MessageClass.POOL,
        obj_uuid=pool.record.uuid,
    )


@call(query, returns=map_of(STRING, map_of(STRING, STRING)))
def ha_get_forecast(pool: Pool) -> dict[str, dict[str, str]]:
    """vmpool extension: return the last daily failover forecast, by pool and VM reference.

    The pool's entry has `status` (none, ok, at-risk, or failed if the last run failed), `time`
    (ISO 8601, of the last result), `is_requested`, `cases`, `cases_skipped` and `assumptions`
    (one per line).

    The entry of a protected or best-effort VM describes the failure of the machine `host`:
    `restart_s` and `downtime_s`, which are empty if the VM is still down when the simulation ends,
    `is_delayed` (it may then start later) and `is_boot_assumed`. If the VM is at risk within the
    tolerated failures, `risk` is stays-down, delayed or misses-objective, and `risk_case` names the
    failure.
    """
    state = pool.record.forecast if pool.record.ha_enabled else NO_FORECAST
    has_result, summary = state.completed_at != EPOCH, state.summary
    status = "at-risk" if summary.risks else "ok" if summary.cases else "none"
    entries: dict[str, dict[str, str]] = {
        pool.record.ref: {
            "status": "failed" if state.failures else status,
            "time": state.completed_at.isoformat(timespec="seconds") if has_result else "",
            "is_requested": str(state.requested_at != EPOCH).lower(),
            "cases": str(summary.cases),
            "cases_skipped": str(summary.cases_skipped),
            "assumptions": "\n".join(each.text for each in summary.assumed),
        }
    }
    times, risks = outcomes_by_vm(summary.machines), outcomes_by_vm(summary.risks)
    for ref in pool.vms:
        if entry := _vm_entry(times.get(vm_key(ref)), risks.get(vm_key(ref))):
            entries[ref] = entry
    return entries


def _vm_entry(single: CaseOutcome | None, risk: CaseOutcome | None) -> dict[str, str]:
    entry = {}
    if single is not None:
        entry["host"] = single.case
        is_down = single.outcome.downtime_s is None
        entry["restart_s"] = "" if is_down else str(single.outcome.restart_s)
        entry["downtime_s"] = "" if is_down else str(single.outcome.downtime_s)
        entry["is_delayed"] = str(single.outcome.is_delayed).lower()
        entry["is_boot_assumed"] = str(single.outcome.is_boot_assumed).lower()
    if risk is not None:
        lesser = "delayed" if risk.outcome.is_delayed else "misses-objective"
        entry["risk"] = "stays-down" if risk.stays_down else lesser
        entry["risk_case"] = risk.case
    return entry
