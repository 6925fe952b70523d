"""Local TPM state accompanies the disks of replicas and failovers, and leaves no copy behind."""

from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.qemu.vtpm_store import GENERATIONS_PER_INCARNATION
from pool_master.core.devices.vtpm import decide_vtpm_written
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.protection.host_replication.vtpms import (
    decide_vtpm_entry,
    due_vtpm_entries,
)
from pool_master.core.reconciler.commands import (
    fail_awaiting_operations,
    plan_all_commands,
    plan_commands,
)
from pool_master.core.recovery.restarts import decide_restarts
from pool_master.core.rules.hardware.vtpms import local_host_of
from pool_master.core.rules.replica_queries import replicas_of
from pool_master.core.rules.storage.disks import disks_of
from pool_master.core.state.protection.host_replication import CopyingReplication
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import NULL
from tests.support.facts import HOST, HOST_2, POOL, VM
from tests.support.storage import VDI, an_sr
from tests.unit.pool_master.core.protection.host_replication.steps import (
    EVERY,
    THERE,
    THIRD,
)
from tests.unit.pool_master.core.protection.host_replication.two_hosts import (
    HALTED,
    TwoHosts,
)

ERROR: Final = OperationNotAllowed("the host cannot access the VTPM's state")
# A replica is complete after fewer steps than this.
CYCLE_STEPS: Final = 10


@pytest.fixture
def hosts(tmp_path: Path) -> TwoHosts:
    """The VM runs, and has a replica with the TPM state `old`. The TPM has changed since."""
    hosts = TwoHosts(tmp_path)
    hosts.call("VTPM.create", VM, False)
    hosts.run_guest(b"old")
    hosts.call("VM.replicate", VM, NULL, NULL, EVERY, 0)
    hosts.settle()
    hosts.run_guest(b"new")
    return hosts


def test_a_replica_has_the_state_of_its_snapshot_and_not_a_later_one(hosts: TwoHosts) -> None:
    first = hosts.replica
    assert hosts.state_of(first.ref) == b"old"
    hosts.example.after(EVERY)
    for _ in range(4):
        hosts.advance()
    assert hosts.replica == first
    hosts.run_guest(b"after the snapshot")
    for _ in range(CYCLE_STEPS - 5):
        hosts.advance()
    assert hosts.state_of(hosts.replica.ref) == b"new"
    hosts.settle()
    assert first.ref not in hosts.example.pool.vms
    hosts.assert_no_leftovers()


@pytest.mark.parametrize("steps", range(CYCLE_STEPS))
def test_a_failover_at_any_step_finds_disks_and_state_of_one_instant(
    hosts: TwoHosts, steps: int
) -> None:
    first = hosts.replica
    hosts.example.after(EVERY)
    for _ in range(steps):
        hosts.advance()
    hosts.copy_state(is_recorded=False)
    hosts.lose(HOST)
    hosts.settle()
    replica = hosts.replica
    hosts.call("VM.fail_over", replica.ref)
    hosts.settle()
    assert local_host_of(hosts.example.pool, hosts.example.vm()) == HOST_2
    assert hosts.state_of(VM) == (b"old" if replica.ref == first.ref else b"new")

    hosts.run_guest(b"after the failover")
    hosts.example.after(EVERY).and_given(ev.HostBecameLive(host=HOST))
    hosts.settle()
    assert hosts.state_of(replica.ref) == b"new", "the former disks keep their TPM state"
    assert hosts.state_of(hosts.replica.ref) == b"after the failover"
    hosts.assert_no_leftovers()


def test_high_availability_starts_the_vm_only_after_its_state_has_arrived(hosts: TwoHosts) -> None:
    example = hosts.example.and_given(
        ev.FieldSet(object_class="VM", ref=VM, field="ha_restart_priority", value="restart"),
        ev.FieldSet(object_class="VM", ref=VM, field="ha_always_run", value=True),
        ev.HaEnabled(pool=POOL),
    )
    hosts.lose(HOST)
    example.and_given(*decide_restarts(example.pool, example.next_context("restart")))
    assert example.vm().current_operations
    assert not plan_commands(example.pool, example.vm().current_operations)
    hosts.settle()
    assert hosts.state_of(VM) == b"old"
    example.and_given(*decide_restarts(example.pool, example.next_context("restart")))
    ((host, start),) = plan_commands(example.pool, example.vm().current_operations)
    assert (host, start.incarnation) == (HOST_2, 2)


