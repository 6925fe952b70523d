"""Finds protected VMs that were stopped for host maintenance and have not returned.

Such a shutdown or suspension clears `ha_always_run`, so that the VM waits for its host
(maintenance/failback.py). The VM's owner did not request the downtime, so a long one raises an
alert.
"""

from datetime import datetime, timedelta
from typing import Final

from pool_master.core.ha.planner import ALIVE, RESTART, is_protected
from pool_master.core.log.context import Context
from pool_master.core.maintenance.failback import accepts_returns, enabled_at, return_error
from pool_master.core.recovery.downtime_causes import Cause, CauseKey
from pool_master.core.state.ha.downtime import Downtime
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.xenapi.refs import NULL_HOST, VmRef

# The time allowed from the VM's stop until its host is back in service, and from then until the VM
# starts.
HOST_GRACE_PERIOD: Final = timedelta(minutes=5)
START_GRACE_PERIOD: Final = timedelta(minutes=2)
ABANDONED: Final = (
    "is still down after the maintenance of its host, and the pool no longer tries to start it."
    " Start it manually."
)


def overdue_returns(pool: Pool, now: datetime) -> dict[VmRef, Host]:
    """Return the VMs that have stayed down too long after host maintenance, each with its host.

    Only VMs with the restart priority `restart` count, and only while high availability is enabled.
    A VM is overdue HOST_GRACE_PERIOD after its stop or, if the host is back in service,
    START_GRACE_PERIOD after the host was enabled. A VM with a recorded downtime counts immediately.
    """
    found = {}
    for host in pool.hosts.values():
        is_back = accepts_returns(pool, host)
        for ref, away in host.evacuated.items():
            vm = pool.vms.get(ref)
            if (
                vm is None
                or away.destination != NULL_HOST
                or not _stayed_down(pool, vm, away.left_at)
            ):
                continue
            due = (
                enabled_at(host) + START_GRACE_PERIOD
                if is_back
                else away.left_at + HOST_GRACE_PERIOD
            )
            if vm.downtime is not None or now >= due:
                found[ref] = host
    return found


def is_abandoned(pool: Pool, vm: Vm, downtime: Downtime) -> bool:
    """Return whether a VM that was stopped for host maintenance is still down.

    The caller has established that the VM's return to its host is no longer pending.
    """
    return downtime.awaits_return and _stayed_down(pool, vm, downtime.since)


def return_cause(pool: Pool, context: Context, vm: Vm, host: Host) -> Cause:
    """Return why a VM that was stopped for the host's maintenance has not started again."""
    text = f"The pool stopped it for the maintenance of {host.name_label}"
    if not accepts_returns(pool, host):
        advice = "Bring the host back, or start the VM on another host."
        return Cause(CauseKey.RETURN_NO_HOST, f"{text}, which is not back in service. {advice}")
    if error := return_error(pool, context, vm, host):
        refusal = f"{text}, and its start there is refused with {error.code}."
        return Cause(
            f"{CauseKey.RETURN} {error.code}", f"{refusal} Remove the cause, or start it elsewhere."
        )
    if host.evacuated[vm.ref].attempts:
        return Cause(
            CauseKey.RETURN_FAILED, f"{text}, and its start failed: see `vmpool task list`."
        )
    return Cause(
        CauseKey.RETURN_WAITS, f"{text}, and it waits for other VMs, or for the host to respond."
    )


def _stayed_down(pool: Pool, vm: Vm, since: datetime) -> bool:
    """Return whether a `restart` priority VM is unprotected and has not run since `since`."""
    is_wanted = pool.record.ha_enabled and vm.config.ha_restart_priority == RESTART
    is_stopped = vm.power_state not in ALIVE and vm.booted_at <= since
    return is_wanted and is_stopped and not (is_protected(vm) or vm.config.is_a_template)
