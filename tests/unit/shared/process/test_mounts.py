"""The mount table: any name in it is readable, and it shows which mounts share their space."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from shared.process.mounts import Mount, read_mounts, share_space


@pytest.mark.parametrize(
    ("listed", "name"),
    [
        (rb"a\040-\040b\012\134040", "a - b\n\\040"),
        ("a\r\f\u2028b".encode(), "a\r\f\u2028b"),
        (b"\xff", "\ufffd"),
        (b"-", "-"),
        (b"", ""),
    ],
)
def test_a_mount_may_have_any_name(tmp_path: Path, listed: bytes, name: str) -> None:
    table = tmp_path / "mountinfo"
    table.write_bytes(b"23 28 0:22 / /%b rw shared:12 - fuse %b rw\n" % (listed, listed))
    assert read_mounts(table) == [Mount("0:22", f"/{name}", "fuse", name)]


def test_the_kernels_table_is_read() -> None:
    assert ("/proc", "proc") in {(mount.mount_point, mount.type) for mount in read_mounts()}


@pytest.mark.parametrize(
    ("mount", "free_gib", "is_shared"),
    [
        (Mount("0:1", "/srv", "zfs", "rpool/ROOT"), None, True),
        (Mount("0:2", "/srv", "zfs", "rpool/vms"), 1, True),
        (Mount("0:2", "/srv", "zfs", "rpool/vms"), 50, False),
        (Mount("0:2", "/srv", "zfs", "tank/vms"), None, False),
        (Mount("0:2", "/srv", "nfs", "rpool/vms"), None, False),
    ],
    ids=["bind mount", "same pool", "reservation", "other pool", "no dataset"],
)
def test_datasets_of_a_zfs_pool_share_space_and_no_other_mount_is_accessed(
    monkeypatch: pytest.MonkeyPatch, *, mount: Mount, free_gib: int | None, is_shared: bool
) -> None:
    mounts = {"/": Mount("0:1", "/", "zfs", "rpool/ROOT"), "/srv": mount}
    free = {"/": 1 << 30, "/srv": free_gib << 30} if free_gib else {}
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=free[path]))
    assert share_space("/srv/disk.qcow2", "/var/lib/vmpool", mounts) == is_shared
