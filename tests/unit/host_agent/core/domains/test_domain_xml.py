"""The contents of the domain XML, which can be parsed back for any VM name."""

import itertools
from xml.etree.ElementTree import Element

import defusedxml.ElementTree
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from host_agent.core.domains.migration_xml import has_only_shared_disks
from host_agent.core.domains.nic_locks import nic_update_xml
from host_agent.core.domains.xml import (
    DomainEmulation,
    DomainMetadata,
    disk_xml,
    domain_name,
    domain_xml,
    metadata_with,
    read_consoles,
    read_disks,
    read_metadata,
    read_nics,
)
from shared.limits.names import is_directory_path
from shared.protocol.messages import (
    AttachedDisk,
    DomainConfig,
    NicConfig,
)
from shared.protocol.storage import DiskConfig
from shared.storage.drivers.device_config import NetworkAccess, NetworkProtocol
from shared.xenapi.enums import OnCrashBehaviour, OnNormalExit
from shared.xenapi.errors import InvalidValue
from tests.unit.host_agent.core.domains.definitions import KVM, TCG, VM, attributes, config, tree


def text_of(domain: Element, path: str) -> str | None:
    return domain.findtext(path)


texts = st.text(max_size=40)
paths = texts.map("/{}".format).filter(is_directory_path)

configs = st.builds(
    DomainConfig,
    vm_uuid=st.just(VM),
    name_label=texts,
    incarnation=st.integers(min_value=0, max_value=2**53),
    memory_static_max=st.just(1 << 30),
    memory_target=st.just(1 << 29),
    vcpus_max=st.just(2),
    vcpus_at_startup=st.just(1),
    vcpus_params=st.just({}),
    kernel=texts,
    ramdisk=texts,
    kernel_args=texts,
    boot_order=texts,
    platform=st.dictionaries(texts, texts, max_size=3),
    disks=st.lists(st.builds(DiskConfig, device=texts, source=paths, format=st.just("raw"))).map(
        tuple
    ),
    nics=st.lists(st.builds(NicConfig, device=texts, mac=texts, bridge=texts)).map(tuple),
)


@given(wanted=configs, driver=st.sampled_from(["qemu", "test"]))
def test_a_definition_round_trips_for_any_vm_name(wanted: DomainConfig, driver: str) -> None:
    xml = domain_xml(wanted, DomainEmulation(driver=driver, console_directory="/console"))

    assert read_metadata(xml) == DomainMetadata(
        vm_uuid=VM, incarnation=wanted.incarnation, config=wanted
    )


@given(text=st.text(alphabet=st.characters(max_codepoint=0x2FFF, exclude_categories=["Cs"])))
def test_titles_hold_no_control_characters(text: str) -> None:
    title = text_of(tree(config(name_label=text)), "title") or ""

    assert not [character for character in title if ord(character) < 0x20 or character == "\x7f"]


@given(vm_uuid=texts)
def test_a_domains_name_is_safe_as_a_file_name_and_on_a_command_line(vm_uuid: str) -> None:
    name = domain_name(vm_uuid)

    assert name.startswith("vmpool-")
    assert name.replace("-", "").isalnum()
    assert name.isascii()


@pytest.mark.parametrize(
    "xml",
    [
        "<domain/>",
        "not xml",
        "<domain><metadata/></domain>",
        "<domain><metadata><d xmlns='urn:vmpool:domain:1'/></metadata></domain>",
        "<domain><metadata><domain xmlns='urn:vmpool:domain:1'>!</domain></metadata></domain>",
        "<domain><metadata><domain xmlns='urn:vmpool:domain:1'>wA==</domain></metadata></domain>",
        "<domain><metadata><domain xmlns='urn:other'>wA==</domain></metadata></domain>",
    ],
)
def test_a_definition_that_is_not_ours_has_no_metadata(xml: str) -> None:
    assert read_metadata(xml) is None


def test_memory_and_vcpus_have_a_maximum_and_a_current_value() -> None:
    domain = tree(config())

    assert text_of(domain, "memory") == str(512 << 20)
    assert text_of(domain, "currentMemory") == str(256 << 20)
    vcpu = domain.find("vcpu")
    assert vcpu is not None
    assert (vcpu.text, vcpu.get("current")) == ("4", "2")


@pytest.mark.parametrize(
    ("emulation", "domain_type"),
    [
        (TCG, "qemu"),
        (KVM, "kvm"),
        (DomainEmulation(driver="test"), "test"),
    ],
)
def test_the_type_of_a_domain_follows_driver_and_accelerator(
    emulation: DomainEmulation, domain_type: str
) -> None:
    assert tree(config(), emulation).get("type") == domain_type


