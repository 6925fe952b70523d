"""Measures how soon a protected VM runs again after its host's cable is pulled: `python -m bench.restarts`.

Pools are installed ones of three machines, with simulated guests: a real start adds what libvirt needs for it. With one
master the times are those of `vmpool up` and `make run`.
"""

import tempfile
import time
from pathlib import Path
from typing import Final

from rich.console import Console

from bench.figures import Figure, table
from client.errors import CliError
from deploy.lab.preflight import lab_unavailable_reason
from tests.e2e.lab.test_joining import client_of
from tests.support.lab.machines import CleanMachine
from tests.support.lab.protected import leader_of, protected_pool
from tests.support.pool import until

# By default vSphere HA begins to restart VMs so long after a host has failed. Not measured here.
VSPHERE_S: Final = 15.0
ROWS: Final = (("three masters", 3, 6.0), ("one master", 1, 7.0))


def restarts(data: Path) -> list[Figure]:
    """Cut off a host that does not lead, in a new pool each: one that has been cut off has longer leases for minutes."""
    if reason := lab_unavailable_reason():
        print(f"no host is cut off: {reason}")
        return []
    figures = []
    for name, masters, goal in ROWS:
        with protected_pool(data / str(masters), f"again{masters}", masters=masters) as machines:
            took_s = _cut(machines)
        figures.append(
            Figure(
                name=f"protected VM runs again, {name}",
                value=took_s,
                unit="s",
                floor_name="vSphere's known figure",
                floor=VSPHERE_S,
                goal=goal,
            )
        )
    return figures


def _cut(machines: list[CleanMachine]) -> float:
    leader = leader_of(machines)
    assert leader is not None
    lost = next(each for each in reversed(machines) if each is not leader)
    with client_of([leader]) as client:
        (vm,) = client.call("VM.get_by_name_label", lost.name)
        before = client.call("VM.get_resident_on", vm)

        def runs_elsewhere() -> bool:
            try:
                record = client.call("VM.get_record", vm)
            except CliError:
                return False
            return bool(record["power_state"] == "Running" and record["resident_on"] != before)

        lost.wire(is_plugged=False)
        began = time.perf_counter()
        until(runs_elsewhere, what="the VM runs again")
        return time.perf_counter() - began


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="v") as temporary:
        Console().print(table(restarts(Path(temporary))))
