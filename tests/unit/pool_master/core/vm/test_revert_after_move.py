"""A revert of a VM whose disk has left the SR of the snapshot."""

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from tests.support.facts import HOST_2
from tests.support.rewound_pool import LOCAL_SR, RewoundPool


def test_a_revert_deletes_a_moved_disk_on_a_host_that_has_its_sr() -> None:
    pool = RewoundPool()
    snapshot = pool.snapshot()
    pool.call("VDI.pool_migrate", pool.disk().ref, LOCAL_SR, {})
    pool.example.and_given(ev.HostDisabled(host=HOST_2))
    pool.call("VM.revert", snapshot)
    events = (x.event for x in pool.example.log)
    *_, clone, deletion = (x for x in events if isinstance(x, sev.StorageOperationAccepted))
    assert (clone.host != HOST_2, deletion.sr, deletion.host) == (True, LOCAL_SR, HOST_2)