def test_a_kernel_is_booted_directly_and_no_firmware_order_is_given() -> None:
    domain = tree(config(kernel="/k", ramdisk="/r", kernel_args="console=ttyS0"))

    assert text_of(domain, "os/kernel") == "/k"
    assert text_of(domain, "os/initrd") == "/r"
    assert text_of(domain, "os/cmdline") == "console=ttyS0"
    assert domain.findall("os/boot") == []


def test_a_ramdisk_without_a_kernel_is_ignored() -> None:
    assert tree(config(ramdisk="/r")).find("os/initrd") is None


def test_a_bare_kernel_has_neither_ramdisk_nor_arguments() -> None:
    domain = tree(config(kernel="/k"))

    assert domain.find("os/initrd") is None
    assert domain.find("os/cmdline") is None


def test_firmware_tries_all_disks_drives_and_interfaces_in_the_boot_order() -> None:
    disks = (
        DiskConfig(device="vda", source="/data"),
        DiskConfig(device="hdc", source="/cd", is_cdrom=True),
        DiskConfig(device="vdb", source="/system"),
    )
    nics = tuple(NicConfig(device=x, mac=f"02:00:00:00:00:0{x}", bridge="br0") for x in "01")
    domain = tree(config(boot_order="dnxdc", disks=disks, nics=nics))

    orders = {
        name.get("dev") or name.get("address"): boot.get("order")
        for device in domain.iterfind("devices/*")
        if (boot := device.find("boot")) is not None
        for name in (*device.findall("target"), *device.findall("mac"))
    }
    assert orders == {
        "hdc": "1",
        "02:00:00:00:00:00": "2",
        "02:00:00:00:00:01": "3",
        "vda": "4",
        "vdb": "5",
    }
    # libvirt refuses definitions with both.
    assert domain.findall("os/boot") == []


def test_firmware_tries_the_disk_with_a_boot_sector_before_the_others() -> None:
    disks = tuple(DiskConfig(device=f"vd{x}", source=f"/{x}") for x in "abc")
    xml = domain_xml(config(boot_order="c", disks=disks), TCG, first_disk=1)
    found = defusedxml.ElementTree.fromstring(xml).findall("devices/disk/boot")
    assert [boot.get("order") for boot in found] == ["2", "1", "3"]


def test_cpu_scheduling_is_not_tuned_by_default() -> None:
    domain = tree(config())

    assert domain.find("cputune") is None
    assert "cpuset" not in attributes(domain, "vcpu")


def test_xens_weight_cap_and_mask_become_shares_a_global_quota_and_a_cpuset() -> None:
    domain = tree(config(vcpus_params={"weight": "512", "cap": "150", "mask": "0,2-3"}))

    assert text_of(domain, "cputune/shares") == "200"
    assert text_of(domain, "cputune/global_period") == "100000"
    assert text_of(domain, "cputune/global_quota") == "150000"
    vcpu = domain.find("vcpu")
    assert vcpu is not None
    assert vcpu.get("cpuset") == "0,2-3"


def test_a_cap_alone_sets_no_shares() -> None:
    domain = tree(config(vcpus_params={"cap": "50"}))

    assert domain.find("cputune/shares") is None
    assert text_of(domain, "cputune/global_quota") == "50000"


@pytest.mark.parametrize(
    "params", [{"weight": "heavy"}, {"cap": "-1"}, {"mask": "0;rm"}, {"cap": "9" * 10}]
)
def test_invalid_scheduling_parameters_are_refused(params: dict[str, str]) -> None:
    with pytest.raises(InvalidValue):
        domain_xml(config(vcpus_params=params), TCG)


@pytest.mark.parametrize(
    ("action", "on_crash"),
    [
        (OnCrashBehaviour.DESTROY, "destroy"),
        (OnCrashBehaviour.COREDUMP_AND_DESTROY, "preserve"),
        (OnCrashBehaviour.RESTART, "destroy"),
        (OnCrashBehaviour.COREDUMP_AND_RESTART, "preserve"),
        (OnCrashBehaviour.RENAME_RESTART, "destroy"),
        (OnCrashBehaviour.PRESERVE, "preserve"),
    ],
)
def test_libvirt_never_restarts_a_crashed_guest_by_itself(
    action: OnCrashBehaviour, on_crash: str
) -> None:
    assert text_of(tree(config(actions_after_crash=action)), "on_crash") == on_crash


@pytest.mark.parametrize(
    ("action", "on_reboot"), [(OnNormalExit.RESTART, "restart"), (OnNormalExit.DESTROY, "destroy")]
)
def test_a_reboot_resets_or_destroys_the_domain_as_configured(
    action: OnNormalExit, on_reboot: str
) -> None:
    domain = tree(config(actions_after_reboot=action, actions_after_shutdown=OnNormalExit.RESTART))

    assert text_of(domain, "on_reboot") == on_reboot
    assert text_of(domain, "on_poweroff") == "destroy"


