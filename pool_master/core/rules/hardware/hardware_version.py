"""The hardware version of a VM: which VMs get the current one, and when it may change.

`platform:hardware-version` selects a VM's default devices, so that an update of vmpool never changes
the hardware of an existing VM (docs/design/guests.md#hardware-versions). A VM without the key has
version 1.

Clients ask `VM.get_latest_hardware_version`. The default templates keep version 2, and their clones
get the latest, so an update changes no record. Clients also restore VMs with `VM.create`, so it
adds the key only without a sign of an existing VM. A mistake only gives a new VM version 1.
"""

from collections.abc import Mapping
from typing import Final

from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.storage.metadata_cache import METADATA_CACHE
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.virtual_hardware import (
    BASELINE_HARDWARE_VERSION,
    BOOT_FLAGS,
    CPU_LEVEL,
    CURRENT_HARDWARE_VERSION,
    HARDWARE_IDENTITY_KEYS,
    HARDWARE_VERSION,
    hardware_version,
)

# The keys that VM.set_platform preserves if the new map omits them. The pool has added them, so a
# client that writes its own list of settings does not know them.
PRESERVED_PLATFORM_KEYS: Final = (
    HARDWARE_VERSION,
    METADATA_CACHE,
    BOOT_FLAGS,
    CPU_LEVEL,
    *HARDWARE_IDENTITY_KEYS,
)


def new_vm_platform(platform: Mapping[str, str]) -> dict[str, str]:
    """Return `platform` with the hardware version of a new VM, unless it specifies a version."""
    version = platform.get(HARDWARE_VERSION) or CURRENT_HARDWARE_VERSION
    return {**platform, HARDWARE_VERSION: version}


def clone_platform(pool: Pool, source: Vm, platform: Mapping[str, str]) -> Mapping[str, str]:
    """Return a clone's `platform`, with the current version if the clone is a new VM.

    That applies to a default template without disks. The template itself keeps the baseline
    version, so that an update changes no record.
    """
    is_new = source.is_default_template and not pool.linked_refs("VM.VBDs", source.ref)
    if is_new and platform.get(HARDWARE_VERSION) == BASELINE_HARDWARE_VERSION:
        return {**platform, HARDWARE_VERSION: CURRENT_HARDWARE_VERSION}
    return platform


def with_preserved_keys(old: Mapping[str, str], new: Mapping[str, str]) -> dict[str, str]:
    """Return the new value of `VM.platform`, plus the PRESERVED_PLATFORM_KEYS that it omits."""
    return {**{key: old[key] for key in PRESERVED_PLATFORM_KEYS if key in old}, **new}


def assert_hardware_version_unchanged(vm: Vm, platform: Mapping[str, str]) -> None:
    """Refuse a `platform` with another hardware version for a VM that is in use.

    Hot-plugging relies on the record having the version of the running guest.

    Raises:
        OperationNotAllowed: the version would change.
    """
    if hardware_version(platform) != hardware_version(vm.config.platform):
        raise OperationNotAllowed(
            f"the hardware version of {vm.config.name_label} can change only while the VM is "
            "halted: shut the VM down first"
        )
