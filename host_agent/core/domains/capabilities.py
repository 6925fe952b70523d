"""Reads the CPUs, the machine types and the security model from libvirt's capabilities XML."""

from typing import Final
from xml.etree.ElementTree import Element, tostring

import defusedxml.ElementTree

from shared.hardware.host_facts import UNCONFINED
from shared.hardware.machine_types import format_ranges
from shared.protocol.hotplug import ADDRESS_BITS
from shared.xenapi.virtual_hardware import CPU_FEATURES, CPU_MISSING_FEATURES, CPU_MODEL

_SIGNATURE: Final = ("family", "model", "stepping")


def read_host_cpu(capabilities: str) -> dict[str, str]:
    """Return XenAPI's `host.cpu_info` fields from libvirt's host capabilities XML.

    The result has the vendor, model, signature and features, but not the speed. A value is "" if
    libvirt does not report it. ADDRESS_BITS is present only if libvirt reports it.
    """
    cpu = defusedxml.ElementTree.fromstring(capabilities).find("host/cpu")
    if cpu is None:
        return dict.fromkeys(("vendor", "modelname", *_SIGNATURE, "features"), "")
    signature = cpu.find("signature")
    features = (feature.get("name", "") for feature in cpu.findall("feature"))
    width = cpu.find("maxphysaddr")
    return {
        **({} if width is None else {ADDRESS_BITS: width.get("bits", "")}),
        "vendor": cpu.findtext("vendor", ""),
        "modelname": cpu.findtext("model", ""),
        **{key: "" if signature is None else signature.get(key, "") for key in _SIGNATURE},
        "features": " ".join(sorted(features)),
    }


def read_machine_types(capabilities: str) -> str:
    """Return the ranges of machine types in libvirt's host capabilities XML; "" if it has none."""
    machines = defusedxml.ElementTree.fromstring(capabilities).iterfind(
        "guest/arch[@name='x86_64']/machine"
    )
    return format_ranges(machine.text or "" for machine in machines)


def read_security_model(capabilities: str) -> str:
    """Return the model that confines guests, from libvirt's host capabilities XML, or UNCONFINED.

    The model "dac" only selects QEMU's user, which all guests share.
    """
    models = defusedxml.ElementTree.fromstring(capabilities).iterfind("host/secmodel/model")
    return next((x.text for x in models if x.text and x.text not in ("dac", "none")), UNCONFINED)


def host_model(capabilities: str) -> str:
    """Return the `<cpu>` XML of the host-model CPU, which guests get by default.

    `capabilities` is libvirt's domain capabilities XML. The result is "" if it has no such CPU.
    """
    found = defusedxml.ElementTree.fromstring(capabilities).find("cpu/mode[@name='host-model']")
    if found is None:
        return ""
    cpu = Element("cpu")
    cpu.extend(found)
    return tostring(cpu, encoding="unicode")


def read_guest_cpu(expanded: str) -> dict[str, str]:
    """Return the model and the required and disabled features of a guest CPU, for `cpu_info`.

    `expanded` is the CPU's XML with all features listed.
    """
    cpu = defusedxml.ElementTree.fromstring(expanded)
    features: dict[str | None, list[str]] = {"require": [], "disable": []}
    for feature in cpu.iterfind("feature"):
        features.setdefault(feature.get("policy"), []).append(feature.get("name", ""))
    return {
        CPU_MODEL: cpu.findtext("model", ""),
        CPU_FEATURES: " ".join(sorted(features["require"])),
        CPU_MISSING_FEATURES: " ".join(sorted(features["disable"])),
    }
