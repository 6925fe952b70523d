"""Creating, attaching, cloning, copying and destroying disks with the SDK, without leaks."""

import shutil
import subprocess
import uuid
from pathlib import Path
from typing import Any

import pytest

from host_agent.shell.storage.label_files import GENERATION_SUBDIRECTORY
from shared.storage.disk_names import boot_image
from tests.e2e.sdk.devices import MIB, NULL, a_disk, an_sr, device_of, does, plugged
from tests.e2e.sdk.tasks import ended
from tests.support.pool import RunningPool, refusal, until
from tests.support.vms import vm_record


def assert_empty(xenapi: Any, sr: str) -> None:
    """Assert that no disk remains, and wait for the base images of running or cancelled merges."""
    assert not any(x["managed"] for x in xenapi.VDI.get_all_records().values() if x["SR"] == sr)
    until(
        lambda: not (xenapi.SR.get_VDIs(sr) or xenapi.SR.get_current_operations(sr)),
        what="the SR's base images are deleted",
    )


def the_life_of_disks(xenapi: Any, sr: str) -> None:
    """A VM with a disk is started, cloned and copied; all of it is destroyed again."""
    vm, other = (xenapi.VM.create(vm_record(name)) for name in ("with-a-disk", "other"))
    vdi = a_disk(xenapi, sr)
    vbd = plugged(xenapi, vm, vdi)
    plugged(xenapi, other, vdi)
    xenapi.VM.start(vm, False, False)
    assert xenapi.VBD.get_currently_attached(vbd)
    assert xenapi.VBD.get_device(vbd) == "xvda"
    assert refusal(xenapi.VM.start, other, False, False) == ["VDI_IN_USE", vdi, "attach"]
    assert refusal(xenapi.VDI.destroy, vdi) == ["VDI_IN_USE", vdi, "destroy"]
    xenapi.VM.hard_shutdown(vm)

    twin = xenapi.VM.clone(vm, "twin")
    task = ended(xenapi, xenapi.Async.VM.copy(vm, "copy", NULL))
    assert task["status"] == "success", task
    (copy,) = xenapi.VM.get_by_name_label("copy")
    assert (task["status"], task["result"]) == ("success", f"<value>{copy}</value>")
    vms = [vm, other, twin, copy]
    disks = {xenapi.VBD.get_VDI(x) for each in vms for x in xenapi.VM.get_VBDs(each)}
    assert len(disks) == 3
    xenapi.VM.start(twin, False, False)
    xenapi.VM.start(vm, False, False)
    for each in (twin, vm):
        xenapi.VM.hard_shutdown(each)
    for each in vms:
        xenapi.VM.destroy(each)
    assert not {ref for ref, vbd in xenapi.VBD.get_all_records().items() if vbd["VDI"] in disks}
    for each in disks:
        xenapi.VDI.destroy(each)
    assert_empty(xenapi, sr)
    pbds = xenapi.SR.get_PBDs(sr)
    for pbd in pbds:
        xenapi.PBD.unplug(pbd)
    xenapi.SR.destroy(sr)
    assert sr not in xenapi.SR.get_all()
    assert not {*pbds} & {*xenapi.PBD.get_all()}


def test_the_disk_life_cycle_works_on_a_shared_sr(simulated_pool: RunningPool) -> None:
    with simulated_pool.session() as xenapi:
        the_life_of_disks(xenapi, an_sr(xenapi, "/srv/disks", "nfs"))


def test_the_memory_of_a_suspended_vm_is_a_vdi_that_is_deleted_with_it(
    simulated_pool: RunningPool,
) -> None:
    with simulated_pool.session() as xenapi:
        sr = an_sr(xenapi, "/srv/memory", "nfs")
        vm = xenapi.VM.create(vm_record("sleeper"))
        xenapi.VM.set_suspend_SR(vm, sr)
        for end in ("resume", "hard_shutdown", "destroy"):
            if xenapi.VM.get_power_state(vm) == "Halted":
                xenapi.VM.start(vm, False, False)
            xenapi.VM.suspend(vm)
            image = xenapi.VM.get_suspend_VDI(vm)
            assert (xenapi.VDI.get_type(image), xenapi.VDI.get_SR(image)) == ("suspend", sr)
            assert refusal(xenapi.VDI.destroy, image) == ["VDI_IN_USE", image, "destroy"]
            getattr(xenapi.VM, end)(vm, *((False, False) if end == "resume" else ()))
            if end != "destroy":
                assert xenapi.VM.get_suspend_VDI(vm) == NULL
            until(lambda: xenapi.SR.get_VDIs(sr) == [], what="the suspend image is deleted")


