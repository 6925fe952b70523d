"""Builds the record for `VM.create` from command-line options."""

import json
import sys
from pathlib import Path
from typing import Any, Final

from pool_master.core.schema.default_records import PLAIN_VM, with_crash_restart
from vmpool.client.errors import UsageError, wrap_os_error

MEMORY_DEFAULT: Final = 256 * 2**20
BOOT_DEVICES: Final = frozenset("acdn")
FIRMWARES: Final = ("", "bios", "uefi")


def vm_record(
    *,
    name: str = "",
    memory: int = 0,
    vcpus: int = 0,
    boot_order: str = "",
    firmware: str = "",
    secure_boot: bool = False,
    base: dict[str, Any] | None = None,
    **fields: str | bool,
) -> dict[str, Any]:
    """Return a complete record for `VM.create`.

    The options override `base`, which overrides the defaults. Empty or zero options are ignored.
    `memory` sets the static maximum and both dynamic limits. A boot order or firmware option makes
    the VM boot through its firmware, and `secure_boot` implies UEFI.

    Args:
        memory: The memory size in bytes.
        base: Fields from a JSON file.
        fields: Further fields of the record.

    Raises:
        UsageError: The boot order or the firmware is invalid, or the VM has no name.
    """
    record = {
        **PLAIN_VM,
        "memory_static_max": MEMORY_DEFAULT,
        **(base or {}),
    }
    if "actions_after_crash" not in (base or {}):
        record = with_crash_restart(record)
    if memory:
        record |= {
            "memory_static_max": memory,
            "memory_dynamic_max": memory,
            "memory_dynamic_min": memory,
        }
    for field in ("memory_dynamic_max", "memory_dynamic_min"):
        record[field] = record[field] or record["memory_static_max"]
    if vcpus:
        record |= {"VCPUs_max": vcpus, "VCPUs_at_startup": vcpus}
    if boot_order:
        if not set(boot_order) <= BOOT_DEVICES:
            raise UsageError(
                f"invalid --boot-order {boot_order}: use the letters c (disk), d (CD) and n "
                "(network)"
            )
        record |= _firmware_boot_fields(record, order=boot_order)
    if firmware or secure_boot:
        if firmware not in FIRMWARES or (secure_boot and firmware == "bios"):
            raise UsageError("--firmware must be bios or uefi, and --secure-boot requires uefi")
        record |= _firmware_boot_fields(record, firmware=firmware or "uefi")
    if secure_boot:
        record["platform"] = {**record["platform"], "secureboot": "true"}
    record |= {key: value for key, value in fields.items() if value}
    if name:
        record["name_label"] = name
    if not record.get("name_label"):
        raise UsageError(
            "a VM needs a name: specify it as an argument, or as name_label in the JSON"
        )
    return record


def _firmware_boot_fields(record: dict[str, Any], **parameters: str) -> dict[str, Any]:
    """Return the fields that make a VM boot through its firmware, with added boot parameters."""
    merged = {**record["HVM_boot_params"], **parameters}
    return {"HVM_boot_policy": "BIOS order", "HVM_boot_params": merged}


def read_record(path: str) -> dict[str, Any]:
    """Return the JSON object in a file. The path "-" means standard input.

    Raises:
        OperationError: The file cannot be read.
        UsageError: The content is not a JSON object.
    """
    with wrap_os_error(f"{path} cannot be read"):
        text = sys.stdin.read() if path == "-" else Path(path).read_text()
    try:
        record = json.loads(text)
    except ValueError as error:
        raise UsageError(f"{path} is not JSON: {error}") from error
    if not isinstance(record, dict):
        raise UsageError(f"{path} must contain one JSON object with the fields of a VM record")
    return record
