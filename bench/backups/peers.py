"""Measures backups against virtnbdbackup, and `VM.snapshot` against `virsh`.

Both tools work on a twin of the VM (directory.py). virtnbdbackup and virtnbdrestore do not flush
their output, so their times include `sync` for it.
"""

import os
import shutil
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from bench.backups.directory import BACKUP_INTERVAL_S, ROUNDS, ROWS, start_guests, time_vmpool
from bench.real_hosts import TWIN, real_hosts, run, time_call
from bench.results import BenchmarkResult, median_pair
from deploy.lab.guest import real_guests_unavailable_reason

if TYPE_CHECKING:  # The module imports libvirt.
    from tests.support.lab.guests import LabPool

SPEEDUP_MIN: Final = 4
SNAPSHOT_RATIO_MAX: Final = 1.5
SNAPSHOTS: Final = 9
SNAPSHOT_INTERVAL_S: Final = 0.5


def measure_peers(data: Path) -> list[BenchmarkResult]:
    """Measure vmpool and each tool alternately; omit what cannot run on this machine."""
    if reason := real_guests_unavailable_reason():
        print(f"virtnbdbackup and virsh are not measured: {reason}")
        return []
    with real_hosts(data, "peers") as lab_pool:
        uri, directory = lab_pool.lab.hosts[0].migrate_uri, lab_pool.disks.with_name("backups")
        start_guests(lab_pool, uri)
        return [*_compare_backups(lab_pool, uri, directory), _compare_snapshots(lab_pool, uri)]


def _compare_backups(lab_pool: LabPool, uri: str, directory: Path) -> list[BenchmarkResult]:
    if not shutil.which("virtnbdbackup"):
        print("virtnbdbackup is not measured: it is not installed")
        return []
    rounds = [
        (time_vmpool(lab_pool, directory), _time_virtnbdbackup(lab_pool, uri, directory))
        for _ in range(ROUNDS)
    ]
    pairs = (median_pair([(x[row], y[row]) for x, y in rounds]) for row in range(len(ROWS)))
    return [
        _result(name, pair, "virtnbdbackup", 1 / SPEEDUP_MIN)
        for (name, *_), pair in zip(ROWS, pairs, strict=True)
    ]


def _time_virtnbdbackup(lab_pool: LabPool, uri: str, directory: Path) -> tuple[float, float, float]:
    """Return the seconds for virtnbdbackup's full backup, incremental backup and restore."""
    saved, restored = directory / "saved", directory / "restored"

    def flushed(output: Path, program: str, *words: object) -> float:
        argv = (program, "-n", "-f", directory / "socket", "-o", output, *words)
        on_host = lab_pool.lab.argv_in(lab_pool.lab.hosts[0], [*map(str, argv)])
        elapsed_s = time_call(partial(run, *on_host))
        return elapsed_s + time_call(lambda: run("sync", output, *output.glob("*")))

    directory.mkdir()
    os.sync()
    backup = (saved, "virtnbdbackup", "-d", TWIN, "-S", directory, "-l")
    full_s = flushed(*backup, "full")
    time.sleep(BACKUP_INTERVAL_S)
    incremental_s = flushed(*backup, "inc")
    restore_s = flushed(restored, "virtnbdrestore", "-i", saved, "-L", directory / "log")
    for name in run("virsh", "-c", uri, "checkpoint-list", TWIN, "--name").split():
        run("virsh", "-c", uri, "checkpoint-delete", TWIN, name)
    shutil.rmtree(directory)
    return full_s, incremental_s, restore_s


def _compare_snapshots(lab_pool: LabPool, uri: str) -> BenchmarkResult:
    (vm,), pairs = lab_pool.api.VM.get_by_name_label("ours"), []
    virsh = ("virsh", "-c", uri, "snapshot-create-as", TWIN, "--disk-only", "--no-metadata")
    for name in map(str, range(SNAPSHOTS)):
        time.sleep(SNAPSHOT_INTERVAL_S)
        ours_s = time_call(partial(lab_pool.api.VM.snapshot, vm, name))
        time.sleep(SNAPSHOT_INTERVAL_S)
        pairs.append((ours_s, time_call(partial(run, *virsh, "--name", name))))
    baseline = "virsh snapshot-create-as"
    return _result("VM.snapshot of a running VM", median_pair(pairs), baseline, SNAPSHOT_RATIO_MAX)


def _result(name: str, pair: tuple[float, float], peer: str, ratio_max: float) -> BenchmarkResult:
    value, floor = pair
    goal = round(floor * ratio_max, 3)
    return BenchmarkResult(
        name=name, value=value, unit="s", floor_name=peer, floor=floor, goal=goal
    )
