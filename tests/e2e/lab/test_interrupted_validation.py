"""A validation that is interrupted at random moments leaves nothing behind, and changes no VM."""

import os
import random
import signal
import sys
import time
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import libvirt
import pytest

from deploy.lab.hosts import LabHost
from host_agent.shell.storage.label_files import GENERATION_SUBDIRECTORY
from tests.e2e.lab.marks import NEEDS_REAL_GUESTS
from tests.support.lab.guests import LabPool
from tests.support.pool import processes_naming, until
from tests.support.repetitions import shortened
from tests.support.validation import inventory, scratch_directory, worker_pids

pytestmark = [*NEEDS_REAL_GUESTS, pytest.mark.nightly, pytest.mark.timeout(3_600)]
FAULTS: Final = ("worker", "master", "cancellation") * shortened(3)
# The longest delay of a fault after the chosen progress has been reached.
JITTER_S: Final = 2.0


def test_a_validation_that_is_killed_at_random_moments_leaves_nothing(stage: LabPool) -> None:
    seed = int(os.environ.get("VMPOOL_SEED") or random.randrange(1 << 32))
    chance, bystander = random.Random(seed), stage.guest("bystander")
    stage.api.VM.start(bystander.vm, False, False)
    bystander.wait_for_output("tick 1 ")
    before = observe(stage, bystander.vm)
    host = stage.hosts["host1"]
    selections: tuple[tuple[list[str], ...], ...] = (([host], [], []), ([host], [stage.sr], []))
    for fault in FAULTS:
        task = stage.api.pool.validate(*chance.choice(selections))
        progress = chance.uniform(0.0, 0.8)
        until(partial(has_reached, stage.api, task, progress), what="progress", timeout_s=600)
        # Fixed delay: the moment of the interruption. The test must pass at any moment.
        time.sleep(chance.uniform(0.0, JITTER_S))
        step = stage.api.task.get_name_description(task)
        sys.stderr.write(f"{time.strftime('%X')} VMPOOL_SEED={seed}: {fault} during {step}\n")
        scratch = interrupt(stage, fault)
        # The next attempt would repeat all checks. It cleans up in the same way if it is cancelled.
        stage.api.task.cancel(task)
        until(lambda: not stage.api.task.get_jobs(), what="the job has ended", timeout_s=600)
        assert stage.api.pool.get_validation_objects() == {}
        with suppress(AssertionError):  # The next assertion shows the difference.
            until(
                lambda: observe(stage, bystander.vm) == before, what="nothing is left", timeout_s=60
            )
        assert observe(stage, bystander.vm) == before
        until(lambda: not worker_pids(stage.pool), what="the worker has exited")
        for directory in scratch:
            until(lambda: not directory.exists(), what="the files are deleted")  # noqa: B023
            assert processes_naming(directory) == {}
    ticks = bystander.ticks()
    assert ticks == sorted(set(ticks)), "the other guest has restarted"


def has_reached(api: Any, task: str, progress: float) -> bool:
    record = api.task.get_record(task)
    return bool(record["progress"] >= progress or record["status"] != "pending")


def interrupt(stage: LabPool, fault: str) -> list[Path]:
    """Kill the worker or the master, and return the workers' temporary directories."""
    scratch = []
    for worker in worker_pids(stage.pool):
        with suppress(FileNotFoundError, ProcessLookupError):  # The validation has just ended.
            scratch.append(scratch_directory(worker))
            if fault == "worker":
                os.kill(worker, signal.SIGKILL)
    if fault == "master":
        stage.pool.kill("master")
        stage.log_in()
    return scratch


def observe(stage: LabPool, vm: str) -> dict[str, object]:
    """Return the pool's objects, alerts about VMs, domains and files, and the other VM's record."""
    alerts = stage.api.message.get_all_records()
    files = (*stage.disks.rglob("*"), *(stage.lab.shared / "storage").rglob("*"))
    return {
        **inventory(stage.api),
        "alerts": {(x["name"], x["obj_uuid"]) for x in alerts.values() if x["cls"] == "VM"},
        "domains": {name for host in stage.lab.hosts for name in domain_names(host)},
        "files": {x for x in files if GENERATION_SUBDIRECTORY not in x.parts},
        "other VM": stage.api.VM.get_record(vm),
    }


def domain_names(host: LabHost) -> list[str]:
    with closing(libvirt.open(host.migrate_uri)) as connection:
        return [domain.name() for domain in connection.listAllDomains()]
