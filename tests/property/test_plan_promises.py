"""Every VM that the failover plan counts on is restarted after the tolerated host failures.

Each example builds a pool through the API, and lets hosts fail simultaneously or one after another.
The leader's real decisions run on the result. Hosts are simulated only by completing or failing
starts.
"""

from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, Final

import pytest
from hypothesis import event, given, settings
from hypothesis import strategies as st

from pool_master.core.log.ha_events import HostUnresponsive
from pool_master.core.log.vm_group_events import VmGroupsSet
from pool_master.core.rules.capacity.placement import possible_hosts
from shared.settings.definitions import ALLOWED_HOSTS
from shared.xenapi.enums import PlacementPolicy, PowerState, VmOperation
from shared.xenapi.refs import HostRef, VmGroupRef, VmRef, derive
from tests.support import spec
from tests.support.controllers import alerts
from tests.support.facts import GIB, MIB, POOL, a_pool, host_ref, live_host, vm_created
from tests.support.failover_plans import without_exhaustive_simulation
from tests.unit.pool_master.core.ha.restarts import (
    POOL_ON,
    failed_there,
    look,
    memory,
    started_there,
    vm_ref,
)
from tests.unit.pool_master.core.ha.vm_groups import made
from tests.unit.pool_master.core.networks.interfaces import with_vif

POLICIES: Final = (
    PlacementPolicy.ANTI_AFFINITY,
    PlacementPolicy.STRICT_ANTI_AFFINITY,
    PlacementPolicy.AFFINITY,
    PlacementPolicy.STRICT_AFFINITY,
)
FILLERS: Final = 12
ROUND_S: Final = 20
ROUNDS_MAX: Final = 200


@dataclass(frozen=True)
class VmSpec:
    """A running VM. `needs` and the hosts are indexes, modulo the number of VMs or hosts."""

    gib: int
    host: int
    priority: str
    order: int
    start_delay: int
    needs: list[int]
    groups: list[PlacementPolicy]
    prefers: int | None
    blocked: VmOperation | None
    starts_with_host: bool
    is_on_internal_network: bool
    other_hosts: list[int]  # If any, the VM may run only on these and on `host`.


@dataclass(frozen=True)
class Failure:
    """`hosts` fail simultaneously, beginning at the index `first`, `rounds` decisions after the previous failure.

    `is_staggered`: all become unresponsive together, but are declared dead one at a time.
    """

    hosts: int
    first: int
    rounds: int
    is_staggered: bool


def rarely(values: st.SearchStrategy[Any], usual: object, one_in: int) -> st.SearchStrategy[Any]:
    return st.sampled_from(range(one_in)).flatmap(lambda n: values if n == 1 else st.just(usual))


small = st.sampled_from(range(5))
vm_specs = st.builds(
    VmSpec,
    gib=st.sampled_from((1, 2, 3, 4)),
    host=small,
    priority=st.sampled_from(("restart", "best-effort", "restart", "", "restart")),
    order=st.sampled_from((0, 1, 2, -1)),
    start_delay=st.sampled_from((0, 50)),
    needs=st.lists(st.sampled_from(range(10)), max_size=2),
    groups=rarely(st.lists(st.sampled_from(POLICIES), min_size=1, max_size=2, unique=True), [], 3),
    prefers=rarely(small, None, 3),
    blocked=rarely(st.sampled_from((VmOperation.START, VmOperation.START_ON)), None, 20),
    starts_with_host=st.booleans(),
    is_on_internal_network=rarely(st.just(value=True), usual=False, one_in=8),
    other_hosts=rarely(st.lists(st.sampled_from((1, 2, 3)), min_size=1, max_size=2), [], 5),
)
failures = st.builds(
    Failure,
    hosts=st.sampled_from((1, 1, 2)),
    first=small,
    rounds=st.sampled_from((30, 1, 2, 4)),
    is_staggered=st.booleans(),
)


@pytest.fixture(scope="module", params=["simulation", "bound"])
def _each_kind_of_proof(request: pytest.FixtureRequest) -> Iterator[None]:
    with without_exhaustive_simulation() if request.param == "bound" else nullcontext():
        yield


