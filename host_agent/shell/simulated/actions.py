"""Pure state transitions of simulated domains, for commands, SysRq keys and triggers.

A simulated guest reacts to keys like Linux with SysRq enabled. If a key or a trigger stops or
reboots the guest, that counts as a change by the guest, and is reported.
"""

from typing import Final

from msgspec.structs import replace

from host_agent.core.domains.hardware_xml import FREE_PORTS, is_q35
from host_agent.core.domains.scheduling import cpu_map, int_parameter
from host_agent.shell.ports.hypervisor import (
    CopyDisks,
    DiskJob,
    GrowDisk,
    HypervisorUnavailable,
    LiveChange,
    MergeDisk,
    UseMirror,
    UseOverlays,
)
from host_agent.shell.simulated.fabric import (
    ACTIVE_STATES,
    after_crash,
    after_reboot,
    after_stop,
    new_domid,
    with_disks,
)
from host_agent.shell.simulated.fabric_store import SimulatedDomain
from shared.protocol.devices import DeviceLimits
from shared.protocol.filesystems import Filesystem
from shared.protocol.hotplug import GrowDomain, assert_vcpus_fit, dimm_size
from shared.protocol.messages import (
    AttachDisk,
    AttachedDisk,
    AttachNic,
    ChangeMedium,
    DetachDisk,
    DetachNic,
    DetachUsb,
    DomainChange,
    DomainConfig,
    DomainObservation,
    DomainSignal,
    DomainState,
    DomainTuning,
    GuestInfo,
    SendSysrq,
    SetDeviceLimits,
    SetDomainMemory,
    SetDomainScheduler,
    SetDomainVcpus,
)
from shared.protocol.storage import DiskConfig
from shared.xenapi.enums import PowerState, VmTrigger
from shared.xenapi.errors import (
    DomainExists,
    OperationNotAllowed,
    ValueNotSupported,
    VmBadPowerState,
    VmPciBusFull,
)
from shared.xenapi.virtual_hardware import ACPI_S3
from shared.xenapi.wording import format_sizes

# Keys in a VM's `platform` map that control the behavior of its simulated guest.
REFUSES_UNPLUG: Final = "vmpool-holds-on-to-devices"
HAS_AGENT: Final = "vmpool-has-agent"
IS_FULL: Final = "vmpool-is-full"
# "true", or the number of power button presses that the guest ignores while it boots. Such a guest's
# agent accepts a shutdown request, and does nothing.
IGNORES_SHUTDOWN: Final = "vmpool-ignores-shutdown"


def require_started(
    domain: SimulatedDomain | None, vm_uuid: str, incarnation: int
) -> SimulatedDomain:
    """Return the domain if it is this incarnation and has a process, even a crashed one.

    Raises:
        VmBadPowerState: The domain is missing, stopped, still incoming, or another incarnation.
        HypervisorUnavailable: The guest is frozen, so a real call would hang.
    """
    if (
        domain is None
        or domain.comes_from
        or domain.config.incarnation != incarnation
        or domain.domid < 0
    ):
        raise VmBadPowerState(vm_uuid, expected=(PowerState.RUNNING,), actual=PowerState.HALTED)
    if domain.is_frozen:
        raise HypervisorUnavailable(f"the guest of VM {vm_uuid} is frozen")
    return domain


def require_active(
    domain: SimulatedDomain | None, vm_uuid: str, incarnation: int
) -> SimulatedDomain:
    """Return the domain if it is this incarnation, and is running or paused.

    Raises:
        VmBadPowerState: The domain is missing, in any other state, or another incarnation.
        HypervisorUnavailable: The guest is frozen.
    """
    found = require_started(domain, vm_uuid, incarnation)
    if found.state not in ACTIVE_STATES:
        raise VmBadPowerState(vm_uuid, expected=(PowerState.RUNNING,), actual=PowerState.HALTED)
    return found


def require_running(
    domain: SimulatedDomain | None, vm_uuid: str, incarnation: int
) -> SimulatedDomain:
    """Return the domain, awake, if it is this incarnation, and is running and not paused.

    Raises:
        VmBadPowerState: The domain is missing, in any other state, or another incarnation.
        HypervisorUnavailable: The guest is frozen.
    """
    found = require_active(domain, vm_uuid, incarnation)
    if found.state is not DomainState.RUNNING:
        raise VmBadPowerState(vm_uuid, expected=(PowerState.RUNNING,), actual=PowerState.PAUSED)
    return after_wake(found)


def after_wake(domain: SimulatedDomain) -> SimulatedDomain:
    """Return the domain with its guest awake."""
    return replace(domain, is_asleep=False) if domain.is_asleep else domain


