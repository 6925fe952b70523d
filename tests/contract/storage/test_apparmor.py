"""Disk jobs work under libvirt's enforcing AppArmor profiles, and can write only their own images.

The tests use the machine's own libvirtd, so test_other_kernel.py runs them on a disposable machine.
"""

import asyncio
import dataclasses
import os
import shutil
import subprocess
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest
from msgspec.structs import replace

from host_agent.core.domains.xml import domain_name
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.settings import LibvirtSettings
from host_agent.shell.ports.hypervisor import (
    AbortJob,
    CopyDisks,
    DiskJob,
    LiveChange,
    MergeDisk,
    MirrorDisk,
    UseMirror,
    UseOverlays,
)
from shared.images.control import Cancelled, CommandControl
from shared.protocol.messages import AttachDisk, DomainConfig
from shared.protocol.storage import DiskConfig
from tests.contract.guests.booting import Guest as BootedGuest
from tests.contract.hypervisors import config, opened
from tests.contract.storage.confinement import DIRECTORY_VARIABLE
from tests.support.pool import until
from tests.support.pv_disks import tiny_kernel, write_pv_disk

SETTINGS: Final = LibvirtSettings(
    uri="qemu:///system", accelerator="tcg", has_vnc=False, call_s_max=300
)
# Completes the short name of an image to a UUID. The short name is the letter of the disk, and the
# position in its chain or "f" for a full copy.
SUFFIX: Final = "000000-0000-4000-8000-000000000000.qcow2"
COMMIT: Final = MergeDisk(device="vda", top=f"a2{SUFFIX}", base=f"a1{SUFFIX}")
PULL: Final = MergeDisk(device="vdb", top=f"b1{SUFFIX}", base=f"b0{SUFFIX}", is_pull=True)
# Enters a profile, and prints those of the files that it can then open for writing.
WRITE_PROBE: Final = """
echo "changeprofile $0" >/proc/self/attr/current || exit
for file; do true >>"$file" && echo "$file"; done; exit 0
"""

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(DIRECTORY_VARIABLE not in os.environ, reason="test_other_kernel.py runs it"),
]


def run(*argv: str | Path) -> str:
    return subprocess.run(argv, check=True, capture_output=True, text=True).stdout


def create_image(directory: Path, name: str, *, backing: str = "") -> DiskConfig:
    """Create an empty image for the disk that the first letter of `name` identifies."""
    path = directory / f"{name}{SUFFIX}"
    options = ("-u", "-F", "qcow2", "-b", f"{backing}{SUFFIX}") if backing else ()
    run("qemu-img", "create", "-f", "qcow2", *options, path, "64M")
    return DiskConfig(device=f"vd{name[0]}", source=str(path), format="qcow2")


def create_chain(directory: Path, letter: str, length: int) -> DiskConfig:
    """Create the images a0, a1 and so on, each with its own data, and return the uppermost."""
    disks = []
    for n in range(length):
        disks.append(create_image(directory, f"{letter}{n}", backing=f"{letter}{n - 1}" * (n > 0)))
        run("qemu-io", "-c", f"write -P {n + 1} {2 * n}M 2M", disks[-1].source)
    return disks[-1]


def assert_has_data(disk: DiskConfig, length: int) -> None:
    """Assert that an image reads the data of a chain of this length."""
    reads = (word for n in range(length) for word in ("-c", f"read -P {n + 1} {2 * n}M 2M"))
    assert "failed" not in run("qemu-io", "-r", "-U", *reads, disk.source)


