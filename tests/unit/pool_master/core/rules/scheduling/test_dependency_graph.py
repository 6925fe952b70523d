"""The cost of `needs` is linear in the size of the graph, and its cache is never stale."""

from collections import Counter
from collections.abc import Callable
from typing import Any, Final

import pytest
from hypothesis import given as for_all
from hypothesis import settings
from hypothesis import strategies as st

from pool_master.core.apply.transaction import Draft
from pool_master.core.apply.vm import put_vm
from pool_master.core.log import events as ev
from pool_master.core.recovery import downtime_causes
from pool_master.core.recovery.downtime_alerts import decide_downtime_alerts
from pool_master.core.recovery.restarts import decide_restarts
from pool_master.core.rules.scheduling.dependencies import (
    dependencies_of,
    start_order,
    validate_needs,
)
from pool_master.core.state.pool import Pool
from pool_master.core.state.with_changes import with_changes
from shared.settings.definitions import NEEDS_MAX
from tests.support.controllers import context_of, run_until_stable
from tests.support.facts import MASTER, a_pool
from tests.support.spec import given
from tests.unit.pool_master.core.ha.restarts import a_loss, guest, memory, vm_ref
from tests.unit.pool_master.core.rules.scheduling.dependent_vms import halted, uuid

VMS: Final = 60


def predecessors(index: int) -> list[str]:
    return [f"v{each}" for each in range(max(0, index - NEEDS_MAX), index)]


def count_calls(monkeypatch: pytest.MonkeyPatch, owner: object, name: str) -> Counter[str]:
    calls: Counter[str] = Counter()
    original: Callable[..., Any] = getattr(owner, name)

    def counted(*arguments: Any) -> Any:
        calls[name] += 1
        return original(*arguments)

    monkeypatch.setattr(owner, name, counted)
    return calls


def test_a_decision_follows_each_edge_once(monkeypatch: pytest.MonkeyPatch) -> None:
    needs = ({"needs": ",".join(map(uuid, predecessors(i)))} for i in range(VMS))
    vms = (guest(f"v{i}", other_config=keys, **memory(1)) for i, keys in enumerate(needs))
    example = a_loss(*(event for vm in vms for event in vm))
    calls = count_calls(monkeypatch, Pool, "vm_of_uuid")
    for seconds in (0, 700):
        for decide in (decide_restarts, decide_downtime_alerts):
            example.record(decide(example.after(seconds).pool, context_of(example)), MASTER)
    assert 0 < calls.total() <= VMS * NEEDS_MAX


def test_the_check_for_a_cycle_follows_each_edge_once(monkeypatch: pytest.MonkeyPatch) -> None:
    example = given(
        *a_pool(1), *(halted(f"v{i}", *predecessors(i)) for i in range(VMS + 1)), halted("new")
    )
    calls = count_calls(monkeypatch, Pool, "vm_of_uuid")
    validate_needs(example.pool, example.vm(vm_ref("new")), ",".join(map(uuid, predecessors(VMS))))
    assert calls.total() <= VMS * NEEDS_MAX


def test_downtime_alerts_sort_the_restarts_once(monkeypatch: pytest.MonkeyPatch) -> None:
    vms = (guest(f"v{i}", order=i, **memory(1)) for i in range(VMS))
    example = a_loss(*(event for vm in vms for event in vm))
    run_until_stable(example, decide_restarts, decide_downtime_alerts)
    calls = count_calls(monkeypatch, downtime_causes, "start_order")
    decide_downtime_alerts(example.after(60).pool, context_of(example))
    assert 0 < calls.total() <= 2 * VMS


def test_a_chain_may_be_deeper_than_the_stack() -> None:
    length = 1_500
    pool = given(*a_pool(1), *(halted(f"v{i}", f"v{i + 1}") for i in range(length))).pool
    assert start_order(pool, pool.vms[vm_ref("v0")]) == (False, 0, length - 1)


@settings(max_examples=50)
@for_all(st.lists(st.sets(st.integers(0, 5), max_size=2), min_size=6, max_size=6))
def test_dependencies_are_ignored_only_for_the_vms_of_a_cycle(graph: list[set[int]]) -> None:
    pool = given(*a_pool(1), *(halted(str(i), *map(str, x)) for i, x in enumerate(graph))).pool
    for index, named in enumerate(graph):
        reached = set(named)
        for _ in graph:
            reached |= {each for other in reached for each in graph[other]}
        found = {
            int(vm.config.name_label) for vm in dependencies_of(pool, pool.vms[vm_ref(str(index))])
        }
        assert found == (set() if index in reached else named)


def _set(field: str, value: Any) -> ev.Event:
    return ev.FieldSet(object_class="VM", ref=vm_ref("db"), field=field, value=value)


@pytest.mark.parametrize(
    ("change", "order"),
    [
        (_set("order", 7), (False, 7, 1)),
        (_set("is_a_template", True), (False, 0, 0)),
        (_set("other_config", {"needs": uuid("app")}), (False, 0, 0)),
        (halted("imported", order=3), (False, 3, 1)),
        (ev.VmDestroyed(vm=vm_ref("db")), (False, 0, 0)),
    ],
)
def test_a_change_in_a_draft_does_not_affect_the_pool_until_it_is_committed(
    change: ev.Event, order: object
) -> None:
    example = given(*a_pool(1), halted("app", "db", "imported"), halted("db"))
    app = example.vm(vm_ref("app"))
    assert start_order(example.pool, app) == (False, 0, 1)
    draft = Draft(example.pool, context_of(example))
    draft.add(change)
    assert start_order(draft.pool, app) == order
    assert start_order(example.pool, app) == (False, 0, 1)
    draft.commit()
    assert start_order(example.pool, app) == order


def test_a_config_that_changes_with_the_vms_state_is_seen() -> None:
    pool = given(*a_pool(1), halted("app", "db"), halted("db")).pool
    app, db = pool.vms[vm_ref("app")], pool.vms[vm_ref("db")]
    assert start_order(pool, app) == (False, 0, 1)
    put_vm(pool, with_changes(db, config=with_changes(db.config, order=7)))
    assert start_order(pool, app) == (False, 7, 1)
