"""The devices and Hyper-V enlightenments of hardware version 2 in the domain XML."""

from pathlib import Path
from typing import Final
from xml.etree.ElementTree import Element

import defusedxml.ElementTree
import libvirt
import pytest
from msgspec.structs import replace

from host_agent.core.domains.default_devices import with_nic_queues
from host_agent.core.domains.disk_io import with_io_uring
from host_agent.core.domains.hyperv import read_offered_enlightenments, read_used_enlightenments
from host_agent.core.domains.migration_xml import xml_for_migration, xml_for_resume
from host_agent.core.domains.xml import domain_xml, nic_xml
from host_agent.core.incoming_migration.calls import Procedure, read_call
from host_agent.core.incoming_migration.definitions import validate_definition, with_local_io_modes
from host_agent.shell.qemu import io_uring, processes
from pool_master.core.vm.templates import create_default_templates
from shared.protocol.messages import DomainConfig, GuestCpu, NicConfig
from shared.protocol.migration import IncomingVmPermit
from shared.protocol.requests.found_domains import HARDWARE
from shared.protocol.storage import DiskConfig
from shared.storage.drivers.device_config import NetworkAccess, NetworkProtocol
from shared.xenapi.virtual_hardware import HARDWARE_VERSION
from tests.golden.domains import SAMPLES
from tests.support.lab.libvirt_calls import migration_call
from tests.support.spec import given
from tests.unit.host_agent.core.domains.definitions import KVM, TCG, VM, config, tree
from tests.unit.host_agent.core.incoming_migration.arrivals import DRIVER

CURRENT: Final = {HARDWARE_VERSION: "2"}
WINDOWS: Final = {**CURRENT, "viridian": "true"}
NIC: Final = NicConfig(device="0", mac="02:00:00:00:00:01", bridge="br0")
DISKS: Final = (
    DiskConfig(device="vda", source="/srv/a.qcow2", format="qcow2"),
    DiskConfig(device="vdb", source="/nfs/b.qcow2", format="qcow2"),
    DiskConfig(device="vdc", source="/dev/vg/c"),
    DiskConfig(device="hdc", source="/srv/d.iso", read_only=True, is_cdrom=True),
)


def values(domain: Element | str, path: str, attribute: str) -> list[str | None]:
    root = defusedxml.ElementTree.fromstring(domain) if isinstance(domain, str) else domain
    return [each.get(attribute) for each in root.iterfind(path)]


ADOPTED_PM: Final = "<domain><pm><suspend-to-mem enabled='yes'/></pm></domain>"


@pytest.mark.parametrize(
    ("platform", "expected"),
    [
        (CURRENT, (["no"], ["no"])),
        ({**CURRENT, "acpi_s3": "1"}, (["yes"], ["no"])),
        ({**CURRENT, "acpi_s4": "true"}, (["no"], ["yes"])),
        ({**CURRENT, "acpi": "0"}, ([], [])),
        ({**CURRENT, HARDWARE: ADOPTED_PM}, (["yes"], ["no"])),
        ({HARDWARE: ADOPTED_PM, "acpi_s3": "false"}, (["no"], [])),
        ({}, ([], [])),
    ],
)
def test_sleep_states_are_offered_only_on_request_or_to_guests_that_had_them(
    platform: dict[str, str], expected: tuple[list[str], list[str]]
) -> None:
    xml = domain_xml(config(platform=platform), KVM)
    states = (values(xml, f"pm/suspend-to-{x}", "enabled") for x in ("mem", "disk"))
    assert tuple(states) == expected


def enlightenments(domain: Element) -> list[str]:
    return [each.tag for each in domain.iterfind("features/hyperv/*")]


@pytest.mark.parametrize(
    ("platform", "inputs"),
    [({}, ["tablet"]), ({"usb_tablet": "false"}, []), ({"usb": "false"}, [])],
)
def test_a_vm_has_a_tablet_unless_it_is_disabled(
    platform: dict[str, str], inputs: list[str]
) -> None:
    domain = tree(config(platform={**CURRENT, **platform}))
    assert values(domain, "devices/input[@bus='usb']", "type") == inputs
    assert domain.findtext("devices/rng[@model='virtio']/backend") == "/dev/urandom"


