"""Nothing that a scoped user writes makes the pool or a job harm other users later (I32, I36).

The jobs are the real code of the job worker, which calls a simulated pool as root.
"""

from collections.abc import Iterator
from typing import Any, Final

import orjson
import pytest

from shared.backup.managed_state import OwningJob, WorkingSnapshot
from shared.xenapi.enums import JobPurpose, SnapshotPurpose
from shared.xenapi.jobs import TEST_FAILOVER, UNPLANNED_FAILOVER, FailoverJob
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.fuzz.scope_attacks import Attack
from tests.sim.sites_client import target_of
from tests.support.other_config_keys import keys_read
from tests.support.scopes import Teams, two_teams
from vmpool.backup.jobs import failover as wanted
from vmpool.backup.restore.verify import BootCriteria, remove_job_objects
from vmpool.backup.site import test_failover as failover_test
from vmpool.backup.transfer import run
from vmpool.client import tasks
from vmpool.client.errors import ApiError
from vmpool.client.job_queue import list_jobs
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import BackgroundProgress
from vmpool.simulator.clients import client as simulated
from vmpool.simulator.clients.client import NEW_VM

UUID: Final = "11111111-2222-3333-4444-555555555555"
FOR_SITE: Final = WorkingSnapshot(SnapshotPurpose.SITE_REPLICATION, "attic")
# The pool's state as a user might forge it, in the members of a record or in `other_config`.
STATE: Final = {
    "job": {"purpose": "restore", "id": UUID},
    "working_snapshot": {"purpose": "site_replication", "target": "attic", "state": "incomplete"},
    "held_replica": {"source": "attic", "copied": UUID},
    "failover_request": {"action": TEST_FAILOVER},
    "replicates": UUID,
}
ORDERS: Final = {
    **{"site-replica-wanted": TEST_FAILOVER, "replica-of-pool": "attic"},
    **dict.fromkeys(("site-replica-snapshot", "backup-check", "backup-restore", *STATE), UUID),
}


class Runner(PoolClient):
    """The job runner's client. It also replaces the module `time`."""

    def __init__(self, teams: Teams) -> None:
        super().__init__(target_of("pool"))
        self._pool = teams.pool

    def call(self, method: str, *parameters: Any) -> Any:
        try:
            return self._pool.call(method, *orjson.loads(orjson.dumps(parameters)))
        except simulated.Refused as refused:
            raise ApiError(refused.description) from refused

    def disconnect(self) -> None:
        """Do nothing: there is no connection."""

    def monotonic(self) -> float:
        return 0.0

    def sleep(self, seconds: float) -> None:
        self._pool.wait(seconds)


class SharingAttack(Attack):
    """An administrator also lets Anna's VMs share a disk of another user's VM, read-only."""

    def __init__(self, teams: Teams) -> None:
        call = teams.pool.call
        shared = call("VDI.create", {**NEW_DISK, "SR": teams.pool.sr, "read_only": True})
        self.borrowed = (shared,)
        for vm in (teams.db, teams.web):
            call("VBD.create", _drive(vm, shared, 1))
        super().__init__(teams)
        self.runner = Runner(teams)

    def attach_borrowed(self, vm: str) -> None:
        for number, vdi in enumerate(self.borrowed, 5):
            self.teams.pool.call("VBD.create", _drive(vm, vdi, number))

    def assert_others_unharmed(self) -> None:
        self.teams.pool.wait(30.0)
        assert {*self.borrowed} <= {*self.teams.pool.records("VDI")}
        assert self.of_others() == self.before
        self.teams.assert_well("Anna's orders")


def _drive(vm: str, vdi: str, number: int) -> dict[str, Any]:
    return {**NEW_DRIVE, "VM": vm, "VDI": vdi, "mode": "RO", "userdevice": str(number)}


@pytest.fixture
def attack(monkeypatch: pytest.MonkeyPatch) -> Iterator[SharingAttack]:
    with two_teams() as teams:
        made = SharingAttack(teams)
        for module in (tasks, wanted):
            monkeypatch.setattr(module, "time", made.runner)
        yield made


