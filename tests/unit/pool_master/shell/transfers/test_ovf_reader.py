"""Foreign OVF files become the VM that they describe, or fail naming the unsupported part."""

from typing import Any

import pytest

from pool_master.shell.transfers.ovf import OvfError
from pool_master.shell.transfers.ovf_reader import bytes_per_unit, read_ovf
from pool_master.shell.transfers.ovf_sandbox import parse_ovf_async
from shared.xenapi.errors import ImportFailed
from shared.xenapi.windows import WINDOWS_PLATFORM
from tests.support.ovf import CPUS, VM, disk, item, ovf

MIB = 1 << 20
SMALL, USUAL = 'ovf:configuration="small"', 'ovf:configuration="other usual"'
OPTIONS = """<DeploymentOptionSection><Configuration ovf:id="small"/>
<Configuration ovf:id="usual" ovf:default="true"/></DeploymentOptionSection>"""


HARDWARE = (
    f"<VirtualHardwareSection>{item(3, VirtualQuantity=4)}{disk('b')}</VirtualHardwareSection>"
)


def setting(name: str, value: str) -> str:
    """One of VMware's."""
    return f'<vmw:Config ovf:required="false" vmw:key="{name}" vmw:value="{value}"/>'


def xen(name: str, value: str) -> str:
    """A member of XenServer's record."""
    element = "xenovf:VirtualSystemOtherConfigurationData"
    return f'<{element} Name="{name}"><xenovf:Value>{value}</xenovf:Value></{element}>'


def test_an_ovf_file_from_xencenter_is_read() -> None:
    (found,) = read_ovf(
        ovf(
            CPUS
            + item(4, VirtualQuantity=512, AllocationUnits="MB")
            + disk("b", 1, kind=19)
            + item(19, AddressOnParent=0, Connection="a,device=0,bootable=true")
            + item(10, Connection="0f8a3c52-64de-4b0f-9d3e-2a7b1c9e5f01", ElementName="lan")
            + xen("HVM_boot_params", "firmware=uefi;order=cdn")
            + xen("platform", "viridian=true;secureboot=true"),
            disks="ab",
        )
    )
    assert ([each.file for each in found.disks], found.networks) == (["a.img", "b.img"], ("lan",))
    assert (found.memory, found.vcpus) == (512 * MIB, 2)
    assert found.has_uefi
    assert found.has_secure_boot
    assert found.platform == WINDOWS_PLATFORM | {"hardware-version": "3"}


@pytest.mark.parametrize(
    ("about", "expected"),
    [
        pytest.param(
            {
                "hardware": CPUS
                + item(3, 3, SMALL, VirtualQuantity=1)
                + item(3, 5, USUAL, VirtualQuantity=4)
                + disk("a")
                + disk("b", 1)  # which that with the same number replaces
                + disk("c", 1, attributes=USUAL),
                "disks": "abc",
                "before": OPTIONS,
            },
            {"disks": "ac", "vcpus": 4, "left_out": ("deployment options small",)},
            id="deployment options",
        ),
        pytest.param(
            {"hardware": f"{VM}</VirtualHardwareSection><VirtualHardwareSection>{VM}"},
            {"disks": "a"},
            id="hardware for two hypervisors",
        ),
        pytest.param(
            {"hardware": item(4, 2, 'ovf:bound="min"', VirtualQuantity=1) + VM},
            {"memory": 256 * MIB},
            id="limits of what may be chosen",
        ),
        pytest.param(
            {
                "hardware": item(5, 7, Address=1)
                + item(5, 8, Address=0)
                + disk("a", 0, parent=7)
                + disk("b", 1, parent=8)
                + disk("c", 0, parent=8),
                "disks": "abc",
            },
            {"disks": "cba"},
            id="controllers in any order",
        ),
        pytest.param(
            {
                "hardware": disk("a", 0) + disk("b", 1),
                "disks": "ab",
                "after": '<vmw:BootOrderSection vmw:instanceId="101" vmw:type="disk"/>',
            },
            {"disks": "ba"},
            id="boots from another disk",
        ),
        pytest.param(
            {"disks": "ab"},
            {"disks": "a", "left_out": ("disk b, which the VM does not use",)},
            id="a disk that nobody uses",
        ),
        pytest.param(
            {"after": '<vbox:Machine><Hardware><Firmware type="EFI"/></Hardware></vbox:Machine>'},
            {"has_uefi": True},
            id="VirtualBox with EFI",
        ),
        pytest.param(
            {
                "hardware": "<System><VirtualSystemType>virtualbox-2.2</VirtualSystemType></System>"
                + VM
            },
            {"vcpus": 2, "cores_per_socket": 2},
            id="VirtualBox has one socket",
        ),
        pytest.param(
            {"hardware": VM + setting("firmware", "efi")},
            {"has_uefi": True, "has_secure_boot": False},
            id="VMware with EFI",
        ),
        pytest.param(
            {
                "hardware": VM
                + item(6)
                + item(15, ElementName="CD", HostResource="ovf:/file/fa")
                + item(14, ElementName="empty drive")
                + item(35, ElementName="sound")
            },
            {"left_out": ("a.img in CD", "sound")},
            id="what has no place here is named",
        ),
    ],
)
def test_a_parsed_vm_matches_its_ovf_file(about: Any, expected: dict[str, Any]) -> None:
    (found,) = read_ovf(ovf(**about))
    shown = {name: getattr(found, name) for name in expected}
    if "disks" in shown:
        shown["disks"] = "".join(each.file.removesuffix(".img") for each in found.disks)
    assert shown == expected


