"""A restore in place changes only the chosen disks, all of them or none, and leaves nothing (I64)."""

from collections.abc import Iterator
from contextlib import nullcontext
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, Final, cast

import pytest

from pool_master.core.apply.transaction import Draft
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.restore_events import DiskRecordsOutdated
from pool_master.core.reconciler.storage.sagas import (
    decide_storage_host_lost,
    decide_storage_result,
)
from pool_master.core.rules.image_candidates import successors_of
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.in_place import staging as staging_module
from pool_master.core.vm.in_place.swap import complete_restore, continue_restore
from shared.protocol.codec import datetime_from_us
from shared.protocol.messages import CommandFailed
from shared.xenapi.refs import NULL, VdiRef, VmRef
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.support.scopes import Teams, two_teams
from vmpool.cli.backup import restore_in_place
from vmpool.client.output.render import Terminal
from vmpool.simulator.clients.client import NEW_VM, Refused

POINT: Final = "2026-12-24T02-00-00Z"
SETTLING_S: Final = 10.0


@pytest.fixture
def teams() -> Iterator[Teams]:
    with two_teams() as made:
        yield made
        made.assert_well("a restore in place")


def add_disk(teams: Teams, device: str, **vbd: Any) -> str:
    disk: str = teams.pool.call("VDI.create", {**NEW_DISK, "SR": teams.pool.sr})
    drive = {**NEW_DRIVE, "userdevice": device, "VM": teams.web, "VDI": disk}
    teams.pool.call("VBD.create", drive | vbd)
    return disk


def drives(teams: Teams) -> dict[str, dict[str, Any]]:
    """Return the VBD records of `web` by device number, with the records of their disks."""
    vbds = (teams.pool.record("VBD", x) for x in teams.pool.record("VM", teams.web)["VBDs"])
    return {x["userdevice"]: x | {"disk": teams.pool.record("VDI", x["VDI"])} for x in vbds}


def images(teams: Teams) -> dict[str, str]:
    return {device: x["disk"]["location"] for device, x in drives(teams).items()}


def back_up(teams: Teams) -> list[dict[str, str]]:
    return [
        {"uuid": x["disk"]["uuid"], "name": "", "userdevice": device, "mode": x["mode"]}
        for device, x in drives(teams).items()
    ]


def stage(teams: Teams, backup: list[dict[str, str]], *devices: str, has_tpm: bool = False) -> str:
    """Do the work of the job for an empty backup, and return the staging VM."""
    call = teams.pool.call
    job = call("task.get_uuid", task := call("task.create", "restore", ""))
    plan = [x for x in call("VM.plan_restore", teams.web, backup, [*devices]) if "SR" in x]
    vbds = [
        {
            **NEW_DRIVE,
            "VM": NULL,
            "userdevice": x["userdevice"],
            "VDI": call("VDI.create_for_restore", {**NEW_DISK, "SR": x["SR"]}, job, x["replaces"]),
        }
        for x in plan
    ]
    replaces = [x["replaces"] for x in plan]
    request = teams.web, job, POINT, [*devices]
    ref: str = call("VM.stage_restore", *request, vbds, replaces, {}, has_tpm)
    for tpm in teams.pool.record("VM", ref)["VTPMs"]:
        call("VTPM.set_contents", tpm, "b2xk")
    call("task.destroy", task)
    return ref


def staged_objects(teams: Teams) -> list[str]:
    teams.pool.wait(SETTLING_S)
    records = teams.pool.records("VM") | teams.pool.records("VDI")
    return [ref for ref, x in records.items() if x["job"]]


def test_excluded_shared_read_only_and_later_disks_stay_untouched(teams: Teams) -> None:
    call = teams.pool.call
    add_disk(teams, "1", exclude_from_backups=True)
    shared = add_disk(teams, "2")
    call("VBD.create", {**NEW_DRIVE, "userdevice": "1", "VM": teams.db, "VDI": shared})
    add_disk(teams, "3", mode="RO")
    removed = add_disk(teams, "4")
    backup = back_up(teams)
    call("VDI.destroy", removed)
    add_disk(teams, "5")
    before = images(teams)
    snapshot = call("VM.complete_restore", stage(teams, backup))
    after = images(teams)
    assert {x for x in after if after[x] != before.get(x)} == {"0", "4"}
    assert teams.pool.record("VDI", teams.disk_of(snapshot))["location"] == before["0"]
    assert not staged_objects(teams)

    call("VM.revert", snapshot, [])
    assert {x for x, image in images(teams).items() if image != after[x]} == {"0"}
    assert images(teams).keys() == after.keys()


