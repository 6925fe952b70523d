"""The properties that the ageing test checks after every night."""

import json
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Final

import XenAPI

from pool_master.core.state.alert import ALERTS_MAX
from pool_master.core.state.pool import TABLE_TYPES
from pool_master.shell.leader.task_expiry import FINISHED_MAX
from shared.backup.restore_points import RestorePoint, restore_points_of
from shared.protocol.codec import encode
from shared.xenapi.enums import BackupCompression
from tests.e2e.sdk.transfers import get
from tests.support.ageing.disks import BLOCK, ExpectedDisk
from tests.support.ageing.faults import damage_file
from tests.support.ageing.workload import (
    BACKUPS_RETAINED,
    DISK_SIZE_MAX,
    REPLICATED,
    SNAPSHOTS_RETAINED,
    VMS,
    Workload,
)
from tests.support.pool import until
from vmpool.backup.store.compaction import GROWTH_MAX

# The scheduled snapshots, the bases of the next backup and the next replica, and two more images.
CHAIN_DEPTH_MAX: Final = SNAPSHOTS_RETAINED + 4
BACKUPS_MAX: Final = sum(BACKUPS_RETAINED.values()) + 3
# A qcow2 file also contains its tables.
IMAGE_SIZE_MAX: Final = DISK_SIZE_MAX * 9 // 8
PARALLEL_READS: Final = 3
OPEN_FILES_MAX: Final = 60
SCRUB_PERIOD: Final = timedelta(days=31)
# Alerts and tasks have limits of their own. The index `uuids` has an entry for each of them.
CAPPED_TABLES: Final = {"alerts": ALERTS_MAX, "tasks": 2 * FINISHED_MAX}
STATE_BYTES_MAX: Final = 150_000


@dataclass
class Expectation:
    """The expected content of a restore point.

    The first read must match one of `candidates`. All later reads must match the first, whose
    SHA-256 is `digest`.
    """

    candidates: tuple[ExpectedDisk, ...]
    digest: bytes = b""

    def difference(self, content: bytes) -> str:
        """Describe how `content` differs from the expected content; "" if it does not.

        The first content that matches is remembered, and is the only one accepted afterwards.
        """
        digest = sha256(content).digest()
        if self.digest:
            return (
                "" if digest == self.digest else "the content has changed since it was first read"
            )
        differences = [candidate.difference(content) for candidate in self.candidates]
        if all(differences):
            return differences[-1]
        self.digest = digest
        return ""


