"""A VM exported by another hypervisor starts on real hosts, and keeps its disks and address."""

import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.hosts import default_cache
from deploy.lab.network import GUESTS_BRIDGE
from deploy.package.rootfs import minimal_root, mount_overlay, run
from tests.e2e.lab.linux_guests import BOOT_S_MAX
from tests.e2e.lab.marks import NEEDS_REAL_GUESTS
from tests.e2e.sdk.transfers import get
from tests.source_files import ROOT
from tests.support.cli import argv, environment, vmpool
from tests.support.conversions import needs_virt_v2v
from tests.support.lab.guests import MIB, LabPool
from tests.support.lab.roots import package_layer
from tests.support.lab.vmware_guest import ADDRESS, PCI_SLOT, vmware_guest_image
from tests.support.linux.image import LinuxUnavailable
from tests.support.linux.installer import build_disk
from tests.support.linux.small_guest import prepare_helper_vm
from tests.support.ovf import CPUS, MEMORY, disk, item, ovf, vmware_nic
from tests.support.pool import until

pytestmark = NEEDS_REAL_GUESTS

LAB: Final = "import-test"
CONVERT: Final = ("qemu-img", "convert", "-O", "vmdk", "-o", "subformat=streamOptimized")
TOOLS: Final = (
    *("virt-v2v", "nbdkit", "python3-guestfs", "bubblewrap", "qemu-utils", "linux-image-amd64"),
    *("passt", "rhsrvany"),
)
SECURE_UEFI: Final = (
    '<vmw:Config vmw:key="firmware" vmw:value="efi"/>'
    '<vmw:Config vmw:key="bootOptions.efiSecureBootEnabled" vmw:value="true"/>'
)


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


@contextmanager
def python_with_tools(release: str, directory: Path, *shared: Path) -> Iterator[list[str]]:
    """Yield a command for this Python that sees a release's programs, and the `shared` paths."""
    if release == "installed":
        with pytest.MonkeyPatch.context() as patch:
            prepare_helper_vm(directory, patch)
            yield [sys.executable]
        return
    root, changes, work = (directory / name for name in ("root", "changes", "work"))
    for each in (root, changes, work):
        each.mkdir()
    mount_overlay(root, [package_layer(release, TOOLS), minimal_root(release)], changes, work)
    try:
        paths = map(str, (ROOT, sys.prefix, sys.base_prefix, "/dev", "/proc", *shared))
        yield [
            *("bwrap", "--dev-bind", str(root), "/", "--unsetenv", "TMPDIR"),
            *(word for path in paths for word in ("--dev-bind", path, path)),
            sys.executable,
        ]
    finally:
        run("umount", "--recursive", "--lazy", str(root))


@needs_virt_v2v
@pytest.mark.nightly
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("release", ["installed", "trixie"])
def test_a_converted_guest_boots_and_answers_at_its_static_address(
    stage: LabPool, tmp_path: Path, release: str
) -> None:
    (export := tmp_path / "export").mkdir()
    shutil.copy(vmware_guest_image(), export / "a.img")
    (export / "vm.ovf").write_bytes(
        ovf(disk("a") + vmware_nic("VM Network", PCI_SLOT) + SECURE_UEFI)
    )
    (network,) = (
        x for x in stage.api.network.get_all_records().values() if x["bridge"] == GUESTS_BRIDGE
    )
    words = ["vm", "import", str(export / "vm.ovf"), "--sr", stage.api.SR.get_uuid(stage.sr)]
    words += ["--network", f"VM Network={network['uuid']}", "--convert"]
    with python_with_tools(release, tmp_path, export, stage.pool.data) as python:
        command = [*python, *argv(*words)[1:]]
        uuid = subprocess.check_output(command, env=environment(stage.pool.data), text=True)

    vm, host = stage.api.VM.get_by_uuid(uuid.strip()), stage.lab.hosts[0]
    assert stage.api.VM.get_platform(vm)["disk_type"] == "virtio"
    neighbor = f"{ip_address(ADDRESS) + 1}/24"
    run("ip", "-netns", host.netns, "address", "replace", neighbor, "dev", GUESTS_BRIDGE)
    ping = ("ip", "netns", "exec", host.netns, "busybox", "ping", "-c1", "-W2", ADDRESS)
    stage.api.VM.start_on(vm, stage.hosts[host.name], False, False)
    try:
        until(
            lambda: not subprocess.call(ping, stdout=subprocess.DEVNULL),
            what="the guest answers",
            timeout_s=BOOT_S_MAX,
        )
    finally:
        sys.stderr.write(stage.guest_of(vm).output)
        stage.api.VM.hard_shutdown(vm)
