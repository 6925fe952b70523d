"""The domain XML for a VM's firmware and hardware settings."""

from xml.etree.ElementTree import Element

import pytest
from msgspec.structs import replace

from host_agent.core.domains.migration_xml import xml_for_resume
from host_agent.core.domains.xml import (
    DomainEmulation,
    domain_xml,
    read_disks,
    read_metadata,
)
from shared.protocol.messages import AttachedDisk, NicConfig, UefiConfig
from shared.protocol.storage import DiskConfig
from shared.xenapi.errors import InvalidValue
from tests.unit.host_agent.core.domains.definitions import TCG, attributes, config, tree


def drive(device: str) -> DiskConfig:
    return DiskConfig(device=device, source="", read_only=True, is_cdrom=True)


def features(domain: Element) -> dict[str | None, str | None]:
    return {each.get("name"): each.get("enabled") for each in domain.findall("os/firmware/*")}


@pytest.mark.parametrize(("has_secure_boot", "enabled"), [(True, "yes"), (False, "no")])
def test_uefi_is_chosen_by_libvirt_with_or_without_secure_boot(
    has_secure_boot: bool, enabled: str
) -> None:
    domain = tree(config(uefi=UefiConfig(has_secure_boot=has_secure_boot)))
    assert attributes(domain, "os") == {"firmware": "efi"}
    assert features(domain) == {"secure-boot": enabled, "enrolled-keys": enabled}
    assert attributes(domain, "os/type")["machine"] == "q35"
    assert attributes(domain, "devices/video/model") == {"type": "vga"}


def test_a_bios_guest_keeps_the_default_machine_type() -> None:
    domain = tree(config(disks=(drive("hdc"),)))
    assert attributes(domain, "os") == {}
    assert attributes(domain, "os/type") == {"arch": "x86_64"}
    assert domain.find("devices/controller") is None
    assert domain.find("devices/video") is None
    assert attributes(domain, "devices/disk/target") == {"dev": "hdc", "bus": "ide"}


@pytest.mark.parametrize(("model", "machine"), [("", "pc-i440fx-7.2"), ("q35", "pc-q35-7.2")])
def test_a_guest_can_have_a_machine_that_older_hosts_have(model: str, machine: str) -> None:
    domain = tree(config(platform={"device-model": model}, machine_version="7.2"))
    assert attributes(domain, "os/type")["machine"] == machine


def test_drives_of_a_q35_machine_are_on_sata_under_the_names_that_the_pool_knows() -> None:
    drives = tuple(drive(name) for name in ("hdc", "hdd", "sdc", "sdd", "sde", "sdf", "sdg"))
    xml = domain_xml(config(disks=drives, platform={"device-model": "q35"}), TCG)
    domain = tree(config(disks=drives, platform={"device-model": "q35"}))
    targets = domain.findall("devices/disk/target")
    places = [(x.get("controller"), x.get("unit")) for x in domain.findall("devices/disk/address")]

    assert read_disks(xml) == tuple(AttachedDisk(device=each.device) for each in drives)
    assert {target.get("bus") for target in targets} == {"sata"}
    assert places == [*(("0", str(unit)) for unit in range(6)), ("1", "0")]


def test_there_are_free_ports_for_devices_that_are_plugged_into_a_q35_machine() -> None:
    nics = tuple(NicConfig(device=str(n), mac=f"02:00:00:00:00:0{n}", bridge="") for n in range(5))
    few, many = (tree(config(uefi=UefiConfig(), nics=some)) for some in ((), nics))
    ports = "devices/controller[@model='pcie-root-port']"
    assert len(few.findall(ports)) >= 8
    assert len(many.findall(ports)) == len(few.findall(ports)) + len(nics)


def test_a_video_adapter_and_its_memory_are_chosen() -> None:
    std = tree(config(platform={"vga": "std", "videoram": "16"}))
    assert attributes(std, "devices/video/model") == {"type": "vga", "vram": "16384"}
    cirrus = tree(config(platform={"vga": "cirrus"}))
    assert attributes(cirrus, "devices/video/model") == {"type": "cirrus"}


@pytest.mark.parametrize("key", ["device-model", "vga", "videoram"])
def test_hardware_that_does_not_exist_is_refused(key: str) -> None:
    with pytest.raises(InvalidValue):
        domain_xml(config(platform={key: "13"}), TCG)


def test_a_restored_guest_has_its_variables_in_its_memory() -> None:
    uefi = UefiConfig(has_secure_boot=True, variables="old")
    metadata = read_metadata(xml_for_resume(domain_xml(config(uefi=uefi), TCG), 9))
    assert metadata is not None
    assert metadata.config == config(incarnation=9, uefi=UefiConfig(has_secure_boot=True))


def test_a_restored_guest_uses_the_current_images_of_its_disks() -> None:
    layers = ("merged-since.qcow2", "base.qcow2")
    then = DiskConfig(device="vda", source="/sr/disk.qcow2", format="qcow2", layers=layers)
    now = replace(then, layers=("base.qcow2",))
    metadata = read_metadata(xml_for_resume(domain_xml(config(disks=(then,)), TCG), 2, (now,)))
    assert metadata is not None
    assert metadata.config.disks == (now,)


@pytest.mark.parametrize("driver", ["test"])
def test_only_qemu_supports_hardware_options(driver: str) -> None:
    domain = tree(config(platform={"device-model": "q35"}), DomainEmulation(driver=driver))
    assert attributes(domain, "os/type") == {"arch": "x86_64"}
