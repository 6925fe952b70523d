"""VM placement: which hosts can boot a VM, which host is chosen, and resource accounting.

Placement never uses measured free memory, only the memory committed (promised) to VMs, out of the
host's `allocatable_memory`. That amount can shrink below the committed memory, which only prevents
further commitments (docs/design/placement.md#memory).

A VM counts on every host on which it resides or holds a reservation. A migrating VM therefore
counts twice, and a starting VM counts from the acceptance of its operation (I8). Memory that is
reserved for the restart of a protected VM is not available to other VMs
(scheduling/reservations.py).

A VM's CPU usage is its last measured load, or all its VCPUs if there is no measurement. CPU usage
ranks the hosts, but never excludes one.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from pool_master.core.rules.capacity.impairments import (
    excluded_hosts,
    impaired_hosts,
    impairment_error,
    usage_of,
)
from pool_master.core.rules.hardware.compatibility import (
    avoided_hosts,
    boot_preferences,
)
from pool_master.core.rules.hardware.pci import pci_error, requested_addresses, requests_devices
from pool_master.core.rules.hardware.usb import usb_error
from pool_master.core.rules.hardware.video_memory import extra_video_memory
from pool_master.core.rules.hardware.virtual_hardware import (
    firmware_error,
    hardware_value_error,
    required_capabilities,
)
from pool_master.core.rules.hardware.vtpms import find_vtpm_sr, vtpm_error, vtpm_sr_of
from pool_master.core.rules.networks.vifs import vif_network_error
from pool_master.core.rules.scheduling.affinity import (
    allowed_hosts,
    group_rules_of,
    migration_sources,
    preferred_hosts,
)
from pool_master.core.rules.scheduling.reservations import (
    members_with_reservations,
    reserved_host,
    reserved_vms,
)
from pool_master.core.rules.scheduling.scheduler import (
    COARSE_BANDS,
    FINE_BANDS,
    GroupRule,
    Guest,
    HostCapacity,
    MemberCounts,
    violates_strict_group,
)
from pool_master.core.rules.storage.disks import (
    attach_error,
    can_access_sr,
    hosts_with_sr,
    persistent_disk_error,
    srs_of_vm,
)
from pool_master.core.state.derived import cached
from pool_master.core.state.host import HARDWARE_VERSIONS, RecordedCondition
from pool_master.core.state.network import Vif
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm, VmConfig, platform_has
from pool_master.core.state.with_changes import with_changes
from shared.protocol.version import outdated_host_error
from shared.settings.definitions import ALLOWED_HOSTS
from shared.storage.metadata_cache import reserved_cache_bytes
from shared.xenapi.enums import OnCrashBehaviour, PowerState
from shared.xenapi.errors import (
    HaConstraintViolationNetworkNotShared,
    HaConstraintViolationSrNotShared,
    HandleInvalid,
    HostDisabled,
    HostEvacuateInProgress,
    HostImpaired,
    HostNotEnoughFreeMemory,
    HostNotEnoughPcpus,
    HostNotLive,
    InvalidValue,
    MemoryConstraintViolation,
    NoHostsAvailable,
    OperationNotAllowed,
    PciDeviceInUse,
    PciDeviceMissing,
    PciDeviceUnavailable,
    ValueNotSupported,
    VmHasPciAttached,
    VmHasVusbs,
    VmHostIncompatibleVirtualHardwarePlatformVersion,
    VmIncompatibleWithThisHost,
    VmRequiresNetwork,
    VmRequiresPciGroup,
    VmRequiresSr,
    VmRequiresVusb,
    XenApiError,
)
from shared.xenapi.refs import NULL_HOST, HostRef, SrRef, VifRef, VmGroupRef

MIB: Final = 1024 * 1024
# QEMU's own memory: a fixed minimum for its heap, threads, firmware and video memory, plus a
# fraction of the guest's maximum for page tables and caches (docs/design/placement.md#memory).
OVERHEAD_FLOOR: Final = 64 * MIB
OVERHEAD_SHARE: Final = 128
# With less memory, QEMU's firmware cannot fit its tables, and no guest reaches its boot loader.
GUEST_MEMORY_MIN: Final = 2 * MIB


def allocatable_memory(pool: Pool, host: HostRef) -> int:
    """Return the bytes of a host's memory that the pool may commit to VMs and their overhead."""
    record = pool.hosts[host]
    return max(0, pool.host_metrics[record.metrics].memory_total - max(0, record.memory_overhead))