@pytest.mark.usefixtures("_each_kind_of_proof")
@settings(max_examples=min(settings().max_examples, 3_000))  # Each takes about 50 ms.
@given(
    host_gibs=st.lists(st.sampled_from((12, 8, 16, 10)), min_size=3, max_size=5),
    vms=st.lists(vm_specs, min_size=5, max_size=10),
    schedule=st.lists(failures, min_size=3, max_size=3),
    excess=st.sampled_from((0, -1, 0, 1)),
    failed_starts=rarely(st.sampled_from((1, 2, 4)), 0, 3),
)
def test_restarts_deliver_what_the_plan_promises(
    *,
    host_gibs: list[int],
    vms: list[VmSpec],
    schedule: list[Failure],
    excess: int,
    failed_starts: int,
) -> None:
    example = build_pool(host_gibs, vms)
    tolerated = enable_ha(example)
    protected = [vm.ref for vm in example.guests.values() if vm.config.ha_always_run]
    alive, plan, is_exact = [*example.pool.hosts], dict[str, Any](), False
    survivors = max(1, len(alive) - max(1, tolerated + excess))
    for failure in schedule:
        if count := min(failure.hosts, len(alive) - survivors):
            run(example, failure.rounds)
            failed = (2 * alive)[failure.first % len(alive) :][:count]
            alive = [host for host in alive if host not in failed]
            plan = example.answer("pool.ha_compute_vm_failover_plan", failed, [])
            is_exact = fail_hosts(example, failed, is_staggered=failure.is_staggered)
    lost = len(host_gibs) - len(alive)
    if lost >= tolerated:
        # As in XenServer, users may use up the reserve for further failures, so they start last.
        start_fillers(example, "late")
    run(example, ROUNDS_MAX, failed_starts=failed_starts)

    event(f"{lost} lost, tolerated: {lost <= tolerated}")
    if lost <= tolerated:
        assert [vm for vm in protected if example.vm(vm).resident_on not in alive] == []
    for ref, entry in plan.items() if is_exact else ():
        host = example.vm(VmRef(ref)).resident_on
        if "host" in entry:
            assert host in (alive if failed_starts else [entry["host"]])
        elif entry["error_code"] == "OPERATION_BLOCKED":
            assert host not in alive
    if all(example.vm(vm).resident_on in alive for vm in protected):
        assert_unprotected_vms_wait_for_a_reason(example, has_reserve=lost < tolerated)
    assert alerts(example, "INTERNAL_ERROR") == []


def build_pool(host_gibs: list[int], vms: list[VmSpec]) -> spec.Example:
    """Return a pool in which every VM runs that could be started."""
    hosts = [host_ref(number + 1) for number in range(len(host_gibs))]
    example = spec.given(*a_pool(0), POOL_ON, *(made(VmGroupRef(x), x) for x in POLICIES))
    for number, gib in enumerate(host_gibs, start=1):
        total = gib * GIB + 400 * MIB
        example.record(live_host(number, memory_total=total, capabilities=("internal-networks",)))
    example.when_called("network.create", {"name_label": "internal"}).then_apply()
    for number, vm in enumerate(vms):
        ref = create_vm(example, number, vm, hosts)
        for offset in range(len(hosts)):
            host = hosts[(vm.host + offset) % len(hosts)]
            if try_call(example, "VM.start_on", ref, host, *(False, False)):
                started_there(example, ref)
                break
        if vm.blocked:
            example.when_called("VM.add_to_blocked_operations", ref, vm.blocked, "no").then_apply()
    return example


