"""A pool lives for many days on an accelerated clock, with real QEMU guests, images and tools.

Each night the pool takes snapshots, backups and replicas, and prunes old ones. On some nights a
fault occurs. Every restore point must restore byte for byte or be reported as damaged, and the
resources that the pool uses must stay bounded.

VMPOOL_AGEING_SEED repeats the random choices of a failed run; its timing is not reproducible.
VMPOOL_LENGTH_PERCENT shortens the random runs to that share of their days.
"""

import os
import secrets
import shutil
from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from enum import Enum, auto
from pathlib import Path
from random import Random
from typing import Final

import pytest

from shared.xenapi.enums import BackupCompression
from tests.support.ageing.checks import SCRUB_PERIOD, Checks
from tests.support.ageing.faults import full_storage, jump_clock, kill_process
from tests.support.ageing.s3_checks import S3Checks
from tests.support.ageing.workload import VMS, Workload, running_workload
from tests.support.cli import vmpool
from tests.support.repetitions import shortened
from tests.support.s3 import has_s3_server, s3_repository

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or shutil.which("qemu-system-x86_64") is None,
    reason="an embedded QEMU driver and tmpfs mounts need root and qemu-system-x86_64",
)
FAULT_PROBABILITY: Final = 0.2
# `vmpool up` renews the machines' certificates when it starts.
RESTART_INTERVAL_DAYS: Final = shortened(90, minimum=45)
RESTORE_INTERVAL_DAYS: Final = 7
# The minimums outlast the retention of the monthly and of the weekly backups.
LONG_RUN_DAYS: Final = shortened(400, minimum=65)
SHORT_RUN_DAYS: Final = shortened(100, minimum=15)


class Fault(Enum):
    """The faults that can occur in a night."""

    FULL_STORAGE = auto()
    KILLED_PROCESS = auto()
    DAMAGED_BACKUP = auto()
    CLOCK_JUMP = auto()


# The long run begins with these nights, so that it has each kind of fault with any seed.
FIRST_WEEK: Final = (
    *(None, None, Fault.DAMAGED_BACKUP, Fault.FULL_STORAGE),
    *(Fault.KILLED_PROCESS, Fault.CLOCK_JUMP, None),
)


@pytest.mark.nightly
@pytest.mark.timeout(6 * 3_600)
def test_400_days_with_random_faults() -> None:
    seed = int(os.environ.get("VMPOOL_AGEING_SEED") or secrets.randbelow(10**6))
    later = _random_nights(Random(seed), LONG_RUN_DAYS - len(FIRST_WEEK))
    age_pool((*FIRST_WEEK, *later), seed=seed)


@pytest.mark.nightly
@pytest.mark.timeout(3 * 3_600)
@pytest.mark.skipif(not has_s3_server(), reason="needs restic, curl and minio")
def test_100_days_with_backups_on_s3(tmp_path: Path) -> None:
    seed = int(os.environ.get("VMPOOL_AGEING_SEED") or secrets.randbelow(10**6))
    nights = _random_nights(Random(seed), SHORT_RUN_DAYS)
    with s3_repository(tmp_path) as repository:
        age_pool(nights, seed=seed, repository=repository)


@pytest.mark.nightly
@pytest.mark.timeout(3 * 3_600)
def test_100_days_with_compressed_backups() -> None:
    seed = int(os.environ.get("VMPOOL_AGEING_SEED") or secrets.randbelow(10**6))
    nights = _random_nights(Random(seed), SHORT_RUN_DAYS)
    age_pool(nights, seed=seed, compression=BackupCompression.ZSTD)


def _random_nights(random: Random, count: int) -> Iterator[Fault | None]:
    for night in range(count):
        has_fault = night > 0 and random.random() < FAULT_PROBABILITY
        yield random.choice([*Fault]) if has_fault else None


def age_pool(
    nights: Iterable[Fault | None],
    *,
    seed: int,
    repository: str = "",
    compression: BackupCompression = BackupCompression.NONE,
) -> None:
    """Run one day for each entry of `nights`, and check the pool after each.

    The backups go to the S3 target `repository`, or else to a directory.
    """
    with running_workload(seed, repository, compression) as workload:
        checks, random = (S3Checks if repository else Checks)(workload), workload.random
        repair_at: dict[str, datetime] = {}
        for day, fault in enumerate(nights, start=1):
            if day % RESTART_INTERVAL_DAYS == 0:
                workload.restart_pool()
                _log(workload, f"restarted; the state has {checks.check_state_size()} bytes")
            workload.run_working_day()
            checks.record_new_restore_points()
            workload.change_vms()
            _run_night(workload, checks, fault)
            checks.record_new_restore_points()
            checks.check_snapshots()
            checks.check_backups()
            checks.check_bounds()
            for name in [x for x, moment in repair_at.items() if moment <= workload.pool.now]:
                _repair(workload, checks, name)
                del repair_at[name]
            name = random.choice(VMS)
            if fault is Fault.DAMAGED_BACKUP:
                _log(workload, f"{name}: {checks.damage_backup(name)}")
                checks.damaged_since.setdefault(name, workload.pool.now)
                delay = random.choice((timedelta(days=1), SCRUB_PERIOD + timedelta(days=2)))
                repair_at.setdefault(name, workload.pool.now + delay)
            elif day % RESTORE_INTERVAL_DAYS == 0:
                checks.check_restore(name, random.choice(checks.backups_of(name)))
        for name in VMS:
            points = checks.backups_of(name)
            for point in points if name in repair_at else points[-1:]:
                checks.check_restore(name, point)
        _log(workload, f"finished; the state has {checks.check_state_size()} bytes")


def _run_night(workload: Workload, checks: Checks, fault: Fault | None) -> None:
    """Run the nightly jobs under a fault. Without a fault, all of them must succeed."""
    if fault is Fault.CLOCK_JUMP:
        before = checks.restore_points()
        _log(workload, jump_clock(workload))
        assert before <= checks.restore_points(), "a clock jump deleted restore points"
    earlier = workload.nightly_runs()
    if fault is Fault.FULL_STORAGE:
        with full_storage(workload) as name:
            _log(workload, f"{name} is full")
            workload.advance_to(hour=2)
            workload.wait_for_nightly_jobs(earlier, has_fault=True)
        workload.wait_until_idle()
        return
    due = workload.advance_to(hour=2)
    if fault is Fault.KILLED_PROCESS:
        _log(workload, f"killed {kill_process(workload)}")
    workload.wait_for_nightly_jobs(earlier)
    if fault is not Fault.KILLED_PROCESS:
        checks.check_protected_since(due)
        _log(workload, "all jobs succeeded")


def _repair(workload: Workload, checks: Checks, name: str) -> None:
    """Act as the administrator: try every backup of a VM, and delete the damaged backups."""
    for point in checks.backups_of(name):
        checks.check_restore(name, point)
    # A scrub also finds damage that no restore reads, such as an L2 entry beyond the disk's end.
    codes = {1} if any(point.damage for point in checks.backups_of(name)) else {0, 1}
    if vmpool(workload.pool, "backup", "scrub", name, code=codes).returncode == 1:
        workload.cli("backup", "destroy", name, "--damaged", "--yes")
    workload.cli("backup", "scrub", name)
    del checks.damaged_since[name]


def _log(workload: Workload, text: str) -> None:
    """Write a line that pytest shows if the test fails."""
    print(f"{workload.pool.now:%F %T} UTC {text}", flush=True)  # noqa: T201
