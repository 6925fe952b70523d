"""VM.resize: live growth, pending changes, and their effect on reservations and the failover plan."""

from dataclasses import replace
from typing import Any, Final

import pytest
from hypothesis import given as given_any
from hypothesis import settings
from hypothesis import strategies as st
from msgspec import structs

from pool_master.core.api.guards.authorization import decide_authorized
from pool_master.core.log import events as ev
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.rules.capacity.placement import (
    committed_memory,
    guaranteed_memory,
    memory_needed,
)
from pool_master.core.rules.hardware.sizes import memory_limit, vcpus_limit
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state.size import VmSize
from shared.protocol.hotplug import ADDRESS_BITS, HOTPLUG
from shared.protocol.messages import GrowDomain, RestartDomain, SetDomainVcpus, StartDomain
from shared.xenapi.enums import PowerState, Role, VmOperation
from shared.xenapi.errors import PermissionDenied
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    MIB,
    OTHER_VM,
    POOL,
    VM,
    a_pool,
    config,
    domain_observation,
    inventory,
    paused,
    running,
)
from tests.support.spec import Example, bind, given
from tests.unit.pool_master.core.ha.restarts import ENABLED, PROTECTED, begun, look, memory

CAPABILITIES: Final = (HOTPLUG,)
PLATFORM: Final = {"hardware-version": "2"}
OLD: Final[dict[str, Any]] = {**memory(2), "VCPUs_max": 1}
NEW: Final[dict[str, Any]] = {**OLD, "platform": PLATFORM}
HALTED: Final = ev.VmHalted(vm=VM, reason="stopped")
ONE_FAILURE: Final = ev.FieldSet(
    object_class="pool", ref=POOL, field="ha_host_failures_to_tolerate", value=1
)


def a_guest(*facts: ev.Event, hosts: int = 1, **changes: Any) -> Example:
    """Return a pool of 8 GiB hosts, of which the first runs a VM with 2 GiB and 1 VCPU."""
    return given(*a_pool(hosts, capabilities=CAPABILITIES), *running(**NEW | changes), *facts)


def pending(gib: int = 0, vcpus: int = 0) -> ev.Event:
    return ev.VmPendingSizeSet(vm=VM, size=VmSize(memory=gib * GIB, vcpus=vcpus))


def action_of(example: Example) -> Any:
    ((_, command),) = plan_all_commands(example.pool)
    return command.action


def size_of(example: Example) -> tuple[float, int, dict[str, str]]:
    """Return the VM's memory in GiB, its VCPUs, and its pending changes."""
    vm = example.vm().config
    return vm.memory_static_max / GIB, vm.VCPUs_max, example.answer("VM.get_pending_changes", VM)


def has_alert(example: Example) -> bool:
    alerts = example.answer("message.get_all_records").values()
    return "VM_RESIZE_POSTPONED" in str(alerts)


def test_memory_is_reserved_before_it_is_plugged_and_recorded_afterwards() -> None:
    example = a_guest(*running(OTHER_VM, **memory(3)), ev.VmHalted(vm=OTHER_VM, reason="stopped"))
    example.when_called("VM.resize", VM, 6 * GIB, 2).then_apply()
    assert action_of(example) == GrowDomain(memory=6 * GIB, vcpus=2)
    assert example.vm().config.memory_static_max == 2 * GIB
    reserved = committed_memory(example.pool, HOST)
    example.when_called("VM.start", OTHER_VM, False, False).then_refused(
        "HOST_NOT_ENOUGH_FREE_MEMORY",
        str(memory_needed(example.vm(OTHER_VM))),
        str(8 * GIB - reserved),
    )
    example.when_done(1, domain_observation(memory_size=6 * GIB, vcpus=2)).then_apply()
    assert size_of(example) == (6, 2, {})
    assert committed_memory(example.pool, HOST) == reserved


def test_the_part_that_the_host_did_not_plug_in_stays_pending_and_is_not_reserved() -> None:
    example = a_guest().when_called("VM.resize", VM, 6 * GIB, 2).then_apply()
    example.when_done(1, domain_observation(memory_size=2 * GIB, vcpus=2)).then_apply()
    assert size_of(example) == (2, 2, {"memory": str(6 * GIB)})
    assert guaranteed_memory(example.vm()) == 2 * GIB
    assert example.answer("VM.get_requires_reboot", VM)