def test_a_guest_that_crashes_leaves_a_crash_dump(simulated_pool: RunningPool) -> None:
    with simulated_pool.session() as xenapi:
        sr = an_sr(xenapi, "/srv/dumps", "nfs")
        (pool,) = xenapi.pool.get_all()
        xenapi.pool.set_crash_dump_SR(pool, sr)
        record = vm_record("fragile", actions_after_crash="coredump_and_destroy")
        vm = xenapi.VM.create(record)
        xenapi.VM.start(vm, False, False)
        xenapi.VM.send_sysrq(vm, "c")
        until(lambda: xenapi.VM.get_power_state(vm) == "Halted", what="the crashed VM is halted")
        (dump,) = xenapi.VM.get_crash_dumps(vm)
        of_dump = xenapi.crashdump.get_record(dump)
        assert of_dump["VM"] == vm
        vdi = of_dump["VDI"]
        assert (xenapi.VDI.get_type(vdi), xenapi.VDI.get_crash_dumps(vdi)) == ("crashdump", [dump])
        xenapi.crashdump.destroy(dump)
        assert (xenapi.VM.get_crash_dumps(vm), xenapi.SR.get_VDIs(sr)) == ([], [])
        xenapi.pool.set_crash_dump_SR(pool, NULL)
        xenapi.VM.destroy(vm)


@pytest.mark.skipif(shutil.which("qemu-img") is None, reason="there is no qemu-img")
def test_the_disk_life_cycle_on_a_file_sr_leaves_no_files(
    embedded_pool: RunningPool, tmp_path: Path
) -> None:
    folder = tmp_path / "sr"
    with embedded_pool.session() as xenapi:
        sr = an_sr(xenapi, str(folder), "file")
        vdi = a_disk(xenapi, sr)
        name = xenapi.VDI.get_location(vdi)
        said = subprocess.run(
            ["qemu-img", "check", "-f", "qcow2", str(folder / name)],
            capture_output=True,
            check=False,
        )
        assert said.returncode == 0
        xenapi.VDI.destroy(vdi)
        the_life_of_disks(xenapi, sr)
    assert [path.name for path in folder.iterdir()] == []


def test_disks_are_hot_plugged_and_media_are_changed_while_a_guest_runs(
    pool: RunningPool, tmp_path: Path
) -> None:
    with pool.session() as xenapi:
        sr = an_sr(xenapi, str(tmp_path / "sr"), "nfs")
        disk, cd = a_disk(xenapi, sr), a_disk(xenapi, sr, read_only=True)
        vm = xenapi.VM.create(vm_record("plugged into"))
        drive = xenapi.VBD.create(
            {**device_of(vm, NULL), "mode": "RO", "type": "CD", "empty": True, "userdevice": "3"}
        )
        xenapi.VM.start(vm, False, False)
        vbd = plugged(xenapi, vm, disk)
        assert xenapi.VBD.get_currently_attached(vbd) is False

        xenapi.VBD.plug(vbd)
        assert xenapi.VBD.get_device(vbd) == "xvda"
        assert refusal(xenapi.VBD.plug, vbd) == ["DEVICE_ALREADY_ATTACHED", vbd]
        assert refusal(xenapi.VDI.destroy, disk) == ["VDI_IN_USE", disk, "destroy"]
        xenapi.VBD.unplug(vbd)
        assert ended(xenapi, xenapi.Async.VBD.plug(vbd))["status"] == "success"

        xenapi.VBD.insert(drive, cd)
        assert (xenapi.VBD.get_VDI(drive), xenapi.VBD.get_empty(drive)) == (cd, False)
        assert refusal(xenapi.VBD.insert, drive, cd) == ["VBD_NOT_EMPTY", drive]
        xenapi.VBD.eject(drive)
        assert refusal(xenapi.VBD.eject, drive) == ["VBD_IS_EMPTY", drive]

        xenapi.VM.hard_shutdown(vm)
        assert xenapi.VBD.get_currently_attached(vbd) is False
        xenapi.VM.destroy(vm)
        for vdi in (disk, cd):
            xenapi.VDI.destroy(vdi)
        assert xenapi.SR.get_VDIs(sr) == []


