"""Load balancing: when a host is overloaded, which VM moves, and what must never move."""

import math
from collections import Counter
from typing import Any, Final

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from pool_master.core.balancing.load_balancing import recommendations
from pool_master.core.explain.reasons import reasons_of
from pool_master.core.ha.planner import layout_of
from pool_master.core.log import events as ev
from pool_master.core.log import vm_group_events as gev
from pool_master.core.log.clock_events import ClockStepped
from pool_master.core.log.ha_events import (
    HaPaused,
    HostBecameUnreachable,
    HostResponsive,
    HostUnresponsive,
)
from pool_master.core.log.usb_events import VusbCreated
from pool_master.core.migration.progress import decide_migration_progress
from pool_master.core.rules.capacity.placement import choose_host
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state.task import Operation
from pool_master.core.state.vm_group import VmGroupConfig
from pool_master.shell.audit.phrases import phrase_of
from pool_master.shell.log.event_descriptions import describe
from shared.hardware.host_conditions import Dependency, Failure
from shared.protocol.messages import CommandProgressed, GuestLoad
from shared.protocol.migration import MigrationProgress
from shared.xenapi.enums import PlacementPolicy, VbdType, VmOperation
from shared.xenapi.refs import (
    NULL_HOST,
    NULL_VDI,
    HostRef,
    VmGroupRef,
    VusbRef,
    derive,
)
from tests.support.facts import (
    BEGINNING_US,
    GIB,
    HOST,
    HOST_2,
    HOST_3,
    MIB,
    POOL,
    VM,
    a_pool,
    condition_began,
    host_described,
    host_ref,
    host_uuid,
    master_elected,
    operation_accepted,
    vm_created,
    vm_started,
)
from tests.support.load import (
    HOUR_S,
    MINUTE_S,
    finish_migrations,
    guest,
    inventory_with,
    load_seen,
    master_context,
    pool_setting,
    ref_of,
    run_controller,
    with_failover_plan,
)
from tests.support.spec import Example, given
from tests.support.storage import an_sr, vbd_created, vdi_created
from tests.unit.pool_master.core.devices.usb_devices import KEY

AUTO: Final = pool_setting("balance", "auto")
FIXED: Final[dict[str, Any]] = {"other_config": {"balance": "off"}}
GROUP: Final = VmGroupRef("OpaqueRef:group")
APPLY: Final = "host.apply_balance_recommendation"


def memory(size: int) -> dict[str, Any]:
    return dict.fromkeys(("memory_static_max", "memory_dynamic_max", "memory_dynamic_min"), size)


def busy_pool(*events: ev.Event, hosts: int = 2, **changes: Any) -> Example:
    """Return a pool whose first host has just become 93 % busy. Only the VM `web` may move."""
    guests = [*guest("db", HOST, 63, **FIXED), *guest("web", HOST, 30, **changes)]
    example = given(*a_pool(hosts), AUTO, *guests, *events)
    assert run_controller(example) == {}
    return example


def moves_after(example: Example, minutes: float) -> dict[str, HostRef]:
    return run_controller(example.after(minutes * MINUTE_S))


def alerts(example: Example) -> list[tuple[str, str]]:
    return [
        (x.name, x.body)
        for x in example.pool.alerts.values()
        if x.name in {"HOST_OVERLOADED", "HOST_OVERLOAD_ENDED"}
    ]


def assert_blocked(example: Example, reason: str) -> None:
    assert moves_after(example, 15) == moves_after(example, 60) == {}
    ((name, body),) = alerts(example)
    assert name == "HOST_OVERLOADED"
    assert reason in body


def group(policy: PlacementPolicy, *names: str) -> list[ev.Event]:
    config = VmGroupConfig(name_label="g", placement=policy)
    members = (gev.VmGroupsSet(vm=ref_of(name), groups=(GROUP,)) for name in names)
    return [gev.VmGroupCreated(group=GROUP, uuid="g", config=config), *members]


