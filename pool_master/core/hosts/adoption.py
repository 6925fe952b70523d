"""Adoption: turns libvirt domains that the pool did not create into VMs.

An unknown domain may already be running, and must not be interrupted. The leader first records the
VM together with a start operation. The host executes that operation by taking over the existing
domain. If the host fails to do so or is declared dead, the VM's record is removed and the domain
stays as it was.

Safety: the pending operation prevents any other start of the VM until the host has taken over the
domain. From then on the guest is subject to self-fencing like any other (I12). Whichever component
fails in between, the domain is either outside the pool's control or belongs to a VM (I1).

`VBD.device` has the adopted domain's device names until the next start. Disks are numbered in boot
order, and CD drives follow. If all disks are on SATA, `platform:disk_type` puts new ones there too.
"""

import re
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from pool_master.core.devices.vbd import validate_disk
from pool_master.core.devices.vtpm import assert_can_create_vtpm, created_vtpm
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.log.vtpm_events import VtpmCreated
from pool_master.core.rules.calls import call
from pool_master.core.rules.capacity.placement import (
    allocatable_memory,
    committed_memory,
    config_error,
    memory_needed,
    memory_reserved,
)
from pool_master.core.rules.domains import ALIVE
from pool_master.core.rules.hardware.virtual_hardware import firmware_error
from pool_master.core.rules.hardware.vtpms import choose_vtpm_sr, vtpm_error
from pool_master.core.rules.names import sr_name
from pool_master.core.rules.networks.vifs import DEVICES, new_vif
from pool_master.core.rules.storage.disks import DISKS_MAX, can_access_sr
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import STRING, map_of, operation, shell_call
from pool_master.core.schema.ranges import validate_number, validate_record
from pool_master.core.state import arguments as args
from pool_master.core.state.host import Host
from pool_master.core.state.network import Network, VifConfig
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Sr, VbdConfig, Vdi, VdiConfig
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import PLAIN_CONFIG, Vm, VmConfig
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.live_disks import LIVE_SNAPSHOT_CAPABILITY
from pool_master.core.vm.boot import start_action
from pool_master.core.vm.cloning import new_vbd
from pool_master.core.vm.creation import created_vm, new_vm
from pool_master.core.vm.operations import accept
from pool_master.core.vm.saga import Saga
from shared.limits.names import is_image_format, is_uuid
from shared.limits.ranges import BYTES_RANGE, INCARNATION_RANGE
from shared.protocol.guest_networks import SECURITY_GROUPS
from shared.protocol.messages import CommandFailed, CommandSucceeded, DomainState
from shared.protocol.requests.found_domains import (
    EXACT_HARDWARE,
    HARDWARE,
    FoundDisk,
    FoundDomain,
    FoundNic,
)
from shared.protocol.version import outdated_host_error
from shared.protocol.vtpm import LOCAL_VTPM, VTPM
from shared.xenapi.enums import (
    OnCrashBehaviour,
    OnNormalExit,
    PowerState,
    Role,
    VbdMode,
    VbdType,
    VmOperation,
)
from shared.xenapi.errors import (
    HostNotEnoughFreeMemory,
    HostOffline,
    InvalidValue,
    OperationNotAllowed,
    XenApiError,
)
from shared.xenapi.refs import (
    NULL_VDI,
    HostRef,
    PbdRef,
    PifRef,
    VdiRef,
    VmRef,
    derive,
    derive_ref,
)
from shared.xenapi.virtual_hardware import BIOS_STRING, BIOS_STRINGS, GENERIC_BIOS_STRINGS
from shared.xenapi.vm_keys import CLOUD_INIT

_DRIVE_NAME: Final = re.compile(r"[vsh]d[a-z]{1,3}")
_POWER_STATES: Final = {
    DomainState.RUNNING: PowerState.RUNNING,
    DomainState.PAUSED: PowerState.PAUSED,
}


