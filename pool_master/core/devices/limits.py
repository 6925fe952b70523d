"""Gives running guests the changed rate limits of their VIFs and VBDs.

Problem: a limit can change at any time, even while the guest boots or migrates, or while its host
is unreachable. XenAPI's setters return immediately, and clients call several in a row.

Mechanism: a setter only marks the VM with `pending_limits`. A controller sends all limits of the VM
to its host as soon as the domain can be changed, and retries with backoff. Starts, resumes and
hot-plug need no mark, because their commands contain the current limits.

Safety: only the success of the last attempt removes the mark, and each change of a limit forgets
that attempt. A change is therefore never lost, whichever values a command in flight has.

For a VBD, `kbps` and `iops` are extensions. The change is not in `current_operations`. A guest
keeps its old limits during a migration. Placement assumes that each kernel can limit NICs, as
Debian's do.

See docs/design/guests.md#rate-limits.
"""

import functools
from dataclasses import replace
from datetime import timedelta
from itertools import chain, islice
from typing import Any, Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.devices.operations import accept_device_operation, end_device_task
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.access.protected_settings import role_of_actor
from pool_master.core.rules.alerts import active_alert
from pool_master.core.rules.device_limits import (
    LIMIT_ROLE,
    attached_limits,
    limit_of,
    protected_limit,
)
from pool_master.core.rules.device_operations import domain_error
from pool_master.core.schema.datamodel import ApiMethod
from pool_master.core.state import arguments as args
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.derived import vms_where
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import DEVICE_LIMITS, DeviceOperation
from pool_master.core.state.vm import PendingLimits, Vm
from pool_master.core.state.with_changes import with_changes
from shared.alerts import catalog
from shared.process.backoff import backoff_delay_s
from shared.protocol.messages import CommandFailed, CommandSucceeded, SetDeviceLimits
from shared.xenapi.enums import MessageClass, PowerState, VifOperation
from shared.xenapi.errors import OtherOperationInProgress
from shared.xenapi.refs import NULL_HOST

VMS_PER_DECISION_MAX: Final = 200
RETRY_DELAY_S: Final = 5.0
RETRY_DELAY_MAX_S: Final = 3_600.0

_SETTERS: Final = (
    "set_qos_algorithm_type",
    *(f"{verb}_qos_algorithm_params" for verb in ("set", "add_to", "remove_from")),
)


def with_limit_tracking(class_name: str, method: ApiMethod) -> ApiMethod:
    """Wrap a method that sets the rate limit of a VIF or VBD. Others are returned unchanged.

    The wrapper records whether the limit is self-imposed, and marks a VM whose domain needs it.
    """
    decide = method.decide
    if class_name not in {"VIF", "VBD"} or method.name not in {"create", *_SETTERS} or not decide:
        return method

    @functools.wraps(decide)
    def decide_with_tracking(pool: Pool, request: Any, context: Context) -> list[ev.Event]:
        events = decide(pool, request, context)
        is_user = not role_of_actor(context.actor).includes(LIMIT_ROLE)
        if method.name == "create":
            return [_as_self_imposed(event) if is_user else event for event in events]
        draft = Draft(pool, context)
        draft.add(*events)
        old, new = (x.tables[class_name][request.self].config for x in (pool, draft.pool))
        is_own = is_user and bool(limit_of(new)) and not protected_limit(old)
        if is_own != old.qos_self_imposed:
            field = "qos_self_imposed"
            events.append(
                ev.FieldSet(object_class=class_name, ref=request.self, field=field, value=is_own)
            )
        if limit_of(new) != limit_of(old) and _may_have_domain(vm := pool.vms[new.VM]):
            _assert_not_leaving(pool, vm)
            events.append(request_limits(vm))
        return events

    errors = () if method.name == "create" else (OtherOperationInProgress.code,)
    return replace(method, decide=decide_with_tracking, errors=(*method.errors, *errors))


def _assert_not_leaving(pool: Pool, vm: Vm) -> None:
    """Refuse a change that would be lost, because another pool already has the VM's record."""
    if any(isinstance(x.arguments, args.Outgoing) for x in pool.operations_of(vm)):
        raise OtherOperationInProgress("VM", vm.ref, vm.current_operations)