def memory_overhead(vm: Vm) -> int:
    """Return the host memory that the VM needs in addition to the guest's own, in bytes."""
    memory = max(vm.config.memory_static_max, vm.reserved_memory)
    return fixed_overhead(vm) + memory // OVERHEAD_SHARE


def fixed_overhead(vm: Vm) -> int:
    """Return the part of a VM's overhead that does not depend on its memory, in bytes."""
    platform = vm.config.platform
    # A halted VM needs no metadata cache, because its next start decides on that again.
    is_idle = vm.power_state is PowerState.HALTED and vm.scheduled_to_be_resident_on == NULL_HOST
    cache = 0 if is_idle else reserved_cache_bytes(platform)
    return OVERHEAD_FLOOR + extra_video_memory(platform) + cache


def memory_needed(vm: Vm) -> int:
    """Return the host memory that the pool reserves for the VM, including overhead (bytes)."""
    return guaranteed_memory(vm) + memory_overhead(vm)


def guaranteed_memory(vm: Vm) -> int:
    """Return the guest memory that the pool reserves for the VM (bytes).

    QEMU does not enforce a balloon target, so a guest can always use its static maximum
    (docs/design/placement.md#memory). An operator's `memory_overcommit` lowers the reservation, but
    not below the dynamic minimum. While that minimum or the VM's size is being changed, the higher
    value counts. A guest with a PCI device cannot be overcommitted, because its host locks all its
    memory for DMA.
    """
    config, limit = vm.config, vm.config.memory_static_max
    if vm.memory_overcommit and not (vm.attached_PCIs or requests_devices(config)):
        limit -= vm.memory_overcommit
    return max(vm.reserved_memory, boot_memory(config, max(limit, config.memory_dynamic_min)))


def boot_memory(config: VmConfig, memory: int) -> int:
    """Clamp `memory` (bytes) to the VM's static memory range, as a start does."""
    return max(config.memory_static_min, min(config.memory_static_max, memory))


def is_memory_too_small(config: VmConfig) -> bool:
    """Return whether these settings give a VM too little memory for any guest."""
    return boot_memory(config, config.memory_dynamic_max) < GUEST_MEMORY_MIN


def cpu_used(pool: Pool, vm: Vm) -> int:
    """Return the VM's CPU usage in percent of one CPU; 100 per VCPU if it was not measured."""
    metrics = pool.vm_metrics.get(vm.metrics)
    load = () if metrics is None else metrics.load
    return round(100 * sum(load)) if load else 100 * vm.config.VCPUs_max


class HostUsage(NamedTuple):
    """The total memory (bytes) and CPU load (percent of one CPU) committed to a host's VMs."""

    memory: int
    cpu: int


@cached
def committed_resources(pool: Pool, host: HostRef) -> HostUsage:
    """Return the total memory and CPU usage of the VMs that reside on, or are scheduled to, a host."""
    vms = [pool.vms[ref] for ref in pool.residents_of(host)]
    return HostUsage(sum(map(memory_needed, vms)), sum(cpu_used(pool, vm) for vm in vms))


def committed_memory(pool: Pool, host: HostRef) -> int:
    """Return the memory committed to the VMs on a host, including their overhead, in bytes."""
    return committed_resources(pool, host).memory


@cached
def _restart_reservations(pool: Pool, host: HostRef) -> int:
    return sum(map(memory_needed, reserved_vms(pool, host)))


def memory_reserved(pool: Pool, host: HostRef, *, without: Vm | None = None) -> int:
    """Return the bytes reserved on a host for pending restarts of VMs other than `without`."""
    total = _restart_reservations(pool, host) if pool.restarts else 0
    own = pool.vms.get(without.ref) if total and without is not None else None
    return total - memory_needed(own) if own and reserved_host(pool, own) == host else total


