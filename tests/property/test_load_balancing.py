"""For any pool, placement rules and load, automatic moves end and keep every rule."""

from collections import Counter
from itertools import pairwise
from typing import Final, NamedTuple

from hypothesis import given as given_any
from hypothesis import strategies as st

from pool_master.core.ha.planner import layout_of, plan_exists
from pool_master.core.log import events as ev
from pool_master.core.log import vm_group_events as gev
from pool_master.core.rules.capacity.load import hosts_of_load_migration
from pool_master.core.state.task import Operation
from pool_master.core.state.vm_group import VmGroupConfig
from shared.xenapi.enums import PlacementPolicy, VmOperation
from shared.xenapi.refs import NULL_HOST, HostRef, VmGroupRef
from tests.support.facts import GIB, POOL, a_pool, host_ref, host_uuid
from tests.support.load import (
    HOUR_S,
    MINUTE_S,
    finish_migrations,
    guest,
    load_seen,
    pool_setting,
    ref_of,
    run_controller,
)
from tests.support.spec import Example, given

HOSTS: Final = 4
POLICIES: Final = (
    *(PlacementPolicy.AFFINITY, PlacementPolicy.STRICT_AFFINITY),
    *(PlacementPolicy.ANTI_AFFINITY, PlacementPolicy.STRICT_ANTI_AFFINITY),
)


class Guest(NamedTuple):
    host: int
    percent: int
    gib: int
    rule: str | PlacementPolicy
    rule_host: int


RULES: Final = ("", "", "", "", "protected", "off", "placed", "blocked", "prefers", "allowed")
GUESTS: Final = st.lists(
    st.builds(
        Guest,
        host=st.sampled_from((1, 1, 1, 1, 2, 2, 3, 4)),
        percent=st.sampled_from((30, 20, 40, 10, 2, 80)),
        gib=st.integers(1, 3),
        rule=st.sampled_from((*RULES, *POLICIES)),
        rule_host=st.integers(1, HOSTS),
    ),
    min_size=5,
    max_size=9,
)


def create_pool(guests: dict[str, Guest]) -> Example:
    example = given(*a_pool(HOSTS), pool_setting("balance", "auto"))
    for policy in POLICIES:
        config = VmGroupConfig(name_label=policy, placement=policy)
        example.and_given(gev.VmGroupCreated(group=VmGroupRef(policy), uuid=policy, config=config))
    for name, each in guests.items():
        allowed = f"{host_uuid(each.host)},{host_uuid(each.rule_host)}"
        settings: dict[str, dict[str, object]] = {
            "protected": {"ha_restart_priority": "restart", "ha_always_run": True},
            "off": {"other_config": {"balance": "off"}},
            "blocked": {"blocked_operations": {VmOperation.POOL_MIGRATE: "no"}},
            "prefers": {"affinity": host_ref(each.rule_host)},
            "allowed": {"other_config": {"allowed-hosts": allowed}},
        }
        changes = {"memory_static_max": each.gib * GIB, **settings.get(each.rule, {})}
        example.and_given(*guest(name, host_ref(each.host), each.percent, **changes))
        if each.rule in POLICIES:
            example.and_given(gev.VmGroupsSet(vm=ref_of(name), groups=(VmGroupRef(each.rule),)))
        if each.rule == "placed":
            example.when_called(
                "VM.pool_migrate", ref_of(name), host_ref(each.host), {}
            ).then_apply()
    example.when_called("pool.enable_ha", [], {}).then_apply()
    tolerate = example.when_called("pool.set_ha_host_failures_to_tolerate", POOL, "1")
    return example if tolerate.refusal else tolerate.then_apply()


def assert_move_keeps_rules(
    guests: dict[str, Guest], places: dict[str, HostRef], name: str, destination: HostRef
) -> None:
    """Check one move for load, given the host of each VM before it."""
    moved, source = guests[name], places[name]

    def percent(host: HostRef) -> int:
        return sum(guests[x].percent for x, place in places.items() if place == host)

    assert percent(source) > 85
    assert percent(destination) + moved.percent < 75
    assert moved.percent >= 3
    assert moved.rule not in {"off", "placed", "blocked"}
    assert moved.rule != "prefers" or source != host_ref(moved.rule_host)
    assert moved.rule != "allowed" or destination in map(host_ref, (moved.host, moved.rule_host))
    mates = Counter(places[x] for x in guests if x != name and guests[x].rule == moved.rule)
    assert moved.rule != PlacementPolicy.STRICT_AFFINITY or not mates
    assert moved.rule != PlacementPolicy.AFFINITY or mates[destination] >= mates[source]
    assert moved.rule != PlacementPolicy.STRICT_ANTI_AFFINITY or not mates[destination]
    assert moved.rule != PlacementPolicy.ANTI_AFFINITY or mates[destination] <= mates[source]


def has_plan(example: Example) -> bool:
    is_guarded = example.pool.record.ha_host_failures_to_tolerate > 0
    return is_guarded and plan_exists(layout_of(example.pool).protectable_subset(), 1)


@given_any(drawn=GUESTS)
def test_with_constant_load_the_moves_end_and_keep_every_rule(drawn: list[Guest]) -> None:
    guests = {f"vm{number}": each for number, each in enumerate(drawn)}
    example, moved, idle_rounds = create_pool(guests), Counter[str](), 0
    for _ in range(100):
        had_plan = has_plan(example)
        places = {name: example.vm(ref_of(name)).resident_on for name in guests}
        # Rounds without a move are long, so that no cooldown hides a cycle.
        started = run_controller(example.after(7 * HOUR_S if idle_rounds else 8 * MINUTE_S))
        for operation in example.pool.in_flight(Operation).values():
            name = example.vm(operation.vm).config.name_label
            if operation.is_for_load:
                assert_move_keeps_rules(guests, places, name, operation.destination)
                assert example.vm(operation.vm).chosen_host == NULL_HOST
                moved[name] += 1
        finish_migrations(example)
        assert has_plan(example) or not had_plan
        idle_rounds = 0 if started else idle_rounds + 1
        if idle_rounds == 4:
            break
    assert idle_rounds == 4, "the moves do not end"
    if not {"prefers", *POLICIES} & {x.rule for x in drawn}:
        assert max(moved.values(), default=0) <= 1


@given_any(reports=st.lists(st.tuples(st.integers(0, 5), st.integers(0, 100)), max_size=40))
def test_arbitrary_load_reports_cannot_exceed_the_limits(reports: list[tuple[int, int]]) -> None:
    """The reports stand for hosts whose keys were stolen."""
    example = create_pool({f"vm{n}": Guest(1 + n % 2, 31, 1, "", 1) for n in range(6)})
    for number, percent in reports:
        run_controller(example.and_given(load_seen(f"vm{number}", percent)).after(16 * MINUTE_S))
        running = example.pool.in_flight(Operation).values()
        hosts = [host for each in running for host in hosts_of_load_migration(each)]
        assert len(set(hosts)) == len(hosts) <= 4
        finish_migrations(example)
    starts = [
        (x.event.vm, x.time_us) for x in example.log if isinstance(x.event, ev.OperationAccepted)
    ]
    for (vm, at_us), (next_vm, next_us) in pairwise(sorted(starts)):
        assert vm != next_vm or next_us - at_us >= 6 * HOUR_S * 1_000_000
