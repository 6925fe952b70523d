"""Memory accounting and host selection use reservations, never metrics."""

from collections import Counter
from typing import Any, Final

import pytest
from msgspec.structs import replace

from pool_master.core.apply.transaction import Transaction
from pool_master.core.ha.planner import layout_of
from pool_master.core.log import events as ev
from pool_master.core.rules.capacity.placement import (
    GUEST_MEMORY_MIN,
    boot_error,
    boot_memory,
    capacity_of,
    choose_host,
    committed_memory,
    config_error,
    hosts_if_memory_freed,
    memory_available,
    memory_needed,
    memory_overhead,
    possible_hosts,
)
from shared.protocol.messages import HostNetwork
from shared.xenapi.enums import OnCrashBehaviour, VmOperation
from shared.xenapi.errors import (
    HaConstraintViolationNetworkNotShared,
    HaConstraintViolationSrNotShared,
    HostNotEnoughFreeMemory,
    NoHostsAvailable,
    XenApiError,
)
from shared.xenapi.refs import HostRef
from tests.support.facts import (
    ALICE,
    GIB,
    HOST,
    HOST_2,
    HOST_3,
    MIB,
    OTHER_VM,
    OTHER_VM_UUID,
    VM,
    a_pool,
    domain_observation,
    host_described,
    inventory,
    live_host,
    memory_overcommit_set,
    operation_accepted,
    running,
    vm_created,
)
from tests.support.spec import Example, given
from tests.support.storage import SR, an_sr, vbd_created, vdi_created

EMPTY: Final = 8 * GIB
OVERHEAD: Final = 64 * MIB + 4 * MIB  # Of a VM of 512 MiB: the floor, and 1/128.
NEEDED: Final = 512 * MIB + OVERHEAD


def sized(gib: int) -> dict[str, Any]:
    return dict.fromkeys(
        ("memory_static_max", "memory_dynamic_max", "memory_dynamic_min"), gib * GIB
    )


def a_vm(**changes: Any) -> Example:
    return given(*a_pool(3), vm_created(**changes))


def code_at(example: Example, host: HostRef = HOST) -> str | None:
    error = boot_error(example.pool, example.vm(), host)
    return None if error is None else error.code


# --- memory


@pytest.mark.parametrize(("overcommit", "reserved"), [(0, 512), (100, 412), (256, 256), (999, 256)])
def test_a_vm_needs_its_static_maximum_less_its_overcommit_but_at_least_its_dynamic_minimum(
    overcommit: int, reserved: int
) -> None:
    vm = a_vm(memory_dynamic_min=256 * MIB).and_given(memory_overcommit_set(overcommit * MIB)).vm()
    assert memory_overhead(vm) == OVERHEAD
    assert memory_needed(vm) == reserved * MIB + OVERHEAD


@pytest.mark.parametrize(("asked", "given_"), [(64, 128), (256, 256), (1024, 512)])
def test_a_dynamic_value_is_clamped_into_the_static_range(asked: int, given_: int) -> None:
    vm = a_vm(memory_static_min=128 * MIB, memory_static_max=512 * MIB).vm()
    assert boot_memory(vm.config, asked * MIB) == given_ * MIB


def test_measured_free_memory_is_never_used() -> None:
    example = given(*a_pool(1), replace(host_described(1), memory_free=0))
    assert memory_available(example.pool, HOST) == EMPTY


def test_the_overhead_that_a_host_reports_is_not_offered_to_vms() -> None:
    example = given(*a_pool(1), vm_created(**sized(6)))
    report = inventory(1, memory_overhead=2 * GIB, memory_unmanaged=GIB)
    example.when_host_reports(report).then_apply()
    example.when_host_reports(report).then_nothing_new()
    assert example.answer("host.compute_free_memory", HOST) == 6 * GIB
    assert example.answer("host.compute_memory_overhead", HOST) == 2 * GIB
    assert code_at(example) == "HOST_NOT_ENOUGH_FREE_MEMORY"
    assert hosts_if_memory_freed(example.pool, example.vm()) == []
    assert layout_of(example.pool).capacity.memory == {HOST: 6 * GIB}
    assert capacity_of(example.pool, [HOST], ()).memory == {HOST: 6 * GIB}


