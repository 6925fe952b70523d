"""A host self-fences only guests that the pool may restart automatically elsewhere.

The other guests may outlive its lease.
"""

from typing import Any, Final

import pytest

from pool_master.core.ha.bindings import (
    are_bindings_current,
    bound_guests,
    decide_unbound,
    is_drained,
    unbound_list_to_send,
)
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import FencingExemptionsChanged, HaEnabled, HostDeathConfirmed
from pool_master.core.reconciler.host_death import decide_declare_dead, decide_power_fenced
from pool_master.core.recovery.restarts import decide_restarts
from pool_master.core.rules.allowed.host_operations import UNREACHABLE
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.task import Operation
from shared.protocol.fencing_exemptions import ALL_VMS
from shared.protocol.messages import DomainChange, DomainState
from shared.xenapi.enums import PowerState, VmOperation
from tests.support.facts import (
    HOST,
    HOST_2,
    OTHER_VM,
    OTHER_VM_UUID,
    POOL,
    VM,
    VM_UUID,
    a_pool,
    domain_changed,
    domain_observation,
    host_ref,
    inventory,
    operation_accepted,
    running,
)
from tests.support.spec import Example, given, request_for
from tests.support.storage import VDI, a_disk

KEEPS_ALL: Final = FencingExemptionsChanged(host=HOST, added=(ALL_VMS,))
PROTECTED: Final[dict[str, Any]] = {"ha_restart_priority": "restart", "ha_always_run": True}


def without_protection() -> Example:
    """High availability is off, and a host runs a VM."""
    return given(*a_pool(), *running(), KEEPS_ALL)


def half_protected() -> Example:
    """A host runs two VMs, of which high availability protects the first."""
    return given(
        *a_pool(),
        HaEnabled(pool=POOL),
        *running(**PROTECTED),
        *running(OTHER_VM),
        FencingExemptionsChanged(host=HOST, added=(OTHER_VM_UUID,)),
    )


def look(example: Example) -> list[ev.Event]:
    """What the leader decides on restarts now."""
    events = decide_restarts(example.pool, example.next_context("restarts"))
    example.record(events)
    return events


def test_an_unprotected_vm_may_keep_running_after_its_host_is_lost() -> None:
    example = without_protection().when_lost(HOST).then_apply()
    assert example.host().is_unreachable
    assert example.vm().power_state is PowerState.RUNNING
    example.when(request_for("VM.power_state_reset", vm=VM)).then_refused(
        "HOST_IS_LIVE", HOST, UNREACHABLE
    )
    example.when_called("host.destroy", HOST).then_refused("HOST_IS_LIVE", HOST, UNREACHABLE)


def test_confirming_that_the_host_is_off_releases_its_vms() -> None:
    example = without_protection().when_lost(HOST).then_apply()
    context = example.next_context("host.declare_dead")
    example.record(decide_declare_dead(example.pool, HOST, "burnt", context))
    assert example.vm().power_state is PowerState.HALTED
    assert not example.pool.may_run_guests(HOST)
    # Should it run on all the same, the host must stop it when it returns.
    assert example.host().unbound == ()
    example.when(request_for("VM.start", vm=VM, start_paused=False, force=False)).then_apply()


def test_a_host_that_ran_nothing_is_lost_for_good() -> None:
    example = without_protection().when_lost(HOST_2).then_apply()
    assert not example.pool.may_run_guests(HOST_2)


def test_only_the_protected_vm_of_a_lost_host_starts_elsewhere() -> None:
    example = half_protected().when_lost(HOST).then_apply()
    assert example.host().survivors == (OTHER_VM,)
    look(example)
    assert example.pool.operations_of(example.vm())[0].host == HOST_2
    assert example.vm(OTHER_VM).resident_on == HOST
    example.when(request_for("VM.power_state_reset", vm=OTHER_VM)).then_refused(
        "HOST_IS_LIVE", HOST, UNREACHABLE
    )


def test_an_operation_on_a_survivor_waits_for_its_host() -> None:
    example = half_protected().when(request_for("VM.hard_shutdown", vm=VM)).then_apply()
    example.when(request_for("VM.hard_shutdown", vm=OTHER_VM)).then_apply()
    example.when_lost(HOST).then_apply()
    assert [operation.vm for operation in example.pool.in_flight(Operation).values()] == [OTHER_VM]


