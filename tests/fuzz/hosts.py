"""Fuzz targets for injection into a host's libvirt XML, paths and command lines."""

import random
import re
from contextlib import suppress
from pathlib import Path
from typing import Final
from xml.etree.ElementTree import Element, SubElement, tostring

import defusedxml.ElementTree
from msgspec.structs import replace

from host_agent.core.domains.migration_destinations import is_destination, is_migration_address
from host_agent.core.domains.xml import DomainEmulation, domain_xml
from host_agent.core.incoming_migration.calls import NotAllowed, Procedure, read_call
from host_agent.core.incoming_migration.definitions import (
    assert_expected,
    vm_of,
    with_local_backing_chains,
)
from host_agent.shell.storage.volumes import rbd_options
from pool_master.core.rules.storage.unknown_disks import is_plain_location
from shared.images.qemu_img import file_options
from shared.protocol.messages import DomainConfig, IncomingVmPermit
from shared.protocol.requests.found_domains import HARDWARE
from shared.storage.drivers.device_config import NetworkAccess, NetworkProtocol
from shared.xenapi.errors import XenApiError
from tests.fuzz.inputs import damaged, text, value_of
from tests.support.lab.libvirt_calls import migration_call

VM: Final = "3f8e6b1c-7d52-4a09-9c1e-5b2a8d4f6e70"
SECRET: Final = "etc/shadow"
EMULATION: Final = DomainEmulation(driver="qemu", accelerator="kvm", console_directory="/consoles")
HARDWARE_TAGS: Final = (
    *("domain", "devices", "disk", "source", "features", "cpu", "topology", "feature", "clock"),
    *(
        "rng",
        "backend",
        "video",
        "model",
        "controller",
        "interface",
        "os",
        "type",
        "loader",
        "panic",
    ),
    *(
        "qemu:commandline",
        "commandline",
        "emulator",
        "hostdev",
        "filesystem",
        "memballoon",
        "timer",
    ),
)
# Of options for QEMU, in which a comma is written twice.
OPTION: Final = re.compile(r"((?:[^,]|,,)*)(?:,|$)")


def define_anything(chance: random.Random) -> None:
    """Build a domain of any configuration: its definition is XML, with the texts where they were put."""
    config: DomainConfig = value_of(
        chance, DomainConfig, ("1", "qcow2", "true", "bios", "c", "vda")
    )
    try:
        xml = domain_xml(config, EMULATION)
    except XenApiError:
        return
    domain = defusedxml.ElementTree.fromstring(xml)
    assert domain.find("devices/disk") is None or config.disks
    assert len(domain.findall("devices/disk")) == len(config.disks)
    assert len(domain.findall("devices/interface")) == len(config.nics)


def adopt_anything(chance: random.Random) -> None:
    """Adopt a domain with arbitrary hardware, which must get no file or executable of the host."""
    hardware = tostring(_element(chance, "domain", 0), encoding="unicode")
    if chance.random() < 0.2:
        hardware = damaged(chance, hardware.encode()).decode(errors="replace")
    config = DomainConfig(
        vm_uuid=VM,
        name_label="",
        incarnation=1,
        memory_static_max=1 << 30,
        memory_target=1 << 30,
        vcpus_max=1,
        vcpus_at_startup=1,
        platform={HARDWARE: hardware},
    )
    try:
        domain = defusedxml.ElementTree.fromstring(domain_xml(config, EMULATION))
    except XenApiError:
        return
    for element in domain.iter():
        said = (element.tag, element.text or "", *element.attrib.values())
        assert not any(SECRET in each for each in said), hardware
    # Elsewhere libvirt does not look for them.
    for element in (*domain, *domain.iterfind("devices/*"), *domain.iterfind("os/*")):
        assert element.tag not in {"hostdev", "filesystem", "emulator", "loader"}, hardware
        assert "commandline" not in element.tag, hardware


def _element(chance: random.Random, tag: str, depth: int) -> Element:
    element = Element(tag.replace(":", "-"))
    for name in ("type", "file", "dev", "sockets", "path", "machine", "model"):
        if chance.random() < 0.3:
            element.set(name, _legal(text(chance, ("q35", "virtio", "1", f"../{SECRET}"))))
    element.text = _legal(text(chance, ("", f"/{SECRET}", f" /{SECRET}")))
    for _ in range(chance.randrange(5) if depth < 4 else 0):
        element.append(_element(chance, chance.choice(HARDWARE_TAGS), depth + 1))
    if depth == 0:
        SubElement(element, "devices").append(_element(chance, "rng", 1))
    return element


def _legal(said: str) -> str:
    return "".join(each for each in said[:300] if each.isprintable())


def arrive_with_anything(chance: random.Random) -> None:
    """Send libvirt calls of another host: what may arrive names no file, device or program but its own."""
    config: DomainConfig = value_of(chance, DomainConfig, ("1", "qcow2", "bios", "c", "vda", "br0"))
    with suppress(XenApiError):
        xml = domain_xml(config, EMULATION)
        for _ in range(chance.randrange(3)):
            inside = tostring(_element(chance, chance.choice(HARDWARE_TAGS), 1), encoding="unicode")
            xml = xml.replace("</devices>", f"{inside}</devices>")
        data = migration_call(
            Procedure.PREPARE, {text(chance, ("destination_xml",)): xml}, text(chance)
        )
        data = damaged(chance, data) if chance.random() < 0.3 else data
        with suppress(NotAllowed):
            call = read_call(data, "qemu:///system")
            arrival = IncomingVmPermit(vm_uuid=vm_of(call), source="")
            assert_expected(call, arrival)
            assert SECRET not in re.sub(r"<(metadata|title|cmdline).*?</\1>", "", call.texts[0][1])
            told = with_local_backing_chains(
                data, call, lambda file, _: [file, Path("/sr/base.qcow2")]
            )
            assert_expected(
                read_call(told, "qemu:///system"), replace(arrival, files=("/sr/base.qcow2",))
            )


def name_anything(chance: random.Random) -> None:
    """Name disks, hosts and images: options for QEMU, paths and addresses mean what they were made of."""
    name, other = text(chance), text(chance)
    for place in (
        file_options(Path(f"/{name}"), "raw"),
        rbd_options(name, NetworkAccess(protocol=NetworkProtocol.RBD, hosts=(other,)), b""),
    ):
        parts = [part.replace(",,", ",") for part in OPTION.findall(place.arguments)]
        pairs = dict(part.partition("=")[::2] for part in parts if part)
        assert pairs == place.options
    if is_plain_location(name):
        assert (Path("/sr") / name).resolve().parent == Path("/sr")
    for address in (name, f"qemu+tls://{name}/system", f"tcp://{name}"):
        if is_destination(address) or is_migration_address(address):
            assert not set(address) & set(" ?&;=%$`'\"\n"), address
            assert "//-" not in address
