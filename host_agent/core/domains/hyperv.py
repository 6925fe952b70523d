"""Hyper-V enlightenments and timers for Windows guests of hardware version 2.

Windows uses these paravirtual interfaces instead of emulated timers and interrupt controllers. The
list follows the recommendations in QEMU's "Hyper-V Enlightenments" and the defaults of virt-manager.
It omits `reenlightenment`, which prevents migration between hosts with different TSC frequencies,
and `evmcs` and `avic`, which depend on the CPU.

See docs/design/guests.md#hardware-versions.
"""

from collections.abc import Collection
from typing import Final
from xml.etree.ElementTree import Element, SubElement

import defusedxml.ElementTree

from host_agent.core.domains.platform_xml import SPINLOCK_RETRIES
from shared.protocol.messages import DomainConfig
from shared.xenapi.virtual_hardware import HYPERV_FEATURES, has_current_enlightenments

# Each enlightenment, with the earlier one that it requires. A kernel without Hyper-V support still
# appears to offer `spinlocks`, so all others depend on `relaxed`.
_REQUIREMENTS: Final = {
    "relaxed": "",
    "vapic": "relaxed",
    "spinlocks": "relaxed",
    "vpindex": "relaxed",
    "runtime": "relaxed",
    "synic": "vpindex",
    "stimer": "synic",
    "frequencies": "relaxed",
    "tlbflush": "vpindex",
    "ipi": "vpindex",
}


def add_enlightenments(domain: Element, config: DomainConfig) -> None:
    """Add the Windows settings to a QEMU definition that has its `<features>` and `<clock>`.

    They apply to a VM of hardware version 2 with `platform:viridian`. An emulated guest gets only
    the RTC's tick policy. `config.hyperv` limits the enlightenments.
    """
    if not has_current_enlightenments(config.platform):
        return
    (features,), (clock,) = domain.findall("features"), domain.findall("clock")
    # Windows counts the RTC's interrupts, so its clock would fall behind on a busy host.
    SubElement(clock, "timer", name="rtc", tickpolicy="catchup")
    if domain.get("type") != "kvm":
        return
    SubElement(clock, "timer", name="pit", tickpolicy="delay")
    if names := _usable(_REQUIREMENTS if config.hyperv is None else config.hyperv):
        SubElement(clock, "timer", name="hpet", present="no")
        SubElement(clock, "timer", name="hypervclock", present="yes")
        hyperv = SubElement(features, "hyperv")
        for name in names:
            retries = {"retries": SPINLOCK_RETRIES} if name == "spinlocks" else {}
            SubElement(hyperv, name, {"state": "on", **retries})


def read_offered_enlightenments(capabilities: str) -> dict[str, str]:
    """Return the `host.cpu_info` entry for the enlightenments in libvirt's domain capabilities.

    The result is empty if libvirt does not know which enlightenments the host supports.
    """
    hyperv = defusedxml.ElementTree.fromstring(capabilities).find("features/hyperv")
    if hyperv is None:
        return {}
    offered = [value.text for value in hyperv.iterfind("enum[@name='features']/value")]
    return {HYPERV_FEATURES: " ".join(_usable(offered))}


def read_used_enlightenments(xml: str, config: DomainConfig) -> dict[str, str]:
    """Return the `VM.last_boot_CPU_flags` entry for the enlightenments that a domain uses.

    The result is empty for a domain without enlightenments, and for hardware version 1.
    """
    if not has_current_enlightenments(config.platform):
        return {}
    used = defusedxml.ElementTree.fromstring(xml).iterfind("features/hyperv/*[@state='on']")
    names = _usable([each.tag for each in used])
    return {HYPERV_FEATURES: " ".join(names)} if names else {}


def _usable(offered: Collection[str]) -> list[str]:
    """Return the recommended enlightenments that are offered together with their requirements."""
    names: list[str] = []
    for name, required in _REQUIREMENTS.items():
        if name in offered and (not required or required in names):
            names.append(name)
    return names
