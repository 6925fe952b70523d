"""Clients delete a VM through the pool, and name each disk that remains (I53)."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from pool_master.core.rules.storage.merges import merges_in_flight
from pool_master.core.vm import uninstallation
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.support.scopes import two_teams
from tests.support.simulated_client import SimulatedClient, after_each_death
from vmpool.cli.xe import command as xe
from vmpool.client.alerts import describe_error
from vmpool.client.errors import ApiError, OperationError
from vmpool.client.progress import BackgroundProgress
from vmpool.client.uninstallation import uninstall, uninstalled_objects


@pytest.fixture
def client() -> Iterator[SimulatedClient]:
    with two_teams() as teams:
        yield SimulatedClient(teams)


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_a_new_snapshot_is_deleted_only_if_the_confirmation_was_waived(
    client: SimulatedClient, is_confirmed: bool
) -> None:
    vm = client.teams.web
    confirmed = uninstalled_objects(client, vm)
    others = client.objects() - {vm, *confirmed[vm]}
    client.before["Async.VM.uninstall"] = lambda: client.pool.call("VM.snapshot", vm, "late")
    if is_confirmed:
        with pytest.raises(ApiError, match="late is not in the confirmed list"):
            uninstall(client, BackgroundProgress(), vm, confirmed)
    else:
        uninstall(client, BackgroundProgress(), vm, None)
    assert (client.objects() == others) is not is_confirmed


def test_a_confirmed_disk_that_remains_is_named(client: SimulatedClient) -> None:
    vm = client.teams.web
    confirmed, disk = uninstalled_objects(client, vm), client.teams.disk_of(vm)
    client.call("VBD.create", {**NEW_DRIVE, "userdevice": "1", "VM": client.teams.db, "VDI": disk})
    uuid = client.call("VDI.get_uuid", disk)
    with pytest.raises(OperationError, match=rf"these disks remain: web \({uuid}\)"):
        uninstall(client, BackgroundProgress(), vm, confirmed)


def test_a_disk_whose_host_fails_is_named_with_the_reason(client: SimulatedClient) -> None:
    vm, teams = client.teams.web, client.teams
    local: Any = ({"location": "/local"}, "0", "local", "", "file", "user", False, {})
    sr = client.call("SR.create", teams.thief_ref, *local)
    disk = client.call("VDI.create", {**NEW_DISK, "SR": sr, "name_label": "data"})
    client.call("VBD.create", {**NEW_DRIVE, "userdevice": "1", "VM": vm, "VDI": disk})
    client.pool.cluster.cut_power(teams.thief)
    with pytest.raises(OperationError, match=r"remain: data \(.*\): HOST_OFFLINE[^;]*$"):
        uninstall(client, BackgroundProgress(), vm, None)


def test_the_deletion_waits_for_a_merge(client: SimulatedClient) -> None:
    vm, pool = client.teams.web, client.pool
    others = client.objects() - {vm, client.teams.disk_of(vm)}
    client.call("VM.start", vm, False, False)
    first, _ = (client.call("VM.snapshot", vm, name) for name in ("first", "second"))
    client.call("VM.hard_shutdown", vm)
    client.call("VM.uninstall", first, uninstalled_objects(client, first))
    confirmed = uninstalled_objects(client, vm)

    async def until_merging() -> None:
        while not merges_in_flight(pool.cluster.masters[0].pool):  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.001)

    pool.run(until_merging())
    client.call("VM.uninstall", vm, confirmed)
    pool.wait(30.0)
    assert client.objects() == others


def test_the_disks_are_deleted_although_the_client_and_the_leader_die(
    client: SimulatedClient,
) -> None:
    vm, cluster = client.teams.web, client.pool.cluster
    others = client.objects() - {vm, client.teams.disk_of(vm)}
    client.call("VM.snapshot", vm, "before")
    client.call("VM.uninstall", vm, uninstalled_objects(client, vm))
    assert any(x["status"] == "pending" for x in client.pool.records("task").values())
    cluster.kill_master(cluster.masters[0])
    client.pool.loop.call_soon(cluster.start_master, cluster.masters[0])
    client.pool.wait(60.0)
    assert {*cluster.masters[0].pool.vms, *cluster.masters[0].pool.vdis} == others


def large_vm(client: SimulatedClient, monkeypatch: pytest.MonkeyPatch) -> str:
    """Let the VM `web` exceed the limit of one commit, and return its last snapshot."""
    monkeypatch.setattr(uninstallation, "UNINSTALLED_OBJECTS_MAX", 4)
    return [str(client.call("VM.snapshot", client.teams.web, name)) for name in "abcd"][-1]


@pytest.mark.parametrize(
    "obstacle", ["OPERATION_BLOCKED", "SR_HAS_NO_PBDS", "not in the confirmed"]
)
def test_a_large_vm_loses_nothing_if_one_snapshot_cannot_be_deleted(
    client: SimulatedClient, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    last, vm = large_vm(client, monkeypatch), client.teams.web
    confirmed = uninstalled_objects(client, vm)
    if obstacle == "OPERATION_BLOCKED":
        client.call("VM.set_blocked_operations", last, {"destroy": "keep"})
    elif obstacle == "SR_HAS_NO_PBDS":
        client.call("VBD.destroy", *client.call("VM.get_VBDs", vm))
        for pbd in client.call("SR.get_PBDs", client.pool.sr):
            client.call("PBD.unplug", pbd)
    else:
        client.call("VM.snapshot", vm, "late")
    before = client.objects()
    with pytest.raises(ApiError, match=obstacle):
        uninstall(client, BackgroundProgress(), vm, confirmed)
    client.pool.wait(30.0)
    assert client.objects() == before


def test_a_large_vm_is_deleted_completely_or_not_at_all_if_its_client_dies(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def prepare(client: SimulatedClient) -> Callable[[], None]:
        large_vm(client, monkeypatch)
        return lambda: uninstall(client, BackgroundProgress(), client.teams.web, None)

    left = {
        sum(
            x["name_label"] in {"web", *"abcd"}
            for x in (*client.pool.records("VM").values(), *client.pool.records("VDI").values())
        )
        for client in after_each_death(prepare)
    }
    assert left == {10, 0}


def test_an_old_leader_that_refuses_a_large_vm_says_to_finish_the_update(
    client: SimulatedClient,
) -> None:
    def refuse() -> None:
        text = (
            "web, its snapshots and their disks are 501 objects, and one call deletes at most 500"
        )
        raise ApiError(["OPERATION_NOT_ALLOWED", text])

    client.before["Async.VM.uninstall"] = refuse
    with pytest.raises(ApiError) as refused:
        uninstall(client, BackgroundProgress(), client.teams.web, None)
    assert "Finish the update" in describe_error(client, refused.value)


def test_an_old_leader_changes_nothing_and_the_user_is_told_to_finish_the_update(
    client: SimulatedClient,
) -> None:
    client.call("VM.start", client.teams.web, False, False)
    client.old_methods = dict.fromkeys(("VM.uninstall", "VM.get_uninstalled_objects"))
    before = client.objects()
    with pytest.raises(ApiError) as raised:
        xe.run(client, "vm-uninstall", ["vm=web", "force=true"])
    assert "Finish the update" in describe_error(client, raised.value)
    assert client.objects() == before
    assert client.call("VM.get_power_state", client.teams.web) == "Running"
