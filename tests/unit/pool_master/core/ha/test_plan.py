"""The failover planner and its guard: guarantees, refusals and what-if queries."""

from typing import Any, Final

import pytest

from pool_master.core.apply.transaction import Transaction
from pool_master.core.ha import planner, storage_loss
from pool_master.core.ha.plan_bound import PlanBound
from pool_master.core.ha.planner import Layout, guest_of, layout_of, max_failures, plan_exists
from pool_master.core.log import events as ev
from pool_master.core.rules.scheduling.scheduler import Guest, HostCapacity, place_all
from pool_master.core.schema.streaming import VMS_PER_STEP, finish
from shared.xenapi.enums import VbdType
from shared.xenapi.refs import HostRef, SrRef, VmRef, derive, derive_ref
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    MASTER,
    MIB,
    OTHER_VM,
    OTHER_VM_UUID,
    POOL,
    VM,
    a_pool,
    host_described,
    host_ref,
    memory_overcommit_set,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, bind, given, request_for
from tests.support.storage import OTHER_VBD, OTHER_VDI, SR, an_sr, pbd_ref, vbd_created, vdi_created

ENABLED: Final = ev.HaEnabled(pool=POOL)


def memory(mib: int) -> dict[str, Any]:
    names = ("memory_static_max", "memory_dynamic_max", "memory_dynamic_min")
    return dict.fromkeys(names, mib * MIB)


def guests(number: int, host: int, mib: int = 1800, *, is_protected: bool = True) -> list[ev.Event]:
    """So many running VMs on that host."""
    events: list[ev.Event] = []
    for each in range(number):
        name = f"vm{host}-{each}-{mib}"
        vm = VmRef(derive_ref(name, "VM"))
        wish = {"ha_restart_priority": "restart", "ha_always_run": True} if is_protected else {}
        events.append(vm_created(vm, derive(name, "VM"), **memory(mib), **wish))
        events.append(vm_started(vm, host_ref(host)))
    return events


def tolerating(failures: int, *facts: ev.Event, hosts: int = 3) -> Example:
    """A pool with high availability that is to bear so many failures; hosts have 8 GiB, four VMs of 1800 MiB each."""
    example = given(*a_pool(hosts), *facts)
    example.when_called("pool.set_ha_host_failures_to_tolerate", POOL, str(failures)).then_apply()
    return example.when_called("pool.enable_ha", [], {}).then_apply()


def test_a_pool_tolerates_as_many_failures_as_the_remaining_capacity_allows() -> None:
    example = given(*a_pool(3), *guests(4, 1), *guests(2, 2), *guests(2, 3))
    ask = "pool.ha_compute_max_host_failures_to_tolerate"
    assert example.answer(ask) == 1
    assert example.answer("pool.ha_failover_plan_exists", "1")
    assert not example.answer("pool.ha_failover_plan_exists", "2")
    example.and_given(*guests(1, 2, 1801))
    assert example.answer(ask) == 0


@pytest.mark.parametrize(("kind", "borne"), [(VbdType.CD, 1), (VbdType.DISK, 0)])
def test_a_local_cd_does_not_tie_a_vm_to_its_host_in_the_plan(kind: VbdType, borne: int) -> None:
    """The restart ejects a CD that is lost with the host; a disk cannot be left behind."""
    vm = next(x.vm for x in guests(1, 1) if isinstance(x, ev.VmStarted))
    shared = [*an_sr(1, 2), vdi_created(), *guests(1, 1), vbd_created(vm=vm)]
    own = SrRef(derive_ref("own", "SR"))
    there = vbd_created(OTHER_VBD, vm=vm, vdi=OTHER_VDI, userdevice="1", type=kind)
    example = given(*a_pool(2), *shared, *an_sr(1, sr=own), vdi_created(OTHER_VDI, sr=own), there)
    assert example.answer("pool.ha_compute_max_host_failures_to_tolerate") == borne


def test_the_last_host_may_fail_only_in_a_pool_without_protected_vms() -> None:
    assert max_failures(layout_of(given(*a_pool(3), *guests(1, 1)).pool)) == 2
    assert max_failures(layout_of(given(*a_pool(3)).pool)) == 3
    assert max_failures(layout_of(given(*a_pool(1), *guests(1, 1)).pool)) == 0