@pytest.mark.parametrize(
    ("adopted", "buses"),
    [
        ("<input type='tablet' bus='virtio'/>", ["virtio"]),
        ("<controller type='usb' model='none'/>", []),
    ],
)
def test_the_devices_of_an_adopted_domain_take_precedence(adopted: str, buses: list[str]) -> None:
    rng = "<rng model='virtio'><backend model='random'>/dev/random</backend></rng>"
    nic = f"<interface><mac address='{NIC.mac}'/><driver queues='2'/></interface>"
    hardware = f"<domain><devices>{adopted}{rng}{nic}</devices></domain>"
    domain = tree(config(platform={**CURRENT, HARDWARE: hardware}, nics=(NIC,)))
    assert values(domain, "devices/input", "bus") == buses
    assert [each.text for each in domain.iterfind("devices/rng/backend")] == ["/dev/random"]
    assert values(domain, "devices/interface/driver", "queues") == ["2"]


@pytest.mark.parametrize(
    ("platform", "model", "vcpus", "queues"),
    [
        (CURRENT, "virtio", 4, ["4"]),
        (CURRENT, "virtio", 64, ["8"]),
        (CURRENT, "virtio", 1, []),
        (CURRENT, "e1000", 4, []),
        ({}, "virtio", 4, []),
    ],
)
def test_a_hot_plugged_nic_has_the_same_queues_as_at_boot(
    platform: dict[str, str], model: str, vcpus: int, queues: list[str]
) -> None:
    nic = replace(NIC, model=model)
    wanted = config(platform=platform, nics=(nic,), vcpus_max=vcpus, vcpus_at_startup=1)
    assert values(tree(wanted), "devices/interface/driver", "queues") == queues
    assert values(with_nic_queues(nic_xml(nic), wanted), "driver", "queues") == queues


def test_only_suitable_files_of_version_2_use_io_uring_and_only_on_this_host() -> None:
    def defined(platform: dict[str, str]) -> str:
        xml = domain_xml(config(platform=platform, disks=DISKS), KVM)
        return with_io_uring(xml, lambda file: not file.startswith("/nfs/"))

    xml, drivers = defined(CURRENT), "devices/disk/driver"
    assert values(xml, drivers, "io") == ["io_uring", None, None, None]
    for other in (defined({}), xml_for_migration(xml, ()), xml_for_resume(xml, 5)):
        assert values(other, drivers, "io") == [None] * 4