def test_growth_whose_report_was_lost_is_recorded_from_the_inventory() -> None:
    example = a_guest().when_called("VM.resize", VM, 6 * GIB, 2).then_apply()
    example.when_failed(
        1, "INTERNAL_ERROR", "timeout", observation=domain_observation()
    ).then_apply()
    for claimed, expected in ((9, 2), (6, 6)):  # The host has only 8 GiB.
        seen = domain_observation(memory_size=claimed * GIB, vcpus=2)
        example.when_host_reports(inventory(1, seen, capabilities=CAPABILITIES)).then_apply()
        assert size_of(example)[:2] == (expected, 2)
    assert size_of(example)[2] == {}


@pytest.mark.parametrize(
    ("facts", "gib", "reason"),
    [
        ([*a_pool(1, capabilities=CAPABILITIES), *running(**NEW)], 1, "cannot be removed"),
        ([*a_pool(1, capabilities=CAPABILITIES), *running(**OLD)], 4, "upgrade-hardware"),
        ([*a_pool(1, capabilities=CAPABILITIES), *paused(**NEW)], 4, "paused"),
        ([*a_pool(1), *running(**OLD)], 4, "does not support"),
    ],
)
def test_a_change_that_cannot_be_live_is_pending_until_it_is_withdrawn(
    facts: list[ev.Event], gib: int, reason: str
) -> None:
    example = given(*facts)
    outcome = example.when_called("VM.resize", VM, gib * GIB, 0)
    assert reason in str(outcome.events[-1])
    outcome.then_apply()
    assert size_of(example) == (2, 1, {"memory": str(gib * GIB)})
    assert not plan_all_commands(example.pool)
    example.when_called("VM.cancel_pending_changes", VM).then_apply()
    assert size_of(example) == (2, 1, {})


@pytest.mark.parametrize(
    ("size", "changes", "code"),
    [
        ((9 * GIB, 0), {}, "HOST_NOT_ENOUGH_FREE_MEMORY"),
        ((0, 9), {}, "HOST_NOT_ENOUGH_PCPUS"),
        ((6 * GIB, 0), PROTECTED, "HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN"),
        ((1, 0), {}, "MEMORY_CONSTRAINT_VIOLATION"),
        ((0, 0), {}, "INVALID_VALUE"),
        (
            (GIB, 0),
            {"blocked_operations": {VmOperation.CHANGING_STATIC_RANGE: "no"}},
            "OPERATION_BLOCKED",
        ),
    ],
)
def test_an_impossible_size_is_refused(
    size: tuple[int, int], changes: dict[str, Any], code: str
) -> None:
    facts = ENABLED, ONE_FAILURE, *running(OTHER_VM, HOST_2, **memory(4))
    refusal = a_guest(*facts, hosts=2, **changes).when_called("VM.resize", VM, *size).refusal
    assert refusal is not None
    assert refusal.code == code


def test_vcpus_are_compared_with_the_guest_and_not_with_the_setting_for_its_next_start() -> None:
    example = a_guest(VCPUs_max=4).when_called("VM.set_VCPUs_at_startup", VM, 4).then_apply()
    example.when_called("VM.resize", VM, 0, 4).then_apply()
    assert action_of(example) == GrowDomain(vcpus=4)
    example.when_done(2, domain_observation(vcpus=4)).then_apply()
    example.when_called("VM.set_VCPUs_at_startup", VM, 1).then_apply()
    example.when_called("VM.resize", VM, 0, 2).then_apply()
    assert not plan_all_commands(example.pool)
    assert size_of(example) == (2, 4, {"VCPUs": "2"})


def test_a_host_without_hotplug_still_adds_vcpus_up_to_the_maximum() -> None:
    example = given(*a_pool(1), *running(VCPUs_max=2, **memory(2)))
    example.when_called("VM.resize", VM, 0, 2).then_apply()
    assert action_of(example) == SetDomainVcpus(vcpus=2)
    example.when_done(1, domain_observation(vcpus=2)).then_apply()
    assert size_of(example) == (2, 2, {})
    example.when_called("VM.resize", VM, 0, 3).then_apply()
    assert not plan_all_commands(example.pool)


def test_more_memory_for_a_ballooned_guest_is_not_called_a_removal() -> None:
    example = a_guest(memory_static_max=4 * GIB, memory_dynamic_max=2 * GIB)
    assert "balloon" in str(example.when_called("VM.resize", VM, 3 * GIB, 0).events[-1])


