"""A pool restored from an old backup accepts its hosts' newer state, without split brain."""

from typing import Any

import pytest

from pool_master.core.apply.ha import INCARNATIONS_SKIPPED
from pool_master.core.log import events as ev
from pool_master.core.log.network_events import NetworkCreated, VifCreated
from pool_master.core.log.subject_events import SubjectCreated
from pool_master.core.reconciler.host_death import decide_host_dead
from pool_master.core.reconciler.restored import decide_pool_restore
from pool_master.core.state.network import NetworkConfig, VifConfig
from pool_master.core.state.subject import SubjectConfig
from shared.protocol.messages import DomainChange, DomainState
from shared.xenapi.enums import PowerState, VmOperation
from shared.xenapi.refs import NULL_HOST, HostRef, NetworkRef, SubjectRef, VifRef
from tests.support.facts import (
    HOST,
    HOST_2,
    HOST_3,
    VM,
    VM_UUID,
    a_pool,
    domain_changed,
    domain_observation,
    inventory,
    operation_accepted,
    running,
    task,
    vm_created,
)
from tests.support.spec import Example, given, request_for


def restored(*events: ev.Event, hosts: int = 2) -> Example:
    """A pool with these hosts and facts, after the restoration of its backup."""
    example = given(*a_pool(hosts), *events)
    return example.and_given(*decide_pool_restore(example.pool))


def reports(example: Example, number: int, *domains: Any, **more: Any) -> Example:
    return example.when_host_reports(
        inventory(number, *domains, **more), number=number
    ).then_apply()


def residence(example: Example) -> tuple[PowerState, HostRef, int]:
    vm = example.vm()
    return vm.power_state, vm.resident_on, vm.incarnation


def test_the_administrator_learns_which_revocations_may_be_undone() -> None:
    config, ref = SubjectConfig(subject_identifier="billing"), SubjectRef("OpaqueRef:billing")
    consumer = SubjectCreated(subject=ref, uuid="u", config=config, is_token=True, is_consumer=True)
    entries = restored(consumer).answer("pool.get_restore_report")
    (text,) = (entry["text"] for entry in entries if entry["kind"] == "security")
    assert "as they were at 2024-04-20 12:00 UTC" in text
    assert "`vmpool token list` (0), `vmpool consumer list` (1)" in text


def test_the_report_names_a_network_of_vms_that_no_host_has() -> None:
    lan = NetworkConfig(name_label="lan", bridge="br0", managed=False)
    network = NetworkCreated(network=NetworkRef("OpaqueRef:lan"), uuid="lan", config=lan)
    config = VifConfig(device="0", network=network.network, VM=VM, MAC="02:00:00:00:00:01")
    vif = VifCreated(vif=VifRef("OpaqueRef:vif"), uuid="vif", config=config)

    def advice(example: Example) -> list[str]:
        return [x["text"] for x in example.answer("pool.get_restore_report") if x["uuid"] == "lan"]

    assert advice(given(*a_pool(1), vm_created(), network, vif)) == []
    assert advice(reports(restored(vm_created(), network, hosts=1), 1)) == []
    (text,) = advice(reports(restored(vm_created(), network, vif, hosts=1), 1))
    assert "`vmpool network bridge --name br0`" in text


def test_a_guest_that_was_started_after_the_backup_is_taken_over() -> None:
    example = reports(restored(vm_created()), 1, domain_observation(incarnation=5))
    assert residence(example) == (PowerState.RUNNING, HOST, 5)


def test_a_guest_that_migrated_after_the_backup_is_where_it_runs_whoever_reports_first() -> None:
    for order in ((1, 2), (2, 1)):
        example = restored(*running())
        for number in order:
            domains = [domain_observation()] if number == 2 else []
            example = reports(example, number, *domains)
        assert residence(example) == (PowerState.RUNNING, HOST_2, 1)
        assert not example.pool.stale_domains


def test_a_guest_that_has_ended_since_is_halted() -> None:
    assert residence(reports(restored(*running()), 1))[:2] == (PowerState.HALTED, NULL_HOST)


def test_of_two_domains_the_newer_one_is_kept_and_the_other_removed() -> None:
    for order in ((1, 2), (2, 1)):
        example = restored(vm_created())
        for number in order:
            example = reports(example, number, domain_observation(incarnation=number + 4))
        # The next inventory finds what the first has left.
        example = reports(example, 1, domain_observation(incarnation=5))
        assert residence(example) == (PowerState.RUNNING, HOST_2, 6)
        assert [(x.host, x.incarnation) for x in example.pool.stale_domains.values()] == [(HOST, 5)]


def test_what_a_host_says_from_before_the_restoration_does_not_count() -> None:
    example = restored(*running())
    example.record([ev.MasterElected(term=9, master="master-1", address="192.0.2.1")])
    example.when_host_reports(inventory(1, term=8)).then()
    example.when_host_reports(domain_changed(DomainChange.POWERED_OFF)).then()
    assert residence(example) == (PowerState.RUNNING, HOST, 1)
    example = reports(example, 1, domain_observation(DomainState.PAUSED), term=9)
    assert residence(example) == (PowerState.PAUSED, HOST, 1)


def test_the_pool_waits_for_every_host_unless_it_is_dead_also_for_one_that_the_backup_has_as_lost() -> (
    None
):
    example = restored(ev.HostDeclaredDead(host=HOST_3, evidence="then"), hosts=3)
    assert example.pool.unconfirmed_hosts == (HOST, HOST_2, HOST_3)
    assert example.pool.may_run_guests(HOST_3)
    example = reports(example, 1)
    example = example.when_lost(HOST_3, "an operator says so").then_apply()
    assert example.pool.unconfirmed_hosts == (HOST_2,)
    assert reports(example, 2).pool.unconfirmed_hosts == ()


def test_hosts_obey_a_restored_pool() -> None:
    """Hosts ignore commands from before they were last declared dead.

    They also ignore starts that are older than the newest one that they have seen.
    """
    example = reports(restored(vm_created(), hosts=1), 1, host_epoch=3)
    assert example.host().lost_count == 3
    example.when(
        request_for("VM.start_on", vm=VM, host=HOST, start_paused=False, force=False)
    ).then_apply()
    number = example._commands
    assert example.operation(number).incarnation > INCARNATIONS_SKIPPED


def test_what_was_under_way_has_ended() -> None:
    example = restored(*running(), operation_accepted(VmOperation.PAUSE))
    assert not example.pool.operations
    assert example.pool.tasks[task(1)].is_finished


def test_a_host_that_is_declared_dead_gets_an_epoch_that_it_cannot_have_had_since_the_backup() -> (
    None
):
    """With its own epoch in a grant, the host would keep or thaw guests that run elsewhere."""
    example = restored(*running())
    example.record(decide_host_dead(example.pool, HOST, "an operator says so"))
    assert example.pool.hosts[HOST].lost_count > 1_000


@pytest.mark.parametrize("restores", [1, 2])
@pytest.mark.parametrize(("seen", "state"), [(1, PowerState.SUSPENDED), (2, PowerState.HALTED)])
def test_a_resume_at_the_time_of_the_backup_counts_if_a_host_has_received_it(
    restores: int, seen: int, state: PowerState
) -> None:
    suspended = (vm_created(), *running(), ev.VmSuspended(vm=VM, image="memory"))
    example = restored(*suspended, operation_accepted(VmOperation.RESUME, incarnation=2))
    for _ in range(1, restores):
        example = example.and_given(*decide_pool_restore(example.pool))
    assert reports(example, 1, incarnations={VM_UUID: seen}).vm().power_state is state
