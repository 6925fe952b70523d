"""The failures that a forecast simulates, and the scenario file of each."""

import json
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations, permutations
from typing import Final

from shared.forecast.results import CaseKind
from shared.settings.ha_timeout import timeout_of
from vmpool.simulator.runs.incident import Incident, IncidentError

FAULT_AT_S: Final = 1
# The time from a power failure of all machines until their services run again.
POWER_OUTAGE_S: Final = 60
# A switch outage lasts this much longer than the HA timeout, so that hosts must self-fence unless
# storage heartbeats extend their leases.
SWITCH_OUTAGE_EXTRA_S: Final = 60
# A VM that has not started this long after a failure counts as staying down.
SETTLE: Final = '{ settle = "30m" }'
POOL_WIDE_NAMES: Final = {CaseKind.SWITCH: "switch-outage", CaseKind.POWER: "power-failure"}
SEPARATORS: Final = {CaseKind.TOGETHER: "+", CaseKind.SEQUENCE: ","}


@dataclass(frozen=True, slots=True)
class Case:
    """One failure. `machines` is empty if it affects the whole pool."""

    kind: CaseKind
    machines: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        """The name for `CaseForecast.name`."""
        return POOL_WIDE_NAMES.get(self.kind) or SEPARATORS.get(self.kind, "").join(self.machines)


def mandatory_cases(incident: Incident) -> list[Case]:
    """Return the cases that also run after the time limit, in the overtime."""
    singles = [Case(CaseKind.MACHINE, (machine.name,)) for machine in incident.machines]
    return [*singles, *map(Case, POOL_WIDE_NAMES)]


def pair_cases(incident: Incident) -> Iterator[Case]:
    """Yield each pair of machines failing simultaneously, and then in sequence in both orders."""
    names = [machine.name for machine in incident.machines]
    yield from (Case(CaseKind.TOGETHER, pair) for pair in combinations(names, 2))
    yield from (Case(CaseKind.SEQUENCE, pair) for pair in permutations(names, 2))


def count_pair_cases(incident: Incident) -> int:
    """Return the number of cases that `pair_cases` yields."""
    count = len(incident.machines)
    return 3 * count * (count - 1) // 2


def kill_case(incident: Incident, machines: Sequence[str]) -> Case:
    """Return the case in which the machines with these names or UUIDs fail simultaneously.

    Raises:
        IncidentError: a machine is unknown.
    """
    wanted = {incident.machine(name).name for name in machines}
    names = tuple(machine.name for machine in incident.machines if machine.name in wanted)
    return Case(CaseKind.MACHINE if len(names) == 1 else CaseKind.TOGETHER, names)


def find_case(incident: Incident, name: str) -> Case:
    """Return the case with this name, in which UUIDs may replace the names of machines.

    Raises:
        IncidentError: no case has this name, or several have it because of the machines' names.
    """
    known = {key: x.name for x in incident.machines for key in (x.name, x.uuid)}
    found = [Case(kind) for kind, text in POOL_WIDE_NAMES.items() if text == name]
    found += [Case(CaseKind.MACHINE, (known[name],))] if name in known else []
    for kind, separator in SEPARATORS.items():
        splits = [(name[:n], name[n + 1 :]) for n, x in enumerate(name) if x == separator]
        for parts in dict.fromkeys((*splits, tuple(name.split(separator)))):
            machines = tuple(dict.fromkeys(known[x] for x in parts if x in known))
            if len(machines) == len(parts) > 1:
                found.append(Case(kind, machines))
    if len(found) > 1:
        raise IncidentError(f"the case {name!r} is ambiguous; use the UUIDs of the machines")
    if not found:
        machines_text = ", ".join(repr(machine.name) for machine in incident.machines)
        raise IncidentError(
            f"there is no case {name!r}; use A, A+B, A,B, switch-outage or power-failure, where A "
            f"and B are different machines among {machines_text}"
        )
    return found[0]


def switch_outage_s(incident: Incident) -> int:
    """Return the duration of the simulated switch outage."""
    return timeout_of(incident.pool.record.ha_configuration) + SWITCH_OUTAGE_EXTRA_S


def scenario_text(incident: Incident, case: Case) -> str:
    """Return the scenario file of a case, in the format of docs/reference/scenarios.md."""
    names = case.machines or [machine.name for machine in incident.machines]
    cuts = [f"{{ do = {_quote(shlex.join(('power-cut', name)))} }}" for name in names]
    match case.kind:
        case CaseKind.MACHINE | CaseKind.TOGETHER:
            steps = [*cuts, SETTLE]
        case CaseKind.SEQUENCE:
            steps = [step for cut in cuts for step in (cut, SETTLE)]
        case CaseKind.SWITCH:
            steps = ['{ do = "switch-outage" }', _end_after(switch_outage_s(incident)), SETTLE]
        case _:
            steps = [*cuts, _end_after(POWER_OUTAGE_S), SETTLE]
    steps[0] = f'{{ at = "{FAULT_AT_S}s",{steps[0][1:]}'
    lines = (
        "# Run with: vmpool sim --scenario THIS_FILE --from-log SAVEPOINT",
        f"title = {_quote(f'Failover forecast: {case.name}')}",
        "steps = [",
        *(f"    {step}," for step in steps),
        '    # Add expectations here, such as: { "my-vm" = "Running" },',
        "]",
    )
    return "\n".join(lines) + "\n"


def _end_after(seconds: int) -> str:
    return f'{{ at = "{FAULT_AT_S + seconds}s", end = "all" }}'


def _quote(text: str) -> str:
    """Return a TOML string. JSON has the same escapes, except that it allows a literal DEL."""
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")
