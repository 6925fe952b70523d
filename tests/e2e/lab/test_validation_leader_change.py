"""A validation of an installed pool continues on the next leader's machine."""

import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from tests.e2e.lab.marks import NEEDS_MACHINES
from tests.e2e.lab.pools import client_of
from tests.support.lab.protected import protected_pool, wait_for_leader
from tests.support.pool import until

pytestmark = [*NEEDS_MACHINES, pytest.mark.nightly, pytest.mark.timeout(900)]


def test_the_command_prints_the_report_of_the_next_leaders_machine(tmp_path: Path) -> None:
    with protected_pool(tmp_path, "valid", masters=3) as machines, ThreadPoolExecutor() as threads:
        leader = wait_for_leader(machines)
        other = next(machine for machine in machines if machine is not leader)
        for pid in leader.pids("pool\0run"):
            os.kill(pid, signal.SIGSTOP)  # The job now waits in the queue.
        command = threads.submit(other.run, "validate", "--json")
        with client_of(machines) as client:
            until(
                lambda: "validation" in [job["kind"] for job in client.call("task.get_jobs")],
                what="the validation is queued",
            )
        for pid in leader.pids():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        done = command.result()
    # The hosts are simulated, so no check passes.
    assert done.returncode == 1, done.stderr
    assert json.loads(done.stdout)["checks"], done.stderr
