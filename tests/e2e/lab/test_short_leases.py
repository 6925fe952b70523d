"""With the minimum HA timeout, guests survive high load, leader changes and master restarts."""

import os
import signal
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import pytest

from deploy.lab.preflight import lab_unavailable_reason
from shared.settings.ha_timeout import TIMEOUT_S_MIN
from tests.e2e.lab.pools import client_of, live
from tests.support.lab.machines import CleanMachine
from tests.support.lab.outages import wait_for_leases
from tests.support.lab.protected import (
    cpu_load,
    events_of,
    leader_of,
    protected_pool,
    simulated_guests,
)
from tests.support.pool import until
from tests.support.repetitions import shortened

pytestmark = [
    pytest.mark.lab,
    pytest.mark.nightly,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]
LOAD = 10 * (os.cpu_count() or 2)
BUSY_S = 60.0
CHANGES = shortened(100)
RESTARTS = 2 * shortened(5, minimum=2)  # with and without load, and with and without a freeze


def test_guests_survive_a_sudden_load_and_many_leader_changes(
    tmp_path: Path,
) -> None:
    with protected_pool(tmp_path, "short", masters=3, timeout_s=TIMEOUT_S_MIN) as machines:
        for number in range(CHANGES):
            change_leader(machines, is_killed=number % 4 == 0)
        with cpu_load(LOAD):
            # Fixed delay: the duration of the fault.
            time.sleep(BUSY_S)
            for number in range(4):
                change_leader(machines, is_killed=number % 2 == 0)
        assert_no_guest_has_ended(machines, elections=CHANGES)


def test_guests_survive_a_restart_of_the_only_master(tmp_path: Path) -> None:
    with protected_pool(tmp_path, "alone", masters=1, timeout_s=TIMEOUT_S_MIN) as machines:
        for load in (0, LOAD):
            with cpu_load(load):
                for number in range(RESTARTS // 2):
                    restart_master(machines, stands_still_s=5.0 * (number % 2))
        assert_no_guest_has_ended(machines, elections=RESTARTS)


def change_leader(machines: Sequence[CleanMachine], *, is_killed: bool) -> None:
    leader = until(partial(leader_of, machines), what="a master leads")
    assert leader is not None
    master = master_of(leader)
    if is_killed:
        # Freeze the master first. If it restarted immediately, it would become the leader again.
        os.kill(master, signal.SIGSTOP)
    else:
        with client_of(machines) as client:
            client.call("pool.step_down_master", "", True)
    others = [each for each in machines if each is not leader]
    until(lambda: leader_of(others) is not None, what="another master leads")
    if is_killed:
        os.kill(master, signal.SIGKILL)
    until(partial(are_all_masters_there, machines), what="all masters are available")


def restart_master(machines: Sequence[CleanMachine], *, stands_still_s: float) -> None:
    os.kill(master := master_of(machines[0]), signal.SIGSTOP)
    # Fixed delay: the duration of the fault.
    time.sleep(stands_still_s)
    os.kill(master, signal.SIGKILL)
    until(partial(leader_of, machines[:1]), what="the first machine is the leader again")
    # Fixed delay: the interval between two faults.
    time.sleep(3.0)


def are_all_masters_there(machines: Sequence[CleanMachine]) -> bool:
    with client_of(machines) as client:
        states = [master["state"] for master in client.call("pool.get_masters").values()]
    return sorted(states) == ["leader", "standby", "standby"]


def master_of(machine: CleanMachine) -> int:
    """Return the process of the master that has this machine's network."""
    return machine.pids("vmpool-master\0--config")[0]


def assert_no_guest_has_ended(machines: Sequence[CleanMachine], *, elections: int) -> None:
    until(lambda: live(machines) == 3, what="all hosts are live")
    wait_for_leases(machines)
    until(lambda: len(simulated_guests(machines)) == len(machines), what="all guests run")
    events = events_of(machines[0])
    assert [
        x["text"]
        for x in events
        if x["type"] in {"HostDeclaredDead", "VmHalted", "VmRestartAttempted"}
    ] == []
    assert sum(x["type"] == "MasterElected" for x in events) > elections
