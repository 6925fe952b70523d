"""Translates `VM.platform` into domain XML: features, CPU, clock, sleep states and SMBIOS tables.

The keys and their meanings are XenServer's. Missing keys default to the values of its templates:
ACPI, an APIC, and no nested virtualization. Only KVM can mask CPU features, so they apply only
there.
"""

import re
from typing import Final
from xml.etree.ElementTree import Element, SubElement

from host_agent.core.domains.cpu_levels import add_emulated_cpu
from shared.protocol.messages import GuestCpu
from shared.xenapi.errors import InvalidValue
from shared.xenapi.virtual_hardware import ACPI_S3, ACPI_S4, BIOS_STRINGS, has_version_2_devices
from shared.xenapi.vm_keys import CLOUD_INIT

_TRUE: Final = ("true", "1")
_FALSE: Final = ("false", "0")
_SECONDS: Final = re.compile(r"-?\d{1,9}", re.ASCII)
_COUNT: Final = re.compile(r"[1-9]\d{0,3}", re.ASCII)
_QEMU: Final = ("kvm", "qemu")
# The CPU features for nested virtualization: Intel's and AMD's.
_NESTING: Final = ("vmx", "svm")
_CLOUD_IDENTITY: Final = re.compile(r"[\w.;=-]{1,200}", re.ASCII)
_SLEEP_STATES: Final = {ACPI_S3: "suspend-to-mem", ACPI_S4: "suspend-to-disk"}
# The value that libvirt recommends for Windows.
SPINLOCK_RETRIES: Final = "8191"


def add_platform(
    domain: Element, platform: dict[str, str], domain_type: str, cpu: GuestCpu | None = None
) -> None:
    """Add the features, CPU and clock that `VM.platform` selects to a domain definition.

    ACPI and the APIC are enabled unless `platform` disables them. With KVM,
    `viridian` enables version 1's enlightenments, and the CPU is the baseline `cpu` or, with None,
    this host's model. With QEMU or KVM, `cores-per-socket` sets the topology. The clock is UTC plus
    `timeoffset`.

    Raises:
        InvalidValue: `timeoffset` is not a number of seconds.
    """
    features = SubElement(domain, "features")
    for name in ("acpi", "apic"):
        if is_not_disabled(platform, name):
            SubElement(features, name)
    # hyperv.py adds the enlightenments of later hardware versions.
    is_first_version = not has_version_2_devices(platform)
    has_viridian = is_first_version and domain_type == "kvm" and _is_enabled(platform, "viridian")
    if has_viridian:
        hyperv = SubElement(features, "hyperv")
        for name in ("relaxed", "vapic"):
            SubElement(hyperv, name, state="on")
        SubElement(hyperv, "spinlocks", state="on", retries=SPINLOCK_RETRIES)
    if domain_type == "kvm":
        _add_cpu(domain, platform, cpu)
    elif domain_type == "qemu":
        add_emulated_cpu(domain, platform)
    if domain_type in _QEMU:
        _add_topology(domain, platform.get("cores-per-socket", ""))
    _add_clock(domain, platform, has_viridian=has_viridian)


def _add_cpu(domain: Element, platform: dict[str, str], common: GuestCpu | None) -> None:
    """Give the guest the baseline CPU `common` of its hosts or, with None, this host's model.

    Nested virtualization is disabled unless `platform` enables it. `platform` can also disable NX
    and PAE.
    """
    if common is None:
        cpu, policies = SubElement(domain, "cpu", mode="host-model"), {}
    else:
        cpu = SubElement(domain, "cpu", mode="custom", match="exact")
        SubElement(cpu, "model", fallback="forbid").text = common.model
        policies = dict.fromkeys(common.has, "require") | dict.fromkeys(common.lacks, "disable")
    lacking = [name for name in ("nx", "pae") if not is_not_disabled(platform, name)]
    lacking += [] if _is_enabled(platform, "nested-virt") else _NESTING
    for name, policy in (policies | dict.fromkeys(lacking, "disable")).items():
        SubElement(cpu, "feature", policy=policy, name=name)


