"""Gives VMs start and stop times, and runs the controller that applies them."""

from pool_master.core.log import events as ev
from pool_master.core.recovery.power_schedules import decide_power_schedules
from pool_master.core.recovery.restarts import decide_restarts
from tests.support.controllers import run_until_stable
from tests.support.facts import a_pool
from tests.support.spec import Example, given


def scheduled(*facts: ev.Event) -> Example:
    example = given(*a_pool(1), *facts)
    assert acting(example) == []
    return example


def acting(example: Example) -> list[str]:
    run_until_stable(example, decide_power_schedules, decide_restarts)
    return sorted(
        f"{operation} {vm.config.name_label}"
        for vm in example.guests.values()
        for operation in vm.current_operations.values()
    )
