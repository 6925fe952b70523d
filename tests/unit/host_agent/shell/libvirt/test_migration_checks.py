"""A host's checks before a migration agree with its behaviour during the migration."""

from pathlib import Path

from msgspec.structs import replace

from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.migration_checks import MigrationChecker
from host_agent.shell.libvirt.settings import LibvirtSettings
from shared.protocol.requests.migration_checks import CheckIncomingMigration
from tests.unit.host_agent.core.incoming_migration.arrivals import ARRIVAL, CONSOLE, DISK, XML


async def problem(definition: str, disk: Path, *, is_guarded: bool = True) -> str:
    arrival = replace(ARRIVAL, files=(*ARRIVAL.files, str(disk)))
    question = CheckIncomingMigration(
        arrival=arrival, definition=definition.replace(DISK, str(disk))
    )
    checks = MigrationChecker(
        LibvirtHypervisor(LibvirtSettings(uri="qemu:///system")),
        (lambda _: CONSOLE) if is_guarded else None,
    )
    return (await checks.check(question)).error


async def test_the_pre_check_reports_whether_a_guest_would_be_accepted(tmp_path: Path) -> None:
    disk = tmp_path / "3f8e6b1c-7d52-4a09-9c1e-5b2a8d4f6e70.raw"
    xml = XML.replace('type="qcow2"', 'type="raw"')
    assert "VDI_MISSING" in await problem(xml, disk)
    disk.write_bytes(bytes(512))
    assert await problem(xml, disk) == ""
    other = xml.replace("br0", "storage")
    assert (
        await problem(other, disk)
        == "vmpool lets only guests arrive: the network storage is not allowed for this VM"
    )
    assert await problem(other, disk, is_guarded=False) == ""


async def test_the_pre_check_refuses_an_invariant_tsc_without_a_frequency(tmp_path: Path) -> None:
    xml = "<domain><cpu><feature policy='require' name='invtsc'/></cpu><clock>{}</clock></domain>"
    assert "invtsc" in await problem(xml.format(""), tmp_path, is_guarded=False)
    timer = "<timer name='tsc' frequency='2000000000'/>"
    assert await problem(xml.format(timer), tmp_path, is_guarded=False) == ""
