"""Runs one case of a forecast as a scenario, and derives the outcome for each VM."""

import math
from typing import Final

from msgspec.structs import replace

from pool_master.core.recovery.timeline import SECOND_US
from shared.forecast.results import CaseForecast, CaseKind, Wait
from vmpool.simulator.forecast.cases import POWER_OUTAGE_S, Case, scenario_text
from vmpool.simulator.runs.incident import Incident
from vmpool.simulator.scenarios.downtimes import downtimes_of
from vmpool.simulator.scenarios.player import ScenarioResult, play
from vmpool.simulator.scenarios.reader import read_scenario

DEFECTS_MAX: Final = 5
# The value of `Wait.cause` for the time until the power returns.
POWER_OFF: Final = "power outage"


def forecast_case(incident: Incident, case: Case, *, deadline: float = math.inf) -> CaseForecast:
    """Simulate one case. The errors are those of `play_failures`."""
    text = scenario_text(incident, case)
    result = play_failures(incident, text, deadline=deadline)
    tolerated = max(1, incident.pool.record.ha_host_failures_to_tolerate)
    outcome = CaseForecast(
        name=case.name,
        kind=case.kind,
        machines=case.machines,
        is_tolerated=0 < len(case.machines) <= tolerated,
        defects=result.differences[:DEFECTS_MAX],
        scenario=text,
    )
    if outcome.defects:
        return outcome
    assert result.outages is not None
    failures = [x for x in result.outages.timeline.hosts if x.name in case.machines]
    vms = downtimes_of(incident, result.outages)
    if case.kind is CaseKind.POWER:
        vms = tuple(replace(x, waits=_with_power_outage(x.waits)) for x in vms)
    return replace(
        outcome,
        detection_s=_longest([_seconds(x.failed_us, x.detected_us) for x in failures]),
        fencing_s=_longest([_seconds(x.failed_us, x.fenced_us) for x in failures]),
        vms=vms,
    )


def play_failures(incident: Incident, text: str, *, deadline: float = math.inf) -> ScenarioResult:
    """Run the text of a scenario on a real pool, without the recovery after its last step.

    The invariants about guests, fencing and the log are checked. The comparison of the masters'
    state with the log is not, because it takes half of the time and cannot change a prediction.

    Raises:
        OutOfTime: `time.monotonic` has reached `deadline`.
        IncidentError: the simulated pool does not match the real one.
        MemoryError: the simulation has exceeded the memory limit.
    """
    scenario = read_scenario(text, "forecast.toml", real_pool=incident)
    result = play(scenario, recovers=False, checks_masters=False, deadline=deadline)
    if any(MemoryError.__name__ in text for text in result.differences):
        # The simulator takes this for a crash of a simulated service, but it is not a defect.
        raise MemoryError
    return result


def _seconds(since_us: int, until_us: int | None) -> float | None:
    return None if until_us is None else round((until_us - since_us) / SECOND_US, 1)


def _longest(times: list[float | None]) -> float | None:
    """Return the longest time, or None if any step has never happened."""
    known = [time for time in times if time is not None]
    return max(known) if known and len(known) == len(times) else None


def _with_power_outage(waits: tuple[Wait, ...]) -> tuple[Wait, ...]:
    """Attribute the beginning of the downtime to the power outage, which no event records."""
    left_s, later = float(POWER_OUTAGE_S), []
    for wait in waits:
        if wait.seconds > left_s:
            later.append(Wait(wait.cause, round(wait.seconds - left_s, 1)))
        left_s = max(0.0, left_s - wait.seconds)
    return (Wait(POWER_OFF, POWER_OUTAGE_S), *later) if waits else ()
