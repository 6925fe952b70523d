"""The firmware and virtual hardware that a VM's settings select, and which hosts provide them.

As in XenServer, `platform:secureboot` has no effect with a BIOS, and "auto" enables Secure Boot if
the host has the keys for it.
"""

import re
from typing import Final

from pool_master.core.state.host import Host
from pool_master.core.state.vm import Vm, VmConfig, platform_has
from shared.hardware.device_addresses import I440FX
from shared.protocol.messages import UefiConfig
from shared.xenapi.enums import SecurebootCertificatesState
from shared.xenapi.errors import (
    InvalidValue,
    VcpuMaxNotCoresPerSocketMultiple,
    VmIncompatibleWithThisHost,
    XenApiError,
)
from shared.xenapi.secure_boot import missing_certificates
from shared.xenapi.varstored import decode_variables
from shared.xenapi.virtual_hardware import (
    BOOT_FLAGS,
    CPU_LEVEL,
    CPU_LEVELS,
    DEVICE_MODELS,
    DISK_TYPES,
    EFI_VARIABLES,
    FIRMWARES,
    NIC_TYPES,
    PC,
    Q35,
    SECURE_BOOT,
    UPDATE_CERTIFICATES,
    VGA_TYPES,
    VIDEORAM_MIB,
)

# Capabilities that hosts report.
UEFI: Final = "uefi"
SECURE_BOOT_CAPABILITY: Final = "secure-boot"
_MISSING_CAPABILITIES: Final = {
    UEFI: "the host has no UEFI firmware (package ovmf)",
    SECURE_BOOT_CAPABILITY: "the host's UEFI firmware does not support Secure Boot",
    BOOT_FLAGS: "the host's agent ignores VBD.bootable; update the host",
    **{x: f"the guest's system needs the CPU level {x}, which the host lacks" for x in CPU_LEVELS},
}

CORES: Final = "cores-per-socket"
_NUMBER: Final = re.compile(r"-?\d{1,9}", re.ASCII)
_PLATFORM: Final = {
    "device-model": DEVICE_MODELS,
    "nic_type": NIC_TYPES,
    "disk_type": DISK_TYPES,
    "vga": VGA_TYPES,
    "videoram": VIDEORAM_MIB,
    "secureboot": SECURE_BOOT,
    CPU_LEVEL: ("", *CPU_LEVELS),
}


def hardware_value_error(config: VmConfig) -> XenApiError | None:
    """Return an error for an invalid firmware, device model or CPU topology setting, or else None."""
    firmware = config.HVM_boot_params.get("firmware", "")
    if firmware not in FIRMWARES:
        return InvalidValue("HVM_boot_params:firmware", firmware)
    for key, known in _PLATFORM.items():
        if (value := _platform(config, key)) not in known:
            return InvalidValue(f"platform:{key}", value)
    if has_uefi(config) and _platform(config, "device-model") == PC:
        return InvalidValue("platform:device-model", f"{PC}, but UEFI needs q35")
    return _sockets_error(config)


def _sockets_error(config: VmConfig) -> XenApiError | None:
    """Return an error unless `cores-per-socket` divides VCPUs_max. If unset, there is one socket."""
    cores = _platform(config, CORES)
    if not cores:
        return None
    if not _NUMBER.fullmatch(cores):
        return InvalidValue(f"platform:{CORES}", cores)
    if int(cores) < 1 or config.VCPUs_max % int(cores):
        return VcpuMaxNotCoresPerSocketMultiple(config.VCPUs_max, cores)
    return None


def required_capabilities(config: VmConfig) -> tuple[str, ...]:
    """Return the capabilities that a host needs for the VM's firmware, boot disk and CPU.

    `platform:secureboot` set to "auto" does not require Secure Boot support.
    """
    needs = {
        UEFI: has_uefi(config),
        SECURE_BOOT_CAPABILITY: has_uefi(config) and platform_has(config, "secureboot"),
        BOOT_FLAGS: platform_has(config, BOOT_FLAGS),
        cpu_level(config): cpu_level(config) in CPU_LEVELS,
    }
    return tuple(capability for capability, is_needed in needs.items() if is_needed)


def cpu_level(config: VmConfig) -> str:
    """Return the CPU level that the guest's system requires, or ""."""
    return _platform(config, CPU_LEVEL)


def firmware_error(vm: Vm, host: Host) -> XenApiError | None:
    """Return an error if the host lacks one of the VM's `required_capabilities`, or None."""
    for capability in required_capabilities(vm.config):
        if capability not in host.capabilities:
            return VmIncompatibleWithThisHost(vm.ref, host.ref, _MISSING_CAPABILITIES[capability])
    return None


def uefi_config(vm: Vm, host: Host) -> UefiConfig | None:
    """Return the UEFI configuration for the VM's next domain on this host, or None for a BIOS."""
    config = vm.config
    if not has_uefi(config):
        return None
    is_possible = (
        _platform(config, "secureboot") == "auto" and SECURE_BOOT_CAPABILITY in host.capabilities
    )
    return UefiConfig(
        has_secure_boot=platform_has(config, "secureboot") or is_possible,
        variables=config.NVRAM.get(EFI_VARIABLES, ""),
        updates_certificates=UPDATE_CERTIFICATES in config.NVRAM,
    )


def certificates_state(config: VmConfig) -> SecurebootCertificatesState:
    """Return VM.secureboot_certificates_state, which follows from the VM's NVRAM."""
    if not has_uefi(config) or not lacks_certificates(config.NVRAM.get(EFI_VARIABLES, "")):
        return SecurebootCertificatesState.OK
    if UPDATE_CERTIFICATES in config.NVRAM:
        return SecurebootCertificatesState.UPDATE_ON_BOOT
    return SecurebootCertificatesState.UPDATE_AVAILABLE


def lacks_certificates(variables: str) -> bool:
    """Return whether an update would add certificates to these variables; False if invalid."""
    try:
        return bool(missing_certificates(decode_variables(variables)))
    except InvalidValue:
        return False


def nic_model(config: VmConfig) -> str:
    """Return the NIC model in platform:nic_type, or "virtio" if it is unset or unknown."""
    return NIC_TYPES.get(_platform(config, "nic_type"), NIC_TYPES[""])


def has_sata_disks(config: VmConfig) -> bool:
    """Return whether the disks with which the VM boots are on SATA instead of virtio."""
    return _platform(config, "disk_type") == "sata"


def chipset_of(config: VmConfig) -> str:
    """Return the chipset that the firmware and `platform:device-model` select: q35 or i440fx."""
    return Q35 if has_uefi(config) or _platform(config, "device-model") == Q35 else I440FX


def has_uefi(config: VmConfig) -> bool:
    """Return whether the VM boots with UEFI firmware."""
    return config.HVM_boot_params.get("firmware") == "uefi"


def _platform(config: VmConfig, key: str) -> str:
    return config.platform.get(key, "").lower()
