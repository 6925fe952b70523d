"""Checks that every protected VM runs after the last fault, unless it has a reason not to.

All hosts have returned by then, so restarts must no longer wait for any host.
"""

from datetime import timedelta

from pool_master.core.ha.planner import ALIVE, is_protected
from pool_master.core.recovery.restarts import ATTEMPTS_WITHOUT_BACKOFF, BACKOFF_MAX_S
from pool_master.core.rules.capacity.placement import possible_hosts
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.protocol.codec import datetime_from_us


def find_ha_failures(pool: Pool) -> list[str]:
    """Describe each protected VM that is down without a valid reason.

    Each host for which restarts are still waiting is reported too. The result is empty if high
    availability is disabled.
    """
    if not pool.pools or not pool.record.ha_enabled:
        return []
    waited = [
        f"restarts still wait for {host}, which has returned"
        for host in pool.record.ha_awaited_hosts
    ]
    return waited + [
        f"{vm.uuid} is protected, but {vm.power_state}"
        for vm in pool.vms.values()
        if is_protected(vm) and vm.power_state not in ALIVE and not may_stay_down(pool, vm)
    ]


def may_stay_down(pool: Pool, vm: Vm) -> bool:
    """Return whether the VM's restart was abandoned, is delayed, or fits on no host.

    The result is False if the pool has recorded no restart for the VM.
    """
    restart = pool.restarts.get(vm.ref)
    if restart is None:
        return False
    now, backoff = datetime_from_us(pool.time_us), timedelta(seconds=BACKOFF_MAX_S)
    possible = possible_hosts(pool, vm)
    needs_backoff = restart.attempts >= ATTEMPTS_WITHOUT_BACKOFF or all(
        host in restart.tried for host in possible
    )
    is_delayed = now < restart.not_before or (now < restart.tried_at + backoff and needs_backoff)
    return restart.is_abandoned or is_delayed or not possible
