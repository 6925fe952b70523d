"""Measures the memory that a Linux guest returns to its host by free page reporting.

See docs/design/guests.md#hardware-versions.
"""

import re
from pathlib import Path
from typing import Final

from bench.large_vms._qemu import running_qemu, wait_until
from bench.results import BenchmarkResult
from deploy.lab.hosts import default_cache
from tests.support.linux.cpio import executable, write_archive
from tests.support.linux.image import COMMAND_LINE, build_linux

# Linux reports a sixteenth of its free pages every two seconds.
_SCRIPT: Final = b"""#!/bin/busybox sh
/bin/busybox mkdir -p /dev /data
/bin/busybox mount -t devtmpfs dev /dev
/bin/busybox mount -t tmpfs -o size=90% data /data
while read -r module; do /bin/busybox insmod /modules/$module.ko; done </modules/order
for round in 1 2; do
    /bin/busybox dd if=/dev/zero of=/data/file bs=1M count=700
    echo "filled $round"
    /bin/busybox rm /data/file
    /bin/busybox sleep 40
    echo "idle $round"
    /bin/busybox sleep 1
done
"""
_FIGURES: Final = (
    ("resident after a 1 GiB guest has freed 700 MiB", "MiB"),
    ("CPU time to use that memory again", "s"),
)


def measure(data: Path) -> list[BenchmarkResult]:
    """Return the memory of QEMU after the guest has freed its own, and the cost of reusing it."""
    rows = zip(_FIGURES, _run(data, "on"), _run(data, "off"), strict=True)
    return [
        BenchmarkResult(name=name, value=value, unit=unit, floor_name="version 2", floor=floor)
        for (name, unit), value, floor in rows
    ]


def _run(data: Path, reporting: str) -> tuple[float, float]:
    linux, initrd, console = build_linux(default_cache()), data / "initrd", data / reporting
    with initrd.open("wb") as archive:
        archive.write(linux.initrd.read_bytes())
        write_archive(archive, [executable("fill", _SCRIPT)])

    def wait_for(text: str) -> None:
        wait_until(lambda: text in console.read_text(), text, timeout_s=180)

    with running_qemu(
        console,
        *("-m", "1024", "-device", f"virtio-balloon,free-page-reporting={reporting}"),
        *("-kernel", str(linux.kernel), "-initrd", str(initrd)),
        *("-append", f"{COMMAND_LINE} rdinit=/fill"),
    ) as qemu:
        wait_for("idle 1")
        (kib,) = re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{qemu.pid}/status").read_text())
        before_s = qemu.cpu_s()
        wait_for("filled 2")
        return int(kib) / 1024, qemu.cpu_s() - before_s