@pytest.mark.parametrize(
    ("about", "why"),
    [
        ({"hardware": CPUS}, "attaches them to no VM"),
        ({"hardware": VM + disk("b")}, "does not define the disk"),
        ({"about_a": 'ovf:parentRef="b"'}, "export the VM without snapshots"),
        ({"after": "</VirtualSystem><VirtualSystem>"}, "does not describe the VM's hardware"),
        ({"hardware": VM + setting("firmware", "coreboot")}, "coreboot"),
        ({"hardware": item(4, ElementName="RAM", VirtualQuantity="${ram}")}, "RAM"),
        ({"after": "<EncryptionSection/>"}, "EncryptionSection"),
        ({"after": '<NewSection ovf:required="true"/>'}, "NewSection"),
        ({"hardware": VM + item(1, 9, 'ovf:required="true"', ElementName="GPU")}, "GPU"),
    ],
)
def test_an_unsupported_requirement_is_rejected_by_name(about: Any, why: str) -> None:
    with pytest.raises(OvfError, match=why):
        read_ovf(ovf(**about))


def test_a_start_delay_outside_its_range_is_clamped() -> None:
    others = '<StartupSection><Item ovf:id="db" ovf:startDelay="31536000"/></StartupSection>'
    second = f'</VirtualSystem><VirtualSystem ovf:id="db"><Name>data</Name>{HARDWARE}'
    text = ovf(disks="ab", before=f"<VirtualSystemCollection>{others}", after=second)
    _, data = read_ovf(text.replace(b"</Envelope>", b"</VirtualSystemCollection></Envelope>"))
    assert data.start_delay == 600
    assert data.adjusted == (
        "start_delay was changed from 31536000 to 600: the range is 0 to 600 seconds.",
    )


def test_each_vm_of_a_collection_has_its_own_hardware_and_start_order() -> None:
    others = (
        '<StartupSection><Item ovf:id="db" ovf:order="2" ovf:startDelay="30"/></StartupSection>'
    )
    second = f'</VirtualSystem><VirtualSystem ovf:id="db"><Name>data</Name>{HARDWARE}'
    text = ovf(disks="ab", before=f"<VirtualSystemCollection>{others}", after=second)
    web, data = read_ovf(text.replace(b"</Envelope>", b"</VirtualSystemCollection></Envelope>"))
    assert (web.name, web.disks[0].file, web.order) == ("vm", "a.img", 0)
    assert (data.name, data.disks[0].file, data.vcpus) == ("data", "b.img", 4)
    assert (data.order, data.start_delay) == (2, 30)
    assert (web.left_out, data.left_out) == ((), ())