def _add_topology(domain: Element, cores: str) -> None:
    """Group the VCPUs into sockets of `cores` each if that fits, or else into a single socket.

    Desktop editions of Windows use at most two sockets.
    """
    vcpus = int(domain.findtext("vcpu", "1")) or 1  # libvirt rejects 0 itself
    is_fitting = _COUNT.fullmatch(cores) and vcpus % int(cores) == 0
    in_socket = int(cores) if is_fitting else vcpus
    cpu = _child(domain, "cpu")
    sockets = str(vcpus // in_socket)
    SubElement(cpu, "topology", sockets=sockets, cores=str(in_socket), threads="1")


def _add_clock(domain: Element, platform: dict[str, str], *, has_viridian: bool) -> None:
    offset = platform.get("timeoffset", "") or "0"
    if not _SECONDS.fullmatch(offset):
        raise InvalidValue("platform:timeoffset", offset)
    # libvirt records a guest's changes of a variable clock even while no agent is running.
    if int(offset) or has_version_2_devices(platform):
        clock = SubElement(domain, "clock", offset="variable", adjustment=offset, basis="utc")
    else:
        clock = SubElement(domain, "clock", offset="utc")
    if has_viridian:
        SubElement(clock, "timer", name="hypervclock", present="yes")


def add_sleep_states(domain: Element, platform: dict[str, str]) -> None:
    """Offer or hide the ACPI sleep states S3 and S4 in a complete QEMU definition.

    `acpi_s3` and `acpi_s4` decide if they are set, and otherwise an adopted domain's own settings.
    Without either, hardware version 2 hides a state, and version 1 keeps QEMU's default.

    See docs/design/guests.md#clocks-mtu-and-sleep.
    """
    if domain.find("features/acpi") is None:
        return
    for key, tag in _SLEEP_STATES.items():
        is_default_off = has_version_2_devices(platform) and domain.find(f"pm/{tag}") is None
        if platform.get(key) or is_default_off:
            state = _child(_child(domain, "pm"), tag)
            state.set("enabled", "yes" if _is_enabled(platform, key) else "no")


def _child(parent: Element, tag: str) -> Element:
    """Return the child with this tag, which is created if it is missing."""
    child = parent.find(tag)
    return SubElement(parent, tag) if child is None else child


def _is_enabled(platform: dict[str, str], key: str) -> bool:
    return platform.get(key, "").lower() in _TRUE


def is_not_disabled(platform: dict[str, str], key: str) -> bool:
    """Return whether a flag in `VM.platform` that is enabled by default is still enabled."""
    return platform.get(key, "").lower() not in _FALSE


def add_firmware_tables(
    domain: Element, platform: dict[str, str], bios_strings: dict[str, str]
) -> None:
    """Add SMBIOS tables with the VM's BIOS strings, and cloud-init's identity as the serial number.

    Unknown keys of `bios_strings` are ignored. Without any values, nothing is added.

    Raises:
        InvalidValue: the cloud-init identity in `platform` is malformed.
    """
    values = {
        BIOS_STRINGS[key]: value for key, value in bios_strings.items() if key in BIOS_STRINGS
    }
    if identity := platform.get(CLOUD_INIT, ""):
        if not _CLOUD_IDENTITY.fullmatch(identity):
            raise InvalidValue(f"platform:{CLOUD_INIT}", identity[:100])
        values[BIOS_STRINGS["system-serial-number"]] = f"ds=nocloud;{identity}"
    os = domain.find("os")
    if not values or os is None:
        return
    SubElement(os, "smbios", mode="sysinfo")
    tables = SubElement(domain, "sysinfo", type="smbios")
    # libvirt requires the tables in this order.
    for table in ("bios", "system", "baseBoard", "chassis"):
        entries = {name: text for (table_name, name), text in values.items() if table_name == table}
        parent = SubElement(tables, table) if entries else tables
        for name, text in entries.items():
            SubElement(parent, "entry", name=name).text = text
