"""Runs one case of a forecast as a scenario, and derives the outcome for each VM."""

import math
from typing import Final

from msgspec.structs import replace

from pool_master.core.ha.planner import BEST_EFFORT, RESTART, is_protected
from pool_master.core.recovery.timeline import BOOT, SECOND_US, VmOutage
from pool_master.core.rules.managed_state import is_test_vm
from shared.forecast.results import CaseForecast, CaseKind, VmForecast, Wait
from shared.settings.definitions import RTO
from shared.xenapi.refs import VmRef
from vmpool.simulator.forecast.cases import POWER_OUTAGE_S, Case, scenario_text
from vmpool.simulator.runs.incident import Incident
from vmpool.simulator.scenarios.failover import Outages
from vmpool.simulator.scenarios.player import play
from vmpool.simulator.scenarios.reader import read_scenario

DEFECTS_MAX: Final = 5
# The values of `Wait.cause` that only a forecast has.
FROZEN: Final = "self-fencing"
POWER_OFF: Final = "power outage"
NO_QUORUM: Final = "The remaining masters have no quorum, so the pool cannot restart it."
YIELDS: Final = "The pool keeps the free memory for protected VMs that could not restart."
UNFENCED: Final = (
    "Its LUN has no persistent reservations, so the restart needs a fence agent or "
    "`vmpool host declare-dead`."
)
STILL_FROZEN: Final = "Its host has frozen it (self-fencing), because no leader renews the lease."


def forecast_case(incident: Incident, case: Case, *, deadline: float = math.inf) -> CaseForecast:
    """Simulate one case.

    The invariants about guests, fencing and the log are checked. The comparison of the masters'
    state with the log is not, because it takes half of the time and cannot change a prediction.

    Raises:
        OutOfTime: `time.monotonic` has reached `deadline`.
        IncidentError: the simulated pool does not match the real one.
        MemoryError: the simulation has exceeded the memory limit.
    """
    text = scenario_text(incident, case)
    scenario = read_scenario(text, "forecast.toml", real_pool=incident)
    result = play(scenario, recovers=False, checks_masters=False, deadline=deadline)
    if any(MemoryError.__name__ in text for text in result.differences):
        # The simulator takes this for a crash of a simulated service, but it is not a defect.
        raise MemoryError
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
    return replace(
        outcome,
        detection_s=_longest([_seconds(x.failed_us, x.detected_us) for x in failures]),
        fencing_s=_longest([_seconds(x.failed_us, x.fenced_us) for x in failures]),
        vms=_vm_forecasts(incident, case, result.outages),
    )


def _seconds(since_us: int, until_us: int | None) -> float | None:
    return None if until_us is None else round((until_us - since_us) / SECOND_US, 1)


def _longest(times: list[float | None]) -> float | None:
    """Return the longest time, or None if any step has never happened."""
    known = [time for time in times if time is not None]
    return max(known) if known and len(known) == len(times) else None


def _vm_forecasts(incident: Incident, case: Case, outages: Outages) -> tuple[VmForecast, ...]:
    """Return the worst outage of each VM, except test VMs, ordered by priority and name."""
    found = [_restart_forecast(incident, x, outages) for x in outages.timeline.outages]
    if case.kind is CaseKind.POWER:
        found = [replace(x, waits=_with_power_outage(x.waits)) for x in found]
    found += [_freeze_forecast(incident, *frozen) for frozen in outages.frozen_s.items()]
    found.sort(key=lambda x: math.inf if x.downtime_s is None else x.downtime_s)
    worst = {x.vm: x for x in found if not is_test_vm(incident.pool.vms[VmRef(x.vm)])}.values()
    return tuple(sorted(worst, key=lambda x: (not x.is_protected, not x.priority, x.name, x.vm)))


def _restart_forecast(incident: Incident, outage: VmOutage, outages: Outages) -> VmForecast:
    """Return the outcome for a VM whose guest has ended.

    The simulation ends before the guests have booted, so the VM's known boot time is added.
    """
    stopped = VmForecast(
        vm=outage.vm,
        name=outage.name,
        priority=outage.priority,
        host=outage.host,
        rto_s=outage.objective_s,
    )
    restart_s = _seconds(outage.down_us, outage.restarted_us)
    if restart_s is None:
        reason = YIELDS if outage.vm in outages.yielding else outage.obstacle
        reason = UNFENCED if outage.vm in outages.unfenced else reason
        return replace(stopped, reason=reason if outages.has_leader else NO_QUORUM)
    boot = incident.boot_time(incident.pool.vms[outage.vm])
    waits = [Wait(x.cause, x.seconds) for x in outage.waits if x.cause != BOOT]
    loss_s = outages.data_losses_s.get(outage.vm)
    return replace(
        stopped,
        restarted_on=outage.restarted_on,
        restart_s=restart_s,
        downtime_s=round(restart_s + boot.seconds, 1),
        is_boot_assumed=boot.is_assumed,
        waits=(*waits, Wait(BOOT, round(boot.seconds, 1))),
        data_loss_s=None if loss_s is None else round(loss_s, 1),
    )


def _freeze_forecast(incident: Incident, uuid: str, frozen_s: float) -> VmForecast:
    """Return the outcome for a VM whose guest was frozen, and then resumed without a boot."""
    vm = incident.vm(uuid)
    host = incident.pool.hosts.get(vm.resident_on)
    is_best_effort = vm.config.ha_restart_priority == BEST_EFFORT
    frozen = VmForecast(
        vm=vm.ref,
        name=vm.config.name_label,
        priority=RESTART if is_protected(vm) else BEST_EFFORT if is_best_effort else "",
        host="" if host is None else host.name_label,
        rto_s=RTO.value_in(vm.config.other_config),
    )
    if math.isinf(frozen_s):
        return replace(frozen, reason=STILL_FROZEN)
    seconds = round(frozen_s, 1)
    return replace(
        frozen,
        restarted_on=frozen.host,
        restart_s=seconds,
        downtime_s=seconds,
        waits=(Wait(FROZEN, seconds),),
    )


def _with_power_outage(waits: tuple[Wait, ...]) -> tuple[Wait, ...]:
    """Attribute the beginning of the downtime to the power outage, which no event records."""
    left_s, later = float(POWER_OUTAGE_S), []
    for wait in waits:
        if wait.seconds > left_s:
            later.append(Wait(wait.cause, round(wait.seconds - left_s, 1)))
        left_s = max(0.0, left_s - wait.seconds)
    return (Wait(POWER_OFF, POWER_OUTAGE_S), *later) if waits else ()
