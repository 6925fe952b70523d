"""Prepares the test machine to boot the libguestfs helper VM, and builds a disk for it."""

import os
import struct
import subprocess
from pathlib import Path
from typing import Final

import pytest

from tests.support.linux.image import LinuxUnavailable, kernel_packages, unpack
from vmpool.backup.file_restore.sandbox import find_bubblewrap
from vmpool.client.errors import OperationError

SPARSE_BYTES: Final = 12 << 20
_NO_ID: Final = 2**32 - 1
# user::rw-, user:1234:rw-, group::---, mask::rw-, other::---
_ACL: Final = struct.pack(
    "<I" + "HHI" * 5, 2, 1, 6, _NO_ID, 2, 6, 1234, 4, 0, _NO_ID, 16, 6, _NO_ID, 32, 0, _NO_ID
)
_HOSTILE_FILES_SCRIPT: Final = b"""\
mkdir dev
cd dev
mknod zero c 1 5
mknod pipe p
symlink link /dev/zero
symlink directory /etc/app
write /dev/null urandom
write /dev/null huge
set_inode_field huge size 0x10000000000
"""


def require_sandbox() -> None:
    """Skip the test where bubblewrap is missing or has no permission, as in most containers."""
    try:
        find_bubblewrap()
    except OperationError as error:
        pytest.skip(str(error))


def prepare_helper_vm(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Provide a kernel for the helper VM, which containers lack, or skip the test."""
    has_module = ["/usr/bin/python3", "-c", "import guestfs"]
    if subprocess.run(has_module, check=False, capture_output=True).returncode:
        pytest.skip("needs libguestfs")
    require_sandbox()
    if [*Path("/boot").glob("vmlinuz-*")]:
        return
    try:
        unpack(kernel_packages(), directory, directory / "linux")
        # supermin copies this directory, even if it takes the modules from elsewhere.
        Path("/lib/modules").mkdir(exist_ok=True)
    except (LinuxUnavailable, OSError) as error:
        pytest.skip(str(error))
    (image,) = (directory / "linux/boot").glob("vmlinuz-*")
    (modules,) = (directory / "linux").glob("**/lib/modules/*")
    subprocess.run(["depmod", "-b", modules.parents[2], modules.name], check=True)
    monkeypatch.setenv("SUPERMIN_KERNEL", str(image))
    monkeypatch.setenv("SUPERMIN_MODULES", str(modules))


def make_disk(directory: Path) -> Path:
    """Create a raw ext4 disk for file restore tests in `directory`, and return its path.

    /etc/app/app.conf has an ACL and an extended attribute, /etc/app/sparse.db is mostly a hole, and
    one file in /etc has a Latin-1 name. /dev has the special files, symbolic links and huge file
    with which a hostile guest could attack a file restore.
    """
    root, raw = directory / "root", directory / "raw"
    (root / "etc/app").mkdir(parents=True)
    (root / "etc/app/app.conf").write_text("port = 80\n")
    os.setxattr(root / "etc/app/app.conf", "system.posix_acl_access", _ACL)
    os.setxattr(root / "etc/app/app.conf", "user.origin", b"test")
    with (root / "etc/app/sparse.db").open("wb") as sparse:
        sparse.write(b"head")
        sparse.truncate(SPARSE_BYTES)
    (root / "etc" / b"caf\xe9".decode(errors="surrogateescape")).write_text("in Latin-1")
    subprocess.run(["mke2fs", "-q", "-t", "ext4", "-d", root, raw, "16M"], check=True)
    subprocess.run(
        ["debugfs", "-w", "-f", "-", raw],
        input=_HOSTILE_FILES_SCRIPT,
        capture_output=True,
        check=True,
    )
    return raw
