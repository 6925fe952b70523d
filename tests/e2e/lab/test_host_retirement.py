"""A host of a default pool, with local storage only, is emptied and removed as deploy.md says."""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from tests.e2e.lab.installed_pools import guests_of, starts
from tests.e2e.lab.pools import START_S_MAX, client_of, live
from tests.support.guides import commands_under
from tests.support.installer import installer_iso
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.pool import until

pytestmark = [*BOOTED, pytest.mark.nightly, pytest.mark.timeout(1_800)]
MIB: Final = 1 << 20
IMAGE_MIB: Final = 4
# A boot sector that halts the CPU: cli; hlt; jmp to hlt.
BOOT_SECTOR: Final = bytes.fromhex("fa f4 ebfd").ljust(510, b"\0") + b"\x55\xaa"
IMPORT: Final = "vm import /srv/{0}.raw --name {0} --memory 64MiB --sr {{sr}}"
IMAGES: Final = ("cloud", "wiki", "two", "kept", "asleep", "base", "adopted", "spare")
# The commands that put each kind of VM on the second host, in its SRs `sr` and `second`.
POPULATION: Final = (
    IMPORT.format("cloud") + " --cloud-init /srv/user-data",
    "vm start cloud",
    "vm install setup --iso tiny.iso --disk 16MiB --memory 64MiB --sr {sr}",
    "vm create windows --disk 16MiB --memory 256MiB --secure-boot --tpm --sr {sr}",
    "vm-param-set uuid=windows platform:disk_type=sata",
    "vm start windows",
    "vm snapshot windows windows-1",
    IMPORT.format("wiki"),
    "vm snapshot wiki wiki-1",
    "vm start wiki",
    "vm snapshot wiki wiki-2 --memory",
    IMPORT.format("two"),
    "vm add-disk two 16MiB --sr {second}",
    "vm start two",
    IMPORT.format("kept"),
    "vm start kept",
    "backup schedule --to /srv/backups --vm kept --verify 0",
    "backup run",
    "vm replicate kept --to n1 --every 1h --wait",
    IMPORT.format("asleep"),
    "vm start asleep",
    "vm suspend asleep",
    IMPORT.format("base"),
    "vm clone base linked",
    "vm start linked",
    "vm clone base halted",
    "vm snapshot halted halted-1",
    "vm-param-set uuid=base is-a-template=true",
    "host adopt n2",
    "vdi import /srv/spare.raw --sr {sr}",
)
RUNNING: Final = {"cloud", "setup", "windows", "wiki", "two", "kept", "linked", "adopted"}
# The image that each snapshot and VM holds. No guest writes to these disks.
CONTENTS: Final = {
    **{name: name for name in ("cloud", "wiki", "two", "kept", "asleep", "base", "adopted")},
    **{"linked": "base", "halted": "base", "halted-1": "base", "wiki-1": "wiki", "wiki-2": "wiki"},
}
DOMAIN: Final = """<domain type='qemu'><name>adopted</name><memory unit='MiB'>64</memory>
<os><type arch='x86_64'>hvm</type></os><features><acpi/></features><devices>
<disk type='file'><driver type='raw' cache='none'/><target dev='vda'/>
<source file='/var/lib/libvirt/images/adopted.raw'/></disk></devices></domain>"""


@pytest.fixture
def machines(package: Path, tmp_path: Path) -> Iterator[list[BootedMachine]]:
    """Two machines that were installed with the default options."""
    with clean_machines(tmp_path, "gone", 2, BootedMachine) as machines:
        first, second = machines
        for machine in machines:
            machine.boot()
            machine.install(package)
        first.vmpool("pool", "init", "--bridge")
        until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
        second.vmpool("pool", "join", first.vmpool("pool", "token").split()[-1], "--bridge")
        until(lambda: live([first]) == 2, what="both hosts are live", timeout_s=START_S_MAX)
        yield machines