def test_the_plan_counts_maximum_memory_including_unprotected_vms() -> None:
    example = given(*a_pool(2), *guests(2, 1), *guests(3, 2, is_protected=False))
    assert example.answer("pool.ha_compute_max_host_failures_to_tolerate") == 0


def test_a_host_that_accepts_no_vms_can_fail_but_is_no_failover_target() -> None:
    example = given(*a_pool(3), *guests(4, 1), ev.HostDisabled(host=HOST_2))
    assert example.answer("pool.ha_compute_max_host_failures_to_tolerate") == 1
    example.and_given(ev.HostDisabled(host=host_ref(3)))
    assert example.answer("pool.ha_compute_max_host_failures_to_tolerate") == 0


def test_a_packing_is_found_where_biggest_first_finds_none() -> None:
    hosts = [HostRef("a"), HostRef("b")]
    everywhere = frozenset(hosts)
    sizes = [4, 4, 3, 3, 3, 3]
    items = [Guest(VmRef(f"{n}"), size, everywhere) for n, size in enumerate(sizes)]
    places = place_all(items, HostCapacity({hosts[0]: 8, hosts[1]: 12}))
    assert places is not None
    for host, room in ((hosts[0], 8), (hosts[1], 12)):
        assert sum(item.need for item in items if places[item.vm] == host) <= room


def test_a_vm_that_may_boot_on_few_hosts_is_only_placed_there() -> None:
    near, far = HostRef("near"), HostRef("far")
    picky = Guest(VmRef("picky"), 5, frozenset({near}))
    guests = {near: (), far: (picky,)}
    assert plan_exists(Layout(HostCapacity({near: 5, far: 50}), guests), 1)
    assert not plan_exists(Layout(HostCapacity({near: 4, far: 50}), guests), 1)


def test_large_pools_are_planned_with_the_slot_bound() -> None:
    hosts = [HostRef(f"h{n}") for n in range(32)]
    everywhere = frozenset(hosts)
    layout = Layout(
        capacity=HostCapacity(dict.fromkeys(hosts, 40)),
        guests={
            host: tuple(Guest(VmRef(f"{host}/{n}"), 4, everywhere) for n in range(20))
            for host in hosts
        },
    )
    assert plan_exists(layout, 5)
    assert max_failures(layout) == 32 * 10 // (20 + 10)


def test_the_pool_record_shows_the_plan_and_overcommitment() -> None:
    example = tolerating(1, *guests(4, 1))
    record = example.pool.record
    assert (record.ha_plan_exists_for, record.ha_overcommitted) == (1, False)
    example.when_called("pool.set_ha_allow_overcommit", POOL, True).then_apply()
    example.when_called("pool.set_ha_host_failures_to_tolerate", POOL, "3").then_apply()
    record = example.pool.record
    assert (record.ha_plan_exists_for, record.ha_overcommitted) == (2, True)


def test_a_start_that_would_break_the_plan_is_refused() -> None:
    full = [*guests(4, 1), *guests(4, 2)]
    new = vm_created(VM, **memory(1800))
    example = tolerating(1, *full, new)
    start = request_for("VM.start", vm=VM, start_paused=False, force=False)
    example.when(start).then_refused("HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN")
    example.when_called("VM.start_on", VM, host_ref(3), False, False).then_refused(
        "HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN"
    )
    example.when_called("pool.set_ha_allow_overcommit", POOL, True).then_apply()
    example.when(start).then_apply()


def test_a_pool_without_a_plan_has_no_overcommit_protection() -> None:
    example = tolerating(1, *guests(4, 1), vm_created(VM, **memory(1800)), hosts=1)
    assert example.pool.record.ha_overcommitted
    example.when_called("host.disable", HOST, True).then_apply()


@pytest.mark.parametrize("failures", [0, 1])
def test_a_migration_is_checked_against_its_final_placement(failures: int) -> None:
    # Host 2 alone has the room for host 3's VM, and would not have it any more.
    example = tolerating(
        failures,
        *guests(1, 1, 1000),
        *guests(1, 1, 6600, is_protected=False),
        *guests(1, 2, 5000, is_protected=False),
        *guests(1, 3, 3000),
    )
    vm = next(iter(example.guests))
    there = example.when_called("VM.pool_migrate", vm, HOST_2, {})
    if failures:
        there.then_refused("HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN")
    else:
        there.then_apply()


