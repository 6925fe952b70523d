"""A revert of a VM whose disk has left the SR of the snapshot."""

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.rules.storage.disks import disks_of
from tests.support.facts import HOST_2, VM
from tests.support.rewound_pool import LOCAL_SR, RewoundPool
from tests.support.storage import OTHER_VBD, OTHER_VDI, vbd_created, vdi_created


def test_a_revert_deletes_a_moved_disk_on_a_host_that_has_its_sr() -> None:
    pool = RewoundPool()
    snapshot = pool.snapshot()
    pool.call("VDI.pool_migrate", pool.disk().ref, LOCAL_SR, {})
    pool.example.and_given(ev.HostDisabled(host=HOST_2))
    pool.call("VM.revert", snapshot)
    events = (x.event for x in pool.example.log)
    *_, clone, deletion = (x for x in events if isinstance(x, sev.StorageOperationAccepted))
    assert (clone.host != HOST_2, deletion.sr, deletion.host) == (True, LOCAL_SR, HOST_2)


@pytest.mark.parametrize("loss", ["SR.forget", "VDI.destroy", "host.destroy"])
def test_a_snapshot_that_has_lost_its_disk_does_not_take_the_disk_of_the_vm(loss: str) -> None:
    pool = RewoundPool(sr=LOCAL_SR)
    example, snapshot = pool.example, pool.snapshot()
    (vbd,) = disks_of(example.pool, example.vm())
    example.and_given(sev.VbdDestroyed(vbd=vbd.ref), vdi_created(OTHER_VDI))
    example.and_given(vbd_created(OTHER_VBD, vdi=OTHER_VDI))
    if loss == "VDI.destroy":
        pool.call(loss, pool.disk(snapshot).ref)
    else:
        example.when_lost(HOST_2).then_apply()
        pool.call("host.destroy", HOST_2)
    if loss == "SR.forget":
        pool.call(loss, LOCAL_SR)
    pool.start()

    refusal = example.when_called("VM.revert", snapshot).refusal

    assert refusal is not None
    if loss != "host.destroy":
        assert "first detach the VM's disk 0" in refusal.description[1]
        pool.call("VM.hard_shutdown", VM).call("VBD.destroy", OTHER_VBD).call("VM.revert", snapshot)
