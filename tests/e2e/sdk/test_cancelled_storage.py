"""Operations that create disks are all-or-nothing when cancelled, with real processes."""

import contextlib
import random
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest
import XenAPI

from host_agent.shell.storage.label_files import GENERATION_SUBDIRECTORY
from tests.e2e.sdk.devices import MIB, NULL, a_disk, an_sr, plugged
from tests.e2e.sdk.devices import disks as listed
from tests.e2e.sdk.tasks import ended
from tests.support.pool import RunningPool, until
from tests.support.vms import vm_record

SIZE: Final = 96 * MIB
ROUNDS: Final = 2
# A copy of real files takes about this long.
LAST_MOMENT_S: Final = 0.8


class Scene:
    """A halted VM with a qcow2 and a raw disk, a template that wants disks, a second SR; and all that there is."""

    def __init__(self, api: Any, folder: Path, sr_type: str) -> None:
        self.api, self.folders = api, [folder / "sr", folder / "second"]
        self.sr, self.second = (an_sr(api, str(each), sr_type) for each in self.folders)
        self.vm = api.VM.create(vm_record("source", suspend_SR=self.sr))
        self.disks = [
            a_disk(api, self.sr, virtual_size=str(SIZE), sm_config={"type": image_format})
            for image_format in ("qcow2", "raw")
        ]
        for disk in self.disks:
            plugged(api, self.vm, disk)
        template = vm_record("template", is_a_template=True, other_config=self.wanted())
        self.template = api.VM.create(template)

    def wanted(self) -> dict[str, str]:
        """Disks in both SRs."""
        elements = [
            f'<disk device="{device}" size="{SIZE}" sr="{self.api.SR.get_uuid(sr)}"'
            ' bootable="false" type="user"/>'
            for device, sr in enumerate((self.sr, self.second))
        ]
        return listed(*elements)

    def fill(self) -> None:
        """Write data to the disks, so that copying them takes time."""
        for disk, image_format in zip(self.disks, ("qcow2", "raw"), strict=True):
            path = self.folders[0] / self.api.VDI.get_location(disk)
            words = ["qemu-io", "-f", image_format, "-c", f"write -P 7 0 {SIZE}", str(path)]
            subprocess.run(words, check=True, capture_output=True)

    def all(self) -> tuple[Any, ...]:
        """Every VM, device and disk, and every disk's file; bases that a clone has left are no disks of anybody."""
        api = self.api
        files = {path.name for each in self.folders if each.is_dir() for path in each.iterdir()}
        # Fetch all records in one call. Individual calls would fail for an image that is deleted
        # meanwhile.
        vdis = api.VDI.get_all_records()
        known = {vdi["location"] for vdi in vdis.values()}
        return (
            sorted(api.VM.get_all()),
            sorted(api.VBD.get_all()),
            sorted(ref for ref, vdi in vdis.items() if vdi["managed"]),
            sorted(files - known - {".vmpool-sr", GENERATION_SUBDIRECTORY}),
        )

    def actions(self) -> dict[str, Callable[[], str]]:
        """All that makes disks, begun."""
        api = self.api
        return {
            "VM.copy": lambda: api.Async.VM.copy(self.vm, "made", self.second),
            "VM.clone": lambda: api.Async.VM.clone(self.vm, "made"),
            "VM.snapshot": lambda: api.Async.VM.snapshot(self.vm, "made", []),
            "VM.provision": lambda: api.Async.VM.provision(self.template),
            "VDI.copy": lambda: api.Async.VDI.copy(self.disks[1], self.second, NULL, NULL),
            "VDI.clone": lambda: api.Async.VDI.clone(self.disks[1], {}),
            "VDI.snapshot": lambda: api.Async.VDI.snapshot(self.disks[0], {}),
        }

    def remove(self, before: tuple[Any, ...]) -> None:
        """Remove what a deed that was too quick has made."""
        api = self.api
        for vm in set(api.VM.get_all()) - set(before[0]):
            api.VM.destroy(vm)
        for vbd in set(api.VBD.get_all()) - set(before[1]):
            api.VBD.destroy(vbd)
        for vdi in set(self.all()[2]) - set(before[2]):
            api.VDI.destroy(vdi)
        if not api.VM.get_is_a_template(self.template):
            api.VM.set_is_a_template(self.template, True)
            api.VM.set_other_config(self.template, self.wanted())