def start_domain(
    domain: SimulatedDomain | None, config: DomainConfig, state: DomainState
) -> SimulatedDomain:
    """Return a new domain for `config` in `state`, to replace an inactive or missing one.

    An active domain of the same incarnation is returned unchanged.

    Raises:
        DomainExists: Another domain of the VM has a process, is incoming, or is a newer
            incarnation.
        OperationNotAllowed: `config` requests an adoption, but simulated hosts have no foreign
            domains.
    """
    if config.adopts:
        raise OperationNotAllowed("a simulated host has no domain to adopt")
    if domain is not None:
        incarnation = domain.config.incarnation
        same = incarnation == config.incarnation and not domain.comes_from
        if same and domain.state in ACTIVE_STATES:
            return domain
        if domain.domid >= 0 or domain.comes_from or incarnation > config.incarnation:
            raise DomainExists(config.vm_uuid, str(domain.domid))
    return SimulatedDomain(
        config=config,
        state=state,
        domid=new_domid(config.incarnation),
        changes=domain.changes + 1 if domain else 1,
        devices_max=_device_count(config) + FREE_PORTS if is_q35(config) else 0,
    )


def _device_count(config: DomainConfig) -> int:
    return len(config.disks) + len(config.nics)


def with_change(domain: SimulatedDomain, change: LiveChange) -> SimulatedDomain:
    """Return the domain after a live change, such as a hot plug or new resource limits.

    The guest complies immediately, unless its VM is configured to refuse to unplug NICs and disks.
    Attaching a NIC replaces an existing NIC with the same MAC address. Detaching a missing device
    does nothing.

    Raises:
        OperationNotAllowed: A VCPU count or memory target is out of range, a drive or disk to
            change is missing, or the device name of a new disk is taken.
        VmPciBusFull: A Q35 machine has no port for a new disk or NIC.
    """
    if isinstance(change, GrowDomain):
        return _grow(domain, change)
    if isinstance(change, DomainTuning):
        return replace(domain, config=_apply_tuning(domain.config, change))
    config = domain.config
    refuses_unplug = config.platform.get(REFUSES_UNPLUG) == "true"
    match change:
        case AttachNic(nic=nic):
            is_new = all(other.mac != nic.mac for other in config.nics)
            known = (nic if other.mac == nic.mac else other for other in config.nics)
            config = replace(config, nics=(*known, *((nic,) if is_new else ())))
            config = _with_limits(config, {nic.mac: change.limit} if is_new else {})
        case DetachNic(mac=mac):
            remaining_nics = tuple(nic for nic in config.nics if refuses_unplug or nic.mac != mac)
            config = replace(config, nics=remaining_nics)
        case AttachDisk(disk=disk):
            config = replace(config, disks=_with_disk(config.disks, disk))
            config = _with_limits(config, {disk.device: change.limit})
        case DetachDisk(device=device):
            remaining_disks = tuple(
                disk for disk in config.disks if refuses_unplug or disk.device != device
            )
            config = replace(config, disks=remaining_disks)
        case DetachUsb(device=device):
            remaining_devices = tuple(x for x in config.usb_devices if x.path != device.path)
            config = replace(config, usb_devices=remaining_devices)
        case ChangeMedium(disk=disk):
            if all(other.device != disk.device for other in config.disks):
                raise OperationNotAllowed(f"the guest has no drive {disk.device}")
            changed = tuple(disk if x.device == disk.device else x for x in config.disks)
            config = replace(config, disks=changed)
        case UseOverlays(disks=disks):
            assert_has_disks(domain, disks)
            config = replace(config, disks=with_disks(config.disks, disks))
        case UseMirror(disk=disk):
            assert_has_disks(domain, (disk,))
            config = replace(config, disks=with_disks(config.disks, (disk,)))
    return _with_devices(domain, config)


def _with_devices(domain: SimulatedDomain, config: DomainConfig) -> SimulatedDomain:
    if 0 < domain.devices_max < _device_count(config):
        raise VmPciBusFull(config.vm_uuid)
    return replace(domain, config=config)


def _grow(domain: SimulatedDomain, growth: GrowDomain) -> SimulatedDomain:
    """Return the domain with more memory and VCPUs, or raise OperationNotAllowed."""
    config, size = domain.config, 0
    if growth.memory:
        memory = config.memory_static_max
        size = dimm_size(memory, growth.memory, limit=config.memory_limit, slots_used=domain.dimms)
        config = replace(config, memory_static_max=memory + size, memory_target=memory + size)
    if growth.vcpus > config.vcpus_at_startup:
        assert_vcpus_fit(growth.vcpus, max(config.vcpus_max, config.vcpus_limit))
        most = max(config.vcpus_max, growth.vcpus)
        config = replace(config, vcpus_at_startup=growth.vcpus, vcpus_max=most)
    return replace(domain, config=config, dimms=domain.dimms + bool(size))


