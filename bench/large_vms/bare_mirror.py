"""Measures what bare QEMU's mirror over NBD, as in a live migration, spends on holes.

See docs/design/storage.md#sparse-disks.
"""

import subprocess
from pathlib import Path
from typing import Final

from bench.large_vms._block_jobs import time_job
from bench.real_hosts import run
from bench.results import BenchmarkResult

SIZE_GIB: Final = 64
_OPTIONS: Final = "file.driver=file,cache.direct=on,discard=unmap"


def measure(data: Path) -> list[BenchmarkResult]:
    """Mirror disks without data. Only the first case lets QEMU skip the holes."""
    results = []
    for name, image_format, sync in (
        ("qcow2", "qcow2", "top"),
        ("trimmed", "qcow2", "top"),
        ("raw", "raw", "top"),
        ("qcow2", "qcow2", "full"),
    ):
        directory = data / f"{name}-{sync}"
        directory.mkdir()
        for image in ("source", "target"):
            run("qemu-img", "create", "-f", image_format, directory / image, f"{SIZE_GIB}G")
        if name == "trimmed":  # Leaves zero clusters, as a trim of former data does.
            writes = (f"-cwrite -q -z -u {gib}G 1G" for gib in range(SIZE_GIB))
            run("qemu-io", "-t", "writeback", *writes, directory / "source")
        label = f"{name} disk of {SIZE_GIB} GiB, sync={sync}"
        time_s = _time_mirror(directory, image_format, sync)
        results.append(BenchmarkResult(name=label, value=time_s, unit="s"))
    return results


def _time_mirror(data: Path, image_format: str, sync: str) -> float:
    """Return the seconds until the mirror of the image `source` to `target` is ready."""
    socket = data / "nbd"
    # qemu-nbd exits when its client disconnects.
    server = ("qemu-nbd", "--fork", "-n", "--discard=unmap", f"-f{image_format}", f"-k{socket}")
    argv = (
        f"--blockdev={image_format},node-name=source,{_OPTIONS},file.filename={data}/source",
        f"--blockdev=nbd,node-name=target,discard=unmap,server.type=unix,server.path={socket}",
    )
    subprocess.run([*server, data / "target"], check=True)
    arguments = {"job-id": "job", "device": "source", "target": "target", "sync": sync}
    return time_job(argv, "blockdev-mirror", arguments)
