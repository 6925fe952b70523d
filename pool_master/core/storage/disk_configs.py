"""Builds the SR and disk configurations that are sent to a host's agent."""

from typing import Final

from msgspec.structs import replace

from pool_master.core.rules.hardware.vtpms import (
    find_vtpm_sr,
    has_vtpm_state,
    target_sr_uuid,
    vtpm_incarnation_min,
    vtpms_of,
)
from pool_master.core.rules.networks.vifs import needs_policy, nics_on
from pool_master.core.rules.storage.disks import (
    backing_locations,
    can_access_sr,
    device_names,
    has_no_disk,
    inaccessible_media,
    is_reset_for,
    pbd_of,
    vbds_of_vm,
)
from pool_master.core.rules.storage.relocated import hosts_with_outdated_storage, relocated_sr_uuid
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vbd, Vdi
from pool_master.core.state.vm import Vm
from shared.limits.ranges import SPACE_RESERVE_RANGE
from shared.protocol.migration import IncomingVmPermit
from shared.protocol.storage import DiskConfig, DiskSpec, StorageConfig
from shared.protocol.vtpm import ReadVtpm
from shared.storage.disk_names import boot_image
from shared.storage.luns import CHAP_PASSWORD, CHAP_SECRET, CHAP_USER
from shared.storage.sr_types import QCOW2, RAW
from shared.xenapi.enums import VbdMode
from shared.xenapi.refs import HostRef, SrRef, VmRef
from shared.xenapi.virtual_hardware import has_version_2_devices

_LOGIN: Final = (CHAP_USER, CHAP_PASSWORD, CHAP_SECRET)

# Guests mount their disks by this name.
# Value that guests see: do not reword.
_DISK_NAME: Final = "vmpool-disk-{}"


def storage_config(pool: Pool, ref: SrRef, host: HostRef) -> StorageConfig | None:
    """Return the configuration with which a host accesses an SR, or None without a PBD."""
    sr, pbd = pool.srs.get(ref), pbd_of(pool, ref, host)
    if sr is None or pbd is None:
        return None
    return StorageConfig(
        sr_uuid=sr.uuid,
        type=sr.type,
        shared=sr.shared,
        device_config=pbd.device_config,
        space_reserve=SPACE_RESERVE_RANGE.clamp(sr.space_reserve),
    )


def vtpm_storage(pool: Pool, vm: Vm, host: HostRef, target: str = "") -> StorageConfig | None:
    """Return the SR that holds the VM's TPM state, or None if no SR does.

    With `target`, the result is the location to which the state moves.
    """
    vtpm = next((pool.vtpms[ref] for ref in vtpms_of(pool, vm) if ref in pool.vtpms), None)
    if vtpm is None:
        return None
    return vtpm_sr_config(pool, target_sr_uuid(target or vtpm.sr_uuid), host, vtpm.uuid)


def vtpm_read(pool: Pool, vm: Vm, host: HostRef) -> ReadVtpm:
    """Return the request with which the host reads the current TPM state of a VM or snapshot."""
    return ReadVtpm(
        vm_uuid=vm.uuid,
        storage=vtpm_storage(pool, vm, host),
        has_state=has_vtpm_state(pool, vm),
        incarnation_min=vtpm_incarnation_min(pool, vm),
    )


def vtpm_sr_config(pool: Pool, sr_uuid: str, host: HostRef, vtpm_uuid: str) -> StorageConfig | None:
    """Return the configuration of an SR for the state of a VTPM, or None if `sr_uuid` is "".

    An SR that the host has not plugged has no type. The host then fails to read the state, instead
    of looking in its VTPM directory and finding an empty TPM. The same happens if that directory is
    at the former location of a relocated SR.

    Where guests' processes can read the state, the VTPM's UUID encrypts it. It must therefore never
    appear in a domain's definition or in an SR (docs/design/guests.md#tpm-state).
    """
    if not sr_uuid and host in hosts_with_outdated_storage(pool):
        return StorageConfig(sr_uuid=relocated_sr_uuid(pool, host), type="")
    if not sr_uuid:
        return None
    ref = find_vtpm_sr(pool, sr_uuid)
    storage = storage_config(pool, ref, host) if can_access_sr(pool, host, ref) else None
    if storage is None:
        return StorageConfig(sr_uuid=sr_uuid, type="")
    return replace(storage, vtpm_key=vtpm_uuid if type_of(pool.srs[ref]).is_open_to_guests else "")


def disk_configs(pool: Pool, vm: VmRef, host: HostRef) -> tuple[DiskConfig, ...]:
    """Return the configuration of a VM's disks and drives on a host, in device order."""
    names = device_names(pool, vm)
    return tuple(
        disk_config(
            pool,
            vbd,
            None if has_no_disk(vbd) else pool.vdis.get(vbd.config.VDI),
            host,
            names[vbd.ref],
        )
        for vbd in vbds_of_vm(pool, vm)
    )


