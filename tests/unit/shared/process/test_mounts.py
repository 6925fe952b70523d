"""No name of a mount prevents vmpool from reading the mount table."""

from pathlib import Path

import pytest

from shared.process.mounts import Mount, read_mounts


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