@pytest.mark.parametrize("method", ["VM.hard_reboot", "VM.clean_reboot"])
def test_a_guest_keeps_its_place_when_the_capacity_of_its_host_shrinks(method: str) -> None:
    example = given(*a_pool(1), *running())
    outcome = example.when_host_reports(inventory(1, domain_observation(), memory_overhead=8 * GIB))
    outcome.then_apply()
    assert (example.vm().resident_on, memory_available(example.pool, HOST)) == (HOST, 0)
    # A move of its disks within the host makes this check too.
    assert boot_error(example.pool, example.vm(), HOST) is None
    assert example.when_called(method, VM).refusal is None


def test_resident_and_scheduled_vms_both_count() -> None:
    example = given(*a_pool(1), *running(), vm_created(OTHER_VM, OTHER_VM_UUID))
    assert memory_available(example.pool, HOST) == EMPTY - NEEDED
    example.and_given(operation_accepted(VmOperation.START, vm=OTHER_VM))
    assert memory_available(example.pool, HOST) == EMPTY - 2 * NEEDED


def test_a_migrating_vm_counts_at_both_sides_and_once_at_each() -> None:
    example = given(*a_pool(2), *running())
    example.and_given(operation_accepted(VmOperation.POOL_MIGRATE, destination=HOST_2))
    left = [memory_available(example.pool, host) for host in (HOST, HOST_2)]
    assert left == [EMPTY - NEEDED, EMPTY - NEEDED]


def test_a_vm_does_not_count_against_its_own_available_memory() -> None:
    example = given(*a_pool(1), *running(**sized(5)))
    assert memory_available(example.pool, HOST, without=example.vm()) == EMPTY
    assert code_at(example) is None


def test_available_memory_is_never_negative() -> None:
    example = given(*a_pool(1), *running(**sized(5)), host_described(1, memory_total=GIB))
    assert memory_available(example.pool, HOST) == 0


def test_a_vm_that_fits_exactly_boots_and_one_byte_more_does_not() -> None:
    exact = given(*a_pool(1), host_described(1, memory_total=NEEDED), vm_created())
    assert code_at(exact) is None
    short = given(*a_pool(1), host_described(1, memory_total=NEEDED - 1), vm_created())
    error = boot_error(short.pool, short.vm(), HOST)
    assert error is not None
    assert error.description == [
        "HOST_NOT_ENOUGH_FREE_MEMORY",
        str(NEEDED),
        str(NEEDED - 1),
    ]


# --- what keeps a VM from booting


@pytest.mark.parametrize(
    ("changes", "description"),
    [
        ({"VCPUs_max": 0}, ["INVALID_VALUE", "VCPUs-max", "0"]),
        ({"VCPUs_at_startup": 0}, ["INVALID_VALUE", "VCPUs-at-startup", "0"]),
        (
            {"VCPUs_at_startup": 3},
            ["VALUE_NOT_SUPPORTED", "VCPUs-at-startup", "3", "more than VCPUs-max"],
        ),
        ({"memory_static_min": GIB}, ["MEMORY_CONSTRAINT_VIOLATION"]),
        ({"memory_dynamic_min": GIB}, ["MEMORY_CONSTRAINT_VIOLATION"]),
        (
            {"memory_static_max": GUEST_MEMORY_MIN - 1, "memory_static_min": 0},
            ["MEMORY_CONSTRAINT_VIOLATION"],
        ),
        (
            {"memory_static_min": 0, "memory_dynamic_min": 0, "memory_dynamic_max": 4},
            ["MEMORY_CONSTRAINT_VIOLATION"],
        ),
        (
            {"actions_after_crash": OnCrashBehaviour.RENAME_RESTART},
            [
                "VALUE_NOT_SUPPORTED",
                "actions-after-crash",
                "rename_restart",
                "vmpool cannot rename a domain",
            ],
        ),
    ],
)
def test_a_configuration_that_cannot_boot_is_refused_everywhere(
    changes: dict[str, Any], description: list[str]
) -> None:
    example = a_vm(**changes)
    error = config_error(example.vm())
    assert error is not None
    assert error.description == description
    assert possible_hosts(example.pool, example.vm()) == []
    with pytest.raises(type(error)):
        choose_host(example.pool, example.vm(), 0.0)


