"""Builds the record for `VM.create` from command-line options, and classifies VM records."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from pool_master.core.schema.default_records import PLAIN_VM, with_crash_restart
from shared.process.text_files import read_standard_input, read_text_file
from shared.xenapi import windows
from vmpool.client.errors import UsageError, wrap_os_error

MEMORY_DEFAULT: Final = 256 * 2**20
BOOT_DEVICES: Final = frozenset("acdn")
FIRMWARES: Final = ("", "bios", "uefi")
# The fields that `is_ordinary_vm` reads.
KIND_FIELDS: Final = ("is_a_template", "is_control_domain", "job", "held_replica")


def is_ordinary_vm(record: Mapping[str, Any]) -> bool:
    """Return whether a VM is neither a template, snapshot, control domain, job VM nor replica."""
    # A snapshot is also a template. An ordinary VM can have a `held_replica` without a source.
    is_special = record["is_a_template"] or record["is_control_domain"] or record["job"]
    return not is_special and "source" not in record["held_replica"]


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
        record |= _firmware_boot_fields(
            record, firmware=choose_firmware(firmware, secure_boot=secure_boot)
        )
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


def choose_firmware(firmware: str, *, secure_boot: bool) -> str:
    """Return the firmware that the two options select, or "". Raise `UsageError` if invalid."""
    if firmware not in FIRMWARES or (secure_boot and firmware == "bios"):
        raise UsageError("--firmware must be bios or uefi, and --secure-boot requires uefi")
    return "uefi" if secure_boot else firmware


def is_windows(system: str) -> bool:
    """Return whether a value of --os selects Windows. Raise `UsageError` if it is invalid."""
    if system not in {"", "windows", "linux"}:
        raise UsageError("--os must be windows or linux")
    return system == "windows"


def with_os_defaults(
    base: dict[str, Any], system: str, *, firmware: str = "", is_installed: bool = False
) -> dict[str, Any]:
    """Return a `base` for `vm_record` with the defaults for a value of --os.

    A system that is already installed keeps its sizes and firmware. With a BIOS, a new one gets
    neither Secure Boot nor a TPM.
    """
    if not is_windows(system):
        return base
    platform, boot = base.get("platform", {}), base.get("HVM_boot_params", {})
    if is_installed:
        return base | {"platform": windows.WINDOWS_PLATFORM | platform}
    has_bios = (firmware or boot.get("firmware")) == "bios"
    defaults = windows.WINDOWS_PLATFORM if has_bios else windows.NEW_WINDOWS_PLATFORM
    vcpus = base.get("VCPUs_max", windows.WINDOWS_VCPUS)
    return {
        "memory_static_max": windows.WINDOWS_MEMORY_BYTES,
        "VCPUs_max": vcpus,
        "VCPUs_at_startup": vcpus,
        "HVM_boot_policy": "BIOS order",
        **base,
        "HVM_boot_params": {"order": "cd", "firmware": "uefi"} | boot,
        "platform": defaults | platform,
    }


def wants_tpm(record: dict[str, Any]) -> bool:
    """Return whether a record asks for a TPM, as a template does."""
    return bool(record.get("platform", {}).get("vtpm") == "true")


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
    from shared.process.documents import parse_json

    with wrap_os_error(f"{'standard input' if path == '-' else path} cannot be read"):
        text = read_standard_input() if path == "-" else read_text_file(Path(path))
    try:
        record = parse_json(text)
    except ValueError as error:
        raise UsageError(f"{path} is not JSON: {error}") from error
    if not isinstance(record, dict):
        raise UsageError(f"{path} must contain one JSON object with the fields of a VM record")
    return record
