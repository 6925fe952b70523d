"""A pool of three lab machines with production timeouts, and a protected VM on each host.

The guests are simulated.
"""

import json
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from host_agent.shell.simulated.fabric import RunningGuest, SimulatedFabric
from host_agent.shell.simulated.fabric_store import DirectoryStore
from shared.process.programs import die_with_parent
from shared.settings.ha_timeout import TIMEOUT_KEY, TIMEOUT_S_DEFAULT
from tests.e2e.lab.pools import START_S_MAX, client_of, is_replicated, joins, live
from tests.support.lab.machines import CleanMachine, clean_machines
from tests.support.lab.outages import METRICS_ENVIRONMENT, wait_for_leases
from tests.support.pool import until
from tests.support.vms import vm_record
from vmpool.client.errors import ClientError


class MonitoredMachine(CleanMachine):
    """A machine whose agent serves metrics, so that tests can observe its lease."""

    environment = METRICS_ENVIRONMENT


@contextmanager
def protected_pool(
    directory: Path, name: str, *, masters: int, timeout_s: int = TIMEOUT_S_DEFAULT
) -> Iterator[Sequence[CleanMachine]]:
    """Run the pool during the block, and yield its three machines.

    Each VM is named after its first host. `name` is the prefix of the lab network's name, and
    `timeout_s` is the HA timeout.
    """
    with clean_machines(directory, name, 3, MonitoredMachine) as machines:
        first = machines[0]
        first.vmpool("pool", "init", "--name", first.name, "--masters", str(masters))
        first.start("pool", "run")
        until(lambda: live([first]) == 1, what="the first host is live", timeout_s=START_S_MAX)
        for machine in machines[1:]:
            joins(first, machine)
        if masters > 1:
            until(
                lambda: is_replicated(first),
                what="the log store has three replicas",
                timeout_s=START_S_MAX,
            )
        until(lambda: live(machines) == 3, what="all hosts are live", timeout_s=START_S_MAX)
        enable_ha(machines, timeout_s=timeout_s)
        _start_protected_vms(machines)
        wait_for_leases(machines)
        yield machines


def enable_ha(machines: Sequence[CleanMachine], *, timeout_s: int) -> None:
    """Enable high availability for one host failure."""
    with client_of(machines) as client:
        (pool,) = client.call("pool.get_all")
        client.call("pool.enable_ha", [], {TIMEOUT_KEY: str(timeout_s)})
        client.call("pool.set_ha_host_failures_to_tolerate", pool, 1)


def _start_protected_vms(machines: Sequence[CleanMachine]) -> None:
    with client_of(machines) as client:
        for machine in machines:
            (host,) = client.call("host.get_by_name_label", machine.name)
            vm = client.call("VM.create", vm_record(machine.name))
            client.call("VM.start_on", vm, host, False, False)
            client.call("VM.set_ha_restart_priority", vm, "restart")


def simulated_guests(machines: Sequence[CleanMachine]) -> set[RunningGuest]:
    """Return the guests that the simulated hypervisors run, whatever the pool reports."""
    return {*SimulatedFabric(DirectoryStore(machines[0].fabric)).running_guests()}


def leader_of(machines: Sequence[CleanMachine]) -> CleanMachine | None:
    """Return the leader's machine, or None if there is no reachable leader."""
    try:
        with client_of(machines) as client:
            masters = client.call("pool.get_masters")
    except ClientError:
        return None
    return next((x for x in machines if masters.get(x.name, {}).get("state") == "leader"), None)


def wait_for_leader(machines: Sequence[CleanMachine]) -> CleanMachine:
    """Wait until there is a leader, and return its machine."""
    leader = until(lambda: leader_of(machines), what="a leader is elected", timeout_s=START_S_MAX)
    assert leader is not None
    return leader


def events_of(machine: CleanMachine) -> list[dict[str, Any]]:
    """Return all events of the pool's event log, as `vmpool events --json` prints them."""
    lines = machine.vmpool("events", "--all", "--after", "0", "--json").splitlines()
    return [json.loads(line) for line in lines]


@contextmanager
def cpu_load(processes: int) -> Iterator[None]:
    """Run this many busy-looping processes during the block."""
    argv = ["sh", "-c", "while :; do :; done"]
    started = [subprocess.Popen(argv, preexec_fn=die_with_parent) for _ in range(processes)]
    try:
        yield
    finally:
        for process in started:
            process.kill()
            process.wait()
