"""Measures incremental backups from Ceph against `rbd export-diff`, and how much data they read.

The cluster has one in-memory OSD on this machine, and needs 3 GiB. The two commands alternate, and
both flush their file. The backup's time includes its snapshot, its checksums and the deletion of
the previous snapshot.
"""

import json
import os
import random
import shutil
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from bench.backups.s3 import CHANGED_PERCENT, TRANSFERRED_PERCENT_MAX
from bench.real_hosts import real_hosts, run, time_call
from bench.results import BenchmarkResult, median, median_pair
from deploy.lab.ceph import Ceph
from deploy.lab.guest import real_guests_unavailable_reason
from deploy.lab.network import LabNetwork
from shared.images.formats.blocks import BLOCK_BYTES
from tests.e2e.sdk.devices import a_disk, plugged
from tests.support.lab.ceph import SKIP_REASON, running_ceph
from tests.support.lab.ceph_disks import bytes_read, change_image, create_ceph_sr, run_rbd

MIB: Final = 1 << 20
ROUNDS: Final = 3
CHANGED_MIB: Final = 1024
SLOWDOWN_MAX: Final = 2.0
SCATTERED_DISK_MIB: Final = 256


@dataclass(frozen=True, slots=True)
class _Disk:
    """The only disk of a halted VM, and the directory for its backups."""

    ceph: Ceph
    image: str
    vm: str
    data: Path
    directory: Path

    def write(self, offsets: Iterable[int], length: int) -> None:
        """Write `length` random bytes at each offset."""
        (noise := self.data / "noise").write_bytes(os.urandom(length))
        change_image(self.ceph, self.image, *(f"write -q -s {noise} {x} {length}" for x in offsets))

    def back_up(self, *options: str) -> int:
        """Back up the VM, and return the number of stored bytes."""
        vmpool = (Path(sys.executable).with_name("vmpool"), "--data", self.data)
        words = ("backup", "run", "--vm", self.vm, "--to", self.directory, "--json", *options)
        return int(json.loads(run(*vmpool, *words))["backups"][0]["stored"])


def measure_ceph_backups(data: Path) -> list[BenchmarkResult]:
    """Measure backups from Ceph to a directory; return [] if Ceph or real guests cannot run."""
    if reason := SKIP_REASON or real_guests_unavailable_reason():
        print(f"backups from Ceph are not measured: {reason}")
        return []
    with (
        real_hosts(data, "cephbackups", hosts=1) as lab,
        running_ceph(LabNetwork(lab.pool.name).gateway, size=16 << 30) as ceph,
    ):
        sr, rounds = create_ceph_sr(lab.api, ceph), []
        with _new_disk(lab, ceph, sr, SCATTERED_DISK_MIB) as disk:
            shares = _scattered_changes(disk)
        for number in range(ROUNDS):
            with _new_disk(lab, ceph, sr, 2 * CHANGED_MIB) as disk:
                rounds.append(_time_round(disk, is_baseline_first=number % 2 == 1))
    value, baseline = median_pair(rounds)
    duration = BenchmarkResult(
        name=f"incremental backup of {CHANGED_MIB} MiB from Ceph",
        value=value,
        unit="s",
        floor_name="rbd export-diff, flushed",
        floor=baseline,
        goal=round(SLOWDOWN_MAX * baseline, 2),
    )
    return [*shares, duration]


@contextmanager
def _new_disk(lab: Any, ceph: Ceph, sr: str, size_mib: int) -> Iterator[_Disk]:
    """Create a VM with an empty disk, and afterwards destroy it with its snapshots and backups."""
    api, directory = lab.api, lab.disks.with_name("backups")
    vm, vdi = lab.guest("on-ceph").vm, a_disk(api, sr, virtual_size=str(size_mib * MIB))
    plugged(api, vm, vdi)
    uuid = api.VM.get_uuid(vm)
    yield _Disk(ceph, api.VDI.get_location(vdi), uuid, lab.pool.data, directory)
    shutil.rmtree(directory)
    for each in (*api.VM.get_snapshots(vm), vm):
        api.VM.destroy(each)
    for each in api.SR.get_VDIs(sr):
        api.VDI.destroy(each)


def _scattered_changes(disk: _Disk) -> list[BenchmarkResult]:
    """Measure the bytes that the OSD sends, and that a backup stores, for scattered changes."""
    size = SCATTERED_DISK_MIB * MIB
    disk.write(range(0, size, 4 * MIB), 4 * MIB)
    disk.back_up("--new")
    blocks, read, stored = range(0, size, BLOCK_BYTES), list[float](), list[float]()
    for _ in range(ROUNDS):
        disk.write(random.sample(blocks, round(len(blocks) * CHANGED_PERCENT / 100)), BLOCK_BYTES)
        before = bytes_read(disk.ceph)
        stored.append(100 * disk.back_up() / size)
        read.append(100 * (bytes_read(disk.ceph) - before) / size)
    return [
        BenchmarkResult(
            name=f"incremental backup from Ceph, {verb}",
            value=median(percentages),
            unit="% of the disk",
            floor_name="changed",
            floor=CHANGED_PERCENT,
            goal=TRANSFERRED_PERCENT_MAX,
        )
        for verb, percentages in (("read", read), ("stored", stored))
    ]


def _time_round(disk: _Disk, *, is_baseline_first: bool) -> tuple[float, float]:
    """Change every second MiB, and return the seconds for a backup and for `rbd export-diff`."""
    disk.back_up("--new")
    run_rbd(disk.ceph, "snap", "create", f"{disk.image}@before")
    disk.write(range(0, 2 * CHANGED_MIB * MIB, 2 * MIB), MIB)
    file = disk.directory.with_name("diff")

    def export_diff() -> None:
        run_rbd(disk.ceph, "export-diff", "--from-snap=before", disk.image, str(file))
        run("sync", file)

    seconds = {}
    for is_baseline in (is_baseline_first, not is_baseline_first):
        os.sync()
        seconds[is_baseline] = time_call(export_diff if is_baseline else disk.back_up)
        file.unlink(missing_ok=True)
    run_rbd(disk.ceph, "snap", "rm", f"{disk.image}@before")
    return seconds[False], seconds[True]