def test_a_reboot_keeps_the_old_size_until_the_new_domain_runs() -> None:
    example = a_guest(pending(1, 2)).when_called("VM.clean_reboot", VM).then_apply()
    assert action_of(example).config.memory_static_max == GIB
    assert guaranteed_memory(example.vm()) == 2 * GIB
    example.when_failed(
        1, "VM_SHUTDOWN_TIMEOUT", VM, "1", observation=domain_observation()
    ).then_apply()
    assert size_of(example)[:2] == (2, 1)
    example.when_called("VM.hard_reboot", VM).then_apply()
    seen = domain_observation(incarnation=action_of(example).config.incarnation, domid=8)
    example.when_done(3, seen).then_apply()
    assert size_of(example) == (1, 2, {})


@pytest.mark.parametrize("method", ["start", "clean_reboot"])
def test_a_pending_size_that_would_break_the_plan_is_postponed(method: str) -> None:
    facts = ENABLED, ONE_FAILURE, pending(6), *running(OTHER_VM, HOST_2, **memory(4))
    example = a_guest(*facts, hosts=2, **PROTECTED)
    if method == "start":
        example.and_given(HALTED).when_called("VM.start", VM, False, False).then_apply()
    else:
        example.when_called("VM.clean_reboot", VM).then_apply()
    assert action_of(example).config.memory_static_max == 2 * GIB
    assert size_of(example) == (2, 1, {"memory": str(6 * GIB)})
    assert has_alert(example)


def test_a_failover_ignores_the_pending_size() -> None:
    facts = ENABLED, pending(6), *running(OTHER_VM, HOST_2, **memory(4))
    example = a_guest(*facts, hosts=2, **PROTECTED).after(1_000).when_lost(HOST).then_apply()
    assert begun(look(example)) == {VM: HOST_2}
    assert size_of(example) == (2, 1, {"memory": str(6 * GIB)})


@pytest.mark.parametrize(("gib", "expected"), [(6, 6), (9, 2)])
def test_a_scheduled_start_applies_a_pending_size_that_fits(gib: int, expected: int) -> None:
    due = ev.VmRestartScheduled(vm=VM, cause=RestartCause.SCHEDULE, is_unconditional=True)
    example = a_guest(pending(gib), HALTED, due)
    assert begun(look(example)) == {VM: HOST}
    assert size_of(example)[0] == expected


def test_a_scheduled_start_that_had_to_wait_applies_the_pending_size() -> None:
    due = ev.VmRestartScheduled(vm=VM, cause=RestartCause.SCHEDULE, is_unconditional=True)
    example = a_guest(pending(6), HALTED, due, ev.HostDisabled(host=HOST))
    assert begun(look(example)) == {}
    assert begun(look(example.and_given(ev.HostEnabled(host=HOST)))) == {VM: HOST}
    assert size_of(example)[0] == 6


def test_a_xenapi_setter_replaces_the_pending_value() -> None:
    example = a_guest(pending(6, 2), HALTED).when_called("VM.set_memory", VM, 3 * GIB).then_apply()
    assert size_of(example) == (3, 1, {"VCPUs": "2"})


def test_a_vm_operator_applies_a_pending_size_that_a_vm_admin_could_not_request() -> None:
    example = a_guest(pending(6), HALTED)

    def call_as(role: Role, method: str, *values: Any) -> list[ev.Event]:
        context, (api_method, request) = example.next_context(method), bind(method, *values)
        context = replace(context, actor=structs.replace(context.actor, role=role))
        return decide_authorized(
            example.pool, context, api_method=api_method, request=request, values=values
        )

    with pytest.raises(PermissionDenied):
        call_as(Role.VM_ADMIN, "VM.resize", VM, 6 * GIB, 0)
    with pytest.raises(PermissionDenied):
        call_as(Role.VM_ADMIN, "VM.cancel_pending_changes", VM)
    example.record(call_as(Role.VM_OPERATOR, "VM.start", VM, False, False))
    assert size_of(example) == (6, 1, {})


def test_headroom_excludes_no_host_and_is_not_reserved() -> None:
    example = given(*a_pool(1, capabilities=CAPABILITIES, cpu_count=1), *running(**NEW), HALTED)
    domain = action_of(example.when_called("VM.start", VM, False, False).then_apply()).config
    assert (domain.memory_limit, domain.vcpus_limit) == (32 * GIB, 16)
    assert guaranteed_memory(example.vm()) == domain.memory_static_max == 2 * GIB


