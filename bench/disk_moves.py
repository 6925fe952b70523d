"""Measures the move of a halted VM between two hosts' local SRs against `qemu-img convert`.

Usage: python -m bench.disk_moves [--size 2048]
"""

import argparse
import os
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from rich.console import Console

from bench.real_hosts import real_hosts, run, time_call
from bench.results import BenchmarkResult, median_pair, results_table
from deploy.lab.guest import real_guests_unavailable_reason
from shared.process.programs import die_with_parent
from tests.support.pool import polling_in_background, until

if TYPE_CHECKING:  # The module imports libvirt.
    from tests.support.lab.guests import LabPool

MIB: Final = 1 << 20
SIZE_MIB: Final = 2048
ROUNDS: Final = 5
RATIO_GOAL: Final = 1.5
# The peak memory is compared with that for a disk that is this many times smaller.
SIZE_FACTOR: Final = 4
MEMORY_POLL_INTERVAL_S: Final = 0.05
# Agents open libvirt's default migration ports only for the pool's guests.
NBD_PORT: Final = 48153


def measure_disk_moves(data: Path, size_mib: int = SIZE_MIB) -> list[BenchmarkResult]:
    """Measure the duration and the peak memory of moving a halted VM with a full disk.

    The baseline is a flushed `qemu-img convert` of the same image between the same hosts, over NBD
    with TLS. The two alternate. The memory is sampled in separate moves, because sampling costs
    time. Nothing is measured if real guests cannot run.
    """
    if reason := real_guests_unavailable_reason():
        print(f"disk moves are not measured: {reason}")
        return []
    with real_hosts(data, "disks") as lab_pool:
        srs = [lab_pool.create_local_sr(host.name) for host in lab_pool.lab.hosts]
        small = _MovingVm(lab_pool, srs[0], size_mib // SIZE_FACTOR)
        large = _MovingVm(lab_pool, srs[0], size_mib)
        pairs = [large.time_round() for _ in range(ROUNDS)]
        small_peak, peak = (_peak_memory_mib(lab_pool, each.move) for each in (small, large))
    duration_s, baseline_s = median_pair(pairs)
    return [
        BenchmarkResult(
            name=f"move of a halted VM, {size_mib} MiB",
            value=duration_s,
            unit="s",
            floor_name="qemu-img convert over NBD with TLS",
            floor=baseline_s,
            goal=RATIO_GOAL * baseline_s,
        ),
        BenchmarkResult(
            name="peak memory of both hosts during that move",
            value=peak,
            unit="MiB",
            floor_name=f"with {size_mib // SIZE_FACTOR} MiB",
            floor=small_peak,
        ),
    ]


class _MovingVm:
    """A halted VM with a disk of random data, which moves back and forth between the two hosts."""

    def __init__(self, lab_pool: "LabPool", sr: str, size_mib: int) -> None:
        from tests.e2e.sdk.devices import a_disk, plugged

        self._lab_pool, self._api, self._size_mib = lab_pool, lab_pool.api, size_mib
        self._source, self._destination = lab_pool.lab.hosts
        self._vm = lab_pool.guest(f"{size_mib} MiB").vm
        plugged(self._api, self._vm, a_disk(self._api, sr, virtual_size=str(size_mib * MIB)))
        raw = lab_pool.disks / "random.raw"
        with raw.open("wb") as file:
            for _ in range(size_mib):
                file.write(os.urandom(MIB))
        run("qemu-img", "convert", "-n", "-t", "none", "-O", "qcow2", raw, self._image())
        raw.unlink()
        self._api.SR.scan(sr)

    def time_round(self) -> tuple[float, float]:
        """Return the seconds that a move and the baseline take, and check that their data agree."""
        copy = self._lab_pool.disks / "baseline.qcow2"
        run("qemu-img", "create", "-f", "qcow2", copy, f"{self._size_mib}M")
        with self._nbd_server(copy) as target:
            argv = ["qemu-img", "convert", "-n", "-t", "writeback", "-f", "qcow2"]
            argv += [str(self._image()), *target]
            baseline_s = time_call(partial(run, *self._lab_pool.lab.argv_in(self._source, argv)))
        old_image = self._image()
        duration_s = time_call(self.move)
        until(lambda: not old_image.exists(), what="the source image is deleted")
        run("qemu-img", "compare", copy, self._image())
        copy.unlink()
        print(f"{duration_s:.2f} s, baseline {baseline_s:.2f} s", flush=True)
        return duration_s, baseline_s

    def move(self) -> None:
        """Move the VM to the other host."""
        host = self._lab_pool.hosts[self._destination.name]
        self._api.VM.pool_migrate(self._vm, host, {"move_disks": "true"})
        self._source, self._destination = self._destination, self._source

    def _image(self) -> Path:
        (vbd,) = self._api.VM.get_VBDs(self._vm)
        location = self._api.VDI.get_location(self._api.VBD.get_VDI(vbd))
        (image,) = self._lab_pool.lab.shared.glob(f"own-{self._source.name}/{location}")
        return image

    @contextmanager
    def _nbd_server(self, image: Path) -> Iterator[list[str]]:
        """Serve the image on the destination host, and yield the target's arguments for qemu-img."""
        directory, address = image.parent, self._destination.address
        (directory / "keys.psk").write_text(f"qemu:{os.urandom(32).hex()}\n")
        pid_file, keys = directory / "nbd.pid", f"tls-creds-psk,id=tls,dir={directory}"
        pid_file.unlink(missing_ok=True)
        argv = ["qemu-nbd", "--object", f"{keys},endpoint=server", "--tls-creds=tls", "-f", "qcow2"]
        argv += [f"--bind={address}", f"--port={NBD_PORT}", f"--pid-file={pid_file}", str(image)]
        argv = self._lab_pool.lab.argv_in(self._destination, argv)
        with subprocess.Popen(argv, preexec_fn=die_with_parent) as server:
            try:
                until(pid_file.exists, what="qemu-nbd listens")
                target = f"driver=nbd,host={address},port={NBD_PORT},tls-creds=tls"
                yield ["--object", f"{keys},endpoint=client", "--target-image-opts", target]
                server.wait(timeout=60)  # It exits after its only client.
            finally:
                server.kill()


def _peak_memory_mib(lab_pool: "LabPool", action: Callable[[], None]) -> float:
    """Run `action`, and return the highest total resident memory of the processes on the hosts."""
    lab, totals = lab_pool.lab, [0]

    def sample() -> None:
        pages = 0
        for pid in {pid for host in lab.hosts for pid in lab.processes_on(host)}:
            with suppress(OSError):  # The process has exited.
                pages += int(Path(f"/proc/{pid}/statm").read_text().split()[1])
        totals.append(pages * os.sysconf("SC_PAGE_SIZE"))

    with polling_in_background(sample, pause_s=MEMORY_POLL_INTERVAL_S):
        action()
    return max(totals) / MIB


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.disk_moves", description=measure_disk_moves.__doc__
    )
    parser.add_argument("--size", type=int, default=SIZE_MIB, help="size of the disk, in MiB")
    size_mib = parser.parse_args().size
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Clean up the hosts on SIGTERM.
    with tempfile.TemporaryDirectory(prefix="v") as directory:
        Console().print(results_table(measure_disk_moves(Path(directory), size_mib)))


if __name__ == "__main__":
    main()
