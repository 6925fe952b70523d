"""The daily forecast alerts only when a risk begins or ends, and never hides its own failure."""

import msgspec
import pytest

from pool_master.core.ha import daily_forecast as daily
from pool_master.core.log import events as ev
from pool_master.core.log.clock_events import ClockStepped
from pool_master.core.log.ha_events import (
    HostBecameUnreachable,
    HostUnresponsive,
)
from pool_master.core.schema.sizes import VALUE_BYTES_MAX
from shared.forecast.assumptions import Topic, assume_about
from shared.forecast.results import Forecast
from shared.forecast.summary import summarize
from shared.protocol.codec import encode
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.jobs import ForecastJob
from tests.support.controllers import active_alerts, context_of
from tests.support.facts import HOST_2, POOL
from tests.support.jobs import end_first_job, queued_jobs
from tests.support.spec import Example
from tests.unit.pool_master.core.ha.forecasts import (
    DAY_S,
    HOUR_S,
    a_protected_pool,
    case,
    next_day,
    outcome,
    report_of,
)
from tests.unit.pool_master.core.ha.restarts import ENABLED, vm_ref


def alerts(example: Example) -> list[str]:
    return [x.name for x in example.pool.alerts.values() if x.name.startswith("HA_FORECAST")]


def last_text(example: Example) -> str:
    return [*example.pool.alerts.values()][-1].body


def status(example: Example) -> str:
    return str(example.answer("pool.ha_get_forecast")[POOL]["status"])


def test_a_week_without_changes_is_quiet_and_a_harmful_change_raises_one_alert() -> None:
    example = a_protected_pool()
    for day in range(7):
        assert next_day(example, case("host-1", outcome("db", 60 + day, 90))) == []
    harmed = case("host-1", outcome("db", 120, 90), outcome("web", None))
    assert next_day(example, harmed) == ["HA_FORECAST_AT_RISK"]
    assert "stay down: web (case host-1)" in last_text(example)
    assert "db (120 s instead of 90 s, case host-1)" in last_text(example)
    example.pool.alerts.clear()
    for _ in range(7):
        assert next_day(example, harmed) == []
    assert status(example) == "at-risk"
    assert next_day(example, case("host-1", outcome("web", None))) == ["HA_FORECAST_IMPROVED"]
    assert next_day(example, case("host-1", outcome("web", 40))) == ["HA_FORECAST_OK"]
    assert status(example) == "ok"


def test_a_downtime_that_varies_around_the_objective_raises_one_alert() -> None:
    example = a_protected_pool()
    raised = [
        next_day(example, case("host-1", outcome("db", downtime_s, 60)))
        for downtime_s in (59, 60.2, 59, 61, 58, 50)
    ]
    assert raised == [[], ["HA_FORECAST_AT_RISK"], [], [], [], ["HA_FORECAST_OK"]]


def test_a_vm_that_missed_its_objective_and_now_stays_down_raises_another_alert() -> None:
    example = a_protected_pool()
    assert next_day(example, case("host-1", outcome("db", 70, 60))) == ["HA_FORECAST_AT_RISK"]
    assert next_day(example, case("host-1", outcome("db", None, 60))) == ["HA_FORECAST_AT_RISK"]


def test_a_delayed_vm_is_at_risk_but_does_not_stay_down() -> None:
    example, delayed = a_protected_pool(), case("host-1", outcome("db", None, is_delayed=True))
    assert next_day(example, delayed) == ["HA_FORECAST_AT_RISK"]
    assert "stay down" not in last_text(example)
    entry = example.answer("pool.ha_get_forecast")[vm_ref("db")]
    assert (entry["risk"], entry["is_delayed"], entry["downtime_s"]) == ("delayed", "true", "")
    assert next_day(example, delayed) == []
    assert next_day(example, case("host-1", outcome("db", None))) == ["HA_FORECAST_AT_RISK"]


