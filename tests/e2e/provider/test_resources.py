"""The provider's resources lose no data and undo nothing that the pool does. No OpenTofu is needed."""

import hashlib
import json
import shutil
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from threading import Event
from typing import Any, Final

import pytest

from pool_master.core.schema.default_records import disk_record
from tests.e2e.provider.stage import CHECKSUM, Managed, Stage, running_stage
from tests.support import http_proxy
from tests.support.parallel import free_port
from tests.support.pool import RunningPool, until
from vmpool.client.errors import (
    ApiError,
    NoResponse,
    NotFound,
    OperationError,
    Unreachable,
    UsageError,
)
from vmpool.client.lookup import find_by_uuid
from vmpool.client.settings import GlobalOptions, resolve_target
from vmpool.provider import lifecycle
from vmpool.provider.data_sources import DATA_SOURCES, read_data_source
from vmpool.provider.session import Session

pytestmark = [
    pytest.mark.nats,
    pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd"),
]
SMALL: Final = {"size_gib": 1}


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    with running_stage(tmp_path_factory.mktemp("iac"), masters=1) as started:
        yield started


@pytest.fixture(scope="module")
def image(stage: Stage) -> str:
    return Managed(stage.admin, "image", file=str(stage.file)).apply().id


@pytest.fixture
def vm(stage: Stage, image: str) -> Iterator[Managed]:
    """The configuration of a VM. The test must leave nothing but that VM."""
    before = stage.census()
    stage.admin.warnings.clear()
    managed = Managed(stage.admin, "vm", name="web", image=image, memory_mib=256)
    managed.config |= {"disks": {"0": SMALL}, "cloud_init": {"user": "anna"}}
    yield managed
    if managed.state:
        managed.session = stage.admin
        managed.destroy()
    stage.await_census(before)


class LossySession(Session):
    """Loses the response to the first attempt of each request."""

    _lost: object = None

    def _request(self, method: str, parameters: Iterable[Any], key: str) -> Any:
        result = super()._request(method, parameters, key)
        if self._lost == (request := (method, key)) or method.endswith((".get_all", "permissions")):
            self._lost = None
            return result
        self._lost = request
        raise NoResponse("lost")

    def disconnect(self) -> None:
        """Keep the session, because logins are slow."""