def test_a_survivor_keeps_running_when_its_host_returns() -> None:
    example = half_protected().when_lost(HOST).then_apply()
    survivor = domain_observation(uuid=OTHER_VM_UUID)
    example.when_host_reports(inventory(1, survivor)).then_apply()
    assert example.vm(OTHER_VM).power_state is PowerState.RUNNING
    assert example.host().survivors == ()
    assert example.pool.is_reachable(HOST)


def test_protection_takes_effect_once_the_host_has_confirmed_it() -> None:
    example = without_protection().and_given(HaEnabled(pool=POOL))
    example.when_called("VM.set_ha_restart_priority", VM, "restart").then_apply()
    assert not are_bindings_current(example.pool)
    example.and_given(FencingExemptionsChanged(host=HOST, removed=(ALL_VMS,)))
    assert are_bindings_current(example.pool)


@pytest.mark.parametrize("is_heard_of", [False, True])
def test_a_vm_is_not_started_twice_if_its_host_has_not_confirmed_its_protection(
    *, is_heard_of: bool
) -> None:
    heard = [FencingExemptionsChanged(host=HOST, removed=(ALL_VMS,))] if is_heard_of else []
    facts = [*a_pool(), *running(**PROTECTED), KEEPS_ALL, HaEnabled(pool=POOL), *heard]
    example = given(*facts).when_lost(HOST).then_apply()
    look(example)
    assert (example.vm().resident_on != HOST) == is_heard_of


def test_a_guest_that_its_host_has_killed_starts_again_whatever_its_priority() -> None:
    example = given(*a_pool(), *running())
    off = domain_observation(DomainState.SHUTOFF, ended=DomainChange.FENCED)
    example.when_host_reports(domain_changed(DomainChange.FENCED, off)).then_apply()
    assert example.vm().power_state is PowerState.HALTED
    look(example)
    assert len(example.pool.operations_of(example.vm())) == 1


def test_guests_whose_power_the_pool_has_cut_start_again() -> None:
    example = half_protected()
    context = example.next_context("fenced")
    events = decide_power_fenced(example.pool, HOST, "fence_x: it is off", context)
    example.record(events)
    assert HostDeathConfirmed(host=HOST, evidence="fence_x: it is off") in events
    look(example)
    assert sorted(example.pool.restarts) == sorted((VM, OTHER_VM))


@pytest.mark.parametrize(
    ("confirmed", "removed"), [(None, ()), ((VM_UUID,), ("gone",)), ((), (VM_UUID, "gone"))]
)
def test_an_exemption_is_logged_before_it_is_sent_and_removed_only_after_the_host_has_dropped_it(
    confirmed: tuple[str, ...] | None, removed: tuple[str, ...]
) -> None:
    outdated = FencingExemptionsChanged(
        host=HOST, added=(VM_UUID, "gone"), removed=(OTHER_VM_UUID,)
    )
    example = half_protected().and_given(outdated)
    assert unbound_list_to_send(example.pool, example.host()) == ()
    assert [vm.ref for vm in bound_guests(example.pool, example.host())] == [OTHER_VM]

    (change,) = decide_unbound(example.pool, HOST, confirmed)

    assert change == FencingExemptionsChanged(host=HOST, added=(OTHER_VM_UUID,), removed=removed)
    assert unbound_list_to_send(example.and_given(change).pool, example.host()) == (OTHER_VM_UUID,)
    assert are_bindings_current(example.pool) is (VM_UUID in removed)
    assert decide_unbound(example.pool, HOST, confirmed) == []
    assert decide_unbound(example.pool, host_ref(9), ()) == []
    assert are_bindings_current(without_protection().pool)


@pytest.mark.parametrize("number", [1, 2])
@pytest.mark.parametrize("work", ["stale domain", "arriving guest", "disk"])
def test_a_disabled_host_is_drained_only_without_work_of_its_own(work: str, number: int) -> None:
    host = host_ref(number)
    example = a_disk()
    if work == "stale domain":
        example.and_given(ev.StaleDomainFound(host=host, vm_uuid=VM_UUID, incarnation=1))
    elif work == "arriving guest":
        example.and_given(
            operation_accepted(VmOperation.POOL_MIGRATE, host=HOST_2, destination=host)
        )
    else:
        example.when_called("VDI.destroy", VDI).then_apply()
        (operation,) = example.pool.in_flight(StorageOperationRecord).values()
        host = operation.host
    assert not is_drained(example.pool, example.host())
    example.and_given(ev.HostDisabled(host=HOST))
    assert is_drained(example.pool, example.host()) is (host != HOST)
