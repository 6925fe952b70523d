"""SRs on shared LUNs: their creation, the hosts' connections, and the paths."""

from typing import Any

import pytest

from pool_master.core.apply.storage_operation import SCAN_RETRY_DELAY
from pool_master.core.log import storage_events as sev
from pool_master.core.log.events import HostConditionEnded
from pool_master.core.migration.disk_migration import STORAGE_MIGRATION_CAPABILITY
from pool_master.core.reconciler.storage.luns import decide_plugs
from pool_master.core.reconciler.storage.scans import decide_scans, has_pending_scans
from pool_master.core.rules.storage.luns import attachments
from pool_master.core.state.storage import Pbd, StorageOperationRecord, StorageTask
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.live_disks import LIVE_SNAPSHOT_CAPABILITY
from shared.hardware.host_conditions import Dependency
from shared.protocol import messages
from shared.storage.luns import LunPath
from shared.xenapi.refs import SrRef, derive_ref
from tests.support.controllers import active_alerts
from tests.support.facts import HOST, host_described, host_ref, live_host, vm_created, vm_started
from tests.support.luns import (
    CAPABILITIES,
    ISCSI,
    SCSI_ID,
    a_san_pool,
    initiator,
    san_host,
    san_inventory,
    sr_create,
)
from tests.support.spec import Example, Outcome, given
from tests.support.storage import (
    SR,
    SR_UUID,
    VDI,
    action_of,
    an_sr,
    host_failed,
    host_succeeded,
    record,
    storage_observation,
    vbd_created,
    vdi_created,
)

NO_STORAGE = "PBD_PLUG_FAILED_ON_SERVER_START"
UNREACHABLE = ("SR_BACKEND_FAILURE_141", "", "The portal does not respond", "")


def with_sr(*hosts: int) -> Example:
    return given(*a_san_pool(), *an_sr(*hosts, type="lvmoiscsi", shared=True, device_config=ISCSI))


def finish_plugs(example: Example, error: tuple[str, ...] = ()) -> list[int]:
    """Start the plugs that are due, report the results of all plugs, and return their hosts."""
    example.record(decide_plugs(example.pool, example.next_context("controller")))
    numbers = []
    for operation in list(attachments(example.pool)):
        values: dict[str, Any] = {"command_id": operation.command_id, "task": operation.task}
        values |= {"vm_uuid": "", "incarnation": 0}
        body = (
            messages.CommandFailed(**values, code=error[0], parameters=error[1:])
            if error
            else messages.CommandSucceeded(**values, storage=storage_observation())
        )
        numbers.append(next(n for n in (1, 2, 3) if host_ref(n) == operation.host))
        example.when_host_reports(body, number=numbers[-1]).then_apply()
    return numbers


def pbd_on(example: Example, number: int) -> Pbd:
    (pbd,) = (pbd for pbd in example.pool.pbds.values() if pbd.host == host_ref(number))
    return pbd


def alerts(example: Example, name: str) -> list[str]:
    return [alert.body for alert in active_alerts(example, name)]


def report(example: Example, number: int, **changes: Any) -> Example:
    return example.when_host_reports(san_inventory(number, **changes), number=number).then_apply()


def error_of(outcome: Outcome) -> str:
    assert outcome.refusal is not None
    return " ".join(outcome.refusal.description)


