"""What each field of XenAPI's VM class does to a guest, for docs/api/vm-fields.md.

Rules: `kvm` is the effect on a QEMU guest, `xen` on a guest of libvirt's Xen driver, which gets the same definition but has
never been tested. An empty text means that the field is only stored.
"""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Effect:
    """The effect of a field on guests; `note` explains a field that has none, or adds to it."""

    kvm: str = ""
    xen: str = ""
    note: str = ""


def _alike(text: str) -> Effect:
    return Effect(text, text)


_SYSTEMS: Final = "maintained by the pool"

EFFECTS: Final[dict[str, Effect]] = {
    "uuid": _alike("the domain's uuid and part of its name"),
    "allowed_operations": Effect(note=_SYSTEMS),
    "current_operations": Effect(note=_SYSTEMS),
    "power_state": Effect(note=f"{_SYSTEMS}, from what hosts show"),
    "name_label": _alike("the domain's title"),
    "name_description": Effect(note="for people"),
    "user_version": Effect(note="for the authors of templates"),
    "is_a_template": Effect(note="a template is never started"),
    "suspend_VDI": Effect(
        note="its memory, on the SR that is for it; without such an SR that is a file in its hosts' suspend_folder"
    ),
    "resident_on": Effect(note=f"{_SYSTEMS}, from what hosts show"),
    "affinity": Effect(note="the first choice whenever the pool chooses a host for it"),
    "memory_static_max": _alike("the domain's memory; its balloon cannot grow beyond"),
    "memory_dynamic_max": _alike("the balloon's target, at boot and while it runs"),
    "memory_dynamic_min": Effect(note="the least that is reserved for a VM with memory_overcommit"),
    "memory_static_min": Effect(note="the least that a dynamic value can become"),
    "VCPUs_params": Effect(
        "weight: CPU shares; cap: CPU quota (both need a CPU cgroup); mask: the CPUs it runs on",
        "weight, cap and mask of the definition",
    ),
    "VCPUs_max": _alike("the most VCPUs that can be plugged in"),
    "VCPUs_at_startup": _alike("the VCPUs at boot, and now where they were set live"),
    "actions_after_shutdown": Effect(note="restart: a new incarnation on the same host"),
    "actions_after_reboot": _alike("restart: a reset in place; destroy: the domain ends"),
    "actions_after_crash": _alike(
        "preserve: the crashed domain stays; coredump: its memory is dumped into an SR first; restart: a new incarnation"
    ),
    "consoles": Effect("VNC and the serial console, where the host offers them", "the console"),
    "VIFs": _alike("network interfaces on the hosts' bridges"),
    "VBDs": _alike("disks, where the pool has storage"),
    "crash_dumps": Effect(note="dumps of its memory at a crash, on the SR that is for them"),
    "VTPMs": Effect("a TPM 2.0 by swtpm, which follows the VM"),
    "PV_bootloader": Effect(
        xen="pygrub: the kernel is read from its disk, where HVM_boot_policy is empty",
        note="a guest without PV_kernel boots by firmware",
    ),
    "PV_kernel": Effect("booted directly", "booted directly, paravirtualized"),
    "PV_ramdisk": _alike("the initrd of that kernel"),
    "PV_args": _alike("the command line of that kernel"),
    "PV_bootloader_args": Effect(xen="the arguments of pygrub"),
    "PV_legacy_args": Effect(note="ignored, as by today's xapi"),
    "HVM_boot_policy": Effect(note="a VM without PV_kernel boots by firmware"),
    "HVM_boot_params": Effect(
        "order: the devices that the firmware tries; firmware: bios or uefi",
        "order: the devices that the firmware tries",
    ),
    "platform": Effect(
        "acpi, apic: there unless false; timeoffset: seconds from UTC at boot; secureboot, with UEFI: true, false, or auto, "
        "which is true where the host can; device-model: pc or q35, which UEFI always has; nic_type: virtio, e1000 or "
        "rtl8139; disk_type: virtio or sata; vga: std or cirrus; videoram, with std: MiB; cores-per-socket: a divisor of "
        "VCPUs_max, else all are in one. By KVM, not by TCG: nx, pae: "
        "there unless false; viridian: what Windows expects of Hyper-V; nested-virt: the guest may run guests; "
        "cloud-init: its instance and host name",
        "acpi, apic, pae and timeoffset",
        "nomigrate, nested-virt (both as at its boot) and vcpu-unrestricted are kept to by the pool; others are stored only",
    ),
    "PCI_bus": Effect(note="stored only: it never had a meaning"),
    "other_config": Effect(
        note="mac_seed: made at create; preferred-hosts, allowed-hosts: where it runs, by uuids of hosts"
    ),
    "domid": Effect(note=f"{_SYSTEMS}, from what hosts show"),
    "domarch": Effect(note="that of its host, while it runs"),
    "last_boot_CPU_flags": Effect(note="what resume compares a host's processor with"),
    "is_control_domain": Effect(note="a host's own system is no VM here"),
    "metrics": Effect(note=_SYSTEMS),
    "guest_metrics": Effect(
        "what QEMU's guest agent says, where the guest has one", note="empty until the guest speaks"
    ),
    "recommendations": Effect(note="for user interfaces"),
}
