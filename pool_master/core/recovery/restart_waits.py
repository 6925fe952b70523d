"""Limits how long a restart waits for the start order and for `needs` (wait_limits.py).

The limit cannot count from the time at which the restart became due. If storage returns an hour
after a power failure, for example, the VMs must still start in order. A restart therefore gets a
deadline only when a host could start the VM, and other VMs are all that it waits for. Most waits
are short, so the deadline is logged only for a restart that has been due for some time.
"""

from datetime import datetime, timedelta
from typing import Final

from pool_master.core.ha.desired_state import STARTING
from pool_master.core.log.events import Event
from pool_master.core.log.ha_events import VmRestartWaitLimited
from pool_master.core.recovery.restart_queue import is_down
from pool_master.core.recovery.restart_search import HostSearch
from pool_master.core.rules.scheduling.dependencies import DependencyWait, dependency_wait
from pool_master.core.rules.scheduling.wait_limits import (
    TOTAL_WAIT_MAX,
    has_recent_operation,
    start_delay,
)
from pool_master.core.state.ha.restart import Restart
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.protocol.codec import EPOCH, datetime_to_us
from shared.xenapi.enums import PowerState

DEADLINE_SET_AFTER: Final = timedelta(minutes=10)


def limit_wait(
    pool: Pool, restart: Restart, search: HostSearch, *, now: datetime, is_blocked: bool
) -> list[Event]:
    """Return the event that sets a deadline for a restart that waits only for other VMs.

    The result is empty if the restart already has a deadline, has been due for less than
    DEADLINE_SET_AFTER, or has another obstacle. `is_blocked` means that VMs earlier in the start
    order delay the restart.
    """
    vm = pool.vms[restart.vm]
    if not (needs_deadline(restart, now) and is_down(vm) and search.may_fit(restart)):
        return []
    is_waiting = (
        is_blocked
        or dependency_wait(pool, vm, since=restart.due_at, now=now) is not DependencyWait.NOTHING
    )
    if not (is_waiting and search.possible_hosts(restart)):
        return []
    deadline = now + TOTAL_WAIT_MAX - DEADLINE_SET_AFTER
    return [VmRestartWaitLimited(vm=vm.ref, until_us=datetime_to_us(deadline))]


def needs_deadline(restart: Restart, now: datetime) -> bool:
    """Return whether the restart has been due for DEADLINE_SET_AFTER, and has no deadline."""
    return restart.waits_until == EPOCH and now >= restart.due_at + DEADLINE_SET_AFTER


def is_overdue(restart: Restart, now: datetime) -> bool:
    """Return whether the restart's deadline has passed, so that it ignores other VMs."""
    return EPOCH != restart.waits_until <= now


def is_starting(pool: Pool, vm: Vm, now: datetime) -> bool:
    """Return whether a start of the VM is in flight and does not seem to hang.

    It seems to hang once all of the VM's operations are older than OPERATION_WAIT_MAX.
    """
    has_start = any(kind in STARTING for kind in vm.current_operations.values())
    return has_start and has_recent_operation(pool, vm, now)


def delays_later_orders(pool: Pool, vm: Vm, now: datetime) -> bool:
    """Return whether VMs later in the start order must still wait for this VM.

    They wait while the VM is starting, or is halted with an operation in flight, for at most
    OPERATION_WAIT_MAX. After the boot, they wait for the VM's `start_delay`.
    """
    if vm.power_state is PowerState.HALTED:
        return has_recent_operation(pool, vm, now)
    return is_starting(pool, vm, now) or now < vm.booted_at + start_delay(vm)
