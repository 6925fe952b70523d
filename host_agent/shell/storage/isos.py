"""ISO libraries: SRs that are directories of installation images, for any hypervisor.

This module only reads the files; iso_uploads.py adds and deletes them. Symlinks are not followed,
because they could point to any file of the host.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from host_agent.shell.storage.shares import mount
from shared.limits.names import is_directory_path, is_iso_name, is_share, validate
from shared.process.files import fsync_directory
from shared.protocol.storage import (
    DiskObservation,
    StorageConfig,
    StorageObservation,
)
from shared.storage.drivers.directory import LOCATION
from shared.storage.system_entries import APPLE_DOUBLE_PREFIX
from shared.xenapi.errors import SrBackendFailure

ISOS_MAX: Final = 1_000
# With `soft`, a guest gets an I/O error if the server is unreachable, instead of a drive that
# hangs. Directory attributes are not cached, so another host's uploads and deletions are visible
# immediately. These options also work for a read-only export.
_MOUNT_OPTIONS: Final = "soft,retry=0,acdirmin=0,acdirmax=0,nosymfollow,nodev,nosuid,noexec"


def open_library(storage: StorageConfig, *, is_new: bool = False) -> StorageObservation:
    """Return a library's sizes and files, mounting its NFS share if necessary.

    With `is_new`, a local directory is created.

    Raises:
        InvalidValue: The location is not a valid directory path.
        SrBackendFailure: The directory does not exist, or the share cannot be mounted.
    """
    directory = ensure_library_directory(storage, is_new=is_new)
    return observe_directory(directory, *list_isos(directory))


def ensure_library_directory(storage: StorageConfig, *, is_new: bool = False) -> Path:
    """Return a library's directory, after mounting its share or, with `is_new`, creating it.

    Raises the same errors as `open_library`.
    """
    path = storage.location
    directory = Path(validate(path, is_directory_path, "device_config:location"))
    if is_share(location := storage.device_config.get(LOCATION, "")):
        mount(location, directory, _MOUNT_OPTIONS)
    elif is_new:
        directory.mkdir(parents=True, exist_ok=True)
        fsync_directory(directory.parent)
    if not directory.is_dir():
        raise SrBackendFailure("", "", f"{directory} does not exist")
    return directory


def observe_directory(directory: Path, *disks: DiskObservation) -> StorageObservation:
    """Return an SR observation with `disks` and the sizes of the directory's file system."""
    status = os.statvfs(directory)
    size = status.f_blocks * status.f_frsize
    return StorageObservation(
        physical_size=size,
        physical_utilisation=size - status.f_bavail * status.f_frsize,
        disks=disks,
    )


def list_isos(directory: Path) -> tuple[DiskObservation, ...]:
    """Return the ISO images in a directory, sorted by name and limited to ISOS_MAX.

    Symlinks, macOS's attribute files, and files whose metadata cannot be read are skipped.
    """
    sizes: dict[str, int] = {}
    with os.scandir(directory) as entries:
        for entry in entries:
            if entry.name.startswith(APPLE_DOUBLE_PREFIX):
                continue
            with suppress(OSError):
                if is_iso_name(entry.name) and entry.is_file(follow_symlinks=False):
                    sizes[entry.name] = entry.stat(follow_symlinks=False).st_size
    return tuple(_iso(name, sizes[name]) for name in sorted(sizes)[:ISOS_MAX])


def observe_iso(path: Path) -> DiskObservation:
    """Return the name and size of one ISO image as a disk observation."""
    return _iso(path.name, path.stat(follow_symlinks=False).st_size)


def _iso(name: str, size: int) -> DiskObservation:
    return DiskObservation(
        location=name, virtual_size=size, physical_utilisation=size, format="raw", backing=""
    )
