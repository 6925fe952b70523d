"""Chooses the firmware and the devices for a disk image from its partition table.

The table is untrusted. Only the disk's first HEAD_BYTES are examined, by slicing, so no content can
cause an error or much work. A table that is not understood leaves the defaults unchanged.

An MBR with any boot code keeps the BIOS.

See docs/design/storage.md#imports-from-other-hypervisors.
"""

import struct
import uuid
from dataclasses import dataclass, replace
from typing import Final

from pool_master.core.vm.installation.plan import Plan
from shared.xenapi.windows import WINDOWS_PLATFORM

HEAD_BYTES: Final = 64 * 1024
_SECTOR_BYTES: Final = 512
# The MBR: boot code, the status and type of four partitions, and a signature.
_MBR: Final = struct.Struct("<440s6x" + "B3xB11x" * 4 + "2s")
_ACTIVE, _MBR_PROTECTIVE, _MBR_EFI = 0x80, 0xEE, 0xEF
_MBR_WINDOWS: Final = (0x07, 0x27, 0x42)  # NTFS, recovery and dynamic disk
# The GPT's header: signature, the first sector of the entries, their number and their size.
_GPT: Final = struct.Struct("<8s64xQII")
# An entry: its type and its attributes.
_ENTRY: Final = struct.Struct("<16s32xQ72x")
_LEGACY_BOOTABLE: Final = 1 << 2
_GPT_EFI: Final = "c12a7328-f81f-11d2-ba4b-00a0c93ec93b"
# The BIOS boot partitions of GRUB and of FreeBSD.
_GPT_BIOS: Final = ("21686148-6449-6e6f-744e-656564454649", "83bd6b9d-7f41-11dc-be0b-001560b84f0f")
# Microsoft's reserved and recovery partitions. Linux's tools have also used the type "basic data".
_GPT_WINDOWS: Final = (
    "e3c9e316-0b5c-4db8-817d-f92df00215ae",
    "de94bba4-06d1-4d40-a16a-bfd50179d6ac",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class BootNeeds:
    """The conclusions from a partition table. A disk that also boots with a BIOS needs no UEFI."""

    needs_uefi: bool = False
    is_windows: bool = False


def with_detected_hardware(plan: Plan, head: bytes) -> Plan:
    """Return the plan with the defaults for a first disk that begins with `head`.

    Only the requested detections apply, and the record's own keys take precedence.
    """
    needs, defaults = read_boot_needs(head), {}
    if plan.options.detect_firmware and needs.needs_uefi:
        defaults["HVM_boot_params"] = {"firmware": "uefi"}
    if plan.options.detect_OS and needs.is_windows:
        defaults["platform"] = WINDOWS_PLATFORM
    merged = {name: {**keys, **(plan.record.get(name) or {})} for name, keys in defaults.items()}
    return replace(plan, record={**plan.record, **merged})


def read_boot_needs(head: bytes) -> BootNeeds:
    """Return the needs of the disk that begins with `head`, which may have any length."""
    head = head[:HEAD_BYTES].ljust(HEAD_BYTES, b"\0")
    code, *table, signature = _MBR.unpack_from(head)
    if signature != b"\x55\xaa":
        return BootNeeds()
    types = table[1::2]
    active = [x for status, x in zip(table[::2], types, strict=True) if status == _ACTIVE]
    if _MBR_PROTECTIVE not in types:
        return BootNeeds(
            needs_uefi=_MBR_EFI in types and not any(code),
            is_windows=any(x in _MBR_WINDOWS for x in active),
        )
    entries = _gpt_entries(head)
    # Partitioning tools also write boot code that has nothing to load.
    has_bios_loader = (
        b"GRUB" in code
        or any(x != _MBR_PROTECTIVE for x in active)
        or any(kind in _GPT_BIOS or flags & _LEGACY_BOOTABLE for kind, flags in entries)
    )
    has_efi = any(kind == _GPT_EFI for kind, _ in entries)
    return BootNeeds(
        needs_uefi=has_efi and not (any(code) and has_bios_loader),
        is_windows=any(kind in _GPT_WINDOWS for kind, _ in entries),
    )


def _gpt_entries(head: bytes) -> list[tuple[str, int]]:
    """Return the type and the attributes of each GPT entry that lies within `head`."""
    signature, sector, count, size = _GPT.unpack_from(head, _SECTOR_BYTES)
    if signature != b"EFI PART" or size < _ENTRY.size:
        return []
    offsets = range(sector * _SECTOR_BYTES, len(head) - _ENTRY.size + 1, size)[:count]
    entries = (_ENTRY.unpack_from(head, offset) for offset in offsets)
    return [(str(uuid.UUID(bytes_le=kind)), flags) for kind, flags in entries]
