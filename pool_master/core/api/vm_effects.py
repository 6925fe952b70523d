"""The effect of each field of the class `VM` on a guest, for docs/api/vm-fields.md."""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Effect:
    """The effect of a VM field on guests. An empty text means that the field is only stored.

    Attributes:
        kvm: the effect on a QEMU guest.
        note: an additional remark, or the purpose of a field without an effect.
    """

    kvm: str = ""
    note: str = ""


_MAINTAINED: Final = "maintained by the pool"

EFFECTS: Final[dict[str, Effect]] = {
    "uuid": Effect("the domain's uuid and part of its name"),
    "allowed_operations": Effect(note=_MAINTAINED),
    "current_operations": Effect(note=_MAINTAINED),
    "power_state": Effect(note=f"{_MAINTAINED}, from host reports"),
    "name_label": Effect("the domain's title"),
    "name_description": Effect(note="informational"),
    "user_version": Effect(note="for the authors of templates"),
    "is_a_template": Effect(note="a template is never started"),
    "suspend_VDI": Effect(
        note="the saved memory, on the suspend SR; without such an SR, a file in the host's "
        "suspend_directory is used instead"
    ),
    "resident_on": Effect(note=f"{_MAINTAINED}, from host reports"),
    "affinity": Effect(note="the preferred host whenever the pool places the VM"),
    "memory_static_max": Effect("the domain's memory, and the upper limit of its balloon"),
    "memory_dynamic_max": Effect("the balloon's target, at boot and while it runs"),
    "memory_dynamic_min": Effect(note="the minimum reservation for a VM with memory_overcommit"),
    "memory_static_min": Effect(note="the lower limit of the dynamic values"),
    "VCPUs_params": Effect(
        "weight: CPU shares; cap: CPU quota (both need a CPU cgroup); mask: the CPUs it runs on",
    ),
    "VCPUs_max": Effect("the maximum number of VCPUs that can be plugged in"),
    "VCPUs_at_startup": Effect(
        "the number of VCPUs at boot, or the current number if it was changed live"
    ),
    "actions_after_shutdown": Effect(note="restart: a new incarnation on the same host"),
    "actions_after_reboot": Effect("restart: a reset in place; destroy: the domain is stopped"),
    "actions_after_crash": Effect(
        "preserve: the crashed domain stays; coredump: its memory is dumped into an SR first; restart: a new incarnation"
    ),
    "consoles": Effect("VNC and the serial console, where the host offers them"),
    "VIFs": Effect("network interfaces on the hosts' bridges"),
    "VBDs": Effect("disks, where the pool has storage"),
    "crash_dumps": Effect(note="memory dumps of crashes, on the crash dump SR"),
    "VTPMs": Effect("a TPM 2.0 emulated by swtpm, whose state moves with the VM"),
    "PV_bootloader": Effect(
        "pygrub: GRUB boots the guest from the configuration on its first disk",
        note="only with a BIOS, an empty HVM_boot_policy and no PV_kernel",
    ),
    "PV_kernel": Effect("booted directly"),
    "PV_ramdisk": Effect("the initrd of that kernel"),
    "PV_args": Effect("the command line of that kernel; with pygrub, the end of the command line"),
    "PV_bootloader_args": Effect("pygrub's --entry, --kernel, --ramdisk and --args"),
    "PV_legacy_args": Effect(note="ignored, as in current xapi"),
    "HVM_boot_policy": Effect("if not empty, PV_bootloader is ignored"),
    "HVM_boot_params": Effect(
        "order: the devices that the firmware tries; firmware: bios or uefi",
    ),
    "platform": Effect(
        "acpi, apic: enabled unless false; timeoffset: the RTC's offset from UTC in "
        "seconds, updated when the guest sets its RTC; localtime: without timeoffset, the RTC "
        "starts in the pool's time zone; sync-time: unless false, the guest's clock is set after "
        "a pause; "
        "secureboot (with UEFI): true, false, or auto, which enables it if the host supports it; "
        "device-model: pc or q35 (always q35 with UEFI); nic_type: virtio, e1000 or rtl8139; "
        "disk_type: virtio or sata; vga: std or cirrus; videoram (with std): MiB; "
        "machine-type, device-addresses: the hardware that the guest knows, recorded by the pool; "
        "metadata-cache: the MiB for the caches of large disks, set by the pool at each start; "
        "boot-flags: VBD.bootable selects the boot disk, set by the pool; "
        "cpu-level: x86-64-v2 or x86-64-v3, which the VM's hosts must offer; "
        "hardware-version: 1 to 3, which selects the default devices; "
        "usb_tablet, usb (from version 2): "
        "a tablet unless false; acpi_s3, acpi_s4: the guest may sleep or hibernate, by default "
        "only in version 1; "
        "cores-per-socket: a divisor of VCPUs_max, otherwise all VCPUs are in one socket. With "
        "KVM only, not with TCG: nx, pae: enabled unless false; viridian: Hyper-V enlightenments "
        "for Windows; nested-virt: nested virtualization; cloud-init: the instance ID and host "
        "name",
        "the pool enforces nomigrate, nested-virt (both with their values at boot) and "
        "vcpu-unrestricted; other keys are only stored",
    ),
    "PCI_bus": Effect("the host's PCI devices at these addresses are passed through"),
    "other_config": Effect(
        note="mac_seed: generated when the VM is created; preferred-hosts, allowed-hosts: the "
        "UUIDs of the hosts on which it should or may run; pci, pci-groups: its PCI devices"
    ),
    "domid": Effect(note=f"{_MAINTAINED}, from host reports"),
    "domarch": Effect(note="the architecture of its host, while it runs"),
    "last_boot_CPU_flags": Effect(
        note="the CPU features that a resume compares with the host's CPU"
    ),
    "is_control_domain": Effect(
        note="true only for the record that represents a host's own operating system"
    ),
    "metrics": Effect(note=_MAINTAINED),
    "guest_metrics": Effect(
        "data from QEMU's guest agent, if the guest runs it",
        note="empty until the guest agent responds",
    ),
    "recommendations": Effect(note="for user interfaces"),
}
