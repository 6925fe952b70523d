"""Everything that a release has stored opens whole in this version.

The release's own code creates the data, with real guests, swtpm and an S3 server. The tests of one
release share its pool, and the last one replaces the pool's event log.
"""

import base64
import json
import os
import random
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import pytest
import XenAPI

from tests.e2e.lab.tpm_state import secrets_of
from tests.golden.releases import recorded_releases
from tests.support.pool import until
from tests.support.released_pool import ReleasedPool
from tests.support.s3 import has_s3_server, s3_repository

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(
        os.geteuid() != 0 or not (shutil.which("swtpm") and has_s3_server()),
        reason="needs root, QEMU, swtpm and an S3 server",
    ),
]

CLASSES: Final = (
    *("VM", "VBD", "VDI", "VIF", "VTPM", "SR", "PBD", "network", "subject", "VMSS", "VM_backup"),
    *("pool", "message"),
)
# The values of these fields are measured or derived, and not stored.
DERIVED: Final = {"allowed_operations", "physical_utilisation", "physical_size"}
SCHEDULES: Final = ("local", "s3")
PASSWORD: Final = "plum-7c1e90ab-tree"


@dataclass(frozen=True)
class Content:
    """The data of a VM's disks, and its TPM's state."""

    disks: list[bytes] = field(repr=False)
    tpm: bytes = field(repr=False)


@dataclass
class Site:
    """A pool, and what its release has stored. `points` is keyed by schedule, VM and time."""

    pool: ReleasedPool
    directory: Path
    contents: dict[str, Content] = field(default_factory=dict)
    points: dict[tuple[str, str, str], Content] = field(default_factory=dict)
    records: dict[str, Any] = field(default_factory=dict)
    audit: dict[int, tuple[str, str]] = field(default_factory=dict)

    def call(self, method: str, *parameters: Any) -> Any:
        with self.pool.session() as xenapi:
            return getattr(xenapi, method)(*parameters)

    def vm(self, name: str) -> str:
        (ref,) = self.call("VM.get_by_name_label", name)
        return str(ref)

    def images(self, name: str) -> list[Path]:
        """Wait until the pool is idle, and return the files of a VM's disks."""
        pending = 'field "status" = "pending"'
        until(lambda: not self.call("task.get_all_records_where", pending), what="no task runs")
        with self.pool.session() as xenapi:
            vbds = [xenapi.VBD.get_record(x) for x in xenapi.VM.get_VBDs(self.vm(name))]
            vbds.sort(key=lambda vbd: vbd["userdevice"])
            vdis = [xenapi.VDI.get_record(x["VDI"]) for x in vbds if x["type"] == "Disk"]
            config = xenapi.PBD.get_device_config(*xenapi.SR.get_PBDs(vdis[0]["SR"]))
        return [Path(config["location"], vdi["location"]) for vdi in vdis]

    def content(self, name: str) -> Content:
        disks, raw = [], self.directory / "raw"
        for image in self.images(name):
            subprocess.run(["qemu-img", "convert", "-U", "-O", "raw", image, raw], check=True)
            disks.append(raw.read_bytes())
        tpms = [self.call("VTPM.get_contents", x) for x in self.call("VM.get_VTPMs", self.vm(name))]
        return Content(disks, base64.b64decode("".join(tpms)))

    def boot(self, name: str) -> None:
        self.call("VM.start", self.vm(name), False, False)
        self.call("VM.hard_shutdown", self.vm(name))

    def write(self, name: str, number: int) -> None:
        """Change each disk of a VM as its guest would. The boot lets the pool expect that."""
        self.boot(name)
        for image in self.images(name):
            noise = self.directory / "noise"
            noise.write_bytes(random.Random(f"{image.name}{number}").randbytes(1 << 18))
            command = f"write -s {noise} {number << 18} 256k"
            subprocess.run(["qemu-io", "-c", command, image], check=True, capture_output=True)

    def back_up(self) -> None:
        """Run both schedules, and record the content of the new restore points."""
        for schedule in SCHEDULES:
            self.pool.cli("backup", "run", "--schedule", schedule)
        for record in self.call("VM_backup.get_all_records").values():
            name = record["name_label"]
            self.points[record["schedule"], name, max(record["details"])] = self.content(name)

    def read_records(self) -> dict[str, Any]:
        return {name: self.call(f"{name}.get_all_records") for name in CLASSES}

    def read_audit(self) -> dict[int, tuple[str, str]]:
        text = self.pool.cli("log", "export", "--format", "json", "--data", self.pool.data)
        rows = [json.loads(line) for line in text.splitlines() if line.startswith("{")]
        return {row["sequence"]: (row["type"], row["time"]) for row in rows}