def test_disabling_a_host_and_protecting_a_vm_are_guarded() -> None:
    example = tolerating(
        1,
        *guests(4, 1, 1700),
        *guests(1, 2, 6000, is_protected=False),
        *guests(1, 2, 1700),
        *guests(1, 3, 800, is_protected=False),
    )
    example.when_called("host.disable", host_ref(3), True).then_refused(
        "HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN"
    )
    big = next(vm for vm in example.pool.vms.values() if vm.config.memory_static_max > 5 * GIB)
    example.when_called("VM.set_ha_restart_priority", big.ref, "restart").then_refused(
        "HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN"
    )


def test_taking_storage_from_the_host_that_a_vm_would_go_to_is_guarded() -> None:
    vm = next(x.vm for x in guests(1, 1) if isinstance(x, ev.VmStarted))
    disk = [*an_sr(1, 2), vdi_created(), *guests(1, 1), vbd_created(vm=vm)]
    example = tolerating(1, *disk, hosts=2)
    unplugged = example.when_called("PBD.unplug", pbd_ref(2))
    unplugged.then_refused("HA_CONSTRAINT_VIOLATION_SR_NOT_SHARED", SR)
    example.and_given(ev.HaDisabled(pool=POOL)).when_called("PBD.unplug", pbd_ref(2)).then_apply()


@pytest.mark.parametrize(
    ("method", "mib"),
    [
        ("set_memory", (5000,)),
        ("set_memory_limits", (16, 5000, 5000, 5000)),
    ],
)
def test_more_memory_for_a_vm_that_is_to_run_is_guarded(method: str, mib: tuple[int, ...]) -> None:
    """Halted, it is owed a restart."""
    halted = vm_created(VM, **memory(1000), ha_restart_priority="restart", ha_always_run=True)
    others = [*guests(1, 1, 4000), *guests(1, 2, 4000, is_protected=False)]
    example = tolerating(1, *others, halted)
    values = [size * MIB for size in mib]
    example.when_called(f"VM.{method}", VM, *values).then_refused(
        "HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN"
    )
    example.when_called("VM.set_memory_static_max", VM, 2000 * MIB).then_apply()
    example.when_called("VM.set_ha_always_run", VM, False).then_apply()
    example.when_called(f"VM.{method}", VM, *values).then_apply()


def test_overcommitted_memory_counts_by_its_minimum_which_is_guarded_while_the_vm_runs() -> None:
    wide = {"memory_static_max": 7000 * MIB, "memory_dynamic_max": 7000 * MIB}
    wish = {"ha_restart_priority": "restart", "ha_always_run": True}
    small = vm_created(VM, **{**memory(1000), **wide, **wish})
    trusted = small, memory_overcommit_set(7000 * MIB), vm_started(host=HOST_2)
    example = tolerating(1, *guests(1, 1, 4000), *trusted, hosts=2)
    assert example.pool.record.ha_plan_exists_for == 1
    example.when_called("VM.set_memory_overcommit", VM, 0).then_refused(
        "HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN"
    )
    example.when_called("VM.set_memory_dynamic_min", VM, 5000 * MIB).then_refused(
        "HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN"
    )
    example.when_called("VM.set_memory_dynamic_min", VM, 2000 * MIB).then_apply()


def test_tolerating_more_failures_requires_a_plan() -> None:
    example = tolerating(1, *guests(4, 1))
    ask = "pool.set_ha_host_failures_to_tolerate"
    example.when_called(ask, POOL, "3").then_refused("HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN")
    example.when_called(ask, POOL, "2").then_apply()
    example.when_called(ask, POOL, "-1").then_refused(
        "INVALID_VALUE", "ha_host_failures_to_tolerate", "-1 (the range is 0 to 1000 hosts)"
    )
    assert example.pool.record.ha_plan_exists_for == 2


def test_a_simulated_host_failure_gives_a_host_for_each_protected_vm() -> None:
    example = given(
        *a_pool(2), *guests(2, 1), *guests(1, 1, 700, is_protected=False), *guests(3, 2)
    )
    before = dict(example.pool.vms)
    plan = example.answer("pool.ha_compute_vm_failover_plan", [HOST], [])
    assert sorted(plan.values(), key=str) == [
        {"error_code": "HOST_NOT_ENOUGH_FREE_MEMORY"},
        {"host": HOST_2, "reason": "no other host can take it"},
    ]
    assert dict(example.pool.vms) == before
    assert example.pool.may_run_guests(HOST)


