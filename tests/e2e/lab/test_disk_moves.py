"""Live migration between hosts without shared storage, while the processes involved die."""

from collections.abc import Callable
from typing import Final

import libvirt

from tests.e2e.lab.guest_disks import END_S_MAX, SIZE, SPEED, fill
from tests.e2e.lab.marks import NIGHTLY_WITH_REAL_GUESTS
from tests.e2e.sdk.devices import a_disk, plugged
from tests.support.lab.guests import Guest, LabPool
from tests.support.pool import until

pytestmark = NIGHTLY_WITH_REAL_GUESTS


def cancelled(stage: LabPool, task: str, _source: int) -> None:
    stage.api.task.cancel(task)


def lost_the_destinations_libvirtd(stage: LabPool, _task: str, source: int) -> None:
    host = stage.lab.hosts[1 - source]
    stage.lab.kill_libvirtd(host)
    stage.lab.start_host(host)


def lost_the_sources_libvirtd(stage: LabPool, _task: str, source: int) -> None:
    host = stage.lab.hosts[source]
    stage.lab.kill_libvirtd(host)
    stage.lab.start_host(host)


def lost_the_sources_agent(stage: LabPool, _task: str, source: int) -> None:
    stage.pool.kill(stage.lab.hosts[source].name)


Fate = Callable[[LabPool, str, int], None]
FATES: Final[tuple[tuple[Fate, str], ...]] = (
    (cancelled, "cancelled"),
    (lost_the_destinations_libvirtd, "failure"),
    (lost_the_sources_agent, "success"),
    (lost_the_sources_libvirtd, "failure"),
)


def test_a_guest_has_one_disk_and_one_host_whichever_process_dies_during_its_migration(
    stage: LabPool,
) -> None:
    api, guest = stage.api, stage.guest("mover")
    names = [host.name for host in stage.lab.hosts]
    srs = [stage.create_local_sr(name) for name in names]
    disk = a_disk(api, srs[0], virtual_size=str(SIZE))
    fill(stage.disks.parent / f"own-{names[0]}" / api.VDI.get_location(disk))
    vbd = plugged(api, guest.vm, disk)
    api.VM.start_on(guest.vm, stage.hosts[names[0]], False, False)
    guest.wait_for_output(r"tick 2 ")

    source = 0
    for fate, expected in FATES:
        end = ended(stage, guest, {api.VBD.get_VDI(vbd): srs[1 - source]}, source, fate)
        assert end == expected, fate.__name__
        source = 1 - source if expected == "success" else source
        assert api.VM.get_resident_on(guest.vm) == stage.hosts[names[source]]
        until(
            lambda: [x for sr in srs for x in api.SR.get_VDIs(sr)] == [api.VBD.get_VDI(vbd)],
            what="the other disk is deleted",
        )
        guest.wait_for_output(rf"tick {guest.ticks()[-1] + 2} ")
    assert (ticks := guest.ticks()) == list(range(1, len(ticks) + 1))
    api.VM.hard_shutdown(guest.vm)


def ended(stage: LabPool, guest: Guest, moves: dict[str, str], source: int, fate: Fate) -> str:
    """Migrate the guest to the other host, run `fate` meanwhile, and return the outcome."""
    api = stage.api
    running = libvirt.open(stage.lab.hosts[source].migrate_uri)
    running.lookupByUUIDString(api.VM.get_uuid(guest.vm)).migrateSetMaxSpeed(SPEED)
    there = stage.hosts[stage.lab.hosts[1 - source].name]

    def begun() -> str | None:
        task: str = api.Async.VM.migrate_send(guest.vm, {"host": there}, True, moves, {}, {})
        until(
            lambda: float(api.task.get_progress(task)) or api.task.get_status(task) != "pending",
            what="the disk is copied",
        )
        if api.task.get_status(task) == "pending":
            return task
        assert "a stale domain" in str(api.task.get_error_info(task))
        return None

    task = until(begun, what="the host has discarded the data of the last migration")
    assert task is not None
    fate(stage, task, source)
    until(
        lambda: api.task.get_status(task) not in {"pending", "cancelling"},
        what=f"the migration ends: {fate.__name__}",
        timeout_s=END_S_MAX,
    )
    return str(api.task.get_status(task))
