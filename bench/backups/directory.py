"""Measures `vmpool backup` against libvirt's backup, and restores against `qemu-img`.

libvirt backs up a twin of the VM. Both guests run, and write to a different block of their disks
ten times per second.

The cost of checksums is measured against the same commands without them, in elapsed time and in the
CPU time of the command and its child processes. The latter excludes the host's share of the work.
"""

import os
import resource
import shutil
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

from bench.real_hosts import TWIN, define_twin, real_hosts, run, time_call
from bench.results import BenchmarkResult, median_pair
from deploy.lab.guest import real_guests_unavailable_reason
from host_agent.core.domains.xml import domain_name
from tests.support.pool import until

if TYPE_CHECKING:  # The module imports libvirt.
    from tests.support.lab.guests import LabPool

MIB: Final = 1 << 20
DATA_MIB: Final = 512
ROUNDS: Final = 3
BACKUP_INTERVAL_S: Final = 3.0
# The name, the baseline and the goal in seconds, in the order of each round's results.
ROWS: Final = (
    (f"full backup of {DATA_MIB} MiB", "virsh backup-begin", 2.5),
    ("incremental backup", "virsh backup-begin", 0.5),
    (f"restore of {DATA_MIB} MiB", "qemu-img convert, flushed", 2.5),
)
CHECKSUM_ROUNDS: Final = 5
CHECKSUM_COST_MAX: Final = 0.2
# In the order of `_checksum_round`: the name, and whether the goal applies.
CHECKSUM_ROWS: Final = (
    ("full backup with checksums", True),
    ("full backup with checksums, CPU", False),
    ("restore with checksums", True),
    ("restore with checksums, CPU", False),
)


def measure_directory_backups(data: Path) -> list[BenchmarkResult]:
    """Measure vmpool and the baseline alternately; return [] if real guests cannot run."""
    if reason := real_guests_unavailable_reason():
        print(f"backups are not measured: {reason}")
        return []
    with real_hosts(data, "backups") as lab_pool:
        uri, directory = lab_pool.lab.hosts[0].migrate_uri, lab_pool.disks.with_name("backups")
        start_guests(lab_pool, uri)
        rounds = [
            (time_vmpool(lab_pool, directory), _time_libvirt(uri, directory, n))
            for n in range(ROUNDS)
        ]
        costs = _checksum_costs(lab_pool, directory)
    results = []
    for row, (name, baseline_name, goal) in enumerate(ROWS):
        value, baseline = median_pair([(ours[row], theirs[row]) for ours, theirs in rounds])
        results.append(
            BenchmarkResult(
                name=name,
                value=value,
                unit="s",
                floor_name=baseline_name,
                floor=baseline,
                goal=goal,
            )
        )
    return [*results, *costs]


def _checksum_costs(lab_pool: LabPool, directory: Path) -> list[BenchmarkResult]:
    """Measure backups and restores with and without checksums, for each of CHECKSUM_ROWS."""
    rounds = [_checksum_round(lab_pool, directory, number) for number in range(CHECKSUM_ROUNDS)]
    results = []
    for row, (name, has_goal) in enumerate(CHECKSUM_ROWS):
        value, baseline = median_pair([each[row] for each in rounds])
        goal = round(baseline * (1 + CHECKSUM_COST_MAX), 3) if has_goal else None
        results.append(
            BenchmarkResult(
                name=name, value=value, unit="s", floor_name="without", floor=baseline, goal=goal
            )
        )
    return results


def _checksum_round(lab_pool: LabPool, directory: Path, number: int) -> list[tuple[float, float]]:
    """Return, for each of CHECKSUM_ROWS, the seconds with and without checksums."""
    vmpool = (Path(sys.executable).with_name("vmpool"),)
    commands = (vmpool, (sys.executable, "-m", "bench.without_checksums"))
    backup = (
        "--data",
        lab_pool.pool.data,
        "backup",
        "run",
        "--vm",
        "ours",
        "--to",
        directory,
        "--new",
    )
    restore = ("--data", lab_pool.pool.data, "backup", "restore", "ours", "--from", directory)
    # The order alternates, so that neither variant always has the warmer cache.
    order = (1, 0) if number % 2 else (0, 1)
    backup_s, restore_s = dict[int, tuple[float, float]](), dict[int, tuple[float, float]]()
    for variant in order:
        backup_s[variant] = _elapsed_and_cpu_s(*commands[variant], *backup)
        # Both variants restore the backup that has checksums.
        for reader in order if variant == 0 else ():
            restore_s[reader] = _elapsed_and_cpu_s(*commands[reader], *restore, "--name", "again")
            _destroy_restored_vm(lab_pool)
        shutil.rmtree(directory)
    return [pair for x in (backup_s, restore_s) for pair in zip(x[0], x[1], strict=True)]