def test_a_vm_is_snapshotted_while_it_runs_and_halted_and_reverted(
    pool: RunningPool, tmp_path: Path
) -> None:
    with pool.session() as xenapi:
        sr = an_sr(xenapi, str(tmp_path / "sr"), "nfs")
        vm = xenapi.VM.create(vm_record("kept"))
        vdi = a_disk(xenapi, sr)
        plugged(xenapi, vm, vdi)
        halted = xenapi.VM.snapshot(vm, "halted", [])
        xenapi.VM.start(vm, False, False)
        live = xenapi.VM.snapshot(vm, "live", [])
        assert xenapi.VM.get_snapshots(vm) == [halted, live]
        assert xenapi.VM.get_parent(live) == halted
        checkpoint = xenapi.VM.checkpoint(vm, "checkpoint")
        assert xenapi.VM.get_power_state(checkpoint) == "Suspended"

        for _ in range(2):
            xenapi.VM.revert(checkpoint)
            assert xenapi.VM.get_power_state(vm) == "Suspended"
            xenapi.VM.resume(vm, False, False)
            assert xenapi.VM.get_power_state(vm) == "Running"
        memory = xenapi.VM.get_suspend_VDI(checkpoint)
        assert refusal(xenapi.VDI.destroy, memory)[0] == "VDI_IN_USE"
        for snapshot in (live, halted):
            xenapi.VM.revert(snapshot)
            assert xenapi.VM.get_power_state(vm) == "Halted"
            (vbd,) = xenapi.VM.get_VBDs(vm)
            assert xenapi.VBD.get_VDI(vbd) != vdi
            assert xenapi.VM.get_parent(vm) == snapshot
        xenapi.VM.start(vm, False, False)
        xenapi.VM.hard_shutdown(vm)

        def disks() -> list[str]:
            # One call, because the pool may delete a disk between two calls.
            records = xenapi.VDI.get_all_records()
            return [ref for ref, vdi in records.items() if vdi["SR"] == sr and vdi["managed"]]

        until(lambda: len(disks()) == 4, what="the replaced disks are deleted")
        for each in (vm, live, halted, checkpoint):
            xenapi.VM.destroy(each)
        for disk in disks():
            xenapi.VDI.destroy(disk)
        assert_empty(xenapi, sr)


@pytest.mark.skipif(shutil.which("qemu-img") is None, reason="there is no qemu-img")
def test_images_in_the_directory_become_disks_and_are_forgotten(
    embedded_pool: RunningPool, tmp_path: Path
) -> None:
    """An administrator copies an image into an SR, a clone's file gets lost, and a disk is taken out of the pool."""
    folder = tmp_path / "sr"
    with embedded_pool.session() as xenapi:
        sr = an_sr(xenapi, str(folder), "file")
        vdi = a_disk(xenapi, sr)
        name = xenapi.VDI.get_location(vdi)
        stem, brought = str(uuid.uuid4()), f"{uuid.uuid4()}.raw"
        shutil.copy(folder / name, folder / f"{stem}.qcow2")
        (folder / brought).write_bytes(b"\0" * MIB)

        xenapi.SR.scan(sr)

        found = xenapi.VDI.get_by_uuid(stem)
        assert xenapi.VDI.get_virtual_size(found) == str(4 * MIB)
        assert len(xenapi.SR.get_VDIs(sr)) == 3
        raw = xenapi.VDI.get_by_uuid(brought.removesuffix(".raw"))
        vm = xenapi.VM.create(vm_record("from-an-image"))
        plugged(xenapi, vm, raw)
        xenapi.VM.start(vm, False, False)
        assert refusal(xenapi.VDI.forget, raw) == ["VDI_IN_USE", raw, "forget"]
        assert refusal(xenapi.VDI.update, raw) == ["VDI_IN_USE", raw, "update"]
        xenapi.VM.hard_shutdown(vm)

        xenapi.VDI.forget(raw)
        assert (folder / brought).stat().st_size == MIB
        words: tuple[Any, ...] = ("mine", "brought", sr, "user", False, False, {}, brought, {}, {})
        mine = str(uuid.uuid4())
        again = xenapi.VDI.introduce(mine, *words)
        assert (xenapi.VDI.get_uuid(again), xenapi.VDI.get_name_label(again)) == (mine, "mine")
        assert refusal(xenapi.VDI.introduce, "", *words) == ["LOCATION_NOT_UNIQUE", sr, brought]

        (folder / brought).unlink()
        assert refusal(xenapi.VDI.snapshot, again, {}) == ["VDI_MISSING", sr, again]
        xenapi.VDI.update(again)
        assert xenapi.VDI.get_missing(again)
        plugged(xenapi, vm, again)
        assert refusal(xenapi.VM.start, vm, False, False) == ["VDI_MISSING", sr, again]
        for disk in xenapi.SR.get_VDIs(sr):
            xenapi.VDI.destroy(disk)
        for pbd in xenapi.SR.get_PBDs(sr):
            xenapi.PBD.unplug(pbd)
        xenapi.SR.destroy(sr)
    assert [path.name for path in folder.iterdir()] == []


