"""Measures how much a backup to S3 reads and uploads, and how much memory it needs.

The disks are full of random data, and the changed blocks are scattered. The backups of a small and
of a large disk alternate. The S3 server is MinIO on this machine.
"""

import json
import os
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from bench.results import BenchmarkResult
from shared.images.formats.blocks import BLOCK_BYTES
from tests.e2e.sdk.transfers import put
from tests.support.cli import vmpool
from tests.support.pool import RunningPool
from tests.support.s3 import has_s3_server, s3_repository, staging_in, stored_bytes

MIB: Final = 1 << 20
SIZES_MIB: Final = (64, 256)
ROUNDS: Final = 3
CHANGED_PERCENT: Final = 2.0
TRANSFERRED_PERCENT_MAX: Final = 4.0
MEMORY_GROWTH_MAX: Final = 0.1
POLL_INTERVAL_S: Final = 0.02


@dataclass(frozen=True, slots=True)
class _Run:
    """A finished command: its output, and the peak memory of vmpool and of restic in MiB."""

    output: str
    memory_mib: float
    restic_memory_mib: float


def measure_s3_backups(data: Path) -> list[BenchmarkResult]:
    """Measure backups to S3 and restores from it; return [] if a program is missing."""
    if not (has_s3_server() and os.geteuid() == 0 and shutil.which("qemu-system-x86_64")):
        print("backups to S3 are not measured: they need root, QEMU, restic, and minio")
        return []
    (data / "staging").mkdir(parents=True)
    with ExitStack() as stack:
        repository = stack.enter_context(s3_repository(data))
        stack.enter_context(staging_in(data / "staging", repository))
        pool = RunningPool(data / "p", hosts=1, hypervisor="embed")
        stack.callback(pool.kill_all)
        pool.start()
        api = stack.enter_context(pool.session_after_restart())
        disks = {size: _create_vm(pool, api, size) for size in SIZES_MIB}
        full = [_back_up(pool, size, repository) for size in SIZES_MIB]
        read, uploaded = list[float](), list[float]()
        for _ in range(ROUNDS):
            for size, vdi in disks.items():
                count = size * MIB // BLOCK_BYTES
                _start_and_stop(api, f"vm{size}")
                (image,) = pool.data.rglob(api.VDI.get_location(vdi))
                _change(image, random.sample(range(count), round(count * CHANGED_PERCENT / 100)))
                before = stored_bytes(repository)
                (row,) = json.loads(_back_up(pool, size, repository).output)["backups"]
                read.append(100 * row["stored"] / (size * MIB))
                uploaded.append(100 * (stored_bytes(repository) - before) / (size * MIB))
        restores = [_run(pool, "restore", f"vm{size}", "--from", repository) for size in SIZES_MIB]
    return [
        _share("read", read),
        _share("uploaded", uploaded),
        *_memory("full backup to S3", *full),
        *_memory("restore from S3", *restores),
    ]


def _share(verb: str, percentages: list[float]) -> BenchmarkResult:
    """Return the result for the largest share."""
    assert min(percentages) > 0.9 * CHANGED_PERCENT, f"a backup lacks the changes: {percentages}"
    return BenchmarkResult(
        name=f"incremental backup to S3, {verb}",
        value=max(percentages),
        unit="% of the disk",
        floor_name="changed",
        floor=CHANGED_PERCENT,
        goal=TRANSFERRED_PERCENT_MAX,
    )


def _memory(action: str, small: _Run, large: _Run) -> list[BenchmarkResult]:
    common: dict[str, Any] = {"unit": "MiB", "floor_name": f"{SIZES_MIB[0]} MiB disk"}
    return [
        BenchmarkResult(
            name=f"{action} of {SIZES_MIB[1]} MiB, memory",
            value=large.memory_mib,
            floor=small.memory_mib,
            goal=round(small.memory_mib * (1 + MEMORY_GROWTH_MAX), 1),
            **common,
        ),
        BenchmarkResult(
            name=f"{action} of {SIZES_MIB[1]} MiB, restic's memory",
            value=large.restic_memory_mib,
            floor=small.restic_memory_mib,
            **common,
        ),
    ]


def _create_vm(pool: RunningPool, api: Any, size_mib: int) -> str:
    """Create a halted VM whose disk is full of random data, and return the VDI."""
    hardware = ("--memory", "64MiB", "--network", "none", "--disk", f"{size_mib}MiB")
    uuid = vmpool(pool, "vm", "create", f"vm{size_mib}", *hardware).stdout.strip()
    vbds = map(api.VBD.get_record, api.VM.get_VBDs(api.VM.get_by_uuid(uuid)))
    (vdi,) = (str(vbd["VDI"]) for vbd in vbds if vbd["type"] == "Disk")
    assert put(pool, os.urandom(size_mib * MIB), vdi=vdi) == (200, b"")
    return vdi


def _start_and_stop(api: Any, name: str) -> None:
    """Start a VM briefly. Otherwise the pool knows that its disk is unchanged, and skips it."""
    (vm,) = (x for x in api.VM.get_by_name_label(name) if not api.VM.get_is_a_snapshot(x))
    api.VM.start(vm, True, False)
    api.VM.hard_shutdown(vm)


def _change(image: Path, blocks: Iterable[int]) -> None:
    """Fill blocks of an image with random data. An import would discard all other blocks."""
    writes = (f"write -q -s /dev/urandom {x * BLOCK_BYTES} {BLOCK_BYTES}" for x in blocks)
    subprocess.run(("qemu-io", *(f"--cmd={write}" for write in writes), image), check=True)


def _back_up(pool: RunningPool, size_mib: int, repository: str) -> _Run:
    return _run(pool, "run", "--vm", f"vm{size_mib}", "--to", repository, "--json")


def _run(pool: RunningPool, *words: str) -> _Run:
    """Run a `vmpool backup` command, and sample the peak memory of it and of its children."""
    command = (
        str(Path(sys.executable).with_name("vmpool")),
        "--data",
        str(pool.data),
        "backup",
        *words,
    )
    own = restic = 0.0
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        while process.poll() is None:
            own = max(own, _peak_mib(process.pid, "vmpool"))
            restic = max([restic, *(_peak_mib(pid, "restic") for pid in _children(process.pid))])
            time.sleep(POLL_INTERVAL_S)
        assert process.returncode == 0, words
        return _Run(process.communicate()[0], own, restic)


def _children(pid: int) -> list[int]:
    try:
        lists = [path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/children")]
    except OSError:  # A thread has exited.
        return []
    return [int(child) for each in lists for child in each.split()]


def _peak_mib(pid: int, name: str) -> float:
    """Return the peak resident memory of a process, or 0 if it has exited or has another name."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return 0.0
    fields = {key: value.split() for key, _, value in (line.partition(":") for line in lines)}
    return int(fields.get("VmHWM", ["0"])[0]) / 1024 if fields["Name"] == [name] else 0.0
