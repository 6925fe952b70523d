"""Load balancing: tracks overloaded hosts, and relieves them, recommends a move or raises an alert.

The event log records when a host becomes busy and when it stops being busy, so a new leader
continues the same 15 minutes. It also records that an overload was reported, so each overload has
at most one alert, and one more at its end. load_moves.py chooses the migrations.

The controller in affinity_moves.py calls `relieve_overloads` after its own moves.
"""

from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.balancing.load_moves import Move, Relief, has_current_load, pool_hold
from pool_master.core.balancing.move_limits import (
    free_migration_slots,
    migrating_hosts,
    migrations_max,
    move_context,
)
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.ha_events import HostLoadChanged
from pool_master.core.rules.calls import call
from pool_master.core.rules.capacity.load import (
    MINUTE_US,
    OVERLOAD_DURATION_US,
    busy_for_us,
    busy_threshold,
    host_load,
    is_above,
    is_balancing,
    is_overloaded,
)
from pool_master.core.rules.internal_errors import contain_errors
from pool_master.core.schema.datamodel import STRING, map_of, operation, set_of, shell_call
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.protocol.codec import datetime_to_us
from shared.settings.definitions import BALANCE
from shared.xenapi.enums import MessageClass, Role
from shared.xenapi.errors import OperationNotAllowed

# An overload that the pool cannot act on yet is reported after this time.
DELAYED_ALERT_US: Final = 60 * MINUTE_US
# The number of overloaded hosts that one decision, or one request for recommendations, examines.
HOSTS_PER_DECISION_MAX: Final = 2
RECOMMENDATIONS_MAX: Final = 10
_PURPOSE: Final = "relieve an overloaded host"


def relieve_overloads(draft: Draft) -> None:
    """Add the events that track the hosts' load, and start or report migrations for it."""
    pool, context = draft.pool, draft.context
    now_us = datetime_to_us(context.now)
    threshold = busy_threshold(pool) if is_balancing(pool) else None
    draft.add(
        *(x for host in pool.hosts.values() for x in _track_load(pool, context, host, threshold))
    )
    is_automatic = BALANCE.value_in(pool.record.other_config) == "auto"
    hosts = [
        x for x in _overloaded_hosts(pool, now_us) if is_automatic or not x.is_overload_alerted
    ]
    # The order is random, so that hosts which no move helps do not starve the others.
    first = int(len(hosts) * replace(context, command_id=str(now_us)).chance)
    rotated = sorted([*hosts[first:], *hosts[:first]], key=partial(_is_waiting, pool, now_us))
    for host in rotated[:HOSTS_PER_DECISION_MAX]:
        relieve = partial(_relieve, pool, context, pool.hosts[host.ref], is_automatic=is_automatic)
        draft.add(*contain_errors(pool, f"load balancing of {host.name_label}", relieve))


def _is_waiting(pool: Pool, now_us: int, host: Host) -> bool:
    return host.ref in migrating_hosts(pool) or not has_current_load(pool, host, now_us)


def _overloaded_hosts(pool: Pool, now_us: int) -> list[Host]:
    return [host for host in pool.hosts.values() if is_overloaded(host, now_us)]


def _track_load(
    pool: Pool, context: Context, host: Host, threshold: float | None
) -> list[ev.Event]:
    """Return the events for a host that becomes or stops being busy, or whose overload has ended.

    `threshold` is None if balancing is off. A reported overload ends only after the host has not
    been busy for OVERLOAD_DURATION_US, so that a load near the threshold causes few alerts.
    """
    is_watched = threshold is not None and pool.is_reachable(host.ref)
    is_busy = threshold is not None and is_watched and is_above(pool, host.ref, threshold)
    if is_busy == host.is_busy and (is_busy or not host.is_overload_alerted):
        return []
    now_us = datetime_to_us(context.now)
    if host.is_busy and is_watched and not has_current_load(pool, host, now_us):
        return []  # The remaining guests may have taken over the CPUs of a VM that has left.
    if is_busy != host.is_busy:
        return [_load_changed(pool, host, is_busy=is_busy, is_alerted=host.is_overload_alerted)]
    if now_us < host.busy_changed_us + OVERLOAD_DURATION_US:
        return []
    state = f"is {_percent(pool, host)} % busy" if is_watched else "is no longer monitored for load"
    text = f"The overload of {host.name_label} has ended: the host {state}."
    ended = _load_changed(pool, host, is_busy=False, is_alerted=False)
    return [ended, _alert(context, host, catalog.HOST_OVERLOAD_ENDED, text)]


def _relieve(pool: Pool, context: Context, host: Host, *, is_automatic: bool) -> list[ev.Event]:
    """Return the events that start a migration from an overloaded host, or report the overload."""
    now_us = datetime_to_us(context.now)
    if delay := _delay(pool, context, host) or _lack_of_slots(pool):
        is_due = busy_for_us(host, now_us) >= DELAYED_ALERT_US
        return _report(pool, context, host, f"No VM is migrated now: {delay}.") if is_due else []
    relief = Relief(pool, context, host)
    move = relief.best_move()
    if move is None:
        if relief.may_get_destination and busy_for_us(host, now_us) < DELAYED_ALERT_US:
            return []
        return _report(pool, context, host, f"No migration helps: {relief.describe_obstacles()}.")
    if is_automatic:
        return [relief.accept(move, move_context(context, move.vm, _PURPOSE))]
    return _report(pool, context, host, "`vmpool host balance` recommends a migration.")