def test_no_key_or_name_that_a_user_sets_triggers_an_action_of_the_pool(
    attack: SharingAttack,
) -> None:
    anna, pool = attack.anna, attack.teams.pool
    own = attack.own()
    made = anna.call("VM.create", {**NEW_VM, **STATE, "other_config": ORDERS})
    disk = anna.call("VDI.create", {**NEW_DISK, **STATE, "SR": pool.sr, "other_config": ORDERS})
    for key, value in {**dict.fromkeys(keys_read(), UUID), **ORDERS}.items():
        for name, ref in own.items():
            anna.try_call(f"{name}.add_to_other_config", ref, key, value)
            anna.try_call(f"{name}.set_other_config", ref, {key: value})
    label = "for the replica in pool attic"
    snapshots = [anna.call("VM.snapshot", vm, label) for vm in (own["VM"], made)]
    snapshots.append(anna.call("VM.snapshot", own["VM"], "mine"))
    anna.call("VM.set_name_label", snapshots[-1], f"{label}, which is being made")
    # An administrator who clones or edits her objects does not confirm her keys.
    clone = pool.call("VM.clone", made, "web (test failover)")
    pool.call("VM.set_other_config", made, pool.call("VM.get_other_config", made))
    for vm in (made, *snapshots):
        attack.attach_borrowed(vm)

    assert list_jobs(attack.runner) == []
    for purpose in JobPurpose:
        remove_job_objects(attack.runner, OwningJob(purpose, UUID))
    assert run.resumable_snapshots(attack.runner, own["VM"], FOR_SITE) == []

    attack.assert_others_unharmed()
    records = pool.records("VM") | pool.records("VDI")
    assert {made, disk, clone, *snapshots} <= records.keys()
    assert not any(record.get(field) for record in records.values() for field in STATE)


def test_no_method_lets_a_user_write_the_state_of_a_job(attack: SharingAttack) -> None:
    anna, pool, vm = attack.anna, attack.teams.pool, attack.own()["VM"]
    replica = a_replica(attack.teams)
    (complete,) = pool.call("VM.get_snapshots", replica)
    pool.call("VM.replicate_to_pool", vm, "attic", 0, [1])
    working = pool.call("VM.create_working_snapshot", vm, "site_replication", "attic", True)
    requests: tuple[tuple[Any, ...], ...] = (
        ("VM.create_working_snapshot", vm, "site_replication", "attic"),
        ("VM.complete_working_snapshot", working),
        ("VM.convert_to_replica", working),
        ("VM.set_resume_point", replica, "0", UUID),
        ("VM.retain_replica", complete, 60),
        ("VM.clone_replica", complete, "mine"),
        ("VM.release_from_job", vm),
        ("VM.import_record", NEW_VM, [], [], {}, "", "check", UUID),
        ("VDI.create_for_job", {**NEW_DISK, "SR": pool.sr}, "restore", UUID),
        ("network.create_for_job", {"other_config": {}}, "boot_test", UUID),
    )
    for request in requests:
        assert anna.refusal(*request)[0].endswith("DENIED"), request


@pytest.mark.parametrize("by", ["pool", "job"])
def test_a_working_snapshot_is_deleted_without_the_disks_that_a_user_has_attached(
    attack: SharingAttack, by: str
) -> None:
    pool, vm = attack.teams.pool, attack.own()["VM"]
    pool.call("VM.replicate_to_pool", vm, "attic", 0, [1])
    before = {*pool.records("VDI")}
    snapshot = pool.call("VM.create_working_snapshot", vm, "site_replication", "attic")
    own_disk, spare = (
        attack.teams.disk_of(snapshot),
        attack.anna.call("VDI.create", {**NEW_DISK, "SR": pool.sr}),
    )
    attack.attach_borrowed(snapshot)
    pool.call("VBD.create", _drive(snapshot, spare, 9))

    if by == "pool":
        pool.call("VM.replicate_to_pool", vm, "", 0, [1])
    else:
        run._delete_working_snapshots(attack.runner, vm, FOR_SITE, keep=[])

    attack.assert_others_unharmed()
    assert snapshot not in pool.records("VM")
    assert own_disk not in pool.records("VDI")
    assert {*before, spare} <= {*pool.records("VDI")}