def test_a_start_waits_for_state_that_it_can_supersede(hosts: TwoHosts) -> None:
    example = hosts.example
    hosts.call("VM.stop_replication", VM, False)
    hosts.settle()
    hosts.lose(HOST)
    hosts.call("VM.fail_over", hosts.replica.ref)
    hosts.call("VM.start", VM, False, False)
    assert not plan_all_commands(example.pool)
    hosts.copy_state()
    ((host, start),) = plan_commands(example.pool, example.vm().current_operations)
    generation, state = hosts.stores[host].latest(start.vm_uuid)
    assert state == b"old"
    assert generation < start.incarnation * GENERATIONS_PER_INCARNATION


def test_a_vm_on_the_host_of_its_replica_reverts_instead_of_failing_over(hosts: TwoHosts) -> None:
    hosts.call("VM.stop_replication", VM, False)
    hosts.settle()
    moved = ev.FieldSet(object_class="VDI", ref=VDI, field="SR", value=THERE)
    refusal = (
        hosts.example.and_given(HALTED, moved)
        .when_called("VM.fail_over", hosts.replica.ref)
        .refusal
    )
    assert refusal is not None
    assert "revert to the snapshot" in refusal.parameters[0]
    hosts.call("VM.revert", hosts.replica.ref)
    hosts.settle()
    assert hosts.state_of(VM) == b"old"


def test_a_start_fails_with_the_reason_if_the_state_cannot_be_copied(hosts: TwoHosts) -> None:
    example, pool = hosts.example, hosts.example.pool
    hosts.call("VM.stop_replication", VM, False)
    hosts.settle()
    hosts.lose(HOST)
    hosts.call("VM.fail_over", hosts.replica.ref)
    hosts.call("VM.start", VM, False, False)
    (task,), (entry,) = example.vm().current_operations, due_vtpm_entries(pool)
    context = example.next_context("vtpm")
    assert not decide_vtpm_entry(pool, entry, ERROR, context), "the only copy must stay"
    example.and_given(*fail_awaiting_operations(pool, entry, ERROR, context))
    assert pool.tasks[task].error_info == tuple(ERROR.description)
    hosts.settle()
    assert hosts.state_of(VM) == b"old"


def test_a_failed_copy_keeps_the_last_replica_and_is_repeated(hosts: TwoHosts) -> None:
    example, first = hosts.example.after(EVERY), hosts.replica
    while not (entries := due_vtpm_entries(example.pool)):
        assert hosts.advance()
    context = example.next_context("vtpm")
    example.and_given(*decide_vtpm_entry(example.pool, entries[0], ERROR, context))
    hosts.settle()
    replication = example.vm().replication
    assert isinstance(replication, CopyingReplication)
    assert "cannot access" in replication.error
    assert hosts.replica == first
    example.after(EVERY / 2)
    hosts.settle()
    assert hosts.state_of(hosts.replica.ref) == b"new"
    hosts.assert_no_leftovers()


def test_an_immediate_failback_does_not_overwrite_the_state_that_the_vm_has_left(
    hosts: TwoHosts,
) -> None:
    example, first = hosts.example.and_given(HALTED), hosts.replica
    hosts.call("VM.fail_over", first.ref)
    (left,) = (x for x in due_vtpm_entries(example.pool) if x.host == HOST)
    del example.pool.stale_domains[left.key]  # Host 1 cannot copy it for now.
    hosts.settle()
    example.pool.stale_domains[left.key] = left
    hosts.call("VM.fail_over", hosts.replica.ref)
    assert [x.heir for x in due_vtpm_entries(example.pool) if x.host == HOST] == [first.ref]
    hosts.copy_state()
    hosts.settle()
    assert (hosts.state_of(VM), hosts.state_of(first.ref)) == (b"old", b"new")
    hosts.assert_no_leftovers()