def _delay(pool: Pool, context: Context, host: Host) -> str:
    """Return why a migration from this host must wait, as a clause, or "" if it need not."""
    is_current = has_current_load(pool, host, datetime_to_us(context.now))
    is_current &= is_above(pool, host.ref, busy_threshold(pool))
    if hold := pool_hold(pool, context):
        return hold
    if not is_current:
        return "the pool awaits new measurements"
    return "the host takes part in another migration" if host.ref in migrating_hosts(pool) else ""


def _lack_of_slots(pool: Pool) -> str:
    is_free = free_migration_slots(pool) > 0
    return "" if is_free else f"{migrations_max(pool)} migrations are running"


def _report(pool: Pool, context: Context, host: Host, detail: str) -> list[ev.Event]:
    """Return the events that raise the alert about an overload, unless it was raised before."""
    if host.is_overload_alerted:
        return []
    text = f"{describe_overload(pool, host, datetime_to_us(context.now))}. {detail}"
    alerted = _load_changed(pool, host, is_busy=True, is_alerted=True)
    return [alerted, _alert(context, host, catalog.HOST_OVERLOADED, text)]


def describe_overload(pool: Pool, host: Host, now_us: int) -> str:
    """Return a sentence, without its full stop, about the load of an overloaded host."""
    minutes = busy_for_us(host, now_us) // MINUTE_US
    return f"{host.name_label} is {_percent(pool, host)} % busy, and has been overloaded for {minutes} minutes"


def _percent(pool: Pool, host: Host) -> int:
    return round(100 * host_load(pool, host.ref))


def _load_changed(pool: Pool, host: Host, *, is_busy: bool, is_alerted: bool) -> ev.Event:
    percent = _percent(pool, host)
    return HostLoadChanged(host=host.ref, percent=percent, is_busy=is_busy, is_alerted=is_alerted)


def _alert(context: Context, host: Host, alert_type: AlertType, text: str) -> ev.Event:
    identity = f"{context.command_id}/{alert_type}/{host.uuid}"
    return new_alert_event(identity, alert_type, text, cls=MessageClass.HOST, obj_uuid=host.uuid)


# --- API methods


@call(
    shell_call,
    name="get_balance_recommendations",
    returns=set_of(map_of(STRING, STRING)),
    role=Role.READ_ONLY,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetBalanceRecommendations:
    """vmpool extension: return one entry for each of the 10 busiest overloaded hosts.

    Each entry has the keys host (a reference), percent and minutes. If a migration would relieve the
    host, it also has VM and destination (references), and destination_percent. Otherwise the key
    obstacle says why there is no recommendation. In a large pool, the result can be a minute old.
    """


def recommendations(pool: Pool, context: Context) -> list[dict[str, str]]:
    """Return the result of host.get_balance_recommendations. All its moves can be applied."""
    now_us, draft, found = datetime_to_us(context.now), Draft(pool, context), []
    hosts = sorted(_overloaded_hosts(pool, now_us), key=lambda x: -host_load(pool, x.ref))
    for host in hosts[:RECOMMENDATIONS_MAX]:
        minutes = busy_for_us(host, now_us) // MINUTE_US
        entry = {"host": host.ref, "percent": str(_percent(pool, host)), "minutes": str(minutes)}
        relief, delay = Relief(draft.pool, context, host), _delay(pool, context, host)
        if move := None if delay else relief.best_move():
            found.append(entry | _describe_move(relief, move))
            draft.add(relief.accept(move, move_context(context, move.vm, _PURPOSE)))
        else:
            found.append(entry | {"obstacle": delay or relief.describe_obstacles()})
    return found


def _describe_move(relief: Relief, move: Move) -> dict[str, str]:
    percent = str(relief.overload(move).destination_percent)
    return {"VM": move.vm.ref, "destination": move.destination, "destination_percent": percent}


@call(operation, role=Role.POOL_OPERATOR, errors=("VM_MIGRATE_FAILED",))
def apply_balance_recommendation(
    pool: Pool, context: Context, vm: Vm, destination: Host
) -> list[ev.Event]:
    """vmpool extension: migrate a VM off its overloaded host, as load balancing would.

    All rules and limits of load balancing apply. Unlike VM.pool_migrate, the call does not tie the
    VM to the destination. An outdated recommendation is OPERATION_NOT_ALLOWED. See
    docs/how-to/configure-hosts.md#load-balancing.
    """
    source = pool.hosts.get(vm.resident_on)
    if source is None or not is_overloaded(source, datetime_to_us(context.now)):
        problem = "it does not run on an overloaded host"
    elif not (problem := _delay(pool, context, source) or _lack_of_slots(pool)):
        relief = Relief(pool, context, source)
        if move := relief.move_to(vm, destination.ref):
            return [relief.accept(move, context)]
        problem = relief.describe_refusal(vm)
    raise OperationNotAllowed(
        f"{vm.config.name_label} cannot be migrated to {destination.name_label} for load: "
        f"{problem}. Request the recommendations again"
    )
