"""TPM state that a failed live migration has left on its source survives other operations (I56)."""

from pathlib import Path
from typing import Any, Final

import pytest

from host_agent.shell.qemu.vtpm_store import VtpmStateMissingError, VtpmStore
from pool_master.core.log import events as ev
from pool_master.core.log.vtpm_events import VtpmCreated, VtpmMoved
from pool_master.core.migration.disk_migration import (
    STORAGE_MIGRATION_CAPABILITY,
    Relocation,
    accept_migrate_send,
)
from pool_master.core.migration.stranded_vtpms import decide_vtpm_recovered, recoverable_vtpms
from pool_master.core.protection.host_replication.vtpms import (
    decide_vtpm_entry,
    due_vtpm_entries,
    pending_vtpm_copy,
)
from pool_master.core.reconciler.commands import plan_commands, plan_stale_removals
from pool_master.core.rules.hardware.vtpms import local_host_of
from pool_master.core.rules.replica_queries import replicas_of
from pool_master.core.rules.storage.disks import disks_of
from pool_master.core.state.task import Operation
from shared.protocol.messages import CommandSucceeded, DomainObservation, DomainState
from shared.protocol.vtpm import LOCAL_VTPM, DiscardVtpm
from shared.xenapi.refs import HostRef, SrRef, VdiRef, VtpmRef, derive_ref
from tests.support.facts import (
    HOST,
    HOST_2,
    HOST_3,
    VM,
    VM_UUID,
    a_pool,
    domain_observation,
    host_ref,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.support.storage import SR, an_sr, vbd_created, vdi_created
from tests.unit.pool_master.core.protection.host_replication.steps import THERE, THIRD, work

LOCAL_SRS: Final = {HOST: SR, HOST_2: THERE, HOST_3: THIRD}
STOPPED: Final = domain_observation(state=DomainState.SHUTOFF)


def running_vm(*replica_srs: SrRef) -> Example:
    """Return a VM with a TPM and a local disk on host 1. Its replicas lack the TPM."""
    example = given(
        *a_pool(3, capabilities=(LOCAL_VTPM, STORAGE_MIGRATION_CAPABILITY)),
        *(x for number, sr in enumerate(LOCAL_SRS.values(), 1) for x in an_sr(number, sr=sr)),
        *(vm_created(), vdi_created(), vbd_created()),
    )
    work(example.when_called("VM.snapshot", VM, "base", []).then_apply())
    (snapshot,) = (vm for vm in example.guests.values() if vm.is_a_snapshot)
    for sr in replica_srs:
        copy = VdiRef(derive_ref(sr, "VDI"))
        copies = {vbd.config.VDI: copy for vbd in disks_of(example.pool, snapshot)}
        example.and_given(vdi_created(copy, SR=sr))
        example.when_called("VM.add_replica", snapshot.ref, "replica", copies).then_apply()
    vtpm = VtpmCreated(vtpm=VtpmRef(derive_ref("tpm", "VTPM")), uuid="tpm", vm=VM)
    return example.and_given(vtpm, vm_started())


def complete_phase(example: Example, observation: DomainObservation | None = None) -> Example:
    (operation,) = example.pool.in_flight(Operation).values()
    report = CommandSucceeded(
        command_id=operation.command_id,
        task=operation.task,
        vm_uuid=VM_UUID,
        incarnation=operation.incarnation,
        observation=observation,
    )
    number = next(x for x in (1, 2, 3) if host_ref(x) == operation.host)
    return example.when_host_reports(report, number=number).then_apply()


def commit_migration(example: Example, host: HostRef = HOST_2) -> Example:
    """Migrate the guest and its disk to `host`, up to the commit point."""
    disks = {vbd.config.VDI: LOCAL_SRS[host] for vbd in disks_of(example.pool, example.vm())}
    request = Relocation(VM, {"host": host}, disks, {}, {}, moves_snapshots=False)
    example.record(accept_migrate_send(example.pool, example.next_context("migration"), request))
    return complete_phase(complete_phase(example))


def recover(example: Example) -> list[HostRef]:
    """Act as the leader, and return the hosts that receive stranded state."""
    found = recoverable_vtpms(example.pool)
    for stranded in found:
        example.record(decide_vtpm_recovered(example.pool, stranded))
    return [stranded.host for stranded in found]


def discarding_hosts(example: Example) -> list[HostRef]:
    removals = (x for x in plan_stale_removals(example.pool) if x[1].vm_uuid == VM_UUID)
    return [host for host, command in removals if isinstance(command.action, DiscardVtpm)]


def fail_over(example: Example, host: HostRef) -> None:
    """Fail over to the replica on `host`, and let all hosts but host 2 hand over TPM state."""
    pool = example.pool
    (replica,) = (x for x in replicas_of(pool, example.vm()) if local_host_of(pool, x) == host)
    example.when_called("VM.fail_over", replica.ref).then_apply()
    for entry in (x for x in due_vtpm_entries(pool) if x.host != HOST_2):
        example.record(decide_vtpm_entry(pool, entry, None, example.next_context("vtpm")))


@pytest.mark.parametrize("hosts", [(HOST, HOST_2), (HOST_2, HOST)])
def test_the_state_follows_the_disks_after_both_hosts_have_died(hosts: tuple[HostRef, ...]) -> None:
    example = commit_migration(running_vm())
    for host in hosts:
        example.when_lost(host).then_apply()
    for host in hosts:
        assert not recover(example)
        example.and_given(ev.HostBecameLive(host=host))
    assert recover(example) == [HOST_2]


@pytest.mark.parametrize("is_running", [False, True])
def test_a_vm_moves_back_only_after_its_state_is_recovered(is_running: bool) -> None:
    """After a failure, the move would delete the only copy, or leave the VM an outdated one."""
    example = complete_phase(commit_migration(running_vm()), STOPPED)
    if is_running:
        example.and_given(vm_started(host=HOST_2, incarnation=2))
    call = ("VM.pool_migrate", VM, HOST, {"move_disks": "true"})
    refusal = example.when_called(*call).refusal
    assert refusal is not None
    assert "from a failed migration" in refusal.parameters[0]
    recover(example)
    example.and_given(ev.StaleDomainRemoved(host=HOST, vm_uuid=VM_UUID, incarnation=0))
    example.when_called(*call).then_apply()


def test_a_second_failed_migration_leaves_no_outdated_state_on_the_first_source() -> None:
    example = complete_phase(commit_migration(running_vm()), STOPPED).when_lost(HOST).then_apply()
    commit_migration(example.and_given(vm_started(host=HOST_2, incarnation=2)), HOST_3)
    example.when_lost(HOST_3).then_apply().and_given(ev.HostBecameLive(host=HOST))
    assert discarding_hosts(example) == [HOST]


def test_a_snapshot_fails_if_it_would_lack_the_state(tmp_path: Path) -> None:
    example = complete_phase(commit_migration(running_vm()), STOPPED)
    example.when_called("VM.snapshot", VM, "snapshot", []).then_apply()
    ((_, command),) = plan_commands(example.pool, example.vm().current_operations)
    action: Any = command.action
    with pytest.raises(VtpmStateMissingError):
        VtpmStore(str(tmp_path)).copy(action.vtpm)


def test_the_removal_of_the_source_names_the_state() -> None:
    example = commit_migration(running_vm()).when_lost(HOST_2).then_apply()

    def lost_states(host: HostRef) -> list[str]:
        losses = example.answer("host.preview_removal", host, "all")
        return [x["ref"] for x in losses if x["kind"] == "tpm"]

    assert (lost_states(HOST), lost_states(HOST_3)) == ([VM], [])


@pytest.mark.parametrize("fails_back", [False, True])
def test_the_disks_that_a_failover_has_left_get_their_state(fails_back: bool) -> None:
    example = commit_migration(running_vm(THIRD, THERE)).when_lost(HOST_2).then_apply()
    fail_over(example, HOST_3)
    assert (recover(example), discarding_hosts(example)) == ([], [])
    example.and_given(ev.HostBecameLive(host=HOST_2))
    if fails_back:
        fail_over(example, HOST_2)
    (stranded,) = recoverable_vtpms(example.pool)
    assert stranded.has_state, "the replica had none, but the former disks had"
    assert recover(example) == [HOST_2]
    assert HOST in discarding_hosts(example)


def former_disks_await_state(example: Example) -> bool:
    """Let host 2 return, and return whether the state must be there for the snapshot's copy."""
    example.and_given(ev.HostBecameLive(host=HOST_2))
    (entry,) = (x for x in due_vtpm_entries(example.pool) if x.host == HOST_2)
    copy = pending_vtpm_copy(example.pool, entry)
    assert copy is not None
    return copy.has_state and not copy.may_be_lost


def test_the_former_disks_do_not_get_the_state_that_has_replaced_theirs_on_the_source() -> None:
    example = commit_migration(running_vm(SR, THIRD)).when_lost(HOST_2).then_apply()
    fail_over(example, HOST)
    fail_over(example.when_lost(HOST).then_apply(), HOST_3)
    assert not former_disks_await_state(example.and_given(ev.HostBecameLive(host=HOST)))
    assert not recover(example)


@pytest.mark.parametrize("loss", ["", "host", "vtpm"])
def test_the_former_disks_wait_for_their_state_only_while_it_can_arrive(loss: str) -> None:
    example = commit_migration(running_vm(THIRD)).when_lost(HOST_2).then_apply()
    fail_over(example, HOST_3)
    if loss == "host":
        example.and_given(ev.HostForgotten(host=HOST))
    elif loss == "vtpm":
        example.when_called("VTPM.destroy", example.vm().VTPMs[0]).then_apply()
    assert former_disks_await_state(example) == (not loss)


def test_the_former_disks_get_their_state_although_the_vm_has_moved_to_a_shared_sr() -> None:
    example = commit_migration(running_vm(THIRD)).when_lost(HOST_2).then_apply()
    fail_over(example, HOST_3)
    moved = VtpmMoved(vtpm=example.vm().VTPMs[0], sr_uuid="shared")
    assert recover(example.and_given(moved, ev.HostBecameLive(host=HOST_2))) == [HOST_2]


def test_the_state_is_deleted_if_the_host_of_the_former_disks_is_removed() -> None:
    example = commit_migration(running_vm(THIRD)).when_lost(HOST_2).then_apply()
    fail_over(example, HOST_3)
    example.and_given(ev.HostForgotten(host=HOST_2))
    assert (recover(example), discarding_hosts(example)) == ([HOST_3], [HOST])
