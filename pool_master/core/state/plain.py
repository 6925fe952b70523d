"""What VM.create wants to know of a guest that needs nothing special."""

from typing import Any, Final

# The constructor's members that have no default (XenAPI reference 1.2).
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
