"""The domain XML for the keys of VM.platform."""

from xml.etree.ElementTree import Element, tostring

import libvirt
import pytest

from host_agent.core.domains.xml import DomainEmulation, domain_xml
from shared.protocol.messages import GuestCpu
from shared.xenapi.errors import InvalidValue
from tests.unit.host_agent.core.domains.definitions import KVM, TCG, attributes, config, tree


def test_platform_keys_set_the_features_the_cpu_flags_and_the_clock() -> None:
    plain = tree(config(), KVM)
    assert [each.tag for each in plain.findall("features/*")] == ["acpi", "apic"]
    assert attributes(plain, "clock") == {"offset": "utc"}
    assert disabled(plain) == ["vmx", "svm"]

    bare = {"acpi": "0", "apic": "false", "nx": "false", "pae": "false", "nested-virt": "true"}
    domain = tree(config(platform={**bare, "timeoffset": "-3600"}), KVM)
    assert domain.findall("features/*") == []
    assert disabled(domain) == ["nx", "pae"]
    clock = {"offset": "variable", "adjustment": "-3600", "basis": "utc"}
    assert attributes(domain, "clock") == clock


def test_a_guest_gets_the_baseline_cpu_of_its_hosts() -> None:
    common = GuestCpu(model="EPYC", has=("aes", "svm"), lacks=("mpx",))
    domain = tree(config(cpu=common), KVM)
    assert domain.findtext("cpu/model") == "EPYC"
    assert attributes(domain, "cpu") == {"mode": "custom", "match": "exact"}
    required = domain.findall("cpu/feature[@policy='require']")
    assert [each.get("name") for each in required] == ["aes"]
    assert disabled(domain) == ["svm", "mpx", "vmx"]
    assert tree(config(cpu=common), TCG).find("cpu/model") is None


def disabled(domain: Element) -> list[str]:
    return [each.get("name", "") for each in domain.findall("cpu/feature[@policy='disable']")]


@pytest.mark.parametrize("emulation", [KVM, TCG])
def test_vcpus_fill_sockets_of_the_requested_size_or_a_single_socket(
    emulation: DomainEmulation,
) -> None:
    def topology(cores: str) -> dict[str, str]:
        wanted = config(vcpus_max=6, platform={"cores-per-socket": cores})
        return attributes(tree(wanted, emulation), "cpu/topology")

    assert topology("3") == {"sockets": "2", "cores": "3", "threads": "1"}
    one_socket = {"sockets": "1", "cores": "6", "threads": "1"}
    assert [topology(cores) for cores in ("", "0", "4", "x")] == [one_socket] * 4


def test_hyper_v_enlightenments_apply_only_to_kvm() -> None:
    wanted = config(platform={"viridian": "true"})

    assert attributes(tree(wanted, KVM), "features/hyperv/spinlocks")["state"] == "on"
    assert attributes(tree(wanted, KVM), "clock/timer")["name"] == "hypervclock"
    assert tree(wanted, TCG).find("features/hyperv") is None


def test_smbios_has_the_bios_strings_and_cloud_init_overrides_the_serial_number() -> None:
    strings = {
        **{"bios-vendor": "Dell Inc.", "system-serial-number": "3/3", "enclosure-asset-tag": "7"},
        **{"system-manufacturer": "Dell Inc.", "baseboard-version": "1", "unknown": "x"},
    }
    for platform, serial in (({}, "3/3"), ({"cloud-init": "i=1"}, "ds=nocloud;i=1")):
        tables = tree(config(platform=platform, bios_strings=strings), TCG).find("sysinfo")
        assert tables is not None
        assert [(table.tag, each.get("name"), each.text) for table in tables for each in table] == [
            ("bios", "vendor", "Dell Inc."),
            *[("system", "serial", serial), ("system", "manufacturer", "Dell Inc.")],
            *[("baseBoard", "version", "1"), ("chassis", "asset", "7")],
        ]


def test_cloud_init_finds_its_instance_and_host_name_in_the_serial_number() -> None:
    domain = tree(config(platform={"cloud-init": "i=5b6b;h=web"}), KVM)
    assert domain.findtext("sysinfo/system/entry[@name='serial']") == "ds=nocloud;i=5b6b;h=web"
    assert attributes(domain, "os/smbios") == {"mode": "sysinfo"}
    assert tree(config(), KVM).find("sysinfo") is None
    with pytest.raises(InvalidValue):
        domain_xml(config(platform={"cloud-init": "i=5b6b;s=/dev/sda"}), TCG)


def test_the_clock_offset_is_in_seconds() -> None:
    with pytest.raises(InvalidValue):
        domain_xml(config(platform={"timeoffset": "an hour"}), TCG)


@pytest.mark.libvirt
@pytest.mark.parametrize("emulation", [KVM, TCG])
def test_libvirt_accepts_every_definition(emulation: DomainEmulation) -> None:
    """Given no KVM here: its test driver holds a definition of its own type to the same schema."""
    connection = libvirt.open("test:///default")
    platform = {"viridian": "true", "timeoffset": "60", "nx": "false", "cloud-init": "i=1;h=web"}
    platform["cores-per-socket"] = "1"
    for wanted in (config(platform=platform), config(bootloader="pygrub", bootloader_args="-q")):
        definition = tree(wanted, emulation)
        definition.set("type", "test")
        xml = tostring(definition, encoding="unicode")
        connection.defineXMLFlags(xml, libvirt.VIR_DOMAIN_DEFINE_VALIDATE).undefine()
