"""Verifies that all machines of a pool see the same shared storage.

The first machine can check only that the directory is not on one of its local disks. It creates a
marker file there, which each further host must find before it joins.
"""

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import mkdtemp
from typing import Final

from host_agent.shell.qemu.vtpm_store import read_small_file
from host_agent.shell.storage.shares import DISK_MOUNT_OPTIONS, is_mounted, mount, unmount
from shared.images.chains import SR_MARKER
from shared.limits.names import is_share
from shared.process.files import fsync_directory
from shared.process.mounts import read_mounts
from shared.xenapi.errors import SrBackendFailure
from vmpool.machine.config.plan import DeployError, Plan, parse_plan, with_shared_storage

# File systems on local disks or in memory. Any other type may be shared.
LOCAL_FILE_SYSTEMS: Final = re.compile(
    "bcachefs|btrfs|erofs|exfat|ext[234]|f2fs|iso9660|jfs|ntfs3?|overlay|ramfs|reiserfs|rootfs|squashfs|tmpfs|udf|vfat|xfs|zfs"
)
ACCESS_TIMEOUT_S: Final = 5.0


def set_up_shared_storage(plan: Plan, location: str, *, allow_local: bool) -> Plan:
    """Create a new pool's marker file on shared storage, and return the plan with that storage.

    `location` is a directory or an NFS share; "" leaves the plan unchanged. `allow_local` accepts a
    directory on a local disk, and creates it if it is missing.

    Raises:
        DeployError: the location cannot be shared, or has another pool's SR. The pools would
            overwrite and delete each other's TPM state, and the new one could not create its SR.
    """
    plan = with_shared_storage(plan, location)
    if location:
        if sr_uuid := read_sr_uuid(location):
            raise DeployError(
                f"{location} holds the SR {sr_uuid} of another pool: choose another directory. If "
                "that pool is lost, run `vmpool pool restore`, or omit --shared and reattach the "
                "SR with `vmpool sr-introduce`"
            )
        write_marker(location, plan.authority.fingerprint, allow_local=allow_local)
    return plan


def write_marker(location: str, pool: str, *, allow_local: bool = False) -> None:
    """Create the pool's marker file in a directory or on an NFS share.

    Args:
        location: an absolute path, or an NFS share as SERVER:/PATH.
        pool: the fingerprint of the pool's CA.
        allow_local: accept a directory on a local disk, and create it if it is missing.

    Raises:
        DeployError: the directory is missing, not writable, or local without `allow_local`.
    """
    with _mounted(location) as directory:
        if allow_local:
            directory.mkdir(parents=True, exist_ok=True)
        if not directory.is_dir():
            raise DeployError(f"{location} does not exist: mount it first")
        kind = file_system_of(directory)
        if LOCAL_FILE_SYSTEMS.fullmatch(kind) and not (allow_local or is_share(location)):
            raise DeployError(
                f"{location} is on this machine's own disk ({kind}): mount the shared storage "
                "there, or specify an NFS share as SERVER:/PATH. If this machine exports the "
                "directory to the others, add --allow-local-disk"
            )
        try:
            _marker_path(directory, pool).touch()
            fsync_directory(directory)
        except OSError as error:
            raise DeployError(
                f"{location} cannot be written by root ({error.strerror}): an NFS server must export it with no_root_squash"
            ) from error


def read_sr_uuid(location: str) -> str:
    """Return the UUID of the SR for disks on this shared storage, or "" if it has none."""
    with _mounted(location) as directory, suppress(OSError):
        return read_small_file(directory / "storage" / SR_MARKER).decode(errors="replace").strip()
    return ""


def why_marker_missing(location: str, pool: str) -> str:
    """Return why this machine cannot find the pool's marker file at `location`; "" if it can.

    `pool` is the fingerprint of the pool's CA. An NFS share is mounted temporarily.
    """
    try:
        with _mounted(location) as directory:
            if _marker_path(directory, pool).exists():
                return ""
            return (
                f"{location} is {'a different directory here' if directory.is_dir() else 'missing'}"
            )
    except (DeployError, OSError) as error:
        return str(error)


def why_unusable(directory: str, plan_file: Path) -> tuple[str, str] | None:
    """Return why this host cannot use its storage directory, and advice; None if it can.

    The directory must be writable, and respond within ACCESS_TIMEOUT_S. If it is on the shared
    storage of the plan in `plan_file`, that must also be mounted, and have the marker file of the
    pool or of the SR.
    """
    plan = parse_plan(plan_file.read_bytes()) if plan_file.exists() else None
    shared = plan if plan and directory.startswith(f"{plan.shared_directory or '?'}/") else None
    if shared and shared.share and not is_mounted(Path(shared.shared_directory)):
        return f"{shared.share} is not mounted", "check `journalctl -u vmpool-agent` for the cause"
    try:
        # Use a child process, because access to a share blocks indefinitely if its server is down.
        argv = ["test", "-w", directory]
        is_writable = subprocess.run(argv, check=False, timeout=ACCESS_TIMEOUT_S).returncode == 0
    except subprocess.TimeoutExpired:
        return (
            f"{directory} does not respond",
            "check its server: guests wait until it responds again",
        )
    if not is_writable:
        advice = f"run `mkdir -p {directory}`, or mount the storage there"
        return f"{directory} is missing or cannot be written", advice
    # Either marker suffices: that of a host that has used the SR, or that of the pool.
    markers = [Path(directory) / SR_MARKER]
    if shared:
        markers.append(_marker_path(Path(shared.shared_directory), shared.authority.fingerprint))
    if shared and not any(marker.exists() for marker in markers):
        advice = "mount the same storage as on the other machines, then restart vmpool-agent"
        return f"{directory} is not the same directory as on the pool's other machines", advice
    return None


def file_system_of(directory: Path) -> str:
    """Return the type of the file system that contains a directory."""
    # Trigger any automounter first.
    os.statvfs(directory)
    found = (-1, "")
    for each in read_mounts():
        mount_point = Path(each.mount_point)
        if directory.resolve().is_relative_to(mount_point) and len(mount_point.parts) >= found[0]:
            found = (len(mount_point.parts), each.type)
    return found[1]


def _marker_path(directory: Path, pool: str) -> Path:
    return directory / f".vmpool-{pool[:16]}"


@contextmanager
def _mounted(location: str) -> Iterator[Path]:
    """Yield the local path of a directory or NFS share. A share is mounted for the block.

    Raises:
        DeployError: the share cannot be mounted.
    """
    if not is_share(location):
        yield Path(location)
        return
    mount_point = Path(mkdtemp(prefix="vmpool-"))
    try:
        mount(location, mount_point, DISK_MOUNT_OPTIONS)
        yield mount_point
    except SrBackendFailure as error:
        raise DeployError(error.description[-1]) from error
    finally:
        unmount(mount_point)
        with suppress(OSError):  # If unmounting failed, the share's contents must not be deleted.
            mount_point.rmdir()
