"""A domain of virt-install has the same devices and TPM state after its adoption and a restart."""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import libvirt
import libvirt_qemu
import pytest
from defusedxml.ElementTree import fromstring
from msgspec.structs import replace

from host_agent.core.firmware.efi_variables import export_variables
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.process import ignoring, open_libvirt
from host_agent.shell.libvirt.settings import LibvirtSettings
from host_agent.shell.qemu.vtpm_store import VtpmStore, swtpm_directory
from shared.protocol.messages import DomainConfig, UefiConfig
from shared.protocol.requests.found_domains import (
    EXACT_HARDWARE,
    HARDWARE,
    FindDomains,
    FoundDomain,
)
from shared.protocol.storage import DiskConfig
from shared.storage.disk_names import drive_letters
from shared.xenapi.errors import OperationNotAllowed
from tests.contract.guests.booting import MIB
from tests.contract.hypervisors import config, embedded_root_folder, opened
from tests.support import virt_install

pytestmark = pytest.mark.libvirt


def uri() -> str:
    return f"qemu:///embed?root={embedded_root_folder()}"


@asynccontextmanager
async def foreign(
    directory: Path, hardware: virt_install.Hardware
) -> AsyncIterator[tuple[LibvirtHypervisor, Any]]:
    """Yield a hypervisor, and a paused guest that it has not started."""
    settings = LibvirtSettings(uri=uri(), accelerator="tcg", vtpm_directory=str(directory))
    async with opened(hypervisor := LibvirtHypervisor(settings)):
        xml = virt_install.define("foreign", hardware, directory)
        # The default path of the socket is too long below an embedded driver's root.
        xml = xml.replace("mode='bind'", f"mode='bind' path='{embedded_root_folder()}/agent'")
        domain = open_libvirt(uri()).defineXML(xml)
        try:
            domain.createWithFlags(libvirt.VIR_DOMAIN_START_PAUSED)
            yield hypervisor, domain
        finally:
            for end in (domain.destroy, lambda: domain.undefineFlags(4)):  # With its NVRAM.
                with ignoring(libvirt.VIR_ERR_NO_DOMAIN, libvirt.VIR_ERR_OPERATION_INVALID):
                    end()


def adoption(found: FoundDomain) -> DomainConfig:
    """Return the configuration with which the leader adopts the domain."""
    disks = [DiskConfig(device=x.device, source=x.source, format=x.format) for x in found.disks]
    drives = [DiskConfig(device=x, source="", is_cdrom=True) for x in found.cd_drives]
    return config(
        7,
        vm_uuid=found.uuid,
        adopts=True,
        platform={HARDWARE: found.hardware, EXACT_HARDWARE: "true"},
        disks=(*disks, *drives),
        has_vtpm=found.has_tpm,
        has_vtpm_state=found.has_tpm,
        uefi=UefiConfig(has_secure_boot=found.has_secure_boot) if found.has_uefi else None,
        vcpus_max=1,
        memory_static_max=128 * MIB,
        memory_target=128 * MIB,
    )


def next_start(adopted: DomainConfig) -> DomainConfig:
    """Return the configuration of the next start, in which the drives have the pool's names."""
    disks = tuple(
        replace(disk, device="hdc" if disk.is_cdrom else f"vd{drive_letters(number)}")
        for number, disk in enumerate(adopted.disks)
    )
    numbers = {disk.device: number for number, disk in enumerate(disks)}
    return replace(adopted, incarnation=8, adopts=False, disks=disks, drive_numbers=numbers)


def devices_of(vm_uuid: str) -> list[str]:
    """Return QEMU's devices with their buses, addresses and serial numbers, and the firmware."""
    domain = open_libvirt(uri()).lookupByUUIDString(vm_uuid)
    tree = libvirt_qemu.qemuMonitorCommand(domain, "info qtree", 1)
    devices = []
    for bus in tree.split("bus: ")[1:]:
        for device in bus.split("dev: ")[1:]:
            details = re.findall(r"^ +((?:addr|unit|lun|port|serial) = .*)$", device, re.MULTILINE)
            devices.append(f"{device.partition(',')[0]} {details}")
    xml = domain.XMLDesc(0)
    places = re.findall(r"<source file='(.*?)'.*?(<address .*?>)", xml, re.DOTALL)
    devices += [*map(str, places), *re.findall(r"<loader .*", xml)]
    # The ports for the agents of SPICE and QEMU are not hardware that a guest configures.
    return sorted(x for x in devices if not x.startswith("virtserialport"))


