"""The failures that a forecast simulates, and the scenario file of each."""

import json
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations, permutations
from typing import Final

from shared.forecast.results import CaseKind
from shared.settings.ha_timeout import timeout_of
from vmpool.simulator.memory.servers import SERVERS
from vmpool.simulator.runs.incident import Incident, IncidentError
from vmpool.simulator.runs.topology import degraded_masters, has_storage_heartbeats

FAULT_AT_S: Final = 1
# The time from a power failure of all machines until their services run again.
POWER_OUTAGE_S: Final = 60
# A switch outage lasts this much longer than the HA timeout, so that hosts must self-fence.
SWITCH_OUTAGE_EXTRA_S: Final = 60
# A VM that has not started this long after a failure counts as delayed.
SETTLE: Final = {"settle": "30m"}
POOL_WIDE_NAMES: Final = {CaseKind.SWITCH: "switch-outage", CaseKind.POWER: "power-failure"}
SEPARATORS: Final = {CaseKind.TOGETHER: "+", CaseKind.SEQUENCE: ","}

# The keys and values of one step of a scenario.
Step = Mapping[str, str | float]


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
    cuts = [[{"do": x} for x in power_loss(incident, name)] for name in names]
    together = [step for cut in cuts for step in cut]
    steps: list[Step]
    match case.kind:
        case CaseKind.MACHINE | CaseKind.TOGETHER:
            steps = [*together, SETTLE]
        case CaseKind.SEQUENCE:
            steps = [step for cut in cuts for step in (*cut, SETTLE)]
        case CaseKind.SWITCH:
            steps = [{"do": x} for x in _switch_outage(incident)]
            steps += [_end_after(switch_outage_s(incident)), SETTLE]
        case _:
            steps = [*together, _end_after(POWER_OUTAGE_S), SETTLE]
    steps[0] = {"at": f"{FAULT_AT_S}s", **steps[0]}
    return format_scenario(incident, f"Failover forecast: {case.name}", steps)


def power_loss(incident: Incident, name: str, *, fence_device_responds: bool = False) -> list[str]:
    """Return the actions with which a machine loses power, by default with its fence device."""
    ref = incident.machine(name).host
    has_device = ref is not None and incident.pool.hosts[ref].trusted_fence_device
    verbs = ["fence-fail"] if has_device and not fence_device_responds else []
    return [shlex.join((verb, name)) for verb in (*verbs, "power-cut")]


def _switch_outage(incident: Incident) -> Iterator[str]:
    """Yield the actions of a switch outage, which also cuts off fence devices and shared storage."""
    yield "switch-outage"
    for host in incident.hosts:
        if host.trusted_fence_device:
            yield shlex.join(("fence-fail", host.name_label))
        if has_storage_heartbeats(incident.pool):
            yield shlex.join(("storage-stall", host.name_label))


def format_scenario(incident: Incident, title: str, steps: Sequence[Step]) -> str:
    """Return a scenario file that stops the pool's degraded masters, and then runs these steps."""
    tables = (
        ", ".join(
            f"{_key(key)} = {_quote(x) if isinstance(x, str) else x}" for key, x in step.items()
        )
        for step in (*({"do": x} for x in _master_failures(incident)), *steps)
    )
    lines = (
        "# Run with: vmpool sim --scenario THIS_FILE --from-log SAVEPOINT",
        f"title = {_quote(title)}",
        "steps = [",
        *(f"    {{ {table} }}," for table in tables),
        '    # Add expectations here, such as: { "my-vm.downtime_s_max" = 120 },',
        "]",
    )
    return "\n".join(lines) + "\n"


def _master_failures(incident: Incident) -> Iterator[str]:
    """Yield the actions that stop each degraded master, with its nats-server.

    The real pool still has a leader, so a majority of the nats-servers keeps running.
    """
    degraded = degraded_masters(incident.pool, incident.machines)
    masters = [machine for machine in incident.machines if machine.is_master]
    spare, last_server = sum(x.nats_servers for x in masters) - (SERVERS // 2 + 1), 0
    for number, machine in enumerate(masters, 1):
        last_server += machine.nats_servers
        if machine in degraded:
            yield f"kill master{number}"
            if spare > 0:
                spare -= 1
                yield f"server-kill nats{last_server}"


def _end_after(seconds: int) -> Step:
    return {"at": f"{FAULT_AT_S + seconds}s", "end": "all"}


def _key(text: str) -> str:
    return text if text.isascii() and text.isalpha() else _quote(text)


def _quote(text: str) -> str:
    """Return a TOML string. JSON has the same escapes, except that it allows a literal DEL."""
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")