@pytest.mark.parametrize(
    ("sr_type", "config"), [("lvmoiscsi", ISCSI), ("lvmohba", {"SCSIid": SCSI_ID})]
)
def test_all_hosts_plug_a_new_sr_and_only_its_creation_may_erase(
    sr_type: str, config: dict[str, str]
) -> None:
    erasing = {**config, "erase": SCSI_ID}
    example = (
        given(*a_san_pool(3)).when_called("SR.create", *sr_create(erasing, sr_type)).then_apply()
    )
    assert action_of(example, 1).storage.device_config == erasing
    assert (finish_plugs(example), finish_plugs(example), finish_plugs(example)) == (
        [1],
        [2, 3],
        [],
    )
    for pbd in example.pool.pbds.values():
        assert (pbd.currently_attached, pbd.device_config) == (True, config)


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"target": ""}, "SR_BACKEND_FAILURE_95"),
        ({"targetIQN": ""}, "SR_BACKEND_FAILURE_96"),
        ({"SCSIid": ""}, "SR_BACKEND_FAILURE_107"),
        ({"SCSIid": "../sda"}, "INVALID_VALUE SCSIid"),
        ({"target": "san; reboot"}, "INVALID_VALUE target"),
        ({"port": "65536"}, "INVALID_VALUE port"),
        ({"erase": "true"}, "INVALID_VALUE erase"),
        ({"chapuser": "vmpool"}, "INVALID_VALUE chapuser"),
        ({"chapuser": "vmpool", "chappassword": "hidden"}, "INVALID_VALUE chappassword"),
        ({"incoming_chapuser": "san"}, "INVALID_VALUE incoming_chapuser"),
    ],
)
def test_an_invalid_device_config_is_refused(changes: dict[str, str], error: str) -> None:
    found = error_of(given(*a_san_pool()).when_called("SR.create", *sr_create(ISCSI | changes)))
    assert found.startswith(error)
    assert "hidden" not in found


def test_a_lun_belongs_to_one_sr_even_if_erasing_is_requested() -> None:
    again = sr_create({"SCSIid": SCSI_ID, "erase": SCSI_ID}, "lvmohba")
    creating = given(*a_san_pool()).when_called("SR.create", *sr_create(ISCSI)).then_apply()
    for example in (creating, with_sr(1)):
        assert "is part of this pool's SR" in error_of(example.when_called("SR.create", *again))
    other = SrRef(derive_ref("other", "SR"))
    example = with_sr(1).and_given(*an_sr(sr=other, type="lvmoiscsi"))
    pbd = {"host": host_ref(2), "SR": other, "device_config": ISCSI}
    assert "is part of this pool's SR" in error_of(example.when_called("PBD.create", pbd))
    pbd = {"host": host_ref(2), "SR": SR, "device_config": ISCSI | {"SCSIid": "3600other"}}
    assert "SCSIid" in error_of(example.when_called("PBD.create", pbd))


def test_a_host_without_the_capability_is_named_and_connects_after_its_update() -> None:
    old = given(*a_san_pool(), host_described(1))
    assert "does not support" in error_of(old.when_called("SR.create", *sr_create(ISCSI)))
    example = given(*a_san_pool(), host_described(2))
    example.when_called("SR.create", *sr_create(ISCSI)).then_apply()
    assert (finish_plugs(example), finish_plugs(example)) == ([1], [])
    (alert,) = alerts(example, NO_STORAGE)
    assert "does not support SRs of type lvmoiscsi" in alert
    assert decide_plugs(example.pool, example.after(3600).next_context("controller")) == []
    assert "does not support" in error_of(example.when_called("PBD.plug", pbd_on(example, 2).ref))
    assert finish_plugs(report(example, 2)) == [2]
    assert alerts(example, NO_STORAGE) == []


@pytest.mark.parametrize("clone_of", [1, 2])
def test_only_the_first_host_with_an_initiator_name_connects(clone_of: int) -> None:
    example = given(*a_san_pool(3), san_host(3, iscsi_iqn=initiator(clone_of).upper()))
    example.when_called("SR.create", *sr_create(ISCSI)).then_apply()
    assert [finish_plugs(example) for _ in range(3)] == [[1], [2], []]
    (alert,) = alerts(example, NO_STORAGE)
    assert "the same iSCSI initiator name" in alert
    refusal = error_of(example.when_called("PBD.plug", pbd_on(example, 3).ref))
    assert refusal.startswith("SR_BACKEND_FAILURE_70")
    assert finish_plugs(report(example, 3)) == [3]
    assert record(example, "host", host_ref(3))["iscsi_iqn"] == initiator(3)