def memory_available(pool: Pool, host: HostRef, *, without: Vm | None = None) -> int:
    """Return the bytes of a host's memory that are neither committed nor reserved; at least 0.

    The VM `without` is not counted.
    """
    available = allocatable_memory(pool, host) - committed_resources(pool, host).memory
    hosts = () if without is None else (without.resident_on, without.scheduled_to_be_resident_on)
    if without is not None and host in hosts and without.ref in pool.residents_of(host):
        available += memory_needed(pool.vms[without.ref])
    available -= memory_reserved(pool, host, without=without)
    return max(0, available)


@dataclass(frozen=True, slots=True)
class HostRequirements:
    """A VM's requirements for a host, computed once and then checked against every host.

    `config_error` prevents a boot on any host. `memory` is in bytes and includes overhead. `ties`
    are the VM's group rules, and `members` counts the other VMs of those groups per host. With
    `is_alone`, other VMs are ignored in the checks of groups and internal networks. With
    `ignores_conditions`, the conditions of hosts are not checked.
    """

    vm: Vm
    config_error: XenApiError | None
    vifs: tuple[Vif, ...]
    memory: int
    pcpus: int  # The number of physical CPUs required; 0 for any.
    srs: tuple[SrRef, ...]
    hosts: tuple[str, ...] | None  # The UUIDs of the allowed hosts; None for any.
    ties: tuple[GroupRule, ...]
    members: MemberCounts
    is_plain: bool  # No group rules, host list or special hardware.
    is_alone: bool = False
    vtpm_sr: str = ""  # The UUID of the SR that holds the TPM state, if any.
    ignores_conditions: bool = False
    # The result of `excluded_hosts`, once a host with conditions has been checked.
    excluded: list[dict[HostRef, RecordedCondition]] = field(default_factory=list, init=False)


def requirements_of(
    pool: Pool, vm: Vm, *, is_alone: bool = False, srs: Sequence[SrRef] | None = None
) -> HostRequirements:
    """Return the requirements that a host must meet to run the VM.

    For a VM that already resides on a host, its affinity groups and the SRs of its CDs are left
    out. `srs` replaces the VM's SRs.
    """
    config, hosts = vm.config, allowed_hosts(vm)
    is_running = vm.resident_on != NULL_HOST
    # A running VM may leave its affinity group's host, because the other members follow it.
    ties = tuple(x for x in group_rules_of(pool, vm) if x.is_apart or not is_running)
    is_common = config.hardware_platform_version in HARDWARE_VERSIONS
    special = required_capabilities(config)
    has_devices = vm.VTPMs or vm.VUSBs or requests_devices(config) or special
    return HostRequirements(
        vm=vm,
        config_error=config_error(vm),
        vifs=tuple(pool.vifs[VifRef(ref)] for ref in pool.linked_refs("VM.VIFs", vm.ref)),
        memory=memory_needed(vm),
        pcpus=0 if platform_has(config, "vcpu-unrestricted") else config.VCPUs_max,
        srs=tuple(srs_of_vm(pool, vm.ref, with_media=not is_running) if srs is None else srs),
        hosts=hosts,
        ties=ties,
        members={} if is_alone else _other_members(pool, vm, ties),
        is_alone=is_alone,
        is_plain=is_common and not (has_devices or ties or hosts is not None),
        vtpm_sr=vtpm_sr_of(pool, vm) if vm.VTPMs else "",
    )


def _other_members(pool: Pool, vm: Vm, ties: tuple[GroupRule, ...]) -> MemberCounts:
    """Return the number of other VMs per host in each of the VM's groups.

    A migrating member of a strict anti-affinity group also counts on its source, where it stays if
    the migration fails. The VM's own host is exempt, so that the VM does not have to leave too.
    Restarts of protected VMs and evacuations cannot wait, and assume that the migration succeeds.
    """
    members = members_with_reservations(pool, (tie.group for tie in ties), without=(vm.ref,))
    groups = [tie.group for tie in ties if tie.is_apart and tie.is_strict]
    for group in groups if groups and not _must_be_placed_now(pool, vm) else ():
        for source in migration_sources(pool, group):
            if source != vm.resident_on:
                members[group][source] = members[group].get(source, 0) + 1
    return members


