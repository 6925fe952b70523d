"""Limits how often the pool attempts a restart."""

from typing import Final

from pool_master.core.ha.desired_state import starts_with_its_host
from pool_master.core.ha.planner import is_protected
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state.ha.restart import Restart
from pool_master.core.state.pool import Pool

ATTEMPTS_MAX: Final = 10
BEST_EFFORT_ATTEMPTS_MAX: Final = 2
# Most restarts are retried for another day (`is_active`), at intervals of LATE_RETRY_DELAY_S.
LATE_ATTEMPTS_MAX: Final = ATTEMPTS_MAX + 144
LATE_RETRY_DELAY_S: Final = 600.0


def is_active(pool: Pool, restart: Restart) -> bool:
    """Return whether the pool still attempts this restart.

    A restart that was abandoned continues, for up to LATE_ATTEMPTS_MAX attempts in total, if the VM
    is protected, the VM starts with its host, or the restart `is_unconditional`. It also
    continues after the VM's host was down: the storage may return later than the hosts.
    """
    if not restart.is_abandoned:
        return True
    vm = pool.vms[restart.vm]
    has_late_attempts = (
        restart.is_unconditional
        or restart.cause is RestartCause.HOST_WAS_DOWN
        or is_protected(vm)
        or starts_with_its_host(pool, vm)
    )
    return has_late_attempts and restart.attempts < LATE_ATTEMPTS_MAX
