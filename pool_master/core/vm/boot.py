"""VM.start, VM.start_on and reboots, which boot a new domain with the current settings."""

from dataclasses import replace
from functools import partial
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.devices.boot_disks import bootable_disks
from pool_master.core.ha.desired_state import decide_always_run_for_operation
from pool_master.core.ha.overcommit import guard_failover_plan, place_within_plan
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.vm_operations import (
    assert_vm_operation_allowed,
    operation_error,
)
from pool_master.core.rules.calls import call
from pool_master.core.rules.capacity.balloons import balloon_share, balloon_target, is_dynamic
from pool_master.core.rules.capacity.placement import boot_error, choose_host
from pool_master.core.rules.device_addresses import boot_addresses
from pool_master.core.rules.device_limits import boot_limits
from pool_master.core.rules.domains import stale_domain_event
from pool_master.core.rules.hardware.compatibility import (
    common_cpu,
    common_enlightenments,
    machine_version,
    with_offered_machine_type,
)
from pool_master.core.rules.hardware.pci import VM_IS_MIGRATING, claim_devices, pci_assignments
from pool_master.core.rules.hardware.rtc import platform_at_boot
from pool_master.core.rules.hardware.sizes import memory_limit, resize_events, resized, vcpus_limit
from pool_master.core.rules.hardware.usb import usb_devices_of, usb_error
from pool_master.core.rules.hardware.virtual_hardware import cpu_level, uefi_config
from pool_master.core.rules.hardware.vtpms import has_vtpm_state, vtpm_incarnation_min
from pool_master.core.rules.networks.address_conflicts import conflict_error
from pool_master.core.rules.networks.vifs import network_error, nics_on, vifs_of
from pool_master.core.rules.scheduling.affinity import is_migrating
from pool_master.core.rules.storage.disks import (
    attach_error,
    can_access_sr,
    device_names,
    disks_of,
    media_error,
    srs_of_vm,
    vdi_in,
)
from pool_master.core.rules.storage.lost_disks import lost_disk_error
from pool_master.core.schema.datamodel import operation
from pool_master.core.schema.default_records import BOOT_ORDER_DEFAULT
from pool_master.core.state import arguments as args
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm, generation_uuid
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.disk_configs import (
    boot_images,
    disk_configs,
    storage_without_login,
    vtpm_storage,
)
from pool_master.core.vm.metadata_cache import with_metadata_cache, without_metadata_cache
from pool_master.core.vm.operations import accept, cancel_preempted, host_for_operation
from pool_master.core.vm.resizing import postponed_size_alert, size_for_reboot
from pool_master.core.vm.saga import Saga, fail_on_host_loss
from pool_master.core.vm.shutdown import SHUTDOWN_TIMEOUT_S
from shared.protocol.codec import EPOCH
from shared.protocol.messages import DomainConfig, RestartDomain, StartDomain, UefiConfig
from shared.protocol.requests.found_domains import HARDWARE
from shared.xenapi.enums import OnNormalExit, PowerState, Role, VmOperation
from shared.xenapi.errors import (
    HaOperationWouldBreakFailoverPlan,
    PciDeviceUnavailable,
    VmIncompatibleWithThisHost,
    VmRequiresSr,
    XenApiError,
)
from shared.xenapi.refs import HostRef
from shared.xenapi.virtual_hardware import GENERIC_BIOS_STRINGS

# The errors that a host reports if it cannot create a domain.
BOOT_FAILURES: Final = (
    "BOOTLOADER_FAILED",
    "DOMAIN_BUILDER_ERROR",
    "FAILED_TO_START_EMULATOR",
    "PCI_DEVICE_IN_USE",
    "PCI_DEVICE_MISSING",
    "PCI_DEVICE_UNAVAILABLE",
    "SR_BACKEND_FAILURE",
    "UNKNOWN_BOOTLOADER",
)
REBOOT_ERRORS: Final = (VmIncompatibleWithThisHost.code, HaOperationWouldBreakFailoverPlan.code)