def _must_be_placed_now(pool: Pool, vm: Vm) -> bool:
    if (host := pool.hosts.get(vm.resident_on)) is not None:
        return not host.enabled
    return vm.ref in pool.restarts and vm.config.ha_always_run


def boot_error(pool: Pool, vm: Vm, host: HostRef) -> XenApiError | None:
    """Return why the VM could not boot on the host, or None if it could.

    The checks run in the order that VM.assert_can_boot_here documents, followed by whether the
    disks can be attached. Merges in flight do not count, and the VM's power state is not checked.
    """
    return next(boot_errors(pool, vm, [host]))


def boot_errors(pool: Pool, vm: Vm, hosts: Iterable[HostRef]) -> Iterator[XenApiError | None]:
    """Return the `boot_error` for each host, and examine the VM itself only once."""
    needs, disk_error = requirements_of(pool, vm), attach_error(pool, vm, ignores_merges=True)
    return (host_error(pool, needs, host) or disk_error for host in hosts)


def host_error(
    pool: Pool, needs: HostRequirements, host: HostRef, *, is_memory_counted: bool = True
) -> XenApiError | None:
    """Return why the host does not meet a VM's requirements, or None if it does.

    The host must also exist, be reachable, and be enabled unless the VM already resides on it.
    Whether the disks are in use is not checked. Free memory is checked only if `is_memory_counted`.
    A new kind of requirement must also be added to ha/restart_hosts.py.
    """
    if host not in pool.hosts:
        return HandleInvalid("host", host)
    vm = needs.vm
    return (
        needs.config_error
        or _host_error(pool, vm, host)
        or (None if needs.is_plain else constraint_error(pool, needs, host))
        or _storage_error(pool, needs, host)
        or _network_error(pool, needs, host)
        or (None if needs.is_plain else vtpm_error(pool, vm, host, needs.srs, needs.vtpm_sr))
        or (None if needs.is_plain else usb_error(pool, vm, host))
        or (None if needs.is_plain else _pci_error(pool, needs, host))
        or (None if needs.is_plain else firmware_error(vm, pool.hosts[host]))
        or (_memory_error(pool, needs, host) if is_memory_counted else None)
        or _pcpu_error(pool, needs, host)
        or _condition_error(pool, needs, host)
    )


def size_error(pool: Pool, vm: Vm, config: VmConfig) -> XenApiError | None:
    """Return an error if the VM's host lacks the additional memory or CPUs that `config` needs."""
    needs, host = requirements_of(pool, with_changes(vm, config=config)), vm.resident_on
    return (_memory_error(pool, needs, host) if needs.memory > memory_needed(vm) else None) or (
        _pcpu_error(pool, needs, host) if config.VCPUs_max > vm.config.VCPUs_max else None
    )


def growth_error(pool: Pool, vm: Vm, changed: Vm) -> XenApiError | None:
    """Return an error if a host that holds memory for the VM lacks what it needs once `changed`."""
    needed = memory_needed(changed)
    for host in (vm.resident_on, vm.scheduled_to_be_resident_on, reserved_host(pool, vm)):
        if host in pool.hosts and needed > memory_needed(vm):
            available = memory_available(pool, host, without=vm)
            if needed > available:
                return HostNotEnoughFreeMemory(needed=needed, available=available)
    return None


