"""Prints a failover forecast: a verdict, a line for each case, and the reasons for problems."""

from collections.abc import Iterable, Sequence
from typing import Final

from rich.text import Text

from shared.forecast.results import PAIR, CaseForecast, CaseKind, Forecast, VmForecast
from shared.protocol.codec import datetime_from_us
from shared.schedules.time_zones import format_time
from vmpool.client.output.render import Terminal, table

NAMES_MAX: Final = 4
REASONS_MAX: Final = 10
WAIT_S_MIN: Final = 0.5
ASSUMED_MARK: Final = "~"
BEST_EFFORT: Final = "best-effort"


def print_forecast(terminal: Terminal, forecast: Forecast, *, is_detailed: bool) -> None:
    """Print an overview of all cases or, with `is_detailed`, each VM of the only case."""
    time = format_time(datetime_from_us(forecast.time_us), seconds=True)
    terminal.print_text(
        f"Failover forecast for the state after event {forecast.sequence} ({time})",
        "bold",
    )
    if is_detailed:
        _print_case(terminal, forecast.cases[0])
    else:
        _print_overview(terminal, forecast)
    if forecast.vms_down:
        terminal.print_text(
            f"These protected VMs are already down: {_names(forecast.vms_down)}. `vmpool why VM` "
            "gives the reason.",
            "bold red",
        )
    if any(vm.is_boot_assumed for case in forecast.cases for vm in case.vms):
        terminal.print_text(
            f"{ASSUMED_MARK} marks a time that includes an assumed boot time.", "dim"
        )
    if forecast.assumed:
        terminal.print_text("Assumptions", "bold")
    for assumption in forecast.assumptions:
        terminal.print_text(f"  {assumption}")


def _print_overview(terminal: Terminal, forecast: Forecast) -> None:
    listing = table("CASE", "RESTARTED", "LONGEST", "NOTES", right=("RESTARTED", "LONGEST"))
    for case in forecast.cases:
        protected = [vm for vm in case.vms if vm.is_protected]
        running = [vm for vm in protected if vm.downtime_s is not None]
        slowest = max(running, key=lambda vm: vm.downtime_s or 0.0, default=None)
        listing.add_row(
            Text(case.name, style="bold" if case.is_tolerated else ""),
            f"{len(running)} of {len(protected)}" if protected else "-",
            "-" if slowest is None else _downtime(slowest),
            _case_notes(case),
        )
    terminal.out.print(listing)
    _print_reasons(terminal, forecast.cases)
    terminal.out.print(_verdict(forecast))
    if forecast.cases_skipped:
        terminal.print_text(
            f"{_count(forecast.cases_skipped, 'case')} did not run because of "
            "the time limit. Raise it with --time-limit.",
            "yellow",
        )
    terminal.print_text(
        "The numbers are for protected VMs. A+B fail simultaneously, and A,B in sequence. "
        "--case NAME shows each VM.",
        "dim",
    )


def _case_notes(case: CaseForecast) -> Text:
    """Return the problems of a case. They are red if the pool should tolerate the failure."""
    if case.defects:
        return Text("no result: bug in vmpool", style="bold red")
    down = [vm for vm in case.vms if vm.stays_down]
    severe = "red" if case.is_tolerated else "yellow"
    groups = (
        ("stay down", [vm for vm in down if vm.is_protected], severe),
        ("delayed", [vm for vm in case.vms if vm.is_delayed], severe),
        ("miss rto-s", [x for x in case.vms if x.misses_objective and x.downtime_s], severe),
        ("best-effort left out", [vm for vm in down if vm.priority == BEST_EFFORT], "yellow"),
        ("unprotected", [vm for vm in down if not vm.priority], "dim"),
    )
    notes = [Text(f"{label}: {_names(vms)}", style=style) for label, vms, style in groups if vms]
    if losses := [vm.data_loss_s for vm in case.vms if vm.data_loss_s is not None]:
        notes.append(Text(f"replicas lose up to {max(losses):.0f} s of data", style="yellow"))
    return Text("; ").join(notes) or Text("ok" if case.vms else "no VM stops", style="green")


