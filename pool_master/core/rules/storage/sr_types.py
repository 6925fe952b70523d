"""The rules that follow from an SR's type: the formats and names of its disks."""

from typing import Final

from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import NewDisk, Sr
from shared.storage.drivers.directory import (
    ISO_SUFFIX,
)
from shared.storage.sr_types import (
    RAW,
    SrType,
    type_or_default,
)
from shared.xenapi.errors import OperationNotAllowed, SrOperationNotSupported
from shared.xenapi.refs import SrRef

# The default size of LVM's extents.
_EXTENT_BYTES: Final = 4 << 20


def type_of(sr: Sr | None) -> SrType:
    """Return the type of an SR, or the "file" type if `sr` is None or its type is unknown."""
    return type_or_default("" if sr is None else sr.type)


def new_disk_format(pool: Pool, new_disk: NewDisk) -> str:
    """Return the format in which a new disk is created.

    That is the format of its source, or without a source the requested format. If the SR does not
    support it, the SR's default format is used. A linked disk is raw only because of its storage,
    so it counts as no source: its copy would otherwise have neither instant snapshots nor clones.
    """
    source = pool.vdis.get(new_disk.source)
    formats = type_of(pool.srs.get(new_disk.config.SR)).formats
    wanted = new_disk.config.sm_config.get("type", formats[0])
    if source is not None and (
        source.config.sharable or not type_of(pool.srs.get(source.config.SR)).has_linked_disks
    ):
        wanted = source.format
    return wanted if wanted in formats else formats[0]


def assert_can_mirror_to(pool: Pool, new_disk: NewDisk) -> None:
    """Check that the new disk can have exactly the size of its source, which QEMU's mirror needs.

    Raises:
        OperationNotAllowed: LVM would round up the size of a raw disk.
    """
    size, kind = new_disk.config.virtual_size, type_of(pool.srs.get(new_disk.config.SR))
    if kind.has_block_devices and new_disk_format(pool, new_disk) == RAW and size % _EXTENT_BYTES:
        raise OperationNotAllowed(
            f"the raw disk {new_disk.config.name_label} cannot move to a volume group while its VM "
            "runs, because its size is not a multiple of 4 MiB; resize it to "
            f"{(size + -size % _EXTENT_BYTES) >> 20} MiB, or shut the VM down"
        )


def assert_holds_vm_disks(pool: Pool, sr: SrRef) -> None:
    """Check that the SR can store VM disks.

    Raises:
        SrOperationNotSupported: the SR is an ISO library.
    """
    if type_of(pool.srs.get(sr)).has_isos:
        raise SrOperationNotSupported(sr)


def new_disk_location(pool: Pool, new_disk: NewDisk) -> str:
    """Return a new disk's file or volume name in its SR, which is normally `UUID.FORMAT`.

    In an ISO library it is the disk's own name with the ISO suffix, so that users can find the
    file.
    """
    if not type_of(pool.srs.get(new_disk.config.SR)).has_isos:
        return f"{new_disk.uuid}.{new_disk_format(pool, new_disk)}"
    name = new_disk.config.name_label or new_disk.uuid
    return name if name.lower().endswith(ISO_SUFFIX) else f"{name}{ISO_SUFFIX}"


def can_store_memory_images(pool: Pool, sr: SrRef) -> bool:
    """Return whether the SR can store guest memory images, which hypervisors write to files.

    An unknown SR counts as a "file" SR, and so passes.
    """
    return type_of(pool.srs.get(sr)).has_files
