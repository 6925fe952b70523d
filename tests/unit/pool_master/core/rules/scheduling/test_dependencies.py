"""The pool starts a VM when its dependencies respond, and stops it before them."""

from typing import Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import HostBecameUnreachable
from pool_master.core.maintenance.evacuation_steps import decide_evacuations
from pool_master.core.maintenance.failback import decide_returns
from pool_master.core.recovery.restarts import decide_restarts
from pool_master.core.state.evacuation import Evacuation
from pool_master.core.vm.readiness import decide_readiness, port_probe_for
from shared.protocol.requests.metrics import ProbePort
from tests.support.controllers import alerts, context_of, run_until_stable
from tests.support.facts import HOST, HOST_2, a_pool, inventory, vm_started
from tests.support.spec import Example, given
from tests.unit.pool_master.core.ha.restarts import (
    ENABLED,
    POOL_ON,
    PROTECTED,
    started_there,
    vm_ref,
)
from tests.unit.pool_master.core.rules.scheduling.dependent_vms import (
    after_power_failure,
    agent_answers,
    halted,
    runs,
    uuid,
)

WAIT_S: Final = 300
PORT: Final = {"ready-port": "5432"}


def acting(example: Example) -> list[str]:
    """Return the VMs that are being started or stopped, once the leader has done all that it can."""
    run_until_stable(example, decide_restarts, decide_evacuations, decide_returns)
    return sorted(x.config.name_label for x in example.guests.values() if x.current_operations)


def starts(example: Example, name: str) -> None:
    assert acting(example) == [name]
    started_there(example, vm_ref(name))


def port_answers(example: Example, *names: str) -> None:
    vms = [example.vm(vm_ref(name)) for name in names]
    example.record(decide_readiness(example.pool, context_of(example), vms))


def test_only_a_prompt_first_report_of_a_guest_agent_counts_as_the_boot_time() -> None:
    example = given(*a_pool(1), *runs("db"))
    for _ in range(2):
        agent_answers(example.after(40), "db")
    measured_s = example.vm(vm_ref("db")).agent_boot_s
    assert measured_s == pytest.approx(40, abs=2)
    example.and_given(vm_started(vm_ref("db"), incarnation=2))
    agent_answers(example.after(86_400), "db")
    assert example.vm(vm_ref("db")).agent_boot_s == measured_s


def test_a_vm_starts_when_the_guest_agent_of_its_dependency_responds() -> None:
    example = after_power_failure(*runs("app", "db"), *runs("db"))
    starts(example, "db")
    assert acting(example.after(WAIT_S - 1)) == []
    agent_answers(example, "db")
    assert acting(example) == ["app"]


def test_a_vm_with_a_ready_port_is_ready_only_through_that_port() -> None:
    example = after_power_failure(*runs("app", "db"), *runs("db", keys=PORT))
    starts(example, "db")
    agent_answers(example, "db")
    assert acting(example) == []
    port_answers(example, "db")
    assert acting(example) == ["app"]


def test_readiness_from_an_earlier_boot_does_not_count() -> None:
    example = given(*a_pool(1), POOL_ON, *runs("app", "db"), *runs("db", keys=PORT))
    earlier = example.vm(vm_ref("db"))
    port_answers(example, "db")
    example.after(1_000).when_host_reports(inventory(1)).then_apply()
    starts(example, "db")
    assert decide_readiness(example.pool, context_of(example), [earlier]) == []
    assert acting(example) == []


def test_the_wait_for_a_vm_that_is_never_ready_times_out_with_one_alert() -> None:
    example = after_power_failure(*runs("app", "db"), *runs("db", keys={"ready-wait-s": "40"}))
    starts(example, "db")
    port_answers(example.after(39))
    assert (acting(example), alerts(example, "VM_READINESS_TIMEOUT")) == ([], [])
    port_answers(example.after(1))
    assert decide_readiness(example.pool, context_of(example), []) == []
    assert (acting(example), len(alerts(example, "VM_READINESS_TIMEOUT"))) == (["app"], 1)


def test_a_dependency_chain_starts_in_sequence_regardless_of_delays_and_start_order() -> None:
    chain = (*runs("app", "db", order=1), *runs("db", "nas", order=2), *runs("nas", order=3))
    example = after_power_failure(*chain)
    for name in ("nas", "db", "app"):
        starts(example, name)
        assert acting(example.after(WAIT_S - 1)) == []
        example.after(1)


def test_a_needed_vm_that_is_not_started_or_is_deleted_delays_no_start() -> None:
    assert acting(after_power_failure(*runs("app", "db", "gone"), halted("db"))) == ["app"]


def test_the_wait_for_a_vm_on_an_unreachable_host_times_out() -> None:
    example = given(*a_pool(2), POOL_ON, *runs("app", "db"), halted("db"))
    example.and_given(
        vm_started(vm_ref("db"), HOST_2), HostBecameUnreachable(host=HOST_2, evidence="x")
    )
    example.after(1_000).when_host_reports(inventory(1)).then_apply()
    assert acting(example.after(WAIT_S - 1)) == []
    assert acting(example.after(1)) == ["app"]


def test_a_protected_vm_does_not_keep_the_unprotected_one_that_it_needs_from_starting() -> None:
    example = after_power_failure(ENABLED, *runs("app", "db", **PROTECTED), *runs("db"))
    starts(example, "db")
    assert acting(example) == []
    agent_answers(example, "db")
    assert acting(example) == ["app"]


def test_a_dependent_vm_stops_first_and_starts_last_around_a_reboot() -> None:
    example = given(*a_pool(1), *runs("db", order=2), *runs("app", "db", order=1))
    example.when_called("host.shutdown", HOST, "shutdown").then_apply()
    for name in ("app", "db"):
        assert acting(example) == [name]
        (task,) = example.vm(vm_ref(name)).current_operations
        example.record([ev.VmHalted(vm=vm_ref(name), reason="x"), ev.TaskSucceeded(task=task)])
    acting(example)
    (evacuation,) = example.pool.in_flight(Evacuation)
    example.record([ev.TaskSucceeded(task=evacuation), ev.HostEnabled(host=HOST)])
    starts(example, "db")
    assert acting(example.after(WAIT_S - 1)) == []
    agent_answers(example, "db")
    assert acting(example) == ["app"]


@pytest.mark.parametrize("needed", ["app", "db", "nas"])
def test_a_cycle_is_refused(needed: str) -> None:
    example = given(*a_pool(1), halted("app", "db"), halted("db", "nas"), halted("nas"))
    why = f"{uuid(needed)} (dependency cycle: it is this VM, or needs this VM)"
    example.when_called("VM.remove_from_other_config", vm_ref("nas"), "needs").then_apply()
    for method, values in (("set", [{"needs": uuid(needed)}]), ("add_to", ["needs", uuid(needed)])):
        refused = example.when_called(f"VM.{method}_other_config", vm_ref("nas"), *values)
        refused.then_refused("INVALID_VALUE", "other_config:needs", why)


def test_the_vms_of_an_imported_cycle_wait_for_nothing() -> None:
    assert acting(after_power_failure(*runs("a", "b"), *runs("b", "a"))) == ["a", "b"]


def test_the_host_is_asked_for_the_address_that_the_vm_names() -> None:
    example = given(*a_pool(1), *runs("db", keys={**PORT, "ready-address": "192.0.2.7"}))
    assert port_probe_for(example.pool, example.vm(vm_ref("db"))) == ProbePort(
        nics={}, port=5432, is_in_service=True, addresses=("192.0.2.7",)
    )