def _print_reasons(terminal: Terminal, cases: Sequence[CaseForecast]) -> None:
    """Print each reason why protected VMs are still down once, with its cases and VMs."""
    found: dict[str, tuple[dict[str, None], dict[str, VmForecast]]] = {}
    for case in sorted(cases, key=lambda case: not case.is_tolerated):
        for vm in (vm for vm in case.vms if vm.is_protected and vm.downtime_s is None):
            names, vms = found.setdefault(vm.reason, ({}, {}))
            names[case.name], vms[vm.vm] = None, vm
    terminal.print_text("")
    if found:
        terminal.print_text("Why protected VMs are not restarted", "bold")
    for reason, (names, vms) in list(found.items())[:REASONS_MAX]:
        affected = _names(sorted(vms.values(), key=lambda vm: vm.name))
        terminal.print_text(f"  {affected} (in {_join(list(names), ' / ')}): {reason}")
    if len(found) > REASONS_MAX:
        terminal.print_text(f"  {_count(len(found) - REASONS_MAX, 'more reason')}", "dim")
    if found:
        terminal.print_text("")


def _verdict(forecast: Forecast) -> Text:
    """Return one sentence about the failures that the pool is configured to tolerate."""
    tolerated = [case for case in forecast.cases if case.is_tolerated]
    at_risk = {vm.vm: vm for case in tolerated for vm in case.vms if vm.is_at_risk}
    if at_risk:
        return Text(
            "At risk: within the tolerated failures, these VMs stay down, are delayed or miss "
            f"their objective: {_names(at_risk.values())}.",
            style="bold red",
        )
    if forecast.tolerated_skipped or any(case.defects for case in tolerated):
        text = "Incomplete: no VM is at risk so far, but some tolerated failures have no result."
        return Text(text, style="bold yellow")
    if forecast.failures_to_tolerate > PAIR:
        return Text(
            "Incomplete: no VM is at risk after two failures, but the pool is configured to "
            f"tolerate {forecast.failures_to_tolerate}. Repeat --kill to simulate more failures.",
            style="bold yellow",
        )
    if forecast.vms_down:
        return Text("Incomplete: no running VM is at risk.", style="bold yellow")
    return Text(
        "OK: within the tolerated failures and the assumptions below, every protected VM restarts "
        "and meets its objective.",
        style="bold green",
    )


def _print_case(terminal: Terminal, case: CaseForecast) -> None:
    steps = (("detected", case.detection_s), ("fenced", case.fencing_s))
    times = ", ".join(f"{step} after {s:.0f} s" for step, s in steps if s is not None)
    terminal.print_text(f"{_describe(case)}{f': {times}' if times else ''}.")
    for defect in case.defects:
        terminal.print_text(defect, "bold red")
    if not case.vms:
        if not case.defects:
            terminal.print_text("No VM stops.", "green")
        return
    listing = table(
        "VM", "PRIORITY", "RESTARTS ON", "DOWNTIME", "RTO", "NOTES", right=("DOWNTIME", "RTO")
    )
    for vm in case.vms:
        listing.add_row(
            Text(vm.name),
            vm.priority or "-",
            Text(vm.restarted_on or "-"),
            Text(_downtime(vm), style="red" if vm.is_at_risk else ""),
            f"{vm.rto_s} s" if vm.rto_s else "-",
            _vm_notes(vm),
        )
    terminal.out.print(listing)


def _describe(case: CaseForecast) -> str:
    match case.kind:
        case CaseKind.MACHINE:
            return f"{case.machines[0]} loses power"
        case CaseKind.TOGETHER:
            return f"{' and '.join(case.machines)} lose power simultaneously"
        case CaseKind.SEQUENCE:
            return f"{' and then '.join(case.machines)} lose power"
        case CaseKind.SWITCH:
            return "The switch fails, and returns"
        case CaseKind.POWER:
            return "All machines lose power, and boot again"


def _vm_notes(vm: VmForecast) -> Text:
    if vm.downtime_s is None:
        return Text(vm.reason, style="red" if vm.is_protected else "dim")
    waits = (f"{x.cause} {x.seconds:.0f} s" for x in vm.waits if x.seconds > WAIT_S_MIN)
    notes = [Text("misses rto-s", style="red")] if vm.misses_objective else []
    if vm.data_loss_s is not None:
        notes.append(Text(f"replica loses up to {vm.data_loss_s:.0f} s of data", style="yellow"))
    return Text("; ").join([*notes, Text(", ".join(waits))])


def _downtime(vm: VmForecast) -> str:
    if vm.downtime_s is None:
        return "delayed" if vm.is_delayed else "stays down"
    return f"{ASSUMED_MARK if vm.is_boot_assumed else ''}{vm.downtime_s:.0f} s"


def _names(vms: Iterable[VmForecast]) -> str:
    return _join([vm.name for vm in vms], ", ")


def _join(names: Sequence[str], separator: str) -> str:
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return separator.join(names[:NAMES_MAX]) + more


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
