"""The summary of a failover forecast that the event log stores permanently.

A complete forecast of a large pool has several megabytes. The summary has whole seconds for the
failure of each single machine, and the protected VMs that are at risk. A VM is identified by the
end of its reference, and all lists have limits. The summary of 100 hosts and 3,000 VMs takes about
65 KiB, and twice as much while all VMs are at risk.
"""

import math
import zlib
from collections.abc import Iterable, Iterator
from typing import Annotated, Final

from msgspec import Meta, Struct, structs

from shared.forecast.assumptions import Assumption, Topic
from shared.forecast.results import CaseForecast, CaseKind, Forecast, VmForecast

# These limits keep a report below the size limit of an API parameter.
CASES_MAX: Final = 150
CASE_MACHINES_MAX: Final = 2
CASE_NAME_BYTES_MAX: Final = 64
PREDICTIONS_MAX: Final = 3_500
RISKS_MAX: Final = 3_000
CHECKED_CASES_MAX: Final = 1_500
PROBLEM_CHARACTERS_MAX: Final = 1_000
# 48 bits. The chance that two of 3,000 VMs have the same key is below one in 50 million.
VM_KEY_CHARACTERS: Final = 12

Seconds = Annotated[int, Meta(ge=0, le=10**6)]


class VmPrediction(Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The outcome of one case for a VM. The fields are those of `VmForecast`.

    `key` is the VM's `vm_key`. Both times are None if the VM stays down. A delayed VM has no
    `downtime_s`, and a `restart_s` of 0: another field would exceed the size limit of a report.
    Only the entries of `ForecastSummary.risks` have `rto_s`.
    """

    key: str
    restart_s: Seconds | None
    downtime_s: Seconds | None
    is_boot_assumed: bool = False
    rto_s: Seconds = 0

    @property
    def is_delayed(self) -> bool:
        """Whether the VM is still down, but may start later."""
        return self.downtime_s is None and self.restart_s is not None


class CaseSummary(Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The predictions of one case. `name` is the case's `case_label`.

    `machines` has the `case_checksum` of each failing machine's name, in the entries of
    `ForecastSummary.risks` only.
    """

    name: str
    vms: tuple[VmPrediction, ...]
    detection_s: Seconds | None = None
    fencing_s: Seconds | None = None
    machines: Annotated[tuple[int, ...], Meta(max_length=CASE_MACHINES_MAX)] = ()


class ForecastSummary(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The stored result of a forecast.

    Attributes:
        machines: The failure of each single machine, for protected and best-effort VMs.
        risks: The protected VMs that are still down or miss their objective within the tolerated
            failures. Each VM is listed once, under its worst case.
        cases: The number of cases that were simulated.
        cases_skipped: The number of tolerated cases that did not run because of the time limit.
    """

    machines: tuple[CaseSummary, ...] = ()
    risks: tuple[CaseSummary, ...] = ()
    cases: int = 0
    cases_skipped: int = 0
    assumed: Annotated[tuple[Assumption, ...], Meta(max_length=len(Topic))] = ()


class ForecastReport(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of the forecast job, as JSON in the `result` of `task.end_job`.

    Attributes:
        summary: Its `risks` also include the VMs that only just meet their objective. The leader
            selects the entries to store.
        checked_cases: The `case_checksum` of each tolerated case with a result, or None if all
            tolerated cases have one.
        error: The description of a violated invariant, or "".
    """

    summary: ForecastSummary = ForecastSummary()
    checked_cases: tuple[int, ...] | None = None
    error: str = ""


def summarize(forecast: Forecast, problem: str = "") -> ForecastReport:
    """Return the report of a forecast. Entries beyond the limits are omitted."""
    valid = [case for case in forecast.cases if not case.defects]
    tolerated = [case for case in valid if case.is_tolerated]
    machines = (
        CaseSummary(
            case_label(case.name),
            tuple(_prediction(vm, rto_s=0) for vm in case.vms if vm.priority),
            _seconds(case.detection_s),
            _seconds(case.fencing_s),
        )
        for case in valid
        if case.kind is CaseKind.MACHINE
    )
    checksums = tuple(case_checksum(case_label(x.name)) for x in tolerated[:CHECKED_CASES_MAX])
    is_complete = not forecast.tolerated_skipped and len(valid) == len(forecast.cases)
    return ForecastReport(
        summary=ForecastSummary(
            machines=truncate_cases(machines, PREDICTIONS_MAX),
            risks=truncate_cases(_worst_cases(tolerated), RISKS_MAX),
            cases=len(forecast.cases),
            cases_skipped=forecast.tolerated_skipped,
            assumed=forecast.assumed,
        ),
        checked_cases=None if is_complete else checksums,
        error=problem[:PROBLEM_CHARACTERS_MAX],
    )


def vm_key(ref: str) -> str:
    """Return the key that identifies a VM in a summary."""
    return ref[-VM_KEY_CHARACTERS:]


def case_label(name: str) -> str:
    """Return the name of a case or machine, truncated to CASE_NAME_BYTES_MAX."""
    return name.encode()[:CASE_NAME_BYTES_MAX].decode(errors="ignore")


def case_checksum(label: str) -> int:
    """Return the number that identifies a case or a machine, from its name."""
    return zlib.crc32(label.encode())


def is_near_objective(downtime_s: float, rto_s: int) -> bool:
    """Return whether a downtime misses an objective, or meets it by less than 5 % or 2 s."""
    return rto_s > 0 and downtime_s > rto_s - max(2, rto_s / 20)


def truncate_cases(cases: Iterable[CaseSummary], vms_max: int) -> tuple[CaseSummary, ...]:
    """Return the first CASES_MAX cases that have VMs, with at most `vms_max` VMs in total."""
    retained: list[CaseSummary] = []
    for case in cases:
        if (vms := case.vms[:vms_max]) and len(retained) < CASES_MAX:
            retained.append(structs.replace(case, vms=vms))
            vms_max -= len(vms)
    return tuple(retained)


def _worst_cases(cases: list[CaseForecast]) -> Iterator[CaseSummary]:
    """Yield the cases with the protected VMs that stay down or are near their objective.

    Each VM is in the first case that has its worst outcome: staying down, being delayed, or
    missing its objective. Single failures come first, so that few cases are needed.
    """
    ordered = sorted(cases, key=lambda case: len(case.machines))
    worst: dict[str, tuple[int, int, VmForecast]] = {}
    for number, case in enumerate(ordered):
        for vm in (vm for vm in case.vms if vm.is_protected):
            is_near = vm.downtime_s is None or is_near_objective(vm.downtime_s, vm.rto_s)
            severity = is_near + vm.misses_objective + 2 * vm.is_delayed + 4 * vm.stays_down
            if severity > worst.get(vm.vm, (0,))[0]:
                worst[vm.vm] = severity, number, vm
    by_case: dict[int, list[VmPrediction]] = {}
    for _, number, vm in worst.values():
        by_case.setdefault(number, []).append(_prediction(vm, rto_s=vm.rto_s))
    for number in sorted(by_case):
        case = ordered[number]
        machines = tuple(map(case_checksum, case.machines[:CASE_MACHINES_MAX]))
        yield CaseSummary(case_label(case.name), tuple(by_case[number]), machines=machines)


def _prediction(vm: VmForecast, *, rto_s: int) -> VmPrediction:
    times = 0 if vm.is_delayed else _seconds(vm.restart_s), _seconds(vm.downtime_s)
    return VmPrediction(vm_key(vm.vm), *times, vm.is_boot_assumed, rto_s)


def _seconds(value: float | None) -> int | None:
    """Round a duration up, so that a downtime that misses an objective still misses it."""
    return None if value is None else max(0, math.ceil(value))
