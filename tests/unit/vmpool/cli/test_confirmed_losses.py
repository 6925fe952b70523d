"""A destructive command names what the user has confirmed, and the pool refuses any further loss."""

from collections.abc import Callable, Iterator
from typing import Any, Final
from unittest.mock import Mock

import pytest

from pool_master.core.state.ejection import KEY_REVOCATION_PROGRESS
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.support.scopes import two_teams
from tests.support.simulated_client import SimulatedClient, after_each_death
from vmpool.cli.backup.restore_in_place import InPlaceRestore
from vmpool.cli.commands import host, sr
from vmpool.cli.pool import removal
from vmpool.cli.vm import snapshot_clone
from vmpool.client.errors import ApiError
from vmpool.client.local_disks import ids_of
from vmpool.client.output.advice import explain
from vmpool.client.output.render import Terminal
from vmpool.client.tasks import start_task

RELEASE_0_3_0: Final = {
    **{"VM.revert": 1, "VM.preview_revert": None, "SR.forget": 1, "SR.preview_forget": 1},
    **{"pool.eject": 2, "host.destroy": 1, "host.preview_removal": 2},
}
# The command, its destructive call, and a change that adds a loss.
Case = tuple[Callable[[], object], str, Callable[[], object]]


@pytest.fixture
def client() -> Iterator[SimulatedClient]:
    with two_teams() as teams:
        yield SimulatedClient(teams)


def add_disk(client: SimulatedClient, vm: str, storage: str, name: str) -> str:
    disk: str = client.call("VDI.create", {**NEW_DISK, "SR": storage, "name_label": name})
    client.call("VBD.create", {**NEW_DRIVE, "userdevice": "autodetect", "VM": vm, "VDI": disk})
    return disk


def prepare(client: SimulatedClient, monkeypatch: pytest.MonkeyPatch, command: str) -> Case:
    """Give `web` the local disk `data` after a snapshot, and prepare a command that would lose it."""
    teams, call = client.teams, client.call
    for module in (host, sr, removal, snapshot_clone):
        client.serve(module, monkeypatch)
    local: Any = ({"location": "/local"}, "0", "local", "", "file", "user", False, {})
    storage, uuid = call("SR.create", teams.thief_ref, *local), teams.thief.uuid
    call("VM.snapshot", teams.web, "before")
    disk = add_disk(client, teams.web, storage, "data")
    drive = {**NEW_DRIVE, "userdevice": "1", "VM": teams.db, "VDI": disk}

    def share() -> None:
        call("VBD.create", drive)

    if command == "vm revert":
        return (
            lambda: snapshot_clone.revert(Mock(), "before", yes=True),
            "Async.VM.revert",
            lambda: add_disk(client, teams.web, storage, "late"),
        )
    if command == "host remove":
        call("pool.set_machines", *call("pool.get_all"), {uuid: {"name": "n1"}})
        return (
            lambda: removal.remove(Mock(), uuid, abandon_disks=True, yes=True),
            "Async.pool.eject",
            share,
        )
    client.pool.cluster.cut_power(teams.thief)
    client.pool.wait(120.0)
    if command == "host forget":
        return lambda: host.forget(Mock(), uuid, yes=True), "host.destroy", share
    call("host.destroy", teams.thief_ref)
    return lambda: sr.forget(Mock(), "local", yes=True), "Async.SR.uninstall", share


COMMANDS: Final = ("vm revert", "host remove", "host forget", "sr forget")


@pytest.mark.parametrize("command", COMMANDS)
def test_a_loss_that_arises_after_the_preview_refuses_the_command(
    client: SimulatedClient,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    command: str,
) -> None:
    run, method, add_loss = prepare(client, monkeypatch, command)
    client.before[method] = add_loss
    with pytest.raises(
        ApiError, match=r"not confirmed the loss of (the disk late|disks of the VM not)"
    ):
        run()
    assert ("the disk data" if command == "vm revert" else "the VM web") in capsys.readouterr().err
    assert len(client.call("VM.get_VBDs", client.teams.web)) > 1
    if command != "host remove":  # The simulated pool has no machine service.
        run()