def agile_error(pool: Pool, vm: Vm, hosts: Iterable[HostRef] | None = None) -> XenApiError | None:
    """Return why the VM is not agile, or None if every host has its SRs and networks.

    A VM with USB devices, or that names PCI devices by address, is never agile. A suspend image
    does not count, because a resume deletes it. `hosts` replaces the pool's hosts.
    """
    if vm.VUSBs:
        return VmHasVusbs(vm.ref)
    if requested_addresses(vm.config):
        return VmHasPciAttached(vm.ref)
    srs = srs_of_vm(pool, vm.ref, with_media=vm.resident_on == NULL_HOST, with_memory=False)
    if vm.VTPMs and (vtpm_sr := find_vtpm_sr(pool, vtpm_sr_of(pool, vm))) in pool.srs:
        srs.append(vtpm_sr)
    needs = replace(requirements_of(pool, vm), srs=tuple(srs))
    for host in pool.hosts if hosts is None else hosts:
        if lacking := _storage_error(pool, needs, host):
            return HaConstraintViolationSrNotShared(lacking.parameters[1])
        if lacking := _network_error(pool, needs, host):
            is_absent = isinstance(lacking, VmRequiresNetwork)
            return (
                HaConstraintViolationNetworkNotShared(lacking.parameters[1])
                if is_absent
                else lacking
            )
    return None


def config_error(vm: Vm) -> XenApiError | None:
    """Return why the VM's own settings prevent a boot on any host, or None if they do not."""
    config = vm.config
    if config.VCPUs_max < 1:
        return InvalidValue("VCPUs-max", config.VCPUs_max)
    if config.VCPUs_at_startup < 1:
        return InvalidValue("VCPUs-at-startup", config.VCPUs_at_startup)
    if config.VCPUs_at_startup > config.VCPUs_max:
        return ValueNotSupported("VCPUs-at-startup", config.VCPUs_at_startup, "more than VCPUs-max")
    is_coercible = (
        config.memory_static_max >= config.memory_static_min
        and config.memory_dynamic_max >= config.memory_dynamic_min
    )
    if not is_coercible or is_memory_too_small(vm.config):
        return MemoryConstraintViolation()
    if config.actions_after_crash is OnCrashBehaviour.RENAME_RESTART:
        return ValueNotSupported(
            "actions-after-crash", config.actions_after_crash, "vmpool cannot rename a domain"
        )
    return hardware_value_error(config)


def _host_error(pool: Pool, vm: Vm, host: HostRef) -> XenApiError | None:
    if not pool.is_reachable(host):
        return HostNotLive()
    if not pool.hosts[host].enabled and vm.resident_on != host:
        is_evacuating = pool.evacuation_of(host) is not None
        return HostEvacuateInProgress(host) if is_evacuating else HostDisabled(host)
    if pool.hosts[host].is_outdated and vm.resident_on != host:
        return OperationNotAllowed(outdated_host_error(pool.hosts[host].name_label))
    return None


def constraint_error(pool: Pool, needs: HostRequirements, host: HostRef) -> XenApiError | None:
    """Return an error if hardware version, allowed hosts or a strict group exclude the host.

    Groups are not checked if `needs.is_alone`.
    """
    vm, version = needs.vm, needs.vm.config.hardware_platform_version
    if version not in HARDWARE_VERSIONS:
        return VmHostIncompatibleVirtualHardwarePlatformVersion(
            host, HARDWARE_VERSIONS, vm.ref, version
        )
    if needs.hosts is not None and pool.hosts[host].uuid not in needs.hosts:
        return VmIncompatibleWithThisHost(
            vm.ref, host, f"the host is not in the VM's {ALLOWED_HOSTS.key}"
        )
    if not needs.is_alone and violates_strict_group(needs.ties, needs.members, host):
        reason = "a strict VM group excludes this host"
        return VmIncompatibleWithThisHost(vm.ref, host, reason)
    return None


def _pci_error(pool: Pool, needs: HostRequirements, host: HostRef) -> XenApiError | None:
    vm = needs.vm
    # A guest that has booted without devices migrates and resumes without them.
    is_for_boot = needs.is_alone or vm.power_state is PowerState.HALTED or vm.attached_PCIs
    return pci_error(pool, vm, host, is_alone=needs.is_alone) if is_for_boot else None


