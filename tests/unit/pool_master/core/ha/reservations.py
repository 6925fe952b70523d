"""VMs and settings for the tests of reserved failover capacity."""

from typing import Any, Final

from pool_master.core.log import events as ev
from pool_master.core.log.vm_group_events import VmGroupsSet
from shared.xenapi.enums import PlacementPolicy
from shared.xenapi.refs import derive
from tests.support.facts import POOL, vm_created
from tests.support.spec import Example
from tests.unit.pool_master.core.ha.restarts import memory, vm_ref
from tests.unit.pool_master.core.ha.vm_groups import GROUP, made

DB, APP, BATCH, OTHER = map(vm_ref, ("db", "app", "batch", "other"))
PLAIN: Final[dict[str, Any]] = {"ha_restart_priority": "", "ha_always_run": False}


def setting(field: str, value: object) -> ev.Event:
    return ev.FieldSet(object_class="pool", ref=POOL, field=field, value=value)


def tolerating(failures: int) -> ev.Event:
    return setting("ha_host_failures_to_tolerate", failures)


def grouped(placement: PlacementPolicy, *names: str) -> list[ev.Event]:
    members = (VmGroupsSet(vm=vm_ref(name), groups=(GROUP,)) for name in names)
    return [made(GROUP, placement), *members]


def halted(name: str, gib: int) -> ev.Event:
    return vm_created(vm_ref(name), derive(name, "VM"), **memory(gib))


def refusal(example: Example, method: str, *arguments: object) -> str:
    error = example.when_called(method, *arguments).refusal
    return error.description[0] if error else ""
