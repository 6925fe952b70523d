"""A site failover changes its VM completely or not at all, and only once (I28)."""

from collections.abc import Callable
from typing import Final

import pytest

from tests.fuzz.pools import NEW_DISK
from tests.support.scopes import two_teams
from tests.support.simulated_client import SimulatedClient, after_each_death
from vmpool.backup.site.failover import Failover
from vmpool.client.errors import ApiError
from vmpool.client.output.advice import explain
from vmpool.client.progress import BackgroundProgress
from vmpool.simulator.clients.client import NEW_VM

UUID: Final = "11111111-2222-3333-4444-555555555555"


def prepare(client: SimulatedClient, disk_count: int = 1) -> Callable[[], str]:
    """Create a complete replica of the pool `attic`, and return its failover."""
    client.call("VM.prepare_replica", UUID, NEW_VM, "attic", False)
    vm = client.call("VM.get_by_uuid", UUID)
    disks = {str(x): {"size": NEW_DISK["virtual_size"]} for x in range(disk_count)}
    client.call("VM.set_replica_disks", vm, disks)
    client.call("VM.replicate_to_pool", vm, "attic", 600, [3])
    client.call("VM.complete_replica", vm, UUID, "20260101T00:00:00Z")
    return lambda: Failover(local=client, progress=BackgroundProgress(), source="attic").run(vm)


def steps_done(client: SimulatedClient) -> set[bool]:
    """Return for each step of the failover whether it has happened."""
    vm = client.pool.cluster.masters[0].pool.vms[client.call("VM.get_by_uuid", UUID)]
    replication, alerts = vm.site_replication, client.pool.records("message").values()
    assert replication is not None
    assert (replication.every_s, replication.keep) == (600, (3,))
    return {
        vm.held_replica is None,
        not vm.config.blocked_operations,
        replication.ordered_at.timestamp() > 0,
        any(x["name"] == "VM_FAILED_OVER" for x in alerts),
    }


@pytest.mark.parametrize("disk_count", [0, 1])
def test_a_killed_failover_has_made_all_its_changes_or_none(disk_count: int) -> None:
    outcomes = [steps_done(x) for x in after_each_death(lambda x: prepare(x, disk_count))]
    assert outcomes == [{False}, {False}, *(len(outcomes) - 2) * [{True}]]


def test_a_stalled_failover_does_not_revert_a_vm_that_has_run_meanwhile() -> None:
    with two_teams() as teams:
        run = prepare(client := SimulatedClient(teams))
        vm, disks = client.call("VM.get_by_uuid", UUID), []

        def overtake() -> None:
            run()
            client.call("VM.start", vm, False, False)
            client.call("VM.hard_shutdown", vm)
            disks.append(teams.disk_of(vm))

        client.before["Async.VM.fail_over_site"] = overtake
        with pytest.raises(ApiError, match="has already failed over"):
            run()
        assert disks == [teams.disk_of(vm)]


def test_the_preview_refuses_a_revert_of_a_running_vm_to_a_replica() -> None:
    with two_teams() as teams:
        prepare(client := SimulatedClient(teams))()
        client.call("VM.start", vm := client.call("VM.get_by_uuid", UUID), False, False)
        with pytest.raises(ApiError, match="shut the VM down first"):
            client.call("VM.preview_revert", client.call("VM.get_snapshots", vm)[0])


def test_the_other_pool_cannot_prevent_a_failover_with_a_protected_disk() -> None:
    with two_teams() as teams:
        run = prepare(client := SimulatedClient(teams))
        protected = {**NEW_VM, "blocked_operations": {"destroy": "precious"}}
        client.call("VM.prepare_replica", UUID, protected, "attic", False)
        disks = {x: {"size": NEW_DISK["virtual_size"]} for x in "01"}
        client.call("VM.set_replica_disks", vm := client.call("VM.get_by_uuid", UUID), disks)
        assert len(client.call("VM.preview_revert", *client.call("VM.get_snapshots", vm))) == 1
        run()
        assert client.call("VM.get_blocked_operations", vm) == {"destroy": "precious"}


def test_an_old_leader_is_noticed_before_the_first_change() -> None:
    with two_teams() as teams:
        run = prepare(client := SimulatedClient(teams))
        client.old_methods = dict.fromkeys(("VM.preview_revert", "VM.fail_over_site"))
        client.calls_left = 1
        with pytest.raises(ApiError, match="preview_revert") as refused:
            run()
        assert "Finish the update" in explain(refused.value)