def _apply_tuning(
    config: DomainConfig,
    tuning: SetDomainVcpus | SetDomainMemory | SetDomainScheduler | SetDeviceLimits,
) -> DomainConfig:
    match tuning:
        case SetDomainVcpus(vcpus=vcpus):
            if not 0 < vcpus <= config.vcpus_max:
                raise OperationNotAllowed(
                    f"cannot set {vcpus} VCPUs; the range is 1 to {config.vcpus_max}"
                )
            return replace(config, vcpus_at_startup=vcpus)
        case SetDomainMemory(target=target):
            if not 0 < target <= config.memory_static_max:
                wanted, limit = format_sizes(target, config.memory_static_max)
                raise OperationNotAllowed(
                    f"cannot set the memory to {wanted}; the range is 1 B to {limit}"
                )
            return replace(config, memory_target=target)
        case SetDomainScheduler(params=params):
            int_parameter(params, "weight")
            int_parameter(params, "cap")
            if "mask" in params:
                cpu_map(params["mask"])
            return replace(config, vcpus_params={**config.vcpus_params, **params})
        case SetDeviceLimits(limits=limits):
            return _with_limits(config, limits)


def _with_limits(config: DomainConfig, limits: DeviceLimits) -> DomainConfig:
    """Return the config with these limits changed, and without the limits of missing devices."""
    names = (*(nic.mac for nic in config.nics), *(disk.device for disk in config.disks))
    merged = config.limits | limits
    return replace(config, limits={name: merged[name] for name in names if merged.get(name)})


def _with_disk(disks: tuple[DiskConfig, ...], disk: DiskConfig) -> tuple[DiskConfig, ...]:
    """Return `disks` with `disk` added. Raise OperationNotAllowed if its device is taken.

    A disk that is already attached is not added again.
    """
    existing = next((other for other in disks if other.device == disk.device), None)
    if existing is not None and existing.source != disk.source:
        raise OperationNotAllowed(f"{disk.device} is another disk: {existing.source}")
    return disks if existing else (*disks, disk)


def observe_domain(domain: SimulatedDomain, vendor: str, features: str) -> DomainObservation:
    """Return the state to report for a domain, on a host with this CPU vendor and features.

    A domain without a process reports no memory, VCPUs, console, CPU flags or devices. Its last
    change is reported as `ended`.
    """
    config = domain.config
    is_active = domain.domid >= 0
    disks = tuple(AttachedDisk(device=disk.device, source=disk.source) for disk in config.disks)
    return DomainObservation(
        vm_uuid=config.vm_uuid,
        incarnation=config.incarnation,
        state=domain.state,
        domid=domain.domid,
        memory_actual=config.memory_target if is_active else 0,
        memory_size=config.memory_static_max if is_active and config.memory_limit else 0,
        vcpus=config.vcpus_at_startup if is_active else 0,
        console_vt100="simulated" if is_active else "",
        cpu_flags={"vendor": vendor, "features": features} if is_active else {},
        nics=tuple(nic.mac for nic in config.nics) if is_active else (),
        disks=disks if is_active else None,
        pci_devices=config.pci_devices if is_active else (),
        ended=None if is_active else domain.last_change,
        disk_error=domain.disk_error if domain.state is DomainState.PAUSED else "",
        is_asleep=domain.is_asleep,
    )


def is_stalled(domain: SimulatedDomain) -> bool:
    """Return whether a disk error has paused the domain, and its host can resume it."""
    return bool(domain.disk_error) and domain.state is DomainState.PAUSED and not domain.is_frozen


def guest_info(
    domain: SimulatedDomain | None, incarnation: int, *, has_agent: bool
) -> GuestInfo | None:
    """Return the guest agent's report, or None if the guest is not running or has no agent.

    The report has fixed OS details, the VM's name as the host name, and addresses that derive from
    the MAC addresses.

    The VM's `platform` key vmpool-has-agent determines whether the guest has an agent. `has_agent`
    applies if that key is missing. The result is also None if the domain is paused, asleep or
    another incarnation.
    """
    if domain is None or domain.config.incarnation != incarnation:
        return None
    runs_agent = domain.config.platform.get(HAS_AGENT, str(has_agent).lower()) == "true"
    if domain.state is not DomainState.RUNNING or domain.is_asleep or not runs_agent:
        return None
    return GuestInfo(
        agent_version="8.2.0",
        system={"id": "simulated", "pretty-name": "Simulated Linux", "version-id": "12.1"},
        hostname=domain.config.name_label,
        addresses={nic.mac.lower(): _addresses_for_mac(nic.mac) for nic in domain.config.nics},
    )