@call(operation, operation=VmOperation.START, role=Role.VM_OPERATOR, errors=BOOT_FAILURES)
def start(pool: Pool, context: Context, vm: Vm, start_paused: bool, force: bool) -> list[ev.Event]:
    """Start the specified VM on a host that the pool chooses. The VM must be Halted.

    `force` is ignored.

    The VM becomes Running, or Paused with `start_paused`. Each of these steps narrows down the
    hosts:

    1. Hosts that fail VM.assert_can_boot_here are excluded. Of the others, those with the mildest
       conditions remain (docs/how-to/runbook/host-degraded.md). Hosts that lack the VM's machine
       type, or the GRUB image for its `PV_bootloader`, are avoided.
    2. The host in `affinity` is chosen if it is a candidate. Otherwise the first candidate in
       `other_config:preferred-hosts` is chosen.
    3. If the VM is in groups, the hosts remain that have the fewest members of its anti-affinity
       groups and the most members of its affinity groups.
    4. The hosts with the lowest CPU load remain. The load is the last measured usage of the host's
       VMs, plus all VCPUs of VMs that have not been measured yet. It is rounded down to multiples
       of 20% of the host's CPUs. If the chosen host would break the failover plan, the choice is
       repeated with multiples of 100%.
    5. The n remaining hosts are sorted by free memory in descending order, and number ⌊n·u²⌋ is
       chosen, where u is a random number in [0, 1). This spreads concurrent starts over the best
       hosts.

    `other_config:allowed-hosts` restricts the VM to the listed hosts. Like `preferred-hosts`, it is
    a comma-separated list of host UUIDs.

    If no host remains, the call fails with the error that is closest to success, in this order: a
    condition, memory, CPU count, a busy PCI device, SR, a missing USB or PCI device, another
    incompatibility, hardware version. If none of these applies, the error is NO_HOSTS_AVAILABLE.
    Finally, the start must not break the failover plan. A start that finds a locked disk fails with
    `SR_BACKEND_FAILURE [DISK_LOCKED, image, message]`
    (docs/how-to/storage.md#locked-disks-after-a-host-failure).

    Restarts and evacuations choose hosts by the same rules, but round the load down to multiples of
    100%. Restarts count all VCPUs regardless of their load, so that the failover plan stays valid.
    """
    return _start(pool, context, vm, host=None, is_paused=start_paused)


@call(operation, operation=VmOperation.START_ON, role=Role.VM_POWER_ADMIN, errors=BOOT_FAILURES)
def start_on(
    pool: Pool, context: Context, vm: Vm, *, host: Host, start_paused: bool, force: bool
) -> list[ev.Event]:
    """Start the specified VM on a particular host. The VM must be Halted.

    `force` is ignored. The host must pass VM.assert_can_boot_here. The VM becomes Running, or
    Paused with `start_paused`.
    """
    return _start(pool, context, vm, host=host, is_paused=start_paused)


def _start(
    pool: Pool, context: Context, vm: Vm, *, host: Host | None, is_paused: bool
) -> list[ev.Event]:
    """Return the events that apply a halted VM's pending size, and start it on `host` or any host.

    If the new size is refused, or the failover plan has no room for it, the VM starts with its old
    size. The change then stays pending, and an alert reports the reason.
    """
    kind = VmOperation.START if host is None else VmOperation.START_ON
    if conflict := operation_error(vm, kind) or conflict_error(pool, vm):
        raise conflict
    alerts = []
    if vm.pending_size:
        draft = Draft(pool, context)
        draft.add(*resize_events(vm, vm.pending_size))
        try:
            started = _start_as_configured(
                draft.pool, context, draft.pool.vms[vm.ref], host=host, is_paused=is_paused
            )
            return guard_failover_plan(pool, [*draft.events, *started], context)
        except XenApiError as error:
            alerts.append(postponed_size_alert(vm, error, context))
    return [*_start_as_configured(pool, context, vm, host=host, is_paused=is_paused), *alerts]