def migrate(example: Example, name: str, host: HostRef) -> Example:
    return example.when_called("VM.pool_migrate", ref_of(name), host, {}).then_apply()


# --- placement


def test_starts_avoid_a_busy_host_and_spread_over_the_others() -> None:
    example = given(*a_pool(3), *guest("a", HOST, 88), *guest("b", HOST_2, 10), vm_created())
    chosen = Counter(choose_host(example.pool, example.vm(), n / 20) for n in range(20))
    assert chosen.keys() == {HOST_2, HOST_3}


def test_the_failover_plan_does_not_depend_on_load() -> None:
    example = given(*a_pool(3), *guest("a", HOST, 1), *guest("b", HOST_2, 1))
    before = layout_of(example.pool)
    assert layout_of(example.and_given(load_seen("a", 99)).pool) == before
    assert before.capacity.bands == 1


def test_a_start_uses_a_busier_host_if_the_failover_plan_needs_the_idle_one() -> None:
    protected = {"ha_restart_priority": "restart", "ha_always_run": True, **memory(6 * GIB)}
    guests = [*guest("a", HOST, 70, **protected), vm_created(**memory(3 * GIB))]
    example = with_failover_plan(
        given(*a_pool(), host_described(1, memory_total=64 * GIB), *guests)
    )
    # The choice among equal hosts is random, so some attempts are refused.
    outcomes = (example.when_called("VM.start", VM, False, False) for _ in range(20))
    outcome = next(x for x in outcomes if x.refusal is None)
    assert outcome.then_apply().vm().scheduled_to_be_resident_on == HOST


# --- the rule


def test_a_vm_moves_after_15_minutes_of_overload_and_the_log_has_the_reason() -> None:
    example = busy_pool(*guest("other", HOST_2, 31))
    assert moves_after(example, 14.9) == {}
    assert moves_after(example, 0.1) == {"web": HOST_2}
    names: dict[str, str] = {HOST: "host1", HOST_2: "host2", ref_of("web"): "web"}
    detail = to_builtins(example.log[-1].event)
    assert describe("OperationAccepted", detail, lambda ref: names.get(ref, ref)).endswith(
        "host1 was 93 % busy for 15 minutes; host2 was at 31 %)"
    )
    # `vmpool why` and the audit log use this phrase.
    assert f"{HOST} was 93 % busy for 15 minutes" in phrase_of(example.log[-1], (), ()).rest
    finish_migrations(example)
    assert moves_after(example, 7) == moves_after(example, 600) == {}
    assert not example.host().is_busy
    assert alerts(example) == []


def test_an_interruption_restarts_the_15_minutes() -> None:
    example = busy_pool()
    for percent in (10, 30):
        assert (
            run_controller(example.after(7 * MINUTE_S).and_given(load_seen("web", percent))) == {}
        )
    assert moves_after(example, 14) == {}
    assert moves_after(example, 1) == {"web": HOST_2}


def test_uneven_load_below_the_threshold_causes_no_event() -> None:
    example = given(*a_pool(), AUTO, *guest("a", HOST, 45), *guest("b", HOST, 40))
    before = example.pool.sequence
    assert moves_after(example, 0) == moves_after(example, 600) == {}
    assert example.pool.sequence == before


def test_the_threshold_is_a_setting_and_the_destination_stays_below_it() -> None:
    guests = [*guest("a", HOST, 45), *guest("b", HOST, 20), *guest("c", HOST_2, 29)]
    example = given(*a_pool(), AUTO, pool_setting("balance-above", "0.6"), *guests)
    assert moves_after(example, 0) == {}
    assert moves_after(example, 15) == {"b": HOST_2}


def test_the_move_leaves_the_busier_host_lowest_and_prefers_little_memory() -> None:
    sized = {"small": (10, 256), "best": (42, 2048), "similar": (39, 1024), "idle": (2, 128)}
    guests = [x for n, (p, m) in sized.items() for x in guest(n, HOST, p, **memory(m * MIB))]
    example = given(*a_pool(3), AUTO, *guests, *guest("other", HOST_2, 30))
    assert moves_after(example, 0) == {}
    assert moves_after(example, 15) == {"similar": HOST_3}


