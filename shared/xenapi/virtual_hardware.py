"""The valid firmware and virtual hardware settings of a VM, mapped to libvirt's names.

The master and the agent share these tables. The master rejects any other value, and the agent
builds the domain from them.
"""

import re
from collections.abc import Mapping
from typing import Final

Q35: Final = "q35"
PC: Final = "pc"

# "" selects the machine type by the firmware. XenServer's values name variants of its device
# emulator, which vmpool does not distinguish.
DEVICE_MODELS: Final = {
    "": "",
    "qemu-upstream": "",
    "qemu-upstream-compat": "",
    "qemu-upstream-uefi": "",
    "qemu-trad": "",
    PC: PC,
    Q35: Q35,
}
NIC_TYPES: Final = {"": "virtio", "virtio": "virtio", "e1000": "e1000", "rtl8139": "rtl8139"}
DISK_TYPES: Final = {"": "virtio", "virtio": "virtio", "sata": "sata"}
# The `qos_algorithm_type` of a VIF or VBD with a rate limit, and the keys of its parameters. As in
# XenServer, `kbps` counts units of 1,024 bytes, not kilobits.
RATE_LIMIT: Final = "ratelimit"
KBPS: Final = "kbps"
MTU_DEFAULT: Final = 1500
IOPS: Final = "iops"
VGA_TYPES: Final = {"": "", "std": "vga", "cirrus": "cirrus"}
# The video memory sizes in MiB for VGA "std" that QEMU does not round. The size of a cirrus adapter
# is fixed.
VIDEORAM_MIB: Final = ("", "1", "2", "4", "8", "16", "32", "64", "128", "256")

# Keys of host.cpu_info that describe the CPU available to KVM guests, with libvirt's names.
CPU_FEATURES: Final = "features_hvm"
CPU_MODEL: Final = "model_hvm"
CPU_MISSING_FEATURES: Final = "model_hvm_without"
# The Hyper-V enlightenments that a host offers. VM.last_boot_CPU_flags has those that a guest uses.
HYPERV_FEATURES: Final = "hyperv"
# A key that vmpool adds to VM.last_boot_CPU_flags.
MACHINE: Final = "machine"
# The value of VM.PV_bootloader that selects the GRUB image (docs/design/guests.md#foreign-guests),
# and the capability of hosts that have the image. It is also a key of VM.last_boot_CPU_flags if the
# image has booted the guest.
PYGRUB: Final = "pygrub"

# The keys of VM.platform in which the pool records the hardware that the guest knows.
MACHINE_TYPE: Final = "machine-type"
DEVICE_ADDRESSES: Final = "device-addresses"
HARDWARE_IDENTITY_KEYS: Final = (MACHINE_TYPE, DEVICE_ADDRESSES)
# The key of VM.platform with which VBD.bootable selects the boot disk, and the capability of hosts
# that obey it. A VM of 0.3.0 lacks the key, because its flags never had an effect.
BOOT_FLAGS: Final = "boot-flags"
# The key of VM.platform for the CPU level that the guest's system requires. The levels are also
# capabilities of hosts. Each has libvirt's names for the features that qemu64 lacks.
CPU_LEVEL: Final = "cpu-level"
_V2_FEATURES: Final = ("popcnt", "sse4.1", "sse4.2", "ssse3")
CPU_LEVELS: Final = {
    "x86-64-v2": _V2_FEATURES,
    "x86-64-v3": (
        *_V2_FEATURES,
        "abm",
        "avx",
        "avx2",
        "bmi1",
        "bmi2",
        "f16c",
        "fma",
        "movbe",
        "xsave",
    ),
}

# The keys of VM.bios_strings, mapped to the SMBIOS table and entry.
BIOS_STRINGS: Final = {
    "bios-vendor": ("bios", "vendor"),
    "bios-version": ("bios", "version"),
    "system-manufacturer": ("system", "manufacturer"),
    "system-product-name": ("system", "product"),
    "system-version": ("system", "version"),
    "system-serial-number": ("system", "serial"),
    "baseboard-manufacturer": ("baseBoard", "manufacturer"),
    "baseboard-product-name": ("baseBoard", "product"),
    "baseboard-version": ("baseBoard", "version"),
    "baseboard-serial-number": ("baseBoard", "serial"),
    "baseboard-asset-tag": ("baseBoard", "asset"),
    "baseboard-location-in-chassis": ("baseBoard", "location"),
    "enclosure-asset-tag": ("chassis", "asset"),
}
BIOS_STRING_CHARACTERS_MAX: Final = 512
BIOS_STRING: Final = re.compile(rf"[ -~]{{1,{BIOS_STRING_CHARACTERS_MAX}}}")

