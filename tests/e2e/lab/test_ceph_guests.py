"""Real guests on a real Ceph keep their data when they move to another host."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from deploy.lab.guest import real_guests_unavailable_reason
from deploy.lab.hosts import Lab
from deploy.lab.network import LabNetwork
from deploy.lab.preflight import LabUnavailable
from tests.e2e.lab.guest_disks import HELD
from tests.e2e.sdk.devices import NULL, a_disk, plugged
from tests.support.cli import json_output, vmpool
from tests.support.http import short_directory
from tests.support.lab.ceph import device_config, needs_ceph, running_ceph
from tests.support.lab.guests import MIB, LabPool
from tests.support.lab.networks import own_network
from tests.support.pool import RunningPool, until

REASON: Final = real_guests_unavailable_reason()
pytestmark = [
    needs_ceph,
    pytest.mark.lab,
    pytest.mark.libvirt,
    pytest.mark.nats,
    pytest.mark.skipif(REASON is not None, reason=str(REASON)),
]


@pytest.fixture
def pool() -> Iterator[RunningPool]:
    with short_directory() as folder:
        pool = RunningPool(
            folder / "pool", hosts=2, hypervisor="lab", name=own_network("ceph").name
        )
        try:
            pool.start()
            yield pool
            pool.stop()
        finally:
            pool.kill_all()
            with contextlib.suppress(LabUnavailable):
                Lab.open(pool.data / "lab").down()


def rbd_sr(api: Any, ceph: Any) -> str:
    """An SR on the Ceph, plugged on both hosts."""
    (first, *_) = api.host.get_all()
    config = device_config(ceph)
    sr: str = api.SR.create(first, config, "0", "ceph", "", "rbd", "user", True, {})
    until(
        lambda: all(api.PBD.get_currently_attached(x) for x in api.SR.get_PBDs(sr)),
        what="every host has the SR",
    )
    return sr


def test_a_guest_keeps_what_it_wrote_to_a_ceph_over_migration_copy_and_restart(
    pool: RunningPool,
) -> None:
    with pool.session() as api, running_ceph(LabNetwork(pool.name).gateway) as ceph:
        stage = LabPool(pool, api)
        sr = rbd_sr(api, ceph)
        guest = stage.guest("original")
        vdi = a_disk(api, sr)
        plugged(api, guest.vm, vdi)
        api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
        assert guest.wait_for_output(HELD)[1] == "nothing"
        guest.wait_for_output(r"tick 2 .* blocks=vda")

        before, last = len(guest.output), guest.ticks()[-1]
        api.VM.pool_migrate(guest.vm, stage.hosts["host2"], {})
        guest.wait_for_output(rf"tick {last + 3} ", after=before)
        assert guest.ticks(after=before)[:2] == [last + 1, last + 2]

        api.VM.hard_shutdown(guest.vm)
        assert api.SR.get_VDIs(sr) == [vdi]

        copy = stage.guest_of(api.VM.copy(guest.vm, "copy", NULL))
        (moved,) = api.VM.get_VBDs(api.VM.copy(guest.vm, "moved", stage.sr))
        assert api.VDI.get_SR(api.VBD.get_VDI(moved)) == stage.sr
        api.VM.start_on(copy.vm, stage.hosts["host1"], False, False)
        mark, tick = copy.wait_for_output(HELD).groups()
        assert (mark, int(tick) >= last + 3) == ("original", True)
        written = stage.first_disk_line(api.VBD.get_VM(moved)).split()
        assert written == [mark, tick]
        api.VM.hard_shutdown(copy.vm)

        api.VDI.resize(vdi, str(8 * MIB))
        assert api.VDI.get_virtual_size(vdi) == str(8 * MIB)
        for vm in (guest.vm, copy.vm):
            (vbd,) = api.VM.get_VBDs(vm)
            api.VDI.destroy(api.VBD.get_VDI(vbd))
        for pbd in api.SR.get_PBDs(sr):
            api.PBD.unplug(pbd)
        api.SR.destroy(sr)
        assert ceph.run_tool("-f", "plain", "osd", "pool", "ls").split() == ["vmpool"]


def test_a_running_guest_with_disks_on_a_ceph_and_in_a_file_returns_to_its_snapshot(
    pool: RunningPool,
) -> None:
    with pool.session() as api, running_ceph(LabNetwork(pool.name).gateway) as ceph:
        stage = LabPool(pool, api)
        sr, guest = rbd_sr(api, ceph), stage.guest("original")
        for vdi in (vdis := [a_disk(api, each) for each in (sr, stage.sr)]):
            plugged(api, guest.vm, vdi)
        api.VM.start(guest.vm, False, False)
        guest.wait_for_output(r"tick 2 .* blocks=vda")

        earliest = guest.ticks()[-1]
        snapshot = api.VM.snapshot(guest.vm, "s", [])
        latest = guest.ticks()[-1] + 1
        guest.wait_for_output(rf"tick {latest + 2} ")
        api.VDI.resize(vdis[0], str(8 * MIB))
        assert api.VDI.get_virtual_size(vdis[0]) == str(8 * MIB)
        assert api.VM.get_power_state(guest.vm) == "Running"
        api.VM.revert(snapshot)
        for vbd in api.VM.get_VBDs(snapshot):
            api.VDI.destroy(api.VBD.get_VDI(vbd))

        before = len(guest.output)
        api.VM.start(guest.vm, False, False)
        mark, tick = guest.wait_for_output(HELD, after=before).groups()
        assert (mark, earliest - 1 <= int(tick) <= latest) == ("original", True)
        api.VM.hard_shutdown(guest.vm)
        api.SR.scan(sr)
        assert len(api.SR.get_VDIs(sr)) == 1

        # This guest writes to every disk, so it stays paused while it has a read-only one.
        api.VBD.set_mode(plugged(api, guest.vm, a_disk(api, sr)), "RO")
        api.VM.start(guest.vm, True, False)
        assert len(api.VM.get_VBDs(api.VM.snapshot(guest.vm, "with a read-only disk", []))) == 3
        api.VM.hard_shutdown(guest.vm)


def test_a_running_guest_with_disks_on_a_ceph_and_in_a_file_resumes_from_its_checkpoint(
    pool: RunningPool,
) -> None:
    with pool.session() as api, running_ceph(LabNetwork(pool.name).gateway) as ceph:
        stage = LabPool(pool, api)
        sr, guest = rbd_sr(api, ceph), stage.guest("original")
        for each in (sr, stage.sr):
            plugged(api, guest.vm, a_disk(api, each))
        api.VM.set_suspend_SR(guest.vm, stage.sr)
        api.VM.start(guest.vm, False, False)
        guest.wait_for_output(r"tick 2 .* blocks=vda")

        earliest = guest.ticks()[-1]
        checkpoint = api.VM.checkpoint(guest.vm, "c")
        latest = guest.ticks()[-1] + 1
        guest.wait_for_output(rf"tick {latest + 3} ")
        api.VM.revert(checkpoint)
        before = len(guest.output)
        api.VM.resume(guest.vm, False, False)

        tick = int(guest.wait_for_output(r"tick (\d+) .* blocks=vda", after=before)[1])
        assert earliest < tick <= latest + 1
        api.VM.hard_shutdown(guest.vm)


def test_a_ceph_sr_passes_every_check_of_its_validation(pool: RunningPool) -> None:
    with pool.session() as api, running_ceph(LabNetwork(pool.name).gateway) as ceph:
        sr = rbd_sr(api, ceph)
        rows = json_output(pool, "validate", "--sr", "ceph")["checks"]
        assert [row for row in rows if row["outcome"] != "passed"] == []
        assert {"snapshot deletion", "restore"} <= {row["check"] for row in rows}
        until(lambda: not api.SR.get_VDIs(sr), what="the validation has left no disk")


def test_a_running_guest_on_a_ceph_is_backed_up_and_restored_there(
    pool: RunningPool, tmp_path: Path
) -> None:
    with pool.session() as api, running_ceph(LabNetwork(pool.name).gateway) as ceph:
        stage = LabPool(pool, api)
        guest = stage.guest("original")
        plugged(api, guest.vm, a_disk(api, rbd_sr(api, ceph)))
        api.VM.start(guest.vm, False, False)
        guest.wait_for_output(r"tick 2 .* blocks=vda")
        last = guest.ticks()[-1] - 1

        vmpool(pool, "backup", "run", "--to", str(tmp_path / "backups"), "--new")
        api.VM.hard_shutdown(guest.vm)
        source = ("--from", str(tmp_path / "backups"))
        made = json_output(pool, "backup", "restore", "original", "--sr", "ceph", *source)
        copy = stage.guest_of(made["ref"])
        api.VM.start(copy.vm, False, False)
        mark, tick = copy.wait_for_output(HELD).groups()
        assert (mark, int(tick) >= last) == ("original", True)
        api.VM.hard_shutdown(copy.vm)