def test_a_disk_size_can_refer_to_a_property() -> None:
    size = '<Disk ovf:diskId="a" ovf:capacity="${size}" ovf:capacityAllocationUnits="MB"/>'
    property_ = '<ProductSection><Property ovf:key="size" ovf:value="5"/></ProductSection>'
    text = ovf(disks="", after=property_).replace(b"<DiskSection>", f"<DiskSection>{size}".encode())
    (found,) = read_ovf(text)
    assert [each.capacity for each in found.disks] == [5 * MIB]


def test_utf_8_that_xencenter_declares_as_utf_16_is_accepted() -> None:
    text = ovf().replace(b'version="1.0"', b'version="1.0" encoding="utf-16"')
    (found,) = read_ovf(text)
    assert found.vcpus == 2


@pytest.mark.parametrize(
    ("units", "size"),
    [
        ("byte", 1),
        ("bytes", 1),
        ("byte * 2^20", MIB),
        ("byte*10^6", 10**6),
        ("bytes * 1024 * 1024", MIB),
        ("MB", MIB),
        ("MegaByte", MIB),
        ("MegaBytes", MIB),
        ("KiB", 1024),
        ("GigaBytes", 1 << 30),
    ],
)
def test_allocation_units_are_parsed(units: str, size: int) -> None:
    assert bytes_per_unit(units) == size


@pytest.mark.parametrize("units", ["", "bit", "hertz * 10^6", "byte * 2^x", "MegaStones"])
def test_an_unknown_unit_is_refused(units: str) -> None:
    with pytest.raises(OvfError, match="unknown unit:"):
        bytes_per_unit(units)


async def test_a_master_parses_ovf_files_in_a_sandboxed_process() -> None:
    assert await parse_ovf_async("vm.ovf", ovf()) == read_ovf(ovf())
    with pytest.raises(ImportFailed, match="describes no VM"):
        await parse_ovf_async("vm.ovf", b"<Envelope/>")


def test_each_products_way_to_disconnect_a_nic_is_read() -> None:
    nics = [item(10, 10 + n, Connection="lan", AutomaticAllocation=n != 1) for n in range(4)]
    nics[2] = nics[2].replace("</Item>", setting("connectable.startConnected", "false") + "</Item>")
    adapters = '<Adapter enabled="false" cable="false"/>' + '<Adapter enabled="true"/>' * 3
    adapters += '<Adapter enabled="true" cable="false"/>'
    machine = f"<vbox:Machine><Hardware><Network>{adapters}</Network></Hardware></vbox:Machine>"
    (found,) = read_ovf(ovf(VM + "".join(nics), after=machine))
    assert found.disconnected_nics == (1, 2, 3)


@pytest.mark.parametrize(
    ("hardware", "after", "offset"),
    [
        (xen("platform", "timeoffset=-3600"), "", "-3600"),
        ('<vmw:ExtraConfig vmw:key="rtc.diffFromUTC" vmw:value="0"/>', "", "0"),
        ("", '<vbox:Machine><Hardware><RTC localOrUTC="UTC"/></Hardware></vbox:Machine>', "0"),
        (xen("platform", "timeoffset=late"), "", None),
    ],
)
def test_windows_keeps_its_firmware_and_rtc(hardware: str, after: str, offset: str | None) -> None:
    system = '<OperatingSystemSection vmw:osType="winLonghorn64Guest"/>'
    (found,) = read_ovf(ovf(VM + hardware, after=system + after))
    assert WINDOWS_PLATFORM.items() <= found.platform.items()
    assert found.platform.get("timeoffset") == offset
    assert not any((found.has_uefi, found.has_secure_boot, found.has_vtpm))


def test_mac_addresses_are_read_in_every_notation() -> None:
    nics = item(10, 7) + item(10, 8, Address="00-50-56-AA-00-01") + item(10, 9)
    adapter = '<Network><Adapter enabled="true" MACAddress="080027ABCDEF"/></Network>'
    machine = f"<vbox:Machine><Hardware>{adapter}</Hardware></vbox:Machine>"
    (found,) = read_ovf(ovf(VM + nics, after=machine))
    assert found.macs == ((0, "08:00:27:ab:cd:ef"), (1, "00:50:56:aa:00:01"))