def test_a_host_that_boots_before_the_san_retries_with_backoff() -> None:
    example = report(with_sr(1, 2), 2, is_first=True, boot_id="second")
    assert not pbd_on(example, 2).currently_attached
    attempts = sum(len(finish_plugs(example.after(10), UNREACHABLE)) for _ in range(360))
    assert 55 < attempts < 65
    (alert,) = alerts(example, NO_STORAGE)
    assert "The portal does not respond" in alert
    assert finish_plugs(example.after(60)) == [2]
    assert pbd_on(example, 2).currently_attached
    assert (alerts(example, NO_STORAGE), finish_plugs(example.after(300))) == ([], [])


def test_the_end_of_a_condition_ends_the_backoff() -> None:
    example = report(with_sr(1, 2), 2, is_first=True, boot_id="second")
    assert finish_plugs(example, UNREACHABLE) == [2]
    assert finish_plugs(example) == []
    ended = HostConditionEnded(host=host_ref(2), dependency=Dependency.PROCESSES, subject="")
    assert finish_plugs(example.and_given(ended)) == [2]


@pytest.mark.parametrize(("attached", "retried"), [((1,), [2]), ((), [])])
def test_a_users_plug_is_retried_if_another_host_uses_the_lun(
    attached: tuple[int, ...], retried: list[int]
) -> None:
    example = with_sr(1, 2)
    for number in {1, 2}.difference(attached):
        example.and_given(sev.PbdDetached(pbd=pbd_on(example, number).ref))
    example.when_called("PBD.plug", pbd_on(example, 2).ref).then_apply()
    assert finish_plugs(example, UNREACHABLE) == [2]
    assert finish_plugs(example.after(300)) == retried


@pytest.mark.parametrize(("code", "is_unknown"), [("SR_BACKEND_FAILURE", True), ("SR_FULL", False)])
def test_the_volumes_of_a_clone_that_an_outage_has_interrupted_are_collected(
    code: str, is_unknown: bool
) -> None:
    example = with_sr(1).and_given(vdi_created()).when_called("VDI.clone", VDI, {}).then_apply()
    host_failed(example, 1, code).then_apply()
    abandoned = [vdi for vdi in example.pool.vdis.values() if vdi.is_incomplete]
    assert (has_pending_scans(example.pool), len(abandoned)) == (is_unknown, 2 * is_unknown)


@pytest.mark.parametrize("is_host_lost", [False, True])
@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("call", [("VDI.snapshot", VDI, {}), ("VDI.copy", VDI, SR)])
def test_the_volume_of_an_interrupted_snapshot_or_copy_does_not_become_a_disk(
    call: tuple[Any, ...], is_running: bool, is_host_lost: bool
) -> None:
    host = san_host(1, capabilities=(*CAPABILITIES, LIVE_SNAPSHOT_CAPABILITY))
    example = with_sr(1).and_given(host, vdi_created(), vm_created(), vbd_created())
    example.and_given(*[vm_started()] * is_running).when_called(*call).then_apply()
    (operation,) = example.pool.in_flight(StorageOperationRecord).values()
    if operation.kind is StorageTask.SNAPSHOT_LIVE:
        host_succeeded(example, 1).then_apply()  # The overlay exists, and has been recorded.
    if is_host_lost:
        example.when_lost(HOST).then_apply()
    else:
        host_failed(example, 1, "SR_BACKEND_FAILURE").then_apply()
    abandoned = [x.location for x in example.pool.vdis.values() if x.is_incomplete]
    assert f"{operation.new_disks[0].uuid}.qcow2" in abandoned


@pytest.mark.parametrize("call", [("VDI.destroy", VDI), ("VDI.resize", VDI, str(64 << 30))])
@pytest.mark.parametrize(("code", "scans"), [("SR_BACKEND_FAILURE", 1), ("VDI_IN_USE", 0)])
def test_the_sr_is_scanned_after_an_outage_has_interrupted_the_change_of_a_volume(
    call: tuple[str, ...], code: str, scans: int
) -> None:
    example = with_sr(1).and_given(vdi_created()).when_called(*call).then_apply()
    host_failed(example, 1, code).then_apply()
    assert not decide_scans(example.pool, example.next_context("scans"))
    example.after(SCAN_RETRY_DELAY.total_seconds())
    assert len(decide_scans(example.pool, example.next_context("scans"))) == scans


