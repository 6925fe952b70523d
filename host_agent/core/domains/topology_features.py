"""Adapts the CPU description of a running or saved guest to another version of QEMU.

Problem: a guest with several cores per socket always sees the feature `ht`, and `cmp_legacy` unless
its CPU is Intel's. QEMU 10 reports these features to libvirt, and older versions do not. libvirt
before 11.10 therefore refuses to move such a guest between them. No CPU definition suits both.

Mechanism: libvirt passes the expected CPU in the cookie of a migration or a memory image. The two
features in that cookie are changed to what the destination's QEMU will report.

Safety: the CPU that the guest sees stays the same, and libvirt still checks all other features.

The cookie is corrected in the migration proxy, or in a memory image's header. For a `qemu+tcp`
destination, the source's agent relays the connection. Hosts that were set up by hand for
`qemu+ssh`, or `qemu+tls` without the proxy, can only suspend and resume multi-core guests between
Debian 12 and 13.
"""

from dataclasses import dataclass
from typing import Final
from xml.etree.ElementTree import Element, SubElement, tostring

import defusedxml.ElementTree

from shared.hardware.machine_types import Version

_HT, _CMP_LEGACY = "ht", "cmp_legacy"
_FIRST_REPORTING_QEMU: Final = (10,)
# The prefixes of the models to which QEMU gives AMD's vendor ID. KVM guests get the host's vendor.
_AMD_MODELS: Final = ("qemu64", "athlon", "phenom", "Opteron", "EPYC")


@dataclass(frozen=True, slots=True, kw_only=True)
class QemuHost:
    """A host's QEMU version, and libvirt's name for its CPU vendor."""

    version: Version
    cpu_vendor: str

    @property
    def reports_topology_features(self) -> bool:
        """Whether QEMU reports the CPU features that follow from a guest's topology."""
        return self.version >= _FIRST_REPORTING_QEMU


def adapt_cookie(cookie: str, definition: str, host: QemuHost) -> str:
    """Return the cookie with which `host` accepts the guest whose domain XML is `definition`.

    The result is `cookie` itself if that needs no change.
    """
    root, domain = map(defusedxml.ElementTree.fromstring, (cookie, definition))
    if root.find("cpu") is None:  # libvirt omits a CPU that equals the definition's.
        root.extend(domain.findall("cpu"))
    cpu = root.find("cpu[@mode='custom'][@check='full']")
    if cpu is None or not _is_multi_core(cpu):
        return cookie
    is_intel = (
        host.cpu_vendor == "Intel"
        if domain.get("type") == "kvm"
        else not cpu.findtext("model", "").startswith(_AMD_MODELS)
    )
    names = (_HT,) if is_intel else (_HT, _CMP_LEGACY)
    required = {each.get("name") for each in cpu.iterfind("feature[@policy='require']")}
    if required.issuperset(names) if host.reports_topology_features else _HT not in required:
        return cookie
    cpu[:] = [each for each in cpu if each.get("name") not in names]
    if host.reports_topology_features:
        for name in names:
            SubElement(cpu, "feature", policy="require", name=name)
    return tostring(root, encoding="unicode")


def _is_multi_core(cpu: Element) -> bool:
    """Return whether a socket has room for more than one VCPU."""
    return any(
        count != "1"
        for topology in cpu.iterfind("topology")
        for level, count in topology.items()
        if level != "sockets"
    )
