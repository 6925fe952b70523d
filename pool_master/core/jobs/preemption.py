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

from pool_master.core.ha.restart_attempts import is_active
from pool_master.core.jobs.validation import abort_validations
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.maintenance.evacuation_plan import is_leaving, plan_evacuation
from pool_master.core.rules.capacity.placement import (
    hosts_if_memory_freed,
    memory_available,
    memory_needed,
    possible_hosts,
)
from pool_master.core.rules.managed_state import is_test_vm, is_validation
from pool_master.core.state.derived import vms_where
from pool_master.core.state.evacuation import Evacuation, EvacuationMethod
from pool_master.core.state.ha.restart import Restart
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.vm.shutdown import hard_shutdown
from shared.protocol.codec import datetime_to_us
from shared.xenapi.enums import TaskStatus, VmOperation
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import NULL_HOST, HostRef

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
    """Return a phrase for a restart that lacks memory on the VM's host or destination, or "".

    A restart that was already waiting when the VM was placed counts only if it would fit without
    the host's test VMs. Otherwise, one VM that fits nowhere would prevent all tests.
    """
    own = [x for x in (vm.resident_on, vm.scheduled_to_be_resident_on) if x != NULL_HOST]
    for restart in pool.restarts.values():
        if not _is_stalled(pool, restart):
            continue
        waiting, is_newer = pool.vms[restart.vm], vm.placed_us <= datetime_to_us(restart.due_at)
        hosts = [x for x in own if is_newer or _fits_without_tests(pool, waiting, x)]
        if not hosts:
            continue
        lacks_memory = (is_newer and restart.is_held_back) or not possible_hosts(pool, waiting)
        if lacks_memory and any(host in hosts for host in hosts_if_memory_freed(pool, waiting)):
            return f"the restart of {waiting.config.name_label}"
    return ""


def _is_stalled(pool: Pool, restart: Restart) -> bool:
    """Return whether a restart has found no host or has failed, and will be attempted again."""
    vm = pool.vms.get(restart.vm)
    if vm is None or vm.resident_on != NULL_HOST or vm.current_operations:
        return False
    # After a failed attempt, a lack of memory is not recorded as an obstacle.
    return bool(restart.obstacle or restart.attempts) and is_active(pool, restart)


def _fits_without_tests(pool: Pool, vm: Vm, host: HostRef) -> bool:
    """Return whether the host would have enough memory for the VM without its test VMs."""
    tests = (
        x
        for x in vms_where(pool, is_test_vm)
        if host in {x.resident_on, x.scheduled_to_be_resident_on}
    )
    return memory_needed(vm) <= memory_available(pool, host, without=vm) + sum(
        map(memory_needed, tests)
    )


def _is_backing_off(pool: Pool, vm: Vm, context: Context) -> bool:
    return any(
        (task.vm, task.owner.kind, task.status) == (vm.ref, ev.ActorKind.MASTER, TaskStatus.FAILURE)
        and context.now < task.finished + RETRY_DELAY
        for task in pool.tasks.values()
    )