def test_a_disk_is_recognized_after_a_revert_but_not_by_its_device_number(teams: Teams) -> None:
    call = teams.pool.call
    removed, backup = add_disk(teams, "1"), back_up(teams)
    call("VM.revert", call("VM.snapshot", teams.web, "before"))
    assert removed != drives(teams)["1"]["VDI"]
    plan = call("VM.plan_restore", teams.web, backup)
    assert [x["kind"] for x in plan] == ["replaced", "replaced", "writes"]
    call("VDI.destroy", drives(teams)["1"]["VDI"])
    add_disk(teams, "1")
    with pytest.raises(Refused, match="a later disk"):
        call("VM.plan_restore", teams.web, backup)


@pytest.mark.parametrize("is_renumbered", [False, True])
def test_the_name_of_a_disk_never_selects_another_disk(
    teams: Teams, monkeypatch: pytest.MonkeyPatch, *, is_renumbered: bool
) -> None:
    call, data, logs = teams.pool.call, add_disk(teams, "1"), add_disk(teams, "2")
    call("VDI.set_name_label", data, "data")
    backup, image = back_up(teams), images(teams)["2"]
    for disk, device in ((logs, "3"), (data, "2")) if is_renumbered else ():
        call("VBD.set_userdevice", *call("VDI.get_VBDs", disk), device)

    def run_task(_client: Any, _terminal: Any, *request: Any, label: str) -> SimpleNamespace:
        return SimpleNamespace(value=call(*request))

    monkeypatch.setattr(restore_in_place, "run_task", run_task)
    command = restore_in_place.InPlaceRestore(
        cast("Any", teams.pool), Terminal(), ["data"], "", is_confirmed=True, is_hard_shutdown=False
    )
    command._resolve_disks(teams.web)
    with pytest.raises(Refused, match="is now disk 3") if is_renumbered else nullcontext():
        command._run(
            teams.web, POINT, [], lambda: stage(teams, backup, *command.devices), source=""
        )
    assert teams.pool.record("VDI", logs)["location"] == image
    if is_renumbered:  # No other disk has its former number.
        assert call("VM.plan_restore", teams.web, backup, ["1"])[0]["replaces"] == data


@pytest.mark.parametrize("change", ["run", "still running", "share", "detach"])
def test_an_unconfirmed_change_refuses_the_swap(teams: Teams, change: str) -> None:
    call, backup, disk = teams.pool.call, back_up(teams), teams.disk_of(teams.web)
    if change == "still running":
        call("VM.start", teams.web, False, False)
    confirmed = [x["id"] for x in call("VM.plan_restore", teams.web, backup)]
    staging, image = stage(teams, backup), images(teams)["0"]
    if change == "run":
        call("VM.start", teams.web, False, False)
        call("VM.hard_shutdown", teams.web)
    elif change == "share":
        call("VBD.create", {**NEW_DRIVE, "userdevice": "1", "VM": teams.db, "VDI": disk})
    elif change == "detach":
        call("VBD.destroy", *call("VDI.get_VBDs", disk))
    with pytest.raises(Refused, match=r"latest writes|has changed since"):
        call("VM.complete_restore", staging, confirmed)
    assert teams.pool.record("VDI", disk)["location"] == image
    is_running = teams.pool.record("VM", teams.web)["power_state"] == "Running"
    assert is_running == (change == "still running")


def test_a_protected_guest_is_shut_down_and_stays_halted(teams: Teams) -> None:
    call = teams.pool.call
    call("VM.set_ha_restart_priority", teams.web, "restart")
    call("VM.start", teams.web, False, False)
    staging, before = stage(teams, back_up(teams)), images(teams)
    confirmed = [x["id"] for x in call("VM.preview_complete_restore", staging)]
    call("VM.complete_restore", staging, confirmed)
    teams.pool.wait(SETTLING_S)
    vm = teams.pool.record("VM", teams.web)
    assert images(teams) != before
    assert (vm["power_state"], vm["ha_restart_priority"]) == ("Halted", "restart")
    with pytest.raises(Refused, match="started manually"):
        call("VM.set_ha_always_run", teams.web, True)
    call("VM.start", teams.web, False, False)


