"""The pool's answers about destinations, next runs and obstacles agree with what it then does."""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Final

import pytest

from shared.xenapi.enums import Role
from shared.xenapi.refs import NULL
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.support.scopes import WEB, Teams, two_teams
from vmpool.simulator.clients.client import Refused

MADE: Final = {"2020-01-01T00-00-00Z": "untested"}


@pytest.fixture
def teams() -> Iterator[Teams]:
    with two_teams() as made:
        yield made


def schedule(teams: Teams, name: str = "", **settings: str) -> None:
    (pool,) = teams.pool.records("pool")
    teams.pool.call("pool.set_backup_schedule", pool, {"target": "/srv/backups", **settings}, name)


def local_sr(teams: Teams, host: str, name: str) -> str:
    arguments = (0, name, "", "file", "user", False, dict[str, str]())
    return str(teams.pool.call("SR.create", host, {"location": f"/{name}"}, *arguments))


def add_disk(teams: Teams, vm: str, sr: str) -> None:
    disk = teams.pool.call("VDI.create", {**NEW_DISK, "SR": sr, "name_label": "scratch"})
    teams.pool.call("VBD.create", {**NEW_DRIVE, "VM": vm, "VDI": disk, "userdevice": "5"})


def test_a_backup_on_demand_goes_to_the_schedule_that_covers_the_vm(teams: Teams) -> None:
    call, other = teams.pool.call, teams.new_vm("other")
    schedule(teams, tags="db")
    schedule(teams, "hourly", tags="web")
    vms = [teams.web, teams.db, other]
    assert call("VM_backup.get_destinations", vms) == {"hourly": vms[:1], "": vms[1:]}
    call("Async.VM_backup.run", [teams.web])
    jobs = call("event.get_log", {"type": "BackupJobAccepted"})
    assert '"schedule":"hourly"' in jobs[-1]["detail"]
    with pytest.raises(Refused, match="different schedules cover these VMs"):
        call("VM_backup.run", vms)


def test_only_covered_vms_and_timed_schedules_have_a_next_run(teams: Teams) -> None:
    call, uuid = teams.pool.call, teams.pool.call("VM.get_uuid", teams.db)
    schedule(teams, time="03:00", excluded_VMs=uuid)
    schedule(teams, "manual", tags="web")
    call("VM_backup.introduce", uuid, "db", MADE)
    hourly = {"name_label": "hourly", "type": "snapshot", "frequency": "hourly", "enabled": True}
    vmss = call("VMSS.create", {**hourly, "retained_snapshots": "6", "schedule": {"min": "45"}})
    runs = {key: datetime.fromisoformat(x) for key, x in call("pool.get_next_runs").items()}
    assert runs.keys() == {"", vmss}
    assert (runs[""].hour, runs[vmss].minute) == (3, 45)
    assert timedelta(hours=-1) < runs[""] - runs[vmss] < timedelta(days=1)
    statuses = [x for x in call("VM.get_all_protection_statuses") if x.get("location") == "Backups"]
    found = {x["uuid"] == uuid: ("next" in x, "is_unscheduled" in x) for x in statuses}
    assert found == {True: (False, True), False: (True, False)}
    call("VMSS.set_enabled", vmss, False)
    assert call("pool.get_next_runs").keys() == {""}


def test_a_running_restore_is_found_by_its_vm(teams: Teams) -> None:
    call, uuid = teams.pool.call, teams.pool.call("VM.get_uuid", teams.db)
    schedule(teams)
    call("VM_backup.introduce", uuid, "db", MADE)
    call("Async.VM_backup.run", [teams.db])
    task = call("Async.VM_backup.restore", *call("VM_backup.get_by_VM_uuid", uuid))
    assert call("VM_backup.get_restore_tasks", uuid) == [task]
    assert call("VM_backup.get_restore_tasks", call("VM.get_uuid", teams.web)) == []


def test_a_new_vm_is_offered_only_the_srs_that_would_take_its_disks(teams: Teams) -> None:
    call, (here, there, *_) = teams.pool.call, teams.pool.records("host")
    near, far, off = (local_sr(teams, *x) for x in ((here, "near"), (there, "far"), (here, "off")))
    call("PBD.unplug", *call("SR.get_PBDs", off))
    offered = teams.user("anna", Role.VM_ADMIN, WEB).call("SR.get_for_new_disks")
    assert sorted(offered) == sorted((teams.pool.sr, near, far))
    with pytest.raises(Refused, match="SR_HAS_NO_PBDS"):
        call("VDI.create", {**NEW_DISK, "SR": off})
    cd = call("VDI.create", {**NEW_DISK, "SR": near})
    assert sorted(call("SR.get_for_new_disks", [cd])) == sorted((teams.pool.sr, near))