# XenServer's defaults, which apply unless the user sets other values. Clients expect all of these
# keys.
GENERIC_BIOS_STRINGS: Final = {
    **dict.fromkeys(BIOS_STRINGS, ""),
    "bios-vendor": "Xen",
    "system-manufacturer": "Xen",
    "system-product-name": "HVM domU",
    "hp-rombios": "",
    "oem-1": "Xen",
    "oem-2": "MS_VM_CERT/SHA1/bdbeb6e0a816d43fa6d3fe8aaef04c2bad9d3e3d",
}

# The valid values in HVM_boot_params and platform.
FIRMWARES: Final = ("", "bios", "uefi")
SECURE_BOOT: Final = ("", "true", "1", "false", "0", "auto")
# The key in VM.NVRAM.
EFI_VARIABLES: Final = "EFI-variables"
# The key in VM.NVRAM that marks a VM for an update of its Secure Boot certificates.
UPDATE_CERTIFICATES: Final = "update-certificates-on-boot"
CERTIFICATE_UPDATE_WARNING: Final = (
    "After a certificate update, BitLocker may ask for its recovery key, and so may other disk "
    "encryption that uses the TPM. Suspend BitLocker first, or have the key ready."
)

# The key in VM.platform that selects the default devices. A VM without it has version 1.
HARDWARE_VERSION: Final = "hardware-version"
KNOWN_HARDWARE_VERSIONS: Final = ("1", "2", "3")
CURRENT_HARDWARE_VERSION: Final = KNOWN_HARDWARE_VERSIONS[-1]
# The version of the default templates, and the latest one in an OVF's platform section.
BASELINE_HARDWARE_VERSION: Final = "2"
HARDWARE_3_CAPABILITY: Final = "hardware-version-3"
_VERSION_2_CHANGES: Final = (
    "A USB tablet makes the pointer in the console accurate, unless platform:usb_tablet is false.",
    "A virtio random number generator is added.",
    "A VM generation ID is added, by which the guest detects that it was reverted or cloned.",
    "Virtio NICs get one queue for each VCPU, up to 8.",
    "Disks get serial numbers (vmpool-disk-N), and appear in /dev/disk/by-id.",
    "SATA disks get new names in /dev/disk/by-id. Check /etc/fstab if the guest uses these.",
    "Disks use io_uring where the host and the storage allow it.",
    "With platform:viridian, Windows gets more Hyper-V enlightenments, and loses its HPET.",
    "A watchdog device is added. It resets a hung guest only if the guest has armed it.",
    "The guest cannot sleep or hibernate, unless platform:acpi_s3 or acpi_s4 is true.",
    "Memory and CPUs can be added while the VM runs. The guest sees empty slots for both.",
)
# The changes of each version, which `vmpool vm upgrade-hardware` lists. Each is a sentence.
HARDWARE_CHANGES: Final[Mapping[int, tuple[str, ...]]] = {
    2: _VERSION_2_CHANGES,
    3: ("The balloon gets free page reporting: memory that Linux frees returns to the host.",),
}
# The keys of VM.platform that offer the guest suspend to RAM and suspend to disk
# (docs/design/guests.md#clocks-mtu-and-sleep).
ACPI_S3: Final = "acpi_s3"
ACPI_S4: Final = "acpi_s4"
# The entries that hide both states from an imported VM of version 1.
NO_SLEEP_STATES: Final = {ACPI_S3: "false", ACPI_S4: "false"}
# With "true", `actions_after_crash` also restarts a guest that crashes soon after its boot.
CRASH_BACKOFF: Final = "crash-backoff"


def hardware_version(platform: Mapping[str, str]) -> int:
    """Return the hardware version of a VM with this `VM.platform`."""
    text = platform.get(HARDWARE_VERSION, "")
    return int(text) if text in KNOWN_HARDWARE_VERSIONS else 1


def has_version_2_devices(platform: Mapping[str, str]) -> bool:
    """Return whether a VM with this `VM.platform` has hardware version 2 or later."""
    return hardware_version(platform) >= 2


def has_version_3_devices(platform: Mapping[str, str]) -> bool:
    """Return whether a VM with this `VM.platform` has hardware version 3 or later."""
    return hardware_version(platform) >= 3


def is_pygrub(bootloader: str) -> bool:
    """Return whether a value of `VM.PV_bootloader` is the name or a path of pygrub."""
    return bootloader.rpartition("/")[2] == PYGRUB


def has_current_enlightenments(platform: Mapping[str, str]) -> bool:
    """Return whether a VM with this `VM.platform` gets the current Hyper-V enlightenments."""
    return has_version_2_devices(platform) and platform.get("viridian", "").lower() in {"true", "1"}
