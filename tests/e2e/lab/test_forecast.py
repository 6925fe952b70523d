"""The failover forecast of an installed pool matches the times that real power cuts have.

Before each cut, the test makes a forecast. Afterwards, `vmpool ha report` reads the measured times
from the event log. With `-s`, the test prints both as a table.
"""

import json
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest

from tests.e2e.lab.installed_pools import (
    are_complete,
    guests_of,
    have_started,
    installs,
    pool_with_guests,
    starts,
)
from tests.e2e.lab.pools import START_S_MAX, client_of, live
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.protected import wait_for_leader
from tests.support.pool import until
from tests.support.repetitions import shortened
from vmpool.simulator.runs.incident_world import WARM_UP_S

pytestmark = BOOTED
CUTS: Final = shortened(10, minimum=2)
TOLERANCE: Final = 0.1
TOLERANCE_S: Final = 3.0
# If the leader's machine also leads the log store, nats-server needs an election of up to 9 s, which
# cannot be predicted. That delays the detection of the failure, but not the fencing or any restart.
ELECTION_S_MAX: Final = 9.0


class Comparison(NamedTuple):
    """The predicted and the measured time of one step, in seconds since the power cut."""

    cut: str
    step: str
    predicted_s: float
    measured_s: float

    @property
    def is_close(self) -> bool:
        """Whether the prediction is within 10 % or 3 s, or differs only by an election."""
        error_s = abs(self.predicted_s - self.measured_s)
        if self.step == "detection" and "leader" in self.cut:
            return error_s <= ELECTION_S_MAX
        return error_s <= max(TOLERANCE_S, TOLERANCE * self.measured_s)

    def __str__(self) -> str:
        times = f"{self.predicted_s:9.1f} {self.measured_s:9.1f}"
        return f"{self.cut:<22} {self.step:<20} {times}{'' if self.is_close else '  differs'}"


@pytest.mark.timeout(7200)
def test_predicted_times_match_those_of_real_power_cuts(package: Path, tmp_path: Path) -> None:
    rows: list[Comparison] = []
    with pool_with_guests(tmp_path, "forecast", installs(package)) as machines:
        declare_immediate_lock_release(machines)
        whole = json.loads(machines[0].vmpool("ha", "forecast", "--json", "--time-limit", "0"))
        assert len(whole["cases"]) == len(machines) + 2
        print(f"\n{'CUT':<22} {'STEP':<20} {'PREDICTED':>9} {'MEASURED':>9}")  # noqa: T201
        for number in range(1, CUTS + 1):
            found = cut_power(machines, number)
            print(*found, sep="\n", flush=True)  # noqa: T201
            rows += found
    assert [str(row) for row in rows if not row.is_close] == []


def declare_immediate_lock_release(machines: Sequence[BootedMachine]) -> None:
    """The lab's shared directory is a bind mount, whose locks end with their processes."""
    with client_of(machines) as client:
        for ref, sr in client.call("SR.get_all_records").items():
            if sr["shared"]:
                client.call("SR.add_to_other_config", ref, "lock-release-s", "0")


def cut_power(machines: Sequence[BootedMachine], number: int) -> list[Comparison]:
    """Forecast a machine's failure, cut its power, compare the times, and restore the pool.

    The cuts with an odd `number` hit the leader's machine.
    """
    leader = machines[machines.index(wait_for_leader(machines))]
    standbys = [each for each in machines if each is not leader]
    victim = leader if number % 2 else standbys[number // 2 % len(standbys)]
    others = [each for each in machines if each is not victim]
    guests, began = guests_of(machines, victim), starts(machines)
    assert guests
    forecast = json.loads(others[0].vmpool("ha", "forecast", "--kill", victim.name, "--json"))
    victim.stop()
    until(
        partial(have_started, others, began | {name: began[name] + 1 for name in guests}),
        what=f"the guests of {victim.name} run again",
        timeout_s=START_S_MAX,
    )
    report = until(
        partial(complete_report, others[0], victim, guests), what="the report is complete"
    )
    assert report is not None
    if number < CUTS:
        restore(machines, victim, guests)
    label = f"{number}: {victim.name} ({'leader' if victim is leader else 'standby'})"
    return compare(label, forecast["cases"][0], report)


def complete_report(
    machine: BootedMachine, victim: BootedMachine, guests: list[str]
) -> dict[str, Any] | None:
    """Return the report of the victim's failure, once the machine's replica has all its restarts.

    Cuts in quick succession form one failover, so the rows of earlier cuts are removed.
    """
    report: dict[str, Any] = json.loads(machine.vmpool("ha", "report", "--json"))
    failures = [host for host in report["hosts"] if host["name"] == victim.name]
    outages = [vm for vm in report["vms"] if vm["host"] == victim.name]
    is_complete = len(outages) == len(guests) * len(failures) > 0
    if not (is_complete and all(vm["restarted_on"] for vm in outages)):
        return None
    latest = {vm["name"]: vm for vm in outages}
    is_latest = failures[-1]["return_s"] is None
    return {"hosts": failures[-1:], "vms": [*latest.values()]} if is_latest else None


def compare(label: str, case: dict[str, Any], report: dict[str, Any]) -> list[Comparison]:
    """Return the times of the detection, the fencing and each restart."""
    (host,) = (host for host in report["hosts"] if host["name"] == case["name"])
    predicted = {vm["name"]: vm["restart_s"] for vm in case["vms"]}
    measured = {vm["name"]: vm["restart_s"] for vm in report["vms"]}
    assert predicted.keys() == measured.keys()
    assert None not in predicted.values()
    return [
        *(Comparison(label, x, case[f"{x}_s"], host[f"{x}_s"]) for x in ("detection", "fencing")),
        *(Comparison(label, f"start {x}", predicted[x], measured[x]) for x in predicted),
    ]


def restore(machines: Sequence[BootedMachine], victim: BootedMachine, guests: list[str]) -> None:
    victim.boot()
    until(lambda: live(machines) == len(machines), what="all hosts are live", timeout_s=START_S_MAX)
    until(partial(are_complete, machines), what="all masters have the log", timeout_s=START_S_MAX)
    victim.vmpool("host", "enable", victim.name)
    for name in guests:
        victim.vmpool("vm", "migrate", name, "--to", victim.name)
    # Fixed delay: a master that has just started is not yet a witness.
    time.sleep(WARM_UP_S)