def test_an_unsupported_hardware_version_boots_nowhere() -> None:
    assert code_at(a_vm(hardware_platform_version=2)) is None
    example = a_vm(hardware_platform_version=3)
    example.when_called("VM.start", VM, False, True).then_refused(
        "VM_HOST_INCOMPATIBLE_VIRTUAL_HARDWARE_PLATFORM_VERSION", HOST, "[0; 1; 2]", VM, "3"
    )
    assert example.answer("VM.get_possible_hosts", VM) == []


def test_reasons_come_in_xenapis_order() -> None:
    facts: dict[str, Any] = {"VCPUs_max": 99, "VCPUs_at_startup": 1}
    example = a_vm(**sized(99), **facts, memory_static_min=0)
    assert code_at(example) == "HOST_NOT_ENOUGH_FREE_MEMORY"
    example.and_given(ev.HostDisabled(host=HOST))
    assert code_at(example) == "HOST_DISABLED"
    example.and_given(ev.HostDeclaredDead(host=HOST, evidence=""))
    assert code_at(example) == "HOST_NOT_LIVE"
    assert code_at(example, HostRef("OpaqueRef:nowhere")) == "HANDLE_INVALID"
    example.when_called("VM.set_actions_after_crash", VM, "rename_restart").then_apply()
    assert code_at(example) == "VALUE_NOT_SUPPORTED"


def test_inaccessible_storage_is_reported_before_insufficient_memory() -> None:
    example = a_vm(**sized(99)).and_given(*an_sr(2), vdi_created(), vbd_created())
    assert code_at(example) == "VM_REQUIRES_SR"
    assert code_at(example, HOST_2) == "HOST_NOT_ENOUGH_FREE_MEMORY"


def test_a_vm_never_has_more_vcpus_than_its_host_unless_it_may() -> None:
    assert code_at(a_vm(VCPUs_max=9)) == "HOST_NOT_ENOUGH_PCPUS"
    assert code_at(a_vm(VCPUs_max=8)) is None
    assert code_at(a_vm(VCPUs_max=9, platform={"vcpu-unrestricted": "true"})) is None


def test_a_disabled_host_keeps_its_resident_vms() -> None:
    example = given(*a_pool(2), *running(), ev.HostDisabled(host=HOST))
    assert code_at(example) is None


# --- the choice


def test_possible_hosts_lists_only_suitable_hosts() -> None:
    example = a_vm()
    assert possible_hosts(example.pool, example.vm()) == [HOST, HOST_2, HOST_3]
    example.and_given(ev.HostDisabled(host=HOST), ev.HostDeclaredDead(host=HOST_2, evidence=""))
    assert possible_hosts(example.pool, example.vm()) == [HOST_3]


def test_a_scheduled_vm_has_only_its_scheduled_host() -> None:
    example = a_vm().and_given(operation_accepted(VmOperation.START, host=HOST_2))
    assert possible_hosts(example.pool, example.vm()) == [HOST_2]


@pytest.mark.parametrize("chance", [0.0, 0.5, 0.999])
def test_affinity_comes_first(chance: float) -> None:
    example = a_vm(affinity=HOST_3)
    assert choose_host(example.pool, example.vm(), chance) == HOST_3


def test_affinity_is_only_a_hint() -> None:
    example = a_vm(affinity=HOST_3).and_given(ev.HostDisabled(host=HOST_3))
    assert choose_host(example.pool, example.vm(), 0.0) == HOST
    dangling = a_vm(affinity=HostRef("OpaqueRef:gone"))
    assert choose_host(dangling.pool, dangling.vm(), 0.0) == HOST


def test_a_low_random_value_selects_the_emptiest_host_and_a_high_one_the_fullest() -> None:
    example = given(
        *a_pool(1, memory_total=2 * GIB),
        *live_host(2, memory_total=4 * GIB),
        *live_host(3, memory_total=3 * GIB),
        vm_created(),
    )
    vm = example.vm()
    picked = [choose_host(example.pool, vm, chance) for chance in (0.0, 0.5, 0.6, 0.999)]
    assert picked == [HOST_2, HOST_2, HOST_3, HOST]


