"""Measures how much replication to another host slows down a guest's disk writes.

Usage: python -m bench.replication [--area 16]
"""

import argparse
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from rich.console import Console

from bench.real_hosts import real_hosts
from bench.results import BenchmarkResult, median, results_table
from deploy.lab.guest import real_guests_unavailable_reason
from tests.support.cli import vmpool
from tests.support.pool import until

if TYPE_CHECKING:  # The module imports libvirt.
    from tests.support.lab.guests import Guest, LabPool

MIB: Final = 1 << 20
AREA_MIB: Final = 16
PAGE: Final = 4096
REPLICATION_INTERVAL_S: Final = 60
REPLICAS: Final = 2
# After this many replicas, the cluster size of the guest's images suits its write pattern.
WARM_UP_REPLICAS: Final = 2
REPLICA_TIMEOUT_S: Final = 400.0
PROGRESS_LINE: Final = re.compile(r"^wrote (\d+) longest=(\d+)\r?\n", re.M)


def measure_replication(data: Path, area_mib: int = AREA_MIB) -> list[BenchmarkResult]:
    """Measure the write performance of a guest that is replicated once per minute.

    The baseline is an identical guest without replication. Both run on the same real host, so other
    load affects them equally. They only write and flush pages of 4 KiB, alternately sequential and
    random, within an area of their disks. The guests then swap roles, and the results are averaged.
    Nothing is measured if real guests cannot run.
    """
    if reason := real_guests_unavailable_reason():
        print(f"replication is not measured: {reason}")
        return []
    with real_hosts(data, "copied") as lab_pool:
        source_sr, target_sr = (lab_pool.create_local_sr(host.name) for host in lab_pool.lab.hosts)
        twins = [
            _start_writing_guest(lab_pool, name, source_sr, area_mib) for name in ("one", "other")
        ]
        rounds = [_Round(lab_pool, each, target_sr, area_mib) for each in (twins, twins[::-1])]
    replicated_per_s, baseline_per_s = (
        sum(each.written[n] / each.elapsed_s for each in rounds) / 2 for n in (0, 1)
    )
    slowest = [median([ms for each in rounds for ms in each.longest_ms[n]]) for n in (0, 1)]
    sent, changed = (sum(getattr(each, name) for each in rounds) for name in ("sent", "changed"))
    return [
        BenchmarkResult(
            name="flushed writes of a guest that is replicated each minute",
            value=replicated_per_s,
            unit="1/s",
            floor_name="without replication",
            floor=baseline_per_s,
            goal=0.95 * baseline_per_s,
            is_time=False,
        ),
        BenchmarkResult(
            name="slowest write per second of that guest, p50",
            value=slowest[0],
            unit="ms",
            floor_name="without replication",
            floor=slowest[1],
        ),
        BenchmarkResult(
            name="data sent per replica",
            value=sent / len(rounds) / REPLICAS / MIB,
            unit="MiB",
            floor_name="changed pages",
            floor=changed / len(rounds) / REPLICAS / MIB,
        ),
    ]


def _start_writing_guest(lab_pool: LabPool, name: str, sr: str, area_mib: int) -> Guest:
    """Start a guest that writes continuously to a fully allocated disk of `area_mib`."""
    api = lab_pool.api
    guest = lab_pool.guest(name, PV_args=f"vmpool.writes={area_mib}")
    record = {"SR": sr, "virtual_size": str(area_mib * MIB), "type": "user", "name_label": name}
    disk = api.VDI.create({**record, "sharable": False, "read_only": False, "other_config": {}})
    (image,) = lab_pool.pool.data.glob(f"**/{api.VDI.get_location(disk)}")
    fill_argv = ["qemu-io", "-f", "qcow2", "-c", f"write -P 1 0 {area_mib}M", str(image)]
    subprocess.run(fill_argv, check=True, capture_output=True)
    device = {"VM": guest.vm, "VDI": disk, "userdevice": "0", "bootable": True, "mode": "RW"}
    device |= {"type": "Disk", "unpluggable": True, "empty": False, "other_config": {}}
    api.VBD.create({**device, "qos_algorithm_type": "", "qos_algorithm_params": {}})
    api.VM.start_on(guest.vm, lab_pool.hosts[lab_pool.lab.hosts[0].name], False, False)
    guest.wait_for_output("wrote ")
    return guest


class _Round:
    """Replicates the first of two guests to `sr`, and measures the writes of both.

    The constructor performs the measurement.

    Attributes:
        elapsed_s: the duration of the measurement.
        sent: the bytes that were transferred over the network.
        written: the number of writes of each guest.
        longest_ms: for each guest, the slowest write of each second.
        changed: an estimate of the bytes that the replicated guest changed.
    """

    def __init__(self, lab_pool: LabPool, guests: Sequence[Guest], sr: str, area_mib: int) -> None:
        self._api, self._replicated = lab_pool.api, guests[0]
        name = self._api.VM.get_name_label(self._replicated.vm)
        replicate = ("vm", "replicate", name)
        vmpool(
            lab_pool.pool,
            *replicate,
            "--sr",
            self._api.SR.get_uuid(sr),
            "--every",
            f"{REPLICATION_INTERVAL_S}s",
        )
        for _ in range(WARM_UP_REPLICAS):
            self._wait_for_replica()
        rx_counter = Path(f"/sys/class/net/{lab_pool.lab.network.cable(1)}/statistics/rx_bytes")
        before, offsets, sent = (
            time.monotonic(),
            [len(each.output) for each in guests],
            _read_int(rx_counter),
        )
        for _ in range(REPLICAS):
            self._wait_for_replica()
        wrote = [
            PROGRESS_LINE.findall(each.output, begin)
            for each, begin in zip(guests, offsets, strict=True)
        ]
        self.elapsed_s, self.sent = time.monotonic() - before, _read_int(rx_counter) - sent
        self.written = [sum(int(count) for count, _ in each) for each in wrote]
        self.longest_ms = [[float(ms) for _, ms in each] for each in wrote]
        self.changed = REPLICAS * _expected_changed_bytes(
            self.written[0] // REPLICAS, area_mib * MIB // PAGE
        )
        vmpool(lab_pool.pool, *replicate, "--stop")
        print(
            f"{self.elapsed_s:.0f} s: {self.written} writes, {self.sent / MIB:.1f} MiB sent",
            flush=True,
        )

    def _wait_for_replica(self) -> None:
        before = self._replica_time()
        until(
            lambda: self._replica_time() > before,
            what="a new replica exists",
            timeout_s=REPLICA_TIMEOUT_S,
        )

    def _replica_time(self) -> str:
        replication: dict[str, Any] = self._api.VM.get_replication(self._replicated.vm)
        return str(replication.get("snapshot_time", ""))


def _read_int(file: Path) -> int:
    return int(file.read_text())


def _expected_changed_bytes(writes: int, pages: int) -> int:
    """Estimate the bytes that `writes` page writes change in an area of `pages` pages.

    Half of the writes are sequential, and half are random.
    """
    sequential = min(pages, writes // 2)
    return int(PAGE * (pages - (pages - sequential) * (1 - 1 / pages) ** (writes // 2)))


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.replication", description=measure_replication.__doc__
    )
    parser.add_argument(
        "--area",
        type=int,
        default=AREA_MIB,
        help="size of the area that the guests write to, in MiB",
    )
    area = parser.parse_args().area
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Clean up the guests on SIGTERM.
    with tempfile.TemporaryDirectory(prefix="copied") as directory:
        Console().print(results_table(measure_replication(Path(directory), area)))


if __name__ == "__main__":
    main()