def test_the_next_move_waits_for_measurements_from_both_hosts() -> None:
    example = busy_pool(*guest("app", HOST, 7))
    assert moves_after(example, 15) == {"web": HOST_2}
    assert moves_after(example, 4) == {}
    finish_migrations(example, is_measured=False)
    assert moves_after(example, 3) == {}  # The source looks relieved, but has not reported yet.
    assert run_controller(example.and_given(load_seen("db", 90))) == {}
    assert moves_after(example, 10) == {}
    assert run_controller(example.and_given(load_seen("web", 30))) == {"app": HOST_2}
    assert alerts(example) == []


def test_a_vm_moves_once_in_six_hours_even_if_its_migration_failed() -> None:
    example = busy_pool()
    assert moves_after(example, 15) == {"web": HOST_2}
    (task,) = example.pool.in_flight(Operation)
    example.and_given(ev.TaskFailed(task=task, error_info=("X",)))
    assert_blocked(example, "migrated for load in the last 6 hours (1 VM)")
    assert moves_after(example, 284) == {}
    assert moves_after(example, 1) == {"web": HOST_2}


def test_each_host_has_one_migration_and_the_pool_has_two() -> None:
    guests = [x for n in range(9) for x in guest(f"vm{n}", host_ref(1 + n % 3), 31)]
    example = given(*a_pool(6), AUTO, *guests)
    assert moves_after(example, 0) == {}
    moves = moves_after(example, 15) | moves_after(example, 1) | moves_after(example, 1)
    sources = {example.vm(ref_of(name)).resident_on for name in moves}
    assert len(moves) == len(sources) == len(set(moves.values())) == 2


def test_migrations_with_disks_count_towards_the_limit() -> None:
    sending = (operation_accepted(VmOperation.MIGRATE_SEND, n) for n in (8, 9))
    assert_blocked(busy_pool(*sending), "2 migrations are running")


def test_nothing_moves_while_another_migration_may_relieve_the_host() -> None:
    example = migrate(busy_pool(hosts=3).after(15 * MINUTE_S), "db", HOST_3)
    assert run_controller(example) == {}
    (task,) = example.pool.in_flight(Operation)
    example.and_given(ev.TaskFailed(task=task, error_info=("X",)))
    assert run_controller(example).keys() == {"web"}


def test_a_new_leader_continues_the_15_minutes_but_first_awaits_reports() -> None:
    example = busy_pool().after(10 * MINUTE_S).and_given(master_elected(2))
    assert moves_after(example, 5) == {"web": HOST_2}
    example = busy_pool().after(10 * HOUR_S).and_given(master_elected(2))
    assert moves_after(example, 1) == {}
    assert moves_after(example, 1) == {"web": HOST_2}


def test_a_clock_step_does_not_make_an_overload() -> None:
    example = busy_pool().after(HOUR_S).and_given(ClockStepped(by_us=HOUR_S * 1_000_000))
    assert moves_after(example, 14) == {}
    assert moves_after(example, 1) == {"web": HOST_2}


def test_a_migration_is_cancelled_only_when_it_stops_making_progress() -> None:
    example = busy_pool(**memory(2 * GIB))
    assert moves_after(example, 15) == {"web": HOST_2}
    example.and_given(pool_setting("balance", "off"))
    (operation,) = example.pool.in_flight(Operation).values()
    for stalled_s, is_cancelled in ((0, False), (299, False), (300, True)):
        moves_after(example, 60)
        report = CommandProgressed(
            command_id=operation.command_id,
            task=operation.task,
            progress=0.5,
            migration=MigrationProgress(stalled_s=stalled_s),
        )
        now = master_context(example).now
        example.and_given(*decide_migration_progress(example.pool, operation, report, now))
        (operation,) = example.pool.in_flight(Operation).values()
        assert operation.is_cancelling is is_cancelled
    assert "no progress for 300 s" in operation.cancel_reason[-1]