@pytest.mark.parametrize("end", ["expiry", "newer restore", "VM destroyed", "discarded"])
def test_an_unused_restore_is_deleted(
    teams: Teams, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    monkeypatch.setattr(staging_module, "STAGING_LIFETIME", timedelta(seconds=60))
    staging = stage(teams, back_up(teams))
    first = staged_objects(teams)
    assert len(first) == 2
    if end == "expiry":
        teams.pool.wait(60.0)
    elif end == "newer restore":
        stage(teams, back_up(teams))
    else:
        teams.pool.call("VM.destroy", staging if end == "discarded" else teams.web)
    assert set(first).isdisjoint(staged_objects(teams))


@pytest.mark.parametrize("use", ["start", "protect", "attach"])
def test_staged_data_that_a_user_has_taken_over_is_kept(teams: Teams, use: str) -> None:
    call = teams.pool.call
    disk = teams.disk_of(staging := stage(teams, back_up(teams)))
    call("VM.set_blocked_operations", staging, {"destroy": ""} if use == "protect" else {})
    if use == "start":
        call("VM.set_memory_limits", staging, *4 * [NEW_VM["memory_static_max"]])
        call("VM.start", staging, False, False)
        call("VM.hard_shutdown", staging)
        with pytest.raises(Refused, match=r"has been changed|not a complete"):
            call("VM.complete_restore", staging)
    elif use == "attach":
        vbd = call("VBD.create", {**NEW_DRIVE, "userdevice": "1", "VM": teams.db, "VDI": disk})
        teams.pool.wait(SETTLING_S)
        call("VBD.destroy", vbd)
    call("VM.destroy", teams.web)
    assert not staged_objects(teams)
    assert disk in teams.pool.records("VDI")


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_a_lost_disk_is_restored(teams: Teams, *, is_forgotten: bool) -> None:
    call, backup, storage = teams.pool.call, back_up(teams), teams.pool.cluster.storage
    for key in [x for x in storage if images(teams)["0"] in x]:
        del storage[key]
    call("SR.scan", teams.pool.sr)
    if is_forgotten:
        call("VDI.forget", teams.disk_of(teams.web))
    assert teams.pool.record("VM", teams.web)["lost_disks"]
    call("VM.set_ha_restart_priority", teams.web, "restart")
    call("VM.set_ha_always_run", teams.web, True)
    snapshot = call("VM.complete_restore", stage(teams, backup))
    assert not teams.pool.record("VM", teams.web)["ha_always_run"]
    assert not teams.pool.record("VM", teams.web)["lost_disks"]
    call("VM.uninstall", snapshot, call("VM.get_uninstalled_objects", snapshot))
    call("VM.start", teams.web, False, False)


def test_the_disks_of_an_interrupted_transfer_are_deleted(teams: Teams) -> None:
    call = teams.pool.call
    job = call("task.get_uuid", task := call("task.create", "restore", ""))
    disk = call("VDI.create_for_restore", {**NEW_DISK, "SR": teams.pool.sr}, job)
    assert staged_objects(teams) == [disk]
    call("task.destroy", task)
    assert not staged_objects(teams)


def draft_of(teams: Teams) -> Draft:
    pool = teams.api.leader.followed_pool()
    actor, now = ev.Actor(ev.ActorKind.MASTER, "test"), datetime_from_us(pool.time_us)
    return Draft(pool, Context(command_id="swap", now=now, actor=actor, label="test"))


def test_a_restored_pool_doubts_a_disk_whose_swap_it_may_have_forgotten(teams: Teams) -> None:
    staged = teams.disk_of(stage(teams, back_up(teams)))
    (draft := draft_of(teams)).add(DiskRecordsOutdated())
    (candidate,) = successors_of(draft.pool, draft.pool.vdis[VdiRef(teams.disk_of(teams.web))])
    assert (candidate.ref, candidate.job) == (staged, None)


@pytest.mark.parametrize(
    ("step", "fault"), [(1, "error"), (2, "error"), (1, "host lost"), (2, "host lost")]
)
def test_a_fault_during_the_copy_of_tpm_state_swaps_nothing(
    teams: Teams, step: int, fault: str
) -> None:
    teams.pool.call("VTPM.create", teams.web, False)
    staging, draft = VmRef(stage(teams, back_up(teams), has_tpm=True)), draft_of(teams)
    pool, context, disk = draft.pool, draft.context, VdiRef(teams.disk_of(teams.web))
    before = pool.vdis[disk].location, set(pool.vms)

    def pending() -> StorageOperationRecord:
        return pool.in_flight(StorageOperationRecord)[context.task]

    draft.add(*complete_restore(pool, context, pool.vms[staging]))
    draft.add(advance := continue_restore(pool, pending())[0])
    draft.add(with_changes(advance, step=step))
    host, failure = (
        pending().host,
        CommandFailed(
            command_id="", task=context.task, vm_uuid="", incarnation=0, code="VDI_IO_ERROR"
        ),
    )
    draft.add(
        *decide_storage_result(pool, pending(), failure, context)
        if fault == "error"
        else decide_storage_host_lost(pool, pending())
    )
    assert (pool.vdis[disk].location, set(pool.vms)) == before
    if (step, fault) == (2, "host lost"):
        assert pending().host != host
    else:
        assert pool.tasks[context.task].error_info
        assert pool.stale_domains, "a host deletes the saved state"