@dataclass
class Guest:
    """A guest with the chains a0 to a4 and b0 to b2."""

    hypervisor: LibvirtHypervisor
    config: DomainConfig
    directory: Path

    @property
    def profile(self) -> Path:
        return Path(f"/etc/apparmor.d/libvirt/libvirt-{self.config.vm_uuid}")

    def writable_images(self) -> set[str]:
        """Return the images to which the kernel lets the guest's profile write."""
        output = run("bash", "-c", WRITE_PROBE, self.profile.name, *self.directory.iterdir())
        return {Path(line).name.removesuffix(SUFFIX) for line in output.splitlines()}

    def delete(self, disk: DiskConfig) -> None:
        """Delete the unused side of a mirror, as the pool does. libvirt 9 keeps its rule."""
        Path(disk.source).unlink()

    async def change(self, change: LiveChange) -> None:
        await self.hypervisor.change(self.config.vm_uuid, 1, change)

    async def run(self, job: DiskJob, *, is_cancelled: bool = False) -> None:
        control = CommandControl(lambda _: None, lambda: is_cancelled)
        await self.hypervisor.run_disk_job(self.config.vm_uuid, 1, job, control)

    async def begin_slow_commit(self) -> None:
        """Start COMMIT at one byte per second, and stop polling it, like an agent that is killed."""
        import libvirt

        commit, is_running = libvirt.virDomain.blockCommit, asyncio.Event()
        control = CommandControl(lambda _: is_running.set(), lambda: False)

        def commit_slowly(*arguments: Any) -> None:
            *images, _, flags = arguments
            commit(*images, 1, flags | libvirt.VIR_DOMAIN_BLOCK_COMMIT_BANDWIDTH_BYTES)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(libvirt.virDomain, "blockCommit", commit_slowly)
            async with asyncio.TaskGroup() as tasks:
                job = self.hypervisor.run_disk_job(self.config.vm_uuid, 1, COMMIT, control)
                polling = tasks.create_task(job)
                await is_running.wait()
                polling.cancel()

    async def finish_slow_commit(self) -> None:
        await self.hypervisor.query_domain(
            self.config.vm_uuid, 1, lambda domain: domain.blockJobSetSpeed("vda", 0)
        )
        await self.run(COMMIT)

    def write_to_second_disk(self, arguments: str) -> None:
        command = f'qemu-io -d /machine/peripheral/virtio-disk1/virtio-backend "write {arguments}"'
        run("virsh", "qemu-monitor-command", "--hmp", self.config.vm_uuid, command)


@asynccontextmanager
async def confined_guest() -> AsyncIterator[Guest]:
    with tempfile.TemporaryDirectory(dir=os.environ[DIRECTORY_VARIABLE]) as name:
        shutil.chown(name, "libvirt-qemu")
        directory, hypervisor = Path(name), LibvirtHypervisor(SETTINGS)
        disks = create_chain(directory, "a", 5), create_chain(directory, "b", 3)
        guest = Guest(hypervisor, config(disks=disks), directory)
        async with opened(hypervisor):
            await hypervisor.start(guest.config, paused=False)
            assert guest.writable_images() == {"a4", "b2"}
            yield guest


async def test_a_commit_writes_only_its_own_images() -> None:
    async with confined_guest() as guest:
        original = guest.profile.read_text()
        await guest.begin_slow_commit()
        assert guest.writable_images() == {"a1", "a3", "a4", "b2"}

        await guest.finish_slow_commit()

        assert guest.writable_images() == {"a4", "b2"}
        assert guest.profile.read_text() == original
        (guest.directory / COMMIT.top).unlink()
        assert_has_data(guest.config.disks[0], 5)


async def test_a_merge_aborts_the_abandoned_commit_of_another_disk() -> None:
    async with confined_guest() as guest:
        await guest.begin_slow_commit()
        await guest.run(PULL)
        assert guest.writable_images() == {"a4", "b2"}

        await guest.run(COMMIT)
        assert_has_data(guest.config.disks[0], 5)


async def test_write_access_ends_with_a_cancelled_job_or_with_the_guest() -> None:
    async with confined_guest() as guest:
        mirror = MirrorDisk(disk=create_image(guest.directory, "bf"))
        await guest.run(mirror)
        await guest.run(AbortJob(job=mirror))
        assert mirror.disk.source not in guest.profile.read_text()
        guest.delete(mirror.disk)

        await guest.begin_slow_commit()
        with pytest.raises(Cancelled):
            await guest.run(COMMIT, is_cancelled=True)
        assert guest.writable_images() == {"a4", "b2"}

        await guest.begin_slow_commit()
        run("virsh", "destroy", guest.config.vm_uuid)
        await guest.hypervisor.start(replace(guest.config, incarnation=2), paused=True)
        assert guest.writable_images() == {"a4", "b2"}


