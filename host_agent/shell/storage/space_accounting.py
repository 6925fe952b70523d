"""Reads the space of a directory SR that stat and statvfs do not show. All calls block.

See docs/design/storage.md#free-space.
"""

import os
import shutil
from pathlib import Path
from typing import Final

from shared.process.mounts import MEASUREMENT_GAP_BYTES, Mount, mount_of, mounts_by_path
from shared.process.programs import program_output, run_program
from shared.protocol.storage import SharedSpace

TIMEOUT_S: Final = 20.0


def read_shared_space(directory: Path) -> SharedSpace:
    """Return the free space of the directory's ZFS pool, or else of its file system.

    The name is empty if that space does not limit the directory, as for a dataset with an unused
    reservation, or if it cannot be read.
    """
    if (mount := _mount_of(directory)) is None:
        return SharedSpace()
    # The directory itself may show only the space of its project quota.
    free = shutil.disk_usage(mount.mount_point).free
    if mount.type != "zfs":
        return SharedSpace(name=mount.device, free=free)
    # The pool's root dataset need not be mounted, and a quota hides its space from statvfs.
    argv = ("zfs", "list", "-Hp", "-o", "available", pool := _pool_of(mount))
    available = program_output(argv, timeout_s=TIMEOUT_S).strip()
    if not available.isdigit() or free > int(available) + MEASUREMENT_GAP_BYTES:
        return SharedSpace()
    return SharedSpace(name=pool, free=int(available))


def update_allocation(directory: Path) -> None:
    """Make stat and statvfs count all data that has been written to the directory.

    ZFS counts data only when it commits a transaction group, seconds after an fsync. After a
    failure, the sizes are merely out of date.
    """
    if (mount := _mount_of(directory)) and mount.type == "zfs":
        run_program(("zpool", "sync", _pool_of(mount)), timeout_s=TIMEOUT_S)


def _mount_of(directory: Path) -> Mount | None:
    mounts = mounts_by_path()
    return mounts.get(mount_of(os.path.realpath(directory), mounts))


def _pool_of(mount: Mount) -> str:
    return mount.source.partition("/")[0]
