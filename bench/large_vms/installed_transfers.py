"""Measures a backup, a restore and a replication of 8 GiB on an installed pool, with TLS.

The disk is on the second machine, and the backup store and the replica are on the first. The
baseline is a flushed `nbdcopy` over TLS in the same direction, plus one checksum pass. It runs just
before each operation. Every transfer reads from the disk, not from the page cache.

The package is the file that VMPOOL_PACKAGE names, or the newest one from `make package`.
"""

import os
import re
import shutil
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from bench.disk_moves import NBD_PORT, NICE, TICK_S
from bench.real_hosts import run, time_call
from bench.results import BenchmarkResult
from shared.images.formats.blocks import BLOCK_BYTES
from tests.e2e.lab.pools import client_of, live
from tests.support.lab.booted import BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.pool import polling_in_background, until
from vmpool.backup.store.checksums import block_checksum
from vmpool.backup.store.file_io import discard_page_cache

DATA_GIB: Final = 8
PATTERN_MIB: Final = 64
RATIO_GOAL: Final = 1.5
# A renewal is delayed if it has not ended when the next one is due.
RENEWAL_S_GOAL: Final = 0.5
METRICS_PORT: Final = 9464
SAMPLE_INTERVAL_S: Final = 0.5
CPU_S_PER_GIB_MIN: Final = 0.03
START_TIMEOUT_S: Final = 300.0
_RENEWALS: Final = re.compile(r'lease_renewal_duration_seconds_bucket\{le="(.+)"\} (.+)')


def measure(data: Path) -> list[BenchmarkResult]:
    built = max(Path("dist").glob("vmpool_*.deb"), key=os.path.getmtime, default=None)
    if not ((package := os.environ.get("VMPOOL_PACKAGE") or built) and shutil.which("nbdcopy")):
        print("transfers are not measured: they need `make package`, and nbdcopy (libnbd-bin)")
        return []
    with clean_machines(data, "large", 2, BootedMachine) as (first, second):
        install_pool(first, second, Path(package))
        return Transfers(first, second).measure()


def install_pool(first: BootedMachine, second: BootedMachine, package: Path) -> None:
    for machine in (first, second):
        (unit := machine.directory / "etc/systemd/system/vmpool-agent.service.d").mkdir()
        settings = f"[Service]\nEnvironment=VMPOOL_AGENT_METRICS_PORT={METRICS_PORT}\n"
        (unit / "metrics.conf").write_text(settings)
        machine.boot()
        machine.install(package)
    first.vmpool("pool", "init", "--masters", "1")
    until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_TIMEOUT_S)
    second.vmpool("pool", "join", first.vmpool("pool", "token").split()[-1])
    until(lambda: live([first]) == 2, what="both hosts are live", timeout_s=START_TIMEOUT_S)


