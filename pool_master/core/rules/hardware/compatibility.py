"""CPU and QEMU compatibility between hosts, for migration in a heterogeneous pool.

A new guest gets only the features that all hosts offer, so that it can migrate to any of them, as
in a XenServer pool. A guest that was booted with more features can run or resume only on hosts that
have them, until it is shut down. A VM keeps the machine type of its first boot
(docs/design/migration.md#cpu-features-and-machine-types).

Hosts report their features in `host.cpu_info`, without those that prevent migration, such as
`invtsc`. Emulated CPUs are the same everywhere. Migration, evacuation and resume first check
`last_boot_CPU_flags`, and name the missing features. `force` does not skip that, because the host
would reject the guest anyway. Hosts list their machine types in `host.software_version`.
"""

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from pool_master.core.rules.hardware.virtual_hardware import chipset_of, has_uefi
from pool_master.core.state.derived import cached
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm, VmConfig
from pool_master.core.state.with_changes import with_changes
from shared.hardware.host_facts import Virtualization
from shared.hardware.machine_types import (
    MACHINE_TYPE_NAME,
    MACHINE_TYPES,
    MachineType,
    Version,
    format_version,
    parse_machine_type,
    parse_range,
    parse_version,
)
from shared.protocol.messages import GuestCpu
from shared.protocol.requests.found_domains import HARDWARE
from shared.xenapi.errors import VmIncompatibleWithThisHost, XenApiError
from shared.xenapi.refs import HostRef
from shared.xenapi.virtual_hardware import (
    CPU_FEATURES,
    CPU_MISSING_FEATURES,
    CPU_MODEL,
    HYPERV_FEATURES,
    MACHINE,
    MACHINE_TYPE,
    PYGRUB,
    has_current_enlightenments,
    is_pygrub,
)

_QEMU_VERSION: Final = re.compile(r"\d+\.\d+")


def pinned_machine_type(config: VmConfig) -> MachineType | None:
    """Return the machine type that a VM keeps, or None if it has none for its chipset.

    An adopted VM has it in `platform:hardware-xml`, and any other VM in `platform:machine-type`.
    """
    if hardware := config.platform.get(HARDWARE):
        found = MACHINE_TYPE_NAME.search(hardware)
        return parse_machine_type(found[0]) if found else None
    pinned = parse_machine_type(config.platform.get(MACHINE_TYPE, ""))
    return pinned if pinned is not None and pinned.chipset == chipset_of(config) else None


def machine_version(config: VmConfig, host: Host, others: Iterable[Host]) -> str:
    """Return the version of the machine type, such as "7.2", for a VM that starts on `host`.

    This is the host's nearest version to the pinned one. A VM without a pinned type gets the newest
    version that all of `others` offer too. "" stands for the host's newest version, and is also the
    result if the host's versions are unknown.
    """
    if pinned := pinned_machine_type(config):
        return (
            format_version(_nearest(pinned, host).version) if _offered(host, pinned.chipset) else ""
        )
    chipset = chipset_of(config)
    if (own := _offered(host, chipset)) is None:
        return ""
    common = min([own[1], *(found[1] for each in others if (found := _offered(each, chipset)))])
    return "" if common == own[1] else format_version(max(common, own[0]))


def with_offered_machine_type(config: VmConfig, host: Host) -> VmConfig:
    """Return the settings for a boot, with an adopted VM's machine type adapted to the host."""
    hardware, pinned = config.platform.get(HARDWARE), pinned_machine_type(config)
    if not hardware or pinned is None:
        return config
    adapted = hardware.replace(str(pinned), str(_nearest(pinned, host)))
    return with_changes(config, platform={**config.platform, HARDWARE: adapted})


class BootPreferences(NamedTuple):
    """The features with which a VM should start. It also starts on a host that lacks them."""

    machine_type: MachineType | None
    wants_grub: bool


def boot_preferences(config: VmConfig) -> BootPreferences:
    """Return the VM's pinned machine type, and whether the GRUB image should boot it.

    See docs/design/guests.md#foreign-guests.
    """
    has_other_loader = config.HVM_boot_policy or config.PV_kernel or has_uefi(config)
    wants_grub = not has_other_loader and is_pygrub(config.PV_bootloader)
    return BootPreferences(pinned_machine_type(config), wants_grub)


@cached
def avoided_hosts(pool: Pool, preferences: BootPreferences) -> frozenset[HostRef]:
    """Return the hosts that would start a VM with another machine type, or without GRUB."""
    pinned, wants_grub = preferences
    if pinned is None and not wants_grub:
        return frozenset()
    return frozenset(
        host.ref
        for host in pool.hosts.values()
        if (pinned is not None and _nearest(pinned, host) != pinned)
        or (wants_grub and PYGRUB not in host.capabilities)
    )


def _nearest(wanted: MachineType, host: Host) -> MachineType:
    """Return the nearest machine type that the host offers; `wanted` if its types are unknown."""
    oldest, newest = _offered(host, wanted.chipset) or (wanted.version, wanted.version)
    return MachineType(wanted.chipset, max(oldest, min(newest, wanted.version)))


