"""Default records for `VM.create`, `VDI.create` and `VBD.create`, for an ordinary guest."""

from typing import Any, Final

from shared.xenapi.virtual_hardware import CRASH_BACKOFF
from shared.xenapi.vm_keys import CLOUD_INIT

# The constructor fields that have no default.
PLAIN_VM: Final[dict[str, Any]] = {
    "user_version": 1,
    "is_a_template": False,
    "affinity": "OpaqueRef:NULL",
    "memory_static_max": 0,
    "memory_dynamic_max": 0,
    "memory_dynamic_min": 0,
    "memory_static_min": 0,
    "VCPUs_params": {},
    "VCPUs_max": 1,
    "VCPUs_at_startup": 1,
    "actions_after_shutdown": "destroy",
    "actions_after_reboot": "restart",
    "actions_after_crash": "destroy",
    "PV_bootloader": "",
    "PV_kernel": "",
    "PV_ramdisk": "",
    "PV_args": "",
    "PV_bootloader_args": "",
    "PV_legacy_args": "",
    "HVM_boot_policy": "",
    "HVM_boot_params": {},
    "platform": {},
    "PCI_bus": "",
    "other_config": {},
    "recommendations": "",
}

BOOT_ORDER_DEFAULT: Final = "cd"
# The entries that clients read in a VM's maps while the keys are not set
# (docs/design/api.md#xenservers-clients). Clients write these maps back, so each value must act
# like the missing key.
IMPLIED_ENTRIES: Final = {
    "HVM_boot_params": {"firmware": "bios", "order": BOOT_ORDER_DEFAULT},
    "platform": {"secureboot": "false"},
}

# Marks a record for VM.create as the description of an existing VM, such as one in an OVF file. The
# pool removes and reports the settings that the caller may not set, instead of refusing the call.
IMPORTED_RECORD: Final = {"uuid": "00000000-0000-0000-0000-000000000000"}

# The other_config key with which XenServer marks a VBD whose disk is deleted with its VM.
OWNER: Final = "owner"
# A VBD record without its VM and VDI.
PLAIN_VBD: Final[dict[str, Any]] = {
    "userdevice": "autodetect",
    "bootable": False,
    "mode": "RW",
    "type": "Disk",
    "empty": False,
    "other_config": {},
}
# A VM's boot device, whose disk is deleted with the VM.
OWNED_BOOT_VBD: Final = PLAIN_VBD | {"bootable": True, "other_config": {OWNER: ""}}
# A VM's cloud-init seed disk.
SEED_VBD: Final = PLAIN_VBD | {"mode": "RO", "other_config": {OWNER: "", CLOUD_INIT: ""}}


def disk_record(name: str, sr: str, size: int | str, **others: Any) -> dict[str, Any]:
    """Return the `VDI.create` record for a disk of `size` bytes. `others` add or override fields."""
    defaults = {"type": "user", "sharable": False, "read_only": False, "other_config": {}}
    return {"SR": sr, "name_label": name, "virtual_size": size, **defaults, **others}


def with_crash_restart(record: dict[str, Any]) -> dict[str, Any]:
    """Return a record for `VM.create` whose guest is restarted after a crash, with backoff.

    This is the default of the CLI and the web UI. The default templates have it too.
    """
    platform = {CRASH_BACKOFF: "true", **record["platform"]}
    return record | {"actions_after_crash": "restart", "platform": platform}
