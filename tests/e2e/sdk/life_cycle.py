"""VM settings and fields, and concurrent calls, for the tests of the VM life cycle."""

import threading
from collections.abc import Callable
from typing import Any

import XenAPI

# A guest that ignores its power button, so a clean shutdown never finishes.
DEAF = {"vmpool-ignores-shutdown": "true"}
# The fields of the VM class as XenServer 4.0 published it.
SEED_FIELDS = """
    uuid allowed_operations current_operations power_state name_label name_description user_version is_a_template
    suspend_VDI resident_on affinity memory_static_max memory_dynamic_max memory_dynamic_min memory_static_min
    VCPUs_params VCPUs_max VCPUs_at_startup actions_after_shutdown actions_after_reboot actions_after_crash consoles
    VIFs VBDs crash_dumps VTPMs PV_bootloader PV_kernel PV_ramdisk PV_args PV_bootloader_args PV_legacy_args
    HVM_boot_policy HVM_boot_params platform PCI_bus other_config domid domarch last_boot_CPU_flags is_control_domain
    metrics guest_metrics recommendations
"""


def in_thread(call: Callable[[], Any]) -> tuple[threading.Thread, list[Any]]:
    """Run a blocking call beside the test; its value, or its failure's details, will be in the list."""
    answers: list[Any] = []

    def run() -> None:
        try:
            answers.append(call())
        except XenAPI.Failure as failure:
            answers.append(failure.details)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread, answers
