"""Raises an alert for each protected VM that stays down.

The alert depends only on the VM's state, and not on the code that restarts it. It is therefore also
raised if that code fails, or waits for something that downtime_causes.py does not know.

A VM that the pool stopped for maintenance counts once its return is overdue (overdue_returns.py).

Each downtime has one alert, and another if its cause changes. A final alert reports the end. The
event log records the downtime, so neither a new leader nor a dismissed alert causes a repetition.
"""

from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.planner import ALIVE, is_protected
from pool_master.core.ha.storage_loss import lost_srs
from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.log.ha_events import VmDowntimeChanged
from pool_master.core.recovery.downtime_causes import (
    UNKNOWN,
    Cause,
    CauseKey,
    RestartQueue,
    cause_of,
)
from pool_master.core.recovery.overdue_returns import (
    ABANDONED,
    is_abandoned,
    overdue_returns,
    return_cause,
)
from pool_master.core.rules.alerts import ALERTS_BY_NAME
from pool_master.core.rules.internal_errors import isolate, step_of_vm
from pool_master.core.rules.storage.sr_access import storage_losses
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.derived import vms_where
from pool_master.core.state.ha.downtime import Downtime
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.schedules.time_zones import format_time
from shared.xenapi.enums import MessageClass
from shared.xenapi.refs import VmRef

ALERT_DELAY: Final = timedelta(seconds=30)
# For causes that normally end without an operator. It outlasts the locks of an NFS server (90 s).
TRANSIENT_ALERT_DELAY: Final = timedelta(minutes=2)
REPEAT_INTERVAL: Final = timedelta(minutes=5)
ALERTS_PER_DOWNTIME_MAX: Final = 5
# A limit for the whole pool, so that a large outage does not displace all other alerts.
ALERTS_PER_INTERVAL_MAX: Final = 100
# These keep a decision short. Finding a cause may check the VM against every host.
HOST_CHECKS_MAX: Final = 600
EVENTS_MAX: Final = 1_000


def decide_downtime_alerts(pool: Pool, context: Context) -> list[Event]:
    """Return the events that track the downtime of protected VMs, and the due alerts.

    Only VMs with the restart priority `restart` are tracked. The pool raises at most
    ALERTS_PER_INTERVAL_MAX downtime alerts per REPEAT_INTERVAL, and first alerts take precedence.
    """
    overdue = overdue_returns(pool, context.now)
    hosts = (x for x in pool.hosts if not pool.is_reachable(x) or storage_losses(pool, x))
    affected = (ref for host in hosts for ref in pool.residents_of(host))
    refs = (*(vm.ref for vm in vms_where(pool, _is_watched)), *affected, *overdue)
    watched = (pool.vms[ref] for ref in dict.fromkeys(refs))
    vms = [vm for vm in watched if vm.downtime or vm.ref in overdue or is_down(pool, vm)]
    if not vms:
        return []
    draft, queue = Draft(pool, context), RestartQueue(pool)
    recent = (
        abs(context.now - x.timestamp) < REPEAT_INTERVAL
        for x in ALERTS_BY_NAME.find(pool, catalog.HA_PROTECTED_VM_DOWN.name)
    )
    quota = ALERTS_PER_INTERVAL_MAX - sum(recent)
    explained = _vms_to_explain(pool, vms, context) if quota > 0 else set()
    # VMs without an alert get the quota first.
    for vm in sorted(vms, key=lambda vm: vm.downtime.alerts if vm.downtime else 0):
        if len(draft.recorded) >= EVENTS_MAX:
            break
        if host := overdue.get(vm.ref):
            new_downtime = Downtime(since=host.evacuated[vm.ref].left_at, awaits_return=True)
            explain = partial(return_cause, pool, context, vm, host)
        else:
            new_downtime = Downtime(since=context.now)
            explain = partial(cause_of, pool, vm, context.now, queue)
        if vm.downtime is None:
            draft.add(VmDowntimeChanged(vm=vm.ref, downtime=new_downtime))
        elif host is None and not is_down(pool, vm):
            draft.add(*_end_downtime(pool, vm, vm.downtime, context))
        elif (
            quota > 0
            and vm.ref in explained
            and (cause := _cause_to_report(draft, vm, vm.downtime, explain))
        ):
            # An internal error leaves the cause unknown, even if the VM's return is overdue.
            awaits_return = host is not None and cause is not UNKNOWN
            downtime = with_changes(vm.downtime, awaits_return=awaits_return)
            draft.add(*_report_downtime(vm, downtime, cause, context))
            quota -= 1
    return draft.events