@pytest.mark.parametrize("steps", range(CYCLE_STEPS))
@pytest.mark.parametrize("method", ["VM.stop_replication", "VM.destroy"])
def test_no_state_outlives_its_replica(hosts: TwoHosts, method: str, steps: int) -> None:
    example = hosts.example.after(EVERY)
    for _ in range(steps):
        hosts.advance()
    hosts.copy_state(is_recorded=False)
    while example.vm().current_operations:
        hosts.execute_commands()
    example.and_given(HALTED)
    hosts.call(method, VM, *([True] if method == "VM.stop_replication" else []))
    example.after(8 * 86_400)
    hosts.settle()
    assert [x.VM for x in example.pool.vtpms.values()] == [VM] * (method != "VM.destroy")
    hosts.assert_no_leftovers()


def test_a_client_that_deletes_the_disks_first_leaves_no_state(hosts: TwoHosts) -> None:
    replica = hosts.replica
    hosts.call("VM.stop_replication", VM, False)
    hosts.settle()
    hosts.example.and_given(
        *(sev.VbdDestroyed(vbd=x.ref) for x in disks_of(hosts.example.pool, replica))
    )
    hosts.call("VM.destroy", replica.ref)
    hosts.settle()
    hosts.assert_no_leftovers()


def test_a_revert_to_the_former_disks_takes_their_state_along(hosts: TwoHosts) -> None:
    former = hosts.replica
    hosts.example.and_given(HALTED)
    hosts.call("VM.fail_over", former.ref)
    assert hosts.example.when_called("VM.revert", former.ref).refusal is not None
    hosts.settle()
    hosts.call("VM.revert", former.ref)
    hosts.settle()
    assert local_host_of(hosts.example.pool, hosts.example.vm()) == HOST
    assert hosts.state_of(VM) == b"new"
    hosts.assert_no_leftovers()


def test_a_replica_that_loses_its_tpm_is_no_longer_a_replica(hosts: TwoHosts) -> None:
    hosts.call("VTPM.destroy", hosts.replica.VTPMs[0])
    assert not replicas_of(hosts.example.pool, hosts.example.vm())


def test_a_new_tpm_or_new_state_of_a_halted_vm_is_replicated(tmp_path: Path) -> None:
    hosts = TwoHosts(tmp_path)
    example = hosts.example
    hosts.call("VM.replicate", VM, NULL, NULL, EVERY, 0)
    hosts.settle()
    example.after(1)
    hosts.call("VTPM.create", VM, False)
    hosts.settle()
    assert hosts.replica.VTPMs
    hosts.stores[HOST].write(example.vm().uuid, 1, b"restored")
    context = example.after(1).next_context("set_contents")
    example.and_given(*decide_vtpm_written(example.pool, example.vm().VTPMs[0], context))
    hosts.settle()
    assert hosts.state_of(hosts.replica.ref) == b"restored"


def test_a_failover_to_a_replica_from_before_the_tpm_empties_it_and_keeps_its_state(
    tmp_path: Path,
) -> None:
    hosts = TwoHosts(tmp_path)
    example = hosts.example
    hosts.call("VM.replicate", VM, NULL, NULL, 0, 0)
    hosts.settle()
    hosts.call("VTPM.create", VM, False)
    hosts.run_guest(b"new")
    example.and_given(HALTED)
    former, (vtpm,) = hosts.replica, example.vm().VTPMs
    outcome = example.when_called("VM.fail_over", former.ref)
    assert any("the TPM is now empty" in getattr(x, "body", "") for x in outcome.events)
    outcome.then_apply()
    hosts.settle()
    assert not example.pool.vtpms[vtpm].has_state
    assert (hosts.state_of(VM), hosts.state_of(former.ref)) == (b"", b"new")
    hosts.assert_no_leftovers()


@pytest.mark.parametrize("is_shared", [False, True])
def test_the_replica_of_local_state_needs_a_local_sr_of_another_host(
    hosts: TwoHosts, is_shared: bool
) -> None:
    hosts.example.and_given(*an_sr(2 if is_shared else 1, sr=THIRD))
    if is_shared:
        shared = ev.FieldSet(object_class="SR", ref=THIRD, field="shared", value=True)
        hosts.example.and_given(shared)
    refusal = hosts.example.when_called("VM.replicate", VM, NULL, THIRD, EVERY, 0).refusal
    assert refusal is not None
    assert "choose a local SR of another host" in refusal.parameters[0]
