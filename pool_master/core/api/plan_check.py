"""Checks the failover plan for every API method that has a decision function (I52).

Overcommit protection defends only a plan that exists. One unchecked call could therefore end the
protection of all users, so a method is checked unless `EXEMPTIONS` gives a reason not to.

See docs/design/placement.md#every-api-method-is-checked.
"""

import functools
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final, NamedTuple

from pool_master.core.ha.overcommit import guard_failover_plan
from pool_master.core.ha.planner import RESTART
from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.schema.datamodel import ApiMethod
from pool_master.core.state.pool import Pool
from shared.settings.ha_timeout import timeout_of
from shared.xenapi.enums import PowerState


class Exemption(NamedTuple):
    """The reason why a method is not checked, and a test of which of its accepted calls are not."""

    reason: str
    applies: Callable[[Pool, Any], bool] = lambda _pool, _request: True


def _is_alive(pool: Pool, vm: Any) -> bool:
    return vm in pool.vms and pool.vms[vm].power_state is not PowerState.HALTED


def _is_no_snapshot(pool: Pool, request: Any) -> bool:
    """Return whether the call is not about a snapshot, which could be a protected VM's replica."""
    return not (request.self in pool.vms and pool.vms[request.self].is_a_snapshot)


# These calls have a check of their own.
_TRIES_HOSTS: Final = "It checks each host that it tries."
_MIGRATES: Final = "It checks the state after the migration, not the VM's memory on both hosts."
_HAS_OVERRIDE: Final = "It checks the plan unless its parameter allow_overcommit is true."
# These calls must never be refused. The planner is conservative, and could miss the plan after them.
_STOPS: Final = "It stops or removes a VM."
_UNPROTECTS: Final = "It ends the protection of a VM."
_RECOVERS: Final = "It recovers from the failure of a host."
_RELAXES: Final = "It relaxes high availability."
_ABORTS: Final = "It ends an operation that is in progress."
_ADDS: Final = "It only gives VMs more hosts. The VMs that did not fit so far may still not fit."

EXEMPTIONS: Final[dict[str, Exemption]] = {
    "VM.start": Exemption(_TRIES_HOSTS),
    "VM.resume": Exemption(_TRIES_HOSTS),
    "VM.pool_migrate": Exemption(_MIGRATES, lambda pool, x: _is_alive(pool, x.vm)),
    "VM.migrate_send": Exemption(_MIGRATES, lambda pool, x: _is_alive(pool, x.vm)),
    "host.apply_balance_recommendation": Exemption(_MIGRATES),
    "host.disable": Exemption(_HAS_OVERRIDE),
    "host.evacuate": Exemption(_HAS_OVERRIDE),
    "host.reboot": Exemption(_HAS_OVERRIDE),
    "host.shutdown": Exemption(_HAS_OVERRIDE),
    "pool.set_ha_host_failures_to_tolerate": Exemption("It checks the plan for a higher number."),
    "VM.revert": Exemption("It stops the VM, or checks the reverted VM if that is halted."),
    "VM.clean_shutdown": Exemption(_STOPS),
    "VM.hard_shutdown": Exemption(_STOPS),
    "VM.shutdown": Exemption(_STOPS),
    "VM.suspend": Exemption(_STOPS),
    "VM.destroy": Exemption(_STOPS, _is_no_snapshot),
    "VM.uninstall": Exemption(_STOPS, _is_no_snapshot),
    "VM.set_ha_restart_priority": Exemption(_UNPROTECTS, lambda _, x: x.value != RESTART),
    "VM.set_ha_always_run": Exemption(_UNPROTECTS, lambda _, x: not x.value),
    "VM.set_is_a_template": Exemption(_UNPROTECTS, lambda _, x: x.value),
    "VM.power_state_reset": Exemption(_RECOVERS),
    "VM.fail_over": Exemption(_RECOVERS),
    "SR.accept_rollback": Exemption(_RECOVERS),
    "host.fence": Exemption(_RECOVERS),
    "pool.declare_rewound": Exemption("No host counts as live until it has reported again."),
    "host.destroy": Exemption(_RECOVERS),
    "pool.eject": Exemption(_RECOVERS, lambda pool, x: not pool.is_reachable(x.host)),
    "pool.disable_ha": Exemption(_RELAXES),
    "pool.pause_ha": Exemption(_RELAXES),
    "pool.ha_prevent_restarts_for": Exemption(_RELAXES),
    "pool.set_ha_allow_overcommit": Exemption(_RELAXES),
    "pool.set_ha_timeout": Exemption(
        _RELAXES, lambda pool, x: x.value > timeout_of(pool.record.ha_configuration)
    ),
    "task.cancel": Exemption(_ABORTS),
    "task.end_job": Exemption(_ABORTS),
    "VM.abandon_migration": Exemption(_ABORTS),
    "host.enable": Exemption(_ADDS),
    "PIF.plug": Exemption(_ADDS),
    "PCI.disable_dom0_access": Exemption(_ADDS),
    "host.adopt": Exemption("A running domain already has its memory, which would count twice."),
}


def with_plan_check(class_name: str, method: ApiMethod) -> ApiMethod:
    """Wrap a method's decision function so that it refuses calls that break the failover plan."""
    decide, exemption = method.decide, EXEMPTIONS.get(f"{class_name}.{method.name}")
    if decide is None:
        return method

    @functools.wraps(decide)
    def decide_within_plan(pool: Pool, request: Any, context: Context) -> list[Event]:
        events = decide(pool, request, context)
        if exemption is not None and exemption.applies(pool, request):
            return events
        return guard_failover_plan(pool, events, context)

    return replace(method, decide=decide_within_plan)