# --- stale and missing load


def test_vms_without_a_measurement_do_not_overload_a_host_but_do_occupy_a_destination() -> None:
    example = given(*a_pool(), AUTO, *guest("a", HOST, None), *guest("b", HOST, 40))
    assert moves_after(example, 0) == moves_after(example, 60) == {}
    assert not example.host().is_busy
    assert_blocked(busy_pool(*guest("new", HOST_2, None)), "no other host has enough free CPU")


DB: Final = ref_of("db")


@pytest.mark.parametrize(
    "events",
    [
        [ev.VmHalted(vm=DB, reason="test"), vm_started(DB, incarnation=2)],
        [
            ev.VmSuspended(vm=DB, image="x", vdi=NULL_VDI),
            ev.VmResumed(vm=DB, host=HOST, incarnation=2, domid=3),
            ev.VmUnpaused(vm=DB),
        ],
        [ev.VmPaused(vm=DB)],
        [HostBecameUnreachable(host=HOST, evidence="test")],
        [HostUnresponsive(host=HOST)],
    ],
    ids=["restarted", "resumed", "paused", "unreachable", "unresponsive"],
)
def test_stale_load_causes_no_move(events: list[ev.Event]) -> None:
    example = busy_pool().after(14 * MINUTE_S).and_given(*events)
    assert moves_after(example, 1) == moves_after(example, 30) == {}


def test_a_vm_is_not_chosen_by_the_load_that_its_previous_host_measured() -> None:
    example = given(*a_pool(), AUTO, *guest("db", HOST, 93, **FIXED), *guest("web", HOST_2, 30))
    example.and_given(ev.VmMigrated(vm=ref_of("web"), host=HOST, domid=2))
    assert run_controller(example) == {}
    assert moves_after(example, 30) == {}
    assert run_controller(example.and_given(load_seen("web", 5))) == {"web": HOST_2}


def test_a_host_that_was_unreachable_starts_its_15_minutes_again() -> None:
    outage = HostBecameUnreachable(host=HOST, evidence="test"), ev.HostBecameLive(host=HOST)
    example = busy_pool().after(14 * MINUTE_S).and_given(*outage)
    assert moves_after(example, 14) == {}
    assert moves_after(example, 1) == {"web": HOST_2}


@pytest.mark.parametrize("host", [HOST, HOST_2], ids=["source", "destination"])
def test_no_vm_moves_for_load_from_or_to_a_host_with_a_hung_hypervisor(host: HostRef) -> None:
    assert_blocked(busy_pool(condition_began(host)), "a condition of")


def test_a_warning_stops_a_move_for_load_only_if_the_source_does_not_have_it() -> None:
    here, there = (condition_began(x, Dependency.MEMORY, Failure.LOW) for x in (HOST, HOST_2))
    example = busy_pool(there)
    assert moves_after(example, 15) == {}
    assert moves_after(example.and_given(here), 1) == {"web": HOST_2}


def test_a_few_missed_heartbeats_do_not_restart_the_15_minutes() -> None:
    """An overloaded host may often miss heartbeats, and would then never be relieved."""
    example = busy_pool().after(14 * MINUTE_S).and_given(HostUnresponsive(host=HOST))
    assert run_controller(example) == {}
    assert moves_after(example.and_given(HostResponsive(host=HOST)), 1) == {"web": HOST_2}


@pytest.mark.parametrize(
    ("reported", "recorded"),
    [
        ((-1.0, 7.0, math.inf), (0.0, 1.0, 1.0)),
        ((1.0,) * 1_000, (1.0,) * 8),
        ((0.5, math.nan), (0.3,) * 8),
        ((), (0.3,) * 8),
    ],
)
def test_invalid_loads_are_bounded_or_ignored(
    reported: tuple[float, ...], recorded: tuple[float, ...]
) -> None:
    example = busy_pool()
    report = GuestLoad(vm_uuid=derive("web", "VM"), incarnation=1, vcpus=reported)
    example.after(24 * HOUR_S).when_host_reports(inventory_with(example, report)).then_apply()
    assert example.pool.vm_metrics[example.vm(ref_of("web")).metrics].load == recorded


