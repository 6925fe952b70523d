"""`vmpool pool recover` on machines without systemd, with interruptions and returning masters.

test_recovery_guides.py follows the runbooks on installed machines with real guests.
"""

import subprocess
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import pytest

from tests.e2e.lab.marks import NEEDS_MACHINES
from tests.e2e.lab.pools import (
    START_S_MAX,
    client_of,
    creates,
    is_replicated,
    joins,
    live,
    verify_log,
)
from tests.support.lab.machines import CleanMachine, clean_machines
from tests.support.pool import until
from vmpool.machine.config.machine_files import ARBITER, SYSTEMD
from vmpool.machine.log_store.recovery import REQUEST

pytestmark = [*NEEDS_MACHINES, pytest.mark.nightly, pytest.mark.timeout(900)]


def form_pool(first: CleanMachine, *others: CleanMachine) -> None:
    first.vmpool("pool", "init", "--name", first.name)
    first.start("pool", "run")
    until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
    add_machines(first, others, hosts=1 + len(others))
    assert creates([first], "before")


def add_machines(first: CleanMachine, others: Sequence[CleanMachine], *, hosts: int) -> None:
    for machine in others:
        joins(first, machine)
    until(partial(is_replicated, first), what="the log is replicated", timeout_s=START_S_MAX)
    until(lambda: live([first]) == hosts, what="all hosts are live", timeout_s=START_S_MAX)


def has_left(machine: CleanMachine) -> bool:
    return not (machine.directory / SYSTEMD / "vmpool-master.service").exists()


def cut_power(*machines: CleanMachine) -> None:
    for machine in machines:
        machine.stop()
    until(lambda: not any(x.pids("--config") for x in machines), what="all services have exited")


def refusal(machine: CleanMachine, *options: str) -> str:
    """Return the error of `vmpool pool recover`, which must change nothing."""
    done = machine.run("pool", "recover", *options)
    assert done.returncode == 1, done.stdout
    assert not (machine.directory / REQUEST).exists()
    return " ".join(done.stderr.split())


def interrupt_recovery(survivor: CleanMachine) -> None:
    """Kill the command after its confirmation, and cut the power after each step of the service."""
    argv = survivor.argv(survivor.program, "pool", "recover", "--yes")
    with subprocess.Popen(argv, cwd="/") as command:
        until((survivor.directory / REQUEST).exists, what="the request is stored")
        command.kill()
    steps: dict[str, Callable[[], object]] = {
        "the store is set aside": lambda: [*survivor.directory.glob("var/lib/*/nats/before-*")],
        "the arbiter is configured": (survivor.directory / ARBITER).exists,
        "the log is being restored": lambda: [
            *survivor.directory.glob("var/lib/vmpool/nats/jetstream/*/streams/*")
        ],
    }
    for what, is_done in steps.items():
        until(is_done, what=what, timeout_s=START_S_MAX)
        cut_power(survivor)
        survivor.start("pool", "run")


def test_an_interrupted_recovery_completes_and_the_old_masters_leave(tmp_path: Path) -> None:
    with clean_machines(tmp_path, "major", 6, CleanMachine) as machines:
        first, second, survivor, host, *new = machines
        form_pool(first, second, survivor, host)
        assert "has a quorum" in refusal(survivor, "--yes")
        assert "not a master" in refusal(host, "--yes")
        cut_power(first, second)
        until(
            lambda: "removed from the pool: n1, n2" in refusal(survivor), what="the quorum is lost"
        )

        interrupt_recovery(survivor)
        assert "n3 is the only master" in survivor.vmpool("pool", "recover")
        until(lambda: live([survivor]) == 2, what="the host has found it", timeout_s=START_S_MAX)
        with client_of([survivor]) as client:
            assert client.call("VM.get_by_name_label", "before")
            assert len(client.call("host.get_all")) == 2
        add_machines(survivor, new, hosts=4)
        verify_log(survivor)

        # The first reaches only a host that it knows, and the second only the new masters.
        cut_power(survivor)
        for machine, blocked in ((first, new), (second, [host])):
            for other in blocked:
                machine.command("ip", "route", "add", "blackhole", other.address)
            machine.start("pool", "run")
            until(partial(has_left, machine), what=f"{machine.name} has left the pool")
        assert "revoked" in refusal(first, "--yes")
        until(partial(creates, new, "after"), what="the new masters work without the survivor")
