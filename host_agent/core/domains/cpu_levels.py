"""The x86-64 levels that a host offers, and the CPU of an emulated guest.

QEMU's default model for emulation, qemu64, has only the first level. Current Red Hat systems need
the second or the third.
"""

import re
from collections.abc import Mapping
from typing import Final
from xml.etree.ElementTree import Element, SubElement

from shared.hardware.host_facts import KVM
from shared.hardware.machine_types import parse_version
from shared.xenapi.virtual_hardware import (
    CPU_FEATURES,
    CPU_LEVEL,
    CPU_LEVELS,
    has_version_3_devices,
)

_FIRST_QEMU_WITH_AVX: Final = (7, 2)
# No level includes this feature, but Linux hangs at boot if QEMU 7.2 emulates xsave without it.
_XSAVE_WORKAROUND: Final = "xsaveopt"


def offered_cpu_levels(accelerator: str, guest_cpu: Mapping[str, str], qemu: str) -> list[str]:
    """Return the levels of a host's guests. `guest_cpu` applies to KVM, and `qemu` is a version."""
    if accelerator == KVM:
        features = set(guest_cpu.get(CPU_FEATURES, "").split())
        return [level for level, needed in CPU_LEVELS.items() if features.issuperset(needed)]
    version = re.match(r"\d+\.\d+", qemu)
    has_avx = version is not None and parse_version(version[0]) >= _FIRST_QEMU_WITH_AVX
    return [level for level, needed in CPU_LEVELS.items() if has_avx or "avx" not in needed]


def add_emulated_cpu(domain: Element, platform: Mapping[str, str]) -> None:
    """Give an emulated guest the highest level, unless its hardware is older than version 3.

    QEMU leaves out the features that it cannot emulate.
    """
    if has_version_3_devices(platform) or platform.get(CPU_LEVEL):
        cpu = SubElement(domain, "cpu", mode="custom", match="exact", check="none")
        SubElement(cpu, "model", fallback="forbid").text = "qemu64"
        for name in (*max(CPU_LEVELS.values(), key=len), _XSAVE_WORKAROUND):
            SubElement(cpu, "feature", policy="require", name=name)
