"""The sizes of the logical volumes that hold images. All sizes are in bytes."""

from typing import Final

from host_agent.shell.ports.lvm import GroupMetadata
from shared.protocol.storage import DiskSpec
from shared.storage.sr_types import RAW

# qcow2 has 10 bytes of tables for each cluster of 64 KiB. This divisor allows 16.
_TABLE_DIVISOR: Final = 4096
# The header, and the tables that QEMU allocates in whole clusters.
_FIXED_BYTES: Final = 2 << 20
_STEP_BYTES_MIN: Final = 256 << 20
_STEP_DIVISOR: Final = 20


def table_bytes(virtual_size: int) -> int:
    """Return an upper bound for the metadata of a qcow2 image, in whole MiB."""
    return (virtual_size // _TABLE_DIVISOR >> 20 << 20) + _FIXED_BYTES


def full_size(virtual_size: int) -> int:
    """Return the size of a volume in which a qcow2 image can allocate all of its clusters."""
    return virtual_size + table_bytes(virtual_size)


def initial_size(spec: DiskSpec) -> int:
    """Return the size of a new disk's volume. A read-only overlay never holds any data."""
    if spec.format == RAW:
        return spec.size
    return table_bytes(spec.size) if spec.is_read_only and spec.base else full_size(spec.size)


def extension_step(size: int, metadata: GroupMetadata) -> int:
    """Return the bytes to add to a full volume: 5 % or 256 MiB, or else all the free space."""
    step = min(max(_STEP_BYTES_MIN, size // _STEP_DIVISOR), metadata.free)
    return max(step, metadata.extent_size)
