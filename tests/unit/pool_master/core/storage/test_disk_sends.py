"""Hosts send each other disks as qcow2 deltas, and stage those that change an existing disk."""

from pool_master.core.storage.live_disks import LIVE_SNAPSHOT_CAPABILITY
from shared.protocol.storage import ImportDisk
from shared.storage.disk_images import QCOW2_DELTA
from shared.xenapi.refs import NULL
from tests.support.facts import VM, a_pool, vm_created, vm_started
from tests.support.spec import Example, given
from tests.support.storage import OTHER_VDI, VDI, an_sr, vbd_created, vdi_created
from tests.unit.pool_master.core.protection.host_replication.steps import EVERY, THERE, go_on


def two_hosts() -> Example:
    """Return two hosts with local SRs, and a VM with a disk on the first."""
    hosts = a_pool(2, capabilities=(LIVE_SNAPSHOT_CAPABILITY,))
    return given(*hosts, *an_sr(1), *an_sr(2, sr=THERE), vm_created(), vdi_created(), vbd_created())


def test_only_the_first_replica_is_written_while_it_arrives() -> None:
    example = two_hosts().and_given(vm_started())
    actions = go_on(example.when_called("VM.replicate", VM, NULL, THERE, EVERY, 0).then_apply())
    actions += go_on(example.after(EVERY))
    imports = [x for x in actions if isinstance(x, ImportDisk)]
    assert [(x.is_disposable, bool(x.holds)) for x in imports] == [(True, False), (False, True)]
    assert {x.content for x in imports} == {QCOW2_DELTA}


def test_a_copy_into_an_existing_disk_is_staged() -> None:
    example = two_hosts().and_given(vdi_created(OTHER_VDI, SR=THERE))
    actions = go_on(example.when_called("VDI.copy", VDI, NULL, NULL, OTHER_VDI).then_apply())
    assert [x.is_disposable for x in actions if isinstance(x, ImportDisk)] == [False]