@pytest.mark.parametrize("by", ["anna", "administrator"])
def test_a_vm_is_uninstalled_without_the_disks_of_others(attack: SharingAttack, by: str) -> None:
    pool, vm = attack.teams.pool, attack.own()["VM"]
    snapshot = pool.call("VM.snapshot", vm, "bait")
    attack.attach_borrowed(snapshot)
    attack.attach_borrowed(vm)
    call = attack.anna.call if by == "anna" else pool.call

    call("VM.uninstall", vm, call("VM.get_uninstalled_objects", vm))

    attack.assert_others_unharmed()
    assert {vm, snapshot}.isdisjoint(pool.records("VM"))


def a_replica(teams: Teams) -> str:
    """Return the replica of one of Anna's VMs in another pool; it has a complete replica."""
    call = teams.pool.call
    call(
        "VM.prepare_replica",
        UUID,
        {**NEW_VM, "name_label": "shop", "tags": ["web"]},
        "attic",
        False,
    )
    vm = str(call("VM.get_by_uuid", UUID))
    call("VM.set_replica_disks", vm, {"0": {"size": NEW_DISK["virtual_size"]}})
    call("VM.complete_replica", vm, UUID, "20260101T00:00:00Z")
    return vm


def test_a_test_failover_deletes_only_its_own_clone(
    attack: SharingAttack, monkeypatch: pytest.MonkeyPatch
) -> None:
    anna, pool, vm = attack.anna, attack.teams.pool, a_replica(attack.teams)
    namesake = anna.call("VM.create", {**NEW_VM, "name_label": "shop (test failover)"})
    attack.attach_borrowed(namesake)
    before = {*pool.records("VM")}, {x for x, vdi in pool.records("VDI").items() if vdi["managed"]}

    def interfere(_client: PoolClient, clone: str, *_: object) -> str:
        anna.call("VM.hard_shutdown", clone)
        attack.attach_borrowed(clone)
        anna.call("VM.set_blocked_operations", clone, {"destroy": "mine"})
        return "it has booted"

    monkeypatch.setattr(failover_test, "wait_for_boot", interfere)
    failover_test.boot_replica(attack.runner, BackgroundProgress(), vm, BootCriteria())

    attack.assert_others_unharmed()
    disks = {x for x, vdi in pool.records("VDI").items() if vdi["managed"]}
    assert ({*pool.records("VM")}, disks) == before


def test_a_replica_loses_no_disk_of_others_and_no_user_takes_over_its_failover(
    attack: SharingAttack,
) -> None:
    anna, pool, vm = attack.anna, attack.teams.pool, a_replica(attack.teams)
    attack.attach_borrowed(vm)
    pool.call("VM.set_replica_disks", vm, {"0": {"size": NEW_DISK["virtual_size"]}})
    assert anna.refusal("VM.request_failover", vm, UNPLANNED_FAILOVER, "")[0].endswith("DENIED")
    forged = anna.call("task.create", "Failing over shop", UUID)
    pool.call("VM.request_failover", vm, UNPLANNED_FAILOVER, "")
    # A client that replaces the whole map removes neither the replica nor the request.
    anna.call("VM.set_other_config", vm, {"mine": "kept"})
    assert anna.refusal("VM.request_failover", vm, "", "")[0].endswith("DENIED")

    (work,) = list_jobs(attack.runner)
    assert isinstance(work, FailoverJob)
    wanted.run_failover_job(attack.runner, work)

    assert pool.record("VM", vm)["power_state"] == "Running"
    assert [pool.record("task", x)["status"] for x in (forged, work.task)] == ["pending", "success"]
    attack.assert_others_unharmed()


def test_a_user_cannot_start_a_replica_by_removing_its_block(attack: SharingAttack) -> None:
    anna, pool, vm = attack.anna, attack.teams.pool, a_replica(attack.teams)
    blocked = pool.record("VM", vm)["blocked_operations"]
    assert anna.refusal("VM.set_blocked_operations", vm, {})[0].endswith("DENIED")
    for operation in blocked:
        assert anna.refusal("VM.remove_from_blocked_operations", vm, operation)[0].endswith(
            "DENIED"
        )
    # Another text would survive the release of the replica, and make its failover fail.
    changed = dict.fromkeys(blocked, "mine")
    assert anna.refusal("VM.set_blocked_operations", vm, changed)[0].endswith("DENIED")
    anna.call("VM.set_blocked_operations", vm, {**blocked, "destroy": "mine"})
    assert anna.refusal("VM.start", vm, False, False)[0] == "OPERATION_BLOCKED"
    pool.call("VM.set_blocked_operations", vm, {})
