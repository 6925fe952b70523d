"""No backup and no export is readable by other local users, whatever the umask."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cli import vmpool
from tests.support.pool import RunningPool, running_pool
from vmpool.machine.doctor.file_systems import check_file_systems

pytestmark = pytest.mark.nats


@pytest.fixture(scope="module")
def pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    umask = os.umask(0)
    try:
        with running_pool(tmp_path_factory.mktemp("pool"), hosts=1) as started:
            disk = tmp_path_factory.mktemp("disk") / "disk.raw"
            disk.write_bytes(b"payroll!" * 131_072)
            vmpool(started, "vm", "import", str(disk), "--name", "db")
            yield started
    finally:
        os.umask(umask)


def open_files(directory: Path, pattern: str = "**/*") -> list[str]:
    files = [x for x in directory.glob(pattern) if x.is_file() and x.stat().st_size]
    assert files
    return [x.name for x in files if x.stat().st_mode & 0o077]


def test_exports_are_private_even_if_they_replace_an_open_file(
    pool: RunningPool, tmp_path: Path
) -> None:
    for name in ("db.xva.part", "db.ova", "log.jsonl"):
        (tmp_path / name).write_text("old")
    vmpool(pool, "vm", "export", "db", str(tmp_path / "db.xva"))
    vmpool(pool, "log", "export", "--format", "json", str(tmp_path / "log.jsonl"))
    vmpool(pool, "log", "export", "--format", "json", str(tmp_path / "new.jsonl"))
    assert open_files(tmp_path) == ["db.ova"], "only the unrelated file"


def test_a_run_creates_private_backups_and_corrects_those_of_its_schedule(
    pool: RunningPool, tmp_path: Path
) -> None:
    for name in ("nightly", "other"):
        vmpool(pool, "backup", "schedule", name, "--to", str(tmp_path), "--verify", "0")
        vmpool(pool, "backup", "run", "--schedule", name)
    assert open_files(tmp_path, "*/*-*/*/*") == []
    subprocess.run(["chmod", "-R", "go+rX", tmp_path], check=True)

    vmpool(pool, "backup", "run", "--schedule", "nightly")

    assert open_files(tmp_path, "nightly/*-*/*/*") == []
    assert open_files(tmp_path, "other/*-*/*/*")


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("bindfs"), reason="needs root and bindfs")
def test_a_share_that_ignores_modes_works_and_is_reported(pool: RunningPool) -> None:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        disk, share = Path(name, "disk"), Path(name, "share")
        for directory in (disk, share):
            directory.mkdir()
        Path(name).chmod(0o755)
        assert not [*check_file_systems([], [str(disk)])]
        subprocess.run(["bindfs", "--perms=a+rX", "--chmod-deny", disk, share], check=True)
        try:
            vmpool(pool, "backup", "schedule", "smb", "--to", str(share), "--verify", "0")
            for _ in range(2):
                vmpool(pool, "backup", "run", "--schedule", "smb")
            (finding,) = check_file_systems([], [str(share / "smb")])
            assert "ignores file modes" in finding.text
            Path(name).chmod(0o700)  # The advice.
            assert not [*check_file_systems([], [str(share / "smb")])]
        finally:
            subprocess.run(["fusermount3", "-uz", share], check=True)
