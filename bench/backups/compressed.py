"""Measures a full backup of a Debian guest's disk with and without compression.

The two variants alternate. The backups run in this process, because the start of a command would
hide a part of the difference on so small a disk. The CPU time includes the pool's processes.

See docs/design/backups.md#compression.
"""

import os
import shutil
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.results import BenchmarkResult, median_pair
from deploy.lab.preflight import LabUnavailable
from shared.xenapi.enums import BackupCompression
from tests.e2e.maintenance import target_of
from tests.support.cli import vmpool
from tests.support.lab.debian_image import debian_image
from tests.support.pool import RunningPool
from vmpool.backup.jobs.operations import back_up
from vmpool.backup.store.directory import Store
from vmpool.client.lookup import find
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.progress import BackgroundProgress

ROUNDS: Final = 5
# Compression becomes the default if a backup takes at most this much longer with it.
SLOWDOWN_MAX: Final = 1.5
# In the order of the results of `_back_up`: the name, the unit, and whether the goal applies.
ROWS: Final = (
    ("compressed backup of a Debian guest", "s", True),
    ("compressed backup of a Debian guest, CPU", "s", False),
    ("compressed backup of a Debian guest, size", "MiB", False),
)


def measure_compression(data: Path) -> list[BenchmarkResult]:
    """Measure both variants; return [] if QEMU or the guest's image is not available."""
    if os.geteuid() != 0 or not shutil.which("qemu-system-x86_64"):
        print("compression is not measured: it needs root and QEMU")
        return []
    try:
        image = debian_image()
    except LabUnavailable as error:
        print(f"compression is not measured: {error}")
        return []
    data.mkdir(exist_ok=True)
    with ExitStack() as stack:
        pool = RunningPool(data / "p", hosts=1, hypervisor="embed")
        stack.callback(pool.kill_all)
        pool.start()
        vmpool(pool, "vm", "import", str(image), "--name", "debian", "--network", "none")
        client, rounds = stack.enter_context(open_client(target_of(pool))), []
        for number in range(ROUNDS):
            order = list(BackupCompression)[:: -1 if number % 2 else 1]
            rounds.append({x: _back_up(pool, client, data / "store", x) for x in order})
    results = []
    for row, (name, unit, has_goal) in enumerate(ROWS):
        pairs = [(x[BackupCompression.ZSTD][row], x[BackupCompression.NONE][row]) for x in rounds]
        value, floor = median_pair(pairs)
        goal = round(floor * SLOWDOWN_MAX, 3) if has_goal else None
        results.append(
            BenchmarkResult(
                name=name, value=value, unit=unit, floor_name="without", floor=floor, goal=goal
            )
        )
    return results


def _back_up(
    pool: RunningPool, client: PoolClient, directory: Path, compression: BackupCompression
) -> tuple[float, float, float]:
    """Return the elapsed seconds, the CPU seconds and the MiB of a backup to a new store."""
    store, vm = Store(directory), find(client, "VM", "debian")
    store.initialize()
    os.sync()
    began, cpu_s = time.perf_counter(), _cpu_s(pool)
    backup = back_up(client, BackgroundProgress(), vm, store, compression=compression)
    result = time.perf_counter() - began, _cpu_s(pool) - cpu_s, store.bytes_used(backup) / 2**20
    shutil.rmtree(directory)
    return result


def _cpu_s(pool: RunningPool) -> float:
    """Return the CPU time of this process and of the pool's, with their terminated children."""
    files = (Path(f"/proc/{pid}/stat") for pid in (os.getpid(), *pool.pids.values()))
    ticks = (int(x) for file in files for x in file.read_text().rpartition(")")[2].split()[11:15])
    return sum(ticks) / os.sysconf("SC_CLK_TCK")
