"""Powers off the temporary VMs of validations and boot tests when real VMs need their place.

A test VM is in the way on a host that is being evacuated, and where a waiting restart needs its
memory. The pool powers it off itself, because the job's worker may be dead. A boot test's VM
migrates in an evacuation if it can.

A validation that loses a VM in this way is aborted. Its checks would otherwise report a fault that
the pool does not have.
"""

from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Final

from pool_master.core.jobs.validation import abort_validations
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.maintenance.evacuation_plan import is_leaving, plan_evacuation
from pool_master.core.rules.capacity.placement import hosts_if_memory_freed, possible_hosts
from pool_master.core.rules.managed_state import is_test_vm, is_validation
from pool_master.core.schema.restart_causes import HELD_BACK
from pool_master.core.state.evacuation import Evacuation, EvacuationMethod
from pool_master.core.state.pool import Pool
from pool_master.core.state.selection import vms_where
from pool_master.core.state.vm import Vm
from pool_master.core.vm.shutdown import hard_shutdown
from shared.protocol.codec import datetime_to_us
from shared.xenapi.enums import TaskStatus, VmOperation
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import NULL_HOST

# The delay after a failed attempt to power off a VM.
RETRY_DELAY: Final = timedelta(seconds=30)
_LABEL: Final = "power-off of a test VM"


def decide_preemptions(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that power off the test VMs that are in the way."""
    events: list[ev.Event] = []
    aborted: list[ev.Event] = []
    for vm in vms_where(pool, is_test_vm):
        is_stopping = VmOperation.HARD_SHUTDOWN in vm.current_operations.values()
        if vm.resident_on == NULL_HOST or is_stopping or pool.is_host_offline(vm):
            continue
        reason = _evacuation_reason(pool, vm) or _restart_reason(pool, vm)
        if not reason or _is_backing_off(pool, vm, context):
            continue
        if is_validation(vm.job):
            aborted = abort_validations(pool, context, f"it gave way to {reason}")
        own = replace(context, command_id=f"{context.command_id}/{vm.uuid}", label=_LABEL)
        with suppress(XenApiError):  # The VM is busy, for example with a suspend.
            events += hard_shutdown(pool, own, vm)
    return [*aborted, *events]


def _evacuation_reason(pool: Pool, vm: Vm) -> str:
    """Return a phrase for the evacuation that the VM would delay, or ""."""
    host, task = vm.resident_on, pool.evacuation_of(vm.resident_on)
    evacuation = None if task is None else pool.in_flight(Evacuation)[task]
    if evacuation is None or evacuation.is_cancelling:
        return ""
    if not is_validation(vm.job):
        # The other methods stop a boot test's VM like any other guest.
        if evacuation.by is not EvacuationMethod.MIGRATE or is_leaving(pool, vm, host):
            return ""
        if vm.ref in plan_evacuation(pool, host).destinations:
            return ""
    return f"the evacuation of {pool.hosts[host].name_label}"


def _restart_reason(pool: Pool, vm: Vm) -> str:
    """Return a phrase for a restart that lacks memory on the VM's host, or "".

    A restart that was already waiting when the VM started does not count. Otherwise, one VM that
    fits nowhere would prevent all tests.
    """
    for restart in pool.restarts.values():
        waiting = pool.vms.get(restart.vm)
        if waiting is None or not restart.obstacle or waiting.resident_on != NULL_HOST:
            continue
        if waiting.current_operations or datetime_to_us(restart.due_at) < vm.placed_us:
            continue
        lacks_memory = restart.obstacle == HELD_BACK or not possible_hosts(pool, waiting)
        if lacks_memory and vm.resident_on in hosts_if_memory_freed(pool, waiting):
            return f"the restart of {waiting.config.name_label}"
    return ""


def _is_backing_off(pool: Pool, vm: Vm, context: Context) -> bool:
    return any(
        (task.vm, task.owner.kind, task.status) == (vm.ref, ev.ActorKind.MASTER, TaskStatus.FAILURE)
        and context.now < task.finished + RETRY_DELAY
        for task in pool.tasks.values()
    )
