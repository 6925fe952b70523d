"""The faults of the ageing test. Each one is active while the nightly jobs run."""

import os
import shutil
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from random import Random
from typing import Final

from tests.e2e.sdk.transfers import MIB
from tests.support.ageing import worker
from tests.support.ageing.workload import STORAGE, Workload
from tests.support.pool import processes_naming

KILL_DELAY_MAX_S: Final = 1.5
VICTIMS: Final = ("master", "nats", "host1", "host2", "backup worker", "qemu tools")
# More than the running guest can write in one night, and less than the SR's reserve.
FREE_SPACE_LEFT: Final = 24 * MIB


@contextmanager
def full_storage(workload: Workload) -> Iterator[str]:
    """Fill an SR or the backup directory during the block, and yield its name."""
    name = workload.random.choice(STORAGE)
    ballast = workload.directory / name / ".ballast"
    left = FREE_SPACE_LEFT if name == "primary" else workload.random.choice((0, FREE_SPACE_LEFT))
    with ballast.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(ballast).free - left)
    try:
        yield name
    finally:
        ballast.unlink()


def kill_process(workload: Workload) -> str:
    """Send SIGKILL to one of VICTIMS after a random delay, and return which one."""
    pool, victim = workload.pool, workload.random.choice(VICTIMS)
    # Fixed delay: the moment of the interruption. The test must pass at any moment.
    time.sleep(workload.random.uniform(0, KILL_DELAY_MAX_S))
    if victim in pool.pids:
        pool.kill(victim)
        return victim
    for pid, words in processes_naming(workload.directory).items():
        if worker.__file__ in words if victim == "backup worker" else _is_qemu_tool(words):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    return victim


def _is_qemu_tool(words: list[str]) -> bool:
    return Path(words[0]).name in {"qemu-img", "qemu-nbd"}


def damage_file(directory: Path, random: Random) -> str:
    """Damage one file in the backups of a VM, and describe the damage."""
    file = random.choice(sorted(x for x in directory.glob("*/*") if x.stat().st_size))
    data = bytearray(file.read_bytes())
    kind, offset = (
        random.choice(("flip", "flip", "truncate", "delete")),
        random.randrange(len(data)),
    )
    if kind == "delete":
        file.unlink()
    elif kind == "truncate":
        os.truncate(file, offset)
    else:
        data[offset] ^= 1 << random.randrange(8)
        file.write_bytes(data)
    return f"{kind} {file.relative_to(directory)} at {offset}"


def jump_clock(workload: Workload) -> str:
    """Step the clock by a month or more until the pool suspends retention, and step it back.

    Returns:
        A description of the fault.
    """
    pool, jump = workload.pool, timedelta(days=workload.random.choice((-40, 30, 60)), hours=5)
    earlier = workload.nightly_runs()
    pool.set_clock(pool.now + jump)
    workload.log_in()
    workload.wait_for_retention_hold(is_held=True)
    if jump > timedelta():
        workload.wait_for_nightly_jobs(earlier, has_fault=True)
    pool.set_clock(pool.now - jump)
    workload.log_in()
    workload.wait_for_retention_hold(is_held=False)
    workload.wait_until_idle()
    return f"the clock was wrong by {jump}"
