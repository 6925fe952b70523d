"""Measures pool backups against restic by hand, and `restore --all` against single restores."""

import os
import shutil
from functools import partial
from pathlib import Path
from typing import Final
from unittest.mock import patch

from bench.real_hosts import run, time_call
from bench.results import BenchmarkResult, median_pair
from tests.support.cli import create_vm, vmpool
from tests.support.pool import RunningPool, running_pool
from vmpool.client.log_location import locate_log

VM_COUNTS: Final = (3, 30)
ROUNDS: Final = 3


def measure_recovery(data: Path) -> list[BenchmarkResult]:
    """Measure a pool with each of VM_COUNTS small VMs; return [] without restic."""
    if not shutil.which("restic"):
        print("recoveries are not measured: restic is missing")
        return []
    results = []
    for count in VM_COUNTS:
        (store := data / str(count) / "store").mkdir(parents=True)
        with running_pool(store.parent, hosts=1) as pool:
            names = [f"vm{number}" for number in range(count)]
            for name in names:
                create_vm(pool, name, "--disk", "1MiB")
            vmpool(pool, "pool", "recovery-key")
            vmpool(pool, "backup", "schedule", "--to", str(store))
            vmpool(pool, "backup", "run")
            results += [_pool_backup(pool, store.parent, count), _restore_all(pool, store, names)]
    return results


def _pool_backup(pool: RunningPool, directory: Path, count: int) -> BenchmarkResult:
    file, restic = directory / "pool.tar.gz", ("restic", "--no-cache", "-r", directory / "restic")

    def by_hand() -> None:
        vmpool(
            pool,
            "pool",
            "backup",
            str(file),
            "--config",
            str(locate_log(str(pool.data), None).config_file),
        )
        run(*restic, "backup", file)
        run(*restic, "check", "--read-data")
        run(*restic, "forget", "--prune", "--keep-last=3")

    with patch.dict(os.environ, RESTIC_PASSWORD="benchmark"):
        run(*restic, "init")
        stored = partial(vmpool, pool, "pool", "backup")
        value, floor = median_pair([(time_call(stored), time_call(by_hand)) for _ in range(ROUNDS)])
    name, floor_name = f"pool backup, {count} VMs", "a file, and restic backup, check and forget"
    return BenchmarkResult(name=name, value=value, unit="s", floor_name=floor_name, floor=floor)


def _restore_all(pool: RunningPool, store: Path, names: list[str]) -> BenchmarkResult:
    restore = partial(vmpool, pool, "backup", "restore", "--from", str(store))
    times = []
    for selections in ([("--all", "--destroyed", "restore")], [(name,) for name in names]):
        for name in names:
            vmpool(pool, "vm", "destroy", name, "--disks", "--yes")
        times.append(sum(time_call(partial(restore, *each)) for each in selections))
    return BenchmarkResult(
        name=f"restore --all, {len(names)} VMs",
        value=times[0],
        unit="s",
        floor_name="a restore of each",
        floor=times[1],
    )
