"""A command that removes or changes one object takes effect as a whole, or not at all."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any, Final
from unittest.mock import Mock

import pytest

from host_agent.shell.simulated.actions import REFUSES_UNPLUG
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from host_agent.shell.simulated.storage import SimulatedStorage
from pool_master.core.state.task import DeviceOperation
from shared.protocol.usb import UsbDevice
from shared.xenapi.enums import Role
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.virtual_hardware import HARDWARE_VERSION
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.support.scopes import WEB, two_teams
from tests.support.simulated_client import SimulatedClient, after_each_death
from vmpool.cli.commands import schedule, sr, sr_create
from vmpool.cli.disks import vdi
from vmpool.cli.vm import hardware, hotplug, replication_edits, usb
from vmpool.cli.xe import command as xe
from vmpool.client.changes import Changes
from vmpool.client.errors import ApiError
from vmpool.client.local_disks import ids_of
from vmpool.client.pool_client import NULL
from vmpool.client.progress import BackgroundProgress
from vmpool.client.tasks import run_task


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimulatedClient]:
    with two_teams() as teams:
        yield serving(SimulatedClient(teams), monkeypatch)
        assert not [*teams.defects, *teams.pool.cluster.internal_errors]


def serving(client: SimulatedClient, monkeypatch: pytest.MonkeyPatch) -> SimulatedClient:
    for module in (hardware, hotplug, schedule, sr, sr_create, usb, vdi):
        client.serve(module, monkeypatch)
    return client


def devices(client: SimulatedClient, kind: str) -> list[bool]:
    """Return whether each VBD or VIF of `web` is attached."""
    refs = client.call(f"VM.get_{kind}s", client.teams.web)
    return [client.call(f"{kind}.get_currently_attached", ref) for ref in refs]


def start(client: SimulatedClient) -> tuple[str, str]:
    """Start `web`, and return its VBD and its disk."""
    client.call("VM.start", vm := client.teams.web, False, False)
    return client.call("VM.get_VBDs", vm)[0], client.teams.disk_of(vm)


# --- disks, NICs and CDs


@pytest.mark.parametrize("is_running", [False, True])
def test_a_killed_command_destroys_a_disk_completely_or_not_at_all(
    monkeypatch: pytest.MonkeyPatch, *, is_running: bool
) -> None:
    def prepare(client: SimulatedClient) -> Callable[[], object]:
        if is_running:
            start(client)
        serving(client, monkeypatch)
        return lambda: hotplug.destroy_disk(Mock(), "web", "0", yes=True)

    outcomes = {
        (*devices(x, "VBD"), len(x.call("VDI.get_by_name_label", "web")))
        for x in after_each_death(prepare)
    }
    assert outcomes == {(is_running, 1), (0,)}


def test_a_killed_command_removes_a_nic_completely_or_not_at_all(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def prepare(client: SimulatedClient) -> Callable[[], object]:
        start(serving(client, monkeypatch))
        return lambda: hotplug.remove_nic(Mock(), "web", "0")

    assert {tuple(devices(x, "VIF")) for x in after_each_death(prepare)} == {(True,), ()}


NEW_MAC: Final = "02:00:00:00:00:0b"


def nic_edit(client: SimulatedClient) -> Changes:
    """Start `web`, and return the request with which the web UI edits its NIC."""
    start(client)
    (vif,), changes = client.call("VM.get_VIFs", client.teams.web), Changes()
    changes.expect("VIF", vif, "MAC", client.call("VIF.get_MAC", vif))
    network = client.call("network.create", {"name_label": "new", "other_config": {}})
    changes.add("VIF.reconfigure", vif, network, NEW_MAC)
    return changes


def nic_state(client: SimulatedClient) -> tuple[bool, ...]:
    """Return whether the NIC of `web` has the new network and address, and is attached."""
    nic = client.call("VIF.get_record", *client.call("VM.get_VIFs", client.teams.web))
    return nic["network"] != client.teams.network, nic["MAC"] == NEW_MAC, nic["currently_attached"]


def test_a_killed_client_edits_a_nic_completely_or_not_at_all() -> None:
    def prepare(client: SimulatedClient) -> Callable[[], object]:
        return partial(run_task, client, BackgroundProgress(), *nic_edit(client).call, label="")

    outcomes = {nic_state(x) for x in after_each_death(prepare)}
    assert outcomes == {(False, False, True), (True, True, True)}


@pytest.mark.parametrize("step", [0, 1])
def test_the_next_leader_completes_the_edit_of_a_nic(client: SimulatedClient, step: int) -> None:
    method, *parameters = nic_edit(client).call
    task, master = client.call(f"Async.{method}", *parameters), client.pool.cluster.masters[0]
    while master.pool.in_flight(DeviceOperation)[task].step < step:
        client.pool.wait(0.0005)
    client.restart_leader()
    assert (client.call("task.get_status", task), *nic_state(client)) == ("success", *3 * [True])


def test_an_edit_of_a_nic_does_not_undo_another_users(client: SimulatedClient) -> None:
    changes, (vif,) = nic_edit(client), client.call("VM.get_VIFs", client.teams.web)
    client.call("VIF.reconfigure", vif, client.teams.network, "02:00:00:00:00:0c")
    with pytest.raises(ApiError, match="CONCURRENT_CHANGE"):
        changes.apply(client)
    assert nic_state(client) == (False, False, True)


def add_usb_devices(client: SimulatedClient) -> None:
    """Give `web` three USB devices."""
    host, cluster = client.teams.thief, client.pool.cluster
    keys = (UsbDevice(path=f"1-{n}", vendor_id="1050", product_id="0407") for n in (1, 2, 3))
    host.machine = replace(host.machine, usb_devices=tuple(keys))
    cluster.kill_agent(host)
    client.pool.loop.call_soon(cluster.start_agent, host)
    client.pool.wait(10.0)
    for ref, device in client.call("PUSB.get_all_records").items():
        if device["host"] == client.teams.thief_ref:
            client.call("PUSB.set_passthrough_enabled", ref, True)
            client.call("VUSB.create", client.teams.web, device["USB_group"], {})


@pytest.mark.parametrize("is_running", [False, True])
def test_a_killed_command_removes_all_usb_devices_or_none(
    monkeypatch: pytest.MonkeyPatch, *, is_running: bool
) -> None:
    def prepare(client: SimulatedClient) -> Callable[[], object]:
        add_usb_devices(serving(client, monkeypatch))
        if is_running:
            start(client)
        return lambda: usb.remove_usb(Mock(), "web")

    assert {tuple(devices(x, "VUSB")) for x in after_each_death(prepare)} == {3 * (is_running,), ()}


def test_a_vm_keeps_all_usb_devices_if_one_unplug_fails(
    client: SimulatedClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_usb_devices(client)
    start(client)
    change, refusals = SimulatedHypervisor.change, [False, False, True]

    async def change_or_refuse(*values: Any, **options: Any) -> Any:
        if refusals.pop(0):
            raise OperationNotAllowed("busy")
        return await change(*values, **options)

    monkeypatch.setattr(SimulatedHypervisor, "change", change_or_refuse)
    with pytest.raises(ApiError, match="busy"):
        usb.remove_usb(Mock(), "web")
    assert devices(client, "VUSB") == [False, False, True]


def test_a_disk_that_another_vm_gets_after_the_confirmation_is_kept(
    client: SimulatedClient,
) -> None:
    disk = client.teams.disk_of(client.teams.web)
    drive = {**NEW_DRIVE, "userdevice": "1", "VM": client.teams.db, "VDI": disk}
    client.before["Async.VBD.uninstall"] = lambda: client.call("VBD.create", drive)
    with pytest.raises(ApiError, match="another VM has it too"):
        hotplug.destroy_disk(Mock(), "web", "0", yes=True)
    assert devices(client, "VBD") == [False]


def test_vm_disk_remove_takes_no_disk_from_a_running_guest(client: SimulatedClient) -> None:
    _, disk = start(client)
    with pytest.raises(ApiError, match="attached to the guest"):
        xe.run(client, "vm-disk-remove", ["vm=web", "device=0"])
    client.call("VM.hard_shutdown", client.teams.web)
    xe.run(client, "vm-disk-remove", ["vm=web", "device=0"])
    assert disk not in client.objects()


def test_only_the_confirmed_disk_is_deleted(client: SimulatedClient) -> None:
    vbd, _ = start(client)
    with pytest.raises(ApiError, match="another disk"):
        client.call("VBD.uninstall", vbd, client.teams.disk_of(client.teams.db))
    assert devices(client, "VBD") == [True]


def test_a_disk_whose_vm_is_protected_during_the_unplug_returns_to_the_guest(
    client: SimulatedClient,
) -> None:
    vbd, disk = start(client)
    task = client.call("Async.VBD.uninstall", vbd, disk)
    client.call("VM.add_to_blocked_operations", client.teams.web, "destroy", "precious")
    client.pool.wait(5.0)
    assert client.call("task.get_error_info", task)[0] == "OPERATION_BLOCKED"
    assert devices(client, "VBD") == [True]


def test_a_guest_that_keeps_its_disk_loses_nothing(client: SimulatedClient) -> None:
    client.call("VM.add_to_platform", client.teams.web, REFUSES_UNPLUG, "true")
    vbd, disk = start(client)
    with pytest.raises(ApiError, match="DEVICE_DETACH_TIMEOUT"):
        client.call("VBD.uninstall", vbd, disk)
    assert devices(client, "VBD") == [True]


def test_a_scoped_user_keeps_a_removed_disk_but_cannot_remove_a_locked_nic(
    client: SimulatedClient,
) -> None:
    (vbd, disk), anna = start(client), client.teams.user("anna", Role.VM_ADMIN, WEB)
    (vif,) = client.call("VM.get_VIFs", client.teams.web)
    client.call("VIF.set_locking_mode", vif, "disabled")

    assert anna.refusal("VIF.uninstall", vif)[0] == "RBAC_PERMISSION_DENIED"
    anna.call("VBD.uninstall", vbd)

    assert (devices(client, "VIF"), devices(client, "VBD")) == ([True], [])
    assert anna.call("VDI.get_VBDs", disk) == []


def test_a_medium_is_replaced_in_one_request(client: SimulatedClient) -> None:
    call, vm = client.call, client.teams.web
    first, second = (call("VDI.create", {**NEW_DISK, "SR": client.pool.sr}) for _ in range(2))
    local: Any = ({"location": "/local"}, "0", "local", "", "file", "user", False, {})
    far_sr = call("SR.create", client.teams.thief_ref, *local)
    far = call("VDI.create", {**NEW_DISK, "SR": far_sr})
    drive = {**NEW_DRIVE, "userdevice": "3", "type": "CD", "mode": "RO", "VM": vm, "VDI": first}
    vbd = call("VBD.create", drive)
    host = next(x for x in call("host.get_all") if x != client.teams.thief_ref)
    call("VM.start_on", vm, host, False, False)

    for parameters, error in (((second,), "VBD_NOT_EMPTY"), ((far, True), "VM_REQUIRES_SR")):
        with pytest.raises(ApiError, match=error):
            call("VBD.insert", vbd, *parameters)
        assert call("VBD.get_VDI", vbd) == first
    call("VBD.insert", vbd, second, True)
    assert call("VBD.get_VDI", vbd) == second


def test_the_first_disk_of_a_vm_is_in_the_default_sr(client: SimulatedClient) -> None:
    hotplug.destroy_disk(Mock(), "web", "0", yes=True)
    hotplug.add_disk(Mock(), "web", "4MiB")
    assert client.call("VDI.get_SR", client.teams.disk_of(client.teams.web)) == client.pool.sr


def test_a_move_or_a_medium_that_takes_the_last_host_needs_force(
    client: SimulatedClient, capsys: pytest.CaptureFixture[str]
) -> None:
    call, vm = client.call, client.teams.web
    near, far = (
        call("SR.create", host, {"location": f"/{name}"}, "0", name, "", "file", "", False, {})
        for name, host in zip(("near", "far"), call("host.get_all"), strict=True)
    )
    call("VM.add_disk", vm, near, 1 << 20)
    empty = {"userdevice": "3", "type": "CD", "mode": "RO", "VDI": NULL, "empty": True}
    insertion, iso = Changes(), call("VDI.create", {**NEW_DISK, "SR": far})
    insertion.add("VBD.insert", call("VBD.create", NEW_DRIVE | empty | {"VM": vm}), iso, True)

    with pytest.raises(ApiError, match="VM_WOULD_NOT_START"):
        insertion.apply(client)
    with pytest.raises(ApiError, match="VM_WOULD_NOT_START"):
        vdi.migrate_vdi(Mock(), "web", sr="far")
    assert call("VM.get_possible_hosts", vm)

    vdi.migrate_vdi(Mock(), "web", sr="far", force=True)
    moved = call("VDI.get_by_uuid", capsys.readouterr().out.split()[-1])
    assert (call("VDI.get_SR", moved), call("VM.get_possible_hosts", vm)) == (far, [])


# --- SRs


def spare_sr(client: SimulatedClient) -> str:
    """Return a new SR that all hosts have plugged."""
    shared: Any = ({"location": "/spare"}, "0", "spare", "", "file", "user", True, {})
    ref: str = client.call("SR.create", client.teams.thief_ref, *shared)
    client.pool.wait(5.0)
    assert plugs(client) == (True, True)
    return ref


def plugs(client: SimulatedClient) -> tuple[bool, ...]:
    srs = client.call("SR.get_by_name_label", "spare")
    pbds = [pbd for ref in srs for pbd in client.call("SR.get_PBDs", ref)]
    return tuple(client.call("PBD.get_currently_attached", pbd) for pbd in pbds)


def test_a_killed_command_forgets_an_sr_completely_or_not_at_all(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def prepare(client: SimulatedClient) -> Callable[[], object]:
        spare_sr(serving(client, monkeypatch))
        return lambda: sr.forget(Mock(), "spare", yes=True)

    assert {plugs(x) for x in after_each_death(prepare)} == {(True, True), ()}


def test_an_sr_that_a_guest_uses_stays_on_all_hosts(client: SimulatedClient) -> None:
    ref, vm = spare_sr(client), client.teams.web
    client.call("VM.add_disk", vm, ref, 1 << 20)
    last = client.call("PBD.get_host", client.call("SR.get_PBDs", ref)[-1])
    client.call("VM.start_on", vm, last, False, False)
    with pytest.raises(ApiError, match="VDI_IN_USE"):
        client.call("SR.uninstall", ref, ids_of(client.call("SR.preview_forget", ref)))
    assert plugs(client) == (True, True)


def test_an_sr_is_connected_again_if_the_last_host_refuses(
    client: SimulatedClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    ref, detach, refusals = spare_sr(client), SimulatedStorage.detach, [False, True]

    async def detach_or_refuse(*values: Any, **options: Any) -> None:
        if refusals.pop(0):
            raise OperationNotAllowed("busy")
        await detach(*values, **options)

    monkeypatch.setattr(SimulatedStorage, "detach", detach_or_refuse)
    with pytest.raises(ApiError, match="busy"):
        client.call("SR.uninstall", ref, [])
    client.pool.wait(30.0)
    assert plugs(client) == (True, True)


def test_an_sr_is_connected_again_if_a_loss_arises_meanwhile(client: SimulatedClient) -> None:
    disk = client.call("VDI.create", {**NEW_DISK, "SR": (ref := spare_sr(client))})
    task = client.call("Async.SR.uninstall", ref, ids_of(client.call("SR.preview_forget", ref)))
    client.call("VBD.create", {**NEW_DRIVE, "userdevice": "1", "VM": client.teams.web, "VDI": disk})
    client.pool.wait(30.0)
    assert "not confirmed" in client.call("task.get_error_info", task)[1]
    assert plugs(client) == (True, True)


@pytest.mark.parametrize("down_s", [0.0, 120.0])
def test_an_sr_is_forgotten_although_a_host_is_down(client: SimulatedClient, down_s: float) -> None:
    ref = spare_sr(client)
    client.pool.cluster.cut_power(client.teams.thief)
    client.pool.wait(down_s)
    task = client.call("Async.SR.uninstall", ref, [])
    client.pool.wait(120.0)
    assert (client.call("task.get_status", task), plugs(client)) == ("success", ())


def forgotten_sr(client: SimulatedClient) -> tuple[Any, ...]:
    """Leave an SR with one disk on the storage, and return the parameters of SR.reattach."""
    ref = spare_sr(client)
    uuid = client.call("SR.get_uuid", ref)
    client.call("VDI.create", {**NEW_DISK, "SR": ref})
    client.call("SR.uninstall", ref, ids_of(client.call("SR.preview_forget", ref)))
    return client.teams.thief_ref, {"location": "/spare"}, uuid, "spare", "file", True


def spare_state(client: SimulatedClient) -> tuple[object, ...]:
    """Return the number of disks of each SR named `spare`, and the state of its PBDs."""
    srs = client.call("SR.get_by_name_label", "spare")
    return (*(len(client.call("SR.get_VDIs", ref)) for ref in srs), *plugs(client))


def test_a_killed_command_reattaches_an_sr_completely_or_not_at_all(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def prepare(client: SimulatedClient) -> Callable[[], object]:
        _, config, uuid, *_ = forgotten_sr(serving(client, monkeypatch))
        found = {"configuration": config, "sr": {"uuid": uuid}}
        monkeypatch.setattr(sr_create, "_probe", lambda *_, **__: found)  # Not simulated.
        return lambda: sr_create.create(Mock(), "spare", nfs="/spare", attach=True)

    assert {spare_state(x) for x in after_each_death(prepare)} == {(), (1, True, True)}


def test_the_next_leader_reattaches_an_sr_and_connects_a_host_that_returns(
    client: SimulatedClient,
) -> None:
    parameters = forgotten_sr(client)
    client.pool.cluster.cut_power(client.teams.other)
    task = client.call("Async.SR.reattach", *parameters)
    client.restart_leader()
    assert client.call("task.get_status", task) == "success"
    assert spare_state(client) == (1, True, False)
    client.pool.loop.call_soon(client.pool.cluster.restore_power, client.teams.other)
    client.pool.wait(120.0)
    assert spare_state(client) == (1, True, True)


def test_an_sr_is_not_kept_unless_its_first_host_connects(client: SimulatedClient) -> None:
    host, config, *others = forgotten_sr(client)
    with pytest.raises(ApiError, match="SR_BACKEND_FAILURE"):
        client.call("SR.reattach", host, {"location": "/typo"}, *others)
    assert spare_state(client) == ()

    client.pool.cluster.cut_power(client.teams.thief)
    task = client.call("Async.SR.reattach", host, config, *others)
    client.pool.wait(120.0)
    assert (client.call("task.get_error_info", task)[0], spare_state(client)) == (
        "HOST_OFFLINE",
        (),
    )


def test_the_failed_scan_of_a_reattached_sr_is_repeated(
    client: SimulatedClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: Any, **__: Any) -> None:
        raise OperationNotAllowed("busy")

    parameters = forgotten_sr(client)
    with monkeypatch.context() as patched:
        patched.setattr(SimulatedStorage, "scan", refuse)
        with pytest.raises(ApiError, match="busy"):
            client.call("SR.reattach", *parameters)
    client.pool.wait(90.0)
    assert spare_state(client) == (1, True, True)


# --- settings


def test_a_killed_command_deletes_a_schedule_completely_or_not_at_all(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def prepare(client: SimulatedClient) -> Callable[[], object]:
        record = {"name_label": "nightly", "type": "snapshot", "frequency": "hourly"}
        vmss = serving(client, monkeypatch).call("VMSS.create", record)
        for vm in (client.teams.web, client.teams.db):
            client.call("VM.set_snapshot_schedule", vm, vmss)
        with pytest.raises(ApiError, match="VMSS_HAS_VM"):
            client.call("VMSS.destroy", vmss)
        return lambda: schedule.destroy(Mock(), "nightly")

    outcomes = {
        tuple(len(vmss["VMs"]) for vmss in x.call("VMSS.get_all_records").values())
        for x in after_each_death(prepare)
    }
    assert outcomes == {(2,), ()}


def test_an_upgrade_of_the_hardware_keeps_another_users_key(client: SimulatedClient) -> None:
    client.call("VM.set_platform", vm := client.teams.web, {HARDWARE_VERSION: "2"})
    client.before["pool.apply_changes"] = lambda: client.call(
        "VM.add_to_platform", vm, "nx", "true"
    )
    hardware.upgrade_hardware(Mock(), "web", yes=True)
    latest = str(client.call("VM.get_latest_hardware_version"))
    assert latest != "2"
    assert {HARDWARE_VERSION: latest, "nx": "true"}.items() <= client.call(
        "VM.get_platform", vm
    ).items()


def test_an_edit_of_a_replication_does_not_undo_another_users(client: SimulatedClient) -> None:
    vm, edit = client.teams.web, replication_edits.Edit(every_s=600)
    client.call("pool.set_site_account", "attic", {"server": "attic", "user": "token"})
    client.call("VM.replicate_to_pool", vm, "attic", 300, [1, 0, 0, 0])
    theirs = ("VM.replicate_to_pool", vm, "attic", 300, [9, 0, 0, 0])
    client.before["pool.apply_changes"] = lambda: client.call(*theirs)
    send = partial(replication_edits.edit_site_replication, edit=edit, is_confirmed=True)

    with pytest.raises(ApiError, match="CONCURRENT_CHANGE"):
        send(client, Mock(), vm, "attic")
    send(client, Mock(), vm, "attic")

    saved = client.call("VM.get_site_replication", vm)
    assert (saved["every"], saved["keep"][0]) == ("600", "9")


def test_a_backup_schedule_and_its_credentials_change_together(client: SimulatedClient) -> None:
    (pool,) = client.call("pool.get_all")

    def send(time: str) -> None:
        changes, settings = Changes(), {"target": "s3:http://127.0.0.1:1/vms", "time": time}
        changes.add("pool.set_backup_schedule", pool, settings, "far")
        client.call("pool.set_backup_secrets", "far", {"RESTIC_PASSWORD": "x"}, *changes.call[1:3])

    with pytest.raises(ApiError, match="25:00"):
        send("25:00")
    assert "backup-secrets" not in client.call("pool.get_other_config", pool)

    send("03:00")
    assert client.call("pool.get_backup_schedules", pool)["far"]["time"] == "03:00"
    assert client.call("pool.get_other_config", pool)["backup-secrets"] == "far"


def test_param_set_changes_all_or_nothing_and_keeps_another_users_key(
    client: SimulatedClient,
) -> None:
    vm = client.teams.web
    words = ["uuid=web", "name-description=mine", "other-config:mine=1"]

    def param_set(cpus: str) -> None:
        xe.run(client, "vm-param-set", [*words, f"VCPUs-max={cpus}"])

    with pytest.raises(ApiError):
        param_set("0")
    assert client.call("VM.get_name_description", vm) != "mine"

    theirs = ("VM.add_to_other_config", vm, "theirs", "1")
    client.before["pool.apply_changes"] = lambda: client.call(*theirs)
    param_set("2")
    assert {"mine", "theirs"} <= client.call("VM.get_other_config", vm).keys()


@pytest.mark.parametrize("kind", ["VM", "PBD", "task"])
def test_param_add_adds_all_keys_or_none(client: SimulatedClient, kind: str) -> None:
    client.call("task.create", "mine", "")
    ref = client.call(f"{kind}.get_all")[-1]
    words = [f"uuid={client.call(f'{kind}.get_uuid', ref)}", "param-name=other-config"]
    add = f"{kind.lower()}-param-add"
    xe.run(client, add, [*words, "a=1", "b=2"])
    before = client.call(f"{kind}.get_other_config", ref)
    assert {"a": "1", "b": "2"}.items() <= before.items()

    for entries in (["c=3", "b=4"], ["c=3", "d=4", "d=5"]):
        with pytest.raises(ApiError, match=f"MAP_DUPLICATE_KEY .* {entries[-1][0]}$"):
            xe.run(client, add, [*words, *entries])
    assert client.call(f"{kind}.get_other_config", ref) == before


def test_param_set_changes_a_running_guests_nic_as_a_whole(client):
    start(client)
    vif = client.call("VM.get_VIFs", client.teams.web)[0]
    words = [f"uuid={client.call('VIF.get_uuid', vif)}", "locking-mode=locked"]
    before = client.call("VIF.get_record", vif)
    with pytest.raises(ApiError, match="INVALID_IP"):
        xe.run(client, "vif-param-set", [*words, "ipv4-allowed=192.0.2.300"])
    assert client.call("VIF.get_record", vif) == before
    xe.run(client, "vif-param-set", [*words, "ipv4-allowed=192.0.2.3", "other-config:a=b"])
    store = client.teams.pool.cluster.store
    ((_, domain),) = store.find(client.call("VM.get_uuid", client.teams.web))
    assert "192.0.2.3" in str(domain)
    assert client.call("VIF.get_other_config", vif)["a"] == "b"


def test_param_set_changes_a_running_guests_memory_as_a_whole(client):
    vm = client.teams.web
    size = int(client.call("VM.get_memory_static_max", vm))
    client.call("VM.set_memory_limits", vm, size // 4, size, size, size)
    start(client)
    words = ["uuid=web", f"memory-dynamic-max={size // 2}", f"memory-dynamic-min={size // 2}"]
    with pytest.raises(ApiError):
        xe.run(client, "vm-param-set", [*words, "actions-after-crash=destroy", "VCPUs-max=0"])
    assert int(client.call("VM.get_memory_dynamic_max", vm)) == size
    xe.run(client, "vm-param-set", [*words, "name-description=smaller"])
    assert int(client.call("VM.get_memory_dynamic_max", vm)) == size // 2
    assert client.call("VM.get_name_description", vm) == "smaller"


def test_one_request_changes_at_most_one_guest(client):
    changes = Changes()
    for vm in (client.teams.web, client.call("VM.clone", client.teams.web, "twin")):
        client.call("VM.start", vm, False, False)
        changes.add("VIF.set_disconnected", vif := client.call("VM.get_VIFs", vm)[0], True)
    with pytest.raises(ApiError, match="as an earlier change does"):
        changes.apply(client)
    assert not client.call("VIF.get_disconnected", vif)


@pytest.mark.parametrize(
    ("command", "is_running"),
    [
        *((x, False) for x in ("vm-clone", "vm-copy", "vm-snapshot", "vdi-clone", "vdi-copy")),
        *((x, True) for x in ("vm-clone-live", "vm-snapshot", "vm-checkpoint", "vdi-snapshot")),
    ],
)
def test_a_copy_gets_its_name_and_description_or_is_not_created(client, command, is_running):
    kind, vm = command.partition("-")[0].upper(), client.teams.web
    source = vm if kind == "VM" else client.teams.disk_of(vm)
    if is_running:
        start(client)
    words = [f"uuid={client.call(f'{kind}.get_uuid', source)}", "new-name-label=made"]
    with pytest.raises(ApiError, match="VALUE_NOT_SUPPORTED"):
        xe.run(client, command, [*words, f"new-name-description={'x' * 400_000}"])
    assert not client.call(f"{kind}.get_by_name_label", "made")
    xe.run(client, command, [*words, "new-name-description=why"])
    (made,) = client.call(f"{kind}.get_by_name_label", "made")
    assert client.call(f"{kind}.get_name_description", made) == "why"


@pytest.mark.parametrize("is_default_shared", [False, True])
@pytest.mark.parametrize("method", ["SR.create", "SR.reattach"])
def test_a_preferred_shared_sr_replaces_only_a_local_default(client, method, is_default_shared):
    host, config, *rest = forgotten_sr(client)
    (pool,) = client.call("pool.get_all")
    former = ({"location": "/former"}, 0, "former", "", "file", "user", is_default_shared, {})
    client.call("pool.set_default_SR", pool, default := client.call("SR.create", host, *former))
    if method == "SR.create":
        config, rest = {"location": "/new"}, [0, "spare", "", "file", "user", True, {}]
    client.call(method, host, config, *rest, True)
    expected = [default] if is_default_shared else client.call("SR.get_by_name_label", "spare")
    assert [client.call("pool.get_default_SR", pool)] == expected


def test_a_disk_that_is_being_deleted_cannot_be_attached(client):
    changes, disk = Changes(), client.teams.disk_of(vm := client.teams.web)
    changes.add("VBD.uninstall", client.call("VM.get_VBDs", vm)[0], disk)
    changes.add("VBD.create", {**NEW_DRIVE, "VM": client.teams.db, "VDI": disk, "userdevice": "5"})
    with pytest.raises(ApiError, match="being deleted"):
        changes.apply(client)
    assert client.teams.disk_of(vm) == disk