def test_a_simulated_vm_failure_frees_its_memory() -> None:
    example = given(*a_pool(2), *guests(4, 1), *guests(4, 2))
    one = next(iter(example.guests))
    (place,) = example.answer("pool.ha_compute_vm_failover_plan", [], [one]).values()
    assert place["host"] == HOST


def test_a_simulated_failure_requires_existing_vms_and_hosts() -> None:
    example = given(*a_pool(2), vm_created(OTHER_VM, OTHER_VM_UUID))
    plan = example.answer("pool.ha_compute_vm_failover_plan", [], [OTHER_VM])
    assert list(plan) == [OTHER_VM]


def test_a_hypothetical_configuration_counts_the_vms_it_names_alone() -> None:
    example = given(*a_pool(3), *guests(4, 1), *guests(4, 2), *guests(3, 3))
    ask = "pool.ha_compute_hypothetical_max_host_failures_to_tolerate"
    assert example.answer(ask, {}) == 3
    one = next(iter(example.guests))
    assert example.answer(ask, {one: "restart"}) == 1
    everyone = dict.fromkeys(example.guests, "restart")
    assert example.answer(ask, everyone) == 0


@pytest.mark.parametrize(
    "fact",
    [
        ev.HostDisabled(host=HOST_2),
        ev.HostDeclaredDead(host=HOST_2, evidence="gone"),
        ev.FieldSet(object_class="VM", ref=VM, field="VCPUs_max", value=9),
        host_described(2, cpu_count=1),
        ev.HostForgotten(host=HOST_2),
    ],
    ids=lambda fact: type(fact).__name__,
)
def test_the_cache_of_eligible_hosts_is_invalidated(fact: ev.Event) -> None:
    facts = [*a_pool(3), vm_created()]
    example = given(*facts)
    before = guest_of(example.pool, example.vm()).may_boot_on
    fiction = Transaction(example.pool, term=1, now_us=0)
    fiction.record([fact], actor=MASTER, command_id="", cause="what if")
    tried = guest_of(fiction.pool, fiction.pool.vms[VM]).may_boot_on
    assert tried != before
    assert guest_of(example.pool, example.vm()).may_boot_on == before
    example.and_given(fact)
    assert guest_of(example.pool, example.vm()).may_boot_on == tried


@pytest.fixture(scope="module")
def crowded() -> Example:
    """Many hosts with six protected VMs each."""
    return given(*a_pool(60), *(x for host in range(1, 61) for x in guests(6, host, 1024)))


@pytest.mark.parametrize(
    "name", ["failover_plan_exists", "compute_vm_failover_plan", "compute_storage_loss_exceptions"]
)
def test_a_query_handles_a_limited_number_of_vms_per_step(
    crowded: Example, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    counts = [0]

    def count(owner: Any, attribute: str) -> None:
        def counted(*arguments: Any) -> Any:
            counts[-1] += 1
            return function(*arguments)

        function = getattr(owner, attribute)
        monkeypatch.setattr(owner, attribute, counted)

    count(HostCapacity, "best_for")
    count(HostCapacity, "explain_choice")
    count(storage_loss, "written_srs")
    monkeypatch.setattr(PlanBound, "unproven_hosts", lambda _, capacity, __: [*capacity.memory])
    planner._cached_verdict.cache_clear()
    arguments: dict[str, list[Any]] = {
        "failover_plan_exists": ["1"],
        "compute_vm_failover_plan": [[], list(crowded.pool.vms)],
    }
    method, request = bind(f"pool.ha_{name}", *arguments.get(name, ()))
    assert method.evaluate is not None
    for _ in method.evaluate(crowded.pool, request):
        counts.append(0)  # noqa: PERF401 - the steps change the last count
    assert sum(counts) >= 360
    assert max(counts) <= 4 * VMS_PER_STEP


def test_a_failover_plan_shows_one_state_while_the_pool_changes() -> None:
    example = given(*a_pool(3), *guests(60, 1, 1024), *guests(60, 2, 1024, is_protected=False))
    call = "pool.ha_compute_vm_failover_plan", [HOST], list(example.pool.residents_of(HOST_2))
    before, (method, request) = example.answer(*call), bind(*call)
    assert method.evaluate is not None
    steps = method.evaluate(example.pool, request)
    while not example.pool.views:
        next(steps)
    for mib in (1100, 1101, 1102):
        example.and_given(*guests(1, 3, mib))
        next(steps)
    assert finish(steps) == before != example.answer(*call)