def test_a_qemu_guest_has_a_balloon_a_panic_device_and_consoles() -> None:
    domain = tree(config(), DomainEmulation(driver="qemu", console_directory="/console"))

    assert domain.find("devices/memballoon[@model='virtio']") is not None
    assert domain.find("devices/panic") is not None
    log = domain.find("devices/serial/log")
    assert log is not None
    assert log.attrib == {"file": f"/console/vmpool-{VM}.log", "append": "on"}
    listen = domain.find("devices/graphics[@type='vnc']/listen")
    assert listen is not None
    assert listen.attrib == {"type": "socket"}


def test_vnc_and_the_console_log_can_be_disabled() -> None:
    domain = tree(config(), DomainEmulation(driver="qemu", has_vnc=False))

    assert domain.find("devices/graphics") is None
    assert domain.find("devices/serial/log") is None


def test_disks_keep_their_order_and_cdroms_get_a_bus_of_their_own() -> None:
    disks = (
        DiskConfig(device="0", source="/dev/sr/a", format="raw"),
        DiskConfig(device="3", source="", is_cdrom=True),
        DiskConfig(device="1", source="/sr/b.qcow2", format="qcow2", read_only=True),
        DiskConfig(device="4", source="/iso", is_cdrom=True),
        DiskConfig(device="5", source="/iso", is_cdrom=True),
    )

    found = tree(config(disks=disks)).findall("devices/disk")

    targets = [attributes(disk, "target") for disk in found]
    assert [(target["dev"], target["bus"]) for target in targets] == [
        ("vda", "virtio"),
        ("hdc", "ide"),
        ("vdb", "virtio"),
        ("hdd", "ide"),
        ("sdc", "sata"),
    ]
    assert [disk.get("type") for disk in found] == ["block", "file", "file", "file", "file"]
    assert [disk.find("source") is not None for disk in found] == [True, False, True, True, True]
    assert [disk.find("readonly") is not None for disk in found] == [False, *[True] * 4]
    driver, of_cd = (attributes(disk, "driver") for disk in (found[2], found[1]))
    on_errors = {"error_policy": "stop", "rerror_policy": "stop"}
    trims = {"discard": "unmap"}
    assert driver == {"name": "qemu", "type": "qcow2", "cache": "none", **on_errors, **trims}
    # A CD with a scratch is the guest's own business.
    assert not on_errors.keys() & of_cd.keys()


def test_zeros_take_no_space_in_a_network_disk_or_in_its_mirror() -> None:
    access = NetworkAccess(protocol=NetworkProtocol.RBD, hosts=("mon",))
    disk = DiskConfig(device="0", source="rbd:disks/clone.raw", network_access=access)

    (found,) = tree(config(disks=(disk,))).findall("devices/disk")

    assert attributes(found, "driver")["detect_zeroes"] == "unmap"


def test_disk_names_continue_after_z() -> None:
    disks = tuple(DiskConfig(device=str(place), source=f"/{place}") for place in range(28))

    found = tree(config(disks=disks)).findall("devices/disk")

    assert [attributes(disk, "target")["dev"] for disk in found[25:]] == ["vdz", "vdaa", "vdab"]


def test_a_nic_is_on_its_bridge_or_on_none() -> None:
    nics = (
        NicConfig(device="0", mac="52:54:00:00:00:01", bridge="xenbr0", mtu=9000),
        NicConfig(device="1", mac="52:54:00:00:00:02", bridge=""),
    )

    first, second = tree(config(nics=nics)).findall("devices/interface")

    source, mtu = first.find("source"), first.find("mtu")
    assert source is not None
    assert mtu is not None
    assert (first.get("type"), source.get("bridge"), mtu.get("size")) == (
        "bridge",
        "xenbr0",
        "9000",
    )
    assert (second.get("type"), second.find("source")) == ("ethernet", None)


def test_a_nic_on_a_libvirt_network_names_it_and_is_read_back() -> None:
    nic = NicConfig(device="0", mac="52:54:00:00:00:AB", bridge="virbr0", network="default")
    xml = domain_xml(config(nics=(nic,)), TCG)

    interface = tree(config(nics=(nic,))).find("devices/interface")
    assert interface is not None
    assert interface.get("type") == "network"
    assert attributes(interface, "source") == {"network": "default"}
    assert read_nics(xml) == ("52:54:00:00:00:ab",)


