"""The hardware version of a VM: which VMs get the current one, and when it may change.

`platform:hardware-version` selects a VM's default devices, so that an update of vmpool never changes
the hardware of an existing VM (docs/design/guests.md#hardware-versions). A VM without the key has
version 1. No VM gets version 3 until all hosts support it
(docs/design/guests.md#hardware-versions).
"""

from collections.abc import Mapping
from typing import Final

from pool_master.core.schema.adjustment import Adjustment
from pool_master.core.state.derived import cached
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm, VmConfig
from pool_master.core.state.with_changes import with_changes
from shared.protocol.version import OUTDATED_KEY
from shared.storage.metadata_cache import METADATA_CACHE
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.virtual_hardware import (
    BASELINE_HARDWARE_VERSION,
    CURRENT_HARDWARE_VERSION,
    HARDWARE_3_CAPABILITY,
    HARDWARE_IDENTITY_KEYS,
    HARDWARE_VERSION,
    hardware_version,
    has_version_3_devices,
)

# The keys that VM.set_platform preserves if the new map omits them. The pool has added them, so a
# client that writes its own list of settings does not know them.
PRESERVED_PLATFORM_KEYS: Final = (
    HARDWARE_VERSION,
    METADATA_CACHE,
    *HARDWARE_IDENTITY_KEYS,
)


@cached
def outdated_machines(pool: Pool, capability: str) -> tuple[str, ...]:
    """Return the names of the hosts without a capability, and of the masters that run 0.2.0."""
    machines = (x for record in pool.pools.values() for x in record.machines.values())
    return (
        *(x.name_label for x in pool.hosts.values() if capability not in x.capabilities),
        *(x.get("name", "") for x in machines if x.get(OUTDATED_KEY) == "true"),
    )


def pool_hardware_version(pool: Pool) -> str:
    """Return the latest hardware version that all machines support, including offline ones."""
    is_current = pool.hosts and not outdated_machines(pool, HARDWARE_3_CAPABILITY)
    return CURRENT_HARDWARE_VERSION if is_current else BASELINE_HARDWARE_VERSION


def unsupported_version_reason(pool: Pool, platform: Mapping[str, str]) -> str:
    """Return why the pool cannot use the hardware version in `platform`, or "" if it can."""
    if has_version_3_devices(platform) and (
        outdated := outdated_machines(pool, HARDWARE_3_CAPABILITY)
    ):
        return f"{outdated[0]} supports hardware version 3 only after an update of vmpool"
    return ""


def with_supported_version(pool: Pool, config: VmConfig) -> tuple[VmConfig, list[Adjustment]]:
    """Return an arriving VM's settings with a version that all hosts support, and the change."""
    if not (reason := unsupported_version_reason(pool, config.platform)):
        return config, []
    old, new = config.platform[HARDWARE_VERSION], pool_hardware_version(pool)
    lowered = with_changes(config, platform={**config.platform, HARDWARE_VERSION: new})
    return lowered, [Adjustment(f"platform:{HARDWARE_VERSION}", reason, old, new)]


def new_vm_platform(pool: Pool, platform: Mapping[str, str]) -> dict[str, str]:
    """Return `platform` with the hardware version of a new VM, unless it specifies a version."""
    version = platform.get(HARDWARE_VERSION) or pool_hardware_version(pool)
    return {**platform, HARDWARE_VERSION: version}


def clone_platform(pool: Pool, source: Vm, platform: Mapping[str, str]) -> Mapping[str, str]:
    """Return a clone's `platform`, with the pool's version if the clone is a new VM.

    That applies to a default template without disks. The template itself keeps the baseline
    version, which suits every host that may join.
    """
    is_new = source.is_default_template and not pool.linked_refs("VM.VBDs", source.ref)
    if is_new and platform.get(HARDWARE_VERSION) == BASELINE_HARDWARE_VERSION:
        return {**platform, HARDWARE_VERSION: pool_hardware_version(pool)}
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
