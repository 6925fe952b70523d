"""A VM whose disk has vanished does not pass for a complete one."""

from collections.abc import Sequence
from typing import Any

import pytest

from pool_master.core.explain.reasons import reasons_of
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.rules.replica_queries import replicas_of
from pool_master.core.rules.standing_alerts import OWN_ALERTS_MAX
from pool_master.core.rules.storage.disks import disks_of
from pool_master.core.state.alert import Alert
from pool_master.core.state.lost_disk import LostDisk
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.disk_loss import decide_disk_loss_alerts
from shared.xenapi.enums import VbdMode, VbdType, VmOperation
from shared.xenapi.refs import NULL, SrRef, VbdRef, VdiRef, VmRef, derive, derive_ref
from tests.support.controllers import active_alerts, run_until_stable
from tests.support.facts import HOST, VM, a_pool, vm_created, vm_started
from tests.support.spec import Example, given
from tests.support.storage import (
    SR,
    VDI,
    an_sr,
    pbd_ref,
    plugged_on,
    record,
    vbd_created,
    vdi_created,
)
from tests.unit.pool_master.core.protection.host_replication.steps import go_on, ordered

SAFE_SR = SrRef(derive_ref("safe", "SR"))
SAFE_DISK, NEW_DISK = (VdiRef(derive_ref(name, "VDI")) for name in ("safe", "new"))
SAFE_VBD, NEW_VBD = (VbdRef(derive_ref(name, "VBD")) for name in ("safe", "new"))
STORE = derive("store", "store")
UNPLUGGED = sev.PbdDetached(pbd=pbd_ref(1))
FORGOTTEN = (UNPLUGGED, sev.SrForgotten(sr=SR))
MISSING = sev.VdiMeasured(vdi=VDI, virtual_size=1 << 30, physical_utilisation=0, missing=True)
OTHER_DISK = (
    *an_sr(1, sr=SAFE_SR),
    vdi_created(SAFE_DISK, sr=SAFE_SR),
    vbd_created(SAFE_VBD, vdi=SAFE_DISK, userdevice="1"),
)
LOSSES = {
    "SR forgotten": FORGOTTEN,
    "large SR forgotten in batches": (UNPLUGGED, sev.VdiForgotten(vdi=VDI)),
    "host removed": (ev.HostForgotten(host=HOST),),
    "last PBD destroyed": (UNPLUGGED, sev.PbdDestroyed(pbd=pbd_ref(1))),
    "not found by a scan": (MISSING,),
}
each_loss = pytest.mark.parametrize("loss", LOSSES.values(), ids=LOSSES)


def a_vm(*events: ev.Event, **settings: Any) -> Example:
    """A VM with the disk `data` on host 1, and a second disk in a shared SR."""
    return given(
        *a_pool(2),
        *an_sr(1),
        *an_sr(1, 2, sr=SAFE_SR),
        vm_created(**settings),
        vdi_created(name_label="data"),
        vbd_created(),
        vdi_created(SAFE_DISK, sr=SAFE_SR),
        vbd_created(SAFE_VBD, vdi=SAFE_DISK, userdevice="1"),
        *events,
    )


def lost(example: Example) -> Any:
    return record(example, "VM", VM)["lost_disks"]


def loss_alerts(example: Example) -> list[Alert]:
    run_until_stable(example, decide_disk_loss_alerts)
    return active_alerts(example, "VM_DISK_LOST")


@each_loss
def test_the_vm_has_an_alert_and_does_not_start_until_the_loss_is_accepted(
    loss: Sequence[ev.Event],
) -> None:
    example = a_vm(*loss)
    (alert,) = loss_alerts(example)
    assert "vm has lost the disk 0 (data" in alert.body
    assert lost(example) == {"0": "data"}
    refusal = str(example.when_called("VM.start", VM, False, False).refusal)
    assert "accept-disk-loss" in refusal or "VDI_MISSING" in refusal

    example.when_called("VM.accept_disk_loss", VM, ["0"]).then_apply()

    assert (lost(example), loss_alerts(example)) == ({}, [])
    assert example.when_called("VM.start", VM, False, False).then_apply().vm().current_operations


def test_why_does_not_promise_a_start() -> None:
    assert "accept-disk-loss" in reasons_of(a_vm(*FORGOTTEN).pool, VM)[0].advice


def test_a_vm_that_is_restored_with_its_loss_has_the_alert() -> None:
    disk = LostDisk(userdevice="0", name="data", image="")
    example = given(*a_pool(1), with_changes(vm_created(), lost_disks=(disk,)))
    assert (lost(example), len(loss_alerts(example))) == ({"0": "data"}, 1)


@each_loss
def test_a_backup_takes_the_other_disks(loss: Sequence[ev.Event]) -> None:
    example = a_vm(*loss)
    example.when_called("VM.create_working_snapshot", VM, "backup", STORE).then_apply()
    (operation,) = example.pool.in_flight(StorageOperationRecord).values()
    assert [disk.source for disk in operation.new_disks] == [SAFE_DISK]