@pytest.mark.parametrize("command", COMMANDS)
def test_an_old_leader_changes_nothing_and_the_user_is_told_to_finish_the_update(
    client: SimulatedClient, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    run, _, _ = prepare(client, monkeypatch, command)
    client.old_methods, client.calls_left = dict(RELEASE_0_3_0), 1
    with pytest.raises(ApiError, match="preview") as refused:
        run()
    assert "Finish the update" in explain(refused.value)


def test_an_old_leader_refuses_a_restore_in_place_before_any_change(
    client: SimulatedClient,
) -> None:
    point, uuid = "2026-12-24T02-00-00Z", client.call("VM.get_uuid", client.teams.web)
    client.call("pool.set_backup_schedule", *client.call("pool.get_all"), {"target": "/backups"})
    client.call("VM_backup.introduce", uuid, "web", {point: "untested"})
    client.old_methods = {"VM_backup.preview_restore_in_place": None}
    tasks = client.call("task.get_all")
    with pytest.raises(ApiError) as refused:
        InPlaceRestore(client, Terminal(), [], "", True, False).run("web", None, "", point)
    assert "Finish the update" in explain(refused.value)
    assert client.call("task.get_all") == tasks


def test_a_working_snapshot_that_is_taken_after_the_preview_needs_no_confirmation(
    client: SimulatedClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare(client, monkeypatch, "host remove")
    removal_of = (client.teams.thief_ref, "running")
    confirmed = ids_of(client.call("host.preview_removal", *removal_of))
    client.call("VM.create_working_snapshot", client.teams.web, "backup", client.teams.thief.uuid)
    assert len(client.call("host.preview_removal", *removal_of, confirmed)) == 1
    client.call("Async.pool.eject", *removal_of, confirmed)
    client.pool.wait(1.0)
    assert client.pool.cluster.masters[0].pool.ejection_of(client.teams.thief.uuid)


def test_a_killed_removal_forgets_the_host_completely_or_not_at_all(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    outcomes = {
        (len(x.call("host.get_all")), len(x.call("PBD.get_all")))
        for x in after_each_death(lambda x: prepare(x, monkeypatch, "host forget")[0])
    }
    assert outcomes == {(2, 3), (1, 1)}


def test_the_confirmed_losses_of_an_ejection_outlive_its_client_and_the_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    losses: list[Callable[[], object]] = []

    def start_removal(client: SimulatedClient) -> Callable[[], object]:
        run, _, add_loss = prepare(client, monkeypatch, "host remove")
        losses.append(add_loss)
        return run

    # The simulated pool has no machine service, so the command must not wait for the task.
    monkeypatch.setattr(removal, "run_command_task", lambda x, _, *call, **__: start_task(x, *call))
    outcomes = set()
    for client in after_each_death(start_removal):
        client.restart_leader()
        task = client.pool.cluster.masters[0].pool.ejection_of(client.teams.thief.uuid)
        outcomes.add((bool(task), client.call("host.get_enabled", client.teams.thief_ref)))
        if task:
            losses[-1]()
            with pytest.raises(ApiError, match="not confirmed the loss"):
                client.call("pool.report_ejection", task, KEY_REVOCATION_PROGRESS, "")
    assert outcomes == {(False, True), (True, True)}


def test_a_revert_without_a_confirmation_names_the_detached_disk_in_an_alert(
    client: SimulatedClient,
) -> None:
    snapshot = client.call("VM.snapshot", client.teams.web, "before")
    add_disk(client, client.teams.web, client.pool.sr, "data")
    client.call("VM.revert", snapshot)
    assert any("the disk data" in x["body"] for x in client.pool.records("message").values())