def _condition_error(pool: Pool, needs: HostRequirements, host: HostRef) -> XenApiError | None:
    if needs.ignores_conditions or not pool.hosts[host].reported_conditions:
        return None
    if not needs.excluded:
        plain, vtpm_sr = replace(needs, ignores_conditions=True), find_vtpm_sr(pool, needs.vtpm_sr)
        usage = usage_of(pool, needs.vm, (*needs.srs, vtpm_sr))
        needs.excluded.append(
            excluded_hosts(pool, needs.vm, usage, lambda x: host_error(pool, plain, x) is None)
        )
    condition = needs.excluded[0].get(host)
    return None if condition is None else impairment_error(pool, needs.vm, host, condition)


def _network_error(pool: Pool, needs: HostRequirements, host: HostRef) -> XenApiError | None:
    for vif in needs.vifs:
        if error := vif_network_error(pool, needs.vm, vif, host, is_alone=needs.is_alone):
            return error
    return None


def _memory_error(pool: Pool, needs: HostRequirements, host: HostRef) -> XenApiError | None:
    available = memory_available(pool, host, without=needs.vm)
    if needs.memory <= available:
        return None
    # A guest keeps the memory that it has, even if its host's allocatable memory has shrunk.
    current = pool.vms.get(needs.vm.ref)
    if current and current.resident_on == host and needs.memory <= memory_needed(current):
        return None
    return HostNotEnoughFreeMemory(needed=needs.memory, available=available)


def _pcpu_error(pool: Pool, needs: HostRequirements, host: HostRef) -> XenApiError | None:
    pcpus = pool.host_metrics[pool.hosts[host].metrics].cpu_count
    if needs.pcpus > pcpus:
        return HostNotEnoughPcpus(vcpus=needs.pcpus, pcpus=pcpus)
    return None


def _storage_error(pool: Pool, needs: HostRequirements, host: HostRef) -> XenApiError | None:
    for sr in needs.srs:
        if not can_access_sr(pool, host, sr):
            return VmRequiresSr(needs.vm.ref, sr)
    return None


def possible_hosts(pool: Pool, vm: Vm) -> list[HostRef]:
    """Return the hosts on which the VM could boot now.

    If the VM has a scheduled host, only that host is returned, without any check.
    """
    if vm.scheduled_to_be_resident_on != NULL_HOST:
        return [vm.scheduled_to_be_resident_on]
    return fitting_hosts(pool, vm)


def fitting_hosts(pool: Pool, vm: Vm) -> list[HostRef]:
    """Return the hosts on which the VM could boot now, ignoring its scheduled host.

    The result is empty if its disks cannot be attached. Merges in flight do not count.
    """
    if attach_error(pool, vm, ignores_merges=True):
        return []
    needs = requirements_of(pool, vm)
    return [host for host in pool.hosts if host_error(pool, needs, host) is None]


def hosts_if_memory_freed(pool: Pool, vm: Vm) -> list[HostRef]:
    """Return the hosts on which the VM could boot now if other VMs freed their memory there."""
    if attach_error(pool, vm, ignores_merges=True):
        return []
    needs = requirements_of(pool, vm)
    return [
        host.ref
        for host in pool.hosts.values()
        if needs.memory <= allocatable_memory(pool, host.ref)
        and host_error(pool, needs, host.ref, is_memory_counted=False) is None
    ]


def eligible_hosts(pool: Pool, vm: Vm, *, srs: Sequence[SrRef]) -> list[HostRef]:
    """Return the hosts on which the VM could boot, ignoring free memory and other VMs' placement.

    The conditions of hosts, and operations in progress on its disks, are ignored too. The VM is
    assumed to need exactly the SRs in `srs`.
    """
    if persistent_disk_error(pool, vm):
        return []
    needs = replace(requirements_of(pool, vm, is_alone=True, srs=srs), ignores_conditions=True)
    hosts = list(pool.hosts)
    for with_sr in (hosts_with_sr(pool, sr) for sr in srs):
        hosts = [host for host in hosts if host in with_sr]
    return [x for x in hosts if host_error(pool, needs, x, is_memory_counted=False) is None]


