"""After a pool restore, local TPM state still reaches the disks to which it belongs (I47)."""

from pathlib import Path

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log import restore_events as rev
from pool_master.core.log import storage_events as sev
from pool_master.core.protection.host_replication.vtpms import due_vtpm_entries
from pool_master.core.reconciler.restored import decide_pool_restore
from pool_master.core.rules.storage.disks import disks_of, vdi_in
from pool_master.core.state.storage import Vdi
from pool_master.core.state.with_changes import with_changes
from shared.xenapi.refs import NULL, VdiRef, VmRef
from tests.support.facts import HOST, HOST_2, VM
from tests.support.spec import given
from tests.support.storage import VDI, vdi_created
from tests.unit.pool_master.core.protection.host_replication.steps import EVERY, THERE
from tests.unit.pool_master.core.protection.host_replication.two_hosts import HALTED, TwoHosts

FOUND = VdiRef("OpaqueRef:found")


@pytest.fixture
def hosts(tmp_path: Path) -> TwoHosts:
    """The halted VM has the TPM state `new`, and its replica has `old`."""
    hosts = TwoHosts(tmp_path)
    hosts.call("VTPM.create", VM, False)
    hosts.run_guest(b"old")
    hosts.call("VM.replicate", VM, NULL, NULL, EVERY, 0)
    hosts.settle()
    hosts.run_guest(b"new")
    hosts.example.and_given(HALTED)
    return hosts


def back_up(hosts: TwoHosts) -> list[ev.Event]:
    return [recorded.event for recorded in hosts.example.log]


def restore(hosts: TwoHosts, backup: list[ev.Event]) -> None:
    """Restore the pool. Both hosts report, and both SRs are scanned."""
    example = hosts.example = given(*backup).skip_commands(1_000).after(1_000)
    example.record(decide_pool_restore(example.pool))
    for host in (HOST, HOST_2):
        example.and_given(
            ev.HostConfirmedAfterRestore(host=host, lost_count=9), ev.HostBecameLive(host=host)
        )
    example.and_given(*(rev.SrCompared(sr=ref) for ref in example.pool.srs))


def verify(hosts: TwoHosts) -> None:
    """Verify all disks as they are, and let the leader and the hosts handle the TPM state."""
    hosts.example.and_given(rev.VdisVerified(vdis=tuple(hosts.example.pool.vdis)))
    while hosts.copy_state() or hosts.execute_commands():
        pass


def disk_of(hosts: TwoHosts, ref: VmRef) -> Vdi:
    return vdi_in(hosts.example.pool, disks_of(hosts.example.pool, hosts.example.vm(ref))[0])


def fail_over(hosts: TwoHosts) -> VmRef:
    """Fail over while the first host is dead, and return the snapshot with the former disks."""
    former = hosts.replica.ref
    hosts.lose(HOST)
    hosts.call("VM.fail_over", former)
    hosts.copy_state()
    hosts.execute_commands()
    return former


@pytest.mark.parametrize("has_returned", [False, True])
def test_the_former_disks_of_a_failover_get_their_state(
    hosts: TwoHosts, has_returned: bool
) -> None:
    former = fail_over(hosts)
    backup = back_up(hosts)
    if has_returned:
        hosts.example.and_given(ev.HostBecameLive(host=HOST))
        verify(hosts)
    restore(hosts, backup)
    assert not due_vtpm_entries(hosts.example.pool), "the hosts of the disks are not known yet"
    verify(hosts)
    assert (hosts.state_of(VM), hosts.state_of(former)) == (b"old", b"new")
    hosts.assert_no_leftovers()


def test_a_vm_that_has_returned_to_its_former_host_keeps_its_state(hosts: TwoHosts) -> None:
    former = fail_over(hosts)
    backup, uuid = back_up(hosts), hosts.example.vm().uuid
    hosts.stores[HOST].write(uuid, 1 << 30, b"after its return")
    restore(hosts, backup)
    hosts.example.and_given(
        vdi_created(FOUND), sev.VdisSwapped(vdi=disk_of(hosts, VM).ref, other=FOUND)
    )
    verify(hosts)
    assert (hosts.state_of(VM), hosts.state_of(former)) == (b"after its return", b"")


@pytest.mark.parametrize("has_failed_over", [False, True])
def test_a_chosen_replica_brings_its_state(hosts: TwoHosts, has_failed_over: bool) -> None:
    backup, replica = back_up(hosts), hosts.replica.ref
    if has_failed_over:
        fail_over(hosts)
        hosts.run_guest(b"after the failover")
    restore(hosts, backup)
    hosts.call("VDI.choose_image", VDI, disk_of(hosts, replica).ref)
    verify(hosts)
    assert hosts.state_of(VM) == (b"after the failover" if has_failed_over else b"old")
    assert hosts.state_of(replica) == b"new"
    assert hosts.stores[HOST].latest(hosts.example.vm().uuid) == (0, b"")


def test_a_chosen_replica_replaces_no_state_that_the_vm_has_on_its_host(hosts: TwoHosts) -> None:
    replica = hosts.replica
    hosts.stores[HOST_2].write(hosts.example.vm().uuid, 1 << 20, b"after a migration")
    restore(hosts, back_up(hosts))
    hosts.call("VDI.choose_image", VDI, disk_of(hosts, replica.ref).ref)
    verify(hosts)
    assert hosts.state_of(VM) == b"after a migration"
    assert hosts.stores[HOST_2].latest(replica.uuid)[1] == b"old"


def test_a_chosen_replica_from_after_the_backup_brings_its_state(hosts: TwoHosts) -> None:
    backup = back_up(hosts)
    hosts.run_guest(b"of the later replica")
    hosts.example.after(EVERY)
    hosts.settle()
    location = disk_of(hosts, hosts.replica.ref).location
    restore(hosts, backup)
    hosts.example.and_given(with_changes(vdi_created(FOUND, sr=THERE), location=location))
    hosts.call("VDI.choose_image", VDI, FOUND)
    verify(hosts)
    assert hosts.state_of(VM) == b"of the later replica"