def populate(first: BootedMachine, second: BootedMachine) -> None:
    for name in IMAGES:
        (first.shared / f"{name}.raw").write_bytes(BOOT_SECTOR + os.urandom(IMAGE_MIB * MIB - 512))
    (first.shared / "backups").mkdir()
    (first.shared / "user-data").write_text("#cloud-config\ntimezone: UTC\n")
    (first.shared / "adopted.xml").write_text(DOMAIN)
    second.command("cp", "/srv/adopted.raw", "/var/lib/libvirt/images")
    second.command("sh", "-ec", "virsh define /srv/adopted.xml; virsh start adopted")
    with client_of([first]) as client:
        (host,) = client.call("host.get_by_name_label", second.name)

        def srs_by_content() -> dict[str, Any]:
            pbds = [client.call("PBD.get_record", x) for x in client.call("host.get_PBDs", host)]
            plugged = (x for x in pbds if x["currently_attached"])
            return {client.call("SR.get_content_type", x["SR"]): x for x in plugged}

        until(lambda: len(srs_by_content()) == 2, what="n2 has its SRs", timeout_s=START_S_MAX)
        pbds = srs_by_content()
        library = pbds.pop("iso")["device_config"]["location"]
        (sr,) = (pbd["SR"] for pbd in pbds.values())
        config = {"location": "/var/lib/libvirt/second"}
        other = client.call("SR.create", host, config, "0", "second", "", "file", "user", False, {})
    (second.directory / library.lstrip("/") / "tiny.iso").write_bytes(installer_iso())
    for command in POPULATION:
        first.vmpool(*command.format(sr=sr, second=other).split())


def assert_holds_its_image(machine: BootedMachine, name: str) -> None:
    with client_of([machine]) as client:
        (vm,) = client.call("VM.get_by_name_label", name)
        vbds = (client.call("VBD.get_record", x) for x in client.call("VM.get_VBDs", vm))
        vdi = client.call("VDI.get_record", min(vbds, key=lambda x: int(x["userdevice"]))["VDI"])
    disk = f"/var/lib/vmpool/storage/{vdi['location']}"
    machine.command("qemu-img", "compare", "-U", disk, f"/srv/{CONTENTS[name]}.raw")


def test_a_host_with_every_kind_of_vm_is_removed_without_a_restart_or_a_loss(
    machines: list[BootedMachine],
) -> None:
    first, second = machines
    populate(first, second)
    assert set(guests_of([first], second)) == RUNNING
    before = starts([first])
    (block,) = commands_under("deploy.md", "Remove a machine")
    command = block.partition("#")[0].replace("NAME", second.name).split()[1:]

    unconfirmed = first.run(*command)
    assert unconfirmed.returncode != 0
    for text in ("will be copied", "the template base", "unattached disk", "the ISO tiny.iso"):
        assert text in " ".join(unconfirmed.stderr.split()), unconfirmed.stderr
    assert set(guests_of([first], second)) == RUNNING
    first.vmpool(*command, "--yes")
    second.stop()

    assert set(guests_of([first], first)) == RUNNING
    assert starts([first]) == before
    for name in CONTENTS:
        assert_holds_its_image(first, name)
    first.vmpool("vdi", "export", "spare", "/srv/exported.raw")
    first.command("qemu-img", "compare", "/srv/exported.raw", "/srv/spare.raw")
    first.vmpool("backup", "run")
    first.vmpool("vm", "resume", "asleep")
    first.vmpool("vm-install", "template=base", "new-name-label=new")
    for snapshot in ("wiki-2", "wiki-1", "halted-1", "windows-1"):
        first.vmpool("vm", "revert", snapshot)
        first.vmpool("vm", "resume" if snapshot == "wiki-2" else "start", snapshot[:-2])
    for name in ("wiki", "halted"):
        assert_holds_its_image(first, name)
    (announced_mib,) = re.findall(r"About\s+([\d.]+)\s+MiB", unconfirmed.stderr)
    assert float(announced_mib) >= IMAGE_MIB * len(IMAGES), unconfirmed.stderr
