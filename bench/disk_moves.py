"""Measures the move of a halted VM between two hosts' local SRs against `qemu-img convert`.

Usage: python -m bench.disk_moves [--size 2048] [--spread 1] [--rounds 5]
"""

import argparse
import os
import resource
import signal
import subprocess
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple
from unittest.mock import patch

from rich.console import Console

from bench.real_hosts import real_hosts, run, time_call
from bench.results import BenchmarkResult, median_pair, results_table
from deploy.lab.guest import real_guests_unavailable_reason
from host_agent.shell.streams.zero_copy import NICENESS
from shared.images.formats.blocks import BLOCK_BYTES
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
# Installed hosts encrypt their transfers, but those of `vmpool up` do so only with this setting.
INSTALLED_TLS: Final = {"VMPOOL_AGENT_CLIENT_TLS": "true"}
# Transfers yield the CPU to guests. A baseline that did not would win on any busy machine.
NICE: Final = ("nice", f"-n{NICENESS}")
TICK_S: Final = 1 / os.sysconf("SC_CLK_TCK")


class _Round(NamedTuple):
    """The seconds of one move and of its baseline."""

    duration_s: float
    baseline_s: float
    cpu_s: float
    baseline_cpu_s: float


def measure_disk_moves(
    data: Path, size_mib: int = SIZE_MIB, *, spread: int = 1, rounds: int = ROUNDS
) -> list[BenchmarkResult]:
    """Measure the duration, the CPU time and the peak memory of moving a halted VM.

    The baseline is a flushed `qemu-img convert` of the same image between the same hosts, over NBD.
    Both use TLS and the same CPU priority, and they alternate. The memory is sampled in separate
    moves, because sampling costs time. Nothing is measured if real guests cannot run.
    """
    if reason := real_guests_unavailable_reason():
        print(f"disk moves are not measured: {reason}")
        return []
    with patch.dict(os.environ, INSTALLED_TLS), real_hosts(data, "disks") as lab_pool:
        srs = [lab_pool.create_local_sr(host.name) for host in lab_pool.lab.hosts]
        small = _MovingVm(lab_pool, srs[0], size_mib // SIZE_FACTOR, spread=spread)
        large = _MovingVm(lab_pool, srs[0], size_mib, spread=spread)
        times = [large.time_round() for _ in range(rounds)]
        small_peak, peak = (_peak_memory_mib(lab_pool, each.move) for each in (small, large))
    duration_s, baseline_s = median_pair([(x.duration_s, x.baseline_s) for x in times])
    cpu_s, baseline_cpu_s = median_pair([(x.cpu_s, x.baseline_cpu_s) for x in times])
    compared = partial(BenchmarkResult, unit="s", floor_name="qemu-img convert over NBD with TLS")
    name = f"move of a halted VM, {size_mib} MiB"
    return [
        compared(name=name, value=duration_s, floor=baseline_s, goal=RATIO_GOAL * baseline_s),
        compared(name="CPU time of that move", value=cpu_s, floor=baseline_cpu_s),
        BenchmarkResult(
            name="peak memory of both hosts during that move",
            value=peak,
            unit="MiB",
            floor_name=f"with {size_mib // SIZE_FACTOR} MiB",
            floor=small_peak,
        ),
    ]


class _MovingVm:
    """A halted VM that moves back and forth between the two hosts.

    Its disk has `size_mib` of random data, in one of every `spread` clusters.
    """

    def __init__(self, lab_pool: LabPool, sr: str, size_mib: int, *, spread: int) -> None:
        from tests.e2e.sdk.devices import a_disk, plugged

        self._lab_pool, self._api, self._size = lab_pool, lab_pool.api, size_mib * MIB * spread
        self._source, self._destination = lab_pool.lab.hosts
        self._vm = lab_pool.guest(f"{size_mib} MiB").vm
        plugged(self._api, self._vm, a_disk(self._api, sr, virtual_size=str(self._size)))
        raw = lab_pool.disks / "random.raw"
        with raw.open("wb") as file:
            for offset in range(0, self._size, spread * BLOCK_BYTES):
                os.pwrite(file.fileno(), os.urandom(BLOCK_BYTES), offset)
            file.truncate(self._size)
        # Like all later images, this one is in the page cache when the baseline reads it.
        run("qemu-img", "convert", "-n", "-t", "writeback", "-O", "qcow2", raw, self._image())
        raw.unlink()
        self._api.SR.scan(sr)

    def time_round(self) -> _Round:
        """Time the baseline and then a move, and check that their data agree."""
        copy = self._lab_pool.disks / "baseline.qcow2"
        run("qemu-img", "create", "-f", "qcow2", copy, self._size)
        baseline_cpu_s = -_children_cpu_s()
        with self._nbd_server(copy) as target:
            argv = [*NICE, "qemu-img", "convert", "-n", "--target-is-zero", "-t", "writeback"]
            argv += ["-f", "qcow2", str(self._image()), *target]
            baseline_s = time_call(partial(run, *self._lab_pool.lab.argv_in(self._source, argv)))
        baseline_cpu_s += _children_cpu_s()
        old_image, before = self._image(), self._cpu_ticks()
        duration_s = time_call(self.move)
        used = self._cpu_ticks(is_moved=True) - before
        until(lambda: not old_image.exists(), what="the source image is deleted")
        run("qemu-img", "compare", copy, self._image())
        copy.unlink()
        processes = ", ".join(f"{name} {x * TICK_S:.2f}" for name, x in sorted(used.items()))
        print(f"{duration_s:.2f} s (CPU: {processes}),", end=" ")
        print(f"baseline {baseline_s:.2f} s (CPU: {baseline_cpu_s:.2f})", flush=True)
        return _Round(duration_s, baseline_s, used.total() * TICK_S, baseline_cpu_s)

    def _cpu_ticks(self, *, is_moved: bool = False) -> Counter[str]:
        """Return the CPU ticks of the pool's processes, by their role in the next or last move."""
        pids, used = self._lab_pool.pool.pids, Counter[str]()
        roles = ("receiver", "sender") if is_moved else ("sender", "receiver")
        names = {pids["master"]: "master", pids["nats"]: "others"}
        for role, host in zip(roles, (self._source, self._destination), strict=True):
            names |= dict.fromkeys(self._lab_pool.lab.processes_on(host), "others")
            names[pids[host.name]] = role
        for pid, name in names.items():
            with suppress(OSError):  # The process has exited.
                fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
                own, children = (sum(map(int, fields[at : at + 2])) for at in (11, 13))
                used[name] += own
                used[f"{name}'s tools" if name in roles else name] += children
        return used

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
        address, pid_file = self._destination.address, image.with_name("nbd.pid")
        keys = "tls-creds-x509,id=tls,dir=/etc/pki/qemu"  # A pre-shared key would be much slower.
        pid_file.unlink(missing_ok=True)
        argv = ["qemu-nbd", "--object", f"{keys},endpoint=server", "--tls-creds=tls", "-f", "qcow2"]
        argv += [f"--bind={address}", f"--port={NBD_PORT}", f"--pid-file={pid_file}", str(image)]
        argv = self._lab_pool.lab.argv_in(self._destination, [*NICE, *argv])
        with subprocess.Popen(argv, preexec_fn=die_with_parent) as server:
            try:
                until(pid_file.exists, what="qemu-nbd listens")
                target = f"driver=nbd,host={address},port={NBD_PORT},tls-creds=tls"
                yield ["--object", f"{keys},endpoint=client", "--target-image-opts", target]
                server.wait(timeout=60)  # It exits after its only client.
            finally:
                server.kill()


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _peak_memory_mib(lab_pool: LabPool, action: Callable[[], None]) -> float:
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
    parser.add_argument("--size", type=int, default=SIZE_MIB, help="amount of data, in MiB")
    parser.add_argument("--spread", type=int, default=1, help="one of this many clusters has data")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="number of moves to time")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Clean up the hosts on SIGTERM.
    with tempfile.TemporaryDirectory(prefix="v") as directory:
        results = measure_disk_moves(
            Path(directory), options.size, spread=options.spread, rounds=options.rounds
        )
        Console().print(results_table(results))


if __name__ == "__main__":
    main()
