"""Applies HA overcommit protection to the settings that decide where a VM can boot.

The failover plan reserves no memory for a protected VM that cannot boot. Without this check, the
VM's administrator could make it unbootable, fill the hosts, and correct the setting. The VM would
then compete for the memory that is reserved for the VMs of other users.
"""

import functools
from dataclasses import replace
from typing import Any, Final

from pool_master.core.ha.overcommit import guard_failover_plan
from pool_master.core.ha.planner import is_protected
from pool_master.core.log.context import Context
from pool_master.core.schema.datamodel import ApiMethod
from pool_master.core.state.pool import Pool
from pool_master.core.vm.hardware_identity import complete_upgrade

_FIELDS: Final = (
    *("platform", "HVM_boot_params", "hardware_platform_version", "actions_after_crash"),
    *("blocked_operations", "VCPUs_at_startup"),
)
_SETTERS: Final = frozenset(
    f"{verb}_{field}" for verb in ("set", "add_to", "remove_from") for field in _FIELDS
)


def with_plan_check(class_name: str, method: ApiMethod) -> ApiMethod:
    """Wrap a setter of a VM's boot settings so that it cannot break the failover plan.

    The check applies to protected VMs. A setter that raises the hardware version also records the
    VM's device addresses. Other methods are returned unchanged.
    """
    decide = method.decide
    if class_name != "VM" or method.name not in _SETTERS or decide is None:
        return method

    @functools.wraps(decide)
    def decide_within_plan(pool: Pool, request: Any, context: Context) -> list[Any]:
        events = decide(pool, request, context)
        vm = pool.vms[request.self]
        events = [*events, *complete_upgrade(pool, vm, events, context)]
        return guard_failover_plan(pool, events, context) if is_protected(vm) else events

    return replace(method, decide=decide_within_plan)
