"""Makes a failover forecast: simulates failures of a real pool's machines, one case at a time.

Each case starts from the same state, in a simulation whose ports are all in memory. The forecast
therefore cannot change the pool, or reach a fence agent, an alert channel or another pool.
"""

import gc
import random
import resource
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import takewhile
from typing import Final

from pool_master.core.ha.planner import ALIVE, RESTART, is_protected
from shared.forecast.assumptions import Assumption, Topic, assume_about
from shared.forecast.results import (
    OVERTIME_S,
    PAIR,
    CaseForecast,
    CaseKind,
    Forecast,
    ForecastRequest,
    VmForecast,
)
from vmpool.simulator.forecast.cases import (
    POWER_OUTAGE_S,
    Case,
    count_pair_cases,
    find_case,
    kill_case,
    mandatory_cases,
    pair_cases,
    switch_outage_s,
)
from vmpool.simulator.forecast.outcomes import forecast_case
from vmpool.simulator.runs.incident import Incident, IncidentError
from vmpool.simulator.runs.incident_world import REAL_TIMINGS
from vmpool.simulator.runs.simulation import reduce_garbage_collection
from vmpool.simulator.runs.topology import (
    assumptions_of,
    degraded_masters,
    srs_on_machines,
    unresponsive_hosts,
)
from vmpool.simulator.scenarios.player import OutOfTime

KIB: Final = 1 << 10


class NoFailover(IncidentError):
    """The pool has no failover that could be forecast. The message gives the reason."""


def make_forecast(
    incident: Incident,
    request: ForecastRequest,
    *,
    on_progress: Callable[[int, int], None] = lambda _done, _total: None,
) -> Forecast:
    """Run the requested case, or else all cases that fit into the time limit.

    Args:
        on_progress: Is called with the number of finished cases and the number of all cases.

    Raises:
        NoFailover: the pool has one host, no high availability, or no protected VM.
        IncidentError: a host is unresponsive or unreachable, a name is unknown, no case has
            finished in time, or the simulated pool does not match the real one.
    """
    deadline = time.monotonic() + request.time_limit_s
    check_pool(incident)
    if (selected := _selected_case(incident, request)) is None:
        mandatory, pairs = mandatory_cases(incident), count_pair_cases(incident)
        queue = _cases_in_time(incident, deadline)
    else:
        mandatory, pairs, queue = [selected], 0, iter([selected])
    cases: list[CaseForecast] = []
    on_progress(0, total := len(mandatory) + pairs)
    with suppress(OutOfTime):
        for case in queue:
            with reduce_garbage_collection():
                cases.append(forecast_case(incident, case, deadline=deadline + OVERTIME_S))
            gc.collect()  # A finished simulation consists of reference cycles.
            on_progress(len(cases), total)
    if not cases:
        raise IncidentError("no case has finished in time; raise the limit with --time-limit")
    rank = {case.name: number for number, case in enumerate(mandatory)}
    cases.sort(key=lambda case: rank.get(case.name, len(rank)))
    to_tolerate = incident.pool.record.ha_host_failures_to_tolerate
    tolerated = len(incident.machines) + (pairs if to_tolerate >= PAIR else 0)
    done = sum(0 < len(case.machines) <= max(1, to_tolerate) for case in cases)
    return Forecast(
        pool=incident.pool.record.ref,
        sequence=incident.pool.sequence,
        time_us=incident.pool.time_us,
        cases=tuple(cases),
        cases_skipped=total - len(cases),
        tolerated_skipped=tolerated - done if selected is None else 0,
        failures_to_tolerate=to_tolerate,
        vms_down=tuple(
            VmForecast(vm=vm.ref, name=vm.config.name_label, priority=RESTART, host="")
            for vm in incident.pool.vms.values()
            if is_protected(vm) and vm.power_state not in ALIVE
        ),
        assumed=(*failure_assumptions(incident), *_case_assumptions(incident, cases)),
        cpu_s=round(time.process_time(), 1),
        memory_bytes=resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * KIB,
    )


def _cases_in_time(incident: Incident, deadline: float) -> Iterator[Case]:
    """Yield the mandatory cases, and then pairs until `time.monotonic` reaches `deadline`.

    The order of the machines depends on the state. If the time suffices for only some machines,
    each daily forecast therefore covers different ones.
    """
    cases = mandatory_cases(incident)
    random.Random(incident.pool.sequence).shuffle(cases)
    yield from sorted(cases, key=lambda case: not case.machines)
    yield from takewhile(lambda _: time.monotonic() < deadline, pair_cases(incident))


def _selected_case(incident: Incident, request: ForecastRequest) -> Case | None:
    if request.kill:
        return kill_case(incident, request.kill)
    return find_case(incident, request.case) if request.case else None


def check_pool(incident: Incident) -> None:
    """Raise `NoFailover` or `IncidentError` unless the pool is protected and complete."""
    pool, prefix = incident.pool, "there is no failover to forecast"
    if len(incident.hosts) < PAIR:
        raise NoFailover(f"{prefix}: the pool has only one host; add one with `vmpool pool join`")
    if not pool.record.ha_enabled:
        raise NoFailover(f"{prefix}: high availability is off; run `vmpool ha enable`")
    if not any(map(is_protected, pool.vms.values())):
        raise NoFailover(f"{prefix}: no running VM is protected; run `vmpool vm protect VM`")
    if incident.unreachable_hosts:
        names = ", ".join(map(repr, incident.unreachable_hosts))
        raise IncidentError(
            f"cannot make a forecast while hosts are unreachable or declared dead: {names}; bring "
            "them back or remove them with `vmpool host remove`, or use `vmpool ha plan`"
        )
    if unresponsive := unresponsive_hosts(pool):
        raise IncidentError(
            "cannot make a forecast while hosts miss heartbeats or are being fenced: "
            f"{', '.join(map(repr, unresponsive))}; try again when they have recovered"
        )


def failure_assumptions(incident: Incident) -> list[Assumption]:
    """Return the assumptions behind the downtimes after a `power_loss` of any machines."""
    pool, machines = incident.pool, incident.machines
    has_devices = any(host.trusted_fence_device for host in incident.hosts)
    internal = srs_on_machines(pool, machines)
    external = [x.name_label for x in pool.srs.values() if x.shared and x.ref not in internal]
    return [
        *([Assumption(Topic.FENCE_DEVICES)] if has_devices else []),
        *assume_about(Topic.DEGRADED_MASTERS, [x.name for x in degraded_masters(pool, machines)]),
        *assumptions_of(pool, machines),
        *assume_about(Topic.STORAGE_ON_MACHINE, [pool.srs[x].name_label for x in internal]),
        *assume_about(Topic.EXTERNAL_STORAGE, external),
        Assumption(Topic.NO_OPERATOR),
        Assumption(Topic.SPEED, seconds=round(REAL_TIMINGS.start_s)),
    ]


def _case_assumptions(incident: Incident, cases: list[CaseForecast]) -> Iterator[Assumption]:
    kinds = {case.kind for case in cases}
    if CaseKind.SWITCH in kinds:
        yield Assumption(Topic.SWITCH_OUTAGE, seconds=switch_outage_s(incident))
    if CaseKind.POWER in kinds:
        yield Assumption(Topic.POWER_FAILURE, seconds=POWER_OUTAGE_S)
    if any(vm.data_loss_s is not None for case in cases for vm in case.vms):
        yield Assumption(Topic.DATA_LOSS)
