"""The XenAPI settings that vmpool only stores. api/ignored_settings.py raises alerts about them.

A house rule checks that every field that a client can set is either used or listed here.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any, Final

from pool_master.core.schema.datamodel import EMPTY_MAP
from shared.hardware.key_rules import VBD_QOS_PARAMETERS, VCPU_PARAMETERS
from shared.xenapi.enums import DomainType, OnSoftrebootBehavior
from shared.xenapi.virtual_hardware import KBPS, MTU_DEFAULT, RATE_LIMIT

KEYS_LISTED_MAX: Final = 10
KEY_CHARACTERS_MAX: Final = 40


@dataclass(frozen=True, slots=True)
class Ignored:
    """The values of a field that have no effect. An empty value never causes a notice.

    Attributes:
        reason: a clause that can follow "because".
        except_values: the values that have an effect, or that describe what vmpool does anyway.
        keys: for a map, the patterns of the ignored keys.
        except_keys: for a map, the patterns of the keys that have an effect.
    """

    reason: str
    except_values: tuple[object, ...] = ()
    keys: tuple[str, ...] = ("*",)
    except_keys: tuple[str, ...] = ()

    def has_key(self, key: str) -> bool:
        """Return whether this key of a map has no effect."""
        return _matches(key, self.keys) and not _matches(key, self.except_keys)


def _matches(key: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatchcase(key, pattern) for pattern in patterns)


# The keys of VM.platform that have an effect. Those with the prefix control simulated guests.
USED_PLATFORM_KEYS: Final = (
    *("acpi", "acpi_s3", "acpi_s4", "apic", "cloud-init", "cores-per-socket", "crash-backoff"),
    *("device-addresses", "device-model", "disk_type", "hardware-version", "hardware-xml"),
    *("localtime", "machine-type", "nested-virt", "nic_type", "nomigrate", "nx", "pae"),
    *("secureboot", "sync-time", "timeoffset", "usb", "usb_tablet", "vcpu-unrestricted", "vga"),
    *("videoram", "viridian", "vtpm", "exact-hardware", "metadata-cache", "vmpool-*"),
    *("boot-flags", "cpu-level"),
)
_XENSTORE: Final = Ignored("KVM guests have no XenStore")
_ALGORITHM: Final = Ignored(f"the only algorithm is {RATE_LIMIT}", (RATE_LIMIT,))
_NIC_TUNING: Final = Ignored(
    "vmpool does not apply XenServer's options for interfaces",
    keys=("ethtool-*", "promiscuous", "mtu", "static-routes", "defaultroute", "peerdns"),
)

IGNORED: Final[Mapping[str, Ignored]] = {
    "pool.coordinator_bias": Ignored("masters run no VMs"),
    "pool.health_check_config": Ignored("vmpool uploads no reports; see `vmpool doctor`"),
    "pool.is_psr_pending": Ignored("the pool has no shared secret to rotate"),
    "pool.live_patching_disabled": Ignored("vmpool never applies live patches"),
    "pool.policy_no_vendor_device": Ignored("guests never get XenServer's vendor device"),
    "pool.wlb_enabled": Ignored("vmpool has its own load balancer; see `vmpool host balance`"),
    "host.guest_VCPUs_params": Ignored("only the VCPUs_params of each VM apply"),
    "host.hostname": Ignored("the machine keeps its own host name; set name_label instead"),
    "host.logging": Ignored("only syslog_destination is used", except_keys=("syslog_destination",)),
    "host.other_config": Ignored(
        "the machine's own iSCSI and multipath settings apply",
        keys=("iscsi_iqn", "multipathing", "multipathhandle"),
    ),
    "VM.actions_after_softreboot": Ignored(
        "KVM guests have no soft reboot", (OnSoftrebootBehavior.SOFT_REBOOT,)
    ),
    "VM.domain_type": Ignored(
        "KVM guests are always fully virtualized", (DomainType.HVM, DomainType.UNSPECIFIED)
    ),
    "VM.hardware_platform_version": Ignored("platform:hardware-version selects the devices"),
    "VM.has_vendor_device": Ignored("guests never get XenServer's vendor device"),
    "VM.HVM_boot_params": Ignored(
        "only order and firmware are used", except_keys=("order", "firmware")
    ),
    "VM.HVM_shadow_multiplier": Ignored("KVM sizes its page tables itself", (1.0,)),
    "VM.platform": Ignored("vmpool has no such platform option", except_keys=USED_PLATFORM_KEYS),
    "VM.PV_bootloader": Ignored("the only boot loader is pygrub", ("pygrub", "/usr/bin/pygrub")),
    "VM.PV_legacy_args": Ignored("the kernel gets only PV_args"),
    "VM.VCPUs_params": Ignored(
        "only weight, cap and mask are used", except_keys=tuple(VCPU_PARAMETERS)
    ),
    "VM.xenstore_data": _XENSTORE,
    "network.other_config": _NIC_TUNING,
    "PIF.other_config": _NIC_TUNING,
    "VIF.MTU": Ignored("a NIC gets the MTU of its network", (MTU_DEFAULT,)),
    "VIF.other_config": _NIC_TUNING,
    "VIF.qos_algorithm_params": Ignored("only kbps is used", except_keys=(KBPS,)),
    "VIF.qos_algorithm_type": _ALGORITHM,
    "SR.other_config": Ignored("the machine's own I/O scheduler applies", keys=("scheduler",)),
    "SR.sm_config": Ignored("an SR is configured by the device_config of its PBDs"),
    "VDI.sm_config": Ignored("the format is chosen when the disk is created"),
    "VDI.xenstore_data": _XENSTORE,
    "VBD.qos_algorithm_params": Ignored(
        "only kbps and iops are used", except_keys=tuple(VBD_QOS_PARAMETERS)
    ),
    "VBD.qos_algorithm_type": _ALGORITHM,
}


def describe_ignored(class_name: str, field: str, value: Any, *, old: Any = None) -> str:
    """Return a sentence about the part of a field's new `value` that has no effect, or "".

    Only the difference from `old` counts. The sentence contains no values, which may be secret.
    """
    name = f"{class_name}.{field}"
    ignored = IGNORED.get(name)
    if ignored is None or not value or value == old or value in ignored.except_values:
        return ""
    if isinstance(value, dict):
        before = old or EMPTY_MAP
        changed = (key for key, text in value.items() if text and text != before.get(key))
        keys = [key[:KEY_CHARACTERS_MAX] for key in changed if ignored.has_key(key)]
        if not keys:
            return ""
        name += f" ({', '.join(keys[:KEYS_LISTED_MAX])})"
    return f"{name} is stored but has no effect, because {ignored.reason}."