@pytest.mark.skipif(shutil.which("qemu-img") is None, reason="there is no qemu-img")
def test_an_sr_is_forgotten_and_comes_back_with_all_its_disks(
    embedded_pool: RunningPool, tmp_path: Path
) -> None:
    folder = tmp_path / "sr"
    with embedded_pool.session() as xenapi:
        sr = an_sr(xenapi, str(folder), "file")
        known, host = xenapi.SR.get_uuid(sr), xenapi.host.get_all()[0]
        vdi = a_disk(xenapi, sr)
        snapshot = xenapi.VDI.snapshot(vdi, {})
        uuids = {xenapi.VDI.get_uuid(disk) for disk in xenapi.SR.get_VDIs(sr)}
        for pbd in xenapi.SR.get_PBDs(sr):
            xenapi.PBD.unplug(pbd)
        xenapi.SR.forget(sr)
        assert not {vdi, snapshot} & set(xenapi.VDI.get_all())

        back = xenapi.SR.introduce(known, "disks", "", "file", "user", False, {})
        config = {"location": str(folder)}
        pbd = xenapi.PBD.create(
            {"host": host, "SR": back, "device_config": config, "other_config": {}}
        )
        xenapi.PBD.plug(pbd)
        xenapi.SR.scan(back)

        disks = xenapi.SR.get_VDIs(back)
        assert {xenapi.VDI.get_uuid(disk) for disk in disks} == uuids
        assert int(xenapi.SR.get_physical_size(back)) > 0
        own = [disk for disk in disks if xenapi.VDI.get_managed(disk)]
        (base,) = set(disks) - set(own)
        assert [xenapi.VDI.get_parent(disk) for disk in own] == [base, base]
        for disk in own:
            xenapi.VDI.destroy(disk)
        assert_empty(xenapi, back)
    assert {path.name for path in folder.iterdir()} - {GENERATION_SUBDIRECTORY} == {".vmpool-sr"}


def test_each_boot_of_a_classroom_vm_begins_with_the_same_disk(
    embedded_pool: RunningPool, tmp_path: Path
) -> None:
    """Given QEMU: what it could write to is another file than the disk's, and a new one after each boot."""
    with embedded_pool.session() as xenapi:
        sr = an_sr(xenapi, str(tmp_path), "file")
        vm, vdi = xenapi.VM.create(vm_record("classroom")), a_disk(xenapi, sr)
        plugged(xenapi, vm, vdi)
        own = tmp_path / xenapi.VDI.get_location(vdi)
        assert does(own, "write -P 1 0 4k")
        xenapi.VDI.set_on_boot(vdi, "reset")
        written = tmp_path / boot_image(own.name)

        xenapi.VM.start(vm, False, False)
        assert not does(written, "write -P 2 0 4k"), "the guest has it"
        xenapi.VM.hard_shutdown(vm)
        assert does(written, "read -P 1 0 4k")
        assert does(written, "write -P 2 0 4k")
        xenapi.VM.start(vm, False, False)
        xenapi.VM.hard_reboot(vm)
        xenapi.VM.hard_shutdown(vm)
        assert does(written, "read -P 1 0 4k")
        assert does(own, "read -P 1 0 4k")

        xenapi.VM.destroy(vm)
        xenapi.VDI.destroy(vdi)
        assert [path for path in tmp_path.iterdir() if path.suffix == ".qcow2"] == []