def cancelled_after(api: Any, begin: Callable[[], str], moment_s: float) -> dict[str, Any]:
    task = begin()
    # Fixed delay: the moment of the interruption. The test must pass at any moment.
    time.sleep(moment_s)
    # A task that has finished, or has begun its last step, cannot be cancelled.
    with contextlib.suppress(XenAPI.Failure):
        api.task.cancel(task)
    return ended(api, task)


def all_or_nothing(scene: Scene, chance: random.Random, last_moment_s: float) -> set[str]:
    """Cancel each deed some times; give which were really cancelled."""
    cancelled: set[str] = set()
    for name, begin in scene.actions().items():
        # Cancel immediately in the first round. If copies are fast, all later moments may be too
        # late.
        for moment_s in (0.0, *(chance.uniform(0, last_moment_s) for _ in range(ROUNDS - 1))):
            before = scene.all()
            task = cancelled_after(scene.api, begin, moment_s)
            if task["status"] == "cancelled":
                cancelled.add(name)
                assert scene.all() == before, name
            else:
                assert task["status"] == "success", (name, task["error_info"])
                scene.remove(before)
            assert scene.all()[3] == [], f"{name} leaves orphaned files"
            marks = [scene.api.VDI.get_current_operations(vdi) for vdi in scene.disks]
            assert marks == [{}, {}], name
    return cancelled


@pytest.mark.libvirt
@pytest.mark.skipif(shutil.which("qemu-img") is None, reason="there is no qemu-img")
def test_copies_of_real_files_are_all_or_nothing_whenever_they_are_cancelled(
    embedded_pool: RunningPool, tmp_path: Path
) -> None:
    chance = random.Random(time.time_ns())
    with embedded_pool.session() as api:
        scene = Scene(api, tmp_path, "file")
        scene.fill()
        # It is random which operations finish before they are cancelled.
        until(
            lambda: (
                all_or_nothing(scene, chance, LAST_MOMENT_S) & {"VM.copy", "VDI.copy", "VM.clone"}
            ),
            what="an operation is cancelled before it finishes",
        )
        gone(scene)


def test_cancelled_storage_operations_on_simulated_hosts_are_atomic(
    simulated_pool: RunningPool, tmp_path: Path
) -> None:
    chance = random.Random(time.time_ns())
    with simulated_pool.session() as api:
        scene = Scene(api, tmp_path, "nfs")
        all_or_nothing(scene, chance, 0.05)
        for _ in range(ROUNDS):
            api.VM.start(scene.vm, False, False)
            before = scene.all()
            task = cancelled_after(
                api, lambda: api.Async.VM.suspend(scene.vm), chance.uniform(0, 0.1)
            )
            state = api.VM.get_power_state(scene.vm)
            assert (task["status"], state) in {("cancelled", "Running"), ("success", "Suspended")}
            if state == "Running":
                assert scene.all() == before
            api.VM.hard_shutdown(scene.vm)
            until(lambda: scene.all() == before, what="the suspend image is deleted")  # noqa: B023 - called at once
        gone(scene)


def gone(scene: Scene) -> None:
    """Leave the shared pool as it was."""
    api = scene.api
    for vm in (scene.vm, scene.template):
        api.VM.destroy(vm)
    for vdi in scene.all()[2]:
        if api.VDI.get_SR(vdi) in {scene.sr, scene.second} and api.VDI.get_type(vdi) == "user":
            api.VDI.destroy(vdi)
    for sr in (scene.sr, scene.second):
        until(lambda: api.SR.get_VDIs(sr) == [], what="the SR is empty")  # noqa: B023 - called at once
        for pbd in api.SR.get_PBDs(sr):
            api.PBD.unplug(pbd)
        api.SR.destroy(sr)