@pytest.mark.parametrize(
    ("size", "bits", "platform", "limits"),
    [
        (64 * MIB, "46", PLATFORM, (0, 16)),
        (64 * GIB, "46", PLATFORM, (236, 16)),
        (4 * GIB, "36", PLATFORM, (12, 16)),
        (16 * GIB, "36", PLATFORM, (0, 16)),
        (GIB, "²", {**PLATFORM, "cores-per-socket": "3"}, (16, 15)),
        (GIB, "46", {**PLATFORM, "acpi": "false"}, (0, 0)),
        (GIB, "46", {}, (0, 0)),
    ],
)
def test_headroom_fits_the_guest_and_the_smallest_cpu(
    size: int, bits: str, platform: dict[str, str], limits: tuple[int, int]
) -> None:
    host, vm = a_guest().host(), config(memory_static_max=size, platform=platform)
    hosts = host, structs.replace(host, cpu_info={ADDRESS_BITS: bits})
    assert (memory_limit(vm, hosts) / GIB, vcpus_limit(vm)) == limits


CALLS: Final = st.one_of(
    st.tuples(st.just("VM.resize"), st.just(VM), st.integers(1, 7).map(GIB.__mul__), st.just(0)),
    st.tuples(
        st.sampled_from(["VM.clean_reboot", "VM.hard_reboot", "VM.hard_shutdown"]), st.just(VM)
    ),
    st.tuples(st.just("VM.start"), st.sampled_from([VM, OTHER_VM]), st.just(False), st.just(False)),
    st.just(("VM.cancel_pending_changes", VM)),
)


@given_any(
    steps=st.lists(
        st.one_of(CALLS, CALLS, st.sampled_from(["run", "run", "fail", "report"])), max_size=25
    )
)
@settings(max_examples=100)
def test_a_guest_never_has_more_memory_than_its_host_reserves(steps: list[Any]) -> None:
    """I8, with a host that executes commands some time before it reports their results."""
    example = a_guest(*running(OTHER_VM, **memory(3)), ev.VmHalted(vm=OTHER_VM, reason="stopped"))
    domain, results, numbers = (
        domain_observation(memory_size=2 * GIB),
        list[Any](),
        dict[str, int](),
    )
    executed = set[str]()
    for step in steps:
        commands = (x for _, x in plan_all_commands(example.pool) if x.task not in executed)
        command = next(
            (x for x in commands if x.vm_uuid == domain.vm_uuid and x.task in numbers), None
        )
        if isinstance(step, tuple):
            outcome = example.when_called(*step)
            if outcome.refusal is None:
                tasks = (x.task for x in outcome.events if isinstance(x, ev.OperationAccepted))
                numbers |= dict.fromkeys(tasks, example._commands)
                outcome.then_apply()
        elif step == "report" and results:
            task, is_done, seen = results.pop(0)
            if task in example.pool.operations and is_done:
                example.when_done(numbers[task], seen).then_apply()
            elif task in example.pool.operations:
                example.when_failed(numbers[task], "INTERNAL_ERROR", observation=seen).then_apply()
        elif step != "report" and command is not None:
            domain = _after(domain, command.action) if step == "run" else domain
            executed.add(command.task)
            results.append((command.task, step == "run", domain if domain.memory_size else None))
        vm = example.vm()
        is_counted = vm.power_state is PowerState.RUNNING or vm.scheduled_to_be_resident_on == HOST
        assert domain.memory_size <= (guaranteed_memory(vm) if is_counted else 0)
        reserved = sum(memory_needed(example.pool.vms[x]) for x in example.pool.residents_of(HOST))
        assert committed_memory(example.pool, HOST) == reserved <= 8 * GIB


def _after(domain: Any, action: object) -> Any:
    """Return the domain after its host has executed an action. A stopped domain has no memory."""
    if isinstance(action, GrowDomain):
        return structs.replace(domain, memory_size=domain.memory_size and action.memory)
    if isinstance(action, StartDomain | RestartDomain):
        new = action.config
        return domain_observation(incarnation=new.incarnation, memory_size=new.memory_static_max)
    return structs.replace(domain, memory_size=0)


def test_the_failover_plan_counts_growth_that_is_in_progress() -> None:
    other = running(OTHER_VM, HOST_2, **NEW | PROTECTED)
    example = a_guest(ENABLED, ONE_FAILURE, *other, hosts=2, **PROTECTED)
    assert example.when_called("VM.resize", OTHER_VM, 4 * GIB, 0).refusal is None
    example.when_called("VM.resize", VM, 4 * GIB, 0).then_apply()
    example.when_called("VM.resize", OTHER_VM, 4 * GIB, 0).then_refused(
        "HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN"
    )
