"""The workload of the ageing test: three VMs, their schedules, and a simulated day.

`server` runs all the time, except that it is sometimes suspended overnight. `office` starts at
07:00 and stops at 19:00. `archive` is always halted. At 02:00 the pool takes a snapshot and a
backup of each VM. It also keeps replicas of `server` and `office` on the second host.
"""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

from deploy.lab.guest import build_guest
from shared.xenapi.enums import BackupCompression
from tests.e2e.sdk.consoles import cookie, locations
from tests.e2e.sdk.transfers import MIB, put
from tests.support.ageing.disks import BLOCK, GUEST_AREA, GUEST_ARGUMENTS, SECTOR, ExpectedDisk
from tests.support.ageing.pool import PoolWithClock
from tests.support.cli import vmpool
from tests.support.consoles import raw_console
from tests.support.pool import MASTER_UNAVAILABLE_ERRORS, until
from tests.support.s3 import staging_in

VMS: Final = ("server", "office", "archive")
REPLICATED: Final = ("server", "office")
STORAGE: Final = ("primary", "secondary", "backups")
STORAGE_SIZE: Final = 1024 * MIB
INITIAL_SIZE: Final = 4 * MIB
DISK_SIZE_MAX: Final = 8 * MIB
EVENTS_SHOWN: Final = 150
SNAPSHOTS_RETAINED: Final = 2
BACKUPS_RETAINED: Final = {"daily": 3, "weekly": 2, "monthly": 2}


class NightlyRuns(NamedTuple):
    """The tasks of scheduled backups, and the time of the snapshot schedule's last run."""

    backup_tasks: set[str]
    last_snapshot_run: str