@each_loss
def test_no_replica_without_the_disk_replaces_the_one_in_another_pool(
    loss: Sequence[ev.Event],
) -> None:
    example = a_vm(*loss).when_called("VM.replicate_to_pool", VM, "attic", 900, [1]).then_apply()
    call = example.when_called("VM.create_working_snapshot", VM, "site_replication", "attic")
    assert "has lost the disk 0" in str(call.refusal)


def test_a_vm_with_a_forgotten_disk_is_neither_cloned_nor_exported() -> None:
    allowed = set(record(a_vm(*FORGOTTEN), "VM", VM)["allowed_operations"])
    assert not allowed & {"start", "start_on", "clone", "copy", "export", "migrate_send"}
    assert {"destroy", "snapshot"} <= allowed


@pytest.mark.parametrize(
    "events",
    [
        [UNPLUGGED],
        [sev.VdiDestroyed(vdi=VDI)],
        [sev.VdiForgotten(vdi=VDI)],
        [MISSING, with_changes(MISSING, missing=False)],
        [ev.HostForgotten(host=HOST), *plugged_on(2)],
    ],
    ids=["unplugged", "destroyed", "forgotten on purpose", "found again", "SR connected again"],
)
def test_a_disk_that_is_there_or_was_removed_on_purpose_is_not_lost(
    events: Sequence[ev.Event],
) -> None:
    assert lost(a_vm(*events)) == {}


def test_a_cd_does_not_count() -> None:
    drive = vbd_created(type=VbdType.CD, mode=VbdMode.RO)
    example = given(*a_pool(1), *an_sr(1), vm_created(), vdi_created(), drive, *FORGOTTEN)
    assert lost(example) == {}


def test_only_the_same_disk_ends_the_loss_when_it_is_attached() -> None:
    example = a_vm(*FORGOTTEN, vdi_created(NEW_DISK, sr=SAFE_SR))
    assert lost(example.and_given(vbd_created(NEW_VBD, vdi=NEW_DISK))) == {"0": "data"}
    example.and_given(*an_sr(1), vdi_created(), vbd_created(userdevice="2"))
    assert lost(example) == {}


@pytest.mark.parametrize("other_disks", [(), OTHER_DISK], ids=["one disk", "two disks"])
def test_the_replica_of_a_forgotten_disk_is_kept_and_returns_with_a_failover(
    other_disks: Sequence[ev.Event],
) -> None:
    example = ordered().and_given(ev.VmHalted(vm=VM, reason="shut down"), *other_disks)
    go_on(example)
    (replica,) = replicas_of(example.pool, example.vm())
    copy = disks_of(example.pool, replica)[0].config.VDI
    example.after(1).when_called("VM.replicate", VM, NULL).then_apply().and_given(*FORGOTTEN)
    go_on(example)
    assert [x.ref for x in replicas_of(example.pool, example.vm())] == [replica.ref]

    example.when_called("VM.fail_over", replica.ref).then_apply()
    go_on(example)

    assert copy in [vbd.config.VDI for vbd in disks_of(example.pool, example.vm())]
    assert lost(example) == {}


def test_a_start_in_the_log_of_an_earlier_release_has_ended_the_loss() -> None:
    assert lost(a_vm(*FORGOTTEN, vm_started())) == {}


def test_the_acceptance_is_refused_for_another_disk_and_for_a_protected_vm() -> None:
    a_vm(*FORGOTTEN).when_called("VM.accept_disk_loss", VM, ["1"]).then_refused(
        "INVALID_VALUE", "userdevices", "1"
    )
    protected = a_vm(*FORGOTTEN, blocked_operations={VmOperation.DESTROY: "keep"})
    protected.when_called("VM.accept_disk_loss", VM, ["0"]).then_refused(
        "OPERATION_BLOCKED", VM, "keep"
    )


def test_a_dismissed_alert_returns() -> None:
    example = a_vm(*FORGOTTEN)
    example.when_called("message.destroy", loss_alerts(example)[0].ref).then_apply()
    assert len(loss_alerts(example)) == 1


def test_the_loss_of_a_large_sr_names_every_vm_in_few_alerts() -> None:
    example, names = given(*a_pool(1), *an_sr(1)), [f"web{x:03}" for x in range(200)]
    for name in names:
        vm, vdi = VmRef(derive_ref(name, "VM")), VdiRef(derive_ref(name, "VDI"))
        vbd = vbd_created(VbdRef(derive_ref(name, "VBD")), vm=vm, vdi=vdi)
        example.and_given(
            vm_created(vm, derive(name, "VM"), name_label=name), vdi_created(vdi), vbd
        )
    alerts = loss_alerts(example.and_given(*FORGOTTEN))
    assert len(alerts) <= OWN_ALERTS_MAX + 16
    assert all(any(name in alert.body for alert in alerts) for name in names)