def test_load_that_one_host_reported_does_not_overload_another() -> None:
    example = busy_pool(*guest("other", HOST_2, 60))
    example.and_given(ev.VmMigrated(vm=ref_of("web"), host=HOST_2, domid=1))
    assert moves_after(example, 0) == {}
    assert not example.host(HOST_2).is_busy
    unchanged = GuestLoad(vm_uuid=derive("web", "VM"), incarnation=1, vcpus=(0.3,) * 8)
    report = inventory_with(example, unchanged, number=2)
    run_controller(example.when_host_reports(report, number=2).then_apply())
    assert example.host(HOST_2).is_busy


# --- what never moves


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        (FIXED, "balance=off (2 VMs)"),
        ({"affinity": HOST}, "placement rules (1 VM)"),
        ({"other_config": {"allowed-hosts": host_uuid(1)}}, "placement rules"),
        ({"blocked_operations": {VmOperation.POOL_MIGRATE: "no"}}, "migration not possible"),
        ({"platform": {"nomigrate": "true"}}, "migration not possible"),
    ],
)
def test_a_vms_settings_prevent_its_move(changes: dict[str, Any], reason: str) -> None:
    assert_blocked(busy_pool(**changes), reason)


@pytest.mark.parametrize(
    ("policy", "mate"),
    [
        (PlacementPolicy.ANTI_AFFINITY, HOST_2),
        (PlacementPolicy.STRICT_ANTI_AFFINITY, HOST_2),
        (PlacementPolicy.AFFINITY, HOST),
        (PlacementPolicy.STRICT_AFFINITY, HOST),
    ],
)
def test_no_move_leaves_a_group_less_satisfied(policy: PlacementPolicy, mate: HostRef) -> None:
    example = busy_pool(*guest("mate", mate, 1), *group(policy, "web", "mate"))
    assert_blocked(example, "placement rules (1 VM)")


def test_no_vm_moves_to_a_host_that_a_strict_anti_affinity_member_has_not_left_yet() -> None:
    """The opponent's migration may fail, and both VMs would then share the host."""
    apart = group(PlacementPolicy.STRICT_ANTI_AFFINITY, "web", "mate")
    example = migrate(busy_pool(*guest("mate", HOST_2, 1), *apart, hosts=3), "mate", HOST_3)
    assert moves_after(example, 15) == {}
    finish_migrations(example)
    assert run_controller(example) == {"web": HOST_2}


def test_no_vm_leaves_a_group_member_that_a_user_placed() -> None:
    """The affinity controller would bring the VM back as soon as the load allows it."""
    mates = [*guest("near", HOST, 1), *guest("far", HOST_2, 1)]
    together = group(PlacementPolicy.AFFINITY, "web", "near", "far")
    example = migrate(migrate(busy_pool(*mates, *together), "near", HOST), "far", HOST_2)
    example.and_given(gev.VmGroupsSet(vm=ref_of("far"), groups=(GROUP,)))
    assert_blocked(example, "placement rules (1 VM)")


@pytest.mark.parametrize("kind", [VbdType.DISK, VbdType.CD])
def test_a_vm_with_a_local_disk_or_cd_stays(kind: VbdType) -> None:
    disk = [vdi_created(), vbd_created(vm=ref_of("web"), type=kind)]
    assert_blocked(busy_pool(*an_sr(1), *disk), "disks on local storage (1 VM)")
    assert moves_after(busy_pool(*an_sr(1, 2), *disk), 15) == {"web": HOST_2}