@pytest.mark.parametrize(("size", "is_accepted"), [(12 << 20, True), (10 << 20, False)])
def test_a_raw_disk_moves_live_only_if_a_volume_can_have_its_size(
    size: int, is_accepted: bool
) -> None:
    files = SrRef(derive_ref("files", "SR"))
    disk = with_changes(vdi_created(sr=files, virtual_size=size), format="raw")
    host = san_host(1, capabilities=(*CAPABILITIES, STORAGE_MIGRATION_CAPABILITY))
    example = with_sr(1).and_given(host, *an_sr(1, sr=files), disk)
    example.and_given(vm_created(), vbd_created(), vm_started())
    outcome = example.when_called("VDI.pool_migrate", VDI, SR, {})
    assert outcome.refusal is None if is_accepted else "to 12 MiB" in error_of(outcome)


def test_an_unplug_ends_the_retries() -> None:
    example = report(with_sr(1, 2), 2, is_first=True)
    assert pbd_on(example, 2).currently_attached  # Only the agent has restarted.
    assert finish_plugs(example, UNREACHABLE) == [2]
    example.when_called("PBD.unplug", pbd_on(example, 2).ref).then_apply()
    assert finish_plugs(example.after(3600)) == []


def test_a_host_that_joins_during_a_scan_connects_afterwards() -> None:
    example = with_sr(1).when_called("SR.scan", SR).then_apply().and_given(*live_host(3))
    assert finish_plugs(report(example, 3, is_first=True)) == []
    example.when_lost(HOST).then_apply()
    assert finish_plugs(example) == [3]
    assert pbd_on(example, 3).device_config == ISCSI


def test_foreign_keys_may_be_cleared_only_by_the_first_plug() -> None:
    example = given(*a_san_pool())
    introduce: tuple[Any, ...] = ("san", "", "lvmoiscsi", "user", True, {})
    assert "uuid" in error_of(example.when_called("SR.introduce", "", *introduce))
    example.when_called("SR.introduce", SR_UUID, *introduce).then_apply()
    (sr,) = example.pool.srs
    for number in (1, 2):
        pbd = {"host": host_ref(number), "SR": sr, "device_config": ISCSI | {"clear_keys": "true"}}
        example.when_called("PBD.create", pbd).then_apply()
    example.when_called("PBD.plug", pbd_on(example, 1).ref).then_apply()
    assert finish_plugs(example) == [1]
    assert [pbd.device_config for pbd in example.pool.pbds.values()] == [ISCSI, ISCSI]


def paths(*states: bool) -> dict[str, tuple[LunPath, ...]]:
    return {SR_UUID: tuple(LunPath(name=f"p{n}", is_up=is_up) for n, is_up in enumerate(states))}


def test_a_failed_path_is_shown_and_raises_an_alert() -> None:
    example = report(with_sr(1), 1, lun_paths=paths(True, True))
    assert not [alert for alert in example.pool.alerts.values() if "MULTIPATH" in alert.name]
    pbd = record(report(example, 1, lun_paths=paths(True, False)), "PBD", pbd_on(example, 1).ref)
    assert pbd["paths"] == {"p0": True, "p1": False}
    assert pbd["other_config"][f"mpath-{SCSI_ID}"] == "[1, 2]"
    report(example, 1, lun_paths=paths(False, False))
    one, none = alerts(example, "MULTIPATH_PERIODIC_ALERT")
    assert "1 of 2 paths to disks. These paths have failed: p1" in one
    assert "0 of 2 paths" in none
    report(example, 1, lun_paths=paths(True, True))
    assert [x.name for x in example.pool.alerts.values()].count("MULTIPATH_RESTORED") == 1
    example.and_given(sev.PbdDetached(pbd=pbd_on(example, 1).ref))
    assert (pbd_on(example, 1).paths, pbd_on(example, 1).other_config) == ({}, {})


def test_a_path_that_fails_repeatedly_raises_few_alerts() -> None:
    example = with_sr(1)
    for turn in range(40):
        report(example.after(10), 1, lun_paths=paths(True, turn % 2 == 0))
    assert [x.name for x in example.pool.alerts.values()].count("MULTIPATH_PERIODIC_ALERT") == 5