def test_a_nic_lock_update_preserves_all_other_settings() -> None:
    nic = NicConfig(device="0", mac="52:54:00:00:00:0a", bridge="br0")
    other = replace(nic, mac="52:54:00:00:00:0b")
    cut, locked = replace(nic, is_cut=True), replace(nic, addresses=("10.0.0.1", "10.0.0.2"))
    states = {"open": nic, "cut": cut, "locked": locked}
    for before, after in itertools.product(states.values(), repeat=2):
        xml = domain_xml(config(nics=(other, before)), TCG)
        wanted = nic_update_xml(xml, after)
        assert (wanted == "") == (before == after)
        if wanted:
            interface = defusedxml.ElementTree.fromstring(wanted)
            assert attributes(interface, "mac") == {"address": nic.mac}
            assert attributes(interface, "source") == {"bridge": "br0"}
            assert attributes(interface, "link") == {"state": "down" if after.is_cut else "up"}
            found = [rule.get("value") for rule in interface.iterfind("filterref/parameter")]
            assert found == [*after.addresses]
            assert (interface.find("filterref[@filter='clean-traffic']") is None) == (not found)


SHARED = DiskConfig(device="vda", source="/sr/a", is_shared=True)


@pytest.mark.parametrize(
    ("disks", "is_shared"),
    [
        ((), False),
        ((SHARED,), True),
        ((SHARED, DiskConfig(device="vdb", source="/iso", read_only=True)), True),
        ((SHARED, DiskConfig(device="vdb", source="/tmp/local")), False),
    ],
)
def test_a_single_local_disk_makes_a_migration_unsafe(
    disks: tuple[DiskConfig, ...], is_shared: bool
) -> None:
    assert has_only_shared_disks(domain_xml(config(disks=disks), TCG)) is is_shared
    assert has_only_shared_disks("<domain/>") is False


def test_a_hot_plugged_disk_counts_until_it_is_detached() -> None:
    xml = domain_xml(config(disks=(SHARED,)), TCG)
    local = DiskConfig(device="vdb", source="/tmp/local")
    metadata = read_metadata(xml)
    noted = read_metadata(
        f"<domain><metadata>{_namespaced(metadata_with(xml, local))}</metadata></domain>"
    )
    assert metadata is not None
    assert noted is not None
    assert noted.config.disks == (SHARED, local)
    assert (noted.vm_uuid, noted.incarnation) == (metadata.vm_uuid, metadata.incarnation)
    both = domain_xml(noted.config, TCG)
    assert metadata_with(both, local) == ""
    assert not has_only_shared_disks(both)
    disk = next(part for part in both.split("<disk") if "/tmp/local" in part)
    assert has_only_shared_disks(both.replace(f"<disk{disk.split('</disk>')[0]}</disk>", ""))


def _namespaced(element: str) -> str:
    """As libvirt puts it into the domain."""
    inner = element.removeprefix("<domain").removesuffix("</domain>")
    return f'<vmpool:domain xmlns:vmpool="urn:vmpool:domain:1"{inner}</vmpool:domain>'


@pytest.mark.parametrize("driver", ["qemu", "test"])
def test_disks_are_read_back_by_names_that_no_hypervisor_changes(driver: str) -> None:
    disks = (SHARED, DiskConfig(device="hdc", source="", is_cdrom=True))
    xml = domain_xml(config(disks=disks), DomainEmulation(driver=driver))
    assert read_disks(xml) == (
        AttachedDisk(device="vda", source="/sr/a"),
        AttachedDisk(device="hdc"),
    )
    one = disk_xml(SHARED, DomainEmulation(driver=driver))
    assert read_disks(f"<domain><devices>{one}</devices></domain>") == read_disks(xml)[:1]


def test_the_consoles_of_a_running_domain_are_found() -> None:
    xml = """<domain><devices>
      <graphics type='vnc' port='5901' listen='127.0.0.1'/>
      <console type='pty'><source path='/dev/pts/7'/></console>
    </devices></domain>"""

    consoles = read_consoles(xml)

    assert (consoles.rfb, consoles.vt100) == ("127.0.0.1:5901", "/dev/pts/7")


@pytest.mark.parametrize("devices", ["", "<graphics type='vnc' port='-1'/><console type='pty'/>"])
def test_a_domain_that_does_not_run_has_no_consoles(devices: str) -> None:
    consoles = read_consoles(f"<domain><devices>{devices}</devices></domain>")

    assert (consoles.rfb, consoles.vt100) == ("", "")


def test_the_guest_agent_socket_has_the_configured_path_or_libvirts_default() -> None:
    emulation = DomainEmulation(driver="qemu", socket_directory="/short/agents")
    wanted = config()
    path = f"/short/agents/{wanted.vm_uuid}"
    assert attributes(tree(wanted, emulation), "devices/channel/source")["path"] == path
    assert tree(wanted).find("devices/channel/source") is None
    assert tree(wanted).find("devices/channel/target") is not None
