"""Compares a disk in an I/O thread with one in QEMU's main thread.

The endurance test repeats two snapshots, a commit, a pull, a mirror and a migration, while the
guest writes without a pause. The disk is verified after each round.

See docs/design/storage.md#qemus-settings.
"""

import subprocess
import time
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Final

from bench.large_vms._qemu import MIB, Qemu, create_image, lab_guest, running_qemu, wait_until
from bench.results import BenchmarkResult, median

ROUNDS: Final = 500
DISK_BYTES: Final = 8 * MIB
_SAMPLE_S: Final = 2.0
_PAGE: Final = 4096


def measure(data: Path) -> list[BenchmarkResult]:
    """Return the guest's request rate, its CPU cost, and the rounds that QEMU survives."""
    runs = [[request_costs(data, has_thread=x) for x in (True, False)] for _ in range(7)]
    costs = [
        BenchmarkResult(
            name=f"I/O thread: {name}",
            value=median([run[0][index] for run in runs]),
            unit=unit,
            floor_name="main thread",
            floor=median([run[1][index] for run in runs]),
            is_time=bool(index),
        )
        for index, (name, unit) in enumerate((("requests", "/s"), ("CPU time per request", "µs")))
    ]
    name, rounds = "I/O thread: rounds until the first fault", survived_rounds(data)
    return [*costs, BenchmarkResult(name=name, value=rounds, unit="", goal=ROUNDS, is_time=False)]


def request_costs(data: Path, *, has_thread: bool) -> tuple[float, float]:
    """Return the writes per second, and the µs of CPU time for each outside the guest's CPU.

    Flushes are ignored, so that QEMU limits the rate more than the storage does.
    """
    create_image(data / "disk", DISK_BYTES, "-o", "preallocation=full")
    with _start(data, has_thread=has_thread) as qemu:
        (vcpu,) = qemu.call("query-cpus-fast")

        def counters() -> tuple[int, float]:
            return _writes(qemu), qemu.cpu_s() - qemu.thread_cpu_s()[vcpu["thread-id"]]

        _wait_for_writes(qemu)
        before = counters()
        time.sleep(_SAMPLE_S)
        writes, cpu_s = (new - old for new, old in zip(counters(), before, strict=True))
    return writes / _SAMPLE_S, 1e6 * cpu_s / writes


def survived_rounds(data: Path, *, has_thread: bool = True) -> int:
    """Return the number of rounds before QEMU crashes or hangs, or loses a write."""
    create_image(data / "disk", DISK_BYTES)
    expected, uri = _ExpectedDisk(), f"unix:{data}/migration"
    with ExitStack() as stack:
        qemu = stack.enter_context(_start(data, has_thread=has_thread))
        for number in range(ROUNDS):
            try:
                _run_block_jobs(qemu, data)
                with stack.pop_all():
                    incoming = _start(data, "-S", "-incoming", uri, has_thread=has_thread)
                    source, qemu = qemu, stack.enter_context(incoming)
                    source.call("migrate", uri=uri)
                    wait_until(source.has_migrated, "the source")
                    wait_until(qemu.has_migrated, "the destination")
                expected.verify(data / "disk")
                qemu.call("cont")
            except OSError as error:
                print(f"round {number + 1}: {error}")
                return number
    return ROUNDS


class _ExpectedDisk:
    """Repeats the numbered writes of `write_forever` in deploy/lab/guest.c."""

    def __init__(self) -> None:
        self._pages, self._random = [0] * (DISK_BYTES // _PAGE), 1

    def verify(self, image: Path) -> None:
        """Raise OSError unless the image has every write up to its latest one."""
        raw = image.with_suffix(".raw")
        subprocess.run(["qemu-img", "convert", "-U", image, raw], check=True)
        found = list(memoryview(raw.read_bytes()).cast("I")[:: _PAGE // 4])
        raw.unlink()
        for count in range(max(self._pages), max(found)):
            self._random = (self._random * 1664525 + 1013904223) % 2**32
            self._pages[(self._random >> 8 if count % 2 else count // 2) % len(found)] = count + 1
        if found != self._pages:
            raise OSError("the disk has lost a write")


def _writes(qemu: Qemu) -> int:
    return int(qemu.call("query-blockstats")[0]["stats"]["wr_operations"])


def _wait_for_writes(qemu: Qemu) -> None:
    before = _writes(qemu)
    wait_until(lambda: _writes(qemu) > before + 16, "the guest's writes")


def _run_block_jobs(qemu: Qemu, data: Path) -> None:
    """Take two snapshots, merge them, and move the disk to a new image with its former path."""
    for name in ("middle", "top", "mirror"):
        (data / name).unlink(missing_ok=True)
        create_image(data / name, DISK_BYTES)
        file = {"driver": "file", "filename": str(data / name), "aio": "io_uring"}
        cache = {"direct": True, "no-flush": True}
        qemu.call("blockdev-add", driver="qcow2", node_name=name, file=file, cache=cache)
    for node, overlay in (("disk", "middle"), ("middle", "top")):
        qemu.call("blockdev-snapshot", node=node, overlay=overlay)
        _wait_for_writes(qemu)
    _run_job(qemu, "block-commit", top_node="middle", base_node="disk")
    qemu.call("blockdev-del", node_name="middle")
    _run_job(qemu, "block-stream")
    qemu.call("blockdev-del", node_name="disk")
    _run_job(qemu, "blockdev-mirror", target="mirror", sync="full")
    qemu.call("blockdev-del", node_name="top")
    (data / "mirror").rename(data / "disk")


def _run_job(qemu: Qemu, command: str, **arguments: object) -> None:
    def wait_for(status: str) -> None:
        wait_until(lambda: qemu.call("query-jobs")[0]["status"] == status, command)

    qemu.call(command, job_id="job", device="top", auto_dismiss=False, **arguments)
    if command == "blockdev-mirror":
        wait_for("ready")
        qemu.call("job-complete", id="job")
    wait_for("concluded")
    if error := qemu.call("query-jobs")[0].get("error"):
        raise OSError(f"{command}: {error}")
    qemu.call("job-dismiss", id="job")


def _start(data: Path, *options: str, has_thread: bool) -> AbstractContextManager[Qemu]:
    file = f"file.driver=file,file.filename={data}/disk,file.aio=io_uring"
    return running_qemu(
        data / "console",
        *(*lab_guest(f"vmpool.writes={DISK_BYTES // MIB}"), *options, "-object", "iothread,id=io"),
        *("-blockdev", f"qcow2,node-name=disk,cache.direct=on,cache.no-flush=on,{file}"),
        *("-device", f"virtio-blk-pci,drive=disk{',iothread=io' if has_thread else ''}"),
    )
