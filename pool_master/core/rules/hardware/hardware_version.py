"""The hardware version of a VM: which VMs get the current one, and which hosts can run them.

`platform:hardware-version` selects a VM's default devices, so that an update of vmpool never changes
the hardware of an existing VM (ADR 78). A VM without the key has version 1.

An agent that predates version 2 would ignore the key and start the VM with other devices. Such a
host therefore cannot run a VM of version 2, and new VMs get version 1 until every host is updated.
"""

from collections.abc import Mapping
from typing import Final

from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.xenapi.errors import OperationNotAllowed, VmIncompatibleWithThisHost, XenApiError
from shared.xenapi.virtual_hardware import (
    CURRENT_HARDWARE_CAPABILITY,
    CURRENT_HARDWARE_VERSION,
    HARDWARE_IDENTITY_KEYS,
    HARDWARE_VERSION,
    has_current_hardware,
)

# The keys that VM.set_platform preserves if the new map omits them. The pool has added them, so a
# client that writes its own list of settings does not know them.
PRESERVED_PLATFORM_KEYS: Final = (
    HARDWARE_VERSION,
    *HARDWARE_IDENTITY_KEYS,
)


def new_vm_platform(pool: Pool, platform: Mapping[str, str]) -> dict[str, str]:
    """Return `platform` with the hardware version of a new VM, unless it specifies a version."""
    if platform.get(HARDWARE_VERSION) or not is_current_hardware_supported(pool):
        return dict(platform)
    return {**platform, HARDWARE_VERSION: CURRENT_HARDWARE_VERSION}


def cloned_platform(pool: Pool, source: Vm, platform: Mapping[str, str]) -> dict[str, str]:
    """Return the `platform` of a clone of `source`.

    A clone has its source's version. A VM from a default template is a new VM, however, so it gets
    version 1 while a host lacks the current version.
    """
    if source.is_default_template and not is_current_hardware_supported(pool):
        return {key: value for key, value in platform.items() if key != HARDWARE_VERSION}
    return dict(platform)


def is_current_hardware_supported(pool: Pool) -> bool:
    """Return whether every host that has described itself supports the current version."""
    return all(
        CURRENT_HARDWARE_CAPABILITY in host.capabilities
        for host in pool.hosts.values()
        if host.hypervisor
    )


def hardware_version_error(vm: Vm, host: Host) -> XenApiError | None:
    """Return an error if the host's agent is too old for the VM's hardware version, or None."""
    if CURRENT_HARDWARE_CAPABILITY in host.capabilities:
        return None
    if not has_current_hardware(vm.config.platform):
        return None
    reason = f"the VM has hardware version {CURRENT_HARDWARE_VERSION}: update vmpool on the host"
    return VmIncompatibleWithThisHost(vm.ref, host.ref, reason)


def with_preserved_keys(old: Mapping[str, str], new: Mapping[str, str]) -> dict[str, str]:
    """Return the new value of `VM.platform`, plus the PRESERVED_PLATFORM_KEYS that it omits."""
    return {**{key: old[key] for key in PRESERVED_PLATFORM_KEYS if key in old}, **new}


def assert_hardware_version_unchanged(vm: Vm, platform: Mapping[str, str]) -> None:
    """Refuse a `platform` with another hardware version for a VM that is in use.

    Placement and hot-plugging rely on the record having the version of the running guest.

    Raises:
        OperationNotAllowed: the version would change.
    """
    if has_current_hardware(platform) != has_current_hardware(vm.config.platform):
        raise OperationNotAllowed(
            f"the hardware version of {vm.config.name_label} can change only while the VM is "
            "halted: shut the VM down first"
        )
