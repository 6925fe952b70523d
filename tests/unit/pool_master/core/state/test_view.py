"""A view shows the state at which it was opened, whatever is applied later."""

from typing import Any

from pool_master.core.api.classes import RECORD_BUILDERS
from pool_master.core.log import events as ev
from pool_master.core.state.pool import SPLITTABLE_TABLES, Pool
from tests.support.facts import OTHER_VM, OTHER_VM_UUID, VM, a_pool, vm_created
from tests.support.spec import given

RENAMED = ev.FieldSet(object_class="VM", ref=VM, field="name_label", value="renamed")


def content(pool: Pool) -> dict[str, Any]:
    tables = {name: getattr(pool, name) for name in SPLITTABLE_TABLES}
    return {name: (len(table), dict(table.items())) for name, table in tables.items()}


def test_a_view_shows_no_later_change() -> None:
    example = given(*a_pool(), vm_created())
    before = content(example.pool)
    with example.pool.view() as view:
        for event in (RENAMED, vm_created(OTHER_VM, OTHER_VM_UUID), ev.VmDestroyed(vm=VM)):
            example.and_given(event)
            assert content(view) == before != content(example.pool)
    assert not example.pool.views


def test_a_view_and_its_pool_never_get_each_others_cached_records() -> None:
    example = given(*a_pool(), vm_created())
    with example.pool.view() as view:
        example.and_given(RENAMED)
        for pool in (view, example.pool, view):
            record = RECORD_BUILDERS["VM"](pool, pool.vms[VM])
            assert (record["name_label"] == "renamed") == (pool is not view)
