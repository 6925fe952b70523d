"""A protected pool, and the results of its daily forecasts."""

from typing import Any, Final

import msgspec

from pool_master.core.log.ha_events import FailoverForecastCompleted, FailoverForecastFailed
from shared.forecast.results import CaseForecast, CaseKind, Forecast, VmForecast
from shared.forecast.summary import summarize
from shared.xenapi.jobs import ForecastJob
from tests.support.facts import POOL, a_pool
from tests.support.jobs import queued_jobs
from tests.support.spec import Example, given
from tests.unit.pool_master.core.ha.restarts import ENABLED, guest, vm_ref

HOUR_S: Final = 3_600
DAY_S: Final = 24 * HOUR_S
NAMES: Final = ("db", "web")


def a_protected_pool() -> Example:
    vms = (event for name in NAMES for event in guest(name, name_label=name))
    return given(*a_pool(3), ENABLED, *vms)


def outcome(name: str, downtime_s: float | None, rto_s: int = 0, **values: Any) -> VmForecast:
    values = {"priority": "restart", "host": "host-1", "restart_s": downtime_s} | values
    return VmForecast(vm=vm_ref(name), name=name, downtime_s=downtime_s, rto_s=rto_s, **values)


def case(name: str, *vms: VmForecast, **values: Any) -> CaseForecast:
    machines = tuple(name.split("+"))
    kind = CaseKind.TOGETHER if len(machines) > 1 else CaseKind.MACHINE
    values = {"is_tolerated": True} | values
    return CaseForecast(name=name, kind=kind, machines=machines, vms=vms, **values)


def report_of(*cases: CaseForecast, error: str = "", **values: Any) -> str:
    forecast = Forecast(pool=POOL, sequence=1, time_us=1, cases=cases, **values)
    return msgspec.json.encode(summarize(forecast, error)).decode()


def next_day(example: Example, *cases: CaseForecast, **values: Any) -> list[str]:
    """End tomorrow's forecast with this result, and return the names of the new alerts."""
    (job,) = queued_jobs(example.after(DAY_S), ForecastJob)
    known = len(example.log)
    example.when_called("task.end_job", job.id, "", [], report_of(*cases, **values)).then_apply()
    summary, *alerts = (x.event for x in example.log[known:])
    assert isinstance(
        summary, FailoverForecastFailed if "error" in values else FailoverForecastCompleted
    )
    assert queued_jobs(example, ForecastJob) == []
    return [getattr(alert, "name", "") for alert in alerts]
