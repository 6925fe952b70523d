"""Complete Xen Orchestra jobs against an installed pool, with a guest that keeps writing."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import XenAPI

from deploy.lab.hosts import default_cache
from shared.storage.drivers.directory import mount_point_of
from tests.e2e.lab.installed_pools import SHARE, installed_pool
from tests.e2e.lab.pools import hosts_with_storage, target_of
from tests.e2e.sdk.devices import a_disk, plugged
from tests.support.clients.xen_orchestra import XenOrchestra, blocks_in, vhd_of
from tests.support.http import sdk
from tests.support.lab.backups import digest
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.guests import MIB, OUTPUT_TIMEOUT_S
from tests.support.linux.image import COMMAND_LINE, build_linux
from tests.support.pool import until
from tests.support.vms import vm_record

pytestmark = BOOTED
SIZE: Final = 32 * MIB
FOLDER: Final = mount_point_of(SHARE)


class Job:
    """A guest, and what a job has of its disk so far."""

    def __init__(self, machine: BootedMachine, session: XenAPI.Session, server: str) -> None:
        self.machine, self.api = machine, session.xenapi
        self.orchestra = XenOrchestra(self.api, server, session.handle)
        (pool,) = self.api.pool.get_all_records().values()
        self.sr = pool["default_SR"]
        self.disk = self.new_disk()
        self.vm = self.api.VM.create(vm_record("kept", **self.linux()))
        plugged(self.api, self.vm, self.disk)
        self.blocks: dict[int, bytes] = {}
        self.base = ""

    def linux(self) -> dict[str, str]:
        """Return the settings of a Linux VM that runs a guest agent and writes continuously."""
        image = build_linux(default_cache())
        kernels = self.machine.shared / "vms/kernel"
        kernels.mkdir(exist_ok=True)
        for file in (image.kernel, image.initrd):
            shutil.copy(file, kernels)
        bounds = ("static_max", "dynamic_max", "dynamic_min", "static_min")
        return {
            "PV_kernel": f"{FOLDER}/kernel/{image.kernel.name}",
            "PV_ramdisk": f"{FOLDER}/kernel/{image.initrd.name}",
            "PV_args": f"{COMMAND_LINE} vmpool.agent=1 vmpool.write=1",
            **{f"memory_{bound}": str(96 * MIB) for bound in bounds},
        }

    def new_disk(self) -> str:
        return str(a_disk(self.api, self.sr, virtual_size=str(SIZE)))

    def digest(self, disk: str) -> str:
        """The SHA-256 of what is in a disk according to its SR, not to the pool."""
        path = f"{FOLDER}/storage/{self.api.VDI.get_location(disk)}"
        words = self.machine.argv("qemu-img", "convert", "-U", "-O", "raw", path, "/srv/content")
        # QEMU locks an image against other processes while it merges another image into it.
        until(
            lambda: subprocess.run(words, check=False, cwd="/").returncode == 0,
            what="qemu-img reads the disk",
        )
        return digest((self.machine.shared / "content").read_bytes())

    def snapshot(self) -> str:
        """Snapshot the VM once its guest has written more; return the snapshot."""
        image = self.machine.shared / "vms/storage" / self.api.VDI.get_location(self.disk)
        last, seen = self.digest(self.disk), image.stat().st_mtime_ns
        until(
            # Reading the whole image takes CPU time from the guest.
            lambda: image.stat().st_mtime_ns != seen and self.digest(self.disk) != last,
            what="the guest writes",
            timeout_s=OUTPUT_TIMEOUT_S,
        )
        return self.orchestra.snapshot(self.vm, "backup")

    def disk_of(self, vm: str) -> str:
        (vbd,) = self.api.VM.get_VBDs(vm)
        return str(self.api.VBD.get_VDI(vbd))

    def back_up(self) -> str:
        """Read by NBD what has changed; keep of the snapshot only what the next one is compared with."""
        disk = self.disk_of(vm := self.snapshot())
        if self.base:
            numbers = self.orchestra.changed_blocks(self.base, disk)
        else:
            numbers = {*blocks_in(self.orchestra.get("/export_raw_vdi/", format="vhd", vdi=disk))}
        self.blocks |= self.orchestra.read(disk, numbers)
        kept = self.digest(disk)
        self.api.VM.destroy(vm)
        self.orchestra.call("VDI.data_destroy", disk)
        self.base = disk
        return kept

    def write(self, blocks: dict[int, bytes], disk: str, *, is_difference: bool = False) -> str:
        vhd = vhd_of(SIZE, blocks, is_difference=is_difference)
        self.orchestra.put("/import_raw_vdi/", vhd, format="vhd", vdi=disk)
        return self.digest(disk)


@pytest.fixture
def job(package: Path, tmp_path: Path) -> Iterator[Job]:
    with installed_pool(package, tmp_path, "xo") as machines:
        first, _ = machines
        until(lambda: hosts_with_storage(first) == 2, what="both use the share")
        (server,) = target_of([first]).servers
        with sdk(server, ignore_ssl=True) as session:
            session.xenapi.login_with_password("root", target_of([first]).password)
            yield Job(first, session, server)


def test_backups_restores_replicas_and_a_health_check_of_a_guest_that_writes(job: Job) -> None:
    api: Any = job.api
    job.orchestra.call("VDI.enable_cbt", job.disk)
    job.orchestra.call("VM.start", job.vm, False, False)

    vm = job.snapshot()
    archive = job.orchestra.get("/export/", ref=vm, use_compression="zstd")
    restored = job.orchestra.put("/import/", archive, sr_id=job.sr)
    assert job.digest(job.disk_of(restored)) == job.digest(job.disk_of(vm))

    for _ in range(4):  # One of all, and three of what has changed.
        kept = job.back_up()
        assert job.write(job.blocks, job.new_disk()) == kept

    replica = job.disk_of(restored)
    base = ""
    for _ in range(2):
        disk = job.disk_of(job.snapshot())
        query = {"base": base} if base else {}
        image = job.orchestra.get("/export_raw_vdi/", format="vhd", vdi=disk, **query)
        written = job.write(blocks_in(image), replica, is_difference=bool(base))
        assert written == job.digest(disk)
        job.orchestra.snapshot(restored, "replica")
        base = disk

    job.orchestra.call("VM.hard_shutdown", job.vm)
    copy = job.orchestra.call("VM.clone", restored, "Health Check")
    job.orchestra.call("VM.start", copy, False, False)
    metrics = api.VM.get_guest_metrics(copy)
    until(
        lambda: api.VM_guest_metrics.get_PV_drivers_detected(metrics),
        what="the copy's guest tools respond",
        timeout_s=OUTPUT_TIMEOUT_S,
    )
    job.orchestra.call("VM.hard_shutdown", copy)