def boot_images(pool: Pool, vm: VmRef, host: HostRef) -> tuple[DiskSpec, ...]:
    """Return the specifications of the temporary overlays for a VM's next boot.

    The guest writes to these overlays instead of the disks whose `on_boot` is `reset`.
    """
    specs = []
    for vbd in vbds_of_vm(pool, vm):
        vdi = pool.vdis.get(vbd.config.VDI)
        if vdi is not None and is_reset_for(vdi, vbd):
            storage = storage_config(pool, vdi.config.SR, host)
            assert storage is not None
            specs.append(
                DiskSpec(
                    storage=storage,
                    name=boot_image(vdi.location),
                    size=vdi.config.virtual_size,
                    source=vdi.location,
                    source_format=vdi.format,
                    source_storage=storage,
                    base=vdi.location,
                )
            )
    return tuple(specs)


def saved_disks(pool: Pool, vm: VmRef, host: HostRef) -> tuple[DiskConfig, ...]:
    """Return the configuration of a suspended VM's attached disks on a host.

    The device names are those that the saved guest knows.
    """
    return tuple(
        disk_config(pool, vbd, pool.vdis.get(vbd.config.VDI), host, vbd.device)
        for vbd in vbds_of_vm(pool, vm)
        if vbd.currently_attached
    )


def incoming_vm_permit(
    pool: Pool, vm: Vm, host: HostRef, *, source: str = "", disks: tuple[DiskConfig, ...] = ()
) -> IncomingVmPermit:
    """Return the files and networks that an incoming guest may use on a host.

    The host needs this permit if it receives the domain definition from elsewhere, as in a
    migration. `source` is the address of the source host. `disks` are permitted in addition to the
    VM's own.
    """
    sources = [disk.source for disk in (*disks, *disk_configs(pool, vm.ref, host))]
    files = (*sources, vm.config.PV_kernel, vm.config.PV_ramdisk)
    networks = [name for nic in nics_on(pool, vm, host) for name in (nic.bridge, nic.network)]
    return IncomingVmPermit(
        vm_uuid=vm.uuid,
        vm_ref=vm.ref,
        source=source,
        files=tuple(dict.fromkeys(file for file in files if file)),
        networks=tuple(dict.fromkeys(name for name in networks if name)),
        needs_policy=needs_policy(pool, vm.ref),
    )


def drives_to_eject(pool: Pool, vm: Vm, host: HostRef) -> tuple[DiskConfig, ...]:
    """Return the attached drives whose CDs `host` cannot access, configured as empty."""
    vbds = (vbd for vbd in inaccessible_media(pool, vm.ref, [host]) if vbd.currently_attached)
    return tuple(disk_config(pool, vbd, None, host, vbd.device) for vbd in vbds)


def disk_config(pool: Pool, vbd: Vbd, vdi: Vdi | None, host: HostRef, device: str) -> DiskConfig:
    """Return the configuration of one disk or drive for a domain on a host.

    `vdi` is None for an empty drive. `device` is the device name in the domain. For a disk that is
    reset on boot, the source is its temporary overlay. The source is "" if the host has no PBD for
    the disk's SR.
    """
    pbd = None if vdi is None else pbd_of(pool, vdi.config.SR, host)
    sr = None if vdi is None else pool.srs.get(vdi.config.SR)
    config = type_of(sr).parse(pbd.device_config, sr.uuid) if sr and pbd else None
    is_reset = vdi is not None and is_reset_for(vdi, vbd)
    location = "" if vdi is None else vdi.location
    layers = backing_locations(pool, vdi) if vdi else ()
    if is_reset:
        location, layers = boot_image(location), (location, *layers)
    return DiskConfig(
        device=device,
        source=f"{config.location}/{location}" if config else "",
        format=QCOW2 if is_reset else vdi.format if vdi else RAW,
        read_only=vbd.config.mode is VbdMode.RO,
        is_cdrom=vbd.appears_as_cd,
        is_shared=sr is not None and sr.shared,
        is_sharable=vdi is not None and vdi.config.sharable,
        network_access=config.network_access if config else None,
        layers=layers,
        serial=_serial(pool, vbd),
        storage=_storage_to_activate(pool, vdi, host) if vdi else None,
    )


def needs_activation(pool: Pool, vm: VmRef) -> bool:
    """Return whether a host must activate one of the VM's attached disks before it can open it."""
    vdis = (pool.vdis.get(vbd.config.VDI) for vbd in vbds_of_vm(pool, vm) if vbd.currently_attached)
    return any(type_of(pool.srs[vdi.config.SR]).needs_activation for vdi in vdis if vdi)


def _storage_to_activate(pool: Pool, vdi: Vdi, host: HostRef) -> StorageConfig | None:
    """Return the configuration of the disk's SR if its disks need activation, otherwise None."""
    storage = storage_without_login(pool, vdi.config.SR, host)
    return storage if storage is not None and storage.kind.needs_activation else None


def storage_without_login(pool: Pool, ref: SrRef, host: HostRef) -> StorageConfig | None:
    """Return `storage_config` for an SR that is plugged, in a form that hosts may store anywhere."""
    if (storage := storage_config(pool, ref, host)) is None:
        return None
    settings = {key: value for key, value in storage.device_config.items() if key not in _LOGIN}
    return replace(storage, device_config=settings)


def _serial(pool: Pool, vbd: Vbd) -> str:
    """Return a disk's serial number; "" for a CD drive and for hardware version 1.

    It derives from the device number, which every copy of the VM preserves, unlike any UUID.
    """
    vm = pool.vms.get(vbd.config.VM)
    if vm is None or vbd.appears_as_cd or not has_version_2_devices(vm.config.platform):
        return ""
    return _DISK_NAME.format(vbd.config.userdevice)