def _offered(host: Host, chipset: str) -> tuple[Version, Version] | None:
    """Return the host's oldest and newest version of a chipset, or None if it reports no QEMU.

    If the host lists no machine types, QEMU's version is the newest, and the oldest is ().
    """
    if found := parse_range(host.software_version.get(MACHINE_TYPES, ""), chipset):
        return found
    return ((), version) if (version := qemu_version(host)) else None


def common_cpu(host: Host, others: Iterable[Host]) -> GuestCpu | None:
    """Return the guest CPU that all of `others` with the same CPU vendor as `host` can provide.

    The result is None if those hosts all have the same features, or if `host` reports none. Model
    and feature names come from the oldest host, because newer versions of libvirt know them too.
    """
    alike = [
        each
        for each in others
        if _cpu_features(each.cpu_info) and _vendor(each.cpu_info) == _vendor(host.cpu_info)
    ]
    if not _cpu_features(host.cpu_info) or len({each.cpu_info[CPU_FEATURES] for each in alike}) < 2:
        return None
    oldest = min(alike, key=lambda each: (qemu_version(each), len(_cpu_features(each.cpu_info))))
    named = _cpu_features(oldest.cpu_info)
    common = named.intersection(*(_cpu_features(each.cpu_info) for each in alike))
    lacks = (named - common).union(oldest.cpu_info.get(CPU_MISSING_FEATURES, "").split())
    return GuestCpu(
        model=oldest.cpu_info.get(CPU_MODEL, ""),
        has=tuple(sorted(common)),
        lacks=tuple(sorted(lacks)),
    )


def common_enlightenments(vm: Vm, hosts: Iterable[Host]) -> tuple[str, ...] | None:
    """Return the Hyper-V enlightenments that all hosts offer to a VM.

    The result is None if the VM uses none, or if no host reports any. Hosts that do not report
    them, such as hosts without KVM, are ignored.
    """
    if not has_current_enlightenments(vm.config.platform):
        return None
    offers = [
        _parse_features(host.cpu_info[HYPERV_FEATURES])
        for host in hosts
        if HYPERV_FEATURES in host.cpu_info
    ]
    return tuple(sorted(frozenset.intersection(*offers))) if offers else None


def _enlightenments_error(vm: Vm, host: Host) -> XenApiError | None:
    used = vm.last_boot_CPU_flags.get(HYPERV_FEATURES, "")
    missing = _parse_features(used) - _parse_features(host.cpu_info.get(HYPERV_FEATURES, used))
    if not missing:
        return None
    return VmIncompatibleWithThisHost(
        vm.ref,
        host.ref,
        f"the host lacks the Hyper-V enlightenments {' '.join(sorted(missing))}; shut the VM down "
        "to run it on this host",
    )


def compatibility_error(vm: Vm, host: Host) -> XenApiError | None:
    """Return an error if the host lacks a CPU feature or the machine type the VM was booted with.

    Hyper-V enlightenments count as CPU features. Only a VM that was booted with KVM has features,
    and it cannot continue under emulation. A VM that GRUB has booted needs the host's GRUB image.

    The error is VM_INCOMPATIBLE_WITH_THIS_HOST. Each check is skipped if the host does not report
    its CPU features or its QEMU version.
    """
    if error := _enlightenments_error(vm, host):
        return error
    booted = vm.last_boot_CPU_flags
    if PYGRUB in booted and PYGRUB not in host.capabilities:
        why = "the VM was booted with GRUB; update the host, install grub-pc-bin, and restart its agent"
        return VmIncompatibleWithThisHost(vm.ref, host.ref, why)
    missing = _parse_features(booted.get("features", "")) - _cpu_features(host.cpu_info)
    if missing and CPU_FEATURES in host.cpu_info:  # Otherwise the host emulates the CPU.
        return VmIncompatibleWithThisHost(
            vm.ref, host.ref, f"the CPU lacks {' '.join(sorted(missing))}"
        )
    if missing and Virtualization.from_map(host.virtualization).lacks_kvm:
        why = "the VM was booted with KVM, which the host lacks; shut the VM down to run it there"
        return VmIncompatibleWithThisHost(vm.ref, host.ref, why)
    machine = parse_machine_type(booted.get(MACHINE, ""))
    if machine is None or (nearest := _nearest(machine, host)) == machine:
        return None
    problem = (
        "is newer than the host's QEMU"
        if nearest < machine
        else "the host's QEMU no longer emulates"
    )
    return VmIncompatibleWithThisHost(
        vm.ref,
        host.ref,
        f"the VM was booted with QEMU {format_version(machine.version)}, which {problem}; shut the "
        "VM down to run it on this host",
    )


def _cpu_features(cpu: Mapping[str, str]) -> frozenset[str]:
    return _parse_features(cpu.get(CPU_FEATURES, ""))


@lru_cache
def _parse_features(features: str) -> frozenset[str]:
    """Return the set of features in a space-separated list.

    The result is cached, because every VM is compared with every host, and each has about a hundred
    features.
    """
    return frozenset(features.split())


def _vendor(cpu: Mapping[str, str]) -> str:
    return cpu.get("vendor", "")


def qemu_version(host: Host) -> tuple[int, ...]:
    """Return the host's QEMU version as (major, minor), or () if it has no known QEMU version."""
    found = _QEMU_VERSION.match(host.software_version.get("hypervisor", ""))
    return parse_version(found[0]) if found and host.hypervisor == "qemu" else ()