def tpm_state_file(vm_uuid: str) -> Path:
    return swtpm_directory(uri()) / vm_uuid / "tpm2" / "tpm2-00.permall"


@pytest.mark.parametrize(
    "hardware",
    [
        pytest.param(virt_install.WINDOWS_11, id="Windows 11"),
        pytest.param(virt_install.UNKNOWN_OS, id="unknown OS", marks=pytest.mark.nightly),
        pytest.param(virt_install.HEADLESS_LINUX, id="Linux", marks=pytest.mark.nightly),
    ],
)
async def test_a_guest_has_the_same_hardware_and_tpm_after_its_next_start(
    tmp_path: Path, hardware: virt_install.Hardware
) -> None:
    async with foreign(tmp_path, hardware) as (hypervisor, domain):
        (found,) = (await hypervisor.find_domains(FindDomains())).domains
        assert found.obstacles == ()
        before, wanted = devices_of(found.uuid), adoption(found)
        state = tpm_state_file(found.uuid).read_bytes() if found.has_tpm else b""

        await hypervisor.start(wanted, paused=True)
        domain.destroy()
        await hypervisor.destroy(found.uuid, 7)
        assert VtpmStore(str(tmp_path)).latest(found.uuid)[1] == state
        await hypervisor.start(next_start(wanted), paused=True)

        assert devices_of(found.uuid) == before
        assert not found.has_tpm or tpm_state_file(found.uuid).read_bytes() == state


@pytest.mark.nightly
async def test_a_failed_adoption_leaves_the_tpm_state_and_a_halted_domain_keeps_secure_boot(
    tmp_path: Path,
) -> None:
    async with foreign(tmp_path, virt_install.WINDOWS_11) as (hypervisor, domain):
        (running,) = (await hypervisor.find_domains(FindDomains())).domains
        domain.destroy()
        (found,) = (await hypervisor.find_domains(FindDomains())).domains
        assert found.has_secure_boot == running.has_secure_boot
        state, wanted = tpm_state_file(found.uuid).read_bytes(), adoption(found)
        (other := tmp_path / "other").touch()
        colliding = replace(wanted, disks=(replace(wanted.disks[0], source=str(other)),))

        with pytest.raises(OperationNotAllowed, match="different disk"):
            await hypervisor.start(colliding, paused=True)
        assert not hypervisor.vtpms.is_tracked(found.uuid)
        assert tpm_state_file(found.uuid).read_bytes() == state
        assert VtpmStore(str(tmp_path)).latest(found.uuid) == (0, b"")

        await hypervisor.start(wanted, paused=True)
        await hypervisor.destroy(found.uuid, 7)
        assert VtpmStore(str(tmp_path)).latest(found.uuid)[1] == state


def change_nvram(xml: str) -> str:
    """Make a domain's NVRAM file differ from the firmware's template, and return its variables."""
    nvram = Path(fromstring(xml).findtext("os/nvram"))
    nvram.write_bytes(image := nvram.read_bytes()[:-1] + b"\0")
    return export_variables(image)


@pytest.mark.nightly
async def test_a_renamed_domain_keeps_its_uefi_variables_and_takes_a_read_only_disk(
    tmp_path: Path,
) -> None:
    hardware = virt_install.Hardware("q35", ("vda:virtio",), "sdb:sata", "", "efi")
    async with foreign(tmp_path, hardware) as (host, domain):
        xml = domain.XMLDesc(libvirt.VIR_DOMAIN_XML_MIGRATABLE)
        domain.destroy()
        open_libvirt(uri()).defineXML(xml).rename("renamed")  # The file keeps the old name.
        variables = change_nvram(xml)
        (found,) = (await host.find_domains(FindDomains())).domains
        wanted = adoption(found)

        await host.start(wanted, paused=True)

        assert await host.efi_variables(found.uuid) == variables != ""
        await host.destroy(found.uuid, 7)
        (seed := tmp_path / "seed").write_bytes(bytes(MIB))
        disks = (*wanted.disks[:1], DiskConfig(device="vdb", source=str(seed), read_only=True))
        platform = {**wanted.platform, "disk_type": "sata"}
        await host.start(next_start(replace(wanted, disks=disks, platform=platform)), paused=True)