def _start_as_configured(
    pool: Pool, context: Context, vm: Vm, *, host: Host | None, is_paused: bool
) -> list[ev.Event]:
    bare = without_metadata_cache(pool, context, vm)
    if host is None:
        started = _accept_start_anywhere(bare, context, bare.vms[vm.ref], is_paused=is_paused)
    else:
        started = accept_start_on(bare, context, bare.vms[vm.ref], host, is_paused=is_paused)
    return with_metadata_cache(pool, context, vm, started)


def _accept_start_anywhere(
    pool: Pool, context: Context, vm: Vm, *, is_paused: bool
) -> list[ev.Event]:
    """Validate VM.start with the VM's current settings, and return its events."""
    assert_vm_operation_allowed(vm, VmOperation.START)
    if error := attach_error(pool, vm) or lost_disk_error(vm):
        raise error

    def start_on_host(host: HostRef) -> list[ev.Event]:
        accepted = _accept_start(
            pool, vm, VmOperation.START, context, host=host, is_paused=is_paused
        )
        return guard_failover_plan(
            pool, [accepted, *decide_always_run_for_operation(vm, VmOperation.START)], context
        )

    return place_within_plan(partial(choose_host, pool, vm, context.chance), start_on_host)


def accept_start_on(
    pool: Pool, context: Context, vm: Vm, host: Host, *, is_paused: bool = False
) -> list[ev.Event]:
    """Validate VM.start_on, and return its events. The failover plan is not checked.

    The events accept the start and, for the restart priority `restart`, set `ha_always_run`.

    Raises:
        XenApiError: the VM cannot start on this host.
    """
    if error := operation_error(vm, VmOperation.START_ON):
        raise error
    if error := attach_error(pool, vm) or lost_disk_error(vm) or boot_error(pool, vm, host.ref):
        raise error
    accepted = _accept_start(
        pool, vm, VmOperation.START_ON, context, host=host.ref, is_paused=is_paused
    )
    return [accepted, *decide_always_run_for_operation(vm, VmOperation.START_ON)]


def _accept_start(
    pool: Pool, vm: Vm, kind: VmOperation, context: Context, *, host: HostRef, is_paused: bool
) -> ev.OperationAccepted:
    """Return the event that accepts a start of the VM's next incarnation on `host`."""
    return accept(
        vm,
        kind,
        context,
        host=host,
        incarnation=vm.last_incarnation + 1,
        arguments=args.Start(start_paused=is_paused),
        pci_claims=claim_devices(pool, vm, host),
    )


def accept_restart(pool: Pool, vm: Vm, host: HostRef, context: Context) -> ev.OperationAccepted:
    """Return the event that accepts an automatic restart of the VM on `host`.

    The pool restarts VMs for actions_after_shutdown, actions_after_crash and high availability. One
    report or host failure can restart several VMs, so each restart gets its own task. The host must
    have the VM's PCI devices.
    """
    assert not vm.awaits_manual_start, "only a user makes the first start of a restored VM (I50)"
    context = replace(
        context,
        command_id=f"{context.command_id}/{vm.uuid}",
        label=f"restart of {vm.config.name_label}",
    )
    return _accept_start(pool, vm, VmOperation.START_ON, context, host=host, is_paused=False)


@call(
    operation,
    operation=VmOperation.CLEAN_REBOOT,
    role=Role.VM_OPERATOR,
    errors=("VM_SHUTDOWN_TIMEOUT", *REBOOT_ERRORS),
)
def clean_reboot(pool: Pool, context: Context, vm: Vm) -> list[ev.Event]:
    """Attempt to cleanly reboot the specified VM. The VM must be Running.

    The guest runs in a new domain on the same host. The timeout is that of VM.clean_shutdown. The
    call first checks the disks (VDI_MISSING, VDI_READONLY, VDI_IN_USE), and that the host still has
    the VM's networks.
    """
    # The VM gets a new incarnation.
    return _accept_reboot(pool, vm, VmOperation.CLEAN_REBOOT, context)