def test_a_repeated_pin_and_a_refused_deletion_are_logged_as_such(teams: Teams) -> None:
    call, uuid = teams.pool.call, teams.pool.call("VM.get_uuid", teams.web)
    schedule(teams)
    (made,) = MADE
    call("VM_backup.introduce", uuid, "web", MADE, "", {made: {"pinned": "true"}})
    (backup,) = call("VM_backup.get_by_VM_uuid", uuid)
    call("Async.VM_backup.pin", backup, made)
    call("Async.VM_backup.delete", backup, [made])
    refusal, pin, *_ = (x for x in call("event.search_log", {"user": "root"}) if "message" in x)
    assert pin["message"].endswith(f"{made} of web was already pinned")
    assert refusal["message"].startswith("failed to delete a backup of web: ")


def test_an_invalid_boot_pattern_is_refused_when_it_is_set(teams: Teams) -> None:
    with pytest.raises(Refused, match="it takes a regular expression"):
        teams.pool.call("VM.add_to_other_config", teams.web, "backup-expect", "(")
    teams.pool.call("VM.add_to_other_config", teams.web, "backup-expect", r"ready \d+")
    # A backup of an earlier version may have such a value.
    teams.new_vm("restored", other_config={"backup-expect": "("})


def test_a_running_vm_is_offered_only_the_srs_that_its_host_can_access(teams: Teams) -> None:
    call, (here, there, *_) = teams.pool.call, teams.pool.records("host")
    near, far = local_sr(teams, here, "near"), local_sr(teams, there, "far")
    assert {near, far} <= {*call("VM.get_possible_SRs", teams.web)}
    call("VM.start_on", teams.web, here, False, False)
    disk, anna = teams.disk_of(teams.web), teams.user("anna", Role.VM_ADMIN, WEB)
    for offered in (
        anna.call("VDI.get_possible_SRs", disk),
        call("VM.get_possible_SRs", teams.web),
    ):
        assert (near in offered, far in offered) == (True, False)
    assert teams.pool.sr not in call("VDI.get_possible_SRs", disk)
    with pytest.raises(Refused, match="VM_REQUIRES_SR"):
        call("VDI.pool_migrate", disk, far, {})


def test_a_replica_in_a_shared_sr_is_located_by_that_sr(teams: Teams) -> None:
    call, (_, there, *_) = teams.pool.call, teams.pool.records("host")
    sr = call("SR.create", there, {"location": "/nas"}, 0, "NAS", "", "file", "user", True, {})
    call("VM.replicate", teams.web, there, sr, 60, 0)
    assert call("VM.get_replication", teams.web)["location"] == "in NAS"
    assert "in NAS" in {x.get("location") for x in call("VM.get_all_protection_statuses")}


def test_the_failover_plan_names_the_local_disk_that_prevents_a_restart(teams: Teams) -> None:
    call, (here, *_) = teams.pool.call, teams.pool.records("host")
    add_disk(teams, teams.web, local_sr(teams, here, "near"))
    call("VM.start", teams.web, False, False)
    entry = call("pool.ha_compute_vm_failover_plan", [here], [teams.web])[teams.web]
    assert entry["error_code"] == "NO_HOSTS_AVAILABLE"
    assert "cannot access near with scratch" in entry["reason"]


def test_forgetting_the_default_sr_has_a_warning(teams: Teams) -> None:
    spare = local_sr(teams, next(iter(teams.pool.records("host"))), "spare")
    assert not teams.pool.call("SR.preview_forget", spare)
    teams.pool.call("pool.set_default_SR", *teams.pool.records("pool"), spare)
    assert [x["kind"] for x in teams.pool.call("SR.preview_forget", spare)] == ["default"]


def test_another_location_for_one_host_is_refused_with_advice(teams: Teams) -> None:
    pbd = teams.pool.call("SR.get_PBDs", teams.pool.sr)[0]
    teams.pool.call("PBD.unplug", pbd)
    with pytest.raises(Refused, match=r"INVALID_VALUE.*vmpool sr relocate"):
        teams.pool.call("PBD.set_device_config", pbd, {"location": "/elsewhere"})


def test_a_disk_that_is_smaller_than_its_image_is_refused(teams: Teams) -> None:
    image = teams.pool.call(
        "VDI.create", {**NEW_DISK, "SR": teams.pool.sr, "virtual_size": 8 << 20}
    )
    disks = [{"source": image, "virtual_size": str(4 << 20)}]
    with pytest.raises(Refused, match=r"disks\[0\].virtual_size.*at least 8"):
        teams.pool.call("VM.install", NULL, {"name_label": "small"}, disks, [], [], {}, {})