@call(
    shell_call,
    name="get_unknown_domains",
    returns=map_of(STRING, map_of(STRING, STRING)),
    role=Role.POOL_OPERATOR,
    errors=("CANNOT_CONTACT_HOST",),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetUnknownDomains:
    """vmpool extension: return the host's domains that the pool did not create, by UUID.

    The host is queried for its current domains. Each entry has name_label, power_state and
    `domain`, the description to pass to host.adopt. Three more keys contain one item per line:
    `obstacles` that prevent the adoption, `changes` that take effect at the next start, and
    `directories`, the directories of its disks that are not SRs yet.
    """

    host: HostRef


def is_pool_domain(pool: Pool, found: FoundDomain) -> bool:
    """Return whether the domain has vmpool's metadata and belongs to a VM of this pool."""
    return found.incarnation > 0 and ("VM", found.uuid) in pool.uuids


def describe_unknown_domain(pool: Pool, host: HostRef, found: FoundDomain) -> dict[str, str]:
    """Return the domain's entry in the result of host.get_unknown_domains."""
    directories = dict.fromkeys(
        directory
        for disk in found.disks
        if _sr_at(pool, host, directory := _split_path(disk)[0]) is None
    )
    return {
        "name_label": found.name,
        "power_state": _POWER_STATES.get(found.state, PowerState.HALTED).value,
        "obstacles": "\n".join(_obstacles(pool, host, found)),
        "changes": "\n".join(found.changes),
        "directories": "\n".join(directories),
        "domain": msgspec.json.encode(found).decode(),
    }


@call(operation, role=Role.POOL_OPERATOR, result=created_vm)
def adopt(pool: Pool, context: Context, host: Host, domain: str) -> list[ev.Event]:
    """vmpool extension: turn a domain that the pool did not create into a VM.

    A running guest is not interrupted. `domain` is a description from get_unknown_domains, and the
    domain must not have changed since. The VM gets the domain's UUID. The disks stay in their
    directories, which must be SRs of this host.

    The VM also gets the domain's name, disks, MAC addresses, firmware, memory and VCPUs. A CD drive
    becomes an empty VBD, and an emulated TPM 2.0 becomes a VTPM with its state. The UEFI variables
    are stored in `NVRAM`. Until the next start, `VBD.device` is the domain's own name, such as
    `sda`. See docs/how-to/import-and-export.md#adopt-existing-libvirt-guests.

    The checks are, in order: `INVALID_VALUE ["domain", text]`, HOST_OFFLINE, OPERATION_NOT_ALLOWED
    with the obstacles, firmware and memory as in VM.assert_can_boot_here, and OPERATION_NOT_ALLOWED
    if a disk's directory is not an SR.

    Until the host has marked the domain as managed by vmpool, the VM is Halted with a `start_on` in
    progress. If that step fails, or the host is lost in the meantime, the VM is removed and the
    domain is left unchanged.

    `platform:hardware-xml` preserves the domain's remaining hardware for the VM's later starts, and
    for its clones. It may contain only the elements, attributes and values of an allow-list
    (docs/reference/ranges.md#hardware-xml). The call also sets `platform:exact-hardware=true`, with
    which the guest gets no panic device, guest agent controller or video adapter that its domain
    lacked. The VM then needs a host with the capability `exact-hardware`.
    """
    ref = created_vm(context)
    if ref in pool.vms:
        return []
    try:
        found = msgspec.json.decode(domain, type=FoundDomain)
    except msgspec.MsgspecError as error:
        raise InvalidValue("domain", str(error)) from error
    if not is_uuid(found.uuid):
        raise InvalidValue("domain", found.uuid)
    if not pool.is_reachable(host.ref):
        raise HostOffline(host.ref)
    if obstacles := _obstacles(pool, host.ref, found):
        raise OperationNotAllowed("; ".join(obstacles))
    vm = Vm(ref=ref, uuid=found.uuid, config=_vm_config(pool, found, host, context))
    no_firmware = firmware_error(vm, host)
    no_memory = _memory_error(pool, host.ref, vm, is_running=found.state in ALIVE)
    if refusal := config_error(vm) or no_firmware or no_memory:
        raise refusal
    _validate_numbers(vm.config, found)
    _validate_drive_names(found)
    disks = _disk_events(pool, host.ref, vm, found, context)
    names = (*(disk.device for disk in found.disks), *found.cd_drives)
    new_vdis = [event.vdi for event in disks if isinstance(event, sev.VdiCreated)]
    # Hosts reject old incarnations, so exceed any that they may have seen for this UUID.
    incarnation = max(found.incarnation, pool.sequence) + 1
    return [
        new_vm(context.command_id, vm.config, uuid=vm.uuid),
        *disks,
        *_cd_drive_events(vm, found, context),
        *_vtpm_events(pool, host.ref, vm, found, context),
        *_vif_events(pool, host.ref, vm, found, context),
        accept(
            vm,
            VmOperation.START_ON,
            context,
            host=host.ref,
            incarnation=incarnation,
            arguments=args.Adoption(
                vdis=tuple(new_vdis), devices={str(number): x for number, x in enumerate(names)}
            ),
        ),
    ]


def _validate_numbers(config: VmConfig, found: FoundDomain) -> None:
    """Raise a XenAPI error if a number in the description of a domain to adopt is out of range.

    The check covers the VM's settings, the incarnation and the disk sizes, which all come from the
    client.
    """
    # The host compares the hardware with that of the domain, and filters it at the next start.
    validate_record("VM", with_changes(config, platform={}))
    validate_number("incarnation", found.incarnation, INCARNATION_RANGE)
    for disk in found.disks:
        validate_number("size", (disk.size, disk.taken), BYTES_RANGE)


def _validate_drive_names(found: FoundDomain) -> None:
    """Raise InvalidValue unless the drives have different names of libvirt's form."""
    names = [*(disk.device for disk in found.disks), *found.cd_drives]
    are_distinct = len(dict.fromkeys(names)) == len(names) <= DISKS_MAX
    if not (are_distinct and all(map(_DRIVE_NAME.fullmatch, names))):
        raise InvalidValue("domain", "the names of its drives")


def _undo_if_failed(
    pool: Pool, operation: Operation, _vm: Vm, result: CommandSucceeded | CommandFailed
) -> list[ev.Event]:
    """Return the events that undo the adoption if the host did not take over the domain."""
    if isinstance(result, CommandSucceeded):
        return []
    observed = result.observation
    if observed is not None and observed.incarnation == operation.incarnation:
        return []  # The domain was taken over; only a later step failed.
    return undo_adoption(pool, operation, (result.code, *result.parameters))


def _undo_after_host_loss(pool: Pool, operation: Operation, _vm: Vm) -> list[ev.Event]:
    return undo_adoption(pool, operation, (HostOffline.code, operation.host))


def undo_adoption(pool: Pool, operation: Operation, error_info: tuple[str, ...]) -> list[ev.Event]:
    """Return the events that fail an adoption and remove its VM and new VDI records.

    `error_info` is the task's XenAPI error. The disks' files and the TPM's state stay. The
    result is empty if the operation is not an adoption.
    """
    if not isinstance(operation.arguments, args.Adoption):
        return []
    return [
        ev.TaskFailed(task=operation.task, error_info=error_info),
        ev.VmDestroyed.of(pool.vms[operation.vm]),
        *(sev.VdiForgotten(vdi=disk) for disk in operation.arguments.vdis),
    ]


ADOPTION: Final = Saga(
    steps=(start_action,),
    on_result=_undo_if_failed,
    on_host_lost=_undo_after_host_loss,
    result=lambda operation: f"<value>{operation.vm}</value>",
)


def _obstacles(pool: Pool, host: HostRef, found: FoundDomain) -> list[str]:
    """Return the reasons why the domain cannot be adopted.

    Missing SRs are not listed, because the operator can create them.
    """
    obstacles = list(found.obstacles)
    if ("VM", found.uuid) in pool.uuids:
        obstacles.append("the pool already has a VM with its UUID: use that VM, or delete it")
    for disk in found.disks:
        vdi, sr = _vdi_of(pool, host, disk), _sr_at(pool, host, _split_path(disk)[0])
        if sr is not None and sr.comparison is not None:
            obstacles.append(
                f"the restored pool has not scanned the SR {sr_name(pool, sr)} yet: try again later"
            )
        elif found.incarnation and disk.is_overlay and vdi is None:
            obstacles.append(f"its disk {disk.device} has a backing file: scan its SR first")
        if vdi is not None and (error := _disk_error(pool, vdi, disk)):
            obstacles.append(
                f"its disk {disk.device} is already in the pool ({error}): detach it from the other VM"
            )
    if found.has_tpm and not {VTPM, LOCAL_VTPM}.intersection(pool.hosts[host].capabilities):
        obstacles.append("it has a TPM: install swtpm-tools on the host, and restart vmpool-agent")
    if pool.hosts[host].is_outdated:
        obstacles.append(outdated_host_error(pool.hosts[host].name_label))
    if not all(
        k in BIOS_STRINGS and BIOS_STRING.fullmatch(x) for k, x in found.bios_strings.items()
    ):
        obstacles.append("it has invalid SMBIOS strings: remove them with virsh edit")
    if len(found.nics) > len(DEVICES):
        obstacles.append(f"it has more than {len(DEVICES)} interfaces: remove some with virsh edit")
    obstacles += [
        f"no network of the pool uses {nic.bridge or nic.network}: start it, or choose another with virsh edit"
        for nic in found.nics
        if _network_of(pool, host, nic) is None
    ]
    obstacles += [
        f"the host cannot enforce the default security groups of {network.config.name_label}: update it"
        for nic in found.nics
        if (network := _network_of(pool, host, nic)) and network.config.default_security_groups
        if SECURITY_GROUPS not in pool.hosts[host].capabilities
    ]
    return list(dict.fromkeys(obstacles))


def _memory_error(pool: Pool, host: HostRef, vm: Vm, *, is_running: bool) -> XenApiError | None:
    """Return HOST_NOT_ENOUGH_FREE_MEMORY if the VM does not fit on the host, or else None.

    A running domain is already part of the host's unmanaged memory, and must not count twice.
    """
    needed = memory_needed(vm)
    counted = min(vm.config.memory_static_max, pool.hosts[host].memory_unmanaged)
    taken = committed_memory(pool, host) + memory_reserved(pool, host)
    available = max(0, allocatable_memory(pool, host) + (counted if is_running else 0) - taken)
    fits = needed <= available
    return None if fits else HostNotEnoughFreeMemory(needed=needed, available=available)


def _vm_config(pool: Pool, found: FoundDomain, host: Host, context: Context) -> VmConfig:
    other_config = {"mac_seed": derive(context.command_id, "mac_seed")}
    if found.is_autostarted:
        other_config["auto_poweron"] = "true"
    after_reboot = OnNormalExit.RESTART if found.restarts_after_reboot else OnNormalExit.DESTROY
    after_crash = (
        OnCrashBehaviour.RESTART if found.restarts_after_crash else OnCrashBehaviour.DESTROY
    )
    return with_changes(
        PLAIN_CONFIG,
        name_label=found.name,
        name_description=found.description,
        memory_static_max=found.memory_max,
        memory_dynamic_max=found.memory,
        memory_dynamic_min=found.memory,
        memory_static_min=found.memory,
        VCPUs_max=found.vcpus_max,
        VCPUs_at_startup=found.vcpus,
        actions_after_reboot=after_reboot,
        actions_after_crash=after_crash,
        PV_kernel=found.kernel,
        PV_ramdisk=found.ramdisk,
        PV_args=found.kernel_args,
        PV_bootloader=found.bootloader,
        PV_bootloader_args=found.bootloader_args,
        HVM_boot_policy="" if found.bootloader else "BIOS order",
        HVM_boot_params={
            "order": found.boot_order,
            "firmware": "uefi" if found.has_uefi else "bios",
        },
        platform=_platform(pool, found, host),
        other_config=other_config,
        bios_strings=GENERIC_BIOS_STRINGS | found.bios_strings if found.bios_strings else {},
    )


def _platform(pool: Pool, found: FoundDomain, host: Host) -> dict[str, str]:
    # libvirt starts a domain with more vCPUs than its host has CPUs, so the pool must do so too.
    is_oversized = found.vcpus_max > pool.host_metrics[host.metrics].cpu_count
    is_qemu = LIVE_SNAPSHOT_CAPABILITY in host.capabilities
    return {
        HARDWARE: found.hardware,
        **({EXACT_HARDWARE: "true"} if is_qemu else {}),
        **({CLOUD_INIT: found.cloud_identity} if found.cloud_identity else {}),
        # The guest may lack virtio drivers, so disks that are added later use SATA too.
        **({"disk_type": "sata"} if found.has_sata_disks else {}),
        **({"secureboot": str(found.has_secure_boot).lower()} if found.has_uefi else {}),
        **({"vcpu-unrestricted": "true"} if is_oversized else {}),
    }


# --- disks


def _split_path(disk: FoundDisk) -> tuple[str, str]:
    """Return the directory and the file name of the disk."""
    directory, _, name = disk.source.rpartition("/")
    return directory, name


def _sr_at(pool: Pool, host: HostRef, directory: str) -> Sr | None:
    """Return the SR in this directory of the host, or None if the host can access none."""
    for ref in pool.linked_refs("host.PBDs", host):
        pbd = pool.pbds[PbdRef(ref)]
        sr = pool.srs[pbd.SR]
        is_match = (
            type_of(sr).has_files and type_of(sr).parse(pbd.device_config).location == directory
        )
        if is_match and can_access_sr(pool, host, sr.ref):
            return sr
    return None


def _vdi_of(pool: Pool, host: HostRef, disk: FoundDisk) -> Vdi | None:
    """Return the existing VDI for the disk's file, or None if the pool has none."""
    directory, name = _split_path(disk)
    sr = _sr_at(pool, host, directory)
    vdis = () if sr is None else (pool.vdis[VdiRef(x)] for x in pool.linked_refs("SR.VDIs", sr.ref))
    return next((vdi for vdi in vdis if vdi.location == name), None)


def _disk_error(pool: Pool, vdi: Vdi, disk: FoundDisk) -> str:
    """Return the error code that prevents attaching the VDI to the new VM, or ""."""
    try:
        validate_disk(pool, _vbd_config(VmRef(""), vdi.ref, disk, 0), vdi)
    except XenApiError as error:
        return error.code
    return ""


def _disk_events(
    pool: Pool, host: HostRef, vm: Vm, found: FoundDomain, context: Context
) -> list[ev.Event]:
    """Return the events that create a VBD for each disk, and a VDI for each unknown disk.

    Raises:
        OperationNotAllowed: a disk is not in an SR of the host, or has an unsupported format.
    """
    events: list[ev.Event] = []
    for number, disk in enumerate(found.disks):
        if not is_image_format(disk.format):
            raise OperationNotAllowed(
                f"disk {disk.device} has the unsupported format {disk.format}"
            )
        sr = _sr_at(pool, host, _split_path(disk)[0])
        if sr is None:
            raise OperationNotAllowed(
                f"{_split_path(disk)[0]} is not an SR of this host; create the SR first"
            )
        known = _vdi_of(pool, host, disk)
        created = (
            [] if known else [_new_vdi(pool, sr, f"{found.name} {disk.device}", disk, context)]
        )
        vdi = known.ref if known else created[0].vdi
        config = _vbd_config(vm.ref, vdi, disk, number)
        events += [*created, new_vbd(context.command_id, number, config)]
    return events


def _new_vdi(
    pool: Pool, sr: Sr, name_label: str, disk: FoundDisk, context: Context
) -> sev.VdiCreated:
    """Return the event that creates the VDI of an adopted disk.

    A file that is already named UUID.FORMAT keeps its name. Any other file is assigned a new name
    of that form.
    """
    name, purpose = _split_path(disk)[1], f"VDI/{disk.device}"
    stem, _, extension = name.rpartition(".")
    has_name = is_uuid(stem) and extension == disk.format
    uuid = derive(context.command_id, purpose)
    return sev.VdiCreated(
        vdi=VdiRef(derive_ref(context.command_id, purpose)),
        uuid=stem if has_name and ("VDI", stem) not in pool.uuids else uuid,
        config=VdiConfig(
            SR=sr.ref,
            virtual_size=disk.size,
            name_label=name_label,
            name_description="" if has_name else f"formerly {name}",
            sharable=disk.is_sharable,
        ),
        location=name if has_name else f"{uuid}.{disk.format}",
        format=disk.format,
        physical_utilisation=disk.taken,
        is_found=True,
    )


def _vbd_config(vm: VmRef, vdi: VdiRef, disk: FoundDisk, number: int) -> VbdConfig:
    return VbdConfig(
        VM=vm,
        VDI=vdi,
        userdevice=str(number),
        bootable=number == 0,
        mode=VbdMode.RO if disk.read_only else VbdMode.RW,
        type=VbdType.DISK,
        empty=False,
    )


def _cd_drive_events(vm: Vm, found: FoundDomain, context: Context) -> list[ev.Event]:
    """Return the events that create an empty VBD for each CD drive, numbered after the disks."""
    numbers = range(len(found.disks), len(found.disks) + len(found.cd_drives))
    drive = partial(VbdConfig, VM=vm.ref, VDI=NULL_VDI, mode=VbdMode.RO, type=VbdType.CD)
    return [
        new_vbd(context.command_id, x, drive(userdevice=str(x), bootable=False, empty=True))
        for x in numbers
    ]


def _vtpm_events(
    pool: Pool, host: HostRef, vm: Vm, found: FoundDomain, context: Context
) -> list[ev.Event]:
    """Return the event that creates the VTPM of a domain with a TPM. The host stores its state.

    Raises:
        XenApiError: the host cannot store the state, or has yet to delete that of an earlier VM.
    """
    if not found.has_tpm:
        return []
    assert_can_create_vtpm(pool, vm.uuid)
    srs = [sr.ref for x in found.disks if (sr := _sr_at(pool, host, _split_path(x)[0]))]
    vtpm, sr_uuid = created_vtpm(context), choose_vtpm_sr(pool, srs)
    if error := vtpm_error(pool, with_changes(vm, VTPMs=(vtpm,)), host, srs, sr_uuid):
        raise error
    uuid = derive(context.command_id, "VTPM")
    return [VtpmCreated(vtpm=vtpm, uuid=uuid, vm=vm.ref, sr_uuid=sr_uuid, has_state=True)]


# --- network interfaces


def _network_of(pool: Pool, host: HostRef, nic: FoundNic) -> Network | None:
    """Return the pool network that the NIC is connected to on this host, or None.

    Only networks with an attached PIF on the host count.
    """
    for ref in pool.linked_refs("host.PIFs", host):
        pif = pool.pifs[PifRef(ref)]
        network = pool.networks[pif.network]
        is_match = (
            network.config.bridge == nic.bridge
            if nic.bridge
            else pif.libvirt_network == nic.network
        )
        if is_match and pif.currently_attached:
            return network
    return None


def _vif_events(
    pool: Pool, host: HostRef, vm: Vm, found: FoundDomain, context: Context
) -> list[ev.Event]:
    events: list[ev.Event] = []
    for number, nic in enumerate(found.nics):
        network = _network_of(pool, host, nic)
        assert network is not None
        config = VifConfig(
            device=str(number),
            network=network.ref,
            VM=vm.ref,
            MAC=nic.mac,
            MTU=network.config.MTU,
            disconnected=nic.is_disconnected,
            security_groups=network.config.default_security_groups,
        )
        events.append(new_vif(context.command_id, config))
    return events
