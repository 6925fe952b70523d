"""Limits on how long one VM delays the automatic starts and stops of other VMs.

VMs wait for each other only because of their start order and `needs` (dependencies.py). Each delay
has a range, and an operation in flight is waited for only briefly. Many such waits can still add
up, so their sum has a limit too. After that limit, a VM starts or stops regardless of the order.
"""

from datetime import datetime, timedelta
from typing import Final

from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.limits.ranges import DELAY_RANGE

# The longest wait for one operation of another VM, such as a start or shutdown that hangs.
OPERATION_WAIT_MAX: Final = timedelta(minutes=3)
# The longest wait for all other VMs together.
TOTAL_WAIT_MAX: Final = timedelta(minutes=30)


def start_delay(vm: Vm) -> timedelta:
    """Return the VM's `start_delay`, clamped to its range."""
    return timedelta(seconds=DELAY_RANGE.clamp(vm.config.start_delay))


def shutdown_delay(vm: Vm) -> timedelta:
    """Return the VM's `shutdown_delay`, clamped to its range."""
    return timedelta(seconds=DELAY_RANGE.clamp(vm.config.shutdown_delay))


def has_recent_operation(pool: Pool, vm: Vm, now: datetime) -> bool:
    """Return whether the VM has an operation in flight younger than OPERATION_WAIT_MAX.

    Only such operations delay the automatic starts and stops of other VMs.
    """
    tasks = (pool.tasks[task] for task in vm.current_operations if task in pool.tasks)
    return any(now < task.created + OPERATION_WAIT_MAX for task in tasks)
