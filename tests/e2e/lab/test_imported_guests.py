"""A VM exported by another hypervisor starts on real hosts, with byte-identical disks."""

import hashlib
import os
import subprocess
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.hosts import default_cache
from tests.e2e.lab.linux_guests import BOOT_S_MAX
from tests.e2e.lab.marks import NEEDS_REAL_GUESTS
from tests.e2e.sdk.transfers import get
from tests.support.cli import vmpool
from tests.support.lab.guests import MIB, LabPool
from tests.support.linux.image import LinuxUnavailable
from tests.support.linux.installer import build_disk
from tests.support.ovf import CPUS, MEMORY, disk, item, ovf

pytestmark = NEEDS_REAL_GUESTS

LAB: Final = "import-test"
CONVERT: Final = ("qemu-img", "convert", "-O", "vmdk", "-o", "subformat=streamOptimized")


@pytest.mark.nightly
@pytest.mark.timeout(1200)
def test_a_vm_of_vmware_starts_from_its_disk(stage: LabPool, tmp_path: Path) -> None:
    try:
        system = build_disk(default_cache())
    except LinuxUnavailable as error:
        pytest.skip(str(error))
    contents = (system, os.urandom(MIB) + bytes(MIB))
    for name, content in zip("ba", contents, strict=True):
        (tmp_path / "raw").write_bytes(content)
        subprocess.run([*CONVERT, tmp_path / "raw", tmp_path / f"{name}.img"], check=True)
    # The boot disk is last in all lists.
    hardware = CPUS + MEMORY + disk("a", 1) + disk("b", 0) + item(10, 9, Connection="VM Network")
    (tmp_path / "vm.ovf").write_bytes(ovf(hardware, disks="ab"))
    subprocess.run(["tar", "-cf", "vm.ova", "vm.ovf", "a.img", "b.img"], cwd=tmp_path, check=True)

    words = ("vm", "import", str(tmp_path / "vm.ova"), "--sr", stage.api.SR.get_uuid(stage.sr))
    vm = stage.api.VM.get_by_uuid(vmpool(stage.pool, *words).stdout.strip())
    vbds = {stage.api.VBD.get_userdevice(vbd): vbd for vbd in stage.api.VM.get_VBDs(vm)}
    for device, content in enumerate(contents):
        _, found = get(stage.pool, vdi=stage.api.VBD.get_VDI(vbds[str(device)]))
        assert hashlib.sha256(found).digest() == hashlib.sha256(content).digest()
    stage.api.VM.start(vm, False, False)
    guest = stage.guest_of(vm)
    guest.wait_for_output(r"tick 2 cpus=2 .* blocks=vda,vdb nics=eth0", timeout_s=BOOT_S_MAX)
    stage.api.VM.hard_shutdown(vm)