@dataclass
class Workload:
    """A running pool with its VMs.

    Attributes:
        repository: The S3 target of the backups, or "" if they are in the directory `backups`.
        compression: The setting of the backup schedule.
        expected: The current content of each VM's disk.
    """

    pool: PoolWithClock
    directory: Path
    random: Random
    repository: str = ""
    compression: BackupCompression = BackupCompression.NONE
    xenapi: Any = None
    vms: dict[str, str] = field(default_factory=dict)
    expected: dict[str, ExpectedDisk] = field(default_factory=dict)
    sessions: ExitStack = field(default_factory=ExitStack)

    def cli(self, *words: object) -> str:
        """Run a `vmpool` command that must succeed, and return its output."""
        return vmpool(self.pool, *map(str, words)).stdout.strip()

    def log_in(self) -> None:
        """Replace the session, which expires when the clock advances or the master restarts."""
        self.sessions.close()
        self.xenapi = self.sessions.enter_context(self.pool.session_after_restart())

    def disk_of(self, vm: str) -> str:
        """Return the VDI of a VM or snapshot."""
        vbds = map(self.xenapi.VBD.get_record, self.xenapi.VM.get_VBDs(vm))
        (vdi,) = (vbd["VDI"] for vbd in vbds if vbd["type"] == "Disk")
        return str(vdi)

    def create(self) -> None:
        """Create the SRs, the VMs and their schedules."""
        self.advance_to(hour=5)
        for host, name in (("host1", "primary"), ("host2", "secondary")):
            (ref,) = self.xenapi.host.get_by_name_label(host)
            location = {"location": str(self.directory / name)}
            self.xenapi.SR.create(ref, location, "0", name, "", "file", "user", False, {})
        guest = ("--kernel", build_guest(self.pool.data / "kernel"), "--args", GUEST_ARGUMENTS)
        hardware = ("--memory", "64MiB", "--network", "none", "--disk", INITIAL_SIZE)
        for name in VMS:
            uuid = self.cli("vm", "create", name, *guest, *hardware, "--sr", "primary")
            self.vms[name] = self.xenapi.VM.get_by_uuid(uuid)
            self.expected[name] = ExpectedDisk(bytes(INITIAL_SIZE))
            self.write(name, blocks=24)
        self.cli("vm", "start", "server")
        self.cli("vm", "set", "office", "start-at=07:00", "stop-at=19:00")
        self.cli("schedule", "create", "nightly", "--time", "02:00", "--keep", SNAPSHOTS_RETAINED)
        self.cli("schedule", "add-vm", "nightly", *VMS)
        retention = (f"--keep-{period}={count}" for period, count in BACKUPS_RETAINED.items())
        target = ("--to", self.repository or self.directory / "backups", "--time", "02:00")
        self.cli(
            "backup",
            "schedule",
            *target,
            "--verify",
            0,
            *retention,
            f"--compression={self.compression}",
        )
        for name in REPLICATED:
            self.cli("vm", "replicate", name, "--to=host2", "--sr=secondary", "--every=23h")

    def advance_to(self, *, hour: int) -> datetime:
        """Step the clock to the next time that it is `hour` o'clock UTC, and return that time."""
        now = self.pool.now
        moment = now.replace(hour=hour, minute=0, second=0, microsecond=0)
        moment += timedelta(days=moment <= now)
        self.pool.set_clock(moment)
        self.log_in()
        # The pool cannot distinguish this step from a faulty clock, and would suspend retention.
        self.xenapi.pool.confirm_time()
        return moment

    def restart_pool(self) -> None:
        """Shut down `server`, restart all processes of the pool, and start `server` again."""
        self.xenapi.VM.hard_shutdown(self.vms["server"])
        self.pool.restart()
        self.log_in()
        self.cli("vm", "start", "server")

    def run_working_day(self) -> None:
        """Let `office` start and stop on schedule. `server` must be running at the end."""
        if self.power_state("server") == "Suspended":
            self.xenapi.VM.resume(self.vms["server"], False, False)
        self.advance_to(hour=7)
        until(lambda: self.power_state("office") == "Running", what="office starts")
        location = locations(self.xenapi, self.vms["office"])["vt100"]
        with raw_console(self.pool.server, location, headers=cookie(self.pool.log_in())) as console:
            console.read_until(b"tick")
        self.advance_to(hour=19)
        until(lambda: self.power_state("office") == "Halted", what="office stops")
        self.wait_until_idle()
        assert self.power_state("server") == "Running"

    def change_vms(self) -> None:
        """Write to one of the halted VMs. Sometimes also resize it, or suspend `server`."""
        name = self.random.choice(("office", "archive"))
        size = len(self.expected[name].data) + MIB // 4
        if size <= DISK_SIZE_MAX and self.random.random() < 0.1:
            self.resize(name, size)
        self.write(name, blocks=4)
        if self.random.random() < 0.1:
            self.xenapi.VM.suspend(self.vms["server"])

    def resize(self, name: str, size: int) -> None:
        """Grow the disk of a halted VM to `size` bytes."""
        self.xenapi.VDI.resize(self.disk_of(self.vms[name]), str(size))
        self.expected[name] = self.expected[name].after_resize(size)

    def write(self, name: str, *, blocks: int) -> None:
        """Write random data to random blocks of a halted VM. With compression, most of it repeats."""
        disk = self.expected[name]
        offsets = self.random.sample(range(GUEST_AREA, len(disk.data), BLOCK), blocks)
        for offset in offsets:
            length = BLOCK - SECTOR
            if self.compression is not BackupCompression.NONE:
                length //= self.random.choice((1, 4, 16, 64))
            data = self.random.randbytes(length).ljust(BLOCK - SECTOR, b"x")
            disk = disk.after_write(offset + SECTOR, data)
        vdi = self.disk_of(self.vms[name])
        assert put(self.pool, disk.delta(offsets), vdi=vdi, format="vhd") == (200, b"")
        self.expected[name] = disk

    def power_state(self, name: str) -> str:
        """Return a VM's `power_state`."""
        return str(self.xenapi.VM.get_power_state(self.vms[name]))

    def nightly_runs(self) -> NightlyRuns:
        """Return the runs of the backup and snapshot schedules so far."""
        (schedule,) = self.xenapi.VMSS.get_all()
        tasks = self.xenapi.task.get_by_name_label("Scheduled backup")
        return NightlyRuns({*tasks}, str(self.xenapi.VMSS.get_last_run_time(schedule)))

    def wait_for_nightly_jobs(self, earlier: NightlyRuns, *, has_fault: bool = False) -> None:
        """Wait until both schedules have run again since `earlier`, successfully or not."""

        def have_started() -> bool:
            runs = self.nightly_runs()
            is_new = runs.last_snapshot_run != earlier.last_snapshot_run
            return is_new and bool(runs.backup_tasks - earlier.backup_tasks)

        until(partial(self._poll, have_started), what="the nightly jobs start")
        self.wait_until_idle(has_fault=has_fault)

    def wait_for_retention_hold(self, *, is_held: bool) -> None:
        """Wait until the pool has suspended retention because of its clock, or has resumed it."""
        (pool,) = self.xenapi.pool.get_all()
        until(
            lambda: bool(self.xenapi.pool.get_retention_hold(pool)) == is_held,
            what=f"retention is {'suspended' if is_held else 'resumed'}",
        )

    def wait_until_idle(self, *, has_fault: bool = False) -> None:
        """Wait until all hosts are live, no task is pending and all replicas are up to date.

        Args:
            has_fault: A fault is still active, so replication may be stalled.
        """

        def is_idle() -> bool:
            xenapi = self.xenapi
            return (
                not xenapi.task.get_all_records_where('field "status" = "pending"')
                and all(x["live"] for x in xenapi.host_metrics.get_all_records().values())
                and all(self._is_replicated(name, has_fault=has_fault) for name in REPLICATED)
            )

        try:
            until(partial(self._poll, is_idle), what="the pool is idle")
        except AssertionError as error:
            error.add_note(self._describe_activity())
            raise

    def _describe_activity(self) -> str:
        """Return the pending tasks, the state of replication, and the latest events."""
        xenapi = self.xenapi
        tasks = xenapi.task.get_all_records_where('field "status" = "pending"').values()
        return "\n".join(
            (
                f"pending tasks: {[*tasks]}",
                f"hosts live: {[x['live'] for x in xenapi.host_metrics.get_all_records().values()]}",
                *(f"{x}: {xenapi.VM.get_replication(self.vms[x])}" for x in REPLICATED),
                f"VMs: {[x['name_label'] for x in xenapi.VM.get_all_records().values()]}",
                *self.cli("events", "--after=0", "--all", "--json").splitlines()[-EVENTS_SHOWN:],
            )
        )

    def _is_replicated(self, name: str, *, has_fault: bool) -> bool:
        xenapi, vm = self.xenapi, self.vms[name]
        status = xenapi.VM.get_replication(vm)
        if has_fault:
            return bool(status.get("error")) or status["is_copying"] == "false"
        if status["is_copying"] == "true" or status.get("error") or "next" not in status:
            return False
        snapshots = xenapi.VM.get_all_records_where(f'field "snapshot_of" = "{vm}"').values()
        # The replica, and the base snapshots of the next replica and of the next backup.
        is_tidy = sum(not x["is_vmss_snapshot"] for x in snapshots) <= 3
        return is_tidy and datetime.fromisoformat(status["next"]) > self.pool.now

    def _poll(self, condition: Callable[[], object]) -> bool:
        """Evaluate a condition; an unreachable master counts as false."""
        try:
            return bool(condition())
        except MASTER_UNAVAILABLE_ERRORS:
            self.log_in()
            return False


@contextmanager
def running_workload(
    seed: int, repository: str = "", compression: BackupCompression = BackupCompression.NONE
) -> Iterator[Workload]:
    """Run the pool during the block. Each SR and the backup directory is a tmpfs of its own.

    With the S3 target `repository`, the backup directory is its staging directory.
    """
    with ExitStack() as stack:
        # The path of QEMU's socket is limited to 107 characters.
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="a")))
        for path in (directory / name for name in STORAGE):
            path.mkdir()
            options = ("-t", "tmpfs", "-o", f"size={STORAGE_SIZE}", "vmpool-test")
            subprocess.run(["mount", *options, path], check=True)
            stack.callback(subprocess.run, ["umount", "--lazy", str(path)], check=True)
        if repository:
            stack.enter_context(staging_in(directory / "backups", repository))
        pool = PoolWithClock(directory)
        stack.callback(pool.kill_all)
        workload = Workload(pool, directory, Random(seed), repository, compression)
        stack.enter_context(workload.sessions)
        try:
            pool.start()
            workload.create()
            yield workload
            pool.stop()
        except BaseException as error:
            error.add_note(f"seed {seed}, at {pool.now:%F %T} UTC")
            raise
