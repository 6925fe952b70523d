"""Parses the guest agent's list of file systems, which is untrusted input."""

import json
import re
import zlib
from typing import Final

from shared.protocol.filesystems import (
    MOUNT_POINT_LENGTH_MAX,
    Filesystem,
    is_plausible,
    select_fullest,
)
from shared.protocol.guest_limits import printable

# Enough for about 3,000 mounts. Parsing holds the interpreter lock, so it must be brief.
RESPONSE_LENGTH_MAX: Final = 1024 * 1024
# Read-only images and pseudo file systems, which are always full.
_IGNORED_TYPES: Final = frozenset(
    (
        "squashfs",
        "erofs",
        "cramfs",
        "romfs",
        "iso9660",
        "cd9660",
        "cdfs",
        "udf",
        "devfs",
        "fdescfs",
        "procfs",
    )
)
# Windows also lists volumes that are not mounted, such as "System Reserved".
_MOUNTED: Final = re.compile(r"/|[A-Za-z]:")


def parse_filesystems(response: str) -> tuple[Filesystem, ...] | None:
    """Return the fullest file systems in the JSON response to `guest-get-fsinfo`, fullest first.

    A device with several mount points, such as bind mounts or Btrfs subvolumes, is listed under the
    shortest one. Read-only images and entries without plausible sizes are left out. The guest
    agent's `total-bytes` already excludes the reserved blocks.

    Returns None if the response is malformed or longer than RESPONSE_LENGTH_MAX.
    """
    if len(response) > RESPONSE_LENGTH_MAX:
        return None
    try:
        parsed = json.loads(response)
    except ValueError, RecursionError:
        return None
    entries = parsed.get("return") if isinstance(parsed, dict) else None
    if not isinstance(entries, list):
        return None
    mounts = [mount for entry in entries if (mount := _parse_mount(entry))]
    by_device: dict[str, Filesystem] = {}
    for device, found in sorted(mounts, key=lambda x: (len(x[1].mount_point), x[1].mount_point)):
        by_device.setdefault(device, found)
    by_name = {_display_name(x.mount_point): x for x in by_device.values()}
    return select_fullest(x._replace(mount_point=name) for name, x in by_name.items())


def _parse_mount(entry: object) -> tuple[str, Filesystem] | None:
    """Return the device name and the usage of one mount, or None if it is to be ignored."""
    match entry:
        case {
            "name": str(device),
            "mountpoint": str(mount_point),
            "type": str(kind),
            "used-bytes": int(used),
            "total-bytes": int(size),
        } if kind.lower() not in _IGNORED_TYPES:
            if _MOUNTED.match(mount_point) and is_plausible(used, size):
                return device or mount_point, Filesystem(mount_point, used, size)
    return None


def _display_name(mount_point: str) -> str:
    """Return a short, printable name. A checksum keeps truncated mount points distinct."""
    if len(mount_point) <= MOUNT_POINT_LENGTH_MAX:
        return printable(mount_point)
    suffix = f"...{zlib.crc32(mount_point.encode(errors='replace')):08x}"
    return printable(mount_point[: MOUNT_POINT_LENGTH_MAX - len(suffix)]) + suffix
