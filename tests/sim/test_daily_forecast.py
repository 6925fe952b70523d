"""The daily forecast alerts only about changes, when its results come from real simulations."""

from typing import Final

import msgspec
import pytest

from pool_master.core.ha import daily_forecast as daily
from pool_master.core.log import events as ev
from shared.forecast.results import ForecastRequest
from shared.forecast.summary import summarize
from shared.xenapi.jobs import ForecastJob
from tests.support.controllers import run_until_stable
from tests.support.forecast_pools import pool_events
from tests.support.jobs import queued_jobs
from tests.support.spec import Example, given
from vmpool.simulator.forecast.run import make_forecast
from vmpool.simulator.runs.incident import Incident

pytestmark = pytest.mark.nightly

DAY_S: Final = 86_400


def next_day(example: Example) -> list[str]:
    """Run tomorrow's forecast on the example's state, and return the names of all its alerts."""
    run_until_stable(example.after(DAY_S), daily.decide_overdue_forecast)
    (job,) = queued_jobs(example, ForecastJob)
    forecast = make_forecast(Incident(example.pool), ForecastRequest(log="", time_limit_s=0))
    assert not any(case.defects for case in forecast.cases)
    result = msgspec.json.encode(summarize(forecast)).decode()
    example.when_called("task.end_job", job.id, "", [], result).then_apply()
    return [x.name for x in example.pool.alerts.values() if x.name.startswith("HA_FORECAST")]


def test_seven_quiet_days_raise_no_alert_and_a_harmful_change_raises_one() -> None:
    # The VM "web" needs about 55 s, so the start delay of "db" makes it miss its objective.
    vms = [("db", "a", {}), ("web", "a", {"order": 1, "other_config": {"rto-s": "60"}})]
    example = given(*pool_events(("a", "b", "c"), vms, timeout_s=10))
    for _ in range(7):
        assert next_day(example) == []
    db = Incident(example.pool).vm("db").ref
    example.record([ev.FieldSet(object_class="VM", ref=db, field="start_delay", value=20)])
    for _ in range(2):
        assert next_day(example) == ["HA_FORECAST_AT_RISK"]
    example.record([ev.FieldSet(object_class="VM", ref=db, field="start_delay", value=0)])
    assert next_day(example) == ["HA_FORECAST_AT_RISK", "HA_FORECAST_OK"]