def _vms_to_explain(pool: Pool, vms: list[Vm], context: Context) -> set[VmRef]:
    """Return the VMs for which an alert may be due, or as many as HOST_CHECKS_MAX allows.

    VMs without an alert are preferred. The choice is random, because a cause may lead to no alert.
    """
    due = {
        vm.ref: vm.downtime.alerts
        for vm in vms
        if vm.downtime and _is_due(vm.downtime, context.now)
    }
    count = 1 + HOST_CHECKS_MAX // max(1, len(pool.hosts))
    refs, first = list(due), int(len(due) * context.chance_at_this_time)
    return set(sorted(refs[first:] + refs[:first], key=lambda ref: due[ref] > 0)[:count])


def _is_due(downtime: Downtime, now: datetime) -> bool:
    is_too_early = now < max(downtime.since + ALERT_DELAY, downtime.alerted_at + REPEAT_INTERVAL)
    return not is_too_early and downtime.alerts < ALERTS_PER_DOWNTIME_MAX


def is_down(pool: Pool, vm: Vm) -> bool:
    """Return whether the VM is protected by high availability but not known to be running.

    A paused VM counts as running. A VM does not if its host is offline, or cannot access its disks.
    The result is false while HA is disabled.
    """
    is_running = vm.power_state in ALIVE and not (pool.is_host_offline(vm) or lost_srs(pool, vm))
    return not is_running and pool.record.ha_enabled and is_protected(vm)


def _is_watched(vm: Vm) -> bool:
    """Return whether the VM needs a check even if its host has no problem."""
    return vm.downtime is not None or (vm.power_state not in ALIVE and is_protected(vm))


def _cause_to_report(
    draft: Draft, vm: Vm, downtime: Downtime, explain: Callable[[], Cause]
) -> Cause | None:
    """Return the cause of the VM's downtime if it needs an alert, or else None.

    Alerts are repeated only for a different cause. `explain` computes the cause. If it raises an
    exception, an internal error alert is added to `draft`, and the cause is UNKNOWN.
    """
    now = draft.context.now
    subject = step_of_vm("explanation of the downtime", vm)
    cause = isolate(draft, subject, explain, UNKNOWN)
    since = downtime.since
    if downtime.alerts:
        if cause.key in {downtime.cause, CauseKey.IN_PROGRESS}:
            return None
        # A restart that has just become possible gets its own time to succeed.
        restart = draft.pool.restarts.get(vm.ref)
        since = restart.due_at if restart else since
    return None if cause.is_transient and now < since + TRANSIENT_ALERT_DELAY else cause


def _report_downtime(vm: Vm, downtime: Downtime, cause: Cause, context: Context) -> list[Event]:
    text = f"has been down since {format_time(downtime.since, seconds=True)}. {cause.text}"
    if cause.awaited:
        text += " `vmpool why VM` gives the names."
    reported = with_changes(
        downtime, alerts=downtime.alerts + 1, alerted_at=context.now, cause=str(cause.key)
    )
    return [
        _alert(vm, catalog.HA_PROTECTED_VM_DOWN, text, context),
        VmDowntimeChanged(vm=vm.ref, downtime=reported),
    ]


def _end_downtime(pool: Pool, vm: Vm, downtime: Downtime, context: Context) -> list[Event]:
    """Return the events that clear a VM's downtime record, with a final alert if due.

    The end of the downtime is reported only if the downtime itself was. A VM that stays down after
    host maintenance gets a last HA_PROTECTED_VM_DOWN alert instead.
    """
    if is_abandoned(pool, vm, downtime):
        return [
            _alert(vm, catalog.HA_PROTECTED_VM_DOWN, ABANDONED, context),
            VmDowntimeChanged(vm=vm.ref),
        ]
    is_still_protected = pool.record.ha_enabled and is_protected(vm)
    text = "is running again." if is_still_protected else "is no longer protected."
    alerts = (
        [_alert(vm, catalog.HA_PROTECTED_VM_DOWNTIME_ENDED, text, context)]
        if downtime.alerts
        else []
    )
    return [*alerts, VmDowntimeChanged(vm=vm.ref)]


def _alert(vm: Vm, alert_type: AlertType, text: str, context: Context) -> Event:
    return new_alert_event(
        f"{context.command_id}/{vm.uuid}",
        alert_type,
        f"The protected VM {vm.config.name_label} {text}",
        cls=MessageClass.VM,
        obj_uuid=vm.uuid,
    )
