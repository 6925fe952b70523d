"""Builds domain configurations, and parses the XML that is generated from them."""

from xml.etree.ElementTree import Element

import defusedxml.ElementTree

from host_agent.core.domains.xml import DomainEmulation, domain_xml
from shared.protocol.messages import DomainConfig

VM = "5b6bd8d8-8f0c-4a7c-a9f2-8a1e6dd0c0de"
TCG = DomainEmulation(driver="qemu", accelerator="tcg")
KVM = DomainEmulation(driver="qemu", accelerator="kvm")


def config(**changes: object) -> DomainConfig:
    values: dict[str, object] = {
        "vm_uuid": VM,
        "name_label": "guest",
        "incarnation": 4,
        "memory_static_max": 512 << 20,
        "memory_target": 256 << 20,
        "vcpus_max": 4,
        "vcpus_at_startup": 2,
    }
    return DomainConfig(**{**values, **changes})  # type: ignore[arg-type]


def tree(given: DomainConfig, emulation: DomainEmulation = TCG) -> Element:
    parsed: Element = defusedxml.ElementTree.fromstring(domain_xml(given, emulation))
    return parsed


def attributes(parent: Element, path: str) -> dict[str, str]:
    found = parent.find(path)
    assert found is not None
    return found.attrib