async def test_a_mirror_survives_merges_on_another_disk() -> None:
    async with confined_guest() as guest:
        mirror = MirrorDisk(disk=create_image(guest.directory, "bf"))
        await guest.run(mirror)
        await guest.run(
            MergeDisk(device="vda", top=f"a3{SUFFIX}", base=f"a2{SUFFIX}", is_pull=True)
        )
        assert guest.writable_images() == {"a4", "b2", "bf"}
        await guest.run(COMMIT)
        guest.write_to_second_disk("-P 4 6M 2M")

        await guest.run(mirror)
        await guest.hypervisor.pause(guest.config.vm_uuid, 1)
        await guest.change(UseMirror(disk=mirror.disk))

        guest.delete(guest.config.disks[1])
        assert guest.writable_images() == {"a4", "bf"}
        await guest.change(UseOverlays(disks=(create_image(guest.directory, "a5", backing="a4"),)))
        assert guest.writable_images() == {"a5", "bf"}, "also without the rule of the job"
        await guest.hypervisor.destroy(guest.config.vm_uuid, 1)
        assert_has_data(mirror.disk, 4)


async def test_the_copy_of_a_large_disk_survives_the_end_of_a_smaller_one() -> None:
    import libvirt

    begin = libvirt.virDomain.backupBegin

    def begin_and_regenerate(domain: Any, *arguments: Any) -> None:
        begin(domain, *arguments)
        until(lambda: not domain.blockJobInfo("vdb"), what="the smaller disk is copied")
        writable.extend(guest.writable_images())

    writable: list[str] = []
    async with confined_guest() as guest:
        copies = create_image(guest.directory, "af"), create_image(guest.directory, "bf")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(libvirt.virDomain, "backupBegin", begin_and_regenerate)
            await guest.run(CopyDisks(targets=copies))

        assert "af" in writable
        assert guest.writable_images() == {"a4", "b2"}
        assert_has_data(copies[0], 5)
        assert_has_data(copies[1], 3)


async def test_a_snapshot_makes_the_former_active_image_read_only() -> None:
    async with confined_guest() as guest:
        await guest.change(UseOverlays(disks=(create_image(guest.directory, "a5", backing="a4"),)))
        assert guest.writable_images() == {"a5", "b2"}


@pytest.mark.parametrize("is_merging", [False, True])
async def test_a_hot_plugged_clone_cannot_write_its_base(is_merging: bool) -> None:
    async with confined_guest() as guest:
        if is_merging:
            await guest.begin_slow_commit()
        await guest.change(AttachDisk(disk=create_chain(guest.directory, "c", 2)))
        assert guest.writable_images() == {"a4", "b2", "c1"}


async def test_a_confined_guest_boots_from_the_grub_image() -> None:
    directory = Path(tempfile.mkdtemp(dir=os.environ[DIRECTORY_VARIABLE]))
    run("chmod", "755", directory)
    files = {"vmlinuz": tiny_kernel(), "grub/grub.cfg": b"menuentry a { linux /vmlinuz own; }"}
    write_pv_disk(disk := directory / "disk.raw", files)
    disks = (DiskConfig(device="vda", source=str(disk)),)
    wanted = config(bootloader="pygrub", kernel_args="pv=1", disks=disks)
    settings = dataclasses.replace(SETTINGS, console_directory=str(directory))
    async with opened(hypervisor := LibvirtHypervisor(settings)):
        await hypervisor.start(wanted, paused=False)
        console = directory / f"{domain_name(wanted.vm_uuid)}.log"
        await BootedGuest(hypervisor, wanted, console).says("own pv=1")
        profiles = run("cat", "/sys/kernel/security/apparmor/profiles")
        assert f"libvirt-{wanted.vm_uuid} (enforce)" in profiles