class Transfers:
    """The transfers of one VM between two machines. At most two copies of its data exist at once."""

    def __init__(self, first: BootedMachine, second: BootedMachine) -> None:
        self._first, self._second, self._shared = first, second, first.shared
        self._checksum_s = 0.0

    def measure(self) -> list[BenchmarkResult]:
        sr, image = self._create_vm()
        self._first.command("cp", "-rLT", "/etc/pki/qemu", "/srv/pki")
        self._first.vmpool("vm", "start", "large")
        results = self._compare("replication", self._pull(image), "vm replicate large --wait")
        self._first.vmpool("vm", "replicate", "large", "--stop", "--destroy-replica", "--yes")
        until(lambda: not self._images(self._first), what="the replica is deleted")
        command = "backup run --vm large --to /srv/store --new"
        results += self._compare("backup", self._pull(*self._images(self._second)), command)
        self._first.vmpool("vm", "poweroff", "large", "--yes")
        self._first.vmpool("vm", "destroy", "large", "--disks", "--yes")
        until(lambda: not self._images(self._second), what="the disk is deleted")
        command = f"backup restore large --from /srv/store --sr {sr}"
        return results + self._compare("restore", self._push(), command)

    def _create_vm(self) -> tuple[str, Path]:
        """Create the VM, and return its SR and its image, which is full of random data."""
        with client_of([self._first]) as client:
            (host,) = client.call("host.get_by_name_label", self._second.name)

            def local_sr() -> str:
                pbds = client.call("PBD.get_all_records").values()
                srs = (x["SR"] for x in pbds if x["host"] == host and x["currently_attached"])
                return next((x for x in srs if client.call("SR.get_type", x) == "file"), "")

            sr = until(local_sr, what="the second host has an SR")
        options = ("--memory", "64MiB", "--network", "none", "--disk", f"{DATA_GIB}GiB", "--sr", sr)
        self._first.vmpool("vm", "create", "--name", "large", *options)
        (image,) = self._images(self._second, bytes_min=0)
        (pattern := self._shared / "pattern").write_bytes(os.urandom(PATTERN_MIB << 20))
        offsets = range(0, DATA_GIB << 10, PATTERN_MIB)
        writes = (f"-cwrite -q -s {pattern} {offset}M {PATTERN_MIB}M" for offset in offsets)
        run("qemu-io", "-t", "none", "-f", "qcow2", *writes, image)
        return sr, image

    @staticmethod
    def _images(machine: BootedMachine, *, bytes_min: int = 1 << 29) -> list[Path]:
        directory = machine.directory / "var/lib"
        options = ("-ignore_readdir_race", "-name", "*.qcow2", "-size", f"+{bytes_min}c")
        return [Path(line) for line in run("find", directory, *options).splitlines()]

    def _pull(self, image: Path) -> float:
        """Return the baseline's seconds for a copy of an image to the first machine."""
        copy = self._shared / "copy"
        url = self._serve(f"/{image.relative_to(self._second.directory)}", "--read-only")
        copy_s = self._time_nbdcopy(url, str(copy))
        self._checksum_s = time_call(partial(_checksum, copy))
        copy.unlink()
        return copy_s + self._checksum_s

    def _push(self) -> float:
        """Return the baseline's seconds for a copy of the backup's file to the second machine."""
        (image,), copy = self._shared.glob("store/**/*.qcow2"), self._shared / "copy"
        run("qemu-img", "create", "-f", "qcow2", copy, image.stat().st_size)
        copy_s = self._time_nbdcopy(str(image), self._serve("/srv/copy"))
        copy.unlink()
        return copy_s + self._checksum_s

    def _serve(self, path: str, *options: str) -> str:
        """Serve an image on the second machine until its client leaves, and return the URL."""
        keys = "--object=tls-creds-x509,id=tls,dir=/etc/pki/qemu,endpoint=server"
        image = f"driver=qcow2,file.filename={path},file.locking=off"
        argv = (*NICE, "qemu-nbd", "--fork", keys, "--tls-creds=tls", f"--port={NBD_PORT}")
        self._second.command(*argv, *options, "--image-opts", image)
        return f"nbds://{self._second.address}:{NBD_PORT}/?tls-certificates={self._shared}/pki"

    def _time_nbdcopy(self, source: str, target: str) -> float:
        def copy() -> None:
            done = self._first.in_network("nbdcopy", "--flush", source, target)
            assert not done.returncode, done.stderr

        duration_s, usage = self._observe(copy)
        print(f"nbdcopy: {duration_s:.1f} s, {usage.cpu_s_per_gib()}", flush=True)
        return duration_s

    def _compare(self, name: str, baseline_s: float, command: str) -> list[BenchmarkResult]:
        before = self._renewals()
        duration_s, usage = self._observe(partial(self._first.vmpool, *command.split()))
        renewals = self._renewals() - before
        longest_s = min(x for x, count in renewals.items() if count == max(renewals.values()))
        print(f"{name}: {duration_s:.1f} s, {usage.cpu_s_per_gib()}", flush=True)
        timed = partial(BenchmarkResult, unit="s")
        compared = partial(timed, floor_name="nbdcopy and checksums", floor=baseline_s)
        results = [
            compared(name=name, value=duration_s, goal=round(RATIO_GOAL * baseline_s, 1)),
            timed(name="  slowest lease renewal, at most", value=longest_s, goal=RENEWAL_S_GOAL),
        ]
        for process, cpu_s in usage.cpu_s_per_gib().items():
            memory_mib = usage.peak_bytes[process] >> 20
            results.append(BenchmarkResult(name=f"  {process}, CPU", value=cpu_s, unit="s/GiB"))
            results.append(BenchmarkResult(name=f"  {process}, peak", value=memory_mib, unit="MiB"))
        return results

    def _observe(self, action: Callable[[], object]) -> tuple[float, _Usage]:
        os.sync()
        for image in (*self._images(self._second), *self._shared.glob("store/**/*.qcow2")):
            discard_page_cache(image)
        usage = _Usage(self._first, self._second)
        with polling_in_background(usage.sample, pause_s=SAMPLE_INTERVAL_S):
            return time_call(action), usage

    def _renewals(self) -> Counter[float]:
        """Return how many lease renewals of both hosts have taken at most each number of seconds."""
        counts = Counter[float]()
        for machine in (self._first, self._second):
            url = f"http://127.0.0.1:{METRICS_PORT}/metrics"
            text = machine.in_network("curl", "--noproxy", "*", url).stdout
            counts.update({float(x): int(float(count)) for x, count in _RENEWALS.findall(text)})
        return counts


class _Usage:
    """Samples the CPU time and the resident memory of the machines' processes, by their names."""

    def __init__(self, *machines: BootedMachine) -> None:
        self._machines, self._seen_ticks = machines, Counter[int]()
        self._ticks, self.peak_bytes = Counter[str](), Counter[str]()
        self.sample()
        self._ticks.clear()

    def sample(self) -> None:
        for machine in self._machines:
            for pid in machine.pids():
                with suppress(OSError):  # The process has exited.
                    head, _, tail = Path(f"/proc/{pid}/stat").read_text().rpartition(")")
                    name, fields = f"{head.partition('(')[2]} on {machine.name}", tail.split()
                    ticks = int(fields[11]) + int(fields[12])
                    self._ticks[name] += ticks - self._seen_ticks[pid]
                    self._seen_ticks[pid] = ticks
                    resident_bytes = int(fields[21]) * os.sysconf("SC_PAGE_SIZE")
                    self.peak_bytes[name] = max(self.peak_bytes[name], resident_bytes)

    def cpu_s_per_gib(self) -> dict[str, float]:
        costs = ((name, round(x * TICK_S / DATA_GIB, 2)) for name, x in self._ticks.most_common())
        return {name: cost for name, cost in costs if cost >= CPU_S_PER_GIB_MIN}


def _checksum(path: Path) -> None:
    with path.open("rb", buffering=0) as file:
        while block := file.read(BLOCK_BYTES):
            block_checksum(block)
