"""The memory for QEMU's caches of qcow2 metadata, which the pool reserves and hosts use.

See docs/design/storage.md#qemus-settings.
"""

from collections.abc import Mapping
from typing import Final

MIB: Final = 1 << 20
# The key in VM.platform with the MiB that the pool has reserved for the caches of all disks.
METADATA_CACHE: Final = "metadata-cache"
METADATA_CACHE_CAPABILITY: Final = "metadata-cache"
_DIGITS_MAX: Final = 7
# An image has 8 bytes of L2 tables for each cluster of 64 KiB.
_DISK_BYTES_PER_MIB: Final = 8 << 30
_DEFAULT_CACHE_MIB: Final = 32


def full_cache_bytes(disk_bytes: int) -> int:
    """Return the cache that covers one image of a disk, or 0 if QEMU's default does."""
    tables_mib = -(-disk_bytes // _DISK_BYTES_PER_MIB)
    # QEMU takes its cache of reference counts from the same amount.
    return (tables_mib + 1) * MIB if tables_mib > _DEFAULT_CACHE_MIB else 0


def reserved_cache_bytes(platform: Mapping[str, str]) -> int:
    """Return the memory for the caches of a VM with this `VM.platform`."""
    text = platform.get(METADATA_CACHE, "")
    return int(text) * MIB if text.isdecimal() and len(text) <= _DIGITS_MAX else 0
