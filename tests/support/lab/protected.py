"""Three installed machines with the usual times, and a protected guest on each host. Guests are simulated."""

import json
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from client.errors import CliError
from shared.process.programs import die_with_parent
from tests.e2e.lab.test_joining import START_S_MAX, client_of, is_replicated, joins, live
from tests.support.lab.machines import CleanMachine, clean_machines
from tests.support.pool import until
from tests.support.vms import vm_record

# By then what was granted while masters were missing has ended, and they are witnesses of the leader.
SETTLE_S: Final = 25.0


@contextmanager
def protected_pool(folder: Path, name: str, *, masters: int) -> Iterator[list[CleanMachine]]:
    """Run it during the block; each guest has the name of its first host."""
    with clean_machines(folder, name, 3, CleanMachine) as machines:
        first = machines[0]
        first.vmpool("pool", "init", "--name", first.name, "--masters", str(masters))
        first.start("pool", "run")
        until(lambda: live([first]) == 1, what="the pool works", seconds_max=START_S_MAX)
        for machine in machines[1:]:
            joins(first, machine)
        if masters > 1:
            until(lambda: is_replicated(first), what="three copies", seconds_max=START_S_MAX)
        until(lambda: live(machines) == 3, what="all hosts live", seconds_max=START_S_MAX)
        first.vmpool("pool", "enable-ha", "--tolerate", "1")
        for machine in machines:
            with client_of(machines) as client:
                client.call("VM.create", vm_record(machine.name))
            first.vmpool("vm", "start", machine.name, "--on", machine.name)
            first.vmpool("vm", "protect", machine.name)
        time.sleep(SETTLE_S)
        yield machines


def leader_of(machines: Sequence[CleanMachine]) -> CleanMachine | None:
    """Return the machine whose master leads; None while none answers."""
    try:
        with client_of(machines) as client:
            masters = client.call("pool.get_masters")
    except CliError:
        return None
    return next((x for x in machines if masters.get(x.name, {}).get("state") == "leads"), None)


def events_of(machine: CleanMachine) -> list[dict[str, Any]]:
    """Return all events of the pool's log."""
    lines = machine.vmpool("events", "--all", "--after", "0", "--json").splitlines()
    return [json.loads(line) for line in lines]


@contextmanager
def busy(processes: int) -> Iterator[None]:
    """Let so many processes do nothing but compute during the block, all from the same moment on."""
    argv = ["sh", "-c", "while :; do :; done"]
    started = [subprocess.Popen(argv, preexec_fn=die_with_parent) for _ in range(processes)]
    try:
        yield
    finally:
        for process in started:
            process.kill()
            process.wait()