def test_a_vm_does_not_join_a_split_strict_affinity_group_for_load() -> None:
    mate = guest("mate", HOST_2, 1)
    together = group(PlacementPolicy.STRICT_AFFINITY, "web", "mate")
    assert_blocked(busy_pool(pool_setting("return-after-s", "0"), *mate, *together), "rules (1 VM)")


def test_a_vm_with_a_usb_device_stays() -> None:
    example = busy_pool(replace(host_described(1), usb_devices=(KEY,)))
    (usb_group,) = example.pool.usb_groups
    usb = VusbCreated(vusb=VusbRef("usb"), uuid="u", vm=ref_of("web"), usb_group=usb_group)
    assert_blocked(example.and_given(usb), "USB or PCI devices")


def test_a_vm_that_a_user_placed_moves_only_after_it_is_released() -> None:
    example = busy_pool()
    example.when_called("VM.pool_migrate", ref_of("web"), HOST, {}).then_apply()
    assert_blocked(example, "placed by a user (1 VM)")
    example.when_called("VM.add_to_other_config", ref_of("web"), "balance", "on").then_apply()
    assert run_controller(example) == {"web": HOST_2}


def test_no_move_breaks_the_failover_plan() -> None:
    protected = {"ha_restart_priority": "restart", "ha_always_run": True, **memory(6 * GIB)}
    large = host_described(1, memory_total=64 * GIB)
    example = busy_pool(large, *guest("safe", HOST, 1, **protected), **memory(3 * GIB))
    assert_blocked(with_failover_plan(example), "the failover plan would break (1 VM)")


def test_no_move_suspends_the_failover_plan_while_it_runs() -> None:
    """The second host can take both protected VMs, unless a migration has reserved memory there."""
    protected = {"ha_restart_priority": "restart", "ha_always_run": True, **memory(2 * GIB)}
    example = busy_pool(*guest("safe", HOST, 1, **protected), **(protected | memory(3 * GIB)))
    assert_blocked(with_failover_plan(example), "the failover plan would break (1 VM)")


def test_a_running_migration_does_not_hide_the_failover_plan() -> None:
    """A migrating VM occupies two hosts, so no plan exists that the check could protect."""
    protected = {"ha_restart_priority": "restart", "ha_always_run": True, **memory(6 * GIB)}
    guests = [
        *guest("safe", HOST, 1, **protected),
        *guest("x", HOST_3, 1, **memory(3 * GIB)),
        *guest("y", HOST_2, 1, **memory(3 * GIB)),
    ]
    large = host_described(1, memory_total=64 * GIB)
    example = with_failover_plan(busy_pool(large, *guests, hosts=4, **memory(3 * GIB)))
    assert moves_after(migrate(example, "x", host_ref(4)), 15) == {}
    finish_migrations(example)
    assert run_controller(example)["web"] != HOST_3


@pytest.mark.parametrize(
    ("event", "reason"),
    [
        (HaPaused(pool=POOL, until_us=2 * BEGINNING_US), "high availability is paused"),
        (
            ev.FieldSet(object_class="pool", ref=POOL, field="software_update", value={"a": "b"}),
            "being updated",
        ),
    ],
)
def test_nothing_moves_during_maintenance_and_an_alert_follows_after_an_hour(
    event: ev.Event, reason: str
) -> None:
    assert_blocked(busy_pool(event), reason)


def test_nothing_moves_during_an_evacuation_or_a_pending_restart() -> None:
    example = busy_pool(*guest("other", HOST_3, 1), hosts=3)
    example.when_called("host.disable", HOST_3).then_apply()
    example.when_called("host.evacuate", HOST_3).then_apply()
    assert moves_after(example, 15) == {}
    assert (
        moves_after(
            busy_pool(vm_created(), ev.VmRestartScheduled(vm=VM, cause=RestartCause.HOST_DEAD)), 15
        )
        == {}
    )


def test_a_destination_must_have_been_healthy_for_the_failback_delay() -> None:
    example = busy_pool(ev.HostDisabled(host=HOST_2))
    assert moves_after(example, 15) == {}
    assert moves_after(example.and_given(ev.HostEnabled(host=HOST_2)), 9) == {}
    assert moves_after(example, 1) == {"web": HOST_2}