def _elapsed_and_cpu_s(*argv: str | Path) -> tuple[float, float]:
    """Run a command, and return its elapsed and CPU seconds, including child processes."""
    os.sync()
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    elapsed_s = time_call(lambda: run(*argv))
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return elapsed_s, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def _destroy_restored_vm(lab_pool: LabPool) -> None:
    (vm,) = lab_pool.api.VM.get_by_name_label("again")
    for vbd in lab_pool.api.VM.get_VBDs(vm):
        lab_pool.api.VDI.destroy(lab_pool.api.VBD.get_VDI(vbd))
    lab_pool.api.VM.destroy(vm)


def start_guests(lab_pool: LabPool, uri: str) -> None:
    """Start a VM with DATA_MIB of random data on its disk, and its twin in plain libvirt."""
    from tests.e2e.sdk.devices import a_disk, plugged

    api = lab_pool.api
    guest = lab_pool.guest("ours", PV_args="vmpool.tick_ms=100 vmpool.mark=x vmpool.spread=1")
    disk = a_disk(api, lab_pool.sr, virtual_size=str(2 * DATA_MIB * MIB))
    plugged(api, guest.vm, disk)
    image, twin = (
        lab_pool.disks / api.VDI.get_location(disk),
        lab_pool.disks.with_name("twin.qcow2"),
    )
    noise = twin.with_suffix(".noise")
    with noise.open("wb") as file:
        file.writelines(os.urandom(MIB) for _ in range(DATA_MIB))
    run("qemu-io", "-f", "qcow2", "-c", f"write -q -s {noise} 1M {DATA_MIB}M", image)
    noise.unlink()
    shutil.copy(image, twin)
    api.VM.start_on(guest.vm, lab_pool.hosts[lab_pool.lab.hosts[0].name], False, False)
    guest.wait_for_output("tick 2 ")
    define_twin(uri, domain_name(api.VM.get_uuid(guest.vm)), twin, twin.with_suffix(".xml"))
    run("virsh", "-c", uri, "start", TWIN)


def time_vmpool(lab_pool: LabPool, directory: Path) -> tuple[float, float, float]:
    """Return the seconds for vmpool's full backup, incremental backup and restore."""
    backup = (Path(sys.executable).with_name("vmpool"), "--data", lab_pool.pool.data, "backup")
    os.sync()
    full_s = time_call(lambda: run(*backup, "run", "--vm", "ours", "--to", directory, "--new"))
    time.sleep(BACKUP_INTERVAL_S)
    incremental_s = time_call(lambda: run(*backup, "run", "--vm", "ours", "--to", directory))
    restore_s = time_call(
        lambda: run(*backup, "restore", "ours", "--from", directory, "--name", "again")
    )
    _destroy_restored_vm(lab_pool)
    shutil.rmtree(directory)
    return full_s, incremental_s, restore_s


def _time_libvirt(uri: str, directory: Path, number: int) -> tuple[float, float, float]:
    """Return the seconds for libvirt's full and incremental backup, and for a restore."""

    def back_up(name: str, since: str = "") -> None:
        disk = f"<disk name='vda' type='file'><target file='{directory / name}'/></disk>"
        backup_file, checkpoint_file = directory / "backup.xml", directory / "checkpoint.xml"
        since = since and f"<incremental>{since}{number}</incremental>"
        backup_file.write_text(f"<domainbackup>{since}<disks>{disk}</disks></domainbackup>")
        checkpoint_file.write_text(
            f"<domaincheckpoint><name>{name}{number}</name></domaincheckpoint>"
        )
        run("virsh", "-c", uri, "backup-begin", TWIN, backup_file, checkpoint_file)
        until(
            lambda: "None" in run("virsh", "-c", uri, "domjobinfo", TWIN),
            what="the backup has finished",
        )

    directory.mkdir()
    os.sync()
    full_s = time_call(lambda: back_up("full"))
    time.sleep(BACKUP_INTERVAL_S)
    incremental_s = time_call(lambda: back_up("more", since="full"))
    # By default, qemu-img does not flush its output from the page cache.
    convert = ("qemu-img", "convert", "-t", "writeback", "-O", "qcow2")
    restore_s = time_call(lambda: run(*convert, directory / "full", directory / "again"))
    shutil.rmtree(directory)
    return full_s, incremental_s, restore_s