def test_lost_responses_leave_no_duplicate_or_orphan(
    stage: Stage, vm: Managed, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("provider.session", "client.pool_client", "client.tasks"):
        monkeypatch.setattr(f"vmpool.{module}.LEADER_RETRY_DELAY_S", 0)
    vm.session = lossy = LossySession(stage.admin.target, Event())
    try:
        network = Managed(lossy, "network", name="lossy", vlan=7, parent="").apply()
        image = Managed(lossy, "image", file=str(stage.file)).apply()
        vm.apply(image=image.id, nics={})
        vm.apply(disks={"0": SMALL, "1": SMALL}, nics={"0": {"network": network.id}}, cpus=2)
        vm.apply(disks={"0": SMALL}, nics={})
        for each in (vm, image, network):
            each.destroy()
    finally:
        lossy.logout()


@pytest.mark.nightly
def test_a_repeated_confirmation_of_an_upload_is_not_an_error(stage: Stage) -> None:
    task = stage.admin.call("task.create", "upload", "")
    for _ in range(2):
        stage.admin.call("task.add_to_other_config", task, "confirmed", "true")
    stage.admin.call("task.destroy", task)


class CutOffSession(Session):
    """Loses the responses to several requests in a row, beginning with the first one of `method`."""

    method, losses_left, _is_cut_off = "", 20, False

    def _request(self, method: str, parameters: Iterable[Any], key: str) -> Any:
        result = super()._request(method, parameters, key)
        self._is_cut_off |= method == self.method
        if self._is_cut_off and self.losses_left:
            self.losses_left -= 1
            raise NoResponse("lost")
        return result

    def disconnect(self) -> None:
        """Keep the session, because logins are slow."""


@pytest.mark.parametrize("method", ["Async.VM.install", "event.from", "VM.get_VBDs"])
def test_a_creation_outlasts_a_long_outage(
    stage: Stage, vm: Managed, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("provider.session", "client.pool_client", "client.tasks", "client.retry"):
        for name in ("LEADER_RETRY_DELAY_S", "LEADER_WAIT_TIMEOUT_S"):
            monkeypatch.setattr(f"vmpool.{module}.{name}", 0)
    plan, session = vm.plan(), CutOffSession(stage.admin.target, Event())
    session.method = method
    try:
        lifecycle.apply_change(session, vm.resource, vm.state, plan)
    finally:
        session.logout()
    assert not session.losses_left
    vm.assert_empty_plan()


def test_a_refreshed_image_does_not_count_as_deleted_for_a_scoped_token(stage: Stage) -> None:
    with stage.token_session("--role", "vm-admin", "--scope", "tag:team") as session:
        image = Managed(session, "image", catalog="debian-13").apply()
        old = image.id
        stage.publish("debian-13", "3M")
        new = stage.cli("image", "download", "debian-13", "--refresh")
        try:
            with pytest.raises(OperationError, match="replaced by a newer download"):
                image.plan()
        finally:
            for template in (old, new):
                stage.cli("vm", "destroy", template, "--disks", "--yes")


def test_a_vm_is_never_adopted_or_deleted_by_its_name(stage: Stage, vm: Managed) -> None:
    other = Managed(stage.admin, "vm", **vm.apply().config).apply()
    assert other.id != vm.id
    assert f"tofu import ADDRESS {vm.id}" in stage.admin.warnings[0]
    stale = dict(other.state)
    other.destroy()
    other.state = stale
    other.destroy()
    with pytest.raises(NotFound):
        other.adopt("web")
    vm.assert_empty_plan()


def test_destroy_keeps_foreign_disks_and_backups(stage: Stage, vm: Managed, tmp_path: Path) -> None:
    admin, own = stage.admin, vm.apply(disks={"0": SMALL, "1": SMALL}).state["disk_ids"]["1"]
    stage.cli("backup", "run", "--vm", vm.id, "--to", str(tmp_path))
    stage.cli("vm", "snapshot", vm.id, "before")
    added = json.loads(stage.cli("vm", "add-disk", vm.id, "8MiB", "--json"))["ref"]
    vm.assert_empty_plan()
    # A copy takes the place of an own disk.
    stage.cli("vm", "detach-disk", vm.id, "1", "--yes")
    copy = admin.run("VDI.clone", admin.ref("VDI", own), {})
    stage.cli("vm", "add-disk", vm.id, "--vdi", copy)
    with pytest.raises(UsageError, match=r"device 1 .* neither created nor imported"):
        vm.plan()
    vm.destroy()
    for vdi in (added, copy, admin.ref("VDI", own)):
        admin.run("VDI.destroy", vdi)
    stage.cli("backup", "restore", "web", "--from", str(tmp_path), "--name", "restored")
    vm.adopt(stage.uuid("VM", "restored"))


@pytest.mark.parametrize(("stop", "is_destroyed"), [("VM.suspend", False), ("VM.pause", True)])
def test_a_guest_can_save_its_data_before_a_shutdown(
    stage: Stage, vm: Managed, monkeypatch: pytest.MonkeyPatch, stop: str, is_destroyed: bool
) -> None:
    added = json.loads(stage.cli("vm", "add-disk", vm.apply().id, "8MiB", "--json"))["ref"]
    stage.admin.run(stop, stage.admin.ref("VM", vm.id))
    states_at_shutdown, run = [], vm.session.run

    def observe(method: str, *parameters: Any) -> str:
        if "shutdown" in method:
            states_at_shutdown.append((method, stage.record(vm.id)["power_state"]))
        return run(method, *parameters)

    monkeypatch.setattr(vm.session, "run", observe)
    if not is_destroyed:
        vm.apply(power_state="halted")
    vm.destroy()
    stage.admin.run("VDI.destroy", added)
    assert states_at_shutdown == [("VM.shutdown", "Running")]


def test_a_disk_that_is_attached_again_with_another_number_keeps_its_data(
    stage: Stage, vm: Managed
) -> None:
    own = vm.apply(disks={"0": SMALL, "2": SMALL}).state["disk_ids"]["2"]
    stage.cli("vm", "detach-disk", vm.id, "2", "--yes")
    stage.cli("vm", "add-disk", vm.id, "--vdi", own)  # It becomes device 1.
    vm.assert_empty_plan()
    assert vm.apply(disks={"0": SMALL, "2": {"size_gib": 2}}).state["disk_ids"]["2"] == own


@pytest.mark.nightly
def test_a_plan_names_the_disk_that_a_revert_has_detached(stage: Stage, vm: Managed) -> None:
    admin = stage.admin
    snapshot = admin.run("VM.snapshot", admin.ref("VM", vm.apply().id), "before")
    own = vm.apply(disks={"0": SMALL, "1": SMALL}).state["disk_ids"]["1"]
    admin.run("VM.revert", snapshot)
    recorded, advice = vm.state, f"vm add-disk {vm.id} --vdi {own}"
    vm.plan()
    vm.state = recorded  # A plan does not save the state.
    stage.cli(*advice.split())
    vm.assert_empty_plan()
    assert [advice in x for x in admin.warnings] == [True]


def test_a_protected_vm_is_neither_stopped_nor_stripped(stage: Stage, vm: Managed) -> None:
    stage.cli("vm", "set", vm.apply(disks={"0": SMALL, "1": SMALL}).id, "--deletion-protection")
    with pytest.raises(OperationError, match="--no-deletion-protection"):
        vm.destroy()
    with pytest.raises(ApiError):
        vm.apply(disks={"0": SMALL}, allow_reboot=True)
    vbds = stage.record(vm.id)["VBDs"]
    assert [stage.admin.call("VBD.get_currently_attached", x) for x in vbds] == [True] * 3
    stage.cli("vm", "set", vm.id, "--no-deletion-protection")


@pytest.mark.nightly
def test_a_network_in_use_by_a_halted_vm_is_not_deleted(stage: Stage, vm: Managed) -> None:
    network = Managed(stage.admin, "network", name="used").apply()
    vm.apply(nics={"0": {"network": network.id}}, power_state="halted")
    with pytest.raises(OperationError, match="these VMs use it: web"):
        network.destroy()
    vm.apply(nics={})
    network.destroy()


def test_security_groups_and_a_private_network_follow_the_configuration(
    stage: Stage, vm: Managed
) -> None:
    group = Managed(stage.admin, "security_group", name="web", rules=["IN tcp 443,80"]).apply()
    group.assert_empty_plan()
    network = Managed(stage.admin, "network", name="backend", private=True).apply()
    network.assert_empty_plan()
    other = Managed(
        stage.admin, "network", name="other", private=True, security_groups=["web"]
    ).apply()

    def groups_after(target: Managed, names: list[str]) -> list[str]:
        vm.apply(nics={"0": {"network": target.id, "security_groups": names}}).assert_empty_plan()
        (vif,) = stage.record(vm.id)["VIFs"]
        return list(stage.admin.call("VIF.get_security_groups", vif))

    assert groups_after(network, ["web"]) == ["web"]
    group.apply(rules=["out any"]).assert_empty_plan()
    assert groups_after(other, []) == []
    assert groups_after(network, ["web"]) == ["web"]
    assert groups_after(network, []) == []
    vm.apply(nics={})
    for each in (network, other, group):
        each.destroy()


def test_only_its_own_pool_can_declare_a_vm_deleted(
    stage: Stage, vm: Managed, pool: RunningPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    state, target = dict(vm.apply().state), stage.admin.target
    monkeypatch.setattr("vmpool.provider.session.LEADER_WAIT_TIMEOUT_S", 0)
    for other, error, text in (
        (replace(target, servers=(f"https://127.0.0.1:{free_port()}",)), Unreachable, "127.0.0.1"),
        (replace(target, password="wrong"), ApiError, "AUTHENTICATION_FAILED"),
        (resolve_target(GlobalOptions(data=str(pool.data))), OperationError, "belongs to the pool"),
    ):
        vm.session = Session(other, Event())
        for attempt in (vm.plan, vm.destroy):
            with pytest.raises(error, match=text):
                attempt()
            vm.session.logout()
    with stage.token_session("--role", "read-only") as vm.session:
        with pytest.raises(ApiError, match="PERMISSION_DENIED"):
            vm.destroy()
        assert vm.state == state
        stage.cli("vm", "poweroff", vm.id)
        stage.cli("vm", "destroy", vm.id, "--disks", "--yes")
        vm.plan()
        assert not vm.state


@pytest.mark.nightly
def test_a_missing_vm_is_an_error_for_a_scoped_token(stage: Stage, vm: Managed) -> None:
    with stage.token_session("--role", "vm-power-admin", "--scope", "tag:team") as vm.session:
        image = Managed(vm.session, "image", catalog="debian-13").apply()
        vm.apply(image=image.id, tags=["team"], disks=None)
        vm.apply(disks={"0": {"size_gib": 11}, "1": SMALL}, memory_mib=512, tags=["team", "b"])
        stage.cli("vm", "remove-tag", vm.id, "team")
        for attempt in (vm.plan, vm.destroy):
            with pytest.raises(OperationError, match="has left the scope"):
                attempt()
        stage.cli("vm", "add-tag", vm.id, "team")
        vm.destroy()
        image.destroy()
    stage.cli("vm", "destroy", "debian-13", "--disks", "--yes")


@pytest.mark.nightly
def test_the_documented_roles_suffice(stage: Stage, vm: Managed) -> None:
    with stage.token_session("--role", "vm-admin") as vm.session:
        image = Managed(vm.session, "image", file=str(stage.file)).apply()
        vm.apply(image=image.id, memory_mib=None, cpus=2, firmware="uefi", ha="off")
        image.destroy()
    with stage.token_session("--role", "read-only") as vm.session:
        vm.adopt(vm.id)
        assert vm.plan(disks={"0": SMALL, "1": SMALL}) != vm.state


def test_a_refreshed_image_or_changed_cloud_init_changes_no_vm(stage: Stage, vm: Managed) -> None:
    image = Managed(stage.admin, "image", catalog="debian-13").apply()
    vm.apply(image=image.id, disks=None)
    stage.publish("debian-13", "2M")
    new = stage.cli("image", "download", "debian-13", "--refresh")
    image.assert_empty_plan()
    image.destroy()
    assert read_data_source(stage.admin, DATA_SOURCES["vmpool_image"], "debian-13")["id"] == new
    vm.assert_empty_plan(image=new, cloud_init={"user": "bert"})
    assert "has no effect" in stage.admin.warnings[-1]
    image.apply().destroy()  # It has not downloaded this template, so the template stays.
    stage.cli("vm", "destroy", new, "--disks", "--yes")


def test_a_catalog_template_is_deleted_with_the_last_resource_that_has_it(stage: Stage) -> None:
    old, new = (Managed(stage.admin, "image", catalog="debian-13").apply() for _ in range(2))
    template = old.id
    old.destroy()  # This is the order of create_before_destroy.
    assert (
        read_data_source(stage.admin, DATA_SOURCES["vmpool_image"], "debian-13")["id"] == template
    )
    new.assert_empty_plan()
    new.destroy()
    assert not find_by_uuid(stage.admin, "VM", template)


@pytest.mark.nightly
def test_a_vm_uses_a_shared_default_sr_unless_it_names_another(tmp_path: Path) -> None:
    with running_stage(tmp_path, masters=1) as stage:
        catalog = Managed(stage.admin, "image", catalog="debian-13").apply()
        own = Managed(stage.admin, "image", file=str(stage.file), name="own").apply()
        older = Managed(stage.admin, "vm", name="older", image=own.id, memory_mib=256).apply()
        host = stage.admin.ref("host", stage.uuid("host", "host1"))
        settings = ({"location": str(tmp_path / "nas")}, "0", "nas", "", "file", "user")
        stage.admin.run("SR.create", host, *settings, True, {})
        stage.cli("sr", "default", "nas")
        older.assert_empty_plan()
        nas, local = (stage.uuid("SR", name) for name in ("nas", "host1"))
        for image, disks, expected in (
            (catalog, {"0": {"size_gib": 10}, "1": SMALL}, nas),
            (own, {"0": SMALL}, nas),
            (own, {"0": SMALL, "1": SMALL}, nas),
            (own, {"0": SMALL | {"sr": local}}, local),
        ):
            vm = Managed(stage.admin, "vm", name="web", image=image.id, memory_mib=256)
            vm.apply(disks=disks)
            assert {x["sr"] for x in vm.state["disks"].values()} == {expected}


def test_bad_changes_fail_in_the_plan(vm: Managed) -> None:
    with pytest.raises(UsageError, match="cannot shrink or be omitted"):
        vm.plan(disks={"1": SMALL})
    vm.apply(disks={"0": {"size_gib": 2}}, power_state="halted")
    changes: dict[str, dict[str, Any]] = {
        "cannot shrink": {"disks": {"0": SMALL}},
        "first disk": {"disks": {}},
        "has the key 'data'": {"disks": {"data": SMALL}},
        "whole number": {"cpus": 1.5},
        "contains null": {"tags": [None]},
        "'bios' or 'uefi'": {"firmware": "efi"},
        "did you mean start-at": {"settings": {"start_at": "07:00"}},
    }
    for text, change in changes.items():
        with pytest.raises(UsageError, match=text):
            vm.plan(**change)


@pytest.mark.parametrize("change", [{"memory_mib": 128}, {"firmware": "uefi"}])
def test_a_change_stays_pending_unless_reboots_are_allowed(
    stage: Stage, vm: Managed, change: dict[str, Any]
) -> None:
    boot = stage.record(vm.apply().id)["domid"]
    assert vm.apply(**change).state["pending_changes"]
    assert stage.record(vm.id)["domid"] == boot
    stage.cli("vm", "migrate", vm.id, "--to", "host2")
    assert vm.plan()["pending_changes"]
    boot = stage.record(vm.id)["domid"]
    assert not vm.apply(allow_reboot=True).state["pending_changes"]
    assert stage.record(vm.id)["domid"] != boot


def test_the_changes_of_a_halted_vm_take_effect_together(stage: Stage, vm: Managed) -> None:
    nic = {"network": vm.apply(power_state="halted").state["nics"]["0"]["network"]}
    before = stage.record(vm.apply(disks={"0": SMALL, "1": SMALL}).id)
    changes = {"name": "renamed", "nics": {"1": nic, "2": nic}, "disks": {"0": SMALL}}
    plan = vm.plan(**changes) | {"cpus": 2000}
    with pytest.raises(ApiError):
        lifecycle.apply_change(vm.session, vm.resource, vm.state, plan)
    assert stage.record(vm.id) == before
    assert vm.apply(**changes, cpus=2).state["nics"].keys() == {"1", "2"}


def test_each_change_of_a_running_guests_devices_is_one_request(
    stage: Stage, vm: Managed, monkeypatch: pytest.MonkeyPatch
) -> None:
    nic, requests, run = {"network": vm.apply().state["nics"]["0"]["network"]}, [], vm.session.run

    def count_request(method: str, *parameters: Any) -> str:
        requests.append(method)
        return run(method, *parameters)

    monkeypatch.setattr(vm.session, "run", count_request)
    for changes in (
        {"name": "renamed", "nics": {"0": nic, "1": nic}},
        {"disks": {"0": SMALL, "1": SMALL}},
        {"disks": {"0": SMALL}},
        {"nics": {"0": nic}},
    ):
        requests.clear()
        assert not vm.apply(**changes).state["pending_changes"]
        assert len(requests) == 1
        for kind in ("VIF", "VBD"):
            refs = stage.record(vm.id)[f"{kind}s"]
            assert all(stage.admin.call(f"{kind}.get_currently_attached", x) for x in refs)


@pytest.mark.parametrize("code", ["VM_PCI_BUS_FULL", "INSTALLATION_INTERRUPTED"])
def test_a_new_disk_that_remains_without_its_plug_is_owned_and_pending(
    vm: Managed, monkeypatch: pytest.MonkeyPatch, code: str
) -> None:
    run = vm.apply().session.run

    def fail_plug(method: str, *parameters: Any) -> str:
        if method != "VM.add_disk":
            return run(method, *parameters)
        run(method, *parameters[:-2], False)
        raise ApiError([code])

    monkeypatch.setattr(vm.session, "run", fail_plug)
    assert vm.apply(disks={"0": SMALL, "1": SMALL}).state["pending_changes"].keys() == {"disk 1"}


# The second error is that of a SATA disk, which simulated hosts do not have.
@pytest.mark.parametrize("code", ["DEVICE_DETACH_TIMEOUT", "OPERATION_NOT_ALLOWED"])
def test_a_guest_that_keeps_a_disk_is_stopped_only_if_reboots_are_allowed(
    stage: Stage, vm: Managed, monkeypatch: pytest.MonkeyPatch, code: str
) -> None:
    boot, run = stage.record(vm.apply(disks={"0": SMALL, "1": SMALL}).id)["domid"], vm.session.run

    def refuse_unplug(method: str, *parameters: Any) -> str:
        if "VBD.uninstall" in str(parameters) and stage.record(vm.id)["power_state"] == "Running":
            raise ApiError([code])
        return run(method, *parameters)

    monkeypatch.setattr(vm.session, "run", refuse_unplug)
    with pytest.raises(OperationError, match="set allow_reboot"):
        vm.apply(disks={"0": SMALL})
    assert stage.record(vm.id)["domid"] == boot
    assert vm.apply(allow_reboot=True).state["power_state"] == "running"


@pytest.mark.nightly
def test_a_raw_disk_grows_only_if_reboots_are_allowed(stage: Stage, vm: Managed) -> None:
    sr = stage.admin.ref("SR", vm.apply().state["disks"]["0"]["sr"])
    raw = stage.admin.run("VDI.create", disk_record("raw", sr, 1 << 20, sm_config={"type": "raw"}))
    stage.cli("vm", "add-disk", vm.id, "--vdi", raw)
    vm.adopt(vm.id)
    with pytest.raises(OperationError, match="set allow_reboot"):
        vm.apply(disks={"0": SMALL, "1": {"size_gib": 2}})
    assert vm.apply(allow_reboot=True).state["power_state"] == "running"


@pytest.mark.nightly
def test_secure_boot_is_read_as_the_pool_reads_it(stage: Stage, vm: Managed) -> None:
    ref = stage.admin.ref("VM", vm.apply(firmware="uefi-secure", power_state="halted").id)
    stage.admin.call("VM.set_platform", ref, {"secureboot": "1"})
    vm.assert_empty_plan()


def test_a_replacement_with_a_wrong_uuid_fails_in_the_plan(stage: Stage, vm: Managed) -> None:
    new = Managed(stage.admin, "vm", **vm.apply(power_state="halted").config)
    with pytest.raises(NotFound, match="no host"):
        new.plan(host="host1")
    with pytest.raises(NotFound, match="no SR"):
        new.plan(disks={"0": {**SMALL, "sr": "host1"}})
    with pytest.raises(OperationError, match="not a template"):
        new.plan(image=vm.id)


@pytest.mark.nightly
def test_a_template_does_not_inherit_the_checksum_of_its_image(
    stage: Stage, vm: Managed, image: str
) -> None:
    ref = stage.admin.ref("VM", vm.apply(power_state="halted").id)
    imported = Managed(stage.admin, "image")
    imported.adopt(image)
    assert imported.state["sha256"] == CHECKSUM
    stage.admin.call("VM.set_is_a_template", ref, True)
    imported.adopt(vm.id)
    stage.admin.call("VM.set_is_a_template", ref, False)
    assert not imported.state["sha256"]


@pytest.mark.nightly
def test_a_plan_starts_no_vm_that_waits_for_its_host(tmp_path: Path) -> None:
    with running_stage(tmp_path, masters=1) as stage:
        admin, image = stage.admin, stage.uuid("VM", "Small guest")
        vm = Managed(admin, "vm", name="web", image=image, tags=["team"], power_state="running")
        Managed(admin, "vm", **vm.apply().config).apply()
        # The reboot waits for this delay before it stops the second VM.
        admin.call("VM.set_order", ref := admin.ref("VM", vm.id), 1)
        admin.call("VM.set_shutdown_delay", ref, 180)
        admin.call("Async.host.reboot", stage.record(vm.id)["resident_on"], "shutdown")
        until(lambda: "start" in stage.record(vm.id)["allowed_operations"], what="the VM halts")
        vm.assert_empty_plan()
        with stage.token_session("--role", "vm-admin", "--scope", "tag:team") as vm.session:
            vm.assert_empty_plan()


def test_a_migration_or_a_revert_is_not_undone_and_orphans_no_disk(
    stage: Stage, vm: Managed
) -> None:
    disk = {**SMALL, "sr": stage.uuid("SR", "host1")}
    vm.apply(disks={"0": disk, "1": disk}, host=stage.uuid("host", "host1"), firmware="uefi")
    stage.cli("vm", "migrate", vm.id, "--to", "host2")
    vm.assert_empty_plan()
    assert vm.state["disks"]["1"]["sr"] == stage.uuid("SR", "host2")
    vm.apply(disks={"0": disk, "1": disk | {"size_gib": 2}, "2": SMALL}, power_state="halted")
    stage.admin.run("VTPM.create", ref := stage.admin.ref("VM", vm.id), False)
    stage.admin.run("VM.revert", stage.admin.run("VM.snapshot", ref, "before"))
    vm.assert_empty_plan()


@pytest.mark.nightly
def test_an_imported_vm_keeps_its_disks_after_a_migration_and_a_revert(
    stage: Stage, vm: Managed, image: str
) -> None:
    words = ("vm", "create", "web", "--image", image, "--memory", "256MiB", "--start")
    vm.adopt(stage.cli(*words, "--guest-user", "anna"))
    stage.cli("vm", "migrate", vm.id, "--to", "host2")
    vm.assert_empty_plan()
    snapshot = stage.admin.run("VM.snapshot", stage.admin.ref("VM", vm.id), "before")
    stage.admin.run("VM.revert", snapshot)
    vm.assert_empty_plan()
    vm.apply(disks={"0": SMALL, "2": SMALL})


@pytest.mark.nightly
def test_the_disks_of_a_new_vm_are_on_one_host(stage: Stage, vm: Managed) -> None:
    first, second = stage.uuid("SR", "host1"), stage.uuid("SR", "host2")
    other = Managed(stage.admin, "image", file=str(stage.file), sr=second).apply()
    cases: list[tuple[dict[str, Any], str]] = [
        ({"host": stage.uuid("host", "host2")}, second),
        ({"disks": {"0": {**SMALL, "sr": second}, "1": SMALL}}, second),
        ({"image": other.id}, second),
        ({"image": other.id, "host": stage.uuid("host", "host1")}, first),
        ({"image": stage.uuid("VM", "Small guest")}, first),
    ]
    for change, sr in cases:
        new = Managed(stage.admin, "vm", **vm.config | {"disks": {"0": SMALL, "1": SMALL}})
        assert {x["sr"] for x in new.apply(**change).state["disks"].values()} == {sr}
        new.destroy()
    other.destroy()


@pytest.mark.nightly
def test_a_schedule_decides_the_power_state(stage: Stage, vm: Managed) -> None:
    stage.cli("pool", "set", "time-zone=Europe/Berlin")
    vm.apply(power_state="running", settings={"start-at": "Sun 03:00", "stop-at": "Sun 02:59"})
    stage.cli("vm", "stop", vm.id)
    vm.assert_empty_plan()
    vm.adopt(vm.id)
    vm.apply(name="renamed", allow_reboot=True, cpus=2)
    assert stage.record(vm.id)["power_state"] == "Halted"
    vm.apply(power_state="halted")
    stage.cli("vm", "start", vm.id)
    vm.assert_empty_plan()


def test_an_image_with_a_wrong_checksum_never_exists(stage: Stage) -> None:
    before, (pool,) = stage.census(), stage.admin.call("pool.get_all")
    stage.publish("rocky-9").write_bytes(stage.publish("almalinux-9", "2M").read_bytes())
    # This label is too long for the DNS, so the lookup fails without a query.
    url = f"http://{'a' * 64}.example/disk.raw"

    def assert_refused(error: type[Exception], text: str, **config: str) -> None:
        with pytest.raises(error, match=text):
            Managed(stage.admin, "image", **config).apply()

    assert_refused(ApiError, "checksum", catalog="rocky-9")
    assert_refused(ApiError, "checksum", file=str(stage.file), sha256="0" * 64)
    assert_refused(UsageError, "64 hexadecimal", file=str(stage.file), sha256="")
    assert_refused(UsageError, "needs its checksum", url=url)
    with http_proxy.recording_proxy() as proxy:
        login = {"url": proxy.url, "user": http_proxy.USER, "password": http_proxy.PASSWORD}
        stage.admin.call("pool.set_http_proxy", pool, login)
        try:
            assert_refused(ApiError, "checksum", url=url, sha256=CHECKSUM)
            checksum = hashlib.sha256(http_proxy.CONTENT).hexdigest()
            Managed(stage.admin, "image", url=url, sha256=checksum).apply().destroy()
        finally:
            stage.admin.call("pool.set_http_proxy", pool, {"url": ""})
    stage.await_census(before)


@pytest.mark.nightly
def test_a_read_only_token_lists_the_inventory(stage: Stage, vm: Managed) -> None:
    vm.apply(tags=["shop"], cloud_init={"user": "anna", "address": "192.0.2.9/24"})
    token = stage.cli("token", "create", "--role", "read-only")
    listed = json.loads(stage.cli("--password", token, "inventory", "--list"))
    variables = listed.pop("_meta")["hostvars"]["web"]
    assert listed == {x: {"hosts": ["web"]} for x in ("host_host1", "power_running", "tag_shop")}
    assert variables["ansible_host"] in {"192.0.2.9", *vm.plan()["addresses"]}
    assert variables["ansible_user"] == "anna"
    assert json.loads(stage.cli("inventory", "--host", "web"))["vmpool_uuid"] == vm.id


def test_other_spellings_reach_the_pool_and_cause_no_drift(stage: Stage, vm: Managed) -> None:
    network = stage.admin.call("network.get_uuid", stage.admin.call("network.get_all")[0])
    nic = {"network": network, "mac": "0200.00AB.cd03"}
    vm.config |= {"name": " web ", "tags": ["a "], "nics": {"0": nic}, "power_state": "halted"}
    vm.config["settings"] = {"stop-at": "Sat, Sun 7pm"}
    record = stage.record(vm.apply().id)
    assert (record["name_label"], record["tags"]) == ("web", ["a"])
    assert record["other_config"]["stop-at"] == "Sat,Sun 19:00"
    assert stage.admin.call("VIF.get_MAC", *record["VIFs"]) == "02:00:00:ab:cd:03"
    with pytest.raises(UsageError, match="only spaces"):
        vm.apply(tags=[" "])