def test_a_vm_does_not_return_to_a_preferred_host_that_it_would_overload() -> None:
    example = given(*a_pool(), *guest("a", HOST, 60), *guest("b", HOST_2, 30, affinity=HOST))
    assert moves_after(example, 60) == {}
    assert run_controller(example.and_given(load_seen("a", 50))) == {"b": HOST}


def test_a_strict_rule_is_restored_even_on_a_host_that_this_overloads() -> None:
    only_first = {"allowed-hosts": host_uuid(1)}
    guests = [*guest("a", HOST, 80), *guest("b", HOST_2, 30, other_config=only_first)]
    assert moves_after(given(*a_pool(), *guests), 60) == {"b": HOST}


# --- alerts and recommendations


def test_one_host_or_only_busy_hosts_give_an_alert_and_no_move() -> None:
    assert_blocked(busy_pool(hosts=1), "the pool has no other host")
    assert_blocked(busy_pool(*guest("other", HOST_2, 46)), "enough free CPU and memory (1 VM)")


def test_an_overload_has_one_alert_and_one_at_its_end_however_the_load_wavers() -> None:
    example = busy_pool(hosts=1)
    for percent, minutes in ((30, 15), (20, 10), (30, 20), (20, 10), (30, 20), (20, 14)):
        run_controller(example.and_given(load_seen("web", percent)))
        moves_after(example, minutes)
    assert [name for name, _ in alerts(example)] == ["HOST_OVERLOADED"]
    moves_after(example, 1)
    moves_after(example, 60)
    assert alerts(example)[1:] == [
        ("HOST_OVERLOAD_ENDED", "The overload of host-1 has ended: the host is 83 % busy.")
    ]


def test_nothing_is_tracked_while_balancing_is_off() -> None:
    example = busy_pool(pool_setting("balance", "off"))
    assert moves_after(example, 120) == {}
    assert (alerts(example), recommendations(example.pool, master_context(example))) == ([], [])


def test_by_default_the_pool_only_recommends_and_applying_does_not_pin_the_vm() -> None:
    example = busy_pool(pool_setting("balance", ""))
    assert_blocked(example, "`vmpool host balance` recommends a migration")
    assert [x.state for x in reasons_of(example.pool, HOST)] == ["host-1 is overloaded"]
    loads = {"percent": "93", "minutes": "75", "destination_percent": "0"}
    assert recommendations(example.pool, master_context(example)) == [
        {"host": HOST, "VM": ref_of("web"), "destination": HOST_2, **loads}
    ]
    finish_migrations(example.when_called(APPLY, ref_of("web"), HOST_2).then_apply())
    web = example.vm(ref_of("web"))
    assert (web.resident_on, web.chosen_host) == (HOST_2, NULL_HOST)


def test_an_outdated_recommendation_is_refused() -> None:
    def refusal(name: str = "web", host: HostRef = HOST_2) -> str:
        error = example.when_called(APPLY, ref_of(name), host).refusal
        assert error is not None
        assert error.code == "OPERATION_NOT_ALLOWED"
        return error.parameters[0]

    example = busy_pool(*guest("other", HOST_2, 50), *guest("idle", HOST, 1), hosts=3)
    assert "does not run on an overloaded host" in refusal()
    example.after(15 * MINUTE_S)
    assert "enough free CPU" in refusal()
    assert "balance=off" in refusal("db")
    assert "it uses less than 3 %" in refusal("idle", HOST_3)
    assert "the destination is busy" in refusal(host=HOST)
    example.and_given(ev.HostDisabled(host=HOST_3))
    assert "has not been healthy" in refusal(host=HOST_3)
    example.and_given(*(operation_accepted(VmOperation.POOL_MIGRATE, n) for n in (8, 9)))
    assert "2 migrations are running" in refusal()
