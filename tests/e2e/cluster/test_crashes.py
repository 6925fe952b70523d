"""An operation ends correctly, exactly once, after kill -9 between any two steps.

One pool of real processes goes through all crash points in turn, and its event log must still
verify. The results are read from the event log, the hypervisors and the API, never from a
component's reports about itself.
"""

import contextlib
import json
import os
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import product
from pathlib import Path
from typing import Any, Final

import pytest
import XenAPI

from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.fabric_store import DirectoryStore
from tests.support.http import download
from tests.support.pool import (
    MASTER_UNAVAILABLE_ERRORS,
    WAIT_TIMEOUT_S,
    RunningPool,
    running_pool,
    until,
)
from tests.support.vms import halted_vm

pytestmark = pytest.mark.nats

HARM: Final = Path(__file__).parents[2] / "support" / "crash"

# The process to kill at each moment: the leader itself, or its nats-server.
VICTIMS: Final = ("self", "nats")
START_MOMENTS: Final = (
    "before_append:OperationAccepted",
    "after_append:OperationAccepted",
    "before_dispatch",
    "after_dispatch",
    "before_append:VmStarted",
    "after_append:VmStarted",
)
MIGRATE_MOMENTS: Final = (
    "before_append:OperationAccepted",
    "after_append:OperationAccepted",
    "after_dispatch",
    "before_append:OperationAdvanced",
    "after_append:OperationAdvanced",
    "before_append:VmMigrated",
    "after_append:VmMigrated",
)
AGENT_MOMENTS: Final = ("after_begin", "before_outcome", "after_outcome")


class Bench:
    """A pool that can be harmed, and one VM on it."""

    def __init__(self, pool: RunningPool, crash_file: Path) -> None:
        self.pool = pool
        self._crash_file = crash_file
        with pool.session() as xenapi:
            self.hosts: list[str] = xenapi.host.get_all()

    def steady(self) -> None:
        """Wait until this master has granted every host a lease or two.

        Masters that die every second leave hosts without leases, and what these do then is another
        test's.
        """

        def is_steady() -> bool:
            with contextlib.suppress(*MASTER_UNAVAILABLE_ERRORS):
                for line in download(f"{self.pool.server}/metrics").decode().splitlines():
                    if line.startswith('vmpool_lease_requests_total{answer="granted"}'):
                        return float(line.split()[1]) >= 2 * len(self.hosts)
            return False

        until(is_steady, what="every host has a lease from this master")

    def arm(self, moment: str, victim: str) -> None:
        """Arrange for the victim (`self`, or a process of the pool) to die at the given moment."""
        pid = "self" if victim == "self" else str(self.pool.pids[victim])
        self._crash_file.write_text(f"{pid} {moment}")

    def is_armed(self) -> bool:
        """Return whether the crash is still pending."""
        return self._crash_file.exists()

    def call(self, method: str, *parameters: Any) -> Outcome:
        """Make one call in a thread of its own; the connection may be cut."""
        outcome = Outcome()

        def run() -> None:
            try:
                with self.pool.session() as xenapi:
                    message = xenapi
                    for part in method.split("."):
                        message = getattr(message, part)
                    message(*parameters)
                    outcome.is_acknowledged = True
            except XenAPI.Failure as failure:
                outcome.failure = list(failure.details)
            except OSError:
                pass  # The connection was cut, so the client does not know the outcome.
            except Exception as error:  # noqa: BLE001 - http.client has many names for a cut connection
                outcome.cut = repr(error)

        outcome.thread = threading.Thread(target=run)
        outcome.thread.start()
        return outcome

    def settled(self, vm: str) -> dict[str, Any]:
        """Wait until the pool answers again and nothing is in flight on the VM; give its record."""

        def record() -> dict[str, Any] | None:
            with contextlib.suppress(*MASTER_UNAVAILABLE_ERRORS), self.pool.session() as xenapi:
                live = [
                    xenapi.host_metrics.get_live(xenapi.host.get_metrics(h)) for h in self.hosts
                ]
                found: dict[str, Any] = xenapi.VM.get_record(vm)
                if all(live) and not found["current_operations"]:
                    return found
            return None

        found = until(record, what="the operation ends")
        assert found is not None
        return found

    def history(self, vm: str) -> list[dict[str, str]]:
        """All that the log says of the VM."""
        with self.pool.session() as xenapi:
            told: list[dict[str, str]] = xenapi.event.get_log({"ref": vm, "limit": "1000"})
        return told

    def running_on(self, vm_uuid: str) -> list[str]:
        """The hosts whose hypervisor runs the VM."""
        fabric = SimulatedFabric(DirectoryStore(self.pool.data / "fabric"))
        return [guest.host for guest in fabric.running_guests() if guest.vm_uuid == vm_uuid]