# If no host fits, a start reports the first of these errors that occurred. The error that is most
# likely to be temporary comes first.
_ERROR_PRIORITY: Final = (
    HostImpaired,
    HostNotEnoughFreeMemory,
    HostNotEnoughPcpus,
    PciDeviceInUse,
    PciDeviceUnavailable,
    VmRequiresSr,
    VmRequiresVusb,
    PciDeviceMissing,
    VmRequiresPciGroup,
    VmIncompatibleWithThisHost,
    VmHostIncompatibleVirtualHardwarePlatformVersion,
)


def capacity_of(
    pool: Pool,
    hosts: Iterable[HostRef],
    groups: Iterable[VmGroupRef],
    *,
    placed: Vm | None = None,
    bands: int = COARSE_BANDS,
) -> HostCapacity:
    """Return the free capacity of these hosts, with the member counts of these groups per host.

    `placed` is the VM that is being placed. Its own restart reservation does not count. `bands` is
    the resolution with which CPU load ranks the hosts.
    """
    own = (placed.ref,) if placed and reserved_host(pool, placed) != NULL_HOST else ()
    members = members_with_reservations(pool, groups, without=own)
    capacity = HostCapacity({}, members=members, bands=bands)
    for host in hosts:
        metrics, taken = (
            pool.host_metrics[pool.hosts[host].metrics],
            committed_resources(pool, host),
        )
        reserved = memory_reserved(pool, host, without=placed)
        free = allocatable_memory(pool, host) - taken.memory - reserved
        capacity.add(host, free, metrics.cpu_count, taken.cpu)
    return capacity


def guest_to_place(
    pool: Pool, vm: Vm, need: int, hosts: Iterable[HostRef], *, ignores_conditions: bool = False
) -> Guest:
    """Return the scheduler's view of a VM that needs `need` bytes of memory on one of `hosts`."""
    affinity = preferred_hosts(pool, vm), group_rules_of(pool, vm)
    avoided = avoided_hosts(pool, boot_preferences(vm.config))
    impaired = () if ignores_conditions else impaired_hosts(pool, vm)
    return Guest(vm.ref, need, frozenset(hosts), cpu_used(pool, vm), *affinity, avoided, impaired)


def choose_among(
    pool: Pool, vm: Vm, hosts: Sequence[HostRef], chance: float = 0.0, *, bands: int = FINE_BANDS
) -> HostRef:
    """Return the best host for the VM from `hosts`, all of which must be able to boot it.

    `chance` is a random number in [0, 1) that spreads the choice; 0 selects the top-ranked host. If
    the scheduler accepts none of the hosts, the first is returned.
    """
    guest = guest_to_place(pool, vm, 0, hosts)
    capacity = capacity_of(pool, hosts, vm.groups, placed=vm, bands=bands)
    return capacity.choose(guest, chance) or hosts[0]


def choose_host(
    pool: Pool, vm: Vm, chance: float, *, without: tuple[HostRef, ...] = (), bands: int = FINE_BANDS
) -> HostRef:
    """Choose the host on which to start a VM, by the rules of scheduler.py.

    Args:
        chance: a random number in [0, 1) that selects among the best hosts, so that simultaneous
            starts are spread out.
        without: hosts to exclude.
        bands: the resolution with which CPU load ranks the hosts.

    Raises:
        XenApiError: the VM's settings are invalid, or no host fits. In the second case it is the
            most useful error of any host, such as HostNotEnoughFreeMemory, or else
            NoHostsAvailable.
    """
    if error := config_error(vm):
        raise error
    needs = requirements_of(pool, vm)
    errors = {host: host_error(pool, needs, host) for host in pool.hosts}
    if vm.scheduled_to_be_resident_on != NULL_HOST:
        possible = [vm.scheduled_to_be_resident_on]
    elif attach_error(pool, vm, ignores_merges=True):
        possible = []
    else:
        possible = [host for host, error in errors.items() if error is None]
    if fitting := [host for host in possible if host not in without]:
        return choose_among(pool, vm, fitting, chance, bands=bands)
    for kind in _ERROR_PRIORITY:
        for error in errors.values():
            if isinstance(error, kind):
                raise error
    raise NoHostsAvailable()
