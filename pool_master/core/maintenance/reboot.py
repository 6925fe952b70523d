"""host.reboot and host.shutdown, with an optional evacuation beforehand.

By default the host must be empty, as in XenServer. If the call specifies what happens to the
guests, the host is evacuated first. The guests return when the host is enabled again, which happens
automatically at its next boot.
"""

from dataclasses import replace
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.maintenance.evacuation import (
    accept_evacuation,
    begin_evacuation,
    disable_until_boot,
)
from pool_master.core.maintenance.evacuation_steps import advance_evacuation
from pool_master.core.maintenance.power_operation import accept_stop
from pool_master.core.rules.allowed.host_operations import host_operation_error
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import operation
from pool_master.core.state.evacuation import Evacuation, EvacuationMethod, MovedDisks
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.with_changes import with_changes
from shared.settings.definitions import GUESTS_AT_HOST_STOP
from shared.xenapi.enums import HostOperation, Role
from shared.xenapi.errors import InvalidValue
from shared.xenapi.refs import HostRef

# The value of `guests` that selects the pool's setting.
POOL_DEFAULT: Final = "default"


@call(operation, role=Role.POOL_OPERATOR, errors=("HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN",))
def reboot(
    pool: Pool,
    context: Context,
    host: Host,
    *,
    guests: str = "",
    allow_overcommit: bool = False,
    move_disks: MovedDisks = MovedDisks.DEFAULT,
) -> list[ev.Event]:
    """Reboot the host.

    The host must be disabled and have no guests, unless `guests` specifies how to evacuate them:
    migrate, suspend, shutdown, or default for the pool's setting. `allow_overcommit` evacuates even
    if that breaks the failover plan. `move_disks` is as in host.evacuate. All three parameters are
    vmpool extensions. The errors and the return of evacuated VMs are as in host.shutdown.
    """
    return _stop_host(
        pool, context, host, HostOperation.REBOOT, (guests, allow_overcommit, move_disks)
    )


@call(operation, role=Role.POOL_OPERATOR, errors=("HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN",))
def shutdown(
    pool: Pool,
    context: Context,
    host: Host,
    *,
    guests: str = "",
    allow_overcommit: bool = False,
    move_disks: MovedDisks = MovedDisks.DEFAULT,
) -> list[ev.Event]:
    """Shut down the host.

    The host must be disabled and have no guests, unless `guests` specifies how to evacuate them:
    migrate, suspend, shutdown, or default for the pool's setting. `allow_overcommit` evacuates even
    if that breaks the failover plan. `move_disks` is as in host.evacuate. All three parameters are
    vmpool extensions.

    An enabled host is HOST_NOT_DISABLED, and a host with guests is HOST_IN_USE. The pool's setting
    is `other_config:guests-at-host-stop`, by default `migrate`. The task ends when the host has
    executed the command.

    The evacuated VMs are listed in the host's `failback_VMs`. When the host is enabled again, for
    example by its next boot, they migrate back or start on it. This does not apply to a VM that a
    user has moved, started or stopped in the meantime. The pool gives up on a VM whose return is
    blocked for an hour.

    VMs that are suspended or shut down stop in descending `order`, with `shutdown_delay` between
    the steps. They start in ascending `order` with `start_delay`. The order also applies across
    several hosts that stop together. No VM delays the others by more than three minutes.
    """
    return _stop_host(
        pool, context, host, HostOperation.SHUTDOWN, (guests, allow_overcommit, move_disks)
    )


def decide_system_shutdown(pool: Pool, ref: HostRef, context: Context) -> list[ev.Event]:
    """Return the events that evacuate a host whose operating system is shutting down.

    The pool cannot refuse that shutdown, so the evacuation is forced, and the failover plan is
    ignored. Each guest leaves by the pool's default method if it can, and is otherwise shut down.
    An evacuation that is already in progress keeps its method, and is forced too. None begins if
    the host is unreachable, or is already being stopped by the pool.
    """
    if task := pool.evacuation_of(ref):
        is_forced = pool.in_flight(Evacuation)[task].is_forced
        return [] if is_forced else [ev.EvacuationForced(task=task, host=ref)]
    host = pool.hosts[ref]
    if host_operation_error(pool, host, HostOperation.EVACUATE):
        return []
    context = replace(context, label=f"shutdown of {host.name_label}")
    method = EvacuationMethod(GUESTS_AT_HOST_STOP.value_in(pool.record.other_config))
    accepted = with_changes(
        accept_evacuation(pool, host, context), by=method, then=HostOperation.SHUTDOWN
    )
    draft = Draft(pool, context)
    draft.add(
        *disable_until_boot(host), accepted, ev.EvacuationForced(task=accepted.task, host=ref)
    )
    advance_evacuation(draft, accepted.task)
    return draft.events


def _stop_host(
    pool: Pool,
    context: Context,
    host: Host,
    host_operation: HostOperation,
    options: tuple[str, bool, MovedDisks],
) -> list[ev.Event]:
    """Return the events that accept a host's reboot or shutdown, with or without an evacuation.

    `options` holds the parameters `guests`, `allow_overcommit` and `move_disks` of the API call. An
    empty `guests` means no evacuation.

    Raises:
        InvalidValue: `guests` is neither an evacuation method nor "default".
        XenApiError: the host does not allow the operation, or cannot be evacuated.
    """
    guests, allow_overcommit, move_disks = options
    if not guests:
        if error := host_operation_error(pool, host, host_operation):
            raise error
        return [accept_stop(host, host_operation, context)]
    if guests == POOL_DEFAULT:
        guests = GUESTS_AT_HOST_STOP.value_in(pool.record.other_config)
    if guests not in {*EvacuationMethod}:
        raise InvalidValue("guests", guests)
    accepted = with_changes(
        accept_evacuation(pool, host, context, move_disks=move_disks),
        by=EvacuationMethod(guests),
        then=host_operation,
    )
    return begin_evacuation(pool, host, accepted, context, allow_overcommit=allow_overcommit)
