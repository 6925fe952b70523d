"""Refuses changes after which a VM could not start on any host.

Only a VM that could start before the changes counts, so that a broken VM can be repaired in steps.
The free memory, the conditions of hosts and the placement of other VMs are ignored, because they
change without the user. XenAPI's own methods do not have this check.
"""

from dataclasses import replace
from itertools import chain, islice
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.planner import RESTART
from pool_master.core.ha.settled_pool import expected_device_changes
from pool_master.core.log.context import Context
from pool_master.core.rules.capacity.obstacles import LISTED_HOSTS_MAX, describe_obstacle
from pool_master.core.rules.capacity.placement import (
    agile_error,
    allocatable_memory,
    host_error,
    requirements_of,
)
from pool_master.core.rules.scheduling.dependency_graph import is_guest
from pool_master.core.state.derived import vms_where
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.vm.boot import start
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import HaOperationWouldBreakFailoverPlan, VmWouldNotStart, XenApiError

# A change of the failover settings tries the start of at most this many VMs. Each needs a plan.
TRIED_VMS_MAX: Final = 5
_NO_FAILOVER: Final = (
    "high availability does not start a protected VM that no other host could restart"
)


def assert_still_startable(before: Pool, draft: Draft) -> None:
    """Raise VmWouldNotStart if the draft's events, or their operation, take the last host from a VM."""
    context, events = draft.context, draft.events
    if expected := expected_device_changes(draft.pool, [context.task]):
        draft = Draft(before, context)
        draft.add(*events, *expected)
    after = draft.pool
    for ref in dict.fromkeys(vm.ref for vm in _affected_vms(before, draft) if is_guest(vm)):
        reason = _obstacle(after, after.vms[ref], context)
        if reason and ref in before.vms and not _obstacle(before, before.vms[ref], context):
            raise VmWouldNotStart(ref, reason)


def _affected_vms(before: Pool, draft: Draft) -> list[Vm]:
    pool, vms = draft.pool, list[Vm]()
    for class_name, ref in dict.fromkeys(chain.from_iterable(draft.touched)):
        if class_name in {"VM", "VBD", "VIF"} and (record := pool.tables[class_name].get(ref)):
            vms.append(record if class_name == "VM" else pool.vms[record.config.VM])
    if _keeps_plan(pool) and not _keeps_plan(before):
        tied = (vm for vm in vms_where(pool, _is_halted_and_protected) if agile_error(pool, vm))
        vms += islice(tied, TRIED_VMS_MAX)
    return vms


def _keeps_plan(pool: Pool) -> bool:
    record = pool.record
    is_planned = record.ha_enabled and record.ha_host_failures_to_tolerate > 0
    return is_planned and not record.ha_allow_overcommit


def _is_halted_and_protected(vm: Vm) -> bool:
    return vm.power_state is PowerState.HALTED and vm.config.ha_restart_priority == RESTART


def _obstacle(pool: Pool, vm: Vm, context: Context) -> str:
    """Return why no host could start the VM, or "" if one could."""
    needs = replace(requirements_of(pool, vm, is_alone=True), ignores_conditions=True)
    reasons = []
    for host in pool.hosts.values():
        if error := host_error(pool, needs, host.ref, is_memory_counted=False):
            reasons.append(f"{host.name_label} {describe_obstacle(pool, vm, error)}")
        elif needs.memory > allocatable_memory(pool, host.ref):
            reasons.append(f"{host.name_label} has too little memory")
        else:
            return _NO_FAILOVER if _is_refused_by_plan(pool, vm, context) else ""
    return "; ".join(reasons[:LISTED_HOSTS_MAX])


def _is_refused_by_plan(pool: Pool, vm: Vm, context: Context) -> bool:
    if not (_keeps_plan(pool) and _is_halted_and_protected(vm)):
        return False
    try:
        start(pool, context, vm, start_paused=False, force=False)
    except XenApiError as error:
        return isinstance(error, HaOperationWouldBreakFailoverPlan)
    return False