def create_vm(example: spec.Example, number: int, vm: VmSpec, hosts: list[HostRef]) -> VmRef:
    name, ref = f"vm{number}", vm_ref(f"vm{number}")
    needs = dict.fromkeys(derive(f"vm{x % number}", "VM") for x in vm.needs if number)
    keys = {"needs": ",".join(needs), "ready-wait-s": "60", "mac_seed": name}
    if vm.other_hosts:
        others = (hosts[(vm.host + 1 + x % (len(hosts) - 1)) % len(hosts)] for x in vm.other_hosts)
        allowed = dict.fromkeys((hosts[vm.host % len(hosts)], *others))
        keys[ALLOWED_HOSTS.key] = ",".join(example.pool.hosts[x].uuid for x in allowed)
    config = {
        **memory(vm.gib),
        **({} if vm.prefers is None else {"affinity": hosts[vm.prefers % len(hosts)]}),
        "name_label": name,
        "ha_restart_priority": vm.priority,
        "order": vm.order,
        "start_delay": vm.start_delay,
        "other_config": keys | {"auto_poweron": str(vm.starts_with_host).lower()},
    }
    groups = VmGroupsSet(vm=ref, groups=tuple(map(VmGroupRef, vm.groups)))
    example.record([vm_created(ref, derive(name, "VM"), **config), groups])
    if vm.is_on_internal_network:
        with_vif(example, vm=ref)
    return ref


def enable_ha(example: spec.Example) -> int:
    """Tolerate as many failures as possible, use up the spare memory, and return that number."""
    example.when_called("pool.add_to_other_config", POOL, "ha-storm-share", "1").then_apply()
    example.when_called("pool.enable_ha", [], {}).then_apply()
    tolerated = min(3, int(example.answer("pool.ha_compute_max_host_failures_to_tolerate")))
    example.when_called("pool.set_ha_host_failures_to_tolerate", POOL, tolerated).then_apply()
    if tolerated:
        start_fillers(example, "early")
    look(example)
    assert example.pool.record.ha_plan_exists_for == tolerated
    return tolerated


def start_fillers(example: spec.Example, prefix: str) -> None:
    """A user starts as many VMs as the pool accepts. The early ones are best-effort VMs."""
    for number in range(FILLERS):
        name, priority = f"{prefix}{number}", "best-effort" if prefix == "early" else ""
        config = {**memory(4 - number // 3), "ha_restart_priority": priority, "name_label": name}
        example.record([vm_created(vm_ref(name), derive(name, "VM"), **config)])
        if try_call(example, "VM.start", vm_ref(name), *(False, False)):
            started_there(example, vm_ref(name))


def try_call(example: spec.Example, method: str, *arguments: object) -> bool:
    outcome = example.when_called(method, *arguments)
    if outcome.refusal is None:
        outcome.then_apply()
    return outcome.refusal is None


def fail_hosts(example: spec.Example, hosts: list[HostRef], *, is_staggered: bool) -> bool:
    """Declare the hosts dead; return whether that was one step, as the plan's query assumes."""
    is_staggered &= len(hosts) > 1
    if is_staggered:
        example.record([HostUnresponsive(host=host) for host in hosts])
    for host in hosts:
        example.when_lost(host).then_apply()
        if is_staggered:
            run(example, 2)
    look(example)
    return not is_staggered


def run(example: spec.Example, rounds: int, *, failed_starts: int = 0) -> None:
    """Let starts finish and the leader decide, until nothing can change or `rounds` are over.

    The first `failed_starts` starts fail. No VM ever answers, so all waits last to their limits.
    """
    idle = 0
    for _ in range(rounds):
        for vm in example.guests.values():
            host = example.pool.hosts.get(vm.scheduled_to_be_resident_on)
            if host is None or host.is_unresponsive:
                continue
            if failed_starts and vm.config.ha_always_run:
                failed_starts -= 1
                failed_there(example, vm.ref)
            else:
                started_there(example, vm.ref)
        idle = 0 if look(example.after(ROUND_S * 2**idle)) else idle + 1
        if not example.pool.restarts or idle > 5:
            return


def assert_unprotected_vms_wait_for_a_reason(example: spec.Example, *, has_reserve: bool) -> None:
    """An unprotected VM that a host could start is down only to keep a plan, and says so."""
    for restart in example.pool.restarts.values():
        vm = example.vm(restart.vm)
        is_blocked = VmOperation.START in vm.config.blocked_operations
        is_down = vm.power_state is PowerState.HALTED and not restart.is_abandoned
        if is_down and not is_blocked and possible_hosts(example.pool, vm):
            event("an unprotected VM is held back")
            assert has_reserve
            assert restart.is_held_back