@call(
    operation,
    operation=VmOperation.HARD_REBOOT,
    role=Role.VM_OPERATOR,
    errors=REBOOT_ERRORS,
)
def hard_reboot(pool: Pool, context: Context, vm: Vm) -> list[ev.Event]:
    """Stop the specified VM without a clean shutdown, and restart it immediately.

    The guest runs in a new domain on the same host. The checks are those of VM.clean_reboot. The
    call cancels or waits for other operations as VM.hard_shutdown does, except that it cancels no
    `hard_reboot`. If the guest has stopped in the meantime, the call starts the VM.
    """
    return _accept_reboot(pool, vm, VmOperation.HARD_REBOOT, context)


def _accept_reboot(pool: Pool, vm: Vm, kind: VmOperation, context: Context) -> list[ev.Event]:
    """Validate a reboot, and return the events that accept it and cancel preempted operations.

    Raises:
        XenApiError: the VM cannot reboot now, or its devices would prevent a boot on its host.
    """
    host = host_for_operation(pool, vm, kind)
    # Check before the guest is stopped, because devices that were added since its boot may prevent
    # it from booting on this host.
    if error := (
        attach_error(pool, vm)
        or media_error(pool, vm)
        or network_error(pool, vm, host)
        or usb_error(pool, vm, host)
        or conflict_error(pool, vm, (x for x in vifs_of(pool, vm.ref) if not x.currently_attached))
    ):
        raise error
    for vbd in disks_of(pool, vm):
        if not can_access_sr(pool, host, sr := vdi_in(pool, vbd).config.SR):
            raise VmRequiresSr(vm.ref, sr)
    if (claims := claim_devices(pool, vm, host)) and is_migrating(vm):
        # The reboot would follow the guest to the destination, but the devices are on this host.
        raise PciDeviceUnavailable(claims[0].device.address, VM_IS_MIGRATING, "")
    size, alerts = size_for_reboot(pool, vm, context)
    arguments, incarnation = args.Reboot(size=size) if size else None, vm.last_incarnation + 1
    accepted = accept(
        vm,
        kind,
        context,
        host=host,
        incarnation=incarnation,
        arguments=arguments,
        pci_claims=claims,
    )
    return [*cancel_preempted(pool, vm, kind), accepted, *alerts]


# --- Steps of an accepted operation


def start_action(pool: Pool, operation: Operation, vm: Vm) -> StartDomain:
    """Return the host action that starts the VM."""
    assert isinstance(operation.arguments, args.Start)
    config = domain_config(pool, vm, operation)
    return StartDomain(config=config, start_paused=operation.arguments.start_paused)


def _restart_action(pool: Pool, operation: Operation, vm: Vm) -> RestartDomain:
    is_clean = operation.kind is VmOperation.CLEAN_REBOOT
    if isinstance(operation.arguments, args.Reboot):
        vm = with_changes(vm, config=resized(vm.config, operation.arguments.size))
    config = domain_config(pool, vm, operation)
    return RestartDomain(config=config, clean=is_clean, timeout_s=SHUTDOWN_TIMEOUT_S)


def _handle_host_loss(pool: Pool, operation: Operation, vm: Vm) -> list[ev.Event]:
    """Fail the operation, and mark the domain as stale because the host may have booted it."""
    return fail_on_host_loss(pool, operation, vm, stale_domain_event(operation, vm))


START: Final = Saga(
    operations=(VmOperation.START, VmOperation.START_ON),
    steps=(start_action,),
    on_host_lost=_handle_host_loss,
)
REBOOT: Final = Saga(
    operations=(VmOperation.CLEAN_REBOOT, VmOperation.HARD_REBOOT),
    steps=(_restart_action,),
    on_host_lost=_handle_host_loss,
)


