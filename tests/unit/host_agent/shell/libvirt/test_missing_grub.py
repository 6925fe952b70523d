"""A host without GRUB starts a paravirtual guest only if the BIOS can boot it."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from host_agent.core.domains.xml import DomainEmulation
from host_agent.shell.libvirt import hypervisor
from host_agent.shell.libvirt.settings import LibvirtSettings
from shared.protocol.storage import DiskConfig
from shared.xenapi.errors import BootloaderFailed
from tests.contract.hypervisors import config


async def test_a_guest_without_boot_code_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hypervisor, "install_grub_image", lambda _: "")
    host = hypervisor.LibvirtHypervisor(LibvirtSettings(uri="test:///default"))
    host._emulation = DomainEmulation(driver="qemu")
    (file := tmp_path / "disk").write_bytes(bytes(512))
    disk = DiskConfig(device="xvda", source=str(file), format="raw")
    guest = replace(config(), disks=(disk,), boot_order="c")
    with pytest.raises(BootloaderFailed, match="grub-pc-bin"):
        await host._grub_image_for(guest)
    file.write_bytes(b"\xeb\x63" + bytes(508) + b"\x55\xaa")
    assert await host._grub_image_for(guest) == ""
