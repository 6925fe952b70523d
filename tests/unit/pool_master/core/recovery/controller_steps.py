"""Runs the controllers that start and stop VMs, and completes their operations."""

from typing import Any

from pool_master.core.log import events as ev
from pool_master.core.maintenance.evacuation_steps import decide_evacuations
from pool_master.core.maintenance.failback import decide_returns
from pool_master.core.recovery.power_schedules import decide_power_schedules
from pool_master.core.recovery.restarts import decide_restarts
from shared.xenapi.enums import PowerState
from tests.support.controllers import context_of
from tests.support.facts import MASTER
from tests.support.spec import Example
from tests.unit.pool_master.core.ha.restarts import guest, started_there


def protected(name: str, *arguments: Any, **config: Any) -> list[ev.Event]:
    return guest(name, *arguments, name_label=name, **config)


def busy(example: Example) -> list[str]:
    """Run the controllers, and return the names of the VMs that have an operation in flight."""
    for decide in (decide_power_schedules, decide_restarts, decide_evacuations, decide_returns) * 2:
        example.record(decide(example.pool, context_of(example)), MASTER)
    return sorted(x.config.name_label for x in example.guests.values() if x.current_operations)


def finish_operations(example: Example) -> None:
    for vm in example.guests.values():
        if vm.current_operations and vm.power_state is PowerState.HALTED:
            started_there(example, vm.ref)
        elif vm.current_operations:
            (task,) = vm.current_operations
            example.record([ev.VmHalted(vm=vm.ref, reason="x"), ev.TaskSucceeded(task=task)])
