"""The size of a VM: the settings that it consists of, and the headroom of a new domain.

`memory_static_max` and `VCPUs_max` always describe what the guest can use. Headroom exists only in
the domain's definition, and a pending size only in `Vm.pending_size`. Placement and the failover
plan therefore count neither.

See docs/design/guests.md#sizes.
"""

from collections.abc import Iterable
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.rules.hardware.virtual_hardware import CORES
from pool_master.core.state.host import Host
from pool_master.core.state.size import VmSize
from pool_master.core.state.vm import Vm, VmConfig
from pool_master.core.state.with_changes import with_changes
from shared.protocol.hotplug import ADDRESS_BITS, MEMORY_SLOTS, MIB
from shared.protocol.requests.found_domains import HARDWARE
from shared.xenapi.virtual_hardware import has_version_2_devices

GIB: Final = 1024 * MIB
# With DIMM slots, Linux sets 64 MiB aside for bounce buffers, which a smaller guest cannot spare.
HOTPLUG_MEMORY_MIN: Final = 256 * MIB
# Linux takes 1/64 of a new DIMM's size from the memory that it already has, for page descriptors.
MEMORY_GROWTH_MAX: Final = 16
# QEMU's default for a named CPU model is 40 bits, but many desktop CPUs have only 39.
ADDRESS_BITS_MAX: Final = 39
VCPUS_LIMIT_MIN: Final = 16
# Windows splits more CPUs than this into processor groups.
VCPUS_LIMIT_MAX: Final = 64


def resized(config: VmConfig, size: VmSize) -> VmConfig:
    """Return the settings with a new size.

    The memory becomes the static maximum and both dynamic limits, as in VM.set_memory. `VCPUs_max`
    follows the number of VCPUs, unless the user has set it higher than `VCPUs_at_startup`.
    """
    if size.memory:
        config = with_changes(
            config,
            memory_static_max=size.memory,
            memory_dynamic_max=size.memory,
            memory_dynamic_min=size.memory,
            memory_static_min=min(config.memory_static_min, size.memory),
        )
    if size.vcpus:
        chosen_max = config.VCPUs_max if config.VCPUs_max > config.VCPUs_at_startup else 0
        config = with_changes(
            config, VCPUs_max=max(chosen_max, size.vcpus), VCPUs_at_startup=size.vcpus
        )
    return config


def resize_events(vm: Vm, size: VmSize) -> list[ev.Event]:
    """Return the events that store `size` in the VM's settings, and end that pending change."""
    config, pending = resized(vm.config, size), vm.pending_size
    events: list[ev.Event] = [
        ev.FieldSet(object_class="VM", ref=vm.ref, field=name, value=getattr(config, name))
        for name in VmConfig.__struct_fields__
        if getattr(config, name) != getattr(vm.config, name)
    ]
    is_memory_done, are_vcpus_done = size.memory == pending.memory, size.vcpus == pending.vcpus
    return [*events, *withdraw_pending(vm, memory=is_memory_done, vcpus=are_vcpus_done)]


def withdraw_pending(vm: Vm, *, memory: bool = False, vcpus: bool = False) -> list[ev.Event]:
    """Return the event that withdraws the VM's pending memory or VCPUs; none if it has none."""
    old = vm.pending_size
    return set_pending(
        vm, VmSize(memory=0 if memory else old.memory, vcpus=0 if vcpus else old.vcpus)
    )


def set_pending(vm: Vm, size: VmSize) -> list[ev.Event]:
    """Return the event that replaces the VM's pending size; none if it is unchanged."""
    return [] if size == vm.pending_size else [ev.VmPendingSizeSet(vm=vm.ref, size=size)]


def has_headroom(config: VmConfig) -> bool:
    """Return whether the VM's domains get headroom. Adopted hardware never changes."""
    platform = config.platform
    has_acpi = platform.get("acpi", "").lower() not in {"false", "0"}
    return has_version_2_devices(platform) and has_acpi and not platform.get(HARDWARE)


def memory_limit(config: VmConfig, hosts: Iterable[Host]) -> int:
    """Return the memory (bytes) to which a new domain can grow, or 0 if it gets no DIMM slots.

    The slots must be addressable on all `hosts`, so that the guest can migrate. They stay in the
    lower half of the physical address space, because the firmware puts PCI devices above them.
    """
    memory = config.memory_static_max
    if not has_headroom(config) or memory < HOTPLUG_MEMORY_MIN:
        return 0
    reported = (host.cpu_info.get(ADDRESS_BITS, "") for host in hosts)
    widths = [int(text) for text in reported if text.isascii() and text.isdigit() and len(text) < 3]
    # QEMU adds 1 GiB per slot for alignment, and skips up to 4 GiB for 32-bit devices.
    addressable = (1 << min([ADDRESS_BITS_MAX, *widths])) // 2 - (MEMORY_SLOTS + 4) * GIB
    limit = min(MEMORY_GROWTH_MAX * memory, addressable) // GIB * GIB
    return limit if limit >= memory + GIB else 0


def vcpus_limit(config: VmConfig) -> int:
    """Return the number of VCPUs to which a new domain can grow, or 0 if that is `VCPUs_max`.

    The limit is a multiple of `cores-per-socket`. Without that key, the additional VCPUs are cores
    of the only socket, because desktop editions of Windows use at most two sockets.
    """
    if not has_headroom(config):
        return 0
    limit = min(max(VCPUS_LIMIT_MIN, 2 * config.VCPUs_max), VCPUS_LIMIT_MAX)
    cores = config.platform.get(CORES, "")
    if cores.isascii() and cores.isdigit() and int(cores):
        limit -= limit % int(cores)
    return limit if limit > config.VCPUs_max else 0