@pytest.mark.parametrize(("setting", "kind"), [("1", "ext4"), ("2", "ext4"), ("0", "nfs4")])
def test_io_uring_is_not_used_where_it_is_restricted_or_on_nfs(
    setting: str, kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounts = {"/": "xfs", "/srv/vms": kind}
    monkeypatch.setattr(io_uring, "SYSCTL", tmp_path / "setting")
    monkeypatch.setattr(io_uring, "_works_in_qemu", lambda: True)
    monkeypatch.setattr(processes, "_file_system_types", lambda: mounts)
    assert io_uring.suits_io_uring("/srv/vms2/a.qcow2")
    io_uring.SYSCTL.write_text(f"{setting}\n")
    assert not io_uring.suits_io_uring("/srv/vms/a.qcow2")


def test_the_windows_template_gets_the_hyper_v_clock_and_timers() -> None:
    example = given()
    example.and_given(*create_default_templates(VM))
    (ref,) = example.answer("VM.get_by_name_label", "Windows 11 or Server")
    wanted = config(platform=example.vm(ref).config.platform)

    domain = tree(wanted, KVM)

    recommended = {"relaxed", "vapic", "spinlocks", "vpindex", "runtime", "synic", "stimer", "ipi"}
    assert recommended <= set(enlightenments(domain))
    assert values(domain, "clock/timer[@name='hypervclock']", "present") == ["yes"]
    assert values(domain, "clock/timer[@name='rtc']", "tickpolicy") == ["catchup"]
    assert enlightenments(tree(wanted, TCG)) == []


@pytest.mark.parametrize(
    ("offered", "used"),
    [
        ("relaxed vpindex synic stimer reset", "relaxed vpindex synic stimer"),
        ("relaxed vapic synic stimer ipi", "relaxed vapic"),
        ("spinlocks vendor_id", ""),  # A kernel without Hyper-V support.
    ],
)
def test_a_guest_uses_only_offered_enlightenments_whose_requirements_are_met(
    offered: str, used: str
) -> None:
    listed = "".join(f"<value>{name}</value>" for name in offered.split())
    hyperv = f"<hyperv supported='yes'><enum name='features'>{listed}</enum></hyperv>"
    capabilities = f"<domainCapabilities><features>{hyperv}</features></domainCapabilities>"
    assert read_offered_enlightenments(capabilities) == {"hyperv": used}

    wanted = config(platform=WINDOWS, hyperv=tuple(offered.split()))
    assert enlightenments(tree(wanted, KVM)) == used.split()
    assert (tree(wanted, KVM).find("clock/timer[@name='hypervclock']") is None) == (not used)
    assert read_used_enlightenments(domain_xml(wanted, KVM), wanted).get("hyperv", "") == used


def test_the_migration_proxy_accepts_the_devices() -> None:
    xml = domain_xml(config(platform=WINDOWS, disks=DISKS, nics=(NIC,)), KVM)
    files = tuple(disk.source for disk in DISKS)
    validate_definition(
        xml, IncomingVmPermit(vm_uuid=VM, source="", files=files, networks=("br0",)), ""
    )


@pytest.mark.parametrize(("is_suitable", "mode"), [(True, "io_uring"), (False, None)])
def test_the_destination_of_a_migration_selects_the_io_mode(
    mode: str | None, *, is_suitable: bool
) -> None:
    xml = domain_xml(config(platform=CURRENT, disks=DISKS[:1]), KVM)
    sent = with_io_uring(xml, lambda _file: not is_suitable)
    data = migration_call(Procedure.PREPARE, {"destination_xml": sent})

    data = with_local_io_modes(data, read_call(data, DRIVER), lambda _file: is_suitable)

    received = dict(read_call(data, DRIVER).texts)["destination_xml"]
    assert values(received, "devices/disk/driver", "io") == [mode]


@pytest.mark.libvirt
@pytest.mark.parametrize("platform", [{}, CURRENT, WINDOWS])
@pytest.mark.parametrize("sample", SAMPLES)
def test_definitions_for_kvm_match_the_schema_of_libvirt(
    sample: DomainConfig, platform: dict[str, str]
) -> None:
    """The test driver validates against the RELAX NG schema before it parses a definition."""
    cpu = GuestCpu(model="EPYC", has=("aes",), lacks=("mpx",))
    wanted = replace(sample, platform={**sample.platform, **platform}, cpu=cpu)
    xml = with_io_uring(domain_xml(wanted, KVM), lambda _file: True)
    connection = libvirt.open("test:///default")

    def violates_schema(definition: str) -> bool:
        try:
            connection.defineXMLFlags(definition, libvirt.VIR_DOMAIN_DEFINE_VALIDATE).undefine()
        except libvirt.libvirtError as error:
            # Later errors only say that the test driver cannot run the domain.
            return bool(error.get_error_code() == libvirt.VIR_ERR_XML_INVALID_SCHEMA)
        return False

    try:
        assert not violates_schema(xml)
        assert violates_schema(xml.replace("<devices>", "<devices><tablet/>"))
    finally:
        connection.close()


def test_a_resumed_guest_uses_the_current_ceph_monitors() -> None:
    def disks(monitor: str) -> tuple[DiskConfig, ...]:
        access = NetworkAccess(protocol=NetworkProtocol.RBD, hosts=(monitor,))
        return (DiskConfig(device="vda", source="rbd:vms/a.raw", network_access=access),)

    xml = xml_for_resume(domain_xml(config(disks=disks("old")), KVM), 5, disks("new"))
    assert values(xml, "devices/disk/source/host", "name") == ["new"]