def _as_self_imposed(event: ev.Event) -> ev.Event:
    if isinstance(event, nev.VifCreated | sev.VbdCreated) and limit_of(event.config):
        return with_changes(event, config=with_changes(event.config, qos_self_imposed=True))
    return event


def request_limits(vm: Vm) -> ev.Event:
    """Return the event after which the VM's domain gets its current limits."""
    return ev.VmPendingLimitsSet(vm=vm.ref, pending=PendingLimits())


def decide_limits(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that send pending limits to the hosts, and that unmark stopped VMs."""
    decisions = (_decide_vm(pool, vm, context) for vm in vms_where(pool, _has_pending_limits))
    return list(chain.from_iterable(islice(filter(None, decisions), VMS_PER_DECISION_MAX)))


def _has_pending_limits(vm: Vm) -> bool:
    return vm.pending_limits is not None


def _may_have_domain(vm: Vm) -> bool:
    return vm.resident_on != NULL_HOST or bool(vm.current_operations)


def _decide_vm(pool: Pool, vm: Vm, context: Context) -> list[ev.Event]:
    pending = vm.pending_limits
    assert pending is not None
    if not _may_have_domain(vm):
        return [ev.VmPendingLimitsSet(vm=vm.ref)]
    if context.now < pending.not_before or not _can_change(pool, vm) or _is_busy(pool, vm):
        return []
    attempt = replace(
        context,
        command_id=f"{context.command_id}/{vm.uuid}",
        label=f"rate limits of {vm.config.name_label}",
    )
    delay_s = backoff_delay_s(pending.attempts, initial_s=RETRY_DELAY_S, max_s=RETRY_DELAY_MAX_S)
    sent = PendingLimits(
        attempts=pending.attempts + 1,
        task=attempt.task,
        not_before=context.now + timedelta(seconds=delay_s),
    )
    return [
        accept_device_operation(vm, vm.ref, "limit", attempt, object_class=DEVICE_LIMITS, name=""),
        ev.VmPendingLimitsSet(vm=vm.ref, pending=sent),
    ]


def _can_change(pool: Pool, vm: Vm) -> bool:
    return vm.power_state is PowerState.RUNNING and domain_error(pool, vm) is None


def _is_busy(pool: Pool, vm: Vm) -> bool:
    """Return whether an attempt is in flight, or a hot-plug whose command may have an old limit."""
    devices = (*pool.linked_refs("VM.VIFs", vm.ref), *pool.linked_refs("VM.VBDs", vm.ref))
    kinds = (x.operation for device in devices for x in pool.operations_on(device))
    return bool(pool.operations_on(vm.ref)) or VifOperation.PLUG in kinds


def limits_action(pool: Pool, operation: DeviceOperation) -> SetDeviceLimits:
    """Return the host action that sets the limits of all attached devices."""
    return SetDeviceLimits(limits=attached_limits(pool, operation.vm))


def handle_limits_result(
    pool: Pool,
    operation: DeviceOperation,
    result: CommandSucceeded | CommandFailed,
    context: Context,
) -> list[ev.Event]:
    """Return the events that end an attempt: the task's end, and the VM's unmarking or an alert.

    The result is ignored if the limits have changed again, or if the domain is being moved or
    replaced. The command may then have been too late.
    """
    end, vm = end_device_task(pool, operation, result), pool.vms.get(operation.vm)
    if vm is None or vm.pending_limits is None or vm.pending_limits.task != operation.task:
        return [end]
    is_same_domain = (vm.resident_on, vm.incarnation) == (operation.host, operation.incarnation)
    if not is_same_domain or not _can_change(pool, vm):
        return [end]
    if isinstance(result, CommandSucceeded):
        return [end, ev.VmPendingLimitsSet(vm=vm.ref)]
    alert_type = catalog.VM_LIMITS_NOT_APPLIED
    if active_alert(pool, alert_type, vm.uuid):
        return [end]
    body = (
        f"{pool.hosts[operation.host].name_label} cannot apply the rate limits of "
        f"{vm.config.name_label}: {' '.join((result.code, *result.parameters))}"
    )
    identity = f"{context.command_id}/limits"
    return [end, new_alert_event(identity, alert_type, body, cls=MessageClass.VM, obj_uuid=vm.uuid)]