def test_the_result_has_each_assumption_on_one_short_line() -> None:
    example, names = a_protected_pool(), ["a\n{b}" * 1_000] * 100
    assumed = tuple(x for topic in Topic for x in assume_about(topic, names))
    next_day(example, case("host-1", outcome("db", 40)), assumed=assumed)
    lines = example.answer("pool.ha_get_forecast")[POOL]["assumptions"].splitlines()
    assert len(lines) == len(Topic)
    assert max(map(len, lines)) < 500


def test_only_protected_vms_within_the_tolerated_failures_are_at_risk() -> None:
    best_effort = case("host-1", outcome("web", None, priority="best-effort"))
    untolerated = case("host-1+host-2", outcome("db", None), is_tolerated=False)
    assert next_day(a_protected_pool(), best_effort, untolerated) == []


def test_a_case_that_was_left_out_does_not_end_its_risk() -> None:
    example, single = a_protected_pool(), case("host-1", outcome("db", 40))
    assert next_day(example, single, case("host-1+host-2", outcome("db", None))) == [
        "HA_FORECAST_AT_RISK"
    ]
    assert next_day(example, single, tolerated_skipped=2) == []
    assert example.answer("pool.ha_get_forecast")[vm_ref("db")]["risk"] == "stays-down"
    repaired = case("host-1+host-2", outcome("db", 50))
    assert next_day(example, single, repaired, tolerated_skipped=1) == ["HA_FORECAST_OK"]


def test_a_risk_ends_if_its_case_only_has_a_machine_with_a_similar_name() -> None:
    example, single = a_protected_pool(), case("host-1", outcome("db", 40))
    assert next_day(example, single, case("host-10+host-2", outcome("db", None))) == [
        "HA_FORECAST_AT_RISK"
    ]
    assert next_day(example, single, tolerated_skipped=2) == ["HA_FORECAST_OK"]


def test_a_failed_forecast_raises_one_alert_and_keeps_the_known_risks() -> None:
    example, harmed = a_protected_pool(), case("host-1", outcome("db", None))
    next_day(example, harmed)
    made = example.answer("pool.ha_get_forecast")[POOL]["time"]
    end_first_job(example.after(DAY_S), ForecastJob, "out of memory")
    end_first_job(example.after(HOUR_S), ForecastJob)  # The retry has no result.
    assert queued_jobs(example.after(HOUR_S), ForecastJob) == []
    assert alerts(example) == ["HA_FORECAST_AT_RISK", "HA_FORECAST_FAILED"]
    assert "out of memory" in last_text(example)
    assert (status(example), example.answer("pool.ha_get_forecast")[POOL]["time"]) == (
        "failed",
        made,
    )
    assert next_day(example, harmed) == ["HA_FORECAST_RECOVERED"]


def test_a_violated_invariant_is_a_failure_that_does_not_end_a_risk() -> None:
    example = a_protected_pool()
    next_day(example, case("host-1", outcome("db", None)))
    assert next_day(example, case("host-1", defects=("I1",)), error="a bug") == [
        "HA_FORECAST_FAILED"
    ]
    assert example.pool.record.forecast.summary.risks


def test_a_risk_does_not_end_because_the_vm_is_down() -> None:
    example = a_protected_pool()
    next_day(example, case("host-1", outcome("db", None)))
    example.record([ev.VmPowerStateReset(vm=vm_ref("db"), evidence="test")])
    assert next_day(example, case("host-1", outcome("web", 40))) == []
    assert status(example) == "at-risk"


def test_disabling_ha_ends_the_alerts_and_a_lasting_risk_is_reported_again() -> None:
    example = a_protected_pool()
    next_day(example, case("host-1", outcome("db", None)))
    end_first_job(example.after(DAY_S), ForecastJob, "out of memory")
    assert status(example.and_given(ev.HaDisabled(pool=POOL))) == "none"
    assert active_alerts(example) == []
    at_risk = case("host-1", outcome("db", None))
    assert next_day(example.and_given(ENABLED), at_risk) == ["HA_FORECAST_AT_RISK"]


def run_controller(example: Example, hours: int) -> None:
    for _ in range(hours):
        context = context_of(example.after(HOUR_S))
        example.record(daily.decide_overdue_forecast(example.pool, context))