class Outcome:
    """The outcome of an API call."""

    def __init__(self) -> None:
        self.is_acknowledged = False
        self.failure: list[str] = []
        self.cut = ""
        self.thread = threading.Thread()


@contextlib.contextmanager
def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    crash_file = tmp_path / "crash"
    monkeypatch.setenv("VMPOOL_CRASH_FILE", str(crash_file))
    paths = [str(HARM), str(Path(__file__).parents[3]), os.environ.get("PYTHONPATH", "")]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(path for path in paths if path))
    with running_pool(tmp_path, hosts=3, hypervisor="simulated") as pool:
        yield Bench(pool, crash_file)
        verify(pool)


def verify(pool: RunningPool) -> None:
    """The log's chain is whole, in the stream and in the copy."""
    done = subprocess.run(
        [sys.executable, "-m", "vmpool.cli.app", "--data", str(pool.data), "log", "verify"],
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def check_history(told: list[dict[str, str]], full: list[dict[str, str]]) -> None:
    """Every accepted operation has exactly one end, and no incarnation started twice."""
    accepted = [
        json.loads(each["detail"])["task"] for each in told if each["type"] == "OperationAccepted"
    ]
    assert len(accepted) == len(set(accepted)), "an operation was accepted twice"
    ends = Counter(
        json.loads(each["detail"])["task"]
        for each in full
        if each["type"] in {"TaskSucceeded", "TaskFailed"}
    )
    for task in accepted:
        assert ends[task] == 1, f"{task} ended {ends[task]} times"
    started = [
        json.loads(each["detail"])["incarnation"] for each in told if each["type"] == "VmStarted"
    ]
    assert len(started) == len(set(started)), f"an incarnation was started twice: {started}"


def go_through(stage: Bench, vm: str, outcome: Outcome) -> dict[str, Any]:
    until(lambda: not stage.is_armed(), what="the crash occurs")
    # Wait for the call first. While the event log is unavailable, the call blocks and has no
    # visible effect.
    outcome.thread.join(WAIT_TIMEOUT_S)
    assert not outcome.thread.is_alive(), "a client still waits for an operation that has ended"
    record = stage.settled(vm)
    with stage.pool.session() as xenapi:
        full = xenapi.event.get_log({"limit": "1000", "after": "0"})
        while len(full) % 1000 == 0 and full:
            full += xenapi.event.get_log({"limit": "1000", "after": full[-1]["sequence"]})
    check_history(stage.history(vm), full)
    where = stage.running_on(record["uuid"])
    story = "\n".join(
        f"{x['sequence']} {x['time']} {x['type']} {x['cause']} {x['detail']}" for x in full[-25:]
    )
    if record["power_state"] == "Running":
        with stage.pool.session() as xenapi:
            assert where == [xenapi.host.get_name_label(record["resident_on"])], story
    else:
        assert where == [], story
    return record


def is_accepted(stage: Bench, vm: str, method: str, crash: tuple[str, str]) -> bool:
    """Return whether the event log has the call, as it must if the leader lived to append it.

    A leader that dies just before the append may already have written the record ahead to its own
    disk. Its successor then appends the record, so both outcomes are correct.
    """
    events = [(each["type"], each["cause"]) for each in stage.history(vm)]
    is_logged = ("OperationAccepted", method) in events
    assert is_logged or crash == ("self", "before_append:OperationAccepted"), crash
    return is_logged


def crash_starts(stage: Bench, crashes: Iterable[tuple[str, str]]) -> None:
    """Start a VM for each victim and moment."""
    for victim, moment in crashes:
        stage.steady()
        with stage.pool.session() as xenapi:
            vm = halted_vm(xenapi, f"{victim} {moment}")
        stage.arm(moment, victim)
        outcome = stage.call("VM.start_on", vm, stage.hosts[0], False, False)
        record = go_through(stage, vm, outcome)
        is_promised = is_accepted(stage, vm, "VM.start_on", (victim, moment))
        expected = "Running" if is_promised or outcome.is_acknowledged else "Halted"
        assert record["power_state"] == expected, (victim, moment, outcome.failure)


def crash_migrations(stage: Bench, crashes: Iterable[tuple[str, str]]) -> None:
    """Migrate a VM for each victim and moment."""
    for victim, moment in crashes:
        stage.steady()
        with stage.pool.session() as xenapi:
            vm = halted_vm(xenapi, f"{victim} {moment}")
            xenapi.VM.start_on(vm, stage.hosts[0], False, False)
        stage.arm(moment, victim)
        outcome = stage.call("VM.pool_migrate", vm, stage.hosts[1], {})
        record = go_through(stage, vm, outcome)
        is_promised = is_accepted(stage, vm, "VM.pool_migrate", (victim, moment))
        arrived = record["resident_on"] == stage.hosts[1]
        assert record["power_state"] == "Running"
        assert arrived == (is_promised or outcome.is_acknowledged), (victim, moment)


def crash_agents(stage: Bench, moments: Iterable[str]) -> None:
    """Start, migrate and shut down a VM for each moment; the agent dies in all three."""
    for moment in moments:
        with stage.pool.session() as xenapi:
            vm = halted_vm(xenapi, moment)
        stage.arm(moment, "self")
        outcome = stage.call("VM.start_on", vm, stage.hosts[0], False, False)
        record = go_through(stage, vm, outcome)
        assert outcome.is_acknowledged, (moment, outcome.failure, outcome.cut)
        assert record["power_state"] == "Running"
        stage.arm(moment, "self")
        outcome = stage.call("VM.pool_migrate", vm, stage.hosts[1], {})
        record = go_through(stage, vm, outcome)
        # An agent that died before it began the migration reports that. The guest stays on its
        # host, and the caller gets an error.
        assert outcome.is_acknowledged or outcome.failure[:2] == ["VM_MIGRATE_FAILED", vm]
        assert record["power_state"] == "Running"
        assert record["resident_on"] == stage.hosts[1 if outcome.is_acknowledged else 0]
        stage.arm(moment, "self")
        outcome = stage.call("VM.hard_shutdown", vm)
        record = go_through(stage, vm, outcome)
        assert record["power_state"] == "Halted"


@pytest.mark.nightly
def test_start_on_survives_the_master_at_every_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with bench(tmp_path, monkeypatch) as stage:
        crash_starts(stage, product(VICTIMS, START_MOMENTS))


@pytest.mark.nightly
def test_pool_migrate_survives_the_master_at_every_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with bench(tmp_path, monkeypatch) as stage:
        crash_migrations(stage, product(VICTIMS, MIGRATE_MOMENTS))


@pytest.mark.nightly
def test_operations_survive_the_agent_between_its_hypervisor_and_its_report(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with bench(tmp_path, monkeypatch) as stage:
        crash_agents(stage, AGENT_MOMENTS)