def _populate(site: Site, repository: str) -> None:
    cli, call, out = site.pool.cli, site.call, site.directory
    small = ("--memory", "64MiB", "--disk", "4MiB", "--network", "none")
    cli("vm", "create", "db", *small, "--description", "Größe ✓")
    cli("vm", "add-disk", "db", "2MiB")
    cli("vm", "create", "win", *small, "--firmware", "uefi", "--tpm")
    cli("vm", "create", "sleeper", *small, "--firmware", "uefi", "--tpm")
    (out / "store").mkdir()
    for schedule, target in zip(SCHEDULES, (out / "store", repository), strict=True):
        options = ("--to", target, "--verify", 0, "--vm", "db", "--vm", "win")
        cli("backup", "schedule", schedule, *options)
    for number in range(2):
        for name in ("db", "win"):
            site.write(name, number)
            call("VM.snapshot", site.vm(name), snapshot := f"{name}-{number}", [])
            site.contents[snapshot] = site.content(name)
        site.back_up()
    site.contents |= {name: site.content(name) for name in ("db", "win")}
    for file in ("db.xva", "db.ova", "win.xva"):
        cli("vm", "export", file.partition(".")[0], out / file)
    cli("vdi", "export", site.images("db")[0].stem, out / "db.vhd")
    call("VM.start", site.vm("sleeper"), False, False)
    call("VM.suspend", site.vm("sleeper"))
    site.contents["sleeper"] = site.content("sleeper")
    subject = call("subject.create", {"subject_identifier": "anna", "other_config": {}})
    call("subject.set_password", subject, PASSWORD)
    call("subject.add_to_roles", subject, *call("role.get_by_name_label", "vm-admin"))
    cli("schedule", "create", "nightly", "--time", "03:00")
    site.pool.back_up(out / "pool.tar.gz")
    cli("log", "export", out / "log.jsonl", "--data", site.pool.data)


@pytest.fixture(scope="module", params=recorded_releases())
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    """A pool that has stored its data with a release, and now runs this version."""
    # The path of QEMU's socket is limited to 107 characters.
    with tempfile.TemporaryDirectory(prefix="v") as name, s3_repository(Path(name)) as repository:
        site = Site(pool := ReleasedPool(Path(name), request.param), Path(name))
        try:
            pool.start()
            (host,) = site.call("host.get_all_records").values()
            assert host["software_version"]["vmpool"] == request.param
            _populate(site, repository)
            site.records, site.audit = site.read_records(), site.read_audit()
            pool.update()
            yield site
            pool.stop()
        finally:
            pool.kill_all()


def _assert_same_tpm(now: Content, before: Content) -> None:
    """Assert that a TPM that has run meanwhile still has the seeds of its keys."""
    secrets = secrets_of(before.tpm)
    assert len(secrets & secrets_of(now.tpm)) > 0.8 * len(secrets) > 0


def _differences(old: Any, new: Any, *path: str) -> Iterator[str]:
    """Describe each value that is missing or different in `new`. Maps may have gained keys."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old.keys() - DERIVED:
            yield from _differences(old[key], new.get(key), *path, key)
    # 0.2.0 shows VBD.device as vda, and only while the disk is attached.
    elif new != old and (path[0], path[-1]) != ("VBD", "device"):
        yield f"{' '.join(path)}: {old!r} became {new!r}"


def test_the_event_log_gives_the_same_records_and_audit_entries(site: Site) -> None:
    assert list(_differences(site.records, site.read_records())) == []
    assert site.audit
    assert site.audit.items() <= site.read_audit().items()
    site.pool.cli("log", "verify", "--data", site.pool.data)
    log = site.directory / "log.jsonl"
    site.pool.cli("log", "savepoint", log.with_name("savepoint"), "--from-log", log)


def test_a_user_logs_in(site: Site) -> None:
    assert site.pool.call("session.login_with_password", "anna", PASSWORD)


def test_vms_and_snapshots_have_their_disks_and_tpm_state(site: Site) -> None:
    assert {name: site.content(name) for name in site.contents} == site.contents


def test_guests_start_resume_and_revert_with_their_tpm(site: Site) -> None:
    site.call("VM.resume", site.vm("sleeper"), False, False)
    site.call("VM.hard_shutdown", site.vm("sleeper"))
    _assert_same_tpm(site.content("sleeper"), site.contents["sleeper"])
    site.boot("win")
    _assert_same_tpm(site.content("win"), site.contents["win"])
    site.call("VM.revert", site.vm("win-0"))
    assert site.content("win") == site.contents["win-0"]
    site.boot("win")
    _assert_same_tpm(site.content("win"), site.contents["win-0"])


@pytest.mark.parametrize("file", ["db.xva", "db.ova", "db.vhd", "win.xva"])
def test_an_export_has_its_content(site: Site, file: str) -> None:
    original = site.contents[file.partition(".")[0]]
    site.pool.cli("vm", "import", site.directory / file, "--name", file)
    disks = original.disks[:1] if file.endswith(".vhd") else original.disks
    assert site.content(file) == Content(disks, original.tpm)


def test_backups_continue_and_every_restore_point_has_its_content(site: Site) -> None:
    site.write("db", 3)
    site.back_up()
    assert len(site.points) == 3 * 2 * len(SCHEDULES)
    for (schedule, name, time), content in site.points.items():
        options = ("--schedule", schedule, "--restore-point", time)
        site.pool.cli("backup", "restore", name, *options, "--name", copy := f"{name}{options}")
        assert site.content(copy) == content, copy
    for schedule in SCHEDULES:
        site.pool.cli("backup", "scrub", "--schedule", schedule)


def test_a_pool_backup_restores_and_the_vms_keep_their_newest_data(site: Site) -> None:
    def boots(name: str) -> bool:
        try:
            site.boot(name)
        except XenAPI.Failure:  # The pool verifies the disks first.
            return False
        return True

    newest = {name: site.content(name) for name in ("db", "win")}
    site.pool.restore(site.directory / "pool.tar.gz")
    until(lambda: all(map(boots, newest)), what="the VMs start", timeout_s=90, interval_min_s=1)
    assert [site.content(name).disks for name in newest] == [x.disks for x in newest.values()]
    _assert_same_tpm(site.content("win"), newest["win"])