@dataclass
class Checks:
    """Remembers what each snapshot, replica and backup must contain, and compares it with the pool.

    Attributes:
        damaged_since: The VMs in whose backups the test has damaged a file, with the time.
    """

    workload: Workload
    damaged_since: dict[str, datetime] = field(default_factory=dict)
    _versions: dict[str, tuple[ExpectedDisk, ...]] = field(default_factory=dict)
    _snapshots: dict[str, Expectation] = field(default_factory=dict)
    _backups: dict[tuple[str, str], Expectation] = field(default_factory=dict)

    def record_new_restore_points(self) -> None:
        """Record the expected content of new restore points, and forget deleted ones.

        Call this before each write to a disk.
        """
        workload, snapshots, backups = self.workload, {}, {}
        for name, vm in workload.vms.items():
            current = workload.expected[name]
            # A replica that had to wait for space may be a few versions old when it is complete.
            self._versions[name] = (*self._versions.get(name, ())[-4:], current)
            for ref in workload.xenapi.VM.get_snapshots(vm):
                is_scheduled = workload.xenapi.VM.get_is_vmss_snapshot(ref)
                new = Expectation((current,) if is_scheduled else self._versions[name])
                snapshots[ref] = self._snapshots.get(ref, new)
            for key in ((name, point.made) for point in self.backups_of(name)):
                backups[key] = self._backups.get(key, Expectation((current,)))
        self._snapshots, self._backups = snapshots, backups

    def restore_points(self) -> set[str]:
        """Return an identifier for each backup and scheduled snapshot that exists."""
        xenapi = self.workload.xenapi
        scheduled = xenapi.VM.get_all_records_where('field "is_vmss_snapshot" = "true"')
        return {*scheduled, *map(str, (self.workload.directory / "backups").glob("*/*Z"))}

    def damage_backup(self, name: str) -> str:
        """Damage the backups of a VM at random, and describe the damage."""
        return damage_file(self.backup_directory(name), self.workload.random)

    def backup_directory(self, name: str) -> Path:
        """Return the directory with the backups of a VM."""
        workload = self.workload
        return workload.directory / "backups" / str(workload.xenapi.VM.get_uuid(workload.vms[name]))

    def backups_of(self, name: str) -> list[RestorePoint]:
        """Return the backups of a VM as the pool lists them, the oldest first."""
        records = self.workload.xenapi.VM_backup.get_all_records().values()
        uuid = self.backup_directory(name).name
        return [point for x in records if x["VM_uuid"] == uuid for point in restore_points_of(x)]

    def check_protected_since(self, due: datetime) -> None:
        """Assert that each VM has a backup and a snapshot from the schedules' run at `due`.

        Each replica must be from within a day of `due`.
        """
        xenapi = self.workload.xenapi
        for name, vm in self.workload.vms.items():
            newest = self.backups_of(name)[-1]
            assert due <= newest.moment <= self.workload.pool.now, f"{name} has no new backup"
            records = map(xenapi.VM.get_record, xenapi.VM.get_snapshots(vm))
            times = [str(x["snapshot_time"]) for x in records if x["is_vmss_snapshot"]]
            assert any(x.startswith(f"{due:%Y%m%d}") for x in times), f"{name} has no new snapshot"
            if name in REPLICATED:
                replicated_at = datetime.fromisoformat(
                    xenapi.VM.get_replication(vm)["snapshot_time"]
                )
                assert abs(due - replicated_at) <= timedelta(days=1), (
                    f"{name} has no recent replica"
                )

    def check_snapshots(self) -> None:
        """Download every recorded snapshot and replica, and assert that its content is right."""
        workload = self.workload
        disks = [*map(workload.disk_of, self._snapshots)]
        with ThreadPoolExecutor(PARALLEL_READS) as threads:
            responses = [*threads.map(lambda vdi: get(workload.pool, vdi=vdi), disks)]
        for (ref, expectation), (status, content) in zip(
            self._snapshots.items(), responses, strict=True
        ):
            label = workload.xenapi.VM.get_name_label(ref)
            assert status == 200, f"{label}: {content!r}"
            assert not (difference := expectation.difference(content)), f"{label}: {difference}"

    def check_backups(self) -> None:
        """Read every backup with qemu-img alone, and assert that its content is right.

        Wrong content is allowed only if the test has damaged the VM's backups. The pool must report
        such damage within SCRUB_PERIOD, even if no restore has read it.
        """
        for name in VMS:
            age = self.workload.pool.now - self.damaged_since.get(name, self.workload.pool.now)
            for point in self.backups_of(name):
                difference = self._backups[name, point.made].difference(self._convert(name, point))
                problem = f"backup {point.made} of {name}: {difference or point.damage}"
                if name not in self.damaged_since:
                    assert not difference, problem
                    assert not point.damage, problem
                elif age > SCRUB_PERIOD:
                    assert point.damage or not difference, f"not reported: {problem}"

    def _convert(self, name: str, point: RestorePoint) -> bytes:
        """Return the disk in a backup; empty if qemu-img cannot read it."""
        raw = self.workload.directory / "raw"
        for image in (self.backup_directory(name) / point.made).glob("*.qcow2"):
            command = ["qemu-img", "convert", "-f", "qcow2", "-O", "raw", str(image), str(raw)]
            if subprocess.run(command, check=False, capture_output=True).returncode == 0:
                return raw.read_bytes()
        return b""

    def check_restore(self, name: str, point: RestorePoint) -> None:
        """Restore a backup of the VM `name`, assert that it is correct, and destroy the result.

        The restore may fail only if the test has damaged the VM's backups, and the pool must then
        list the restore point as damaged.
        """
        workload, xenapi = self.workload, self.workload.xenapi
        (record,) = xenapi.VM_backup.get_by_name_label(name)
        (sr,) = xenapi.SR.get_by_name_label("primary")
        try:
            vm = xenapi.VM_backup.restore(record, point.made, "restored", sr)
        except XenAPI.Failure as failure:
            problem = f"backup {point.made} of {name}: {failure}"
            assert name in self.damaged_since, problem
            (listed,) = (x for x in self.backups_of(name) if x.made == point.made)
            assert listed.damage, f"not listed as damaged: {problem}"
            return
        _, content = get(workload.pool, vdi=workload.disk_of(vm))
        workload.cli("vm", "destroy", vm, "--disks", "--yes")
        difference = self._backups[name, point.made].difference(content)
        assert not difference, f"backup {point.made} of {name} was restored wrongly: {difference}"

    def check_bounds(self) -> None:
        """Check chain depth, space used, the number of backups and open files."""
        until(lambda: max(self._chain_depths()) <= CHAIN_DEPTH_MAX, what="the chains are short")
        # Each snapshot has an empty image of its own on top of the shared one.
        images_max = {"primary": len(VMS) * 2 * CHAIN_DEPTH_MAX, "secondary": len(REPLICATED) * 4}
        for sr, count in images_max.items():
            until(
                partial(self._has_at_most_images, sr, count),
                what=f"{sr} has {count} images at most",
            )
        for name in VMS:
            # Retention keeps the backups on which a damaged one may depend, until it is deleted.
            days = SCRUB_PERIOD.days + 7 if name in self.damaged_since else 0
            # A jump of the clock causes an additional run, which deletes nothing.
            ahead = sum(x.moment > self.workload.pool.now for x in self.backups_of(name))
            self._check_backup_space(name, BACKUPS_MAX + days + min(ahead, BACKUPS_MAX))
        open_files = self.workload.pool.open_files()
        assert max(open_files.values()) <= OPEN_FILES_MAX, open_files

    def _check_backup_space(self, name: str, backups_max: int) -> None:
        entries = [*self.backup_directory(name).iterdir()]
        used = sum(x.stat().st_blocks * 512 for each in entries for x in each.glob("*"))
        assert len(entries) <= backups_max, f"{name} has too many backups"
        assert used <= len(entries) * IMAGE_SIZE_MAX, f"the backups of {name} are too large"
        if self.workload.compression is BackupCompression.ZSTD and name not in self.damaged_since:
            for image in self.backup_directory(name).glob("*Z/*.qcow2"):
                _check_compressed_size(image, self.workload.directory / "compact.qcow2")

    def _has_at_most_images(self, sr: str, images: int) -> bool:
        """Return whether an SR has at most `images` images, and uses no more space than they need."""
        files = [*(self.workload.directory / sr).rglob("*")]
        try:
            used = sum(file.stat().st_blocks * 512 for file in files)
        except FileNotFoundError:  # A merge has just deleted a file.
            return False
        return (
            sum(x.suffix == ".qcow2" for x in files) <= images and used <= images * IMAGE_SIZE_MAX
        )

    def _chain_depths(self) -> Iterator[int]:
        for image in self.workload.directory.glob("*ary/**/*.qcow2"):
            command = ["qemu-img", "info", "-U", "--backing-chain", "--output=json", str(image)]
            done = subprocess.run(command, check=False, capture_output=True)
            yield len(json.loads(done.stdout)) if done.returncode == 0 else CHAIN_DEPTH_MAX + 1

    def check_state_size(self) -> int:
        """Check the size of the pool's state, and return the bytes outside the capped tables."""
        state = self.workload.pool.state()
        for table, limit in CAPPED_TABLES.items():
            assert len(getattr(state, table)) <= limit, table
        capped = {ref for table in CAPPED_TABLES for ref in getattr(state, table)}
        sizes = {
            table: sum(
                len(encode(record))
                for record in getattr(state, table).values()
                if not (isinstance(record, str) and record in capped)
            )
            for table in TABLE_TYPES.keys() - CAPPED_TABLES.keys()
        }
        assert sum(sizes.values()) <= STATE_BYTES_MAX, sizes
        return sum(sizes.values())


def _check_compressed_size(image: Path, scratch: Path) -> None:
    """Assert that an image is not much larger than a copy of its own data that QEMU compresses."""
    source = "json:" + json.dumps({"driver": "qcow2", "file.filename": str(image), "backing": None})
    options = ("-c", "-O", "qcow2", "-o", "compression_type=zstd")
    subprocess.run(["qemu-img", "convert", *options, source, scratch], check=True)
    used, compact = image.stat().st_blocks * 512, scratch.stat().st_size
    assert used <= (compact + 4 * BLOCK) * (1 + GROWTH_MAX), f"{image} has grown to {used} bytes"
