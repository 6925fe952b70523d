"""A local NFS server, and fake `mount` commands that bind-mount a directory as a share.

The fakes are for kernels without NFS support.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.storage import shares
from tests.support.lab.booted import BootedMachine

needs_nfs_server: Final = pytest.mark.skipif(
    os.geteuid() != 0
    or shutil.which("rpc.nfsd") is None
    or "\tnfsd\n" not in Path("/proc/filesystems").read_text(),
    reason="there is no NFS server; test_other_kernel.py runs it under User Mode Linux",
)

CAN_MOUNT: Final = (
    subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode == 0
)
# Handles `mount -t nfs -o OPTIONS SHARE DIRECTORY`, and passes all other calls to the real mount.
SCRIPT: Final = """\
#!/bin/sh -e
[ "$2" = nfs ] || exec /bin/mount "$@"
[ -d "SERVER/${5#*:}" ] || { echo "mount.nfs: Connection refused" >&2; exit 32; }
exec /bin/mount --bind "SERVER/${5#*:}" "$6"
"""


def fake_nfs_mount(server: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make mounts of nas:/NAME bind-mount `server`/NAME, or fail if that does not exist."""
    commands = server.with_name(f"{server.name}-commands")
    commands.mkdir()
    (commands / "mount").write_text(SCRIPT.replace("SERVER", str(server)))
    (commands / "mount").chmod(0o755)
    monkeypatch.setenv("PATH", str(commands), prepend=":")
    monkeypatch.setattr(shares, "MOUNT_HELPER", commands / "mount")


def fake_nfs_mount_on(machine: BootedMachine, server: str = "/srv") -> None:
    """Make mounts of nas:/NAME on a lab machine bind-mount its directory `server`/NAME."""
    command = machine.directory / "usr/sbin/mount.nfs"
    command.write_text(f'#!/bin/sh\nexec mount --bind "{server}/${{1#*:}}" "$2"\n')
    command.chmod(0o755)


@contextmanager
def running_nfs_server(directory: Path, clients: str, *, lease_s: int = 10) -> Iterator[None]:
    """Create `directory`, and export it as the share SERVER:/ to `clients` during the block."""
    directory.mkdir()
    # Use a tmpfs, because the underlying file system may not be exportable. It is the root of all
    # exports (fsid=0).
    _run("mount", "-t", "tmpfs", "vmpool-test", str(directory))
    _run("mount", "-t", "nfsd", "nfsd", "/proc/fs/nfsd")
    _run("exportfs", "-o", "rw,no_root_squash,insecure,fsid=0", f"{clients}:{directory}")
    _run(
        "rpc.nfsd", "--no-nfs-version", "3", "--grace-time", "10", "--lease-time", str(lease_s), "2"
    )
    _run("rpc.mountd", "--no-nfs-version", "3")
    try:
        yield
    finally:
        _run("rpc.nfsd", "0")
        _run("exportfs", "-ua")
        _run("pkill", "-x", "rpc.mountd")
        _run("umount", "/proc/fs/nfsd")
        _run("umount", str(directory))


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True, text=True)