def domain_config(pool: Pool, vm: Vm, operation: Operation) -> DomainConfig:
    """Return the configuration from which the operation's host defines the VM's domain.

    With dynamic memory, the memory target is the VM's share of the host's memory.
    """
    config, host = vm.config, pool.hosts[operation.host]
    images = boot_images(pool, vm.ref, operation.host)
    task = pool.tasks.get(operation.task)  # The simulator restores guests without a task.
    started_at = task.created if task else EPOCH
    # Computing the share iterates over all guests of the host, so skip it if possible.
    share = balloon_share(pool, operation.host) if is_dynamic(config) else 0
    return DomainConfig(
        vm_uuid=vm.uuid,
        vm_ref=vm.ref,
        limits=boot_limits(pool, vm.ref, device_names(pool, vm.ref)),
        name_label=config.name_label,
        incarnation=operation.incarnation,
        memory_static_max=config.memory_static_max,
        memory_target=balloon_target(vm, share),
        vcpus_max=config.VCPUs_max,
        vcpus_at_startup=config.VCPUs_at_startup,
        memory_limit=memory_limit(config, pool.hosts.values()),
        vcpus_limit=vcpus_limit(config),
        vcpus_params=config.VCPUs_params,
        kernel=config.PV_kernel,
        ramdisk=config.PV_ramdisk,
        kernel_args=config.PV_args,
        # XenAPI: a VM without an HVM boot policy is paravirtual.
        bootloader="" if config.HVM_boot_policy else config.PV_bootloader,
        bootloader_args=config.PV_bootloader_args,
        boot_order=config.HVM_boot_params.get("order", BOOT_ORDER_DEFAULT),
        actions_after_shutdown=config.actions_after_shutdown,
        # Disks that are reset at each boot need a new domain, which the pool starts afterwards.
        actions_after_reboot=OnNormalExit.DESTROY if images else config.actions_after_reboot,
        actions_after_crash=config.actions_after_crash,
        platform=platform_at_boot(pool, with_offered_machine_type(config, host), started_at),
        bios_strings=_customized_bios_strings(config.bios_strings),
        nics=nics_on(pool, vm, operation.host),
        disks=disk_configs(pool, vm.ref, operation.host),
        has_vtpm=bool(vm.VTPMs),
        vtpm_storage=vtpm_storage(pool, vm, operation.host),
        has_vtpm_state=has_vtpm_state(pool, vm),
        vtpm_incarnation_min=vtpm_incarnation_min(pool, vm),
        adopts=isinstance(operation.arguments, args.Adoption),
        uefi=_uefi_config(pool, vm, host),
        machine_version=machine_version(config, host, pool.hosts.values()),
        boot_disks=bootable_disks(pool, vm),
        cpu=common_cpu(host, _hosts_with_level(pool, cpu_level(config))),
        hyperv=common_enlightenments(vm, pool.hosts.values()),
        generation=generation_uuid(config.generation_id),
        boot_images=images,
        usb_devices=usb_devices_of(pool, vm),
        pci_devices=pci_assignments(pool, operation.pci_claims),
        addresses=boot_addresses(pool, vm),
        drive_numbers=_drive_numbers(pool, vm) if config.platform.get(HARDWARE) else {},
    )


def _hosts_with_level(pool: Pool, level: str) -> list[Host]:
    """Return the hosts with a CPU level. The others must not lower the guest's baseline CPU."""
    return [x for x in pool.hosts.values() if not level or level in x.capabilities]


def _uefi_config(pool: Pool, vm: Vm, host: Host) -> UefiConfig | None:
    """Return `uefi_config`, with the SRs in which a failed host may have left newer variables."""
    uefi = uefi_config(vm, host)
    if uefi is None or not vm.unreported_incarnation or vm.power_state is not PowerState.HALTED:
        return uefi
    refs = dict.fromkeys(srs_of_vm(pool, vm.ref, with_media=False))
    srs = tuple(filter(None, (storage_without_login(pool, ref, host.ref) for ref in refs)))
    return with_changes(uefi, copy_srs=srs, copy_incarnation=vm.unreported_incarnation)


def _drive_numbers(pool: Pool, vm: Vm) -> dict[str, int]:
    names = device_names(pool, vm.ref)
    return {name: int(pool.vbds[vbd].config.userdevice) for vbd, name in names.items()}


def _customized_bios_strings(strings: dict[str, str]) -> dict[str, str]:
    """Return the strings that differ from XenServer's. The hypervisor supplies its own defaults."""
    return {key: text for key, text in strings.items() if text != GENERIC_BIOS_STRINGS.get(key)}