def test_a_forecast_that_was_due_long_before_it_could_run_is_not_overdue() -> None:
    example = a_protected_pool()
    next_day(example)
    run_controller(example.after(400 * DAY_S), hours=9)
    assert alerts(example) == []
    assert next_day(example) == []


@pytest.mark.parametrize("has_run", [False, True])
@pytest.mark.parametrize(
    ("facts", "reason"),
    [
        ([], "vmpool-machine"),
        ([HostBecameUnreachable(host=HOST_2, evidence="")], "not live: host-2"),
        ([HostUnresponsive(host=HOST_2)], "being fenced: host-2"),
        ([ev.HostFencingRequested(host=HOST_2)], "being fenced: host-2"),
    ],
)
def test_a_forecast_that_never_runs_is_reported_as_failed(
    facts: list[ev.Event], reason: str, *, has_run: bool
) -> None:
    example = a_protected_pool()
    if has_run:
        next_day(example)
    example.record(facts)
    run_controller(example, hours=4 * 24)
    assert (alerts(example), status(example)) == (["HA_FORECAST_FAILED"], "failed")
    assert reason in last_text(example)


def test_a_pool_that_is_being_updated_gets_no_forecast() -> None:
    fact = ev.FieldSet(object_class="pool", ref=POOL, field="software_update", value={"error": "x"})
    example = a_protected_pool()
    next_day(example)
    example.and_given(fact).after(3 * DAY_S)
    assert queued_jobs(example, ForecastJob) == []
    assert daily.decide_overdue_forecast(example.pool, context_of(example)) == []
    with pytest.raises(OperationNotAllowed, match="being updated"):
        daily.ha_request_forecast(example.pool)


def test_the_job_is_queued_only_with_high_availability_and_after_the_startup() -> None:
    example = a_protected_pool()
    assert queued_jobs(example.after(60), ForecastJob) == []
    example.when_called("pool.ha_request_forecast").then_apply()
    (job,) = queued_jobs(example, ForecastJob)
    example.when_called("task.end_job", job.id, "", [], report_of()).then_apply()
    example.when_called("task.end_job", job.id, "a late duplicate", []).then()
    assert queued_jobs(example.after(DAY_S - 1), ForecastJob) == []
    assert queued_jobs(example.after(1), ForecastJob)
    assert queued_jobs(example.and_given(ev.HaDisabled(pool=POOL)), ForecastJob) == []
    assert status(example) == "none"


@pytest.mark.parametrize("by_s", [-400 * DAY_S, 400 * DAY_S])
def test_a_clock_step_does_not_move_the_next_forecast(by_s: int) -> None:
    example = a_protected_pool()
    next_day(example)
    example.after(by_s).record([ClockStepped(by_us=by_s * 1_000_000)])
    assert queued_jobs(example, ForecastJob) == []
    assert next_day(example) == []


@pytest.mark.parametrize(
    ("hosts", "vms_per_host", "rto_s", "name", "kib_max"),
    [(100, 30, 0, "host", 70), (100, 30, 60, "host", 140), (300, 40, 60, "h" * 500, 180)],
)
def test_the_summary_of_a_large_pool_is_bounded(
    hosts: int, vms_per_host: int, rto_s: int, name: str, kib_max: int
) -> None:
    cases = [
        case(f"{n}{name}", *(outcome(f"{n}/{x}", 300, rto_s) for x in range(vms_per_host)))
        for n in range(hosts)
    ]
    pairs = [case(f"a{n}+b") for n in range(4_950)]
    forecast = Forecast(
        pool=POOL, sequence=1, time_us=1, cases=(*cases, *pairs), tolerated_skipped=1
    )
    assumed = tuple(x for topic in Topic for x in assume_about(topic, [name] * hosts))
    report = summarize(msgspec.structs.replace(forecast, assumed=assumed), "x" * 5_000)
    assert len(encode(report.summary)) < kib_max * 1_024
    assert len(msgspec.json.encode(report)) < VALUE_BYTES_MAX
    assert sum(len(x.vms) for x in report.summary.machines) >= 3_000
