"""USB devices are found in sysfs, and attached to a domain by their current numbers."""

from pathlib import Path

import libvirt
import pytest
from msgspec.structs import replace

from host_agent.core.domains.usb_xml import UsbAddress, has_device, usb_alias, with_usb_devices
from host_agent.core.domains.xml import DomainEmulation, domain_xml
from host_agent.shell.libvirt.usb import TEXT_MAX, usb_address, usb_devices, with_usb
from shared.protocol.usb import UsbDevice
from shared.xenapi.errors import InvalidValue, OperationNotAllowed
from tests.contract.hypervisors import config

KEY = UsbDevice(path="1-2.1", vendor_id="1050", product_id="0407")


def plug(folder: Path, port: str, **files: str) -> None:
    (folder / port).mkdir()
    for name, text in files.items():
        (folder / port / name).write_text(f"{text}\n")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The devices of a machine: a hub, on it a key, and an interface of that."""
    plug(tmp_path, "usb1", idVendor="1d6b", idProduct="0002", bDeviceClass="09")
    plug(tmp_path, "1-2", idVendor="05e3", idProduct="0608", bDeviceClass="09")
    about = {"manufacturer": "Yubico\t" + "x" * 200, "product": "Key", "speed": "12"}
    numbers = {"busnum": "1", "devnum": "9", "bDeviceClass": "00"}
    plug(tmp_path, "1-2.1", idVendor="1050", idProduct="0407", **about, **numbers)
    plug(tmp_path, "1-2.1:1.0", bInterfaceClass="03")
    return tmp_path


def test_all_devices_except_hubs_are_listed(folder: Path) -> None:
    (found,) = usb_devices(folder)
    assert (found.path, found.vendor_id, found.product_id) == ("1-2.1", "1050", "0407")
    assert (found.product, found.speed, len(found.vendor)) == ("Key", 12.0, TEXT_MAX)
    assert "\t" not in found.vendor
    assert usb_devices(folder / "none") == ()


def test_a_device_is_known_by_its_port_and_kind(folder: Path) -> None:
    assert usb_address(KEY, folder) == UsbAddress(1, 9)
    for other in (replace(KEY, product_id="0001"), replace(KEY, serial="2")):
        with pytest.raises(OperationNotAllowed, match="not at port"):
            usb_address(other, folder)
    with pytest.raises(InvalidValue):
        usb_address(UsbDevice(path="../../1-2.1", vendor_id="1050", product_id="0407"), folder)
    with pytest.raises(OperationNotAllowed):
        with_usb(
            "<domain><devices/></domain>", [UsbDevice(path="99-9", vendor_id="", product_id="")]
        )


@pytest.mark.libvirt
def test_a_usb_device_survives_a_round_trip_through_libvirt() -> None:
    emulation = DomainEmulation(driver="qemu", accelerator="tcg", arch="x86_64")
    xml = with_usb_devices(domain_xml(config(), emulation), {UsbAddress(1, 9): KEY})
    assert has_device(xml, usb_alias(KEY))
    assert not has_device(xml, usb_alias(replace(KEY, path="1-2")))
    connection = libvirt.open("test:///default")
    wanted = xml.replace('type="qemu"', 'type="test"', 1)
    connection.defineXMLFlags(wanted, libvirt.VIR_DOMAIN_DEFINE_VALIDATE).undefine()