def test_every_chance_picks_a_host_and_a_burst_is_spread() -> None:
    example = a_vm()
    picked = Counter(
        choose_host(example.pool, example.vm(), number / 1000) for number in range(1000)
    )
    assert set(picked) == {HOST, HOST_2, HOST_3}
    assert picked.most_common(1)[0][1] < 600


def refusal_of(example: Example) -> XenApiError:
    with pytest.raises(XenApiError) as refused:
        choose_host(example.pool, example.vm(), 0.0)
    return refused.value


def test_insufficient_memory_is_reported() -> None:
    assert isinstance(refusal_of(a_vm(**sized(9))), HostNotEnoughFreeMemory)


def test_insufficient_memory_is_reported_before_permanent_errors() -> None:
    example = a_vm(**sized(9)).and_given(*an_sr(2), vdi_created(), vbd_created())
    assert isinstance(refusal_of(example), HostNotEnoughFreeMemory)


def test_insufficient_cpus_are_reported() -> None:
    assert refusal_of(a_vm(VCPUs_max=9)).description == ["HOST_NOT_ENOUGH_PCPUS", "9", "8"]


def test_an_empty_pool_has_no_host_available() -> None:
    example = given(*a_pool(1), vm_created(), ev.HostDisabled(host=HOST))
    assert isinstance(refusal_of(example), NoHostsAvailable)


def test_placement_queries_are_available_through_the_api() -> None:
    example = a_vm()
    assert example.answer("VM.get_possible_hosts", VM) == [HOST, HOST_2, HOST_3]
    assert example.answer("host.compute_free_memory", HOST) == EMPTY
    assert example.answer("VM.compute_memory_overhead", VM) == OVERHEAD
    assert example.answer("VM.assert_can_boot_here", VM, HOST) is None
    assert example.answer("VM.assert_agile", VM) is None
    full = a_vm(**sized(9))
    with pytest.raises(HostNotEnoughFreeMemory):
        full.answer("VM.assert_can_boot_here", VM, HOST)


def test_a_vm_that_is_not_agile_gets_the_reason() -> None:
    disk = a_vm().and_given(*an_sr(1), vdi_created(), vbd_created())
    with pytest.raises(HaConstraintViolationSrNotShared) as refused:
        disk.answer("VM.assert_agile", VM)
    assert refused.value.parameters == (SR,)

    bridge = HostNetwork(bridge="br0", device="eth0")
    example = a_vm().when_host_reports(inventory(1, networks=(bridge,))).then_apply()
    (network,) = example.pool.networks
    vif = {"device": "0", "network": network, "VM": VM, "MAC": "", "other_config": {}}
    example.when_called("VIF.create", vif).then_apply()
    with pytest.raises(HaConstraintViolationNetworkNotShared, match=network):
        example.answer("VM.assert_agile", VM)


def test_clients_can_ask_whether_guests_boot_by_secure_boot() -> None:
    uefi, secure = {"firmware": "uefi"}, {"secureboot": "true"}
    for members, readiness in (
        ({}, "not_supported"),
        ({"HVM_boot_params": uefi}, "disabled"),
        ({"HVM_boot_params": uefi, "platform": secure}, "first_boot"),
        ({"HVM_boot_params": uefi, "platform": secure, "NVRAM": {"EFI-variables": "x"}}, "ready"),
    ):
        assert a_vm(**members).answer("VM.get_secureboot_readiness", VM) == readiness
    example = a_vm()
    (pool,) = example.answer("pool.get_all")
    assert example.answer("pool.get_guest_secureboot_readiness", pool) == "not_ready"


def test_a_reservation_in_a_fork_invalidates_totals_cached_meanwhile() -> None:
    example = given(*a_pool(1), vm_created(**sized(1)))
    pool = example.pool
    transaction = Transaction(pool, term=1, now_us=pool.time_us)
    start = operation_accepted(VmOperation.START)
    transaction.record([start], actor=ALICE, command_id="given", cause="test")
    assert committed_memory(pool, HOST) == 0
    transaction.commit()
    assert committed_memory(pool, HOST) == memory_needed(pool.vms[VM])