def guest_filesystems(
    domain: SimulatedDomain | None, incarnation: int, *, has_agent: bool
) -> tuple[Filesystem, ...] | None:
    """Return a root file system of 10 GiB, or None if `guest_info` returns None.

    The file system is 40% full, or completely full if the `platform` key vmpool-is-full is true.
    """
    if domain is None or guest_info(domain, incarnation, has_agent=has_agent) is None:
        return None
    used_gib = 10 if domain.config.platform.get(IS_FULL) == "true" else 4
    return (Filesystem("/", used_gib << 30, 10 << 30),)


def _addresses_for_mac(mac: str) -> tuple[str, str]:
    """Derive reserved IPv4 and IPv6 test addresses from the last two bytes of a MAC address."""
    end = int(mac.replace(":", "")[-4:], 16)
    return f"198.18.{end >> 8}.{end & 0xFF}", f"2001:db8::{end:x}"


def apply_signal(domain: SimulatedDomain, signal: DomainSignal, *, now: float) -> SimulatedDomain:
    """Return the domain after a SysRq key or a trigger, which arrives at the time `now`.

    The key "b" and the trigger `reset` reboot the guest. The key "o" powers it off, and "c" crashes
    it. The trigger `power` schedules a power-off for `now`, unless one is already scheduled. Other
    signals have no effect.

    Raises:
        OperationNotAllowed: The trigger is `sleep`, and the VM lacks `acpi_s3` or vmpool-has-agent.
        ValueNotSupported: The trigger is `init`.
    """
    key = signal.key if isinstance(signal, SendSysrq) else signal.trigger
    match key:
        case VmTrigger.RESET | "b":
            return after_reboot(domain)
        case VmTrigger.POWER:
            return replace(domain, powers_off_at=domain.powers_off_at or now)
        case "o":
            return after_stop(domain, DomainChange.POWERED_OFF)
        case "c":
            return after_crash(domain)
        case VmTrigger.SLEEP:
            if any(domain.config.platform.get(x) != "true" for x in (ACPI_S3, HAS_AGENT)):
                raise OperationNotAllowed("the guest needs a guest agent and platform:acpi_s3")
            return replace(domain, is_asleep=True)
        case VmTrigger.INIT:
            raise ValueNotSupported("trigger", key, "a simulated machine cannot send an INIT")
        case _:
            return domain


def assert_has_disks(domain: SimulatedDomain, disks: tuple[DiskConfig, ...]) -> None:
    """Check that the domain has a disk with the device name of each of `disks`.

    Raises:
        OperationNotAllowed: A device is missing.
    """
    devices = [disk.device for disk in domain.config.disks]
    if missing := [disk.device for disk in disks if disk.device not in devices]:
        raise OperationNotAllowed(f"the guest has no {missing[0]}")


def assert_has_job_disks(domain: SimulatedDomain, job: DiskJob) -> None:
    """Raise OperationNotAllowed if the domain lacks a disk that a copy, merge or resize needs."""
    if isinstance(job, CopyDisks):
        assert_has_disks(domain, job.targets)
    devices = {disk.device for disk in domain.config.disks}
    if isinstance(job, GrowDisk | MergeDisk) and job.device not in devices:
        raise OperationNotAllowed(f"the guest has no {job.device}")


def shut_down_by_agent(domain: SimulatedDomain, *, at: float) -> SimulatedDomain:
    """Return the domain with its power-off scheduled for `at`, unless it ignores shutdowns."""
    if domain.config.platform.get(IGNORES_SHUTDOWN, "0") != "0":
        return domain
    return replace(domain, powers_off_at=domain.powers_off_at or at)


def press_power_button(domain: SimulatedDomain, *, at: float) -> SimulatedDomain:
    """Return the domain with its power-off scheduled for `at`, unless the guest ignores it.

    A power-off that is already scheduled keeps its time. Every press is counted, even an ignored
    one. The VM's `platform` key vmpool-ignores-shutdown determines how many presses are ignored.
    """
    ignores = domain.config.platform.get(IGNORES_SHUTDOWN, "0")
    domain = replace(domain, presses=domain.presses + 1)
    if ignores == "true" or domain.presses <= int(ignores) or domain.powers_off_at:
        return domain
    return replace(domain, powers_off_at=at)
